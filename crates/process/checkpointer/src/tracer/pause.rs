//! Stops all processes of a job at one consistent moment.
//!
//! The threads stop one by one. Whatever a running thread sends to a stopped one stays in a kernel
//! queue, which the checkpoint contains.
//!
//! `Error::Unsupported` only skips this checkpoint. Its text continues a sentence that starts with
//! "the program". State that cannot be restored, and so causes that error, is an *obstacle*.
//!
//! *I/O threads* are threads of the tracer that do the file I/O for the program's system calls. The
//! calling thread stays stopped (*parked*) until its I/O thread has *replied*. Messages such as
//! "T4" name the invariants that the `task` module lists.

use std::time::{Duration, Instant};

use plurix_undo::Transaction;
use rustix::event::poll;

use super::{Host, ProcessTree, Tracee, ignore_gone, vdso_exit};
use crate::arch::Registers;
use crate::distributed::Home;
use crate::error::{Context as _, Error, Result, unsupported};
use crate::sys::ptrace::{self, Stop};
use crate::sys::{Pid, abi};
use crate::{image, procfs};

/// Time for the child of a `vfork` to execute a program. Its parent cannot stop until then.
const VFORK_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum time for which the stopped threads wait for the others.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a pause waits for the end of a transaction on a database that other
/// processes are known to use, and on any other.
const SHARED_TRANSACTION_TIMEOUT: Duration = Duration::from_secs(2);
const TRANSACTION_TIMEOUT: Duration = Duration::from_millis(50);
/// Maximum time for the file I/O of earlier calls, during which the other threads still run.
const FILE_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for which a pause waits until no processes share their descriptor table or working
/// directory, as those of Apptainer do while it sets up a container.
const SHARING_TIMEOUT: Duration = Duration::from_secs(5);
const ACTION: &str = "stop the program";

/// Marks an error as fatal: it has left a thread at an event that was not handled.
fn make_fatal(error: Error) -> Error {
    Error::Unhandled(error.into())
}

/// What a pause does about the job's transactions on databases.
#[derive(Debug, PartialEq, Eq)]
enum TransactionAction {
    Capture,
    /// Let the job run, and pause it again.
    Wait,
    /// Skip this checkpoint, because a restore could overwrite the changes of others.
    Refuse,
}

impl TransactionAction {
    /// Decides what a checkpoint does if the job is in a database `transaction`, after it has
    /// `waited` for that to end: wait longer, capture the job anyway, or skip this checkpoint.
    ///
    /// The wait is longer if other processes use the database. Only a write to such a database is
    /// refused in the end, because a restore could overwrite their changes.
    fn choose(transaction: Option<Transaction>, waited: Duration) -> Self {
        let timeout = match transaction {
            None => return Self::Capture,
            Some(Transaction::Private) => TRANSACTION_TIMEOUT,
            Some(_) => SHARED_TRANSACTION_TIMEOUT,
        };
        if waited < timeout {
            Self::Wait
        } else if transaction == Some(Transaction::SharedWrite) {
            Self::Refuse
        } else {
            Self::Capture
        }
    }
}

impl ProcessTree {
    /// Looks for state that prevents a checkpoint, as far as that is possible without a pause.
    ///
    /// # Errors
    /// [`Error::Unsupported`] names the state and its process.
    pub fn check(&mut self) -> Result<()> {
        self.check_obstacles()?;
        let checked = self.for_each(|process| match image::check_running(process) {
            // Examining a process fails while it exits, which is no reason to refuse.
            Err(Error::System { .. } | Error::Gone) => Ok(()),
            result => result,
        });
        checked.map(drop)
    }

    /// Returns whether the latest capture has found state that cannot be restored.
    #[must_use]
    pub fn was_refused(&self) -> bool {
        self.was_refused
    }

