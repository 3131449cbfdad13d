//! Serves system calls that need file I/O on other threads, so that the tracer never waits for a
//! disk, a file server, or the job's own FUSE server.
//!
//! The calling thread stays *parked* at its stop meanwhile. Only the tracer may resume it.
//! The *work* for a call ends with an `Outcome`, which determines how that thread continues.
//! A call's `Stage` advances from `AtEntry` through `Executing` to `AtExit` if the work needs the
//! call's result. It becomes `Dead` if the parked thread dies.
//! Messages such as "T1" name the invariants that the `task` module lists.
//!
//! ```text
//!   tracer:      seccomp stop ─┐          ┌─ resume ── exit stop ─┐         ┌─ resume
//!   I/O thread:                └─ prepare ┘                       └─ record ┘
//! ```

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Instant;

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd};

use super::dispatch::RETRY_PAUSE;
use super::{Events, Host, Tasks, Tracee};
use crate::error::{Context as _, Error, Result};
use crate::files::Outcome;
use crate::sys::Pid;
use crate::sys::ptrace::{self, Stop};

const ACTION: &str = "complete a system call of the program";

/// The work for one call. Its argument is [`Caller::execute`](plurix_undo::Caller::execute).
pub(super) type Work = Box<dyn FnOnce(&mut dyn FnMut() -> Option<i64>) -> Result<Outcome> + Send>;

/// A message from the tracer to an I/O thread.
enum Command {
    Serve(Work),
    /// The result of the call, or `None` if its thread has died.
    Executed(Option<i64>),
}

/// A message from an I/O thread to the tracer.
enum Reply {
    /// Let the parked thread execute its call, and report the result.
    Execute,
    Done(Result<Outcome>),
}

/// Where a parked thread is in its system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    AtEntry,
    Executing,
    AtExit,
    /// The thread has died.
    Dead,
}

/// Which thread of the tracer runs the work for a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Executor {
    /// An I/O thread, unless none can be started.
    IoThread,
    /// Always the main thread, so that no thread of the job is ever parked.
    MainThread,
}

/// What an I/O thread has reported about its call.
#[derive(Debug)]
pub(super) enum Progress {
    /// The report needs no further handling.
    Handled,
    /// The work has ended. The caller must [unpark](Call::unpark) the thread.
    Finished(Call, Result<Outcome>),
}

/// The state in which [`Call::unpark`] has left a thread.
#[derive(Debug)]
#[must_use]
pub(super) enum Unparked {
    /// The thread runs again, or has died.
    Released,
    /// The thread has executed its call, and is at an exit stop whose handling has been deferred.
    /// The caller must handle that stop, which also resumes the thread.
    AtExit(Tracee),
}

/// A system call that an I/O thread serves.
#[derive(Debug)]
pub(super) struct Call {
    tracee: Tracee,
    number: i64,
    stage: Stage,
    since: Instant,
}

impl Call {
    /// Returns whether the living thread `tid` waits for this call.
    fn parks(&self, tid: Pid) -> bool {
        self.tracee.tid == tid && self.stage != Stage::Dead
    }

    /// Resumes a thread that has stayed stopped while an I/O thread served this system call. The
    /// `outcome` decides whether the thread proceeds, gets a given result, or repeats the call.
    pub(super) fn unpark(self, tasks: &mut Tasks, outcome: Outcome) -> Result<Unparked> {
        let tid = self.tracee.tid;
        if self.stage == Stage::Dead {
            return Ok(Unparked::Released);
        }
        match outcome {
            Outcome::Proceed => {}
            // If the call has been executed already, this only replaces its result.
            Outcome::Return(result) => ptrace::skip_syscall(tid, result).context(ACTION)?,
            Outcome::Retry => self.tracee.repeat_syscall(self.number)?,
        }

        if self.stage == Stage::AtExit {
            return Ok(Unparked::AtExit(self.tracee));
        }

        // The thread is still at its seccomp stop, before the call. Zero means no signal.
        tasks.resume(tid, 0)?;
        if tasks.get(tid).has_pending_interrupt {
            // The tracer wants this thread to stop, but the seccomp stop may have canceled that
            // request, so repeat it.
            ptrace::interrupt(tid).context(ACTION)?;
        }
        Ok(Unparked::Released)
    }
}

