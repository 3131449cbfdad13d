//! Handles each kind of ptrace stop, and the exit of a thread.
//!
//! The program must notice neither these stops nor a restore, so most handlers hide some effect.
//! An *obstacle* is state that cannot be restored, and that therefore prevents checkpoints.
//!
//! The *companion* is the Plurix process that runs this tracer, and `host` is its interface to the
//! rest of Plurix. Its *I/O threads* do the file I/O for system calls, while the calling thread
//! stays stopped (*parked*). A thread is *held* while it waits for pages that a restore is loading.
//! A restored job may see other ids and clocks than the kernel has, which the tracer *translates*.

use std::ffi::OsStr;

use super::io_threads::{Call, Progress, Unparked};
use super::missing_pages::{MissingPages, NeedsAllPages};
use super::outside_commands::NewProgram;
use super::tasks::NO_SIGNAL;
use super::{
    Allocations, Exit, HAS_KCMP, HAS_PIDFD_GETFD, Host, InitialStack, Process, ProcessTree, Tracee,
    ignore_gone, translation,
};
use crate::container::nested_ids;
use crate::error::{Context as _, Result};
use crate::files::Outcome;
use crate::sys::ptrace::{self, Stop, Syscall};
use crate::sys::{self, Pid};

impl ProcessTree {
    /// Handles one ptrace event of thread `tid`, and resumes the thread unless it must wait: for an
    /// I/O thread, for pages that a restore is loading, or for a SIGCONT.
    pub(crate) fn handle(&mut self, host: &mut dyn Host, tid: Pid, stop: Stop) -> Result<()> {
        // Output that the program has buffered precedes this event, so deliver it first.
        self.events.drain_output(host, &self.tasks)?;

        // A thread stays parked at the return of a call that an I/O thread is still recording.
        let stays_parked = self.io_threads.intercept_event(tid, stop);
        if stays_parked {
            // `follow_script` must see each call of an interpreter that has yet to open its script.
            // Call it now, because `unpark` later passes this stop directly to `on_syscall_stop`.
            return self.tasks.get(tid).follow_script(host, &self.files);
        }
        if let Stop::Exited(_) | Stop::Killed(_) = stop {
            self.on_exit(tid, stop);
            return Ok(());
        }

        let tracee = self.note_stop(tid, stop)?;
        match stop {
            // Leave the thread in its group stop, but let it report a SIGCONT.
            Stop::Suspended => ptrace::listen(tid).context("suspend the program"),
            Stop::Seccomp => self.on_seccomp_stop(host, tracee),
            Stop::Syscall => {
                self.tasks.get(tid).follow_script(host, &self.files)?;
                self.on_syscall_stop(tracee)
            }
            Stop::Signal(signal) => self.on_signal_stop(tracee, signal),
            // The tracer has caused this stop, so restart the call that it may have ended.
            Stop::Interrupted => {
                self.hide_interruption(tracee)?;
                self.tasks.resume_interrupted(tid, NO_SIGNAL)
            }
            Stop::Executed => self.on_executed(host, tid),
            Stop::Spawned => self.on_spawned(tracee),
            Stop::Exited(_) | Stop::Killed(_) => unreachable!("an exit is not a stop"),
        }
    }

    /// Does the bookkeeping that every ptrace stop of thread `tid` needs, before the stop itself is
    /// handled. Returns the ids of the thread and of its process.
    pub(super) fn note_stop(&mut self, tid: Pid, stop: Stop) -> Result<Tracee> {
        let task = self.tasks.get(tid);
        task.is_suspended = stop == Stop::Suspended;

        // After these stops, a signal handler or a checkpoint may see the registers, so they must
        // be the program's own.
        if let Stop::Interrupted | Stop::Suspended | Stop::Signal(_) = stop {
            task.cancel_short_transfer()?;
        }
        if let Stop::Interrupted | Stop::Suspended = stop {
            // Either stop answers a `PTRACE_INTERRUPT`.
            task.has_pending_interrupt = false;
            // A new thread's first stop is also one of these.
            translation::correct_id_if_new_thread(task.id)?;
        }

        let process = self.processes.get(task.id.pid);
        if matches!(stop, Stop::Signal(_)) || tid != process.pid {
            // The next checkpoint repeats a failed attempt, and reports the error.
            let _ = process.make_portable(task.id);
        }
        task.update_vdso_signal(stop, &process.vdso_code)?;
        if stop == Stop::Suspended && tid == process.pid {
            self.stopped_groups.on_suspended(&mut self.processes, tid);
        }
        Ok(task.id)
    }