    /// Stops all threads of the job for a checkpoint, until [`resume`](Self::resume) is called.
    ///
    /// Waits for file I/O in progress, and briefly for database transactions. Once the threads have
    /// stopped, passes their buffered output to `host`, and revokes their grants (permissions to
    /// write to a file without a ptrace stop).
    ///
    /// # Errors
    /// [`Error::Unsupported`] if no checkpoint can be taken now. The job then keeps running,
    /// which it cannot after a [fatal](Error::is_fatal) error.
    pub fn pause(&mut self, host: &mut dyn Host) -> Result<()> {
        // Refuse early, so that the job is not stopped in vain, if a restore is still loading its
        // memory or an obstacle is visible already.
        self.tasks.check_loaded()?;
        self.check()?;
        // Pause the threads that run on other hosts, if any, through their coordinator `home`.
        self.with_home(|home, tree| home.pause(tree, host))?;

        self.wait_for_earlier_file_io(host)?;

        self.pause_without_shared_files(host)?;
        self.wait_out_transactions(host)?;
        self.tasks.assert_paused();
        assert!(self.io_threads.is_idle(), "T4: a thread is parked");
        self.paused_processes = self.processes.ids();
        self.file_calls.sockets.held.close_abandoned();

        // Collect the output and the file writes that the program has made without stops, so that
        // the checkpoint covers them.
        self.events.drain_output(host, &self.tasks)?;
        Ok(self.files.recorder.revoke_grants()?)
    }

    /// Lets the job run until the I/O threads have finished the calls that are in progress now, so
    /// that a slow file system does not lengthen the pause that follows. Fails with
    /// `Error::Unsupported` after a timeout, which skips this checkpoint.
    fn wait_for_earlier_file_io(&mut self, host: &mut dyn Host) -> Result<()> {
        let start = Instant::now();
        let has_earlier_io = |tree: &Self| {
            let oldest_call_start = tree.io_threads.oldest_call_start();
            oldest_call_start.is_some_and(|since| since < start)
        };
        self.run_while(host, FILE_CALL_TIMEOUT, has_earlier_io)?;
        if has_earlier_io(self) {
            return unsupported("is waiting for a file system");
        }
        Ok(())
    }

    /// Pauses the local threads, if possible at a moment when no processes share their descriptor
    /// table or working directory, which would prevent the checkpoint.
    fn pause_without_shared_files(&mut self, host: &mut dyn Host) -> Result<()> {
        // A failed pause also resumes the threads on other hosts, so it cannot simply be repeated.
        if self.may_distribute {
            return self.pause_locally(host);
        }
        let deadline = Instant::now() + SHARING_TIMEOUT;
        loop {
            let time_left = deadline.saturating_duration_since(Instant::now());
            self.run_while(host, time_left, Self::has_shared_files)?;
            match self.pause_locally(host) {
                // The sharing has begun while the threads were being stopped.
                Err(Error::Unsupported(_))
                    if Instant::now() < deadline && self.has_shared_files() => {}
                result => return result,
            }
        }
    }

    fn has_shared_files(&self) -> bool {
        let all_pids = self.processes.ids();
        let mut processes = self.processes.by_id.values();
        processes.any(|it| it.may_share_files && shares_files_with_another(it.pid, &all_pids))
    }

    /// Returns the most critical database transaction that the paused job is in. Holding a lock
    /// file counts as a `SharedRead`, unless the lock has been held for long, as by a job that only
    /// excludes its own second instance.
    fn find_transaction(&self) -> Option<Transaction> {
        let processes = self.ids();
        let lock_files = &self.file_calls.lock_files;
        let holds_recent_lock = lock_files.is_any_held(&processes, SHARED_TRANSACTION_TIMEOUT);
        let on_lock_file = holds_recent_lock.then_some(Transaction::SharedRead);
        let descriptors = processes.into_iter().flat_map(procfs::descriptors);
        let on_database = self.files.find_transaction(descriptors);
        // Transactions are ordered by how critical they are, and `None` is the least.
        on_database.max(on_lock_file)
    }

    /// If the paused job is in a transaction on a database, lets it run briefly and pauses it
    /// again, until the transaction has ended or a timeout expires.
    ///
    /// A checkpoint inside a transaction is risky: after a failure, other processes would abort the
    /// transaction, and the restored program would not notice. The job is running again after an
    /// `Unsupported` error.
    fn wait_out_transactions(&mut self, host: &mut dyn Host) -> Result<()> {
        // The loop below pauses only local threads, so it cannot serve a distributed job.
        if self.may_distribute {
            return Ok(());
        }
        let start = Instant::now();
        loop {
            match TransactionAction::choose(self.find_transaction(), start.elapsed()) {
                TransactionAction::Capture => return Ok(()),
                TransactionAction::Refuse => {
                    self.resume()?;
                    return unsupported("has a write lock on a file that other processes use");
                }
                TransactionAction::Wait => {
                    self.resume()?;
                    // Run for longer each time, so that a long transaction costs few pauses.
                    let run_time = Duration::from_millis(1) + start.elapsed() / 8;
                    self.run_while(host, run_time, |_| true)?;
                    self.pause_locally(host)?;
                }
            }
        }
    }

