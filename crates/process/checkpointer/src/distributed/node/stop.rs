//! Stops a node's threads, so that their registers can return to the home.

use std::collections::BTreeMap;

use super::thread::State;
use super::{ACTION, Node};
use crate::arch::Context;
use crate::distributed::message::{StoppedThread, ToHome};
use crate::distributed::now;
use crate::error::{Context as _, Result};
use crate::sys::ptrace;

impl Node {
    /// Interrupts the running threads. Once all are stopped, sends them home and returns `true`.
    pub(super) fn try_to_stop(&mut self) -> Result<bool> {
        let mut is_done = !self.futexes.is_busy();
        for (tid, thread) in &self.threads.by_tid {
            match thread.state {
                State::Running => {
                    if now() >= thread.runs_until {
                        ptrace::interrupt(*tid).context(ACTION)?;
                    }
                    is_done = false;
                }
                // The thread must first get its result, and leave the vDSO.
                State::Calling if self.shadow.is_vdso(thread.registers.instruction_pointer()) => {
                    is_done = false;
                }
                _ => {}
            }
        }
        if is_done {
            self.send_threads_home()?;
        }
        Ok(is_done)
    }

    /// Removes all threads, which must be stopped, and sends [`ToHome::Stopped`].
    fn send_threads_home(&mut self) -> Result<()> {
        self.report();
        let (waiters, ended_waits) = self.futexes.stop();
        let waiters = BTreeMap::from_iter(waiters.into_iter().map(|it| (it.thread, it)));

        let mut threads = Vec::new();
        for (tid, mut thread) in std::mem::take(&mut self.threads.by_tid) {
            assert_ne!(
                thread.state,
                State::Running,
                "thread {} would run twice",
                thread.id
            );
            if let State::Synchronizing(_) = thread.state {
                // This is a spurious wake-up.
                thread.registers = ptrace::registers(tid).context(ACTION)?;
                thread.registers.finish_syscall(0);
            }
            threads.push(StoppedThread {
                id: thread.id,
                context: Context::read(tid, thread.registers)?,
                awaits_result: thread.state == State::Calling,
                waiter: waiters.get(&thread.id).copied(),
                timeout: thread.deadline.map(|it| it.saturating_sub(now())),
            });
            self.spare.insert(tid);
        }

        self.cache.forget_threads();
        self.is_stopping = false;
        let team = self.take_team();
        self.send(ToHome::Stopped {
            threads,
            team,
            ended_waits,
        });
        Ok(())
    }
}
