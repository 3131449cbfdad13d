//! The long checks: built as they must be, and started with what the developer wants of them.

use std::os::unix::process::CommandExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};

use crate::metadata;
use crate::shell::{command, run_checked};

/// The profile of what is built again after each change.
pub(crate) const EDIT_PROFILE: &str = "edit";

/// The deterministic simulator.
pub(crate) fn simulator(root: &Path, arguments: &[String]) -> Result<()> {
    build_and_exec(root, &[], "plurix-sim", arguments)
}

/// The same, built in less time after a change.
pub(crate) fn simulator_with_edit_profile(root: &Path, arguments: &[String]) -> Result<()> {
    build_and_exec_in(
        root,
        EDIT_PROFILE,
        &["--profile", EDIT_PROFILE],
        "plurix-sim",
        arguments,
    )
}

/// The simulator with bugs planted, one at a time, over many seeds.
pub(crate) fn mutants(root: &Path, arguments: &[String]) -> Result<()> {
    let arguments = [&["canaries".to_owned()], arguments].concat();
    build_and_exec(root, &[], "plurix-sim", &arguments)
}

/// Real processes under real faults.
pub(crate) fn chaos(root: &Path, arguments: &[String]) -> Result<()> {
    // It starts this one.
    build_and_exec(root, &["--bin", "plurix"], "plurix-chaos", arguments)
}

/// Builds a program, and what else `options` tell cargo, and becomes it, so that Ctrl-C and exit codes are its
/// own. What the tests have built serves it, too, as long as it is built as one of the whole workspace.
fn build_and_exec(
    root: &Path,
    options: &[&str],
    program: &str,
    arguments: &[String],
) -> Result<()> {
    build_and_exec_in(root, "debug", options, program, arguments)
}

/// The same, with what is built in this `directory` of cargo's.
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

/// The models of the protocol, the large ones too.
pub(crate) fn models(root: &Path, filter: Option<String>) -> Result<()> {
    let mut test = command("cargo", root);
    test.args(["test", "--quiet"])
        .args(["--workspace", "--test", "models"])
        .args(["--", "--include-ignored", "--nocapture"])
        .args(filter);
    let error_message = "a model is broken; its output lists the steps that lead there";
    run_checked(&mut test, error_message)
}
