//! Moves the threads from the nodes back to the home, with or without their pages.

use std::sync::atomic::Ordering;

use plurix_coherence::{Cache, Claim};

use super::deputy::Deputies;
use super::primary_thread::Primary;
use super::spin_yield::SpinSearch;
use super::{ALL_SIGNALS, Home, NO_SIGNAL, Phase, Recall, signals};
use crate::arch::stub;
use crate::distributed::message::ToNode;
use crate::distributed::node::{RESERVE_BYTES, result_of};
use crate::distributed::openmp::Team;
use crate::distributed::{Record, now};
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, ERESTARTSYS};
use crate::tracer::{Host, ProcessTree, RESERVED, ignore_gone};

const ACTION: &str = "move a thread";

impl Home {
    /// Returns whether this host has room for the pages of all nodes.
    pub(super) fn fits_at_home(&self) -> bool {
        let report = &self.peers.home().report;
        let needed = self.cache.absent_bytes().saturating_sub(report.resident);
        needed < RESERVE_BYTES / 2 || needed + RESERVE_BYTES <= report.available
    }

    /// Stops the distributed threads for a checkpoint. They may have to be gathered meanwhile.
    pub(crate) fn pause(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        if self.phase == Phase::Distributed {
            self.end_round(tree, host)?;
            if self.phase == Phase::Paused {
                self.freeze(tree, host)?;
            }
        }
        Ok(())
    }

    /// Stops the threads on all nodes, and handles any pending reason for that: the exit of the
    /// process, or a [`Recall`]. A recall delivers signals, or *gathers* the threads, which means
    /// that they continue on this host with all pages.
    ///
    /// Afterwards, the phase is `Paused` if the pages are still on the nodes, and `Local` if the
    /// threads have been gathered or the process has ended.
    pub(super) fn end_round(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        let start = now();
        self.stop_threads(tree, host)?;
        if let Some(tid) = self.exiting {
            return self.exit(tree, host, tid);
        }

        // Nothing is pending, as in a pause for a checkpoint, or the recall must wait until a
        // checkpoint has read its pages.
        if !self.is_recall_due() {
            return Ok(());
        }

        // A gather has a `reason` if the program has done something that works only on one host.
        // The reason is shown to the user, after the words "the program".
        let is_routine = self.recall == Some(Recall::Gather(None));
        let reason = if let Some(Recall::Gather(reason)) = self.recall.take() {
            reason
        } else if self.deliver_signals(tree, host, start)? {
            // The signals were delivered without moving the pages.
            return Ok(());
        } else {
            // Delivering the signals requires a gather.
            None
        };
        if !self.fits_at_home() {
            let reason = reason.unwrap_or_else(|| "handles a signal".to_owned());
            return Err(Error::Incompatible(format!(
                "the program {reason}, which requires all of its memory on one host; resume the \
                 job on a larger host"
            )));
        }

        self.collect_profile(tree, host)?;
        self.gather(tree, host)?;
        if let Some(reason) = reason {
            let text = format!("the program's threads return to one station whenever it {reason}");
            self.warn(host, text);
        }
        if !is_routine {
            // The program itself has forced this gather. If its memory accesses are being recorded,
            // note that those which follow on this host will be missing.
            Record::mark_gap()?;
        }
        self.schedule.on_gathered(now() - start);
        self.clear(tree)
    }

    /// Stops the threads on all nodes, and loads their registers into their *deputies*, the
    /// original threads on this host. Afterwards, the process looks like one that was paused
    /// locally, except that its pages are still on the nodes.
    fn stop_threads(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        // The nodes stop first. The deputies keep serving system calls meanwhile.
        self.enter(Phase::Stopping);
        self.unconfirmed_stops = self.peers.len();
        self.peers.broadcast(|| ToNode::Stop)?;
        self.serve_until(tree, host, |home| home.unconfirmed_stops == 0)?;

        self.enter(Phase::Pausing);
        self.run_until(tree, host, None, Self::stop_all_deputies)?;

        // A futex wake-up may have been in transit when the waiter's node stopped. The waking node
        // has reported it too, so complete the wait here, or the wake-up would be lost.
        for (waiter, outcome) in std::mem::take(&mut self.ended_waits) {
            if let Some(thread) = self.threads.get_mut(&waiter.thread)
                && thread.waiter == Some(waiter)
            {
                thread.result = Some(result_of(outcome));
            }
        }
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            self.load_deputy(tree, tid)?;
        }

