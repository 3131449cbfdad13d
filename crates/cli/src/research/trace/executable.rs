//! Records an unmodified multithreaded program, by running it with one station for each worker.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};
use std::{env, fs, io};

use anyhow::{Result, ensure};
use plurix::team::Event;
use plurix_companion::{RECORDING_VARIABLE, Record};
use plurix_trace::{PAGE_BYTES, Recorded, Trace};
use rustix::fs::{FileType, SeekFrom, fstat, seek, tell};
use serde_json::Value;
use signal_hook::consts::SIGINT;

use crate::research::runner::{Interrupted, Runner, program_output};
use crate::{EXIT_INTERRUPTED, output};

/// The resolution of [`children_cpu_time`].
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Runs the command line `program` twice: natively, and then recorded. Returns the recording, and
/// the standard output of the second run. Fails with [`Interrupted`] after a signal.
pub(super) fn record(program: &[OsString], workers: u16) -> Result<(Recorded, Vec<u8>)> {
    let runner = Runner::start()?;
    let directory = plurix::TemporaryDir::new()?;
    let records = directory.path().join("records");
    let input = tell(io::stdin());
    fs::create_dir(&records)?;
    if FileType::from_raw_mode(fstat(io::stdin())?.st_mode).is_fifo() {
        output::eprint_line("warning: the program runs twice, but can read its pipe only once");
    }
    let mut native = Command::new(&program[0]);
    native.args(&program[1..]);
    native.stdout(Stdio::null()).stderr(Stdio::null());
    let (untraced_time, _) = run(&runner, native, workers)?;
    let cpu_time = children_cpu_time()?.max(untraced_time.min(CLOCK_TICK));
    // Only a file can be read again.
    let _ = input.and_then(|it| seek(io::stdin(), SeekFrom::Start(it)));
    let mut recorded = runner.plurix();
    recorded.args(["run", "--quiet", "--json", "--always-distribute"]);
    recorded.arg("--checkpoint-interval=1000h");
    recorded.arg(format!("--stations={workers}"));
    recorded.arg("--dir").arg(directory.path().join("job"));
    recorded.arg("--").args(program).stdout(Stdio::piped());
    recorded.env(RECORDING_VARIABLE, &records);
    let (traced_time, summary) = run(&runner, recorded, workers)?;
    let summary: Value = serde_json::from_slice(&summary)?;
    ensure!(
        summary["failures"][0].is_null(),
        "a process of Plurix has failed, so the trace would repeat accesses; record it again"
    );
    let nodes = (0..workers.into()).map(|it| Record::read_all(&records, it));
    let trace = merge(&nodes.collect::<io::Result<Vec<_>>>()?, cpu_time);
    ensure!(
        trace.workers.len() > 1,
        "the program has not run several threads on separate stations; it may have only one \
         thread, need a larger input, or have been kept on one station with a warning"
    );
    let recorded = Recorded {
        trace,
        untraced_time,
        traced_time,
        is_complete: !Record::has_gap(&records),
    };
    Ok((recorded, program_output(&summary)?))
}

/// Returns how long `command` takes, and its output if that is piped.
fn run(runner: &Runner, mut command: Command, workers: u16) -> Result<(Duration, Vec<u8>)> {
    let threads = env::var_os("OMP_NUM_THREADS").unwrap_or_else(|| workers.to_string().into());
    let start = Instant::now();
    let Output { status, stdout, .. } = runner.wait(command.env("OMP_NUM_THREADS", threads))?;
    if status.signal() == Some(SIGINT) || status.code() == Some(EXIT_INTERRUPTED.into()) {
        return Err(Interrupted.into());
    }
    ensure!(
        status.success(),
        "the program failed ({status}); no trace was recorded"
    );
    Ok((start.elapsed(), stdout))
}

/// Returns the user time of the children that have exited.
fn children_cpu_time() -> Result<Duration> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    // `cutime` is field 16. The second field is a name in parentheses, which may contain spaces.
    let after_name = stat.rsplit(')').next().unwrap_or_default();
    let field = after_name.split_whitespace().nth(13);
    let ticks: u32 = field.unwrap_or_default().parse()?;
    Ok(Duration::from_secs(ticks.into()) / rustix::param::clock_ticks_per_second() as u32)
}

