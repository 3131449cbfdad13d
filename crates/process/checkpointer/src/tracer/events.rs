//! Receives the stops and exits of all traced threads, and queues those that must wait.
//!
//! The *fast path* makes frequent system calls without a ptrace stop, in code (the *handler*) that
//! is injected into each process. `SPIN` is about the time that a sleeping core takes to wake up.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::time::{Duration, Instant};

use super::fast_path::{self, FastPath};
use super::polling::Polling;
use super::{Host, SPIN, Tasks};
use crate::error::{Context as _, Error, Result};
use crate::files::MappedDescriptions;
use crate::inspection::Inspection;
use crate::procfs;
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop, Wait};

const WAIT: &str = "wait for the program";

/// The source of all events of traced threads.
#[derive(Debug, Default)]
pub(crate) struct Events {
    /// Events that arrived while the companion waited for another thread.
    deferred: VecDeque<(Pid, Stop)>,
    pub(super) fast_path: Option<FastPath>,
    pub(crate) mapped: MappedDescriptions,
    pub(super) polling: Polling,
    /// The threads whose system calls are emulated. The emulator must call
    /// [`leave_handler`](Self::leave_handler) unless it knows that the handler has not made a call.
    pub(crate) emulated: BTreeSet<Pid>,
    /// The result of the latest [`complete_syscall`](Self::complete_syscall).
    pub(super) completed_result: Option<i64>,
    /// Set if only the stops of this thread are received.
    only_thread: Option<Pid>,
}

impl Events {
    /// Creates a source that leaves the events of other threads, and the end of `tid`, to another.
    pub(super) fn of_thread(tid: Pid) -> Self {
        Self {
            only_thread: Some(tid),
            ..Self::default()
        }
    }

    /// Waits for a ptrace stop of thread `tid` alone, and fails with `ESRCH` if the thread has
    /// died.
    ///
    /// This polls, because a blocking wait could deadlock: the kernel reports the death of a main
    /// thread only after the other threads have been reaped, which this function does not do.
    fn poll_thread(tid: Pid) -> io::Result<Option<(Pid, Stop)>> {
        let start = Instant::now();
        while !ptrace::has_stopped(tid)? {
            let is_alive = || procfs::stat(tid).is_ok_and(|stat| stat.state != 'Z');
            // Most stops come quickly, so yield at first and sleep only later.
            if start.elapsed() < 4 * SPIN {
                std::thread::yield_now();
            } else if is_alive() {
                std::thread::sleep(SPIN);
            } else {
                return Err(io::Error::from_raw_os_error(libc::ESRCH));
            }
        }
        ptrace::wait_for(tid, Wait::Never)
    }

    /// Takes the next ptrace event from the kernel, and moves its thread out of the fast path's
    /// handler. Returns `None` if there is no event and `wait` forbids blocking.
    fn receive(&mut self, wait: Wait) -> Result<Option<(Pid, Stop)>> {
        // A temporary `Events` for one thread leaves all other events to the main event loop. It
        // always waits for that thread's stop, whatever `wait` is.
        if let Some(tid) = self.only_thread {
            return Self::poll_thread(tid).context(WAIT);
        }
        let event = ptrace::wait_with_exit_hook(wait, |pid| self.release_mapped_files(pid));
        let event = event.context(WAIT)?;
        Ok(event.map(|(tid, stop)| (tid, self.on_collected(tid, stop))))
    }

    /// Ends the companion's references to the files that process `pid` had mapped before its exit
    /// or `execve`, because they keep the process's `flock` locks held.
    fn release_mapped_files(&mut self, pid: Pid) {
        self.mapped.release_all(pid);
        Inspection::await_end(pid);
    }

    /// Returns the event to report for a `stop` that has been collected from thread `tid`.
    fn on_collected(&mut self, tid: Pid, stop: Stop) -> Stop {
        if let Stop::Executed | Stop::Exited(_) | Stop::Killed(_) = stop {
            self.release_mapped_files(tid);
        }

        // Checkpoints and signal handlers must find a thread in the program's own code. Checking
        // for the handler costs a ptrace request for the instruction pointer. At a seccomp stop or
        // an emulated call, the caller reads that pointer anyway, and so makes the check itself.
        let is_checked_by_caller =
            stop == Stop::Seccomp || (stop == Stop::Syscall && self.emulated.contains(&tid));
        if is_checked_by_caller {
            return stop;
        }
        self.leave_handler(tid, stop)
    }

    /// Moves a stopped thread out of the [`fast_path`] handler, and returns the stop to handle.
    pub(crate) fn leave_handler(&self, tid: Pid, stop: Stop) -> Stop {
        fast_path::leave_handler(self.fast_path.as_ref(), tid, stop)
    }

    /// Returns a function that waits until the mailbox is no longer [busy](Self::is_mailbox_busy).
    pub(super) fn mailbox_barrier(&self) -> impl FnOnce() + Send + use<> {
        let fast_path = self.fast_path.as_ref();
        let barrier = fast_path.map(|it| it.mailbox.recording_barrier());
        move || barrier.map_or((), |wait| wait())
    }

    /// Returns whether the mailbox is still recording a call for which no thread waits.
    pub(super) fn is_mailbox_busy(&self) -> bool {
        let fast_path = self.fast_path.as_ref();
        fast_path.is_some_and(|it| it.mailbox.is_busy())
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
        self.next_within(Wait::ForEvent)
    }

