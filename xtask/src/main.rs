//! Development tasks, run as `cargo xtask`. The CI checks are implemented here, with unit tests, so
//! that developers can run the same checks before pushing.

mod check;
mod compare;
mod conformance;
mod dist;
mod doc_commands;
mod fuzz;
mod gpu;
mod host;
mod job;
mod libc;
mod loom;
mod markdown;
mod repository;
mod runners;
mod s3;
mod shell;
mod tidy;
mod verify;
mod vm;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};

use crate::repository::Repository;

#[derive(Parser)]
#[command(name = "cargo xtask", about = "CI checks and development tasks.")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Check local changes: formatting, lints, tests of the changed crates, and 50 simulator seeds.
    Check,
    /// Check repository rules: allowed dependencies, sans-I/O crates, source style, and links.
    Tidy,
    /// Run the commands in the "sh run" code blocks of README.md and docs/.
    Commands,
    /// Run the CI checks without modifying any files.
    Verify {
        /// Checks to run (default: all).
        steps: Vec<verify::Step>,
    },
    /// Run all benchmarks once and generate docs/benchmarks.md.
    Bench {
        /// Cargo profile. `dev` reuses the development build, but is slower.
        #[arg(long, default_value = "dist")]
        profile: String,
        /// Further arguments, after --profile: `--scale quick|short|full`, `--out FILE`, and the
        /// names of benchmarks.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Build a wheel, a tarball and a Debian package in target/dist. Needs Python and dpkg-deb.
    Dist,
    /// Run the loom models of the concurrent data structures.
    Loom,
    /// Build a local S3 server and run the backup tests against it.
    S3,
    /// Test recovery in virtual machines: other kernels and CPUs, NFS, and power cuts.
    Vm(vm::Options),
    /// Test recovery of programs that use other versions of glibc, musl, or Go's runtime.
    Libc(libc::Options),
    /// Lint and test the separate workspace in gpu/, which needs a Vulkan driver.
    Gpu {
        /// Run only this part.
        part: Option<gpu::Part>,
    },
    /// Run the GPU benchmark, and update its table in docs/guide/how-to/gpu.md.
    GpuBench {
        /// Cargo profile. `dev` reuses the build of `cargo xtask gpu`, but is not optimized.
        #[arg(long, default_value = "release")]
        profile: String,
    },
    /// Format the sources and apply clippy's suggestions.
    Fix,
    /// Run coverage-guided fuzzing (libFuzzer) on one or all targets.
    Fuzz(fuzz::Options),
    /// Run the deterministic simulator with the given arguments.
    #[command(disable_help_flag = true)]
    Sim {
        /// Simulator arguments, for example `--seed 7` to reproduce one run.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Model-check the protocols exhaustively, including the large models (takes minutes).
    Model {
        /// Run only the models whose test name contains this string.
        filter: Option<String>,
    },
    /// Run chaos tests, which inject faults into real processes.
    #[command(disable_help_flag = true)]
    Chaos {
        /// Arguments for plurix-chaos, for example `--seed 7 --minutes 2` for a fixed fault
        /// schedule.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
    /// Check that team applications give the same result under every consistency model, with and
    /// without a kill.
    Compare(compare::Options),
    /// Run third-party test suites natively, with checkpoints and with a kill, and compare the
    /// results.
    Conformance(conformance::Options),
    /// Run mutation tests: enable one known bug at a time in the simulator, and fail if it goes
    /// undetected.
    #[command(disable_help_flag = true)]
    Mutants {
        /// Simulator arguments: `--seeds N`, `--only NAME`, `--first` (stop at the first detection
        /// of each mutant), `--json`.
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<String>,
    },
}

fn main() -> ExitCode {
    match run(Arguments::parse().task) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(task: Task) -> Result<()> {
    let root = root()?;
    match task {
        Task::Check => check::check(&root),
        Task::Tidy => tidy::run(&root),
        Task::Commands => doc_commands::run_all(&root, &Repository::read(&root)?),
        Task::Verify { steps } => verify::verify(&root, &steps),
        Task::Bench { profile, arguments } => runners::bench(&root, &profile, &arguments),
        Task::Dist => dist::build(&root).map(drop),
        Task::Loom => loom::run(&root),
        Task::S3 => s3::run(&root),
        Task::Vm(options) => vm::run(&root, &options),
        Task::Libc(options) => libc::run(&root, &options),
        Task::Gpu { part } => gpu::check(&root, part),
        Task::GpuBench { profile } => gpu::bench(&root, &profile),
        Task::Fix => verify::fix(&root),
        Task::Fuzz(options) => fuzz::fuzz(&root, &options),
        Task::Sim { arguments } => runners::simulator(&root, &arguments),
        Task::Model { filter } => runners::models(&root, filter),
        Task::Chaos { arguments } => runners::chaos(&root, &arguments),
        Task::Compare(options) => compare::compare(&root, &options),
        Task::Conformance(options) => conformance::run(&root, &options),
        Task::Mutants { arguments } => runners::mutants(&root, &arguments),
    }
}

/// Returns the repository root, regardless of the current directory.
fn root() -> Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent();
    let root = root.context("xtask must be a direct subdirectory of the repository root")?;
    Ok(root.to_owned())
}

/// Returns the workspace metadata, with dependencies resolved for x86-64 Linux.
fn metadata(root: &Path) -> Result<cargo_metadata::Metadata> {
    cargo_metadata::MetadataCommand::new()
        .manifest_path(root.join("Cargo.toml"))
        .other_options(["--filter-platform=x86_64-unknown-linux-gnu".to_owned()])
        .exec()
        .context("cargo metadata failed; does every crate's Cargo.toml parse?")
}
