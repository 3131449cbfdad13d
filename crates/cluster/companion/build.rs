//! Compiles the test program of `plurix doctor`.

use std::env::var;

const SOURCE: &str = "src/test_program.c";
/// The directory of the header with the program's assembly code.
const ARCH_DIRECTORY: &str = "src/arch/x86_64";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    println!("cargo::rerun-if-changed={ARCH_DIRECTORY}/test_program_arch.h");
    if var("CARGO_CFG_TARGET_ARCH")? != "x86_64" || var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(());
    }
    let mut command = cc::Build::new().try_get_compiler()?.to_command();
    command.args(["-I", ARCH_DIRECTORY]);
    command.args([SOURCE, "-s", "-pthread", "-Wl,-z,lazy", "-o"]);
    command.arg(var("OUT_DIR")? + "/test_program");
    if !command.status()?.success() {
        return Err(format!("cannot compile {SOURCE}").into());
    }
    Ok(())
}
