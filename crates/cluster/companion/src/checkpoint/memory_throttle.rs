//! Keeps the copies of a checkpoint's pages from exhausting the memory of the host or the cgroup.
//!
//! The kernel copies each page of a snapshot that the program modifies, and the upload frees the
//! copies again. The program is paused while too little memory is left. If the pause comes too
//! late, the copies are discarded, which fails the checkpoint instead of the job.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use plurix::cgroup::available_memory;
use plurix::checkpoint::MemoryBudget;
use plurix_checkpointer::{Error, Result};

use crate::tracer_thread::TracerThread;

/// A lower bound for the time in which the program can use up the reserve.
const RESERVE_TIME: Duration = Duration::from_millis(2);

/// Runs `upload`, and meanwhile keeps a checkpoint's copies of the program's pages from exhausting
/// the memory. The copies grow whenever the running program writes to a page.
///
/// Two threads watch the available memory. The *throttle* pauses the program while memory is short.
/// If memory is nearly exhausted all the same, the *guard* calls `discard`, which must free all
/// copies, so that the checkpoint fails instead of the job.
pub(super) fn during<T>(
    tracer: &TracerThread,
    discard: impl FnOnce() + Send,
    budget: MemoryBudget,
    upload: impl FnOnce() -> T,
) -> Result<T> {
    // Nothing is sent on these channels. Dropping a sender ends its thread.
    let (keep_throttling, throttle_end) = channel();
    let (keep_guarding, guard_end) = channel();
    std::thread::scope(|scope| {
        let builder = || std::thread::Builder::new().name("plurix-memory".to_owned());
        let throttle =
            builder().spawn_scoped(scope, move || throttle(tracer, budget, &throttle_end));
        let guard = builder().spawn_scoped(scope, move || {
            if wait_for_shortage(budget.reserve / 2, budget, &guard_end) {
                discard();
            }
        });
        // Move the senders into this closure, so that an early return drops them. Otherwise the
        // scope would wait for its threads forever.
        let senders = (keep_throttling, keep_guarding);
        // Both threads must have started. The scope joins the guard.
        let throttle = guard.and(throttle).map_err(|source| {
            let action = "start a thread".to_owned();
            Error::System { action, source }
        })?;

        let result = upload();
        drop(senders);
        let throttled = throttle.join();
        throttled.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(result)
    })
}

/// Pauses the program whenever less than `budget.floor` bytes of memory are available, so that its
/// writes cause no further copies of pages. Resumes it once the checkpoint's upload has freed some
/// memory. Returns when `end` disconnects, which means that the upload has ended.
fn throttle(tracer: &TracerThread, budget: MemoryBudget, end: &Receiver<()>) -> Result<()> {
    while wait_for_shortage(budget.floor, budget, end) {
        match tracer.call(|tree, host| tree.pause(host)) {
            // A program that cannot be paused continues, and the guard thread protects it.
            Ok(()) | Err(Error::Unsupported(_)) => {}
            Err(error) => return Err(error),
        }
        // Wait for more than the floor, so that the program is not paused again immediately.
        let enough = budget.floor + budget.bytes.min(budget.reserve) / 2;
        while sleep(RESERVE_TIME, end) && available_memory() < enough {}
        tracer.call(|tree, _| tree.resume())?;
    }
    Ok(())
}

/// Polls until fewer than `floor` bytes of memory are available, and then returns `true`. Returns
/// `false` if `end` disconnects first, which means that the checkpoint's upload has ended.
fn wait_for_shortage(floor: u64, budget: MemoryBudget, end: &Receiver<()>) -> bool {
    // The first check is immediate.
    let mut spare_reserves = 0;
    while sleep(RESERVE_TIME * spare_reserves, end) {
        let Some(margin) = available_memory().checked_sub(floor) else {
            return true;
        };
        // The program needs at least `RESERVE_TIME` to use up `budget.reserve` bytes. Sleep that
        // long for each such amount in the margin, but at most 50 times as long.
        spare_reserves = (margin / budget.reserve).clamp(1, 50) as u32;
    }
    false
}

/// Sleeps for `time`. Returns `false` as soon as the upload has ended.
fn sleep(time: Duration, end: &Receiver<()>) -> bool {
    end.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
}
