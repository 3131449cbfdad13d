//! Moves the threads from the nodes back to the home, with their pages in a gather, or
//! without them for a checkpoint, an exit or the delivery of [signals].
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *deputy* is a thread of the original process. It executes the
//! system calls of its thread, which runs on a node. A *gather* moves all threads and pages back to
//! the home. The *stub* is code that the tracer has injected into the process, at `RESERVED.start`.
//! `tree` is the ordinary tracer of the job's processes, and `host` receives its notifications,
//! such as warnings for the user. `cache` tracks which pages the original process has, and a *pin*
//! brings pages into that process and keeps them there.

use std::ops::Range;
use std::sync::atomic::Ordering;

use plurix_coherence::{Cache, Claim, Micros, PinId};

use super::delegated_call::claims;
use super::distribution_payoff::Verdict;
use super::monitor::would_spin_at_home;
use super::primary_thread::Primary;
use super::signals::{Conditions, Delivery, DeliveryRate, Handling, Need};
use super::speedup::Bottleneck;
use super::spin_yield::SpinSearch;
use super::thread::HomeAction;
use super::{ALL_SIGNALS, Home, NO_SIGNAL, Phase, StopReason, signals};
use crate::arch::stub;
use crate::distributed::message::ToNode;
use crate::distributed::node::RESERVE_BYTES;
use crate::distributed::openmp::Team;
use crate::distributed::syscall_buffers::{Buffer, writes};
use crate::distributed::{Record, now};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace;
use crate::tracer::{Host, ProcessTree, RESERVED, Tracee, ignore_gone};

const ACTION: &str = "move a thread";

/// Why the threads are gathered.
#[derive(Debug)]
enum GatherCause {
    /// [`StopReason::Gather`], which is usually for speed or to add a node.
    Request,
    /// A signal cannot be delivered while the pages are on the nodes, or only more slowly.
    Signal,
    /// The program has done something that works only on one host. The text is phrased to follow
    /// "the program".
    Action(String),
    /// The program has a [`HomeAction`] with this description too often, or in an unusual form.
    Frequent(&'static str),
}

impl GatherCause {
    /// Returns what the program has done, phrased to follow "the program".
    fn action(&self) -> Option<&str> {
        match self {
            Self::Action(action) => Some(action),
            Self::Frequent(action) => Some(action),
            Self::Signal => Some("handles a signal"),
            Self::Request => None,
        }
    }
}

impl Home {
    /// Returns whether this host has room for the pages of all nodes.
    pub(super) fn fits_at_home(&self) -> bool {
        let report = &self.peers.home().report;
        let needed = self.cache.absent_bytes().saturating_sub(report.resident);
        needed < RESERVE_BYTES / 2 || needed + RESERVE_BYTES <= report.available
    }

    /// Fails unless all pages fit on this host, which the program needs for its `action`.
    pub(super) fn check_fit(&self, action: Option<&str>) -> Result<()> {
        if self.fits_at_home() {
            return Ok(());
        }
        let action = action.unwrap_or("does something that distributed threads cannot do");
        Err(Error::Incompatible(format!(
            "the program {action}, which requires all of its memory on one host; resume the job on \
             a larger host"
        )))
    }

    /// Periodically compares the speed of the distributed threads with an estimate for this host
    /// alone (the *balance*). If this host would be faster, requests that the threads are
    /// *gathered*, which moves them here with all pages, and warns the user. Also adapts how often
    /// the nodes report.
    pub(super) fn gather_if_slower(&mut self, host: &mut dyn Host) -> Result<()> {
        let is_running = self.phase == Phase::Distributed && self.stops.reason.is_none();
        if !self.monitor.is_balance_window_over() || !is_running {
            return Ok(());
        }

        self.monitor
            .add_balance_window_to(&mut self.speedup, &self.peers);
        let may_gather = !self.options.always_distributes && self.fits_at_home();
        self.monitor
            .adapt_report_period(&mut self.peers, may_gather)?;
        if !may_gather || self.is_estimate_too_optimistic() {
            self.monitor.discard_balance_window(&self.peers);
            return Ok(());
        }
        if let Verdict::Gather(stay) = self.monitor.end_balance_window(&self.peers) {
            self.schedule.begin_stay(stay);
            self.stops.request_gather();
            self.warn_that_home_is_faster(host);
        }
        Ok(())
    }

