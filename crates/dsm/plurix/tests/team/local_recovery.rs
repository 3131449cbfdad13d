//! Tests of local recovery: a survivor reads from the checkpoint only the pages that it has
//! changed.

use std::sync::atomic::{AtomicBool, Ordering};

use plurix::team::{Consistency, Mechanism, Phase, Setup, TeamOptions};
use plurix::{CheckpointStrategy, Cluster, Interrupt};

use super::{UNSET_FLAG, every_phase, program, run_with_replacement};

const PAGE: usize = 512;
/// Number of pages per worker.
const PAGES: usize = 512;
const FAILURE_PHASE: u64 = 2;

/// Worker 0 survives. It changes one page before it learns of the failure and another afterwards,
/// and both must be rolled back.
#[test]
fn survivor_keeps_exactly_its_unchanged_pages() {
    for (model, mechanism) in [
        (Consistency::Weak, None),
        (Consistency::Weak, Some(Mechanism::Mprotect)),
        (Consistency::Sequential, None),
    ] {
        let (cluster, has_failed) = (Cluster::local(0).unwrap(), &AtomicBool::new(false));
        let mut options = TeamOptions::new("local").stations(2);
        options.checkpoints = Some(every_phase(CheckpointStrategy::Blocking));
        (options.consistency, options.mechanism) = (Some(model), mechanism);
        let setup = |setup: &mut Setup<'_, '_>| setup.region::<u64>(2 * PAGES * PAGE);
        let program = |interrupt: Interrupt| {
            program(setup, move |worker, data, phase| {
                let (index, own) = (worker.index(), worker.chunk(2 * PAGES * PAGE));
                if phase == 0 {
                    worker.write(data, own.clone())?.fill(1);
                } else if phase == FAILURE_PHASE {
                    let is_first_attempt = !has_failed.load(Ordering::Acquire);
                    worker.write(data, own.start..own.start + 1)?[0] += 1;
                    worker.barrier()?;
                    let late = own.start + PAGES / 2 * PAGE;
                    let mut failure = Ok(());
                    if is_first_attempt && index == 1 {
                        has_failed.store(true, Ordering::Release);
                        interrupt.interrupt();
                    }
                    if is_first_attempt {
                        failure = worker.wait_flag(UNSET_FLAG, 1);
                    }
                    worker.write(data, late..late + 1)?[0] += 1;
                    failure?;
                } else if phase > FAILURE_PHASE {
                    return Ok(Phase::Done(worker.read(data, own)?.iter().sum::<u64>()));
                }
                Ok(Phase::Continue)
            })
        };
        let reports = run_with_replacement(&cluster, &options, program);
        for report in &reports {
            assert_eq!(report.outputs, [(PAGES * PAGE) as u64 + 2], "{model}");
            assert_eq!(report.first_phase, FAILURE_PHASE, "{model}");
        }
        let retained: u64 = reports.iter().map(|report| report.retained_pages).sum();
        let expected = PAGES as u64 / 2..PAGES as u64 - 1;
        assert!(expected.contains(&retained), "{model}: {retained}");
    }
}
