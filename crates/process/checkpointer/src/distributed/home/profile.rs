//! Collects the measurements of the nodes, and reacts if the threads mostly communicate.

use std::sync::atomic::Ordering;

use plurix_coherence::Micros;

use super::balance::Totals;
use super::{Home, Peer, Phase};
use crate::PAGE_BYTES;
use crate::distributed::affinity::Cpus;
use crate::distributed::message::ToNode;
use crate::distributed::node::RESERVE_BYTES;
use crate::distributed::{NodeProfile, Profile, REPORT_PERIOD_MAX, REPORT_PERIOD_MIN, now};
use crate::error::Result;
use crate::procfs::{self, Vma};
use crate::tracer::{Allocations, Host, ProcessTree};

/// Length of the intervals in which the share of communication is measured.
const WINDOW: Micros = 3_000_000;
/// A window is ignored if the nodes' pages have grown by this much.
const GROWTH_BYTES: u64 = 64 << 20;
/// A node's threads wait by spinning if more than one in this many samples is in a spin loop that
/// cannot yield.
const SPINNING_ONE_IN: u64 = 4;

#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// The start of the current window, and the total running and communication time by then.
    window: (Micros, [Micros; 2]),
    /// The size of the nodes' pages at the start of that window.
    resident: u64,
    has_warned: bool,
    /// The program's mappings when its threads were last distributed.
    maps: Vec<Vma>,
}

impl Recorder {
    /// Ends the current window, given the total running and communication time. Returns the
    /// percentage of communication if it is the first one to deserve a warning.
    fn end_window(&mut self, now: Micros, totals: [Micros; 2]) -> Option<u64> {
        let (start, before) = std::mem::replace(&mut self.window, (now, totals));
        let [running, waiting] = [0, 1].map(|it| totals[it].saturating_sub(before[it]));
        // Communication does not slow down a program that is mostly idle.
        let is_slow = waiting > running && waiting > (now - start) / 2;
        (is_slow && !std::mem::replace(&mut self.has_warned, true))
            .then(|| 100 * waiting / (running + waiting))
    }
}

impl Home {
    /// Publishes the number of modified pages, and sends the available memory to nodes that lack
    /// it.
    pub(super) fn share_reports(&mut self) -> Result<()> {
        if now() < self.broadcast_at + REPORT_PERIOD_MIN {
            return Ok(());
        }
        self.broadcast_at = now();
        let modified = self.peers.iter().map(|it| it.report.modified_pages).sum();
        (self.options.modified_pages).store(modified, Ordering::Relaxed);
        let available = Vec::from_iter(self.peers.iter().map(|it| it.report.available));
        let short = (0..).zip(&available).filter(|it| *it.1 < 2 * RESERVE_BYTES);
        (Vec::from_iter(short.map(|it| it.0)).into_iter())
            .try_for_each(|node| self.send(node, ToNode::Available(available.clone())))
    }

    /// Returns the times that the nodes have reported so far.
    pub(super) fn totals(&self) -> Totals {
        let usages = || self.peers.iter().map(|it| it.report.usage);
        let waiting = usages()
            .map(|it| it.faulting + it.locking + it.wake_latency)
            .sum::<Micros>();
        Totals {
            computing: usages().map(|it| it.computing).sum(),
            communicating: waiting,
            pushed_pages: usages().map(|it| it.pushed_pages).sum(),
            cold_misses: usages().map(|it| it.cold_misses).sum(),
        }
    }

    /// Returns whether threads would spin at home while those that they wait for have no core.
    fn would_spin_at_home(&self) -> bool {
        let spins = |it: &Peer| {
            it.report.usage.stubborn_samples * SPINNING_ONE_IN > it.report.usage.samples
        };
        self.threads.len() > self.peers[0].cpus.count() && self.peers.iter().any(spins)
    }

