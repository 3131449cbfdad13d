//! Serves the futex calls that a node cannot complete alone.

use plurix_coherence::{Micros, Waiter, Wake};

use super::Home;
use crate::distributed::message::ToNode;
use crate::distributed::now;
use crate::error::{Error, Result};
use crate::sys::Pid;

impl Home {
    pub(super) fn on_wait(
        &mut self,
        waiter: Waiter,
        timeout: Option<Micros>,
        is_repeated: bool,
    ) -> Result<()> {
        let state = self.threads.get_mut(&waiter.thread).ok_or(Error::Gone)?;
        let node = state.node;
        let deadline = match state.wait {
            // A relative timeout must not start again after every checkpoint.
            Some(deadline) if is_repeated => deadline,
            _ => timeout.map(|it| now().saturating_add(it)),
        };
        (state.result, state.wait) = (None, Some(deadline));
        self.recorder.on_wait(waiter.thread, is_repeated);
        self.futexes.wait(waiter, deadline);
        self.send(node, ToNode::Registered)
    }

    pub(super) fn on_wake(&mut self, caller: Pid, wake: &Wake) -> Result<()> {
        let is_lock = wake.woken.len() + wake.remaining == 1;
        for waiter in &wake.woken {
            self.account_wait(waiter.thread, is_lock);
            (self.threads.entry(waiter.thread))
                .and_modify(|it| (it.result, it.wait) = (None, None));
        }
        let woken = self.futexes.wake(wake);
        for waiter in &woken {
            let time = self.account_wait(waiter.thread, is_lock);
            self.recorder.add_latency(time);
            self.end_wait(*waiter, 0)?;
        }
        if wake.remaining == 0 {
            return Ok(());
        }
        let count = wake.woken.len() + woken.len().min(wake.remaining);
        self.reply(caller, count as i64, false)
    }

    /// Sends the result of a wait, unless the threads are being gathered.
    pub(super) fn end_wait(&mut self, waiter: Waiter, result: i64) -> Result<()> {
        let node = self.set_result(waiter.thread, result)?;
        match self.recall {
            None => self.send(node, ToNode::Woken(waiter, result)),
            Some(_) => Ok(()),
        }
    }
}
