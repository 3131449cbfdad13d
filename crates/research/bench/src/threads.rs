//! Runs several stations of this process concurrently.

use std::thread;

use plurix::Station;

/// Calls `work` with each station and its index, on one thread per station. Returns the results in
/// the order of the stations.
pub(crate) fn on_each_station<T: Send>(
    stations: &mut [Station],
    work: impl Fn(&mut Station, u64) -> plurix::Result<T> + Sync,
) -> plurix::Result<Vec<T>> {
    thread::scope(|scope| {
        let work = &work;
        let spawn = |(station, index)| scope.spawn(move || work(station, index));
        let threads: Vec<_> = stations.iter_mut().zip(0..).map(spawn).collect();
        let results = threads.into_iter().map(|thread| thread.join());
        results
            .map(|it| it.expect("station thread panicked"))
            .collect()
    })
}
