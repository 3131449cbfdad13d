//! A thread pool that runs numbered work items, such as seeds. Results are delivered in numerical
//! order, so the output does not depend on the number of threads.
//!
//! ```text
//!   next item --> worker --+
//!             --> worker --+--> results, unordered --> reorder --> caller: continue or stop
//!             --> worker --+
//! ```

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

/// Maximum interval between two callbacks while no result is ready.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Calls `run` for each of `numbers` on `jobs` threads, and passes the results to `on_result` in
/// numerical order. Also calls `on_result(None)` periodically.
///
/// If `on_result(None)` returns `Break`, items that have started still finish and are reported. If
/// `on_result` returns `Break` for a result, no further results are reported.
#[allow(
    clippy::disallowed_methods,
    reason = "each run is confined to one thread and shares no state"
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
