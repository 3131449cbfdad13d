//! Moves the threads from the nodes back to the home, with or without their pages.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *deputy* is a thread of the original process. It executes the
//! system calls of its thread, which runs on a node. A *gather* moves all threads and pages back to
//! the home. The *stub* is code that the tracer has injected into the process, at `RESERVED.start`.
//! `tree` is the ordinary tracer of the job's processes, and `host` receives its notifications,
//! such as warnings for the user. `cache` tracks which pages the original process has, and a *pin*
//! brings pages into that process and keeps them there.

use std::sync::atomic::Ordering;

use plurix_coherence::{Cache, Claim};

use super::deputy::Deputies;
use super::primary_thread::Primary;
use super::signals::Handling;
use super::spin_yield::SpinSearch;
use super::{ALL_SIGNALS, Home, NO_SIGNAL, Phase, StopReason, signals};
use crate::arch::stub;
use crate::distributed::message::ToNode;
use crate::distributed::node::{RESERVE_BYTES, result_of};
use crate::distributed::openmp::Team;
use crate::distributed::{Record, now};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace;
use crate::tracer::{Host, ProcessTree, RESERVED, ignore_gone};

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
}

impl GatherCause {
    /// Returns the error for a gather whose pages do not fit on this host.
    fn does_not_fit(&self) -> Error {
        let action = match self {
            Self::Action(action) => action.as_str(),
            // A request has no description, so it is reported like a signal.
            Self::Signal | Self::Request => "handles a signal",
        };
        Error::Incompatible(format!(
            "the program {action}, which requires all of its memory on one host; resume the job on \
             a larger host"
        ))
    }
}

impl Home {
    /// Returns whether this host has room for the pages of all nodes.
    pub(super) fn fits_at_home(&self) -> bool {
        let report = &self.peers.home().report;
        let needed = self.cache.absent_bytes().saturating_sub(report.resident);
        needed < RESERVE_BYTES / 2 || needed + RESERVE_BYTES <= report.available
    }

    /// Stops the distributed threads, and all transfers of their pages, for a checkpoint. A pending
    /// gather or exit is carried out first, which leaves no pages on the nodes to freeze.
    pub(crate) fn pause(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        if self.phase == Phase::Distributed {
            self.stop_and_handle_reason(tree, host)?;
            if self.phase == Phase::Paused {
                self.freeze(tree, host)?;
            }
        }
        Ok(())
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
            // Most signals need no gather. `is_reason_due` has ruled out `None`.
            Some(StopReason::Signal) | None => match self.deliver_signals(tree, host, start)? {
                Handling::Done => return Ok(()),
                Handling::NeedsGather => GatherCause::Signal,
            },
        };
        self.gather_and_report(tree, host, &cause)?;

        // Keep the threads here for a multiple of the time that the gather has taken, and discard
        // the state of the distribution.
        self.schedule.on_gathered(now() - start);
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
        if !self.fits_at_home() {
            return Err(cause.does_not_fit());
        }

        // The nodes are cleared after the gather, so fetch their measurements now.
        self.collect_profile(tree, host)?;
        self.gather(tree, host)?;

        if let GatherCause::Action(action) = cause {
            let text = format!("the program's threads return to one station whenever it {action}");
            self.warn(host, text);
        }
        if matches!(cause, GatherCause::Signal | GatherCause::Action(_)) {
            // A recording of page accesses will miss those that follow on this host.
            Record::mark_gap()?;
        }
        Ok(())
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
        self.complete_ended_waits();
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            self.load_deputy(tree, tid)?;
        }
        self.enter(Phase::Paused);

        // Each node has returned its copy of the OpenMP barrier state, which the process needs too.
        self.merge_team_state()
    }

    /// Gives the stopped threads the results of the futex waits that other nodes have ended.
    ///
    /// A wake-up may still have been in transit when the waiter's node stopped, and would then be
    /// lost. The waking node has therefore also reported it here, in `ended_waits`.
    fn complete_ended_waits(&mut self) {
        for (waiter, outcome) in std::mem::take(&mut self.ended_waits) {
            // A thread that is no longer in this wait has received the wake-up.
            if let Some(thread) = self.threads.get_mut(&waiter.thread)
                && thread.waiter == Some(waiter)
            {
                thread.result = Some(result_of(outcome));
            }
        }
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
        let mut is_done = !self.calls.is_updating();
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            if !self.deputies.try_to_stop(tree, tid)? {
                is_done = false;
            }
        }
        Ok(is_done)
    }

    /// Writes the registers that thread `tid` had on its node into its stopped *deputy*, the
    /// original thread on this host. A system call that the deputy has not finished is cancelled,
    /// and restarts when the thread continues. A partial `write` returns its count instead.
    fn load_deputy(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let restart_code = self.cancel_call(tid)?;
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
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

        // Restore what was held back for each thread: the state of its call with a timeout, and its
        // pending signals.
        for (tid, thread) in std::mem::take(&mut self.threads) {
            let task = tree.tasks.get(tid);
            task.timed_wait = task.timed_wait.or(thread.timed_wait);
            signals::queue(tree, self.deputy(tid), &thread.signals)?;
        }
        Ok(())
    }

    /// Takes every page that a node owns or has a copy of back into the original process.
    fn fetch_all_pages(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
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

        self.threads.clear();
        self.calls.by_tid.clear();
        self.ended_waits.clear();
        self.deputies = Deputies::default();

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
        self.clear(tree)
    }
}
