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

use crate::worker::MainThread;

/// A lower bound for the time in which the program can use up the reserve.
const RESERVE_TIME: Duration = Duration::from_millis(2);

/// Runs `upload` while other threads watch the memory. `discard` must free all copies.
pub(crate) fn during<T>(
    main: &MainThread,
    discard: impl FnOnce() + Send,
    budget: MemoryBudget,
    upload: impl FnOnce() -> T,
) -> Result<T> {
    let ((throttling, throttle_end), (guarding, guard_end)) = (channel(), channel());
    std::thread::scope(|scope| {
        let spawn = || std::thread::Builder::new().name("plurix-memory".to_owned());
        let throttle = spawn().spawn_scoped(scope, move || throttle(main, budget, &throttle_end));
        let guard = spawn().spawn_scoped(scope, move || {
            if wait_for_shortage(budget.reserve / 2, budget, &guard_end) {
                discard();
            }
        });
        let senders = (throttling, guarding);
        let throttle = guard.and(throttle).map_err(|source| {
            let action = "start a thread".to_owned();
            Error::System { action, source }
        })?;
        let result = upload();
        drop(senders);
        let throttled = throttle.join();
        throttled.unwrap_or_else(|it| std::panic::resume_unwind(it))?;
        Ok(result)
    })
}

fn throttle(main: &MainThread, budget: MemoryBudget, end: &Receiver<()>) -> Result<()> {
    while wait_for_shortage(budget.floor, budget, end) {
        match main.call(|process, host| process.pause(host)) {
            Ok(()) | Err(Error::Unsupported(_)) => {}
            Err(error) => return Err(error),
        }
        let enough = budget.floor + budget.bytes.min(budget.reserve) / 2;
        while sleep(RESERVE_TIME, end) && available_memory() < enough {}
        main.call(|process, _| process.resume())?;
    }
    Ok(())
}

/// Waits until fewer than `floor` bytes are available. Returns `false` if the upload ends first.
fn wait_for_shortage(floor: u64, budget: MemoryBudget, end: &Receiver<()>) -> bool {
    let mut reserves = 0;
    while sleep(RESERVE_TIME * reserves, end) {
        let Some(margin) = available_memory().checked_sub(floor) else {
            return true;
        };
        reserves = (margin / budget.reserve).clamp(1, 50) as u32;
    }
    false
}

fn sleep(time: Duration, end: &Receiver<()>) -> bool {
    end.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
}
