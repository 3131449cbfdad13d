//! A thread pool that runs seeds. Results are delivered in the order of the seeds, so the output
//! does not depend on the number of threads.

use std::ops::Range;
use std::sync::mpsc;

use plurix_sim::Report;

/// Maximum number of seeds by which a thread may be ahead of the oldest unfinished seed.
const LOOKAHEAD: usize = 256;

/// Calls `run` for each of `seeds` on all CPUs, and passes the results to `should_continue` until
/// it returns `false`.
#[allow(
    clippy::disallowed_methods,
    reason = "each run is confined to one thread and shares no state"
)]
pub(super) fn run(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Report + Sync,
    mut should_continue: impl FnMut(u64, Report) -> bool,
) {
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        let spawn = |job| {
            let (sender, receiver) = mpsc::sync_channel(LOOKAHEAD);
            let (mut own, run) = (seeds.clone().skip(job).step_by(jobs), &run);
            // A thread stops when its receiver is dropped.
            scope.spawn(move || own.all(|seed| sender.send(run(seed)).is_ok()));
            receiver
        };
        let receivers: Vec<_> = (0..jobs).map(spawn).collect();
        let reports = receivers.iter().cycle().map_while(|it| it.recv().ok());
        (seeds.zip(reports)).all(|(seed, report)| should_continue(seed, report));
    });
}
