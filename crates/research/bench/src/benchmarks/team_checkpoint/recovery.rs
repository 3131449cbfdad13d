//! Team recovery time. One of two stations is killed and replaced by a new process. The team
//! resumes from its checkpoint and fetches the pages on demand.

use std::hint::black_box;
use std::time::{Duration, Instant};

use anyhow::Result;
use plurix::team::{Phase, Worker};
use plurix_wire::PAGE_BYTES;

use super::{
    WorkerPages, Workload, print_value, read_value, spawn_station, spawn_team, start_server,
};
use crate::echo::EchoBaseline;
use crate::measurement::{Measurement, Target, format_median};
use crate::message_sizes::MessageSizes;
use crate::process::{Affinity, Process, Transport, WaitMode};
use crate::timing::{Plan, monotonic_ns, ms_between};

/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 21;
/// Checkpoint interval, short enough that a checkpoint follows the first phase. It is the only
/// checkpoint, because the second phase never ends.
const INTERVAL: Duration = Duration::from_millis(1);
/// Maximum amount of checkpoint data that each worker reads in the timed section.
const READ_BYTES: usize = 64 << 20;
/// Time between barriers while the workers wait for a failure.
const BARRIER_INTERVAL: Duration = Duration::from_millis(1);
/// Time that the team runs before a station is killed.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// Phase 0 fills the memory, which is then checkpointed. Phase 1 runs after every recovery: it
/// prints a timestamp, reads the pages, and loops until a station fails.
pub(super) fn phase(
    worker: &mut Worker<'_>,
    own: &WorkerPages,
    phase: u64,
) -> plurix::Result<Phase<()>> {
    if phase == 0 {
        own.fill(worker)?;
        return Ok(Phase::Continue);
    }
    print_value("phase", monotonic_ns());
    let bytes = worker.read(own.region, own.bytes())?;
    let (first, rest) = bytes.split_at(read_bytes(own.pages.len()));
    touch_pages(first);
    print_value("read", monotonic_ns());
    // Fetch the rest, so that the station has all of its pages when it is killed.
    touch_pages(rest);
    drop(bytes);
    print_value("cached", monotonic_ns());
    loop {
        // This barrier does not end the phase, so it triggers no further checkpoint.
        if let Err(error) = worker.barrier() {
            print_value("detected", monotonic_ns());
            return Err(error);
        }
        std::thread::sleep(BARRIER_INTERVAL);
    }
}

/// Loads one byte of each page in ascending order. `black_box` stops the compiler from reordering
/// the loads, which would defeat prefetching.
fn touch_pages(bytes: &[u8]) {
    for page in bytes.chunks(PAGE_BYTES) {
        black_box(page[0]);
    }
}

/// Returns the number of bytes that a worker with `pages` pages reads in the timed section.
fn read_bytes(pages: usize) -> usize {
    (pages * PAGE_BYTES).min(READ_BYTES)
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let mut server = start_server(directory.path())?;
    let (workload, pages) = (Workload::AwaitFailure, plan.heap_pages);
    let mut stations = spawn_team(&server, workload, pages, INTERVAL, 1)?;
    server.next_checkpoint()?;
    for station in &mut stations {
        read_value(station, "cached")?;
    }
    let read = read_bytes(pages as usize / 2);
    let sizes = MessageSizes {
        request: 1,
        reply: read,
    };
    let (transport, wait_mode) = (Transport::Unix, WaitMode::Blocking);
    let mut baseline =
        EchoBaseline::start(directory.path(), transport, wait_mode, sizes, Affinity::Any)?;
    let mut recoveries = Vec::new();
    for _ in 0..plan.pairs.min(MAX_ROUNDS) {
        std::thread::sleep(SETTLE_TIME);
        // Kill the older station, so that both ranks fail equally often.
        let [victim, survivor] = stations;
        let start = || spawn_station(&server, workload, pages, INTERVAL, 1);
        let (mut recovery, replacement) = Recovery::measure(victim, start, survivor)?;
        let transfer_start = Instant::now();
        baseline.client.round_trip()?;
        baseline.client.round_trip()?;
        recovery.transfer_ms = transfer_start.elapsed().as_secs_f64() * 1e3;
        recoveries.push(recovery);
        stations = replacement;
    }
    Ok(measurements(plan, read, &recoveries))
}

/// Timeline of one recovery, in milliseconds since the kill.
#[derive(Debug, Default)]
struct Recovery {
    /// The killed process has exited.
    exited: f64,
    /// The surviving worker has detected the failure.
    detected: f64,
    /// The replacement process has started.
    started: f64,
    /// The replacement has joined the cluster.
    joined: f64,
    /// All workers have resumed their phase.
    resumed: f64,
    /// All workers have read their pages.
    read: f64,
    /// Baseline: time to transfer the same number of bytes through a raw socket.
    transfer_ms: f64,
}

impl Recovery {
    /// Kills `victim` and spawns its replacement. Returns the timeline and the two running
    /// stations, the older one first.
    fn measure(
        victim: Process,
        start: impl FnOnce() -> Result<Process>,
        mut survivor: Process,
    ) -> Result<(Self, [Process; 2])> {
        let killed = monotonic_ns();
        victim.kill()?;
        let exited = monotonic_ns();
        let mut replacement = start()?;
        let started = read_value(&mut replacement, "started")?;
        let joined = read_value(&mut replacement, "joined")?;
        let detected = read_value(&mut survivor, "detected")?;
        let mut all = |name| -> Result<u64> {
            Ok(read_value(&mut survivor, name)?.max(read_value(&mut replacement, name)?))
        };
        let since = |time| ms_between(killed, time);
        let recovery = Self {
            exited: since(exited),
            detected: since(detected),
            started: since(started),
            joined: since(joined),
            resumed: since(all("phase")?),
            read: since(all("read")?),
            transfer_ms: 0.0,
        };
        all("cached")?;
        Ok((recovery, [survivor, replacement]))
    }
}

fn measurements(plan: &Plan, read: usize, recoveries: &[Recovery]) -> Vec<Measurement> {
    let all = |value: fn(&Recovery) -> f64| recoveries.iter().map(value);
    let rate = |ms: f64| 2.0 * read as f64 / 1e3 / ms;
    let reading = recoveries.iter().map(|recovery| {
        (
            rate(recovery.read - recovery.resumed),
            rate(recovery.transfer_ms),
        )
    });
    let (heap, mib) = (plan.heap_size_label(), read >> 20);
    let description =
        format!("from killing a station until all workers resume, {heap}, two stations");
    let note = format!(
        "{} kills; process exited after {} ms, failure detected after {}, replacement started \
         after {} and joined after {}; each worker had read {mib} MiB after {}",
        recoveries.len(),
        format_median(all(|recovery| recovery.exited)),
        format_median(all(|recovery| recovery.detected)),
        format_median(all(|recovery| recovery.started)),
        format_median(all(|recovery| recovery.joined)),
        format_median(all(|recovery| recovery.read)),
    );
    let resumed = all(|recovery| recovery.resumed).collect();
    let measurement = Measurement::new("team-recovery", description, "ms", resumed);
    let measurement = measurement.target(Target::ValueAtMost(100.0)).note(note);
    let description = format!("both workers read {mib} MiB of uncached pages sequentially");
    let (baseline, reading) = ("raw Unix socket, same size", reading.collect::<Vec<_>>());
    vec![
        measurement,
        Measurement::with_baseline(
            "team-recovery-read",
            description,
            "MB/s",
            baseline,
            &reading,
        ),
    ]
}