    /// Handles a system call at which the seccomp filter has stopped `tracee`, and resumes the
    /// thread. If an I/O thread has taken the call over, the thread stays stopped (*parked*) until
    /// that has finished.
    fn on_seccomp_stop(&mut self, host: &mut dyn Host, tracee: Tracee) -> Result<()> {
        // Handling the call can block on a file server, so start the timer of the host's watchdog,
        // which warns of long waits.
        host.start_wait();
        let handled = self.dispatch_syscall(host, tracee);
        // Even after an error, stop that timer, or restart it if an I/O thread is still busy.
        self.io_threads.update_watchdog(host);
        handled?;
        if self.io_threads.is_parked(tracee.tid) {
            return Ok(());
        }
        self.tasks.resume(tracee.tid, NO_SIGNAL)
    }

    /// Handles the pending replies of the I/O threads, each of which serves the system call of one
    /// stopped (*parked*) thread. Returns whether there was any reply.
    pub(super) fn handle_replies(&mut self, host: &mut dyn Host) -> Result<bool> {
        let mut has_reply = false;
        while let Some(progress) = self.io_threads.next_progress() {
            has_reply = true;
            if let Progress::Finished(call, outcome) = progress {
                ignore_gone(outcome.and_then(|outcome| self.unpark(call, outcome)))?;
            }
        }
        if has_reply {
            self.io_threads.update_watchdog(host);
        }
        Ok(has_reply)
    }

    /// Continues the parked thread whose `call` an I/O thread has finished with `outcome`.
    fn unpark(&mut self, call: Call, outcome: Outcome) -> Result<()> {
        match call.unpark(&mut self.tasks, outcome)? {
            Unparked::Released => Ok(()),
            Unparked::AtExit(tracee) => self.on_syscall_stop(tracee),
        }
    }

    /// Handles the entry or the exit of a system call, for a thread that the tracer
    /// stops at every call, and resumes the thread.
    ///
    /// While a restore is still loading memory, a call first waits for the pages that it may touch.
    fn on_syscall_stop(&mut self, tracee: Tracee) -> Result<()> {
        let tid = tracee.tid;
        let call = ptrace::syscall(tid).context("read a system call")?;
        // Forget the timeout of an interrupted blocking call once that call is over.
        let timed_wait = &mut self.tasks.get(tid).timed_wait;
        timed_wait.take_if(|wait| wait.is_over(&call));

        if call.has_returned() {
            self.on_syscall_exit(tracee, &call)?;
        } else if self.tasks.loading.is_some() {
            let mut missing_pages = MissingPages::new(&mut self.tasks, &mut self.processes);
            return missing_pages.enter_call(&mut self.events, tracee, &call);
        }
        self.tasks.resume(tid, NO_SIGNAL)
    }