/// Combines the records of the nodes that have run threads. The accessed pages become one region,
/// in the order of their addresses. Faults inflate the compute times, so their sum is scaled to
/// `cpu_time`.
fn merge(nodes: &[Vec<Record>], cpu_time: Duration) -> Trace {
    let mut pages = BTreeSet::new();
    let mut phases = BTreeSet::new();
    let mut total = 0;
    for records in nodes {
        let mut phase = 0;
        for record in records {
            match *record {
                Record::Phase(next) => phase = phase.max(next),
                Record::Compute(time) => total += time,
                Record::Read(page) | Record::Write(page) => {
                    pages.insert(page);
                    phases.insert(phase);
                }
            }
        }
    }
    let offsets = BTreeMap::from_iter(pages.into_iter().zip((0..).step_by(PAGE_BYTES)));
    let phases = Vec::from_iter(phases);
    let scale = cpu_time.as_micros() as f64 / total.max(1) as f64;
    let convert = |records: &Vec<Record>| to_events(records, &offsets, &phases, scale);
    let has_accesses =
        |records: &&Vec<Record>| records.iter().any(|it| matches!(it, Record::Read(_)));
    Trace {
        bytes: offsets.len() as u64 * PAGE_BYTES as u64,
        is_page_granular: true,
        workers: nodes.iter().filter(has_accesses).map(convert).collect(),
    }
}

/// Converts the `records` of one node. `offsets` maps each page to its offset in the trace's
/// region, `phases` are those in which any node has accessed a page, and compute times are
/// multiplied by `scale`.
fn to_events(
    records: &[Record],
    offsets: &BTreeMap<u64, u64>,
    phases: &[u64],
    scale: f64,
) -> Vec<Event> {
    let mut events = Vec::new();
    let mut ended = 0;
    let mut seen = BTreeSet::new();
    // The last record ends all remaining phases.
    for record in records.iter().chain([&Record::Phase(u64::MAX)]) {
        let event = match *record {
            Record::Phase(next) => {
                while phases.get(ended).is_some_and(|it| *it < next) {
                    events.push(Event::EndPhase);
                    seen.clear();
                    ended += 1;
                }
                continue;
            }
            Record::Compute(time) if time > 0 && ended < phases.len() => {
                Event::Compute((time as f64 * scale) as u64)
            }
            // A page that another node takes away is reported again.
            Record::Read(page) if seen.insert((page, false)) => {
                Event::Read(offsets[&page], PAGE_BYTES as u64)
            }
            Record::Write(page) if seen.insert((page, true)) => {
                Event::Write(offsets[&page], PAGE_BYTES as u64)
            }
            _ => continue,
        };
        push_merged(&mut events, event);
    }
    events
}

/// Appends `event`, or extends the last event if that is the same kind of access and adjacent.
fn push_merged(events: &mut Vec<Event>, event: Event) {
    match (events.last_mut(), event) {
        (Some(Event::Read(start, bytes)), Event::Read(next, length))
        | (Some(Event::Write(start, bytes)), Event::Write(next, length))
            if *start + *bytes == next =>
        {
            *bytes += length
        }
        _ => events.push(event),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phases_are_aligned_and_pages_are_compacted() {
        use Record::{Compute, Phase, Read, Write};
        let low = 0x5000;
        let high = 0x9000;
        let nodes = [
            vec![
                Read(low),
                Read(high),
                Read(low),
                Phase(7),
                Write(high),
                Compute(30),
            ],
            vec![Phase(3), Phase(7), Read(high), Compute(10), Phase(8)],
            vec![Compute(0)],
        ];
        let trace = merge(&nodes, Duration::from_micros(20));
        use Event::EndPhase;
        let read = Event::Read;
        let write = Event::Write;
        let compute = Event::Compute;
        let first = [
            read(0, 8192),
            EndPhase,
            write(4096, 4096),
            compute(15),
            EndPhase,
        ];
        let second = [EndPhase, read(4096, 4096), compute(5), EndPhase];
        assert_eq!(trace.workers, [&first[..], &second]);
    }
}
