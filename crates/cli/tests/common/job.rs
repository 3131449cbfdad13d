//! Access to the test jobs in `data/job.rs`, and to team programs in C.

use std::path::Path;
use std::process::Command;
use std::sync::OnceLock;

use super::{PLURIX, Scratch, assert_succeeds};

/// Returns the directory that has the C libraries and `examples/test_job`, after building them.
pub(crate) fn artifacts() -> &'static str {
    static DIRECTORY: OnceLock<String> = OnceLock::new();
    DIRECTORY.get_or_init(build)
}

fn build() -> String {
    // The example selects the same features as `cargo test`, so this compiles little.
    let targets = ["--example", "test_job", "--lib"];
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["build", "--workspace"]).args(targets);
    // Some build scripts read these variables, and would trigger a rebuild.
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(name);
        }
    }
    assert_succeeds(cargo.current_dir(env!("CARGO_MANIFEST_DIR")));
    let target = Path::new(PLURIX).ancestors().nth(2).unwrap();
    format!("{}/debug", target.display())
}

/// Returns the path of the executable.
pub(crate) fn program() -> &'static str {
    static PROGRAM: OnceLock<String> = OnceLock::new();
    PROGRAM.get_or_init(|| format!("{}/examples/test_job", artifacts()))
}

/// Compiles a team program in C into `dir`, and returns the path of the executable.
pub(crate) fn compile_c_team(source: &str, dir: &Path, libraries: &[&str]) -> String {
    let library = format!("{}/libplurix_capi.a", artifacts());
    let program = format!("{}/team", dir.display());
    let mut cc = Command::new("cc");
    cc.args(["-Wall", "-Wextra", "-Werror"]);
    cc.args(["-I../dsm/capi/include", source]);
    cc.args([&library, "-lm", "-Wl,--gc-sections", "-s", "-o", &program]);
    assert_succeeds(cc.args(libraries).current_dir(env!("CARGO_MANIFEST_DIR")));
    program
}

/// Returns the command line of the stencil job, which `dir` controls.
pub(crate) fn stencil(dir: &Path, steps: u64, delay_ms: u64) -> String {
    format!("{} stencil {} {steps} {delay_ms}", program(), dir.display())
}

/// Returns the output of the stencil job when it runs on one thread.
pub(crate) fn stencil_output(steps: u64) -> String {
    let (dir, mut command) = (Scratch::new(), Command::new(program()));
    command.arg("stencil").arg(&*dir);
    command.args([&steps.to_string(), "0"]);
    let output = assert_succeeds(command.env("PLURIX_WORKERS", "1")).stdout;
    let output = String::from_utf8(output).unwrap();
    assert_eq!(output.lines().count() as u64, steps / 10);
    output
}
