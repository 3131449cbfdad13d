//! Runs an example with one injected fault, for `crates/cli/tests/gpu.rs`.
//!
//! Up to the fault, each phase waits until a checkpoint is due, so a checkpoint precedes the next
//! one. The last worker fails at the end of a phase, when all devices are ahead of the checkpoint.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use clap::Parser;
use plurix::team::{Phase, Program, Worker, launch};
use plurix_gpu::Gpu;
use plurix_gpu_examples::heat::Heat;
use plurix_gpu_examples::render::{self, Render};
use plurix_gpu_examples::wrapper::{Wrapped, Wrapper};

const FAULT_PHASE: u64 = 3;

#[derive(Parser)]
struct Arguments {
    fault: Fault,
    /// The file that the victim creates when it injects the fault. It contains its process id, and
    /// the number of bytes that it has read back in the background.
    marker: PathBuf,
    #[command(subcommand)]
    example: Example,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum Fault {
    /// Wait until the test kills the process or its host.
    Stall,
    /// Destroy the device.
    Destroy,
}

#[derive(clap::Subcommand)]
enum Example {
    Heat(Heat),
    Render(render::Arguments),
}

struct Injector(Fault, PathBuf);

impl<P: Program> Wrapper<P> for Injector {
    type Output = P::Output;

    fn phase(
        &self,
        program: &P,
        worker: &mut Worker<'_>,
        data: &P::Data,
        phase: u64,
    ) -> plurix::Result<Phase<P::Output>> {
        let Self(fault, marker) = self;
        let has_failed = marker.exists();
        assert!(
            !has_failed || phase >= FAULT_PHASE,
            "rolled back to phase {phase}"
        );
        let outcome = program.phase(worker, data, phase)?;
        if has_failed {
            return Ok(outcome);
        }
        while worker.index() == 0 && !worker.checkpoint_due() {
            std::thread::sleep(Duration::from_millis(1));
        }
        worker.barrier()?;
        if phase == FAULT_PHASE && worker.index() == worker.count() - 1 {
            let deferred_bytes = Gpu::of(worker)?.statistics().deferred_bytes;
            let written = fs::write(marker, format!("{} {deferred_bytes}", std::process::id()));
            written.map_err(|error| worker.abort(error))?;
            match fault {
                Fault::Stall => loop {
                    std::thread::park();
                },
                Fault::Destroy => Gpu::of(worker)?.device().destroy(),
            }
        }
        Ok(outcome)
    }
}

fn main() -> anyhow::Result<()> {
    let Arguments {
        fault,
        marker,
        example,
    } = Arguments::parse();
    match example {
        Example::Heat(heat) => {
            let done = launch(Wrapped(heat, Injector(fault, marker)))?;
            done.program.0.write_output(&done)
        }
        Example::Render(args) => {
            let done = launch(Wrapped(Render::new(args)?, Injector(fault, marker)))?;
            done.program.0.write_output(&done)
        }
    }
}
