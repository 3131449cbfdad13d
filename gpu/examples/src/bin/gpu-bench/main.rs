//! Compares the three strategies with each other and with plain wgpu. `cargo xtask gpu-bench`
//! runs it, and puts its table into the guide.

mod baseline;
mod jobs;
mod textures;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, anyhow, ensure};
use clap::Parser;
use plurix_gpu::{StoreOptions, Strategy};
use plurix_gpu_examples::heat::Heat;

/// Width and height of the heat grid.
const SIZE: u32 = 2048;
/// Number of checkpoints that are measured for a strategy that treats them all alike.
const CHECKPOINTS: usize = 8;
/// Number of times that each job is run.
const RUNS: usize = 3;

#[derive(Parser)]
enum Task {
    /// Run all jobs with this `plurix` executable, and print a Markdown table.
    Table { plurix: PathBuf },
    /// The job that measures the speed without checkpoints.
    Speed { strategy: Strategy },
    /// The job that measures checkpoints and a recovery.
    Recovery { strategy: Strategy },
}

fn main() -> Result<()> {
    let heat = |strategy| Heat {
        size: SIZE,
        steps: u64::MAX,
        strategy,
        out: None,
    };
    match Task::parse() {
        Task::Table { plurix } => print_table(&std::path::absolute(plurix)?),
        Task::Speed {
            strategy: Strategy::Reupload,
        } => {
            let texels = textures::texels();
            jobs::speed(textures::Textures, || baseline::Textures::new(&texels))
        }
        Task::Speed { strategy } => {
            let grid = heat(strategy).initial_rows(0..SIZE as usize + 2);
            jobs::speed(heat(strategy), || {
                baseline::Heat::new(SIZE, bytemuck::cast_slice(&grid))
            })
        }
        Task::Recovery { strategy } => match strategy {
            Strategy::Reupload => jobs::recovery(textures::Textures, CHECKPOINTS),
            Strategy::ReadBack => jobs::recovery(heat(strategy), CHECKPOINTS),
            Strategy::Journal => {
                jobs::recovery(heat(strategy), StoreOptions::new(0).read_back_interval)
            }
        },
    }
}

fn print_table(plurix: &Path) -> Result<()> {
    let (device, _) = baseline::open()?;
    let (adapter, cpus) = (device.adapter_info(), std::thread::available_parallelism()?);
    let build = if cfg!(debug_assertions) {
        "An unoptimized"
    } else {
        "An optimized"
    };
    println!("{build} build with one station, on {cpus} CPUs. Medians of {RUNS} runs.");
    println!("Adapter: {}.\n", adapter.name);
    println!(
        "| Strategy | Workload | Speed | With checkpoints | Pause | Read-back | Bytes | Recovery |"
    );
    println!("|---|---|--:|--:|--:|--:|--:|--:|");
    (Strategy::ALL.into_iter()).try_for_each(|strategy| print_row(plurix, strategy))
}

fn print_row(plurix: &Path, strategy: Strategy) -> Result<()> {
    let [speed, step, startup, copy] = medians(|| run_job(plurix, "1h", "speed", strategy))?;
    let [phase, pause, read_back, bytes, recovery] =
        medians(|| run_job(plurix, "250ms", "recovery", strategy))?;
    let copy_time = |time: f64| match strategy {
        Strategy::Reupload => format!("{:.1} ms", time * 1e3),
        _ => format!("{:.1} ms ({:.2} ×)", time * 1e3, time / copy),
    };
    let workload = match strategy {
        Strategy::Reupload => "256 MiB of textures",
        _ => "`gpu-heat`, 32 MiB",
    };
    println!(
        "| {strategy} | {workload} | {speed:.2} | {:.2} | {} | {} | {:.0} KiB | {recovery:.2} s \
         ({:.1} ×) |",
        step / phase,
        copy_time(pause),
        copy_time(read_back),
        (bytes / 1024.0).ceil(),
        recovery / startup
    );
    Ok(())
}

/// Returns the median of each figure that `run` returns.
fn medians<const N: usize>(run: impl Fn() -> Result<[f64; N]>) -> Result<[f64; N]> {
    let runs = (0..RUNS).map(|_| run()).collect::<Result<Vec<_>>>()?;
    let median = |index: usize| jobs::median(runs.iter().map(|run| run[index]));
    Ok(std::array::from_fn(median))
}

/// Runs this executable as a job, and returns the figures that it prints.
fn run_job<const N: usize>(
    plurix: &Path,
    interval: &str,
    task: &str,
    strategy: Strategy,
) -> Result<[f64; N]> {
    let dir = std::env::temp_dir().join(format!("gpu-bench-{}", std::process::id()));
    fs::create_dir(&dir)?;
    let output = Command::new(plurix)
        .args(["run", "--stations=1", "--timeout=10m"])
        .args(["--checkpoint-interval", interval])
        .arg(std::env::current_exe()?)
        .args([task, &strategy.to_string()])
        .current_dir(&dir)
        .stdin(Stdio::null())
        .output();
    fs::remove_dir_all(&dir)?;
    let output = output.with_context(|| format!("cannot start {}", plurix.display()))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "the {task} job of {strategy} failed: {errors}"
    );
    let text = String::from_utf8(output.stdout)?;
    let figures: Result<Vec<f64>, _> = text.split_whitespace().map(str::parse).collect();
    <[f64; N]>::try_from(figures?).map_err(|_| anyhow!("expected {N} figures, found {text}"))
}
