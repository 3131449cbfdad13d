//! Receives the stops and exits of all traced threads, and queues those that must wait.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::Instant;

use super::SPIN;
use super::fast_path::{self, FastPath};
use crate::error::{Context as _, Error, Result};
use crate::files::MappedDescriptions;
use crate::procfs;
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop, Wait};

/// The source of all events of traced threads.
#[derive(Debug, Default)]
pub(crate) struct Events {
    /// Events that arrived while the companion waited for another thread.
    deferred: VecDeque<(Pid, Stop)>,
    pub(super) fast_path: Option<FastPath>,
    pub(crate) mapped: MappedDescriptions,
    /// Whether events are frequent, and a core is free to poll for them.
    pub(super) is_polling: bool,
    /// The threads whose system calls are emulated. The emulator must call
    /// [`leave_handler`](Self::leave_handler) unless it knows that the handler has not made a call.
    pub(crate) emulated: BTreeSet<Pid>,
    /// The result of the latest [`complete_syscall`](Self::complete_syscall).
    pub(super) completed: Option<i64>,
    /// Set if only the stops of this thread are received.
    only: Option<Pid>,
}

impl Events {
    /// Creates a source that leaves the events of other threads, and the end of `tid`, to another.
    pub(super) fn of_thread(tid: Pid) -> Self {
        Self {
            only: Some(tid),
            ..Self::default()
        }
    }

    /// Waits for a stop of thread `tid`. A blocking wait could deadlock if it is a main thread that
    /// has been killed.
    fn poll_thread(tid: Pid) -> io::Result<Option<(Pid, Stop)>> {
        let start = Instant::now();
        while !ptrace::has_stopped(tid)? {
            if start.elapsed() < 4 * SPIN {
                std::thread::yield_now();
            } else if procfs::stat(tid).is_ok_and(|it| it.state != 'Z') {
                std::thread::sleep(SPIN);
            } else {
                return Err(io::Error::from_raw_os_error(libc::ESRCH));
            }
        }
        ptrace::wait_for(tid, Wait::Never)
    }

    /// Takes the next event from the kernel, and moves its thread out of the fast path.
    fn receive(&mut self, wait: Wait) -> Result<Option<(Pid, Stop)>> {
        const ACTION: &str = "wait for the program";
        if let Some(tid) = self.only {
            return Self::poll_thread(tid).context(ACTION);
        }
        let event = if self.mapped.is_empty() {
            ptrace::wait(wait)
        } else {
            // A retained description must be closed before the parent learns of an exit.
            ptrace::wait_with(wait, |pid| self.mapped.release_all(pid))
        };
        let Some((tid, stop)) = event.context(ACTION)? else {
            return Ok(None);
        };
        if let Stop::Executed | Stop::Exited(_) | Stop::Killed(_) = stop {
            self.mapped.release_all(tid);
        }
        let stop = match stop {
            // These are left to the code that reads the call, which saves reading the registers.
            Stop::Seccomp => stop,
            Stop::Syscall if self.emulated.contains(&tid) => stop,
            _ => self.leave_handler(tid, stop),
        };
        Ok(Some((tid, stop)))
    }

    /// Moves a stopped thread out of the [`fast_path`] handler, and returns the stop to handle.
    pub(crate) fn leave_handler(&self, tid: Pid, stop: Stop) -> Stop {
        fast_path::on_event(self.fast_path.as_ref(), tid, stop)
    }

    /// Returns whether each of `threads` has stopped or exited. Their events remain queued.
    pub(super) fn has_events_of(&mut self, threads: &[Pid]) -> Result<bool> {
        while let Some(event) = self.receive(Wait::Never)? {
            self.deferred.push_back(event);
        }
        let has_event = |tid: &Pid| self.deferred.iter().any(|(id, _)| id == tid);
        Ok(threads.iter().all(has_event))
    }

    /// Waits for the next event of any thread.
    pub(crate) fn next(&mut self) -> Result<Option<(Pid, Stop)>> {
        match self.deferred.pop_front() {
            Some(event) => Ok(Some(event)),
            None => self.receive(Wait::ForEvent),
        }
    }

    /// Returns the next event of any thread, if there is one already.
    pub(crate) fn try_next(&mut self) -> Result<Option<(Pid, Stop)>> {
        match self.deferred.pop_front() {
            Some(event) => Ok(Some(event)),
            None => self.receive(Wait::Never),
        }
    }

    /// Returns whether [`next_deferred`](Self::next_deferred) has an event.
    pub(crate) fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    /// Returns an event that has already been received, without a system call.
    pub(crate) fn next_deferred(&mut self) -> Option<(Pid, Stop)> {
        self.deferred.pop_front()
    }

    /// Waits until thread `tid` stops. Events of other threads, and its exit, remain queued.
    pub(crate) fn wait_for(&mut self, tid: Pid) -> Result<Stop> {
        let mut checked = 0;
        loop {
            match self.deferred.get(checked) {
                Some((id, Stop::Exited(_) | Stop::Killed(_) | Stop::Executed)) if *id == tid => {
                    return Err(Error::Gone);
                }
                Some(&(id, stop)) if id == tid => {
                    self.deferred.remove(checked);
                    return Ok(stop);
                }
                Some(_) => checked += 1,
                // Waiting only for `tid` could deadlock, because the exit of a main thread is
                // reported after all other threads have been reaped.
                None => {
                    let event = self.receive(Wait::ForEvent)?;
                    self.deferred.extend(event);
                }
            }
        }
    }

    /// Waits until thread `tid`, which is about to exit, has done so, and discards that event.
    pub(crate) fn wait_for_exit(&mut self, tid: Pid) -> Result<()> {
        while self.wait_for(tid).is_ok() {
            ptrace::resume(tid, 0).context("end a process")?;
        }
        self.deferred.retain(|(id, _)| *id != tid);
        Ok(())
    }

    /// Lets a thread execute the system call at which it has stopped, and returns the result. The
    /// call must not wait for another thread.
    pub(crate) fn complete_syscall(&mut self, tid: Pid) -> Result<i64> {
        ptrace::resume_to_syscall(tid, 0).context("resume the program")?;
        // Most calls return sooner than a sleeping core would wake up.
        let start = Instant::now();
        while self.is_polling && !self.has_events_of(&[tid])? && start.elapsed() < 2 * SPIN {
            std::thread::yield_now();
        }
        self.wait_for(tid)?;
        let result = ptrace::syscall(tid).context("read a system call")?.result();
        Ok(*self.completed.insert(result))
    }
}
