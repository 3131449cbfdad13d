//! Recovery times after the failure of a station or the page server, and after a cluster restart.

pub(super) mod cluster_restart;
pub(super) mod server_crash;
pub(super) mod station_crash;
pub(crate) mod task_takeover;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender};

use anyhow::{Context, Result};

use crate::timing::monotonic_ns;

/// The value of `failure` that ends [`commit_across_failures`].
pub(super) const STOP: u64 = u64::MAX;

/// Calls `commit` in a loop. `failure` starts at 0, and changes with each server failure. After
/// each change, sends the commit time of the first transaction that started after it.
pub(super) fn commit_across_failures(
    failure: &AtomicU64,
    sender: &Sender<u64>,
    mut commit: impl FnMut() -> plurix::Result<()>,
) -> plurix::Result<()> {
    let mut seen = 0;
    loop {
        let latest = failure.load(Ordering::Acquire);
        if latest == STOP {
            return Ok(());
        }
        commit()?;
        if latest != seen {
            seen = latest;
            // Ignore a send error, which only occurs if the benchmark has already failed.
            let _ = sender.send(monotonic_ns());
        }
    }
}

/// Waits for a commit time from each station, and returns the latest.
pub(super) fn wait_for_commits(receivers: &[Receiver<u64>]) -> Result<u64> {
    let mut last = 0;
    for receiver in receivers {
        last = last.max(receiver.recv().context("a station failed")?);
    }
    Ok(last)
}
