//! Serves system calls that need file I/O on other threads, so that the tracer never waits for a
//! disk, a file server, or the job's own FUSE server.
//!
//! The calling thread stays *parked* at its stop meanwhile. Only the tracer may resume it.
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
use super::{Host, ProcessTree, Tracee, ignore_gone};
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
    Abandoned,
}

#[derive(Debug)]
struct Call {
    tracee: Tracee,
    number: i64,
    stage: Stage,
    since: Instant,
}

impl Call {
    /// Returns whether the living thread `tid` waits for this call.
    fn parks(&self, tid: Pid) -> bool {
        self.tracee.tid == tid && self.stage != Stage::Abandoned
    }
}

/// The I/O threads. There are as many as there have been concurrent calls.
#[derive(Debug)]
pub(super) struct IoThreads {
    threads: Vec<Sender<Command>>,
    /// The calls in progress, by the indexes of their I/O threads.
    calls: BTreeMap<usize, Call>,
    sender: Sender<(usize, Reply)>,
    replies: Receiver<(usize, Reply)>,
    /// Becomes readable with each reply.
    wake: Arc<OwnedFd>,
}

impl IoThreads {
    pub(super) fn new() -> Result<Self> {
        let (sender, replies) = channel();
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)
            .context("create an eventfd")?;
        Ok(Self {
            threads: Vec::new(),
            calls: BTreeMap::new(),
            sender,
            replies,
            wake: wake.into(),
        })
    }

    /// Returns when the oldest call in progress has started.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.calls.values().map(|it| it.since).min()
    }

    pub(super) fn is_parked(&self, tid: Pid) -> bool {
        self.calls.values().any(|call| call.parks(tid))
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

    /// Returns the index of an idle thread. Fails if no further one can be started.
    fn idle(&mut self) -> std::io::Result<usize> {
        let index = (0..)
            .find(|it| !self.calls.contains_key(it))
            .unwrap_or_default();
        if index == self.threads.len() {
            let (commands, receiver) = channel();
            let sender = self.sender.clone();
            let wake = Arc::clone(&self.wake);
            let reply = move |reply| {
                // Both fail only if the tracer has ended.
                let _ = sender.send((index, reply));
                let _ = rustix::io::write(&wake, &1_u64.to_ne_bytes());
            };
            std::thread::Builder::new()
                .name("plurix-files".to_owned())
                .spawn(move || serve(&receiver, &reply))?;
            self.threads.push(commands);
        }
        Ok(index)
    }

    /// Handles an event of thread `tid`. Returns whether the thread stays parked.
    pub(super) fn on_event(&mut self, tid: Pid, stop: Stop) -> bool {
        let mut calls = self.calls.iter_mut();
        let Some((index, call)) = calls.find(|(_, call)| call.parks(tid)) else {
            return false;
        };
        let has_returned = stop == Stop::Syscall;
        if call.stage == Stage::Executing {
            let result = if has_returned {
                ptrace::syscall(tid).ok().map(|exit| exit.result())
            } else {
                None
            };
            // This fails only if the I/O thread has ended.
            let _ = self.threads[*index].send(Command::Executed(result));
        }
        call.stage = if has_returned {
            Stage::AtExit
        } else {
            Stage::Abandoned
        };
        has_returned
    }
}

/// Serves one call after another on an I/O thread, until the tracer ends.
fn serve(commands: &Receiver<Command>, reply: &dyn Fn(Reply)) {
    while let Ok(Command::Serve(work)) = commands.recv() {
        let mut execute = || {
            reply(Reply::Execute);
            match commands.recv().ok()? {
                Command::Executed(result) => result,
                Command::Serve(_) => unreachable!("the thread is not idle"),
            }
        };
        let outcome = catch_unwind(AssertUnwindSafe(|| work(&mut execute)));
        let outcome = outcome.unwrap_or_else(|_| {
            Err(std::io::Error::other("an assertion has failed")).context(ACTION)
        });
        if matches!(outcome, Ok(Outcome::Retry)) {
            std::thread::sleep(RETRY_PAUSE);
        }
        reply(Reply::Done(outcome));
    }
}

impl ProcessTree {
    /// Runs `work` for the call `number` of a thread, which usually stays parked afterwards.
    pub(super) fn serve(&mut self, tracee: Tracee, number: i64, work: Work) -> Result<Outcome> {
        assert!(
            !self.io_threads.is_parked(tracee.tid),
            "T1: {tracee:?} is parked already"
        );
        // The event loops of distributed threads expect each event to be handled completely.
        let thread = if self.may_distribute {
            None
        } else {
            self.io_threads.idle().ok()
        };
        let Some(index) = thread else {
            // The work could wait for a call in progress, which in turn waits for the tracer.
            if !self.io_threads.calls.is_empty() {
                return Ok(Outcome::Retry);
            }
            return work(&mut || self.events.complete_syscall(tracee.tid).ok());
        };
        let call = Call {
            tracee,
            number,
            stage: Stage::AtEntry,
            since: Instant::now(),
        };
        self.io_threads.calls.insert(index, call);
        self.io_threads.threads[index]
            .send(Command::Serve(work))
            .map_err(|_| Error::Gone)?;
        Ok(Outcome::Proceed)
    }

    /// Lets the parked threads continue whose I/O threads have replied. Returns whether any has.
    pub(super) fn handle_replies(&mut self, host: &mut dyn Host) -> Result<bool> {
        let mut has_reply = false;
        while let Ok((index, reply)) = self.io_threads.replies.try_recv() {
            has_reply = true;
            let Some(mut call) = self.io_threads.calls.remove(&index) else {
                continue;
            };
            match reply {
                Reply::Execute => {
                    if call.stage == Stage::AtEntry
                        && ptrace::resume_to_syscall(call.tracee.tid, 0).is_ok()
                    {
                        call.stage = Stage::Executing;
                    } else {
                        // The thread has died.
                        let _ = self.io_threads.threads[index].send(Command::Executed(None));
                    }
                    self.io_threads.calls.insert(index, call);
                }
                Reply::Done(outcome) => ignore_gone(outcome.and_then(|it| self.unpark(&call, it)))?,
            }
        }
        if has_reply {
            host.set_waiting(!self.io_threads.calls.is_empty());
        }
        Ok(has_reply)
    }

    /// Applies the `outcome` of a `call` to its parked thread, and resumes that thread.
    fn unpark(&mut self, call: &Call, outcome: Outcome) -> Result<()> {
        let tid = call.tracee.tid;
        if call.stage == Stage::Abandoned {
            return Ok(());
        }
        match outcome {
            Outcome::Proceed => {}
            Outcome::Return(result) => ptrace::skip_syscall(tid, result).context(ACTION)?,
            Outcome::Retry => call.tracee.repeat_syscall(call.number)?,
        }
        if call.stage == Stage::AtExit {
            return self.on_syscall_stop(call.tracee);
        }
        self.tasks.resume(tid, 0)?;
        if self.tasks.get(tid).is_interrupting {
            // The seccomp stop may have canceled the interrupt.
            ptrace::interrupt(tid).context(ACTION)?;
        }
        Ok(())
    }
}
