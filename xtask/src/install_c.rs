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

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::shell::{cargo, profile_dir, run_checked, text_of};

/// C files that stay separate archive members, either because they are linked only on demand, or
/// because their data must be placed among the program's variables.
const SEPARATE_OBJECTS: [&str; 5] = ["mark", "threads", "processes", "signals", "syscalls"];
/// C files that are merged into `plurix.o`.
const MERGED_OBJECTS: [&str; 1] = ["files"];

/// The description, compiler flags and linker flags in `plurix.pc`.
const LIBRARY_PC: [&str; 3] = [
    "Fault-tolerant distributed shared memory",
    "-I${includedir} -fno-pie -fdata-sections",
    "-no-pie -static-libstdc++ -Wl,@${libdir}/plurix.options -Wl,-T,${libdir}/plurix.ld \
     ${libdir}/libplurix.a -lpthread -ldl -lm",
];
/// The description, compiler flags and linker flags in `plurix-client.pc`.
const CLIENT_PC: [&str; 3] = [
    "Stations of a Plurix cluster",
    "-I${includedir}",
    "-L${libdir} -Wl,-rpath,${libdir} -lplurix",
];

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
    /// Returns options that install a build with the cargo profile `profile` in `prefix`, and also
    /// build the `plurix` binary.
    pub(crate) fn for_tests(prefix: &Path, profile: &str) -> Self {
        Self {
            prefix: prefix.to_owned(),
            profile: profile.to_owned(),
            with_workspace: true,
            builds_cli: true,
        }
    }
}

/// Returns cargo's target directory.
pub(crate) fn target_dir(root: &Path) -> PathBuf {
    root.join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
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
    run(Command::new("cc")
        .args(["-std=gnu11", "-O2", "-Wall", "-Wextra", "-fPIC"])
        .args(["-fno-stack-protector", "-U_FORTIFY_SOURCE", "-fno-builtin"])
        .args(["-ffunction-sections", "-c", "-o"])
        .args([&object, &source.join(name).with_extension("c")]))?;
    Ok(object)
}

pub(crate) fn install(root: &Path, options: &Options) -> Result<()> {
    let target = target_dir(root);
    let profile = &options.profile;
    let mut build = cargo(root, &format!("build --quiet --profile {profile}"));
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
    let profile_dir = profile_dir(profile);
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
    let directories = [
        "include",
        "lib/pkgconfig",
        "lib/cmake/plurix",
        "share/plurix",
    ];
    let directories = directories.map(|directory| prefix.join(directory));
    let ([include, pkgconfig, cmake, share], lib) = (&directories, prefix.join("lib"));
    for directory in &directories {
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
        .args(["-shared", "-s", "-Wl,--gc-sections"])
        .args(["-Wl,-soname,libplurix.so", "-o"])
        .arg(&shared)
        .args(client_linker_options(&source, &work)?)
        .arg(&archive)
        .args(["-lpthread", "-ldl", "-lm"]))?;
    let copy = |file: &str, directory: &Path| fs::copy(source.join(file), directory.join(file));
    copy("plurix.h", include)?;
    copy("plurix-config.cmake", cmake)?;
    copy("c.m4", share)?;
    copy("pthreads.m4", share)?;
    copy("plurix.ld", &lib)?;
    fs::write(lib.join("plurix.options"), symbols.linker_options())?;
    fs::write(lib.join("plurix.flags"), flags(&prefix).join("\n"))?;
    for (name, fields) in [("plurix", LIBRARY_PC), ("plurix-client", CLIENT_PC)] {
        let text = pkg_config(&prefix, name, fields);
        fs::write(pkgconfig.join(name).with_extension("pc"), text)?;
    }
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
        let wrapped = self.wrapped.iter().filter(|name| *name != "main");
        let wrapped = wrapped.chain(&self.separate);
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
    let mut exported = api_symbols(archive)?;
    exported.extend(symbols.wrapped.iter().map(|name| format!("__wrap_{name}")));
    let combined = work.join("whole.o");
    let mut link = Command::new("ld");
    link.args(["-r", "--gc-sections", "-o"]).arg(&combined);
    let aliased = symbols.aliases().map(|(name, _)| name);
    for name in exported.iter().map(String::as_str).chain(aliased) {
        link.arg(format!("--undefined={name}"));
    }
    run(link.args(merged).arg(archive))?;
    let (renamed, globals) = (work.join("renamed.txt"), work.join("kept.txt"));
    fs::write(&renamed, symbols.rename_table())?;
    exported.extend(symbols.aliases().map(|(_, alias)| alias.to_owned()));
    fs::write(&globals, exported.join("\n"))?;
    let object = work.join("plurix.o");
    run(Command::new("objcopy")
        .arg("--strip-debug")
        // Remove the LLVM bitcode that the Rust standard library embeds.
        .args(["--remove-section=.llvmbc", "--remove-section=.llvmcmd"])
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
        .args(["--defined-only", "--extern-only"])
        .args(["--format=posix", "--quiet"])
        .arg(archive)
        .output()?;
    let [text, _] = text_of(&listed);
    let names = text.lines().filter_map(|line| line.split(' ').next());
    let names: BTreeSet<_> = names.filter(|name| name.starts_with("plurix_")).collect();
    let archive = archive.display();
    ensure!(!names.is_empty(), "{archive} defines no plurix_* symbols");
    Ok(names.into_iter().map(str::to_owned).collect())
}

/// Returns linker options that make the shared client library export only the symbols in
/// `client.txt`.
fn client_linker_options(source: &Path, work: &Path) -> Result<Vec<String>> {
    let names = fs::read_to_string(source.join("client.txt"))?;
    let names: Vec<&str> = names.lines().collect();
    let script = work.join("client.map");
    let text = format!("{{ global: {}; local: *; }};\n", names.join("; "));
    fs::write(&script, text)?;
    let mut options = vec![format!("-Wl,--version-script={}", script.display())];
    options.extend(names.iter().map(|name| format!("-Wl,--undefined={name}")));
    Ok(options)
}

/// Returns the contents of a pkg-config file.
fn pkg_config(prefix: &Path, name: &str, [description, cflags, libs]: [&str; 3]) -> String {
    let (prefix, version) = (prefix.display(), env!("CARGO_PKG_VERSION"));
    format!(
        "prefix={prefix}\nlibdir=${{prefix}}/lib\nincludedir=${{prefix}}/include\n\n\
         Name: {name}\nDescription: {description}\nVersion: {version}\n\
         Cflags: {cflags}\nLibs: {libs}\n"
    )
}

fn run(command: &mut Command) -> Result<()> {
    let error_message = format!("{command:?} failed");
    run_checked(command, &error_message)
}
