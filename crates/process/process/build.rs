//! Compiles the library that replaces libgomp's synchronization.

use std::env::var;

const SOURCE: &str = "src/distributed/openmp.c";
/// The library is not linked with the C library, so that it works with any version of it.
const FLAGS: &str = "-O2 -s -shared -fPIC -nostdlib -fno-stack-protector -U_FORTIFY_SOURCE -o";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={SOURCE}");
    if var("CARGO_CFG_TARGET_ARCH")? != "x86_64" || var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(());
    }
    let mut command = cc::Build::new().try_get_compiler()?.to_command();
    command.arg(SOURCE).args(FLAGS.split(' '));
    let status = command.arg(var("OUT_DIR")? + "/openmp.so").status()?;
    match status.success() {
        true => Ok(()),
        false => Err(format!("cannot compile {SOURCE}").into()),
    }
}