    /// Completes all work that has waited for the return of a system call of `tracee`. `exit`
    /// describes the call at its exit stop. The thread stays stopped.
    ///
    /// This undoes the tracer's changes to the registers, prepares the restart of an interrupted
    /// call, and then records or corrects the call's results. Each step applies only to some calls.
    fn on_syscall_exit(&mut self, tracee: Tracee, exit: &Syscall) -> Result<()> {
        let result = exit.result();
        let task = self.tasks.get(tracee.tid);

        // If the call has run with translated ids or times, restore the program's arguments.
        let translated = task.translated.take();
        if let Some(translated) = &translated {
            translated.restore_arguments()?;
        }
        // If it was the tracer's extra call that continues a short read or write, return to the
        // program's own call, and add the bytes to its result.
        if let Some(transfer) = task
            .short_transfer
            .take_if(|transfer| transfer.is_result(exit))
        {
            transfer.on_result(tracee, result)?;
        }

        self.remember_call_if_interrupted(tracee, result)?;
        self.interrupt_again_if_needed(tracee, result)?;

        // Correct a read of `/proc/PID/stat`, whose times would reveal a restore.
        self.start_times
            .follow_stat_file(&mut self.tasks, &mut self.processes, tracee)?;
        // Record or adjust the result, if the handler of the call's entry has asked for it.
        self.finish_awaited_call(tracee, result)?;
        // Translate the ids or times in the results back to those that the job knows.
        if let Some(translated) = &translated {
            translated.convert_results(result)?;
        }
        Ok(())
    }

    /// Remembers the call that has returned `result` if the kernel will continue it as
    /// `restart_syscall`, which a checkpoint cannot save.
    fn remember_call_if_interrupted(&mut self, tracee: Tracee, result: i64) -> Result<()> {
        if result == -ptrace::ERESTART_RESTARTBLOCK {
            let registers = ptrace::registers(tracee.tid).context("read a system call")?;
            self.tasks.get(tracee.tid).note_interruption(registers);
        }
        Ok(())
    }

    /// At the exit of a system call with `result`, requests an interrupt stop if the tracer needs
    /// one for this thread.
    fn interrupt_again_if_needed(&mut self, tracee: Tracee, result: i64) -> Result<()> {
        let task = self.tasks.get(tracee.tid);
        // A stop may have ended this call early. The tracer restarts such a call only at an
        // interrupt stop or a signal stop.
        let may_need_restart = task.timed_wait.is_some() || result == -i64::from(libc::EINTR);
        // This exit stop has canceled any pending `PTRACE_INTERRUPT`.
        let has_lost_interrupt = task.has_pending_interrupt;
        if has_lost_interrupt || may_need_restart {
            ptrace::interrupt(tracee.tid).context("stop the program")?;
        }
        Ok(())
    }

    /// Handles a `signal` that `tracee` is about to receive, and normally delivers it.
    ///
    /// A signal from outside the job may be [withheld](sys::outside_signals).
    fn on_signal_stop(&mut self, tracee: Tracee, signal: i32) -> Result<()> {
        let tid = tracee.tid;
        // If the signal has interrupted a blocking call, restart that call unless a handler runs.
        self.hide_interruption(tracee)?;
        let info = ptrace::signal_info(tid).context("read a signal")?;
        let is_emulated = match self.cpu_mask {
            Some(mask) => {
                let process = self.processes.get(tracee.pid);
                mask.try_to_emulate_query(&mut self.events, process, tracee, &info)?
            }
            None => false,
        };
        if is_emulated || sys::outside_signals::intercept(tid, &info) {
            return self.tasks.resume_interrupted(tid, NO_SIGNAL);
        }

        // Remember whether a suspension comes from outside the job. A checkpoint saves a process as
        // stopped only if the job's own job control has stopped it.
        if let libc::SIGSTOP | libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU = signal {
            let is_external =
                info.code == libc::SI_USER && sys::signal_origin::is_outside(tid, info.sender);
            self.processes.get(tracee.pid).is_stopped_externally = is_external;
        }
        // A restored job may know the sender by another id than the kernel.
        translation::correct_sender(tid, info)?;

        let mut missing_pages = MissingPages::new(&mut self.tasks, &mut self.processes);
        if let Err(NeedsAllPages) = missing_pages.load_for_signal(tracee) {
            self.tasks.hold(tid, signal);
            return Ok(());
        }
        self.tasks.resume_interrupted(tid, signal)
    }

