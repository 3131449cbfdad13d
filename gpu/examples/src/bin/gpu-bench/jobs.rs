//! The two jobs that measure a workload. Each wraps its program, and prints figures in seconds or
//! bytes.

use std::fmt::Debug;
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Result, ensure};
use plurix::team::{Phase, Program, Worker, launch};
use plurix_gpu::{Gpu, Statistics};
use plurix_gpu_examples::wrapper::{Wrapped, Wrapper};
use rustix::process::{Signal, getpid, kill_process};

use crate::baseline::Baseline;

/// Number of phases whose speed is measured.
const PHASES: usize = 60;
/// The file in which the killed process leaves the time of the kill and its figures.
const KILL_FILE: &str = "killed";

/// Takes measurements between the phases of a program.
trait Probe: Send + 'static {
    /// Runs before each phase. `previous` has the start and the end of the previous phase. Returns
    /// the job's output when the measurement is complete.
    fn poll(
        &mut self,
        previous: Option<[Instant; 2]>,
        statistics: &Statistics,
    ) -> Result<Option<String>>;
}

/// A probe, with the start and the end of the previous phase.
struct Probed<M>(Mutex<(M, Option<[Instant; 2]>)>);

impl<P: Program, M: Probe> Wrapper<P> for Probed<M> {
    type Output = String;

    fn phase(
        &self,
        program: &P,
        worker: &mut Worker<'_>,
        data: &P::Data,
        phase: u64,
    ) -> plurix::Result<Phase<String>> {
        let (probe, previous) = &mut *self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let polled = probe.poll(*previous, &Gpu::of(worker)?.statistics());
        if let Some(output) = polled.map_err(|error| worker.abort(error))? {
            return Ok(Phase::Done(output));
        }
        let start = Instant::now();
        program.phase(worker, data, phase)?;
        *previous = Some([start, Instant::now()]);
        Ok(Phase::Continue)
    }
}

fn run(program: impl Program + Debug + Send + 'static, probe: impl Probe) -> Result<()> {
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
    run(
        program,
        Speed {
            baseline,
            startup,
            times: Vec::new(),
        },
    )
}

struct Speed<B> {
    baseline: B,
    startup: f64,
    /// The time of each phase, and of the step of the baseline that followed it.
    times: Vec<[f64; 2]>,
}

impl<B: Baseline + 'static> Probe for Speed<B> {
    fn poll(&mut self, previous: Option<[Instant; 2]>, _: &Statistics) -> Result<Option<String>> {
        let Some([phase_start, _]) = previous else {
            return Ok(None);
        };
        let start = Instant::now();
        self.baseline.step()?;
        let times = [start - phase_start, start.elapsed()];
        self.times.push(times.map(|it| it.as_secs_f64()));
        if self.times.len() < PHASES {
            return Ok(None);
        }
        let mut copies = [0.0; 5];
        for copy in &mut copies {
            *copy = self.baseline.copy_time()?.unwrap_or_default().as_secs_f64();
        }
        let speed = median(self.times.iter().map(|[phase, step]| step / phase));
        let step = self.times.iter().map(|[_, step]| step).sum::<f64>() / PHASES as f64;
        let (startup, copy) = (self.startup, median(copies));
        Ok(Some(format!("{speed} {step} {startup} {copy}")))
    }
}

/// Measures `cycle` checkpoints after the first two, and kills the process half a cycle later.
/// Prints the mean time of a phase, the mean pause, read-back time and size of a checkpoint, and
/// the time from the kill until a phase has finished.
pub(crate) fn recovery(program: impl Program + Debug + Send + 'static, cycle: usize) -> Result<()> {
    if let Ok(text) = fs::read_to_string(KILL_FILE) {
        return run(program, Recovered(text));
    }
    let probe = Checkpoints {
        cycle,
        phases: 0,
        samples: Vec::new(),
    };
    run(program, probe)
}

struct Checkpoints {
    cycle: usize,
    phases: u32,
    samples: Vec<Sample>,
}

/// The state of the worker when it continues after a checkpoint barrier.
struct Sample {
    time: Instant,
    pause: Duration,
    phases: u32,
    statistics: Statistics,
}

impl Checkpoints {
    fn figures(&self) -> String {
        let (samples, count) = (&self.samples[1..=self.cycle + 1], self.cycle as f64);
        let (first, last) = (&samples[0], &samples[self.cycle]);
        let phase = ((last.time - first.time) / (last.phases - first.phases)).as_secs_f64();
        let pauses: Duration = samples[1..].iter().map(|it| it.pause).sum();
        let read_backs = last.statistics.read_back_time - first.statistics.read_back_time;
        let [pause, read_back] = [pauses, read_backs].map(|it| it.as_secs_f64() / count);
        let bytes = (last.statistics.stored_bytes - first.statistics.stored_bytes) as f64 / count;
        format!("{phase} {pause} {read_back} {bytes}")
    }
}

impl Probe for Checkpoints {
    fn poll(
        &mut self,
        previous: Option<[Instant; 2]>,
        statistics: &Statistics,
    ) -> Result<Option<String>> {
        self.phases += 1;
        if let Some([_, end]) = previous.filter(|_| statistics.saves > self.samples.len() as u64) {
            self.samples.push(Sample {
                time: Instant::now(),
                pause: end.elapsed(),
                phases: self.phases,
                statistics: statistics.clone(),
            });
        }
        if self.samples.len() > 1 + self.cycle + self.cycle / 2 {
            let now = UNIX_EPOCH.elapsed()?.as_secs_f64();
            fs::write(KILL_FILE, format!("{} {now}", self.figures()))?;
            kill_process(getpid(), Signal::KILL)?;
        }
        Ok(None)
    }
}

/// Holds the contents of [`KILL_FILE`].
struct Recovered(String);

impl Probe for Recovered {
    fn poll(
        &mut self,
        previous: Option<[Instant; 2]>,
        statistics: &Statistics,
    ) -> Result<Option<String>> {
        let (Some(_), Some((figures, killed))) = (previous, self.0.rsplit_once(' ')) else {
            return Ok(None);
        };
        ensure!(
            statistics.restored_bytes > 0,
            "the job did not resume from a checkpoint"
        );
        let recovery = UNIX_EPOCH.elapsed()?.as_secs_f64() - killed.parse::<f64>()?;
        Ok(Some(format!("{figures} {recovery}")))
    }
}
