//! Builds and starts the long-running tools: simulator, mutation tests, chaos tests, model checker
//! and benchmarks.

use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::metadata;
use crate::shell::{command, run_checked};

/// The cargo profile for fast incremental rebuilds.
pub(crate) const EDIT_PROFILE: &str = "edit";

/// Runs the deterministic simulator.
pub(crate) fn simulator(root: &Path, arguments: &[String]) -> Result<()> {
    build_and_exec(root, &[], "plurix-sim", arguments)
}

/// Runs the simulator, built with the `edit` profile for a faster rebuild.
pub(crate) fn simulator_with_edit_profile(root: &Path, arguments: &[String]) -> Result<()> {
    build_and_exec_in(
        root,
        EDIT_PROFILE,
        &["--profile", EDIT_PROFILE],
        "plurix-sim",
        arguments,
    )
}

/// Runs the simulator with one mutant enabled at a time, over many seeds.
pub(crate) fn mutants(root: &Path, arguments: &[String]) -> Result<()> {
    let arguments = [&["mutants".to_owned()], arguments].concat();
    build_and_exec(root, &[], "plurix-sim", &arguments)
}

/// Runs the chaos tests, which inject faults into real processes.
pub(crate) fn chaos(root: &Path, arguments: &[String]) -> Result<()> {
    // `plurix-chaos` spawns the `plurix` binary, so build that too.
    build_and_exec(root, &["--bin", "plurix"], "plurix-chaos", arguments)
}

/// Runs the benchmarks in the cargo profile `profile`, and writes docs/benchmarks.md.
pub(crate) fn bench(root: &Path, profile: &str, arguments: &[String]) -> Result<()> {
    let directory = if profile == "dev" { "debug" } else { profile };
    // The `dev` profile does not optimize the benchmark crate, which contains the timed loops.
    let optimize = "--config=profile.dev.package.plurix-bench.opt-level=3";
    let options = ["--profile", profile, "--bin", "plurix", optimize];
    let page = ["page", "--profile", profile].map(str::to_owned);
    let arguments = [&page, arguments].concat();
    build_and_exec_in(root, directory, &options, "plurix-bench", &arguments)
}

/// Builds `program` with the additional cargo `options`, then replaces this process with it, so
/// that it receives Ctrl-C and sets the exit code. Building with `--workspace` reuses the artifacts
/// of the test build.
fn build_and_exec(
    root: &Path,
    options: &[&str],
    program: &str,
    arguments: &[String],
) -> Result<()> {
    build_and_exec_in(root, "debug", options, program, arguments)
}

/// Like [`build_and_exec`], but finds the binary in the given subdirectory of the target directory.
fn build_and_exec_in(
    root: &Path,
    directory: &str,
    options: &[&str],
    program: &str,
    arguments: &[String],
) -> Result<()> {
    let mut build = command("cargo", root);
    build.args(["build", "--quiet", "--workspace", "--bin", program]);
    build.args(options);
    run_checked(&mut build, &format!("{program} could not be built"))?;
    let target = metadata(root)?.target_directory;
    let program = target.join(directory).join(program);
    let error = command(&program, root).args(arguments).exec();
    Err(error).with_context(|| format!("{program} could not be started"))
}

/// Model-checks the protocols, including the large models that are ignored by default.
pub(crate) fn models(root: &Path, filter: Option<String>) -> Result<()> {
    let mut test = command("cargo", root);
    test.args(["test", "--quiet"])
        .args(["--workspace", "--test", "models"])
        .args(["--", "--include-ignored", "--nocapture"])
        .args(filter);
    let error_message = "model checking failed; the output contains the counterexample";
    run_checked(&mut test, error_message)
}