    /// Handles a completed `execve` in process `pid`: resets the tracer's state for the process,
    /// prepares the new program for checkpoints, and resumes it.
    fn on_executed(&mut self, host: &mut dyn Host, pid: Pid) -> Result<()> {
        // The event's message is the former id of the calling thread, which now has the id `pid`.
        let caller = ptrace::child(pid).context("find the thread that has called execve")?;
        // Replace the records of all its threads with a new one, which keeps only an obstacle.
        self.tasks.on_executed(pid, caller);
        // The allocation profile covers only the first process, whose memory has been replaced.
        if pid == self.first_pid {
            self.allocations = Allocations::default();
        }
        let unverified_link = self.processes.get(pid).executable.unverified_link();
        let stack = match self.tasks.get(pid).obstacle.clone() {
            None => self.prepare_new_program(host, pid)?,
            // The preparation may inject system calls. An obstacle to checkpoints may be the
            // program's own seccomp filter, which could kill it for them.
            Some(obstacle) => {
                self.processes.get(pid).unprepared_reason = Some(obstacle);
                None
            }
        };
        let executed_path = stack.as_ref().and_then(InitialStack::executed_path);
        if let Some(link) = unverified_link
            && executed_path.is_some_and(|path| link.is_named_by(path))
        {
            self.warn_of_unverified_link(&link.target);
        }
        let program = NewProgram {
            process: self.processes.get(pid),
            executed_path: executed_path.unwrap_or_default(),
            stack: stack.as_ref(),
        };
        program.recognize_command(self.tasks.get(pid), &mut self.events, &self.files.recorder)?;
        self.tasks.resume(pid, NO_SIGNAL)?;
        // The tracer is idle while the program is loaded, and most programs then write something.
        Tracee::main(pid).prepare_descriptor_access();
        // A process that has children probably waits for them.
        let count_busy = || {
            self.tasks
                .by_id
                .len()
                .saturating_sub(self.processes.count_parents())
        };
        self.events.polling.on_executed(count_busy);
        Ok(())
    }

    /// Warns, once for each `target`, that executing `/proc/self/exe` may have run another program.
    fn warn_of_unverified_link(&mut self, target: &OsStr) {
        self.files.recorder.warn(format!(
            "a restored process has executed its own file {} again, which may have been replaced \
             since the checkpoint; check the results",
            target.display()
        ));
        for process in self.processes.by_id.values_mut() {
            process.executable.has_unverified_link &= process.executable.path != target;
        }
    }

    /// Prepares process `pid`, which has just executed a program, for checkpoints. Returns the
    /// program's stack if that has succeeded.
    fn prepare_new_program(
        &mut self,
        host: &mut dyn Host,
        pid: Pid,
    ) -> Result<Option<InitialStack>> {
        let needs_stub = self.uses_stub_for_ordinary_calls();
        let stack = self.processes.on_executed(pid, || {
            if needs_stub {
                self.events.ensure_stub(Tracee::main(pid))?;
            }
            Ok(())
        })?;
        if let Some(mask) = self.cpu_mask {
            mask.apply_after_exec(&mut self.events, self.processes.get(pid))?;
        }
        let path = &self.processes.get(pid).executable.requested_path;
        self.containers.warn_if_setuid(host, pid, path);
        Ok(stack)
    }

    /// Returns whether the tracer needs the stub or its memory to handle the system calls of any
    /// program. Each process must then have it from the start.
    fn uses_stub_for_ordinary_calls(&self) -> bool {
        let is_old_kernel = !*HAS_KCMP || !*HAS_PIDFD_GETFD;
        let hides_restore = translation::translates_ids()
            || translation::shifts_clocks()
            || self.identity.has_moved();
        is_old_kernel || hides_restore || self.may_distribute
    }

