//! The signal handlers and pending signals of a process.
//!
//! A `Batch` is a list of system calls that the stopped process is made to execute. Its `put`
//! stores an argument and returns its address in that process.

use libc::*;
use serde::{Deserialize, Serialize};

use super::Resource;
use crate::container::nested_ids;
use crate::error::{Context as _, Result, unsupported};
use crate::sys::abi::{SignalAction, SignalInfo};
use crate::sys::ptrace::Queue;
use crate::sys::signal_origin::remember_member;
use crate::sys::termination_signals::is_external;
use crate::sys::{Pid, ptrace};
use crate::tracer::translation::{has_sender, restored as restored_id};
use crate::tracer::{Batch, Target};

/// The size of the kernel's `sigset_t`.
pub(super) const SIGSET_BYTES: u64 = 8;
/// Maximum length of a signal queue, so that its restore fits into a [`Batch`].
const PENDING_MAX: usize = 20_000;

/// The signal state that the threads of a process share.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Signals {
    /// The action of each of the [`catchable`] signals.
    actions: Vec<SignalAction>,
    pending: Vec<SignalInfo>,
}

/// Iterates over the signals whose action a process can change.
fn catchable() -> impl Iterator<Item = u64> {
    (1..=64).filter(|it| ![SIGKILL, SIGSTOP].contains(&(*it as c_int)))
}

/// Returns the signals in a `queue` of thread `tid`, except stop signals from outside the job.
pub(super) fn pending_signals(tid: Pid, queue: Queue) -> Result<Vec<SignalInfo>> {
    let mut signals = ptrace::pending_signals(tid, queue).context("read pending signals")?;
    signals.retain(|info| !is_external(tid, info));
    if signals.len() > PENDING_MAX {
        return unsupported(format!("has {} pending signals", signals.len()));
    }
    Ok(signals)
}

/// Prepares a saved signal for being queued again: translates its sender's process id, if it has
/// one, to the restored id. Also records the sender as a process of the job.
pub(super) fn restored_signal(info: &SignalInfo) -> SignalInfo {
    let sender = if has_sender(info) {
        restored_id(info.sender)
    } else {
        info.sender
    };
    // Without this record, a termination signal could seem to come from outside the job.
    remember_member(sender);
    SignalInfo { sender, ..*info }
}

impl Resource for Signals {
    /// Reads the signal state that the threads of a paused process share: the action of each
    /// signal, and the pending signals that are addressed to the whole process.
    fn capture(process: &mut Target<'_>) -> Result<Self> {
        let mut batch = Batch::default();
        let query = |signal| {
            // Without a new action, `rt_sigaction` only stores the old one, through argument 2.
            // `query` points that argument to a buffer, and returns the buffer's address.
            batch.query::<SignalAction>(SYS_rt_sigaction, &[signal, 0, 0, SIGSET_BYTES], 2)
        };
        let buffers = Vec::from_iter(catchable().map(query));
        process.run(&mut batch)?;
        Ok(Self {
            actions: buffers.into_iter().map(|it| batch.get(it)).collect(),
            pending: pending_signals(process.pid, Queue::Process)?,
        })
    }

    /// Makes a restored process install its saved signal actions, and queue its pending signals
    /// again by sending them to itself.
    fn restore(&self, process: &mut Target<'_>) -> Result<()> {
        const ACTION: &str = "restore the program's signals";
        let mut batch = Batch::default();
        for (signal, action) in catchable().zip(&self.actions) {
            let action = batch.put(action);
            batch.call(ACTION, SYS_rt_sigaction, &[signal, action, 0, SIGSET_BYTES]);
        }
        for info in self.pending.iter().map(restored_signal) {
            let own_id = nested_ids::id_for(process.pid, process.pid);
            let arguments = [own_id as u64, info.signal as u64, batch.put(&info)];
            batch.call(ACTION, SYS_rt_sigqueueinfo, &arguments);
        }
        process.run(&mut batch)
    }
}
