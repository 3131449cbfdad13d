//! The page server is killed while two stations commit, long after its newest checkpoint; another
//! one is started at once, and replays the log.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use anyhow::{Context, Result};
use plurix::{Options, Station};
use plurix_wire::CheckpointStrategy;

use crate::benchmarks::bank_workload::Bank;
use crate::benchmarks::checkpoint;
use crate::measurement::{Measurement, Target, format_median};
use crate::process::{CheckpointConfig, Server};
use crate::server_events::ReadyEvent;
use crate::timing::{Plan, monotonic_ns, ms_between};

const STATIONS: u64 = 2;
/// Rounds are long, so a few will do.
const MAX_ROUNDS: usize = 7;
/// Commits since the checkpoint, for each page of the heap: 1 M for 1 GiB.
const COMMITS_PER_PAGE: u64 = 4;
/// The stations end.
const STOP: u64 = u64::MAX;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let config = CheckpointConfig::on_shutdown(CheckpointStrategy::NonBlocking);
    checkpoint::create_checkpointed_heap(directory.path(), plan, config)?;
    let server = Server::start(directory.path(), config)?;
    let mut stations = Vec::new();
    for _ in 0..STATIONS {
        stations.push(Station::join(&server.address, Options::default())?);
    }
    let (started, crashes) = (AtomicU64::new(0), AtomicU64::new(0));
    let failovers = thread::scope(|scope| {
        let mut first_commits = Vec::new();
        for (seed, station) in (0..).zip(&mut stations) {
            let (sender, receiver) = channel();
            first_commits.push(receiver);
            let bank = Bank::new(plan.heap_pages, seed);
            let worker = Worker {
                bank,
                started: &started,
                commits: plan.heap_pages * COMMITS_PER_PAGE,
                crashes: &crashes,
                sender,
            };
            scope.spawn(move || worker.run(station));
        }
        let failovers = crash_and_restart(
            directory.path(),
            config,
            server,
            &crashes,
            &first_commits,
            plan,
        );
        // Also if it went wrong.
        crashes.store(STOP, Ordering::Relaxed);
        failovers
    })?;
    Ok(vec![measurement(plan, &failovers)])
}

/// Who makes transfers.
struct Worker<'a> {
    bank: Bank,
    /// Transfers of all that were begun before the first death.
    started: &'a AtomicU64,
    /// How many these are to be.
    commits: u64,
    /// How often the page server has died.
    crashes: &'a AtomicU64,
    sender: Sender<u64>,
}

impl Worker<'_> {
    /// Makes its share of the transfers and says so; then says, after each death, when the first
    /// transfer was committed that began after it.
    fn run(mut self, station: &mut Station) -> plurix::Result<()> {
        while self.started.fetch_add(1, Ordering::Relaxed) < self.commits {
            self.bank.transfer(station)?;
        }
        // Whoever waits for this is there, or has failed.
        let _ = self.sender.send(monotonic_ns());
        let mut seen = 0;
        loop {
            let crashes = self.crashes.load(Ordering::Relaxed);
            if crashes == STOP {
                return Ok(());
            }
            self.bank.transfer(station)?;
            if crashes != seen {
                seen = crashes;
                let _ = self.sender.send(monotonic_ns());
            }
        }
    }
}

/// One death of the page server.
struct Failover {
    killed_at_ns: u64,
    exited_at_ns: u64,
    ready: ReadyEvent,
    /// All stations had.
    committed_at_ns: u64,
}

/// Kills and replaces the page server again and again.
fn crash_and_restart(
    directory: &Path,
    config: CheckpointConfig,
    mut server: Server,
    crashes: &AtomicU64,
    first_commits: &[Receiver<u64>],
    plan: &Plan,
) -> Result<Vec<Failover>> {
    let wait_for_commits = || -> Result<u64> {
        let mut last = 0;
        for receiver in first_commits {
            last = last.max(receiver.recv().context("a station could not go on")?);
        }
        Ok(last)
    };
    wait_for_commits()?;
    let mut failovers = Vec::new();
    for _ in 0..plan.pairs.min(MAX_ROUNDS) {
        let killed_at_ns = monotonic_ns();
        server.process.kill()?;
        let exited_at_ns = monotonic_ns();
        crashes.fetch_add(1, Ordering::Relaxed);
        server = Server::start(directory, config)?;
        failovers.push(Failover {
            killed_at_ns,
            exited_at_ns,
            ready: server.ready.clone(),
            committed_at_ns: wait_for_commits()?,
        });
    }
    // The page server goes last: who commits to nobody does not notice the end.
    crashes.store(STOP, Ordering::Relaxed);
    first_commits
        .iter()
        .for_each(|receiver| while receiver.recv().is_ok() {});
    Ok(failovers)
}

fn measurement(plan: &Plan, failovers: &[Failover]) -> Measurement {
    let median_of = |value: fn(&Failover) -> f64| format_median(failovers.iter().map(value));
    let times = failovers
        .iter()
        .map(|failover| ms_between(failover.killed_at_ns, failover.committed_at_ns));
    let description = format!(
        "from the kill of the page server until both of two stations commit again, {}, {} M records since the \
         checkpoint",
        plan.heap_size_label(),
        median_of(|failover| failover.ready.records as f64 / 1e6),
    );
    let note = format!(
        "its end {} ms, its successor's process {} ms, index {} ms, replay {} ms, the rest of its opening {} ms, \
         from there to the commits {} ms",
        median_of(|failover| ms_between(failover.killed_at_ns, failover.exited_at_ns)),
        median_of(|failover| ms_between(failover.exited_at_ns, failover.ready.started_at_ns)),
        median_of(|failover| ms_between(0, failover.ready.load_ns)),
        median_of(|failover| ms_between(0, failover.ready.replay_ns)),
        median_of(|Failover { ready, .. }| {
            let read_ns = ready.load_ns + ready.replay_ns;
            ms_between(ready.started_at_ns + read_ns, ready.opened_at_ns)
        }),
        median_of(|failover| ms_between(failover.ready.opened_at_ns, failover.committed_at_ns)),
    );
    let measurement = Measurement::new("failover", description, "ms", times.collect());
    measurement.target(Target::ValueAtMost(1000.0)).note(note)
}
