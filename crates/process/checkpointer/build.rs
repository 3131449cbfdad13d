//! Compiles the library that replaces the synchronization of distributed threads.

use std::env::var;

const DIRECTORY: &str = "src/distributed/preload";
/// The directory of the header with the library's assembly code.
const ARCH_DIRECTORY: &str = "src/arch/x86_64";
const COMPILE_FLAGS: &str = "-c -O2 -fPIC -fplt -fno-stack-protector -U_FORTIFY_SOURCE -o";
/// The library is not linked with the C library, so that it works with any version of it. Linking
/// is a separate step, because with `-nostdlib`, `zig cc` also omits the C library's headers.
const LINK_FLAGS: &str = "-s -shared -nostdlib -Wl,-z,now -o";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo::rerun-if-changed={DIRECTORY}");
    println!("cargo::rerun-if-changed={ARCH_DIRECTORY}/preload_arch.h");
    if var("CARGO_CFG_TARGET_ARCH")? != "x86_64" || var("CARGO_CFG_TARGET_OS")? != "linux" {
        return Ok(());
    }
    let compiler = cc::Build::new()
        .include(ARCH_DIRECTORY)
        .try_get_compiler()?;
    let out = var("OUT_DIR")?;
    let [object, library] = ["o", "so"].map(|it| format!("{out}/preload.{it}"));
    for (input, flags, output) in [
        (&format!("{DIRECTORY}/main.c"), COMPILE_FLAGS, &object),
        (&object, LINK_FLAGS, &library),
    ] {
        let mut command = compiler.to_command();
        command.arg(input).args(flags.split(' ')).arg(output);
        if !command.status()?.success() {
            return Err(format!("cannot build {output}").into());
        }
    }
    Ok(())
}
