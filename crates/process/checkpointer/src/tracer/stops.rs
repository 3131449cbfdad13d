//! Handles each kind of ptrace stop, and the exit of a thread.

use std::time::Instant;

use super::event_loop::ORPHAN_GRACE;
use super::{Allocations, Exit, Host, ProcessTree, Tracee, translation};
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::ptrace::{self, Stop, Syscall};
use crate::sys::{self, Pid};

impl ProcessTree {
    /// Handles an event, and resumes the thread unless it must wait.
    pub(crate) fn handle(&mut self, host: &mut dyn Host, tid: Pid, stop: Stop) -> Result<()> {
        self.events.drain_output(host, &self.tasks)?;
        let stays_parked = self.io_threads.on_event(tid, stop);
        if stays_parked {
            return self.tasks.get(tid).follow_script(host, &self.files);
        }
        if let Stop::Exited(_) | Stop::Killed(_) = stop {
            self.on_exit(tid, stop);
            return Ok(());
        }

        let tracee = self.on_stop(tid, stop)?;
        match stop {
            Stop::Suspended => ptrace::listen(tid).context("suspend the program"),
            Stop::Seccomp => self.on_seccomp_stop(host, tracee),
            Stop::Syscall => {
                self.tasks.get(tid).follow_script(host, &self.files)?;
                self.on_syscall_stop(tracee)
            }
            Stop::Signal(signal) => self.on_signal_stop(tracee, signal),
            Stop::Interrupted => {
                self.hide_interruption(tracee)?;
                self.tasks.resume_interrupted(tid, 0)
            }
            Stop::Executed => self.on_executed(tid),
            Stop::Spawned => self.on_spawned(tracee),
            Stop::Exited(_) | Stop::Killed(_) => unreachable!("an exit is not a stop"),
        }
    }

    /// Updates the state of a thread that has stopped for any reason.
    pub(super) fn on_stop(&mut self, tid: Pid, stop: Stop) -> Result<Tracee> {
        let task = self.tasks.get(tid);
        task.is_suspended = stop == Stop::Suspended;
        if let Stop::Interrupted | Stop::Suspended | Stop::Signal(_) = stop
            && let Some(transfer) = task.transfer.take()
        {
            transfer.end(task.id, None)?;
        }
        if let Stop::Interrupted | Stop::Suspended = stop {
            task.is_interrupting = false;
            translation::correct_new_thread(task.id)?;
        }
        task.follow_vdso_signal(stop, &self.processes.get(task.id.pid).kernel_code)?;
        Ok(task.id)
    }

    /// Handles a call that the filter has selected. An I/O thread may take the call over.
    fn on_seccomp_stop(&mut self, host: &mut dyn Host, tracee: Tracee) -> Result<()> {
        host.set_waiting(true);
        let handled = self.on_selected_syscall(host, tracee);
        host.set_waiting(self.io_threads.oldest().is_some());
        handled?;
        if self.io_threads.is_parked(tracee.tid) {
            return Ok(());
        }
        self.tasks.resume(tracee.tid, 0)
    }

    /// Handles the entry or the exit of a call of a [watched](super::task::Task::is_watched)
    /// thread.
    pub(super) fn on_syscall_stop(&mut self, tracee: Tracee) -> Result<()> {
        let tid = tracee.tid;
        let call = ptrace::syscall(tid).context("read a system call")?;
        self.tasks
            .get(tid)
            .timed_wait
            .take_if(|it| it.is_over(&call));
        if call.has_returned() {
            self.on_syscall_exit(tracee, &call)?;
        } else if let Some(loading) = &self.tasks.loading
            && !loading.admit(&call)
        {
            self.tasks.hold(tid, 0);
            return Ok(());
        }
        self.tasks.resume(tid, 0)
    }

    /// Completes everything that waits for the result of the call that has reached `exit`.
    fn on_syscall_exit(&mut self, tracee: Tracee, exit: &Syscall) -> Result<()> {
        let result = exit.result();
        let task = self.tasks.get(tracee.tid);
        let translated = task.translated.take();
        if let Some(translated) = &translated {
            translated.restore_arguments()?;
        }
        if let Some(transfer) = task.transfer.take_if(|it| it.is_result(exit)) {
            transfer.end(tracee, Some(result))?;
        }
        if result == -ptrace::ERESTART_RESTARTBLOCK {
            task.note_interruption(ptrace::registers(tracee.tid).context("read a system call")?);
        }
        // This stop has canceled the interrupt, at which the call would be restarted.
        if task.is_interrupting || task.timed_wait.is_some() || result == -i64::from(libc::EINTR) {
            ptrace::interrupt(tracee.tid).context("stop the program")?;
        }

        self.start_times
            .follow_stat_file(&mut self.tasks, &mut self.processes, tracee)?;
        self.on_syscall_return(tracee, result)?;
        if let Some(translated) = &translated {
            translated.finish(result)?;
        }
        Ok(())
    }

