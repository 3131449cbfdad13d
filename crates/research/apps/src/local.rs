//! Runs an application inside one process, for tests. Each station is a thread, but uses the same
//! code and protocol as a separate process.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use plurix::{Cluster, Options, Station};

use crate::app::{App, AppError, Progress, Report};
use crate::command::register_all;

/// Interval at which the coordinator polls for progress.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs `app` to completion on a new local cluster with `stations` worker stations.
pub fn run_local(app: &mut dyn App, stations: usize) -> Result<Report, AppError> {
    let mut cluster = Cluster::local(stations)?;
    let mut options = Options::default();
    options.observer = true;
    let mut coordinator = Station::join(cluster.address(), options)?;
    app.setup(&mut coordinator)?;
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        let mut workers = Vec::new();
        for station in cluster.stations() {
            register_all(station);
            workers.push(scope.spawn(|| station.serve(|_| Ok(done.load(Ordering::Relaxed)))));
        }
        let outcome = loop {
            match app.progress(&mut coordinator) {
                Ok(progress) if !progress.is_finished() => {}
                result => break result,
            }
            // All workers have exited, so stop waiting. Joining them below returns their error.
            if workers.iter().all(|worker| worker.is_finished()) {
                break Ok(Progress::default());
            }
            thread::sleep(POLL_INTERVAL);
        };
        done.store(true, Ordering::Relaxed);
        for worker in workers {
            let result = worker.join();
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        }
        outcome.map(drop)
    })?;
    app.finish(&mut coordinator)
}
