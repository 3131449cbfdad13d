//! One of two stations of a team is killed, and another process started in its place; the team goes on
//! from its recovery line, whose pages are fetched as they are touched.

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

/// Rounds are long, so a few will do.
const MAX_ROUNDS: usize = 21;
/// The barrier behind the first phase is a cut; the second phase does not end.
const INTERVAL: Duration = Duration::from_millis(1);
/// What each worker reads of the line, at most.
const READ_BYTES: usize = 64 << 20;
/// How often workers meet while they wait for a death.
const BARRIER_INTERVAL: Duration = Duration::from_millis(1);
/// The team computes for so long before a station dies.
const SETTLE_TIME: Duration = Duration::from_millis(200);

/// Has one line taken; whenever it goes on from there, it says so, reads some pages, and computes until a
/// station dies.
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
    // A station that dies shall have all of its memory.
    touch_pages(rest);
    drop(bytes);
    print_value("whole", monotonic_ns());
    loop {
        // Not behind a phase, so that there is no other line.
        if let Err(error) = worker.barrier() {
            print_value("noticed", monotonic_ns());
            return Err(error);
        }
        std::thread::sleep(BARRIER_INTERVAL);
    }
}

/// Loads a byte of each page, one after the other: a compiler that is free to may load several at once, in
/// an order in which nothing is asked for ahead.
fn touch_pages(bytes: &[u8]) {
    for page in bytes.chunks(PAGE_BYTES) {
        black_box(page[0]);
    }
}

/// What is read first of so many pages.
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
        read_value(station, "whole")?;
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
        // The older one, so that each rank dies as often.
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

/// When what happened, in milliseconds since the kill.
#[derive(Debug, Default)]
struct Recovery {
    /// The victim was gone.
    exited: f64,
    /// The survivor's worker knew.
    detected: f64,
    /// The successor's main function,
    started: f64,
    /// and when it was a member of the cluster.
    joined: f64,
    /// All workers were in a phase,
    resumed: f64,
    /// and had read their part.
    read: f64,
    /// What as many bytes took through a raw socket.
    transfer_ms: f64,
}

impl Recovery {
    /// Kills one station of a team and starts another one; returns those that live then, the older first.
    fn measure(
        victim: Process,
        start: impl FnOnce() -> Result<Process>,
        mut survivor: Process,
    ) -> Result<(Self, [Process; 2])> {
        let killed = monotonic_ns();
        victim.kill()?;
        let exited = monotonic_ns();
        let mut replacement = start()?;
        let started = read_value(&mut replacement, "began")?;
        let joined = read_value(&mut replacement, "joined")?;
        let detected = read_value(&mut survivor, "noticed")?;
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
        all("whole")?;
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
        format!("from the kill of a station until all workers compute again, {heap}, two stations");
    let note = format!(
        "{} deaths; after the kill the station was gone at {} ms, the other one knew at {}, the new process \
         began at {}, had joined at {}; each had read {mib} MiB at {}",
        recoveries.len(),
        format_median(all(|recovery| recovery.exited)),
        format_median(all(|recovery| recovery.detected)),
        format_median(all(|recovery| recovery.started)),
        format_median(all(|recovery| recovery.joined)),
        format_median(all(|recovery| recovery.read)),
    );
    let resumed = all(|recovery| recovery.resumed).collect();
    let measurement = Measurement::new("lines-death", description, "ms", resumed);
    let measurement = measurement.target(Target::ValueAtMost(100.0)).note(note);
    let description =
        format!("both workers read {mib} MiB each, page by page, of which nothing is there yet");
    let (baseline, reading) = (
        "as many bytes through one raw Unix socket",
        reading.collect::<Vec<_>>(),
    );
    vec![
        measurement,
        Measurement::with_baseline("lines-death-read", description, "MB/s", baseline, &reading),
    ]
}
