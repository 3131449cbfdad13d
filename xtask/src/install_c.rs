//! Installs the C SDK: header, m4 macros, the static library for Plurix programs, the shared client
//! library, and pkg-config and CMake files.
//!
//! The core of the static library is a single relocatable object. Its own calls to `malloc`,
//! `fprintf` and similar functions go to libc, the program's calls go to its wrappers, and it
//! exports only the API and those wrappers.
//!
//! ```text
//!   cargo ──► libplurix_capi.a ─┐
//!   cc ─────► files.o ──────────┴─ ld -r ──► objcopy ──► plurix.o ─┬─ ar ──► libplurix.a
//!   cc ─────► separate objects ────────────────────────────────────┘
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use crate::shell::{command, run_checked};

/// C files that stay separate archive members, either because they are linked only on demand, or
/// because their data must be placed among the program's variables.
const SEPARATE_OBJECTS: [&str; 5] = ["mark", "threads", "processes", "signals", "syscalls"];
/// C files that are merged into `plurix.o`.
const MERGED_OBJECTS: [&str; 1] = ["files"];

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Installation prefix that contains `include`, `lib` and `share`.
    #[arg(long, value_name = "DIR", default_value = "/usr/local")]
    prefix: PathBuf,
    /// Cargo profile: `release`, or `dev` for debug assertions.
    #[arg(long, default_value = "release")]
    profile: String,
    /// Build the whole workspace, to reuse the artifacts of the test build.
    #[arg(long, hide = true)]
    with_workspace: bool,
    #[arg(skip)]
    builds_cli: bool,
}

impl Options {
    /// Returns options that install a build with debug assertions in `prefix`.
    pub(crate) fn with_assertions(prefix: &Path) -> Self {
        Self {
            prefix: prefix.to_owned(),
            profile: "dev".to_owned(),
            with_workspace: true,
            builds_cli: true,
        }
    }

    /// Returns options that install a release build in `prefix` and also build the `plurix` binary.
    pub(crate) fn optimized(prefix: &Path) -> Self {
        Self {
            profile: "release".to_owned(),
            ..Self::with_assertions(prefix)
        }
    }
}

/// Returns cargo's target directory.
pub(crate) fn target_dir(root: &Path) -> PathBuf {
    match std::env::var_os("CARGO_TARGET_DIR") {
        Some(target) => root.join(target),
        None => root.join("target"),
    }
}

/// Returns the compiler flags for the library in `prefix`, the same as in `plurix.pc`.
pub(crate) fn flags(prefix: &Path) -> Vec<String> {
    let lib = prefix.join("lib");
    let lib = lib.display();
    vec![
        format!("-I{}", prefix.join("include").display()),
        "-fno-pie".to_owned(),
        "-fdata-sections".to_owned(),
        "-no-pie".to_owned(),
        // Link statically, so that C++ `new` also uses the wrapped `malloc`.
        "-static-libstdc++".to_owned(),
        format!("-Wl,@{lib}/plurix.options"),
        format!("-Wl,-T,{lib}/plurix.ld"),
        format!("{lib}/libplurix.a"),
        "-lpthread".to_owned(),
        "-ldl".to_owned(),
        "-lm".to_owned(),
    ]
}

/// Compiles one of the library's C files into the directory `work`.
fn compile(source: &Path, work: &Path, name: &str) -> Result<PathBuf> {
    let object = work.join(name).with_extension("o");
    let options = [
        "-std=gnu11",
        "-O2",
        "-Wall",
        "-Wextra",
        "-fPIC",
        "-fno-stack-protector",
        "-U_FORTIFY_SOURCE",
        "-fno-builtin",
        "-ffunction-sections",
        "-c",
        "-o",
    ];
    run(Command::new("cc")
        .args(options)
        .args([&object, &source.join(name).with_extension("c")]))?;
    Ok(object)
}

