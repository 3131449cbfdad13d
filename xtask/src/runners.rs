//! Builds and starts the long-running tools: simulator, mutation tests, chaos tests, model checker
//! and benchmarks.

use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::metadata;
use crate::shell::{cargo, command, profile_dir, run_checked};

/// Runs the deterministic simulator.
pub(crate) fn simulator(root: &Path, arguments: &[String]) -> Result<()> {
    build_and_exec(root, "dev", &[], "plurix-sim", arguments)
}

/// Runs the simulator with one mutant enabled at a time, over many seeds.
pub(crate) fn mutants(root: &Path, arguments: &[String]) -> Result<()> {
    let arguments = [&["mutants".to_owned()], arguments].concat();
    simulator(root, &arguments)
}

/// Runs the chaos tests, which inject faults into real processes.
pub(crate) fn chaos(root: &Path, arguments: &[String]) -> Result<()> {
    // `plurix-chaos` spawns the `plurix` binary, so build that too.
    build_and_exec(root, "dev", &["--bin=plurix"], "plurix-chaos", arguments)
}

/// Runs the benchmarks in the cargo profile `profile`, and writes docs/benchmarks.md.
pub(crate) fn bench(root: &Path, profile: &str, arguments: &[String]) -> Result<()> {
    // The `dev` profile does not optimize the benchmark crate, which contains the timed loops.
    let optimize = "--config=profile.dev.package.plurix-bench.opt-level=3";
    let options = ["--bin=plurix", optimize];
    let page = ["page", "--profile", profile].map(str::to_owned);
    let arguments = [&page, arguments].concat();
    build_and_exec(root, profile, &options, "plurix-bench", &arguments)
}

/// Builds `program` with the additional cargo `options`, then replaces this process with it, so
/// that it receives Ctrl-C and sets the exit code. Building with `--workspace` reuses the artifacts
/// of the test build.
fn build_and_exec(
    root: &Path,
    profile: &str,
    options: &[&str],
    program: &str,
    arguments: &[String],
) -> Result<()> {
    let mut build = cargo(root, "build --quiet --workspace");
    build.args(["--profile", profile, "--bin", program]);
    build.args(options);
    run_checked(&mut build, &format!("{program} could not be built"))?;
    let target = metadata(root)?.target_directory;
    let program = target.join(profile_dir(profile)).join(program);
    let error = command(&program, root).args(arguments).exec();
    Err(error).with_context(|| format!("{program} could not be started"))
}

/// Model-checks the protocols, including the large models that are ignored by default.
pub(crate) fn models(root: &Path, filter: Option<String>) -> Result<()> {
    let mut test = cargo(root, "test --quiet --workspace --test models");
    test.args(["--", "--include-ignored", "--nocapture"]);
    test.args(filter);
    let error_message = "model checking failed; the output contains the counterexample";
    run_checked(&mut test, error_message)
}
