//! Runs things by number, such as seeds, on several threads, each on one of them; what comes out does not
//! depend on how many there are, because reports are handed on in the order of the numbers.
//!
//! ```text
//!   next one --> worker ---+
//!             --> worker --+--> reports, as they come --> in order --> caller: go on, or stop
//!             --> worker --+
//! ```

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

/// So often the caller is asked even if none is done.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `run` with each of the `numbers`, on `jobs` threads. Calls `on_result` with what it returns, in order, and with
/// nothing now and then; after that has returned `Break`, what has begun is still finished and
/// reported, unless a report was what it broke at.
#[allow(
    clippy::disallowed_methods,
    reason = "each run stays on one thread, and knows of no other"
)]
pub(crate) fn run<R: Send>(
    numbers: Range<u64>,
    jobs: usize,
    run: impl Fn(u64) -> R + Sync,
    mut on_result: impl FnMut(Option<R>) -> ControlFlow<()>,
) {
    let next = AtomicU64::new(numbers.start);
    let stopped = AtomicBool::new(false);
    let (sender, reports) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let (sender, next, stopped, run) = (sender.clone(), &next, &stopped, &run);
            let end = numbers.end;
            scope.spawn(move || {
                while !stopped.load(Ordering::Relaxed) {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if number >= end || sender.send((number, run(number))).is_err() {
                        break;
                    }
                }
            });
        }
        drop(sender);
        let mut out_of_order = BTreeMap::new();
        let mut next_to_report = numbers.start;
        loop {
            match reports.recv_timeout(POLL_INTERVAL) {
                Ok((number, report)) => {
                    out_of_order.insert(number, report);
                }
                Err(mpsc::RecvTimeoutError::Timeout) => {}
                Err(mpsc::RecvTimeoutError::Disconnected) => return,
            }
            if on_result(None).is_break() {
                stopped.store(true, Ordering::Relaxed);
            }
            while let Some(report) = out_of_order.remove(&next_to_report) {
                next_to_report += 1;
                if on_result(Some(report)).is_break() {
                    stopped.store(true, Ordering::Relaxed);
                    return;
                }
            }
        }
    });
}
