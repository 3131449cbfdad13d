//! Team programs for the tests of job supervision. The first argument selects one.

#![allow(clippy::unwrap_used, reason = "this is a test")]

use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;

use plurix::Result;
use plurix::team::{self, Phase, Program, Region, Setup, Worker};

const SIDE: usize = 64;
const STEPS_PER_REPORT: u64 = 10;

/// `count FILE`: prints consecutive numbers until the file exists, and then `end`.
#[derive(Debug)]
struct Count(PathBuf);

impl Program for Count {
    type Data = Region<u64>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
        setup.region(1)
    }

    fn phase(&self, worker: &mut Worker<'_>, next: &Region<u64>, _: u64) -> Result<Phase<()>> {
        if worker.index() == 0 {
            let mut next = worker.write(*next, 0..1)?;
            println!("{}", next[0]);
            next[0] += 1;
        }
        sleep(Duration::from_millis(5));
        let stops = worker.broadcast(0, u8::from(self.0.exists()))?;
        Ok(if stops != 0 {
            Phase::Done(())
        } else {
            Phase::Continue
        })
    }
}

/// `fill KIB TEXT [MIB]`: checks that the first KiB of a new region (default 512 MiB) are zero,
/// fills them, and prints `filled` and the text.
#[derive(Debug)]
struct Fill(usize, usize);

impl Program for Fill {
    type Data = Region<u8>;
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u8>> {
        setup.region(self.1 << 20)
    }

    fn phase(&self, worker: &mut Worker<'_>, bytes: &Region<u8>, phase: u64) -> Result<Phase<()>> {
        if (phase, worker.index()) == (0, 0) {
            let mut bytes = worker.write(*bytes, 0..self.0 << 10)?;
            for byte in bytes.iter_mut().step_by(512) {
                assert_eq!(std::mem::replace(byte, 1), 0);
            }
            println!("filled");
        }
        // Leave time for checkpoints.
        sleep(Duration::from_millis(2));
        Ok(if phase == 10 {
            Phase::Done(())
        } else {
            Phase::Continue
        })
    }
}

/// `stencil DIR STEPS MILLISECONDS`: a five-point stencil whose duration the test controls, so that
/// a fault always hits a running job.
///
/// While `DIR/slow` exists, each step takes at least that many milliseconds. If `DIR/checkpointed`
/// exists in the first phase, the job fails, because it should have resumed from a checkpoint. It
/// deletes `DIR/starting` after that check.
#[derive(Debug)]
struct Stencil {
    dir: PathBuf,
    steps: u64,
    delay: Duration,
}

impl Program for Stencil {
    type Data = [Region<[f64; SIDE]>; 2];
    type Output = ();

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Self::Data> {
        Ok([setup.region(SIDE)?, setup.region(SIDE)?])
    }

    fn phase(&self, worker: &mut Worker<'_>, grids: &Self::Data, step: u64) -> Result<Phase<()>> {
        if (step, worker.index()) == (0, 0) {
            let is_repeated = self.dir.join("checkpointed").exists();
            assert!(!is_repeated, "started again although there is a checkpoint");
            let _ = std::fs::remove_file(self.dir.join("starting"));
        }
        let from = worker.read(grids[step as usize % 2], 0..SIDE)?;
        for i in worker.chunk(SIDE - 2).map(|i| i + 1) {
            let row = &mut worker.write(grids[1 - step as usize % 2], i..i + 1)?[0];
            row[0] = (100 + i) as f64;
            let (above, own, below) = (&from[i - 1], &from[i], &from[i + 1]);
            for j in 1..SIDE - 1 {
                row[j] = 0.25 * (above[j] + below[j] + own[j - 1] + own[j + 1]);
            }
        }
        if self.dir.join("slow").exists() {
            sleep(self.delay);
        }
        // The workers report in rotation, so a fenced worker has output to repeat.
        let reporter = (step / STEPS_PER_REPORT) as usize % worker.count();
        if step > 0 && step.is_multiple_of(STEPS_PER_REPORT) && reporter == worker.index() {
            println!("step {step}: {}", from.iter().flatten().sum::<f64>());
        }
        Ok(if step == self.steps {
            Phase::Done(())
        } else {
            Phase::Continue
        })
    }
}

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["count", stop] => team::launch(Count(stop.into())).map(|_| println!("end")),
        ["fill", kib, text, ref rest @ ..] => {
            let mib = rest.first().map_or(512, |it| it.parse().unwrap());
            team::launch(Fill(kib.parse().unwrap(), mib)).map(|_| println!("{text}"))
        }
        ["stencil", dir, steps, delay_ms] => team::launch(Stencil {
            dir: dir.into(),
            steps: steps.parse().unwrap(),
            delay: Duration::from_millis(delay_ms.parse().unwrap()),
        })
        .map(drop),
        _ => std::process::abort(),
    }
}
