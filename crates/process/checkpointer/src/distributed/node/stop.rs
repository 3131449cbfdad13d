//! Stops a node's threads, so that their registers can return to the home.
//!
//! The *home* is the host of the original process, and a *node* runs some of its threads. The nodes
//! emulate futexes. The *team* is the state through which OpenMP threads synchronize.

use std::collections::BTreeMap;

use plurix_coherence::Waiter;

use super::openmp_barrier::load_team;
use super::thread::{State, Thread};
use super::{ACTION, Node};
use crate::arch::Context;
use crate::distributed::message::{StoppedThread, ToHome};
use crate::distributed::now;
use crate::error::{Context as _, Result};
use crate::sys::{Pid, ptrace};

impl Node {
    /// Tries to stop all of this node's threads, by interrupting the running ones. Once all are
    /// stopped, and no futex request is unanswered, sends their registers to the original process
    /// and returns `true`. Until then, the caller retries.
    pub(super) fn try_to_stop(&mut self) -> Result<bool> {
        let are_threads_ready = self.threads.interrupt_for_stop(&self.shadow)?;
        let is_done = are_threads_ready && !self.futexes.queues.is_busy();
        if is_done {
            self.send_threads_home()?;
        }
        Ok(is_done)
    }

    /// Removes all threads, which must be stopped, from this node. Sends their registers and futex
    /// waits, and the node's copy of the team, to the home.
    fn send_threads_home(&mut self) -> Result<()> {
        // The threads' last CPU time can be reported only while they are here.
        self.report();

        // `waiters` are this node's threads in futex waits. `ended_waits` are waits on any node
        // that this node has ended. Their wake-ups may be in transit, so the home applies them.
        let (waiters, ended_waits) = self.futexes.queues.stop();
        let waiter_by_id = BTreeMap::from_iter(waiters.into_iter().map(|it| (it.thread, it)));

        let mut threads = Vec::new();
        for (local_tid, thread) in std::mem::take(&mut self.threads.by_tid) {
            let waiter = waiter_by_id.get(&thread.id).copied();
            threads.push(capture_thread(local_tid, thread, waiter)?);
            self.threads.spare.insert(local_tid);
        }

        // The cached pages stay, but no thread waits for a page any more.
        self.cache.forget_threads();
        self.is_stopping = false;
        self.barrier.leave();
        let team = load_team(&self.shadow.team);
        self.send(ToHome::Stopped {
            threads,
            team,
            ended_waits,
        });
        Ok(())
    }
}

/// Reads the state with which the stopped `thread` continues elsewhere. `local_tid` is the kernel
/// thread that has executed it on this host, and `waiter` is its futex wait, if any.
fn capture_thread(
    local_tid: Pid,
    mut thread: Thread,
    waiter: Option<Waiter>,
) -> Result<StoppedThread> {
    assert_ne!(
        thread.state,
        State::Running,
        "thread {} would run twice",
        thread.id
    );
    if let State::Synchronizing(_) = thread.state {
        // `thread.registers` is stale, because the fast path for OpenMP barriers does not update
        // it. End the wait with a spurious wake-up, so that the thread waits again.
        thread.registers = ptrace::registers(local_tid).context(ACTION)?;
        thread.registers.finish_syscall(0);
    }
    Ok(StoppedThread {
        id: thread.id,
        context: Context::read(local_tid, thread.registers)?,
        awaits_result: thread.state == State::Calling,
        waiter,
        timeout: thread.deadline.map(|it| it.saturating_sub(now())),
    })
}
