//! Moves the threads from the nodes back to the home, with or without their pages.

use std::sync::atomic::Ordering;

use plurix_coherence::{Cache, Claim};

use super::deputy::Deputies;
use super::primary_thread::Primary;
use super::spin_yield::SpinSearch;
use super::{Home, Phase, Recall, signals};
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

    /// Stops the threads, and performs the [`Recall`] or the exit that is due. The phase is then
    /// `Paused`, or `Local` if the threads have been gathered or the process has ended.
    pub(super) fn end_round(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        let start = now();
        self.stop_threads(tree, host)?;
        if let Some(tid) = self.exiting {
            return self.exit(tree, host, tid);
        }
        if !self.is_recall_due() {
            return Ok(());
        }

        let is_routine = self.recall == Some(Recall::Gather(None));
        let reason = if let Some(Recall::Gather(reason)) = self.recall.take() {
            reason
        } else if self.deliver_signals(tree, host, start)? {
            return Ok(());
        } else {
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
            Record::mark_gap()?;
        }
        self.schedule.on_gathered(now() - start);
        self.clear(tree)
    }

    /// Copies the registers of all threads to their deputies, which are stopped afterwards.
    fn stop_threads(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        self.enter(Phase::Stopping);
        self.unconfirmed_stops = self.peers.len();
        self.peers.broadcast(|| ToNode::Stop)?;
        self.serve_until(tree, host, |home| home.unconfirmed_stops == 0)?;

        self.enter(Phase::Pausing);
        self.run_until(tree, host, None, Self::stop_all_deputies)?;
        // A wake-up may have been on its way when the node of the waiter stopped.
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
            if !self.deputies.stop(tree, tid)? {
                is_done = false;
            }
        }
        Ok(is_done)
    }

    /// Gives a stopped deputy the registers of its thread. A system call that is in progress either
    /// gets its result, or is left for a restart.
    fn load_deputy(&mut self, tree: &mut ProcessTree, tid: Pid) -> Result<()> {
        let restart_code = self.cancel_call(tid)?;
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        let mut context = thread.context.take().ok_or(Error::Gone)?;
        let registers = &mut context.registers;
        if let Some(result) = thread.result.take() {
            registers.finish_syscall(result);
        } else if thread.waiter.is_some() {
            registers.set_result(-ERESTARTSYS);
        } else if let Some(code) = restart_code {
            registers.set_result(code);
        }
        tree.tasks.get(tid).note_interruption(*registers);
        context.write(tid)
    }

    /// Moves all pages home, and hands the paused threads back to the tracer.
    fn gather(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        assert_eq!(
            self.phase,
            Phase::Paused,
            "running threads would take their pages back"
        );
        self.cache.freeze();
        let pages = Vec::from_iter(self.cache.shared(0..u64::MAX));
        let pin = self
            .cache
            .pin(pages.into_iter().map(|it| (it, Claim::Write)));
        self.serve_until(tree, host, |home| home.cache.is_pinned(pin))?;

        for (tid, thread) in std::mem::take(&mut self.threads) {
            let task = tree.tasks.get(tid);
            task.timed_wait = task.timed_wait.or(thread.timed_wait);
            signals::queue(tree, self.deputy(tid), &thread.signals)?;
        }
        Ok(())
    }

    /// Forgets the process, makes the nodes do the same, and returns to [`Phase::Local`].
    pub(super) fn clear(&mut self, tree: &mut ProcessTree) -> Result<()> {
        if self.snapshot.is_active() {
            self.snapshot.end(&mut self.peers)?;
        }
        self.threads.clear();
        self.calls.by_tid.clear();
        self.ended_waits.clear();
        self.deputies = Deputies::default();
        self.peers.take_inbox();
        self.cache = Cache::default();
        self.recall = None;
        self.exiting = None;
        self.unconfirmed_maps = 0;
        self.spin_search = SpinSearch::default();
        self.primary = Primary::default();
        self.options.modified_pages.store(0, Ordering::Relaxed);
        self.enter(Phase::Local);

        // Freeing the pages would delay the end of the job.
        if tree.has_ended() {
            return Ok(());
        }
        for peer in self.peers.iter_mut() {
            peer.unconfirmed_clears += 1;
            peer.report.resident = 0;
            peer.report.available = 0;
        }
        let round = self.round;
        self.peers.broadcast(|| ToNode::Clear(round))?;
        self.deliver_inbox(tree)?;
        self.peers.flush()
    }

    /// Lets thread `tid` end the process. The pages in the caches are no longer needed.
    fn exit(&mut self, tree: &mut ProcessTree, host: &mut dyn Host, tid: Pid) -> Result<()> {
        self.collect_profile(tree, host)?;
        let mut registers = ptrace::registers(tid).context(ACTION)?;
        registers.jump_to_syscall(RESERVED.start + stub::CALL, libc::SYS_exit_group);
        ptrace::set_registers(tid, registers).context(ACTION)?;
        ptrace::set_signal_mask(tid, !0).context(ACTION)?;
        tree.tasks.resume(tid, 0)?;
        // The other deputies must not be resumed meanwhile.
        while tree.processes.by_id.contains_key(&self.memory.pid) {
            let (tid, stop) = tree.events.next()?.ok_or(Error::Gone)?;
            ignore_gone(tree.handle(host, tid, stop))?;
        }
        self.clear(tree)
    }
}