/// The I/O threads. There are as many as there have been concurrent calls.
#[derive(Debug)]
pub(super) struct IoThreads {
    executor: Executor,
    command_senders: Vec<Sender<Command>>,
    /// The calls in progress, by the indexes of their I/O threads.
    calls_by_index: BTreeMap<usize, Call>,
    reply_sender: Sender<(usize, Reply)>,
    replies: Receiver<(usize, Reply)>,
    /// Becomes readable with each reply.
    wake: Arc<OwnedFd>,
}

impl IoThreads {
    /// Creates an empty pool of I/O threads, which do the file I/O for system calls so that the
    /// tracer never waits for a disk. Threads are started on demand.
    pub(super) fn new(executor: Executor) -> Result<Self> {
        let (reply_sender, replies) = channel();
        // The tracer sleeps in `poll`, which cannot wait for a channel, hence this eventfd.
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .context("create an eventfd")?;
        Ok(Self {
            executor,
            command_senders: Vec::new(),
            calls_by_index: BTreeMap::new(),
            reply_sender,
            replies,
            wake: wake.into(),
        })
    }

    /// Returns when the oldest call in progress has started.
    pub(super) fn oldest_call_start(&self) -> Option<Instant> {
        self.calls_by_index.values().map(|it| it.since).min()
    }