        self.enter(Phase::Paused);

        // Each node has its own copy of the OpenMP team's barrier state. Merge them into the
        // process, based on the copy of the node that has run the primary thread. A planned move of
        // that thread takes effect for the next start.
        let copies = Vec::from_iter(self.peers.iter_mut().map(|it| std::mem::take(&mut it.team)));
        let primary_node = self.primary.node;
        self.primary.node = self.primary.target.take().unwrap_or(primary_node);
        Team::merge(
            &copies,
            primary_node,
            self.memory.pid,
            self.peers.home().cpus.count(),
        )
    }

    /// Interrupts the running deputies. Returns whether all have stopped, and all nodes know the
    /// current mappings.
    fn stop_all_deputies(&mut self, tree: &mut ProcessTree) -> Result<bool> {
        let mut is_done = !self.calls.is_updating();
        for tid in Vec::from_iter(self.threads.keys().copied()) {
            if !self.deputies.try_to_stop(tree, tid)? {
                is_done = false;
            }
        }
        Ok(is_done)
    }

    /// Writes the registers that thread `tid` had on its node into its stopped *deputy*, the
    /// original thread on this host. If the thread was in a system call, the registers get either
    /// that call's result, or an error code that makes the call restart.
    fn load_deputy(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let restart_code = self.cancel_call(tid)?;
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        let mut context = thread.context.take().ok_or(Error::Gone)?;
        let registers = &mut context.registers;
        if let Some(result) = thread.result.take() {
            registers.finish_syscall(result);
        } else if thread.waiter.is_some() {
            // The thread was in a futex wait on its node, which it repeats.
            registers.set_result(-ERESTARTSYS);
        } else if let Some(code) = restart_code {
            // The deputy was interrupted while it executed the call.
            registers.set_result(code);
        }

        // The tracer must know the original call if the kernel continues it with `restart_syscall`.
        tree.tasks.get(tid).note_interruption(*registers);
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

        // Stop handing out pages, and claim write access to all those of which a node has a copy,
        // which fetches them and retains (pins) them. The pin is never released, because the caller
        // discards the whole cache.
        self.cache.freeze();
        let pages = Vec::from_iter(self.cache.shared(0..u64::MAX));
        let pin = self
            .cache
            .pin(pages.into_iter().map(|it| (it, Claim::Write)));
        self.serve_until(tree, host, |home| home.cache.is_pinned(pin))?;

        // Restore what was held back for each thread: the state of its call with a timeout, and its
        // pending signals.
        for (tid, thread) in std::mem::take(&mut self.threads) {
            let task = tree.tasks.get(tid);
            task.timed_wait = task.timed_wait.or(thread.timed_wait);
            signals::queue(tree, self.deputy(tid), &thread.signals)?;
        }
        Ok(())
    }

    /// Discards all state of the distributed process, after its threads have returned to this host
    /// or it has ended. Makes the nodes do the same, and returns to [`Phase::Local`].
    pub(super) fn clear(&mut self, tree: &mut ProcessTree) -> Result<()> {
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
        self.recall = None;
        self.exiting = None;
        self.unconfirmed_maps = 0;
        self.spin_search = SpinSearch::default();
        self.primary = Primary::default();
        self.options.modified_pages.store(0, Ordering::Relaxed);
        self.enter(Phase::Local);

        // Having the nodes free their pages would only delay the end of the job.
        if tree.has_ended() {
            return Ok(());
        }
        for peer in self.peers.iter_mut() {
            // The node's messages are ignored until it has confirmed.
            peer.unconfirmed_clears += 1;
            peer.report.resident = 0;
            peer.report.available = 0;
        }
        let round = self.round;
        self.peers.broadcast(|| ToNode::Clear(round))?;

        // The event loop does not run in `Phase::Local`, so deliver the message now, both to node 0
        // in this process and to the remote nodes.
        self.deliver_inbox(tree)?;
        self.peers.flush()
    }

    /// Executes the `exit_group` call that thread `tid` has made on its node, and waits until the
    /// process has ended. The pages on the nodes are discarded without being fetched.
    fn exit(&mut self, tree: &mut ProcessTree, host: &mut dyn Host, tid: Pid) -> Result<()> {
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
            let (tid, stop) = tree.events.next()?.ok_or(Error::Gone)?;
            ignore_gone(tree.handle(host, tid, stop))?;
        }
        self.clear(tree)
    }
}
