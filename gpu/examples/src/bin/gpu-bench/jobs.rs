//! The two jobs that measure a workload. Each wraps its program, and prints figures in seconds or
//! bytes.

use std::fmt::{self, Debug};
use std::fs;
use std::sync::{Mutex, PoisonError};
use std::time::{Instant, UNIX_EPOCH};

use anyhow::{Result, ensure};
use plurix::team::{Phase, Program, Registry, Setup, Worker, launch};
use plurix_gpu::{Gpu, Statistics};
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

struct Probed<P, M>(P, Mutex<(M, Option<[Instant; 2]>)>);

impl<P: Debug, M> Debug for Probed<P, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl<P: Program, M: Probe> Program for Probed<P, M> {
    type Data = P::Data;
    type Output = String;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> plurix::Result<P::Data> {
        self.0.setup(setup)
    }

    fn restore(&self, worker: &Worker<'_>, data: &P::Data) -> plurix::Result<Registry> {
        self.0.restore(worker, data)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        data: &P::Data,
        phase: u64,
    ) -> plurix::Result<Phase<String>> {
        let (probe, previous) = &mut *self.1.lock().unwrap_or_else(PoisonError::into_inner);
        let polled = probe.poll(*previous, &Gpu::of(worker)?.statistics());
        if let Some(output) = polled.map_err(|error| worker.abort(error))? {
            return Ok(Phase::Done(output));
        }
        let start = Instant::now();
        self.0.phase(worker, data, phase)?;
        *previous = Some([start, Instant::now()]);
        Ok(Phase::Continue)
    }
}

fn run(program: impl Program + Debug + Send + 'static, probe: impl Probe) -> Result<()> {
    println!(
        "{}",
        launch(Probed(program, Mutex::new((probe, None))))?.output
    );
    Ok(())
}

fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Alternates between phases and steps of the baseline, so that both see the same load. Prints the
/// relative speed, and the baseline's times for its first step and for a read-back.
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
            ratios: Vec::new(),
        },
    )
}

struct Speed<B> {
    baseline: B,
    startup: f64,
    ratios: Vec<f64>,
}

impl<B: Baseline + 'static> Probe for Speed<B> {
    fn poll(&mut self, previous: Option<[Instant; 2]>, _: &Statistics) -> Result<Option<String>> {
        let Some([phase_start, _]) = previous else {
            return Ok(None);
        };
        let start = Instant::now();
        self.baseline.step()?;
        self.ratios
            .push(start.elapsed().div_duration_f64(start - phase_start));
        if self.ratios.len() < PHASES {
            return Ok(None);
        }
        let mut copies = [0.0; 5];
        for copy in &mut copies {
            *copy = self.baseline.copy_time()?.unwrap_or_default().as_secs_f64();
        }
        let (speed, copy) = (median(&mut self.ratios), median(&mut copies));
        Ok(Some(format!("{speed} {} {copy}", self.startup)))
    }
}

/// Measures `cycle` checkpoints after the first, and kills the process half a cycle later. Prints
/// the mean pause and size of a checkpoint, and the time from the kill until a phase has finished.
pub(crate) fn recovery(program: impl Program + Debug + Send + 'static, cycle: usize) -> Result<()> {
    match fs::read_to_string(KILL_FILE) {
        Ok(text) => run(program, Recovered(text)),
        Err(_) => run(
            program,
            Checkpoints {
                cycle,
                samples: Vec::new(),
            },
        ),
    }
}

struct Checkpoints {
    cycle: usize,
    /// The pause of each checkpoint, and the bytes stored up to its end.
    samples: Vec<(f64, u64)>,
}

impl Probe for Checkpoints {
    fn poll(
        &mut self,
        previous: Option<[Instant; 2]>,
        statistics: &Statistics,
    ) -> Result<Option<String>> {
        let (cycle, samples) = (self.cycle, &mut self.samples);
        if let Some([_, end]) = previous.filter(|_| statistics.saves > samples.len() as u64) {
            samples.push((end.elapsed().as_secs_f64(), statistics.stored_bytes));
        }
        if samples.len() > 1 + cycle + cycle / 2 {
            let pause = samples[1..=cycle].iter().map(|it| it.0).sum::<f64>() / cycle as f64;
            let bytes = (samples[cycle].1 - samples[0].1) / cycle as u64;
            let now = UNIX_EPOCH.elapsed()?.as_secs_f64();
            fs::write(KILL_FILE, format!("{pause} {bytes} {now}"))?;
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