    /// Lets the job run and handles its events, until `condition` is false, `timeout` has passed,
    /// or the job has ended.
    ///
    /// An error in handling an event is fatal, because it leaves a thread stopped at that event.
    fn run_while(
        &mut self,
        host: &mut dyn Host,
        timeout: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> Result<()> {
        let start = Instant::now();
        while condition(self)
            && !self.has_ended()
            && let Some(time_left) = timeout.checked_sub(start.elapsed())
        {
            // Continue the parked threads whose I/O threads have replied, then take a ptrace event.
            let has_reply = self.handle_replies(host).map_err(make_fatal)?;
            match self.events.try_next()? {
                Some((tid, stop)) => self.handle_or_fail_fatally(host, tid, stop)?,
                // An I/O thread's reply may have changed `condition`, so check it before sleeping.
                None if has_reply => {}
                None => self.wait_for_event(time_left),
            }
        }
        Ok(())
    }

    /// Sleeps for up to `timeout`, until a thread has an event or an I/O thread has replied.
    fn wait_for_event(&self, timeout: Duration) {
        let mut sources = [self.namespaces.poll_children(), self.io_threads.poll_fd()];
        // The result is irrelevant, because the callers check all conditions again.
        let _ = poll(&mut sources, timeout.try_into().ok().as_ref());
        self.namespaces.drain_signals();
        self.io_threads.reset();
    }

    /// Stops the threads that run on this host.
    pub(crate) fn pause_locally(&mut self, host: &mut dyn Host) -> Result<()> {
        let paused = self.stop_threads(host).and_then(|()| self.check_stopped());
        let paused = paused.and_then(|()| self.prepare_for_capture());
        if paused.is_err() {
            self.resume()?;
        }
        paused
    }

    /// Injects the stub into the paused processes that have not needed it so far.
    fn prepare_for_capture(&mut self) -> Result<()> {
        let prepared = self.for_each(|process| {
            let prepared = process.state.prepare_for_capture(process.events);
            prepared.map_err(super::processes::refuse_if_system_error)
        });
        prepared.map(drop)
    }

    /// Checks that no paused process has been killed. Otherwise, memory that was read during the
    /// pause may be incomplete.
    pub fn check_paused(&self) -> Result<()> {
        for &pid in &self.paused_processes {
            ptrace::registers(pid).context("inspect the program")?;
        }
        Ok(())
    }

    /// Resumes the threads after [`pause`](Self::pause). Does nothing if they are running.
    pub fn resume(&mut self) -> Result<()> {
        if self.is_distributed() {
            return self.with_home(Home::resume);
        }
        self.tasks.resume_paused_except(None)
    }

    /// Fails if the job has ended, or if a process has an *obstacle*: state that cannot be
    /// restored, and that therefore prevents a checkpoint.
    ///
    /// After a failure, the caller must not inject system calls. The obstacle may be the program's
    /// own seccomp filter, which could kill a process for them.
    pub(crate) fn check_obstacles(&mut self) -> Result<()> {
        if self.has_ended() {
            return Err(Error::Gone);
        }
        let checked = self.for_each(|process| {
            let state = &process.state;
            // The child of a `vfork` normally executes a program soon, so tolerate it briefly.
            if let Some(since) = state.vfork_child_since
                && since.elapsed() >= VFORK_TIMEOUT
            {
                return unsupported(
                    "shares its address space with another process, as after vfork",
                );
            }
            // The tracer could not prepare the process after its latest `execve`.
            if let Some(reason) = &state.unprepared_reason {
                return unsupported(reason);
            }
            state.observed.check_objects(process.pid)?;
            process.tasks.check_obstacles(process.pid)
        });
        checked.map(drop)
    }

    /// Fails with `Error::Unsupported` if a restore could not reproduce the paused job. Repeats
    /// `check_obstacles`, and adds the checks that are reliable only while all threads are stopped.
    fn check_stopped(&mut self) -> Result<()> {
        self.check_obstacles()?;
        let all_pids = self.processes.ids();
        let checked = self.for_each(|process| {
            let pid = process.pid;
            let state = &mut *process.state;

            // A restore gives each process its own descriptor table and working directory. Only one
            // that was created with `CLONE_FILES` or `CLONE_FS` (`may_share_files`) needs the test.
            if state.may_share_files && shares_files_with_another(pid, &all_pids) {
                return unsupported("shares its descriptor table or working directory");
            }

            // No thread may continue in the vDSO, because that code differs between kernels.
            let threads = process.tasks.threads(pid);
            let vdso = &state.vdso_code;
            for tid in &threads {
                process.tasks.get(*tid).check_vdso(vdso)?;
            }

            // No SIGSTOP or SIGCONT may be about to take effect.
            process.tasks.check_job_control(pid)?;
            state.observed.forget_deleted_objects(pid);
            // The threads must have their original credentials, and share their descriptor table
            // and working directory.
            state.observed.check_threads(pid, &threads)
        });
        checked.map(drop)
    }

    /// Interrupts all running threads, and handles events until each of them is paused and no
    /// system call is still being recorded. Fails if the job ends, turns out not to permit a
    /// checkpoint, or has a thread that does not stop in time.
    fn stop_threads(&mut self, host: &mut dyn Host) -> Result<()> {
        // The child of a `vfork` keeps its parent from stopping, and counts as an obstacle after
        // this time. Check at the same interval, to notice that obstacle promptly.
        let check_interval = VFORK_TIMEOUT;
        self.tasks.interrupt_running(&mut self.processes)?;
        let started_at = Instant::now();
        let mut checked_at = started_at;
        while !self.has_ended() {
            self.handle_replies(host).map_err(make_fatal)?;
            if let Some((tid, stop)) = self.events.try_next()? {
                ignore_gone(self.on_event_while_stopping(host, tid, stop))?;
            } else if self.events.is_mailbox_busy() {
                // A thread can post a change to a directory in shared memory (the mailbox), without
                // a stop. No event announces that the change has been recorded, so poll.
                self.wait_for_event(super::SPIN);
            } else if self.are_all_threads_paused() {
                return Ok(());
            } else {
                self.wait_for_event(check_interval);
            }

            // Periodically look for reasons to give up: an obstacle, or the timeout.
            if checked_at.elapsed() >= check_interval {
                self.check_obstacles()?;
                checked_at = Instant::now();
                if started_at.elapsed() >= STOP_TIMEOUT {
                    // This fails, naming a thread that has not stopped, if there is one.
                    self.tasks.check_all_paused()?;
                }
            }
        }
        Err(Error::Gone)
    }

    /// Returns whether every thread is paused, and no I/O thread still serves a call. No thread can
    /// be unknown then, because a thread reports the threads that it has created before it stops.
    fn are_all_threads_paused(&self) -> bool {
        self.tasks.iter().all(|task| task.is_paused) && self.io_threads.is_idle()
    }

    /// Handles an event of thread `tid` while the job is being paused. If a checkpoint can capture
    /// the thread at this `stop`, it stays stopped and is marked as paused. Otherwise it runs on
    /// and is interrupted again.
    fn on_event_while_stopping(&mut self, host: &mut dyn Host, tid: Pid, stop: Stop) -> Result<()> {
        // A thread can be captured only at the requested interrupt or a group stop (`Suspended`). A
        // system call, a signal or a similar event needs its usual handling first.
        if !matches!(stop, Stop::Interrupted | Stop::Suspended) {
            return self.handle_and_interrupt(host, tid, stop);
        }
        // Do the bookkeeping that every stop needs. The thread stays stopped.
        let tracee = self.note_stop(tid, stop)?;
        let process = self.processes.get(tracee.pid);
        let registers = ptrace::registers(tid).context(ACTION)?;

        // The vDSO differs between kernels, so a restored thread could not continue in it. A
        // suspended thread must not run, so `check_stopped` refuses the checkpoint in that case.
        let vdso = &process.vdso_code;
        let is_in_vdso = vdso.contains(&registers.instruction_pointer());
        if is_in_vdso && stop == Stop::Interrupted {
            return self.leave_vdso(host, tracee, registers);
        }
        // The child of a `vfork` must run on, because its parent cannot stop until the child has
        // executed a program or exited. `Tasks::interrupt` skips such a child, so this only resumes
        // it.
        if process.vfork_child_since.is_some() {
            return self.handle_and_interrupt(host, tid, stop);
        }
        self.tasks.get(tid).is_paused = true;
        // Make a system call that the interrupt has ended restart when the thread is resumed.
        self.hide_interruption(tracee)
    }

    /// Tries to get a thread out of the vDSO, where it has been interrupted, and interrupts it
    /// again. A checkpoint cannot capture it there, because that code differs between kernels.
    fn leave_vdso(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        registers: Registers,
    ) -> Result<()> {
        let vdso = &self.processes.get(tracee.pid).vdso_code;
        // After a system call in the vDSO, only a few instructions remain, so single-step them.
        let is_at_syscall = registers.syscall_number() >= 0;
        let has_completed_call = is_at_syscall && !registers.is_restarting();
        let has_left = has_completed_call && vdso_exit::step_out(&mut self.events, tracee, vdso)?;
        if has_left {
            // With the interrupt pending, the thread stops again before its next instruction.
            self.tasks.interrupt(&mut self.processes, tracee.tid)?;
            return self.tasks.resume(tracee.tid, 0);
        }

        // Otherwise let the thread run briefly, in the hope that the next interrupt finds it
        // outside. The time grows while unchanged `registers` show that the thread has not run.
        let run_time = self.tasks.get(tracee.tid).vdso_backoff.next(registers);
        self.handle_or_fail_fatally(host, tracee.tid, Stop::Interrupted)?;
        std::thread::sleep(run_time);
        self.tasks.interrupt(&mut self.processes, tracee.tid)
    }

    /// Handles a `stop` at which thread `tid` cannot be paused, which normally resumes the thread,
    /// and interrupts the thread to try again.
    fn handle_and_interrupt(&mut self, host: &mut dyn Host, tid: Pid, stop: Stop) -> Result<()> {
        self.handle_or_fail_fatally(host, tid, stop)?;
        self.tasks.interrupt(&mut self.processes, tid)
    }

    /// Handles a `stop` of thread `tid` as the event loop does. Any error other than the thread's
    /// death is fatal, because it leaves the thread at that stop.
    fn handle_or_fail_fatally(&mut self, host: &mut dyn Host, tid: Pid, stop: Stop) -> Result<()> {
        ignore_gone(self.handle(host, tid, stop)).map_err(make_fatal)
    }
}

/// Returns whether process `pid` shares its descriptor table or its working directory with another
/// process in `all_pids`. A comparison that fails counts as no sharing.
fn shares_files_with_another(pid: Pid, all_pids: &[Pid]) -> bool {
    let mut others = all_pids.iter().filter(|other| **other != pid);
    others.any(|&other| {
        let shares = |kind| super::old_kernels::threads_share(pid, other, kind).unwrap_or(false);
        shares(abi::KCMP_FILES) || shares(abi::KCMP_FS)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_write_to_a_shared_database_prevents_a_checkpoint() {
        use Transaction::{Private, SharedRead, SharedWrite};
        use TransactionAction::{Capture, Refuse, Wait};
        for (transaction, waited, expected) in [
            (None, Duration::ZERO, Capture),
            (Some(Private), Duration::ZERO, Wait),
            (Some(Private), TRANSACTION_TIMEOUT, Capture),
            (Some(SharedRead), TRANSACTION_TIMEOUT, Wait),
            (Some(SharedRead), SHARED_TRANSACTION_TIMEOUT, Capture),
            (Some(SharedWrite), TRANSACTION_TIMEOUT, Wait),
            (Some(SharedWrite), SHARED_TRANSACTION_TIMEOUT, Refuse),
        ] {
            assert_eq!(TransactionAction::choose(transaction, waited), expected);
        }
    }
}
