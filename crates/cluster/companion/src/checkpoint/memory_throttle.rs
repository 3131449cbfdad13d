//! Keeps the copies of a checkpoint's pages from exhausting the memory of the host or the cgroup.
//!
//! The kernel copies each page of a snapshot that the program modifies, and the upload frees the
//! copies again. The program is paused while too little memory is left. If the pause comes too
//! late, the copies are discarded, which fails the checkpoint instead of the job.
//!
//! The memory *budget* has three sizes: `bytes` is the room for copies, `floor` is the memory that
//! should remain available, and `reserve` is the lowest floor, below which an OOM kill is near.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use plurix::cgroup::available_memory;
use plurix::checkpoint::MemoryBudget;
use plurix_checkpointer::{Error, Result};

use crate::tracer_thread::TracerThread;

/// A lower bound for the time in which the program can use up the reserve.
const RESERVE_TIME: Duration = Duration::from_millis(2);
/// Maximum time between two checks of the available memory, in units of [`RESERVE_TIME`].
const SLEEP_PERIODS_MAX: u64 = 50;

/// Runs `upload`, and meanwhile keeps a checkpoint's copies of the program's pages from exhausting
/// the memory. The copies grow whenever the running program writes to a page.
///
/// Two threads watch the available memory. Below `budget.floor`, the *throttle* pauses the program.
/// Below half of `budget.reserve`, the *guard* calls `discard`, which must free all copies, so that
/// the checkpoint fails instead of the job.
///
/// Returns the result of `upload`. Fails if a thread cannot start, or if the throttle fails.
pub(super) fn upload_with_memory_guard<T>(
    tracer: &TracerThread,
    discard: impl FnOnce() + Send,
    budget: MemoryBudget,
    upload: impl FnOnce() -> T,
) -> Result<T> {
    std::thread::scope(|scope| {
        // Nothing is sent on these channels. Each thread ends when its sender is dropped, which
        // also happens on an early return.
        let (throttle_sender, throttle_end) = channel();
        let (guard_sender, guard_end) = channel();
        let run_throttle = move || throttle(tracer, budget, &throttle_end);
        let run_guard = move || guard(discard, budget, &guard_end);

        let builder = || std::thread::Builder::new().name("plurix-memory".to_owned());
        let throttle_spawned = builder().spawn_scoped(scope, run_throttle);
        let guard_spawned = builder().spawn_scoped(scope, run_guard);
        guard_spawned.map_err(spawn_error)?;
        let throttle_thread = throttle_spawned.map_err(spawn_error)?;

        let result = upload();

        drop(throttle_sender);
        drop(guard_sender);
        // Only the throttle can fail. The scope joins the guard.
        let throttled = throttle_thread.join();
        throttled.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(result)
    })
}

fn spawn_error(source: std::io::Error) -> Error {
    let action = "start a thread".to_owned();
    Error::System { action, source }
}

/// Calls `discard` if memory becomes critically short before `upload_end` disconnects.
fn guard(discard: impl FnOnce(), budget: MemoryBudget, upload_end: &Receiver<()>) {
    let critical_bytes = budget.reserve / 2;
    if wait_for_shortage(critical_bytes, budget, upload_end) {
        discard();
    }
}

/// Pauses the program whenever less than `budget.floor` bytes of memory are available, so that its
/// writes cause no further copies of pages. Resumes it once the checkpoint's upload has freed some
/// memory. Returns when `upload_end` disconnects, which means that the upload has ended.
fn throttle(tracer: &TracerThread, budget: MemoryBudget, upload_end: &Receiver<()>) -> Result<()> {
    while wait_for_shortage(budget.floor, budget, upload_end) {
        pause_if_possible(tracer)?;
        wait_for_headroom(budget, upload_end);
        tracer.resume_program()?;
    }
    Ok(())
}

/// Pauses the program, and starts the clock that measures its pauses. A program that cannot be
/// paused continues. If memory then runs out, the [`guard`] discards the copies.
fn pause_if_possible(tracer: &TracerThread) -> Result<()> {
    tracer.pause_clock().start();
    match tracer.call(|tree, host| tree.pause(host)) {
        Err(Error::Unsupported(_)) => {
            tracer.pause_clock().stop();
            Ok(())
        }
        result => result,
    }
}

/// Polls until the available memory is far enough above `budget.floor` that the program will not be
/// paused again immediately, or until `upload_end` disconnects.
fn wait_for_headroom(budget: MemoryBudget, upload_end: &Receiver<()>) {
    let headroom = budget.bytes.min(budget.reserve) / 2;
    while sleep_while_uploading(RESERVE_TIME, upload_end) {
        if available_memory() >= budget.floor + headroom {
            break;
        }
    }
}

/// Polls until less memory than `threshold_bytes` is available, and then returns `true`. Returns
/// `false` if `upload_end` disconnects first.
fn wait_for_shortage(
    threshold_bytes: u64,
    budget: MemoryBudget,
    upload_end: &Receiver<()>,
) -> bool {
    let mut delay = Duration::ZERO;
    while sleep_while_uploading(delay, upload_end) {
        let Some(margin) = available_memory().checked_sub(threshold_bytes) else {
            return true;
        };
        // Check again when the margin could be gone, assuming that the program consumes at most
        // `budget.reserve` bytes per `RESERVE_TIME`.
        let safe_periods = (margin / budget.reserve).clamp(1, SLEEP_PERIODS_MAX);
        delay = RESERVE_TIME * safe_periods as u32;
    }
    false
}

/// Sleeps for `time`, and returns `true`. Returns `false` as soon as the upload has ended.
fn sleep_while_uploading(time: Duration, upload_end: &Receiver<()>) -> bool {
    upload_end.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
}