    /// Registers the thread or process that `parent` has just created, and resumes `parent`.
    fn on_spawned(&mut self, parent: Tracee) -> Result<()> {
        let child = ptrace::child(parent.tid).context("find a new thread")?;
        // The child's events, even its exit, can arrive before this one. Registering a dead child
        // would leave an entry that nothing removes.
        let mut is_process = true;
        if ptrace::is_traced(child) {
            self.tasks.on_spawned(parent.tid, child);
            is_process = self.tasks.get(child).id.pid == child;
            if is_process {
                self.processes.on_forked(parent.pid, child);
                self.processes.get(child).creator = Some(parent.tid);
                let children = self.processes.count_children(parent.pid);
                self.events.polling.on_fork(children);
                // The child may have executed another program already.
                if !self.processes.get(child).has_executed() {
                    self.tasks.get(child).rseq = self.tasks.get(parent.tid).rseq;
                }
            } else {
                // As in `note_stop`, which the new thread may not have reached yet.
                let _ = self.processes.get(parent.pid).make_portable(parent);
            }
        }
        // A new thread cannot be the first of a namespace.
        let pid_namespaces = &mut self.containers.pid_namespaces;
        if !pid_namespaces.is_empty() || (is_process && pid_namespaces.may_be_created_by(parent)) {
            pid_namespaces.on_spawned(child);
        }
        self.keep_new_ids_unique(child)?;
        self.tasks.resume(parent.tid, NO_SIGNAL)
    }

    /// In a PID namespace, the job takes its ids from a block that other jobs do not use. Switches
    /// to another block if that has become necessary with the creation of `child`.
    fn keep_new_ids_unique(&mut self, child: Pid) -> Result<()> {
        let blocks = self.namespaces.pid_blocks.as_mut();
        if blocks.is_some_and(|blocks| blocks.must_advance_after(child)) {
            self.namespaces
                .choose_new_ids(self.tasks.by_id.keys().copied())?;
        }
        Ok(())
    }

    /// Forgets thread `tid`, which has ended with `stop`. If that was the end of a process, also
    /// decides whether the job ends, and records its exit status.
    fn on_exit(&mut self, tid: Pid, stop: Stop) {
        let task = self.tasks.remove(tid);
        self.stop_signals.on_exit(tid);
        self.snapshot_forks.on_exit(tid);
        if let Some(original) = self.containers.fuse_servers.on_exit(tid) {
            return self.on_fuse_server_exit(original, stop);
        }
        self.processes.on_thread_exit(tid);
        // Only a main thread, which is reported last, has the id of a process.
        let Some(process) = self.processes.on_exit(tid) else {
            return;
        };
        let pid = tid;
        self.events.polling.expect_forks();
        self.stopped_groups.on_exit(&self.processes, &self.tasks);
        // A signal that the process has sent may still be pending, and is not from outside the job.
        sys::signal_origin::remember_member(pid);
        // Stop watching for its reads of `/proc/PID/stat`.
        self.tasks.stat_files.remove(&pid);
        self.containers.on_exit(pid, || self.processes.ids());

        // Any obstacle to checkpoints may be the program's own seccomp filter, which can kill it.
        let may_be_sandboxed = task.is_some_and(|task| task.obstacle.is_some());
        let ended = EndedProcess {
            // Once the job has a status, a process that reuses the first id must not replace it.
            is_first: pid == self.first_pid && self.ending.exit.is_none(),
            is_killed_by_job: process.expects_kill,
            may_be_killed_by_kernel: stop == Stop::Killed(libc::SIGKILL)
                && (may_be_sandboxed || self.has_requested_kill(&process)),
        };
        if let Some(exit) = ended.exit_of_job(stop) {
            self.ending.on_exit(exit);
        }
    }

    /// Returns whether something that the job has done may have made the kernel kill `process`.
    fn has_requested_kill(&self, process: &Process) -> bool {
        // The death of a child can be reported before the exit of its parent.
        let is_parent_exiting = || {
            let threads = self.tasks.threads(process.parent);
            threads.into_iter().any(nested_ids::is_exiting)
        };
        let has_died_with_parent = process.observed.dies_with_parent
            && (process.has_lost_parent_thread || is_parent_exiting());
        has_died_with_parent
            || process.observed.has_cpu_limit
            || self.containers.pid_namespaces.is_any_ending()
    }

