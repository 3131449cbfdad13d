//! Time for a full checkpoint of an idle team to reach the page server's heap, and then the disk.

use std::io::BufRead as _;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use plurix::team::{Phase, Worker};
use plurix_wire::PAGE_BYTES;

use super::{WorkerPages, Workload, print_value, read_value, spawn_team, start_server};
use crate::disk;
use crate::echo::EchoBaseline;
use crate::measurement::Measurement;
use crate::message_sizes::MessageSizes;
use crate::process::{Affinity, Transport, WaitMode};
use crate::timing::{Plan, monotonic_ns, ms_between};

/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 7;
/// Checkpoint interval, short enough that a checkpoint follows every phase.
const INTERVAL: Duration = Duration::from_millis(1);
/// Message size of the socket baseline.
const CHUNK_BYTES: usize = 1 << 20;
/// Time for the server to delete obsolete checkpoint files.
const CLEANUP_DELAY: Duration = Duration::from_millis(500);

/// Waits for a line on stdin and then changes all of the worker's pages. Finishes after
/// `checkpoints` repetitions.
pub(super) fn phase(
    checkpoints: u64,
    worker: &Worker<'_>,
    own: &WorkerPages,
    phase: u64,
) -> plurix::Result<Phase<()>> {
    // The first checkpoint is not measured.
    if phase == 0 {
        own.fill(worker)?;
        return Ok(Phase::Continue);
    }
    let input = std::io::stdin().lock().read_line(&mut String::new());
    input.map_err(|error| worker.abort(error))?;
    if phase > checkpoints {
        return Ok(Phase::Done(()));
    }
    own.touch(worker, phase as u8, |_| true)?;
    print_value("barrier", monotonic_ns());
    Ok(Phase::Continue)
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let mut server = start_server(directory.path())?;
    let rounds = plan.pairs.min(MAX_ROUNDS);
    let bytes = plan.heap_pages * PAGE_BYTES as u64;
    let mut stations = spawn_team(
        &server,
        Workload::Full,
        plan.heap_pages,
        INTERVAL,
        rounds as u64,
    )?;
    server.next_checkpoint()?;
    let sizes = MessageSizes {
        request: 1,
        reply: CHUNK_BYTES,
    };
    let (transport, wait_mode) = (Transport::Unix, WaitMode::Blocking);
    let mut baseline =
        EchoBaseline::start(directory.path(), transport, wait_mode, sizes, Affinity::Any)?;
    let (mut heap, mut disk) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        std::thread::sleep(CLEANUP_DELAY);
        stations.iter_mut().try_for_each(|it| it.send_line("go"))?;
        let barrier_times = stations
            .iter_mut()
            .map(|station| read_value(station, "barrier"));
        let barrier_times = barrier_times.collect::<Result<Vec<u64>>>()?;
        let barrier_at_ns = barrier_times
            .into_iter()
            .max()
            .context("the team has no stations")?;
        let checkpoint = server.next_checkpoint()?;
        let rate = |seconds: f64| bytes as f64 / 1e6 / seconds;
        std::thread::sleep(CLEANUP_DELAY);
        let started = Instant::now();
        for _ in 0..bytes / CHUNK_BYTES as u64 {
            baseline.client.round_trip()?;
        }
        let sent = rate(started.elapsed().as_secs_f64());
        let written = rate(disk::time_direct_write(directory.path(), checkpoint.bytes)?);
        // The page server starts a heap checkpoint as soon as it has received the team's
        // checkpoint.
        heap.push((
            rate(ms_between(barrier_at_ns, checkpoint.started_at_ns) / 1e3),
            sent,
        ));
        disk.push((
            rate(ms_between(barrier_at_ns, checkpoint.completed_at_ns) / 1e3),
            written,
        ));
    }
    // Signal both stations before waiting, because neither can finish without the other.
    stations.iter_mut().try_for_each(|it| it.send_line("end"))?;
    stations
        .into_iter()
        .try_for_each(|it| it.shutdown().map(drop))?;
    let measurement = |name, until, baseline, rounds: &[(f64, f64)]| {
        let description = format!(
            "from the barrier until a checkpoint of {} is {until}",
            plan.heap_size_label()
        );
        Measurement::with_baseline(name, description, "MB/s", baseline, rounds)
    };
    Ok(vec![
        measurement(
            "team-checkpoint-throughput-heap",
            "in the page server's heap, idle team",
            "raw Unix socket, 1 MiB messages, same size",
            &heap,
        ),
        measurement(
            "team-checkpoint-throughput-disk",
            "on disk",
            "O_DIRECT writes of 1 MiB + fdatasync, same size",
            &disk,
        ),
    ])
}