    /// Returns the next event of any thread, if there is one already.
    pub(crate) fn try_next(&mut self) -> Result<Option<(Pid, Stop)>> {
        self.next_within(Wait::Never)
    }

    /// Returns the next event of any thread, or `None` if there is none at the end of `wait`.
    pub(super) fn next_within(&mut self, wait: Wait) -> Result<Option<(Pid, Stop)>> {
        match self.deferred.pop_front() {
            Some(event) => Ok(Some(event)),
            None => self.receive(wait),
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

    /// Waits until thread `tid` stops, and returns that stop. Events of other threads that arrive
    /// meanwhile are queued in `deferred`, for the event loop.
    ///
    /// Fails with `Error::Gone` if the thread has ended or has executed another program. That event
    /// also stays queued, so that the event loop still handles it.
    pub(crate) fn wait_for(&mut self, tid: Pid) -> Result<Stop> {
        let (position, stop) = self.receive_until_event_of(tid)?;
        if let Stop::Exited(_) | Stop::Killed(_) | Stop::Executed = stop {
            return Err(Error::Gone);
        }
        self.deferred.remove(position);
        Ok(stop)
    }

    /// Waits for the next event of thread `tid`, and leaves it queued for the event loop.
    pub(super) fn peek(&mut self, tid: Pid) -> Result<Stop> {
        Ok(self.receive_until_event_of(tid)?.1)
    }

    /// Queues a `stop` of thread `tid` again, so that the event loop handles it.
    pub(super) fn defer(&mut self, tid: Pid, stop: Stop) {
        self.deferred.push_back((tid, stop));
    }

    /// Queues events until `deferred` has one of thread `tid`. Returns the first such event, with
    /// its position in the queue.
    fn receive_until_event_of(&mut self, tid: Pid) -> Result<(usize, Stop)> {
        let mut position = 0;
        loop {
            match self.deferred.get(position) {
                Some(&(id, stop)) if id == tid => return Ok((position, stop)),
                Some(_) => position += 1,
                // Accept any thread's event. Waiting only for `tid` could deadlock, because the
                // exit of a main thread is reported after all other threads have been reaped.
                None => {
                    let event = self.receive(Wait::ForEvent)?;
                    self.deferred.extend(event);
                }
            }
        }
    }

    /// Waits until thread `tid`, which is about to exit, has done so, and discards that event.
    pub(crate) fn wait_for_exit(&mut self, tid: Pid) -> Result<()> {
        // `wait_for` fails at the exit, and leaves that event queued.
        while self.wait_for(tid).is_ok() {
            ptrace::resume(tid, 0).context("end a process")?;
        }
        self.deferred.retain(|(id, _)| *id != tid);
        Ok(())
    }

    /// Lets thread `tid` execute the system call at whose entry it has stopped, and returns the
    /// result. The thread is stopped at the call's exit afterwards.
    ///
    /// The call must not wait for another traced thread, because no other event is handled
    /// meanwhile.
    pub(crate) fn complete_syscall(&mut self, tid: Pid) -> Result<i64> {
        ptrace::resume_to_syscall(tid, 0).context("resume the program")?;
        if self.polling.is_active {
            self.poll_briefly_for(tid)?;
        }
        self.wait_for(tid)?;
        let result = ptrace::syscall(tid).context("read a system call")?.result();
        // The event loop will not see the stop at this return, where it would convert a restored
        // job's ids and times. Leave the result for `check_and_treat`, which converts them instead.
        self.completed_result = Some(result);
        Ok(result)
    }

    /// Polls for an event of thread `tid` for a moment, and leaves it queued. Most system calls
    /// return sooner than a sleeping core would wake up, so this is faster than blocking.
    pub(super) fn poll_briefly_for(&mut self, tid: Pid) -> Result<()> {
        // A source for one thread polls anyway, and cannot look for events without waiting.
        if self.only_thread.is_some() {
            return Ok(());
        }
        let start = Instant::now();
        while !self.has_event_of(tid)? && start.elapsed() < 2 * SPIN {
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Returns whether thread `tid` has an event, and queues it if it is an ordinary stop. This
    /// takes constant time, whereas the kernel examines every thread for the event of any thread.
    fn has_event_of(&mut self, tid: Pid) -> Result<bool> {
        if self.deferred.iter().any(|(id, _)| *id == tid) {
            return Ok(true);
        }
        // An error means an exit or an `execve`, which is left to `receive`.
        let Ok(has_stopped) = ptrace::has_stopped(tid) else {
            return Ok(true);
        };
        if has_stopped && let Some((_, stop)) = ptrace::wait_for(tid, Wait::Never).context(WAIT)? {
            let stop = self.on_collected(tid, stop);
            self.deferred.push_back((tid, stop));
        }
        Ok(has_stopped)
    }

    /// Returns the time until [`drain_output`](Self::drain_output) is due.
    pub(super) fn output_delay(&self) -> Option<Duration> {
        self.fast_path.as_ref()?.output.delay()
    }

    /// Passes the buffered output to `host`.
    pub(super) fn drain_output(&mut self, host: &mut dyn Host, tasks: &Tasks) -> Result<()> {
        match &mut self.fast_path {
            Some(fast_path) => fast_path.output.drain(host, tasks.writers()),
            None => Ok(()),
        }
    }
}