pub(crate) fn install(root: &Path, options: &Options) -> Result<()> {
    let target = target_dir(root);
    let profile = &options.profile;
    let mut build = command("cargo", root);
    build.args(["build", "--quiet", "--profile", profile]);
    if options.with_workspace {
        build.args(["--workspace", "--lib"]);
    } else {
        // Building only this package leaves out the page server.
        build.args(["--package", "plurix-capi"]);
    }
    if options.builds_cli {
        build.args(["--bin", "plurix"]);
    }
    run_checked(&mut build, "the library for C programs could not be built")?;
    let profile_dir = match profile.as_str() {
        "dev" => "debug",
        profile => profile,
    };
    let archive = target.join(profile_dir).join("libplurix_capi.a");
    let source = root.join("crates/frontends/capi/c");
    let work = target.join("capi").join(profile_dir);
    fs::create_dir_all(&work)?;
    let compile = |names: &[&str]| -> Result<Vec<PathBuf>> {
        let objects = names.iter().map(|name| compile(&source, &work, name));
        objects.collect()
    };
    let (merged, separate) = (compile(&MERGED_OBJECTS)?, compile(&SEPARATE_OBJECTS)?);
    let symbols = Symbols::read(&source)?;
    let object = merge_objects(&work, &archive, &merged, &symbols)?;

    let prefix = std::path::absolute(&options.prefix)?;
    let [include, lib, share] =
        ["include", "lib", "share/plurix"].map(|directory| prefix.join(directory));
    for directory in [
        &include,
        &lib.join("pkgconfig"),
        &lib.join("cmake/plurix"),
        &share,
    ] {
        let created = fs::create_dir_all(directory);
        created.with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let library = lib.join("libplurix.a");
    // `ar` would keep stale members of an existing archive.
    let _ = fs::remove_file(&library);
    run(Command::new("ar")
        .arg("rcs")
        .arg(&library)
        .arg(&object)
        .args(&separate))?;
    let shared = lib.join("libplurix.so");
    run(Command::new("cc")
        .args([
            "-shared",
            "-s",
            "-Wl,--gc-sections",
            "-Wl,-soname,libplurix.so",
            "-o",
        ])
        .arg(&shared)
        .args(client_linker_options(&source, &work)?)
        .arg(&archive)
        .args(["-lpthread", "-ldl", "-lm"]))?;
    fs::copy(source.join("plurix.h"), include.join("plurix.h"))?;
    fs::copy(
        source.join("plurix-config.cmake"),
        lib.join("cmake/plurix/plurix-config.cmake"),
    )?;
    for file in ["c.m4", "pthreads.m4"] {
        fs::copy(source.join(file), share.join(file))?;
    }
    fs::copy(source.join("plurix.ld"), lib.join("plurix.ld"))?;
    fs::write(lib.join("plurix.options"), symbols.linker_options())?;
    fs::write(lib.join("plurix.flags"), flags(&prefix).join("\n"))?;
    fs::write(lib.join("pkgconfig/plurix.pc"), pkg_config(&prefix))?;
    fs::write(
        lib.join("pkgconfig/plurix-client.pc"),
        client_pkg_config(&prefix),
    )?;
    println!(
        "installed in {0}; compile with: cc program.c $(PKG_CONFIG_PATH={0}/lib/pkgconfig pkg-config --cflags --libs plurix)",
        prefix.display()
    );
    Ok(())
}

/// The libc symbols that the library replaces in programs.
struct Symbols {
    /// Symbols with a `__wrap_NAME` wrapper in `plurix.o`, which can call the libc function.
    wrapped: Vec<String>,
    /// Symbols whose wrappers are in separate objects that are linked on demand.
    separate: Vec<String>,
    /// Lines of `OLD NEW`: symbols to rename in `plurix.o` because their names are taken elsewhere.
    renamed: String,
}

impl Symbols {
    fn read(source: &Path) -> Result<Self> {
        let read = |name: &str| -> Result<Vec<String>> {
            let text = fs::read_to_string(source.join(name))?;
            Ok(text.lines().map(str::to_owned).collect())
        };
        Ok(Self {
            wrapped: read("wrapped.txt")?,
            separate: read("separate.txt")?,
            renamed: fs::read_to_string(source.join("renamed.txt"))?,
        })
    }

    /// Returns the `--wrap` options for linking a program.
    fn linker_options(&self) -> String {
        let all = self.wrapped.iter().chain(&self.separate);
        all.map(|name| format!("--wrap={name}\n")).collect()
    }

    /// Returns the library's functions that have libc names, each with the `plurix_` alias through
    /// which the separate objects call it.
    fn aliases(&self) -> impl Iterator<Item = (&str, &str)> {
        let pairs = self.renamed.lines().filter_map(|line| line.split_once(' '));
        pairs.filter(|(_, name)| name.starts_with("plurix_"))
    }

    /// Returns the `objcopy --redefine-syms` table for `plurix.o`.
    fn rename_table(&self) -> String {
        let wrapped = self
            .wrapped
            .iter()
            .filter(|name| *name != "main")
            .chain(&self.separate);
        let real = wrapped.map(|name| format!("{name} __real_{name}\n"));
        real.chain([self.renamed.clone()]).collect()
    }
}

/// Merges the Rust archive and the given C objects into `plurix.o`.
fn merge_objects(
    work: &Path,
    archive: &Path,
    merged: &[PathBuf],
    symbols: &Symbols,
) -> Result<PathBuf> {
    let interface = api_symbols(archive)?;
    let wrapped = symbols.wrapped.iter().map(|name| format!("__wrap_{name}"));
    let combined = work.join("whole.o");
    let mut link = Command::new("ld");
    link.args(["-r", "--gc-sections", "-o"]).arg(&combined);
    let aliases = symbols.aliases().map(|(name, _)| name.to_owned());
    for name in interface
        .iter()
        .cloned()
        .chain(wrapped.clone())
        .chain(aliases)
    {
        link.arg(format!("--undefined={name}"));
    }
    run(link.args(merged).arg(archive))?;
    let (renamed, globals) = (work.join("renamed.txt"), work.join("kept.txt"));
    fs::write(&renamed, symbols.rename_table())?;
    let aliases = symbols.aliases().map(|(_, name)| name.to_owned());
    let all: Vec<String> = interface
        .into_iter()
        .chain(wrapped)
        .chain(aliases)
        .collect();
    fs::write(&globals, all.join("\n"))?;
    let object = work.join("plurix.o");
    run(Command::new("objcopy")
        // Remove the LLVM bitcode that the Rust standard library embeds.
        .args([
            "--strip-debug",
            "--remove-section=.llvmbc",
            "--remove-section=.llvmcmd",
        ])
        .arg(format!("--redefine-syms={}", renamed.display()))
        .args([&combined, &object]))?;
    run(Command::new("objcopy")
        .arg(format!("--keep-global-symbols={}", globals.display()))
        .arg(&object))?;
    Ok(object)
}

/// Returns the `plurix_*` symbols that `archive` defines.
fn api_symbols(archive: &Path) -> Result<Vec<String>> {
    let listed = Command::new("nm")
        .args([
            "--defined-only",
            "--extern-only",
            "--format=posix",
            "--quiet",
        ])
        .arg(archive)
        .output()?;
    let text = String::from_utf8_lossy(&listed.stdout).into_owned();
    let names = text.lines().filter_map(|line| line.split(' ').next());
    let mut names: Vec<String> = names
        .filter(|name| name.starts_with("plurix_"))
        .map(str::to_owned)
        .collect();
    names.sort();
    names.dedup();
    ensure!(
        !names.is_empty(),
        "{} defines no plurix_* symbols",
        archive.display()
    );
    Ok(names)
}

/// Returns linker options that make the shared client library export only the symbols in
/// `client.txt`.
fn client_linker_options(source: &Path, work: &Path) -> Result<Vec<String>> {
    let names = fs::read_to_string(source.join("client.txt"))?;
    let names: Vec<&str> = names.lines().collect();
    let script = work.join("client.map");
    fs::write(
        &script,
        format!("{{ global: {}; local: *; }};\n", names.join("; ")),
    )?;
    let mut options = vec![format!("-Wl,--version-script={}", script.display())];
    options.extend(names.iter().map(|name| format!("-Wl,--undefined={name}")));
    Ok(options)
}

fn client_pkg_config(prefix: &Path) -> String {
    let prefix = prefix.display();
    format!(
        "prefix={prefix}\nlibdir=${{prefix}}/lib\nincludedir=${{prefix}}/include\n\n\
         Name: plurix-client\nDescription: Stations of a Plurix cluster\nVersion: {}\n\
         Cflags: -I${{includedir}}\nLibs: -L${{libdir}} -Wl,-rpath,${{libdir}} -lplurix\n",
        env!("CARGO_PKG_VERSION")
    )
}

fn pkg_config(prefix: &Path) -> String {
    let prefix = prefix.display();
    format!(
        "prefix={prefix}\nlibdir=${{prefix}}/lib\nincludedir=${{prefix}}/include\n\n\
         Name: plurix\nDescription: Fault-tolerant distributed shared memory\nVersion: {}\n\
         Cflags: -I${{includedir}} -fno-pie -fdata-sections\n\
         Libs: -no-pie -static-libstdc++ -Wl,@${{libdir}}/plurix.options -Wl,-T,${{libdir}}/plurix.ld ${{libdir}}/libplurix.a -lpthread \
         -ldl -lm\n",
        env!("CARGO_PKG_VERSION")
    )
}

fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("cannot run {command:?}"))?;
    if !status.success() {
        bail!("{command:?} failed");
    }
    Ok(())
}