    /// Gathers the threads if the home alone would be faster.
    pub(super) fn check_balance(&mut self, host: &mut dyn Host) -> Result<()> {
        let is_due = now() >= self.balance.start() + 2 * self.report_period;
        if !is_due || self.phase != Phase::Distributed || self.recall.is_some() {
            return Ok(());
        }
        let is_movable = !self.options.always_distributes && self.fits_at_home();
        let period = [REPORT_PERIOD_MAX, self.balance.report_period()][usize::from(is_movable)];
        if std::mem::replace(&mut self.report_period, period) != period {
            self.broadcast(|| ToNode::ReportEvery(period))?;
        }
        // A checkpoint competes for the cores and the network, and would also slow down the home.
        if !is_movable || self.snapshot.is_active() || self.would_spin_at_home() {
            self.balance.restart(now(), self.totals());
            return Ok(());
        }
        let cpus = Cpus::capacity(&Vec::from_iter(self.peers.iter().map(|it| &it.cpus)));
        let (totals, pages) = (self.totals(), self.resident_bytes() / PAGE_BYTES);
        if let Some(stay) = self.balance.update(now(), totals, cpus, pages) {
            self.retry_at = now() + stay;
            self.gather(None);
            // This warning replaces that of `check_communication`.
            self.recorder.has_warned = true;
            let text = "the program's threads communicate so much that one station is faster, so \
                        they run there while that lasts; use --profile to see which data they \
                        share, or --always-distribute to leave them on all stations";
            self.warn(host, text.to_owned());
        }
        Ok(())
    }

    /// Warns, at most once, if the threads have recently spent most of their time communicating.
    pub(super) fn check_communication(&mut self, host: &mut dyn Host) {
        let now = now();
        if now < self.recorder.window.0 + WINDOW {
            return;
        }
        let running = self.peers.iter().map(|it| it.report.usage.running).sum();
        let totals = [running, self.totals().communicating];
        // The first distribution of the data is not typical of the program.
        let resident = self.resident_bytes();
        if resident > std::mem::replace(&mut self.recorder.resident, resident) + GROWTH_BYTES {
            self.recorder.window = (now, totals);
        }
        if let Some(share) = (self.recorder.end_window(now, totals))
            && !self.options.is_profiling
        {
            host.warn(format!(
                "the program's active threads spend {share}% of their time waiting for pages or \
                 for other stations; use --profile to see which data they share, or fewer stations"
            ));
        }
    }

    /// Fetches the page faults that the stopped nodes have recorded.
    pub(super) fn collect_profile(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<()> {
        if !self.options.is_profiling {
            return Ok(());
        }
        self.recorder.maps = procfs::maps(self.memory.pid)?;
        self.unconfirmed_stops = self.peers.len();
        self.broadcast(|| ToNode::GetProfile)?;
        self.run_until(tree, host, None, |home, _| Ok(home.unconfirmed_stops == 0))
    }
}

impl Peer {
    fn take_profile(&mut self) -> NodeProfile {
        let mut usage = self.report.usage;
        let lock_waits = usage.lock_waits.min(usage.synchronizing);
        usage.synchronizing -= lock_waits;
        usage.locking += lock_waits;
        NodeProfile {
            name: self.name.clone(),
            usage,
            pages: std::mem::take(&mut self.pages),
        }
    }
}

impl Home {
    pub(super) fn take_profile(&mut self, allocations: Allocations) -> Profile {
        let maps = &self.recorder.maps;
        let is_code = |it: &&Vma| it.inode != 0 && it.protection & libc::PROT_EXEC != 0;
        let modules = maps.iter().filter(is_code).filter_map(|code| {
            let first = maps.iter().find(|it| it.name == code.name)?;
            let path = procfs::strip_deleted(&first.name).unwrap_or(&first.name);
            Some((first.range.start, path.to_owned()))
        });
        Profile {
            nodes: self.peers.iter_mut().map(Peer::take_profile).collect(),
            modules: modules.collect(),
            main_stack: self.memory.layout.stack.clone(),
            allocations,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_window_of_mostly_communication_is_reported() {
        let (mut recorder, mut totals) = (Recorder::default(), [0; 2]);
        let windows = [
            ([4_000_000, 2_000_000], None),
            ([1000, 100_000], None),
            ([1_500_000, 4_500_000], Some(75)),
            ([0, 6_000_000], None),
        ];
        for (number, (times, share)) in (1..).zip(windows) {
            totals = [0, 1].map(|it| totals[it] + times[it]);
            assert_eq!(recorder.end_window(number * WINDOW, totals), share);
        }
    }
}
