//! The signal handlers and pending signals of a process.

use libc::*;
use serde::{Deserialize, Serialize};

use super::Resource;
use crate::error::{Context as _, Result, unsupported};
use crate::sys::abi::{SignalAction, SignalInfo};
use crate::sys::stop_signals::{add_sender, is_external};
use crate::sys::{Pid, ptrace};
use crate::tracer::translation::{has_sender, restored};
use crate::tracer::{Batch, Target};

/// Maximum length of a signal queue, so that its restore fits into a [`Batch`].
const PENDING_MAX: usize = 20_000;

/// The signal state that the threads of a process share.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Signals {
    /// The action of each of the [`catchable`] signals.
    actions: Vec<SignalAction>,
    pending: Vec<SignalInfo>,
}

fn catchable() -> impl Iterator<Item = u64> {
    (1..=64).filter(|it| ![SIGKILL, SIGSTOP].contains(&(*it as c_int)))
}

/// Returns the signal queue of thread `tid`, or the one that it shares with the other threads.
pub(super) fn pending_signals(tid: Pid, is_shared: bool) -> Result<Vec<SignalInfo>> {
    let mut queue = ptrace::pending_signals(tid, is_shared).context("read pending signals")?;
    queue.retain(|it| !is_external(it));
    match queue.len() {
        ..=PENDING_MAX => Ok(queue),
        count => unsupported(format!("has {count} pending signals")),
    }
}

/// Returns a saved signal as it must be queued again.
pub(super) fn restored_signal(info: &SignalInfo) -> SignalInfo {
    let sender = match has_sender(info) {
        true => restored(info.sender),
        false => info.sender,
    };
    add_sender(sender);
    SignalInfo { sender, ..*info }
}

impl Resource for Signals {
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let mut batch = Batch::default();
        let query = |it| batch.query::<SignalAction>(SYS_rt_sigaction, &[it, 0, 0, 8], 2);
        let actions = Vec::from_iter(catchable().map(query));
        process.run(&mut batch)?;
        Ok(Self {
            actions: actions.into_iter().map(|it| batch.get(it)).collect(),
            pending: pending_signals(process.pid, true)?,
        })
    }

    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        const ACTION: &str = "restore the program's signals";
        let mut batch = Batch::default();
        for (signal, action) in catchable().zip(&self.actions) {
            let action = batch.put(action);
            batch.call(ACTION, SYS_rt_sigaction, &[signal, action, 0, 8]);
        }
        for info in self.pending.iter().map(restored_signal) {
            let arguments = [process.pid as u64, info.signal as u64, batch.put(&info)];
            batch.call(ACTION, SYS_rt_sigqueueinfo, &arguments);
        }
        process.run(&mut batch)
    }
}
