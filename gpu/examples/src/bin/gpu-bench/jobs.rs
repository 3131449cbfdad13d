//! The two jobs that measure a workload. Each wraps its program, and prints figures in seconds or
//! bytes.

use std::fmt::Debug;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use plurix::team::{Phase, Program, Worker, launch};
use plurix_gpu::{Gpu, Statistics};
use plurix_gpu_examples::wrapper::{Wrapped, Wrapper};
use rustix::process::{Signal, getpid, kill_process};

use crate::baseline::Baseline;

/// Number of phases whose speed is measured.
const PHASES: usize = 60;
/// The file in which the killed process leaves the time of the kill and its figures.
const KILL_FILE: &str = "killed";

/// Takes measurements between two phases. It gets the start and the end of the previous
/// phase, and returns the job's output when the measurement is complete.
type Probe = Box<dyn FnMut([Instant; 2], Statistics) -> Result<Option<String>> + Send>;

/// A probe, with the start and the end of the previous phase.
struct Probed(Mutex<(Probe, Option<[Instant; 2]>)>);

impl<P: Program> Wrapper<P> for Probed {
    type Output = String;

    fn phase(
        &self,
        program: &P,
        worker: &mut Worker<'_>,
        data: &P::Data,
        phase: u64,
    ) -> plurix::Result<Phase<String>> {
        let (probe, previous) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let statistics = Gpu::of(worker)?.statistics();
        let polled = previous.map_or(Ok(None), |times| probe(times, statistics));
        if let Some(output) = polled.map_err(|error| worker.abort(error))? {
            return Ok(Phase::Done(output));
        }
        let start = Instant::now();
        program.phase(worker, data, phase)?;
        *previous = Some([start, Instant::now()]);
        Ok(Phase::Continue)
    }
}

fn run(program: impl Program + Debug + Send + 'static, probe: Probe) -> Result<()> {
    let done = launch(Wrapped(program, Probed(Mutex::new((probe, None)))))?;
    println!("{}", done.output);
    Ok(())
}

pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Alternates between phases and steps of the baseline, so that both see the same load. Prints the
/// relative speed, and the baseline's times for a step, for its start with a first step, and for a
/// read-back.
pub(crate) fn speed<B: Baseline + 'static>(
    program: impl Program + Debug + Send + 'static,
    create_baseline: impl FnOnce() -> Result<B>,
) -> Result<()> {
    let start = Instant::now();
    let mut baseline = create_baseline()?;
    baseline.step()?;
    let startup = start.elapsed().as_secs_f64();
    // The time of each phase, and of the step of the baseline that followed it.
    let mut times = Vec::new();
    let probe = move |[phase_start, _]: [Instant; 2], _| {
        let start = Instant::now();
        baseline.step()?;
        times.push([start - phase_start, start.elapsed()].map(|it| it.as_secs_f64()));
        if times.len() < PHASES {
            return Ok(None);
        }
        let mut copies = [0.0; 5];
        for copy in &mut copies {
            *copy = baseline.copy_time()?.unwrap_or_default().as_secs_f64();
        }
        let speed = median(times.iter().map(|[phase, step]| step / phase));
        let step = times.iter().map(|[_, step]| step).sum::<f64>() / PHASES as f64;
        Ok(Some(format!("{speed} {step} {startup} {}", median(copies))))
    };
    run(program, Box::new(probe))
}

/// Measures `cycle` checkpoints after the first two, and kills the process half a cycle later.
/// Prints the mean time of a phase, the mean pause, read-back time and size of a checkpoint, and
/// the time from the kill until a phase has finished.
pub(crate) fn recovery(program: impl Program + Debug + Send + 'static, cycle: usize) -> Result<()> {
    if let Ok(text) = fs::read_to_string(KILL_FILE) {
        return run(program, Box::new(move |_, now| after_recovery(&text, &now)));
    }
    let (mut phases, mut samples) = (0, Vec::new());
    let probe = move |[_, end]: [Instant; 2], statistics: Statistics| {
        phases += 1;
        if statistics.saves > samples.len() as u64 {
            samples.push(Sample {
                time: Instant::now(),
                pause: end.elapsed(),
                phases,
                statistics,
            });
        }
        if samples.len() > 1 + cycle + cycle / 2 {
            let (means, now) = (means(&samples[1..=cycle + 1]), UNIX_EPOCH.elapsed()?);
            fs::write(KILL_FILE, format!("{means} {}", now.as_secs_f64()))?;
            kill_process(getpid(), Signal::KILL)?;
        }
        Ok(None)
    };
    run(program, Box::new(probe))
}

/// The state of the worker when it continues after a checkpoint barrier.
struct Sample {
    time: Instant,
    pause: Duration,
    phases: u32,
    statistics: Statistics,
}

/// Formats the mean figures of the checkpoints that follow the first sample.
fn means(samples: &[Sample]) -> String {
    let count = samples.len() - 1;
    let (first, last, count) = (&samples[0], &samples[count], count as f64);
    let phase = ((last.time - first.time) / (last.phases - first.phases)).as_secs_f64();
    let pauses: Duration = samples[1..].iter().map(|it| it.pause).sum();
    let read_backs = last.statistics.read_back_time - first.statistics.read_back_time;
    let [pause, read_back] = [pauses, read_backs].map(|it| it.as_secs_f64() / count);
    let bytes = (last.statistics.stored_bytes - first.statistics.stored_bytes) as f64 / count;
    format!("{phase} {pause} {read_back} {bytes}")
}

/// Replaces the time of the kill in `text`, the contents of [`KILL_FILE`], by the time since then.
fn after_recovery(text: &str, statistics: &Statistics) -> Result<Option<String>> {
    let has_resumed = statistics.restored_bytes > 0;
    ensure!(has_resumed, "the job did not resume from a checkpoint");
    let (figures, killed) = text.rsplit_once(' ').context("invalid kill file")?;
    let recovery = UNIX_EPOCH.elapsed()?.as_secs_f64() - killed.parse::<f64>()?;
    Ok(Some(format!("{figures} {recovery}")))
}