    /// Returns whether no call is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.calls_by_index.is_empty()
    }

    pub(super) fn is_parked(&self, tid: Pid) -> bool {
        self.calls_by_index.values().any(|call| call.parks(tid))
    }

    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(&self.wake, PollFlags::IN)
    }

    /// Makes the [descriptor](Self::poll_fd) unreadable again. Call this before looking for
    /// replies.
    pub(super) fn reset(&self) {
        // The read fails if there is no reply.
        let _ = rustix::io::read(&self.wake, &mut [0; 8]);
    }

    /// Hands the file I/O (`work`) for the system call `number` of `tracee` to an I/O thread, and
    /// returns `Proceed`. That is only a placeholder: `tracee` stays stopped (*parked*) until
    /// [`Call::unpark`] applies the real outcome.
    ///
    /// If no I/O thread can be used, runs `work` immediately and returns its outcome, or returns
    /// `Retry` while other calls are in progress.
    pub(super) fn run(
        &mut self,
        events: &mut Events,
        tracee: Tracee,
        number: i64,
        work: Work,
    ) -> Result<Outcome> {
        assert!(
            !self.is_parked(tracee.tid),
            "T1: {tracee:?} is parked already"
        );
        if self.executor == Executor::MainThread {
            return self.run_on_main_thread(events, tracee, work);
        }
        let Ok(index) = self.find_or_start_idle() else {
            return self.run_on_main_thread(events, tracee, work);
        };
        self.submit(index, tracee, number, work)?;
        // `Proceed` leaves the registers unchanged. The tracer does not resume a parked thread.
        Ok(Outcome::Proceed)
    }

    /// Runs the `work` for a system call of `tracee` without an I/O thread.
    fn run_on_main_thread(
        &self,
        events: &mut Events,
        tracee: Tracee,
        work: Work,
    ) -> Result<Outcome> {
        // Avoid a deadlock: the work may wait for another call in progress, which in turn waits for
        // the tracer.
        if !self.is_idle() {
            return Ok(Outcome::Retry);
        }
        let mut execute_call = || events.complete_syscall(tracee.tid).ok();
        work(&mut execute_call)
    }

    /// Takes the next pending reply of an I/O thread, if there is one. A reply either asks to let
    /// the parked thread execute its call, which this method does, or reports the work's end.
    pub(super) fn next_progress(&mut self) -> Option<Progress> {
        let (index, reply) = self.replies.try_recv().ok()?;
        match reply {
            Reply::Execute => self.execute_parked_call(index),
            Reply::Done(outcome) => {
                if let Some(call) = self.calls_by_index.remove(&index) {
                    return Some(Progress::Finished(call, outcome));
                }
            }
        }
        Some(Progress::Handled)
    }

    /// Returns the index of an I/O thread that serves no call, and starts a new thread if all are
    /// busy. Fails if that is impossible.
    fn find_or_start_idle(&mut self) -> std::io::Result<usize> {
        let mut index = 0;
        while self.calls_by_index.contains_key(&index) {
            index += 1;
        }
        if index == self.command_senders.len() {
            self.start_thread()?;
        }
        Ok(index)
    }

    /// Starts an I/O thread with the next index.
    fn start_thread(&mut self) -> std::io::Result<()> {
        let index = self.command_senders.len();
        let (command_sender, commands) = channel();
        let reply_sender = self.reply_sender.clone();
        let wake = Arc::clone(&self.wake);
        let send_reply = move |reply| {
            // Both fail only if the tracer has ended.
            let _ = reply_sender.send((index, reply));
            let _ = rustix::io::write(&wake, &1_u64.to_ne_bytes());
        };
        std::thread::Builder::new()
            .name("plurix-files".to_owned())
            .spawn(move || serve(&commands, &send_reply))?;
        self.command_senders.push(command_sender);
        Ok(())
    }

    /// Makes the idle I/O thread `index` run the `work` for system call `number` of `tracee`, which
    /// is parked from now on.
    fn submit(&mut self, index: usize, tracee: Tracee, number: i64, work: Work) -> Result<()> {
        let call = Call {
            tracee,
            number,
            stage: Stage::AtEntry,
            since: Instant::now(),
        };
        self.calls_by_index.insert(index, call);
        // Sending fails only if the I/O thread has ended.
        let sent = self.command_senders[index].send(Command::Serve(work));
        sent.map_err(|_| Error::Gone)
    }

    /// Lets the parked thread that I/O thread `index` serves execute its system call. When the call
    /// returns, `intercept_event` sends the result to the I/O thread.
    fn execute_parked_call(&mut self, index: usize) {
        let Some(call) = self.calls_by_index.get_mut(&index) else {
            return;
        };
        if call.stage == Stage::AtEntry && ptrace::resume_to_syscall(call.tracee.tid, 0).is_ok() {
            call.stage = Stage::Executing;
        } else {
            // The parked thread has died, so no result will come. Sending fails only if the I/O
            // thread has ended.
            let _ = self.command_senders[index].send(Command::Executed(None));
        }
    }

    /// Reports progress to the host's watchdog, which warns of long waits for a file system. The
    /// wait ends if no call is in progress, and otherwise starts again.
    pub(super) fn update_watchdog(&self, host: &mut dyn Host) {
        if self.is_idle() {
            host.end_wait();
        } else {
            host.start_wait();
        }
    }

    /// Handles a ptrace event of thread `tid` if the thread is *parked*, that is, if an I/O thread
    /// is serving its system call. Such a thread can only reach the exit of that call, or die.
    ///
    /// Returns `true` if the thread must stay stopped until the I/O thread has finished. After
    /// `false`, the caller handles the event as usual.
    pub(super) fn intercept_event(&mut self, tid: Pid, stop: Stop) -> bool {
        let mut calls = self.calls_by_index.iter_mut();
        let Some((index, call)) = calls.find(|(_, call)| call.parks(tid)) else {
            return false;
        };
        // The thread is past the call's entry, so a system call stop is the exit. Any other event
        // means that the thread has died.
        let new_stage = match stop {
            Stop::Syscall => Stage::AtExit,
            _ => Stage::Dead,
        };

        let io_thread_awaits_result = call.stage == Stage::Executing;
        if io_thread_awaits_result {
            let result = match new_stage {
                Stage::AtExit => ptrace::syscall(tid).ok().map(|exit| exit.result()),
                _ => None,
            };
            // This fails only if the I/O thread has ended.
            let _ = self.command_senders[*index].send(Command::Executed(result));
        }
        call.stage = new_stage;
        call.parks(tid)
    }
}

/// The main loop of an I/O thread: runs the work for one system call after another, and sends each
/// outcome to the tracer with `reply`. Ends when the tracer drops the channel.
fn serve(commands: &Receiver<Command>, reply: &dyn Fn(Reply)) {
    while let Ok(Command::Serve(work)) = commands.recv() {
        // Only the tracer may resume the program's thread. The work calls this to have the system
        // call executed, and gets its result, or `None` if that thread has died.
        let mut execute = || {
            reply(Reply::Execute);
            match commands.recv().ok()? {
                Command::Executed(result) => result,
                Command::Serve(_) => unreachable!("the thread is not idle"),
            }
        };
        // Turn a panic into an error, because the program's thread would otherwise wait forever.
        let outcome = catch_unwind(AssertUnwindSafe(|| work(&mut execute)));
        let outcome = outcome.unwrap_or_else(|_| {
            Err(std::io::Error::other("an assertion has failed")).context(ACTION)
        });
        // Delay a retry here, where sleeping does not hold up the tracer.
        if matches!(outcome, Ok(Outcome::Retry)) {
            std::thread::sleep(RETRY_PAUSE);
        }
        reply(Reply::Done(outcome));
    }
}
