//! Evaluates the reports of the nodes, and reacts if the threads mostly communicate.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *gather* moves all threads and pages back to the home. The
//! *balance* estimates, for one measurement window after another, whether the home alone would be
//! faster.

use std::sync::atomic::Ordering;

use plurix_coherence::Micros;

use super::HomeOptions;
use super::distribution_payoff::{Balance, Totals, Verdict};
use super::peers::{Peer, Peers};
use super::speedup::Speedup;
use crate::PAGE_BYTES;
use crate::distributed::message::ToNode;
use crate::distributed::node::RESERVE_BYTES;
use crate::distributed::{REPORT_PERIOD_MAX, REPORT_PERIOD_MIN, now};
use crate::error::Result;
use crate::sys::Pid;
use crate::tracer::{Host, ProcessTree};

/// Length of the intervals in which the share of communication is measured.
const COMMUNICATION_WINDOW: Micros = 3_000_000;
/// A window is ignored if the nodes' pages have grown by this much.
const GROWTH_BYTES: u64 = 64 << 20;
/// A node's threads wait by spinning if more than one in this many samples is in a spin loop that
/// cannot yield.
const SPINNING_ONE_IN: u64 = 4;

#[derive(Debug)]
pub(super) struct Monitor {
    /// The interval at which the nodes report.
    report_period: Micros,
    /// When the reports were last [shared](Self::share_reports).
    shared_at: Micros,
    balance: Balance,
    communication: Communication,
}

impl Monitor {
    pub(super) fn new() -> Self {
        Self {
            report_period: REPORT_PERIOD_MIN,
            shared_at: 0,
            balance: Balance::default(),
            communication: Communication::default(),
        }
    }

    /// Starts measuring a round, whose OpenMP team has these `members`.
    pub(super) fn start_measuring_round(&mut self, peers: &Peers, members: &[Pid]) {
        self.discard_balance_window(peers);
        self.balance.is_learning = !members.is_empty();
    }

    /// Returns whether the balance's measurement window is over. It spans two report periods, so
    /// that every node has reported in it.
    pub(super) fn is_balance_window_over(&self) -> bool {
        now() >= self.balance.window_start() + 2 * self.report_period
    }

    /// Adds the balance's current window to `speedup`, which also counts the discarded ones.
    pub(super) fn add_balance_window_to(&self, speedup: &mut Speedup, peers: &Peers) {
        let home_cpus = peers.home_capacity();
        let estimate = self
            .balance
            .estimate_window(now(), totals(peers), home_cpus);
        speedup.add_saved(estimate.saved);
        speedup.set_bottleneck(now(), estimate.bottleneck);
    }

    /// Starts the balance's next window, without counting the current one.
    pub(super) fn discard_balance_window(&mut self, peers: &Peers) {
        self.balance.start_window(now(), totals(peers));
    }

    /// Counts the balance's current window, and starts the next.
    pub(super) fn end_balance_window(&mut self, peers: &Peers) -> Verdict {
        let home_cpus = peers.home_capacity();
        let pages = peers.resident_bytes() / PAGE_BYTES;
        self.balance
            .end_window(now(), totals(peers), home_cpus, pages)
    }

    /// Passes on what the nodes have reported, at most once per `REPORT_PERIOD_MIN`.
    ///
    /// Stores the total number of modified pages in `options`, for the code that takes the
    /// checkpoints. Sends every node's available memory to each node that is short of memory, so
    /// that the receiver can choose where to evict pages to.
    pub(super) fn share_reports(&mut self, peers: &mut Peers, options: &HomeOptions) -> Result<()> {
        if now() < self.shared_at + REPORT_PERIOD_MIN {
            return Ok(());
        }
        self.shared_at = now();
        let modified = peers.iter().map(|it| it.report.modified_pages).sum();
        options.modified_pages.store(modified, Ordering::Relaxed);

        let available = Vec::from_iter(peers.iter().map(|it| it.report.available));
        for node in peers.ids() {
            if available[usize::from(node)] < 2 * RESERVE_BYTES {
                peers.send(node, ToNode::Available(available.clone()))?;
            }
        }
        Ok(())
    }

    /// Asks all nodes to send a report once per `period`.
    pub(super) fn set_report_period(&mut self, peers: &mut Peers, period: Micros) -> Result<()> {
        self.report_period = period;
        peers.broadcast(|| ToNode::ReportEvery(period))
    }

    /// Makes the nodes report frequently only while that can lead to a gather, because reports
    /// interrupt the threads.
    pub(super) fn adapt_report_period(
        &mut self,
        peers: &mut Peers,
        may_gather: bool,
    ) -> Result<()> {
        let period = if may_gather {
            self.balance.report_period()
        } else {
            REPORT_PERIOD_MAX
        };
        if period != self.report_period {
            self.set_report_period(peers, period)?;
        }
        Ok(())
    }

    /// Prevents any later warning that communication dominates.
    pub(super) fn suppress_communication_warning(&mut self) {
        self.communication.has_warned = true;
    }

