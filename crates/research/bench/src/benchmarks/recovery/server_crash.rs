//! Recovery from a page server crash. The server is killed long after its last
//! checkpoint while two stations commit. A new server starts immediately and replays the WAL.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;

use anyhow::Result;
use plurix_wire::CheckpointStrategy;

use super::{STOP, commit_across_failures, wait_for_commits};
use crate::benchmarks::bank_workload::Bank;
use crate::benchmarks::checkpoint;
use crate::measurement::{Measurement, Target, format_median};
use crate::process::{CheckpointConfig, Server};
use crate::server_events::ReadyEvent;
use crate::timing::{Plan, monotonic_ns, ms_between};

const STATIONS: u64 = 2;
/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 7;
/// Commits between the checkpoint and the first crash, per heap page (1 M for 1 GiB).
const COMMITS_PER_PAGE: u64 = 4;

const CONFIG: CheckpointConfig = CheckpointConfig::on_shutdown(CheckpointStrategy::NonBlocking);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    checkpoint::create_checkpointed_heap(directory.path(), plan, CONFIG)?;
    let server = Server::start(directory.path(), CONFIG)?;
    let mut stations = Vec::new();
    for _ in 0..STATIONS {
        stations.push(server.join()?);
    }
    // The number of transfers started before the first crash, and that of crashes so far.
    let (started, crashes) = (AtomicU64::new(0), AtomicU64::new(0));
    let failovers = thread::scope(|scope| {
        let mut first_commits = Vec::new();
        for (seed, station) in (0..).zip(&mut stations) {
            let (sender, receiver) = channel();
            first_commits.push(receiver);
            let mut bank = Bank::new(plan.heap_pages, seed);
            let (started, crashes) = (&started, &crashes);
            scope.spawn(move || {
                while started.fetch_add(1, Ordering::Relaxed) < plan.heap_pages * COMMITS_PER_PAGE {
                    bank.transfer(station)?;
                }
                // Signal that the initial transfers are done. Ignore a send error, which only
                // occurs if the benchmark has already failed.
                let _ = sender.send(monotonic_ns());
                commit_across_failures(crashes, &sender, || bank.transfer(station))
            });
        }
        let failovers = crash_and_restart(directory.path(), server, &crashes, &first_commits, plan);
        // Stop the worker threads even if `crash_and_restart` failed, because the scope waits for
        // them.
        crashes.store(STOP, Ordering::Relaxed);
        failovers
    })?;
    Ok(vec![measurement(plan, &failovers)])
}

/// Timeline of one page server crash and restart.
struct Failover {
    killed_at_ns: u64,
    exited_at_ns: u64,
    ready: ReadyEvent,
    /// When all stations had committed again.
    committed_at_ns: u64,
}

/// Repeatedly kills and restarts the page server.
fn crash_and_restart(
    directory: &Path,
    mut server: Server,
    crashes: &AtomicU64,
    first_commits: &[Receiver<u64>],
    plan: &Plan,
) -> Result<Vec<Failover>> {
    wait_for_commits(first_commits)?;
    let mut failovers = Vec::new();
    for _ in 0..plan.pairs.min(MAX_ROUNDS) {
        let killed_at_ns = monotonic_ns();
        server.process.kill()?;
        let exited_at_ns = monotonic_ns();
        crashes.fetch_add(1, Ordering::Relaxed);
        server = Server::start(directory, CONFIG)?;
        failovers.push(Failover {
            killed_at_ns,
            exited_at_ns,
            ready: server.ready.clone(),
            committed_at_ns: wait_for_commits(first_commits)?,
        });
    }
    // Stop the workers before the server, or they would block in a commit and miss the stop signal.
    crashes.store(STOP, Ordering::Relaxed);
    first_commits.iter().flatten().for_each(drop);
    Ok(failovers)
}

fn measurement(plan: &Plan, failovers: &[Failover]) -> Measurement {
    let median_of = |value: fn(&Failover) -> f64| format_median(failovers.iter().map(value));
    let time = |failover: &Failover| ms_between(failover.killed_at_ns, failover.committed_at_ns);
    let times = failovers.iter().map(time);
    let description = format!(
        "from killing the page server until both stations commit again, {}, {} M WAL records \
         since the checkpoint",
        plan.heap_size_label(),
        median_of(|failover| failover.ready.records as f64 / 1e6),
    );
    let note = format!(
        "process exit {} ms, new process {} ms, index {} ms, replay {} ms, remaining startup \
         {} ms, until the commits {} ms",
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
    let measurement = Measurement::new("server-crash", description, "ms", times.collect());
    measurement.target(Target::ValueAtMost(1000.0)).note(note)
}