    /// Delivers `signal`, unless it is a [stop signal](super::stop_signals) from outside the job.
    fn on_signal_stop(&mut self, tracee: Tracee, signal: i32) -> Result<()> {
        let tid = tracee.tid;
        self.hide_interruption(tracee)?;
        let info = ptrace::signal_info(tid).context("read a signal")?;
        if sys::stop_signals::intercept(&info) {
            return self.tasks.resume_interrupted(tid, 0);
        }
        if let libc::SIGSTOP | libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU = signal {
            let is_external =
                info.code == libc::SI_USER && sys::stop_signals::is_outside(info.sender);
            self.processes.get(tracee.pid).is_stopped_externally = is_external;
        }
        translation::correct_sender(tid, info)?;
        // The kernel cannot write a signal frame to a page that is not loaded.
        if self.tasks.loading.is_some() {
            self.tasks.hold(tid, signal);
            return Ok(());
        }
        self.tasks.resume_interrupted(tid, signal)
    }

    /// Prepares process `pid`, in which some thread has executed a new program.
    fn on_executed(&mut self, pid: Pid) -> Result<()> {
        let caller = ptrace::child(pid).context("find the thread that has called execve")?;
        self.tasks.on_executed(pid, caller);
        if pid == self.pid {
            self.allocations = Allocations::default();
        }
        match self.tasks.get(pid).obstacle.clone() {
            None => self.processes.on_executed(pid, &mut self.events)?,
            // A filter that the program has installed could kill it for injected calls.
            Some(obstacle) => self.processes.get(pid).obstacle = Some(obstacle),
        }
        self.tasks.get(pid).examine_command();
        self.tasks.resume(pid, 0)
    }

    /// Adds the thread or process that `parent` has created, unless it has ended already.
    fn on_spawned(&mut self, parent: Tracee) -> Result<()> {
        let child = ptrace::child(parent.tid).context("find a new thread")?;
        let is_alive = procfs::stat(child).is_ok_and(|stat| !matches!(stat.state, 'Z' | 'X'));
        if is_alive {
            self.tasks.on_spawned(parent.tid, child);
            let is_process = self.tasks.get(child).id.pid == child;
            if is_process {
                self.processes.on_forked(parent.pid, child);
            }
        }
        self.tasks.resume(parent.tid, 0)
    }

    /// Forgets a thread that has ended. The end of a process may be the end of the job.
    fn on_exit(&mut self, tid: Pid, stop: Stop) {
        let task = self.tasks.by_id.remove(&tid);
        self.stop_signals.on_exit(tid);
        self.snapshot_forks.on_exit(tid);
        let Some(process) = self.processes.on_exit(tid) else {
            return;
        };
        self.tasks.stat_files.remove(&tid);

        let is_sandboxed = task.is_some_and(|it| it.obstacle.is_some());
        let ended = EndedProcess {
            is_first: tid == self.pid && self.exit.is_none(),
            is_killed_by_job: process.expects_kill,
            may_be_killed_by_kernel: process.observed.has_requested_kill || is_sandboxed,
        };
        if let Some(exit) = ended.exit_of_job(stop) {
            self.exit = Some(exit);
            self.report_orphans_at = Some(Instant::now() + ORPHAN_GRACE);
        }
    }

    /// Handles a stop that the program must not notice.
    pub(crate) fn hide_interruption(&mut self, tracee: Tracee) -> Result<()> {
        self.stop_signals.examine_pending(tracee)?;
        self.tasks.get(tracee.tid).restart_syscall()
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
    /// Returns how the job ends if the process has ended with `stop`, or `None` if it continues.
    fn exit_of_job(self, stop: Stop) -> Option<Exit> {
        let is_intended = self.is_killed_by_job || (self.may_be_killed_by_kernel && !self.is_first);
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
