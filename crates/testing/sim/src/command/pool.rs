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
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;

/// Calls `run` for each of `numbers` on `jobs` threads, and passes the results to `on_result` in
/// numerical order. Stops when `on_result` returns `Break`.
#[allow(
    clippy::disallowed_methods,
    reason = "each run is confined to one thread and shares no state"
)]
pub(crate) fn run<R: Send>(
    numbers: Range<u64>,
    jobs: usize,
    run: impl Fn(u64) -> R + Sync,
    mut on_result: impl FnMut(R) -> ControlFlow<()>,
) {
    let next = AtomicU64::new(numbers.start);
    let (sender, reports) = mpsc::channel();
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let (sender, next, run) = (sender.clone(), &next, &run);
            let end = numbers.end;
            scope.spawn(move || {
                loop {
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
        // Leaving this loop drops the receiver, which stops the workers.
        for (number, report) in reports {
            out_of_order.insert(number, report);
            while let Some(report) = out_of_order.remove(&next_to_report) {
                next_to_report += 1;
                if on_result(report).is_break() {
                    return;
                }
            }
        }
    });
}
