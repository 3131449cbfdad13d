//! Helpers that the library's unit tests and integration tests share.

#![allow(dead_code, unused_imports, unused_macros, reason = "no test uses all")]

use plurix::task::{Done, Task, TaskContext};
use plurix::{Cluster, ClusterOptions, ErrorKind, Plain, Ptr, Result, Station, Transaction, Usage};

/// Asserts that a result is an error whose [`ErrorKind`] matches the pattern.
macro_rules! assert_error {
    ($result:expr, $($pattern:tt)+) => {{
        let error = $result.map(|_| ()).unwrap_err();
        assert!(matches!(error.kind(), $($pattern)+), "{error}");
    }};
}
pub(crate) use assert_error;

/// Starts a cluster with `N` stations. The tuple order drops the stations before the cluster.
pub(crate) fn stations<const N: usize>() -> ([Station; N], Cluster) {
    stations_with(|_| ())
}

/// Like [`stations`], with the options that `configure` sets.
pub(crate) fn stations_with<const N: usize>(
    configure: impl FnOnce(&mut ClusterOptions),
) -> ([Station; N], Cluster) {
    let mut options = ClusterOptions::new(0);
    configure(&mut options);
    let cluster = Cluster::start(options).unwrap();
    ([(); N].map(|()| cluster.join().unwrap()), cluster)
}

/// Like [`stations`], with a heap of `heap_bytes` on emulated memory.
pub(crate) fn small_stations<const N: usize>(heap_bytes: u64) -> ([Station; N], Cluster) {
    stations_with(|options| {
        options.server.heap_bytes = Some(heap_bytes);
        options.server.segment_bytes = 64 << 20;
        options.station.emulated_memory = true;
    })
}

/// Runs `body` concurrently for each station and its index, after the station has caught up.
pub(crate) fn in_parallel<R: Send>(
    stations: &mut [Station],
    body: impl Fn(u64, &mut Station) -> R + Sync,
) -> Vec<R> {
    let body = &body;
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, station) in (0..).zip(stations) {
            station.latest().unwrap();
            threads.push(scope.spawn(move || body(index, station)));
        }
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// Runs a transaction and panics if it fails.
pub(crate) fn run<R>(
    station: &mut Station,
    body: impl FnMut(&mut Transaction<'_>) -> Result<R>,
) -> R {
    station.transaction(body).unwrap()
}

/// Like [`run`], after all earlier commits of any station.
pub(crate) fn run_latest<R>(
    station: &mut Station,
    body: impl FnMut(&mut Transaction<'_>) -> Result<R>,
) -> R {
    station.latest().unwrap();
    run(station, body)
}

/// Runs `body` in a transaction that then aborts, and returns the value of `body`.
pub(crate) fn run_and_abort<R>(
    station: &mut Station,
    mut body: impl FnMut(&mut Transaction<'_>) -> Result<R>,
) -> R {
    let mut value = None;
    let aborted = station.transaction(|tx| {
        value = Some(body(tx)?);
        Err::<(), _>(tx.abort("intentional abort"))
    });
    assert_error!(aborted, ErrorKind::Aborted(_));
    value.unwrap()
}

/// Returns the value at `ptr` after all earlier commits of any station.
pub(crate) fn read<T: Plain>(station: &mut Station, ptr: Ptr<T>) -> T {
    run_latest(station, |tx| tx.get(ptr).copied())
}

pub(crate) fn increment(tx: &mut Transaction<'_>, counter: Ptr<u64>) -> Result<u64> {
    let counter = tx.get_mut(counter)?;
    *counter += 1;
    Ok(*counter)
}

/// Returns the first word of the given cache line, in a heap range that is unused unless the test
/// allocates.
pub(crate) const fn word(cache_line: u64) -> Ptr<u64> {
    Ptr::at((1 << 34) + cache_line * 64)
}

/// Checks the heap after all earlier commits of any station, and returns its usage.
pub(crate) fn check_heap(station: &mut Station) -> Usage {
    station.latest().unwrap();
    station.check_heap().unwrap().usage
}

/// Asserts that the heap is consistent and has no live allocations.
pub(crate) fn assert_no_leak(station: &mut Station) {
    let usage = check_heap(station);
    assert_eq!((usage.blocks, usage.allocated_bytes), (0, 0));
    assert_eq!(usage.free_pages, usage.program_pages);
}

/// Advances a linear congruential generator (Knuth's MMIX) and returns its new state.
pub(crate) fn next_random(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005);
    *state = state.wrapping_add(1_442_695_040_888_963_407);
    *state
}

/// A task that always fails.
pub(crate) struct Fail;

impl Task for Fail {
    const NAME: &'static str = "fail";
    type Argument = u64;
    type Output = u64;

    fn run(context: TaskContext<'_, Self>, _: u64) -> Result<Done<Self>> {
        context.complete(|tx| Err(tx.abort("intentional failure")))
    }
}