    /// Periodically compares the loads of the nodes, and requests that threads move between them if
    /// that puts idle CPUs to use.
    pub(super) fn balance_load(&mut self) {
        if self.phase != Phase::Distributed || !self.load_balancer.is_window_over(now()) {
            return;
        }
        let (threads, cpus) = (self.deputies.placed(), self.peers.capacities());
        for (tid, node) in self.load_balancer.end_window(now(), &threads, &cpus) {
            self.deputies.set_default_node(tid, node);
            self.stops.needs_new_placement = true;
        }
    }

    /// Returns whether this host would be slower than the balance estimates: because a running
    /// checkpoint would slow it down too, or because threads would spin here without yielding.
    fn is_estimate_too_optimistic(&self) -> bool {
        self.snapshot.is_active() || would_spin_at_home(self.deputies.count(), &self.peers)
    }

    fn warn_that_home_is_faster(&mut self, host: &mut dyn Host) {
        // This warning replaces the general one about communication.
        self.monitor.suppress_communication_warning();
        let text = "the program's threads communicate so much that one station is faster, so \
                    they run there while that lasts; use --profile to see which data they \
                    share, or --always-distribute to leave them on all stations";
        self.warn(host, text.to_owned());
    }

    /// Stops the threads on all nodes, and handles the pending reason for that, if any: exits the
    /// process, delivers signals, or *gathers* the threads, which moves them here with all pages.
    ///
    /// Afterwards, the phase is `Paused` if the pages are still on the nodes, and otherwise
    /// `Local`.
    pub(super) fn stop_and_handle_reason(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<()> {
        let start = now();
        self.stop_threads(tree, host)?;
        if let Some(tid) = self.stops.exiting {
            return self.exit_process(tree, host, tid);
        }

        // There is nothing to handle if no reason is pending, as in a pause for a checkpoint, or if
        // the reason must wait until a checkpoint has read its pages.
        if !self.stops.is_reason_due(&self.snapshot) {
            return Ok(());
        }

        let cause = match self.stops.reason.take() {
            Some(StopReason::Gather) => GatherCause::Request,
            Some(StopReason::GatherForAction(action)) => GatherCause::Action(action),
            // Most pauses need no gather. `is_reason_due` has ruled out `None`.
            Some(StopReason::Pause) | None => match self.serve_paused_threads(tree, host, start)? {
                None => return Ok(()),
                Some(cause) => cause,
            },
        };
        self.gather_and_report(tree, host, &cause)?;
        self.speedup.add_saved(-((now() - start) as f64));
        if let Some(action) = cause.action() {
            let bottleneck = Bottleneck::Action(action.to_owned());
            self.speedup.set_bottleneck(now(), Some(bottleneck));
        }

        // Keep the threads here for a multiple of the time that the gather has taken, and discard
        // the state of the distribution.
        self.schedule
            .on_gathered(self.memory.pid, start, &self.options);
        self.clear(tree)
    }

    /// Moves the paused threads and all pages to this host, or fails if the pages do not fit.
    /// Depending on the `cause`, also warns the user, and marks a gap in any recording.
    fn gather_and_report(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        cause: &GatherCause,
    ) -> Result<()> {
        self.check_fit(cause.action())?;

        // The nodes are cleared after the gather, so fetch their measurements now.
        self.collect_profile(tree, host)?;
        self.gather(tree, host)?;

        let occasion = match cause {
            GatherCause::Action(action) => Some(format!("whenever it {action}")),
            GatherCause::Frequent(action) => Some(format!(
                "while it {action} frequently, or in an unusual way"
            )),
            GatherCause::Request | GatherCause::Signal => None,
        };
        if let Some(occasion) = occasion {
            let text = format!("the program's threads return to one station {occasion}");
            self.warn(host, text);
        }
        if cause.action().is_some() {
            // A recording of page accesses will miss those that follow on this host.
            Record::mark_gap()?;
        }
        Ok(())
    }

    /// If profiling is enabled, fetches the page faults that the stopped nodes have recorded.
    fn collect_profile(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        if !self.options.is_profiling {
            return Ok(());
        }
        self.profile.request(self.memory.pid, &mut self.peers)?;
        self.serve_until(tree, host, |home| home.peers.have_all_answered())
    }

    /// Stops the threads on all nodes, and loads their registers into their *deputies*, the
    /// original threads on this host. Afterwards, the process looks like one that was paused
    /// locally, except that its pages are still on the nodes.
    fn stop_threads(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        // The nodes stop first. The deputies keep serving system calls meanwhile.
        self.enter(Phase::Stopping);
        self.peers.ask_all(|| ToNode::Stop)?;
        self.serve_until(tree, host, |home| home.peers.have_all_answered())?;

        // Then the deputies stop.
        self.enter(Phase::Pausing);
        self.run_until(tree, host, None, Self::try_to_stop_deputies)?;

        // Apply the futex wake-ups that were still in transit, before the registers are loaded.
        self.deputies.complete_ended_waits();
        for tid in Vec::from_iter(self.deputies.tids()) {
            self.load_deputy(tree, tid)?;
        }
        self.enter(Phase::Paused);

        // Each node has returned its copy of the OpenMP barrier state, which the process needs too.
        self.merge_team_state()
    }

    /// Merges the stopped nodes' copies of the OpenMP team's barrier state into the original
    /// process, based on the copy of the node that has run the team's primary thread.
    fn merge_team_state(&mut self) -> Result<()> {
        let copies = self.peers.take_teams();
        let primary_node = self.primary.end_round();
        let home_cpus = self.peers.home().cpus.count();
        Team::merge(&copies, primary_node, self.memory.pid, home_cpus)
    }

    /// Interrupts the running deputies. Returns whether all have stopped, and all nodes know the
    /// current mappings.
    fn try_to_stop_deputies(&mut self, tree: &mut ProcessTree) -> Result<bool> {
        let have_all_stopped = self.deputies.try_to_stop_all(tree)?;
        Ok(have_all_stopped && !self.calls.is_updating())
    }

    /// Writes the registers that thread `tid` had on its node into its stopped *deputy*, the
    /// original thread on this host. A system call that the deputy has not finished is cancelled,
    /// and restarts when the thread continues. A partial `write` returns its count instead.
    fn load_deputy(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let (calls, mut parts) = self.calls_and_parts();
        let restart_code = calls.cancel_call(&mut parts, tid)?;
        let thread = self.deputies.thread(tid).ok_or(Error::Gone)?;
        let context = thread.take_context(restart_code).ok_or(Error::Gone)?;

        // The tracer must know the original call if the kernel continues it with `restart_syscall`.
        tree.tasks.get(tid).note_interruption(context.registers);
        context.write(tid)
    }

    /// Moves all pages from the nodes back into the original process, and hands its paused threads
    /// back to the ordinary tracer, so that the program can continue on this host alone.
    fn gather(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        assert_eq!(
            self.phase,
            Phase::Paused,
            "running threads would take their pages back"
        );
        self.fetch_all_pages(tree, host)?;
        self.deputies.release_all(tree, self.memory.pid)
    }

    /// Takes every page that a node owns or has a copy of back into the original process.
    pub(super) fn fetch_all_pages(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<()> {
        // Stop answering the nodes' requests for pages.
        self.cache.freeze();

        // A pin for writing takes the pages from the nodes. It is never released, because `clear`
        // discards the whole cache.
        let on_nodes = Vec::from_iter(self.cache.not_exclusive(0..u64::MAX));
        let claims = on_nodes.into_iter().map(|pages| (pages, Claim::Write));
        let pin = self.cache.pin(claims);
        self.serve_until(tree, host, |home| home.cache.is_pinned(pin))
    }

    /// Discards all state of the distributed process, after its threads have returned to this host
    /// or it has ended. Makes the nodes do the same, and returns to [`Phase::Local`].
    pub(super) fn clear(&mut self, tree: &mut ProcessTree) -> Result<()> {
        // Abandon the snapshot from which a checkpoint is still reading the nodes' pages, if any.
        if self.snapshot.is_active() {
            self.snapshot.end(&mut self.peers)?;
        }

        self.deputies.clear();
        self.calls.by_tid.clear();

        // This drops the undelivered messages for node 0.
        self.peers.take_inbox();

        self.cache = Cache::default();
        self.stops.reason = None;
        self.stops.exiting = None;
        self.peers.forget_unconfirmed_maps();
        self.spin_search = SpinSearch::default();
        self.primary = Primary::default();

        // This shared counter has the number of modified pages that only the nodes have.
        self.options.modified_pages.store(0, Ordering::Relaxed);
        self.enter(Phase::Local);

        // Having the nodes free their pages would only delay the end of the job.
        if tree.has_ended() {
            return Ok(());
        }
        self.peers.request_clear()?;

        // The event loop does not run in `Phase::Local`, so deliver the message now, both to node 0
        // in this process and to the remote nodes.
        self.deliver_inbox(tree)?;
        self.peers.flush()
    }

    /// Executes the `exit_group` call that thread `tid` has made on its node, and waits until the
    /// process has ended. The pages on the nodes are discarded without being fetched.
    fn exit_process(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
    ) -> Result<()> {
        // With `--profile`, fetch the nodes' measurements while the process's mappings still exist.
        self.collect_profile(tree, host)?;

        // The paused original thread already has the call's argument in its registers. It makes the
        // call from the injected stub, with signals blocked, because the program's own code and
        // handlers cannot run without their pages.
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        registers.jump_to_syscall(RESERVED.start + stub::CALL, libc::SYS_exit_group);
        ptrace::set_registers(tid, registers).context(ACTION)?;
        ptrace::set_signal_mask(tid, ALL_SIGNALS).context(ACTION)?;
        tree.tasks.resume(tid, NO_SIGNAL)?;

        // This bypasses the event loop for distributed threads, which could resume the other
        // threads.
        while tree.processes.by_id.contains_key(&self.memory.pid) {
            let (event_tid, stop) = tree.events.next()?.ok_or(Error::Gone)?;
            ignore_gone(tree.handle(host, event_tid, stop))?;
        }

        // The pauses of this process must not count against the job's next one.
        self.delivery_rate = DeliveryRate::default();
        self.clear(tree)
    }

    /// Lets the paused threads enter their signal handlers, return from them, or carry out their
    /// [`HomeAction`]s, while the pages stay on the nodes. The pause has begun at `paused_at`.
    ///
    /// Stops at the first thread for which a gather is necessary or faster, and returns the cause.
    fn serve_paused_threads(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        paused_at: Micros,
    ) -> Result<Option<GatherCause>> {
        let conditions = self.conditions(paused_at);
        for tid in Vec::from_iter(self.deputies.tids()) {
            let thread = self.deputies.thread(tid).ok_or(Error::Gone)?;
            let action = thread.home_action.as_ref().map(HomeAction::describe);
            if self.deliver_to_thread(tree, host, tid, conditions)? == Handling::NeedsGather {
                return Ok(Some(
                    action.map_or(GatherCause::Signal, GatherCause::Frequent),
                ));
            }
        }
        self.delivery_rate.on_delivered(paused_at);
        Ok(None)
    }

    /// Returns what decides about a gather in a pause that has begun at `paused_at`.
    pub(super) fn conditions(&self, paused_at: Micros) -> Conditions {
        Conditions {
            fits_at_home: self.fits_at_home(),
            is_frequent: self.delivery_rate.is_frequent(paused_at),
        }
    }

    /// Lets the paused thread `tid` enter the handler of its first pending signal, return from a
    /// handler, or carry out its [`HomeAction`], while the program's pages stay on the nodes.
    ///
    /// Returns `NeedsGather` if a gather is necessary or faster.
    pub(super) fn deliver_to_thread(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        conditions: Conditions,
    ) -> Result<Handling> {
        let thread = self.deputies.thread(tid).ok_or(Error::Gone)?;
        match signals::examine_thread(tree, tid, thread, conditions)? {
            Need::Nothing => Ok(Handling::Done),
            Need::Gather => Ok(Handling::NeedsGather),
            Need::Signal(delivery) => self.deliver_first_signal(tree, host, tid, delivery),
            Need::Action(_) if conditions.is_frequent && conditions.fits_at_home => {
                Ok(Handling::NeedsGather)
            }
            Need::Action(HomeAction::SharedAccess) => self.access_shared_mapping(tree, host, tid),
            Need::Action(HomeAction::Spawn(buffers)) => self.spawn(tree, host, tid, buffers),
            Need::LeaveHandler { frame } => {
                let tracee = self.memory.tracee(tid);
                self.with_pinned(tree, host, &[written(frame)], |tree| {
                    signals::leave_handler(tree, tracee)
                })?;
                Ok(Handling::Done)
            }
        }
    }

    /// Carries out the chosen `delivery` for the first pending signal of the paused thread `tid`.
    ///
    /// If that requires a gather, leaves it to the caller, and delivers nothing. Otherwise, the
    /// signal is delivered or discarded while the pages stay on the nodes.
    fn deliver_first_signal(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        delivery: Delivery,
    ) -> Result<Handling> {
        let tracee = self.memory.tracee(tid);
        let remaining_signals = match delivery {
            Delivery::Gather => return Ok(Handling::NeedsGather),
            Delivery::GatherWhileFrequent => {
                let text = "the program's threads return to one station while it handles frequent \
                            signals";
                self.warn(host, text.to_owned());
                return Ok(Handling::NeedsGather);
            }
            Delivery::InPlace => {
                let (first, mut others) =
                    signals::take_signals_and_end_wait(tree, tid, &mut self.deputies)?;
                let arrived_meanwhile = self.enter_handler(tree, host, tracee, first)?;
                others.extend(arrived_meanwhile);
                others
            }
            Delivery::Discard => {
                let (_discarded, others) =
                    signals::take_signals_and_end_wait(tree, tid, &mut self.deputies)?;
                let text = "the program ignores signals that would stop it, because its memory \
                            does not fit on one host";
                self.warn(host, text.to_owned());
                others
            }
        };

        // The deputy reports these signals again once it is resumed, and each is then delivered in
        // a pause of its own.
        signals::queue(tree, tracee, &remaining_signals)?;
        Ok(Handling::Done)
    }

    /// Makes the kernel deliver the signal `info` to the paused thread `tracee`. If the signal has
    /// a handler, the thread's registers then point to it. The pages for the signal frame are first
    /// fetched from the nodes. Returns the other signals that have arrived meanwhile.
    fn enter_handler(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tracee: Tracee,
        info: SignalInfo,
    ) -> Result<Vec<SignalInfo>> {
        let (registers, frames) = signals::locate_frames(tree, tracee)?;
        self.with_pinned(tree, host, &frames.map(written), |tree| {
            signals::inject_signal(tree, tracee, registers, info)
        })
    }

    /// Fetches the pages of `buffers` from the nodes into the original process, and keeps them
    /// there (*pins* them) while `action` runs. Parts that the nodes do not mirror are skipped.
    pub(super) fn with_pinned<T>(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        buffers: &[Buffer],
        action: impl FnOnce(&mut ProcessTree) -> Result<T>,
    ) -> Result<T> {
        let pin = self.pin_and_wait(tree, host, buffers)?;
        let result = action(tree);
        self.cache.unpin(pin);
        result
    }

    /// Like [`with_pinned`](Self::with_pinned), but returns the pin for the caller to release.
    pub(super) fn pin_and_wait(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        buffers: &[Buffer],
    ) -> Result<PinId> {
        let pin = self.cache.pin(claims(buffers, &self.memory.layout));
        self.serve_until(tree, host, |home| home.cache.is_pinned(pin))?;
        Ok(pin)
    }
}

/// Returns a buffer that the kernel may read and write.
fn written(range: Range<u64>) -> Buffer {
    writes(range.start, range.end.saturating_sub(range.start))
}
