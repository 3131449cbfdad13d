//! Compiles C programs against the Plurix C library, which is built once per test run.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use super::assert_succeeds;

/// Compiles `source` with `-DPLURIX` and links it with Plurix. Reports a skip and returns `None`
/// if there is no C compiler.
pub(crate) fn compile_job(source: &Path, program: &Path) -> Option<()> {
    static PREFIX: OnceLock<PathBuf> = OnceLock::new();
    plurix_skip::require_program("cc", &["--version"]).then_some(())?;
    let flags = PREFIX.get_or_init(install).join("lib/plurix.flags");
    let flags = format!("@{}", flags.display());
    assert_succeeds(cc(source, program).args(["-DPLURIX", &flags]));
    Some(())
}

/// Compiles `source` without Plurix.
pub(crate) fn compile_native(source: &Path, program: &Path) {
    assert_succeeds(cc(source, program).arg("-pthread"));
}

fn cc(source: &Path, program: &Path) -> Command {
    let mut command = Command::new("cc");
    command.args(["-O2", "-o"]).args([program, source]);
    command
}

fn install() -> PathBuf {
    let prefix = Path::new(env!("CARGO_TARGET_TMPDIR")).join("c-library");
    let arguments = "xtask install-c --profile dev --with-workspace --prefix";
    let mut command = Command::new(env!("CARGO"));
    command.args(arguments.split(' ')).arg(&prefix);
    assert_succeeds(command.current_dir(env!("CARGO_MANIFEST_DIR")));
    prefix
}