    /// Handles the end of the untraced copy of the FUSE server `original`.
    fn on_fuse_server_exit(&mut self, original: Pid, stop: Stop) {
        if let Stop::Killed(_) = stop {
            // The container has lost its image, so the whole job rolls back.
            self.ending.on_exit(Exit::Killed(libc::SIGKILL));
        } else if self.processes.by_id.contains_key(&original) {
            // The image has been unmounted, which would have ended the original too.
            let _ = sys::kill(original, libc::SIGTERM);
        }
    }

    /// Restarts the blocking call that a stop of `tracee` has ended, so that the program does not
    /// notice the stop. Also uses the stop to examine the senders of blocked termination signals.
    pub(crate) fn hide_interruption(&mut self, tracee: Tracee) -> Result<()> {
        self.stop_signals.examine_pending(tracee)?;
        self.tasks.get(tracee.tid).restart_blocking_call()
    }
}

/// The facts about a process that decide what its end means for the job.
#[derive(Debug, Clone, Copy, Default)]
struct EndedProcess {
    /// Whether its status is that of the job.
    is_first: bool,
    /// Whether a process of the job has sent SIGKILL to it.
    is_killed_by_job: bool,
    /// Whether the kernel may send SIGKILL on the job's request, as for `PR_SET_PDEATHSIG`.
    may_be_killed_by_kernel: bool,
}

impl EndedProcess {
    /// Returns the job's exit status if the end of this process with `stop` determines it, or
    /// `None` if the job continues. The first process gives the job its status. An unexplained
    /// SIGKILL of any process, as from the OOM killer, is a failure of the whole job.
    fn exit_of_job(self, stop: Stop) -> Option<Exit> {
        // A SIGKILL is intended if the job has sent it, or if a descendant may have asked the
        // kernel for it, as with `PR_SET_PDEATHSIG`.
        let may_have_requested_kill = self.may_be_killed_by_kernel && !self.is_first;
        let is_intended = self.is_killed_by_job || may_have_requested_kill;
        match stop {
            // The other processes must not react to the loss, so the whole job rolls back.
            Stop::Killed(libc::SIGKILL) if !is_intended => Some(Exit::Killed(libc::SIGKILL)),
            Stop::Killed(signal) if self.is_first => Some(Exit::Signal(signal)),
            Stop::Exited(code) if self.is_first => Some(Exit::Code(code)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use libc::{SIGKILL, SIGSEGV};

    use super::*;

    #[test]
    fn only_an_unexplained_sigkill_is_a_failure() {
        let child = EndedProcess::default();
        let first = EndedProcess {
            is_first: true,
            ..child
        };
        let by_job = |process| EndedProcess {
            is_killed_by_job: true,
            ..process
        };
        let by_kernel = |process| EndedProcess {
            may_be_killed_by_kernel: true,
            ..process
        };
        let killed = Stop::Killed(SIGKILL);
        let failure = Some(Exit::Killed(SIGKILL));
        for (process, stop, expected) in [
            (first, Stop::Exited(3), Some(Exit::Code(3))),
            (first, Stop::Killed(SIGSEGV), Some(Exit::Signal(SIGSEGV))),
            (first, killed, failure),
            (by_job(first), killed, Some(Exit::Signal(SIGKILL))),
            (by_kernel(first), killed, failure),
            (child, Stop::Exited(3), None),
            (child, Stop::Killed(SIGSEGV), None),
            (child, killed, failure),
            (by_job(child), killed, None),
            (by_kernel(child), killed, None),
        ] {
            assert_eq!(process.exit_of_job(stop), expected, "{process:?}, {stop:?}");
        }
    }
}