    /// Warns the user, at most once, if the distributed threads have spent most of the latest
    /// `COMMUNICATION_WINDOW` communicating. Does nothing until that window is over. There is no
    /// warning with `--profile`, which the warning would only recommend.
    pub(super) fn warn_if_communication_dominates(
        &mut self,
        peers: &Peers,
        options: &HomeOptions,
        host: &mut dyn Host,
    ) {
        let now = now();
        let communication = &mut self.communication;
        if now < communication.window_start + COMMUNICATION_WINDOW {
            return;
        }
        let times = Times {
            running: peers.iter().map(|it| it.report.usage.running).sum(),
            communicating: totals(peers).communicating,
        };
        let warning = communication.end_window_and_take_warning(now, times, peers.resident_bytes());
        if let Some(share) = warning
            && !options.is_profiling
        {
            host.warn(format!(
                "the program's active threads spend {share}% of their time waiting for pages or \
                 for other stations; use --profile to see which data they share, or fewer stations"
            ));
        }
    }
}

/// Times that are summed over all threads.
#[derive(Debug, Clone, Copy, Default)]
struct Times {
    running: Micros,
    communicating: Micros,
}

/// Measures the share of communication in consecutive windows.
#[derive(Debug, Default)]
struct Communication {
    /// The start of the current window, and the times and the size of the nodes' pages by then.
    window_start: Micros,
    times_at_start: Times,
    resident_at_start: u64,
    has_warned: bool,
}

impl Communication {
    /// Ends a measurement window, and starts the next. `times` has the threads' cumulative times,
    /// and `resident` is the size of the pages on all nodes in bytes.
    ///
    /// Returns the percentage about which the caller should warn the user. Only the first window in
    /// which communication dominates has one.
    fn end_window_and_take_warning(
        &mut self,
        now: Micros,
        times: Times,
        resident: u64,
    ) -> Option<u64> {
        let percent = self.percent_if_dominant(now, times, resident);
        self.window_start = now;
        self.times_at_start = times;
        self.resident_at_start = resident;

        if self.has_warned {
            return None;
        }
        self.has_warned = percent.is_some();
        percent
    }

    /// Returns the percentage of the threads' active time in the current window that has gone to
    /// communication, if that communication slows the program down.
    fn percent_if_dominant(&self, now: Micros, times: Times, resident: u64) -> Option<u64> {
        let before = self.times_at_start;
        let running = times.running.saturating_sub(before.running);
        let communicating = times.communicating.saturating_sub(before.communicating);

        // Communication must also be a large part of the window, because it does not slow down a
        // program that is mostly idle.
        let is_slow = communicating > running && communicating > (now - self.window_start) / 2;

        // While the nodes are still fetching their data for the first time, the share is not
        // typical of the program.
        let is_growing = resident > self.resident_at_start + GROWTH_BYTES;
        if !is_slow || is_growing {
            return None;
        }
        Some(100 * communicating / (running + communicating))
    }
}

/// Sums the cumulative times and counts in the latest reports of all nodes. Communication comprises
/// the waits for pages (`faulting`), the futex calls that hand over a lock (`locking`), and the
/// latency of barriers and wake-ups (`wake_latency`).
fn totals(peers: &Peers) -> Totals {
    let mut totals = Totals::default();
    for usage in peers.iter().map(|it| &it.report.usage) {
        totals.computing += usage.computing;
        totals.communicating += usage.faulting + usage.locking + usage.wake_latency;
        totals.faulting += usage.faulting;
        totals.pushed_pages += usage.pushed_pages;
        // This is a time too: the part of `faulting` for pages that are fetched for the first time.
        totals.cold_miss_time += usage.cold_misses;
    }
    totals
}

/// Adds the CPU `times` that threads of process `pid` have used on a node to the tracer's accounts
/// of the process and of each thread, because the kernel does not attribute that time to the
/// original process.
pub(super) fn add_cpu_times(tree: &mut ProcessTree, pid: Pid, times: Vec<(Pid, u64)>) {
    for (tid, time) in times {
        if let Some(process) = tree.processes.by_id.get_mut(&pid) {
            process.cpu_time.add_user(time);
        }
        if let Some(task) = tree.tasks.by_id.get_mut(&tid) {
            task.cpu_time.add_user(time);
        }
    }
}

/// Returns whether threads would spin at home while those that they wait for have no core.
pub(super) fn would_spin_at_home(thread_count: usize, peers: &Peers) -> bool {
    let spins =
        |it: &Peer| it.report.usage.stubborn_samples * SPINNING_ONE_IN > it.report.usage.samples;
    thread_count > peers.home().cpus.count() && peers.iter().any(spins)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_window_of_mostly_communication_is_reported() {
        let mut communication = Communication::default();
        let mut times = Times::default();
        let windows = [
            (4_000_000, 2_000_000, None),
            (1000, 100_000, None),
            (1_500_000, 4_500_000, Some(75)),
            (0, 6_000_000, None),
        ];
        for (number, (running, communicating, share)) in (1..).zip(windows) {
            times.running += running;
            times.communicating += communicating;
            assert_eq!(
                communication.end_window_and_take_warning(number * COMMUNICATION_WINDOW, times, 0),
                share
            );
        }
    }
}
