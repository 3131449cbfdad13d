//! Runs the parts of a benchmark concurrently.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::Result;
use plurix::Station;

/// Calls `work` with each station and its index, on one thread per station. Returns the results in
/// the order of the stations.
pub(crate) fn on_each_station<T: Send>(
    stations: &mut [Station],
    work: impl Fn(&mut Station, u64) -> plurix::Result<T> + Sync,
) -> Result<Vec<T>> {
    thread::scope(|scope| {
        let work = &work;
        let spawn = |(station, index)| scope.spawn(move || work(station, index));
        let threads: Vec<_> = stations.iter_mut().zip(0..).map(spawn).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|it| Ok(it.expect("station thread panicked")?))
            .collect()
    })
}

/// The state of the foreground work of [`with_background`].
#[derive(Default)]
pub(crate) struct Foreground {
    is_done: AtomicBool,
}

impl Foreground {
    pub(crate) fn is_running(&self) -> bool {
        !self.is_done.load(Ordering::Acquire)
    }
}

/// Runs `foreground` on this thread and `background` on another, and returns both results.
/// `background` must return soon after the foreground work has ended.
pub(crate) fn with_background<F, B: Send>(
    foreground: impl FnOnce() -> Result<F>,
    background: impl FnOnce(&Foreground) -> Result<B> + Send,
) -> Result<(F, B)> {
    let state = Foreground::default();
    thread::scope(|scope| {
        let thread = scope.spawn(|| background(&state));
        let result = foreground();
        state.is_done.store(true, Ordering::Release);
        Ok((result?, thread.join().expect("background thread panicked")?))
    })
}
