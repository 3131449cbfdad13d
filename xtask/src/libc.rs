//! Tests the recovery of programs that use another C library than the host's, or none.
//!
//! Plurix recognizes the system call wrappers of a C library by their machine code, and patches
//! them. The programs run on the host's kernel, without privileges.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::host::Host;
use crate::job::{COMPATIBILITY, Job, TEST_PROGRAMS};
use crate::metadata;
use crate::shell::{
    apt_install, build_plurix, cc_with_sysroot, command, is_installed, run_checked,
};

const ALL: [&str; 5] = ["glibc-2.28", "glibc-2.34", "glibc-2.39", "musl", "go"];
const CHECKPOINT_OFTEN: [&str; 2] = ["", "--checkpoint-interval 200ms"];

/// Options of `cargo xtask libc`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Libraries to test (default: all).
    #[arg(value_parser = ALL)]
    libraries: Vec<String>,
    /// Test this executable instead of building one.
    #[arg(long, value_name = "FILE")]
    plurix: Option<PathBuf>,
}

/// Tests the selected libraries one after another.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    let plurix = options.plurix.clone();
    let plurix = plurix.map_or_else(|| build_plurix(root), Ok)?;
    let selected = &options.libraries;
    let is_selected = |name: &&str| selected.is_empty() || selected.iter().any(|it| it == name);
    let mut failed = Vec::new();
    for name in ALL.into_iter().filter(is_selected) {
        if !can_install(name) {
            continue;
        }
        let start = Instant::now();
        let result = Host::with(&plurix, |host| match name {
            "musl" => musl(root, host),
            "go" => go(root, host),
            _ => glibc(root, host, name.trim_start_matches("glibc-")),
        });
        match result {
            Ok(()) => println!("{name}: passed in {} s", start.elapsed().as_secs()),
            Err(error) => {
                println!("{name}: FAILED: {error:#}");
                failed.push(name);
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}

/// Returns whether the library `name` is present or can be installed, and reports a skip otherwise.
fn can_install(name: &str) -> bool {
    match name {
        "musl" if rustix::process::geteuid().is_root() => true,
        "musl" => plurix_skip::require_program("musl-gcc", &["--version"]),
        "go" if is_installed("go") => true,
        _ => plurix_skip::require_program("micromamba", &["--version"]),
    }
}

fn glibc(root: &Path, host: &Host, version: &str) -> Result<()> {
    // `pthread_cancel` loads libgcc, and the host's may need a newer glibc.
    let prefix = install_from_conda(host, &[&format!("sysroot_linux-64={version}"), "libgcc"])?;
    let sysroot = prefix.join("x86_64-conda-linux-gnu/sysroot");
    let libraries = sysroot.join("lib64").display().to_string();
    let cc = || {
        let mut cc = cc_with_sysroot(root, &sysroot, "usr/lib64");
        cc.arg(format!(
            "-Wl,--dynamic-linker={libraries}/ld-linux-x86-64.so.2"
        ));
        cc.arg(format!("-Wl,--disable-new-dtags,-rpath={libraries}"));
        cc.arg(format!("-Wl,-rpath={}/lib", prefix.display()));
        cc
    };
    test_c_programs(host, cc, &format!("{libraries}/libc.so.6"))
}

fn musl(root: &Path, host: &Host) -> Result<()> {
    apt_install("musl-gcc", "musl-tools")?;
    test_c_programs(
        host,
        || command("musl-gcc", root),
        "/lib/ld-musl-x86_64.so.1",
    )
}

/// Builds the test programs with `cc`, which links them with `libc`, and kills each in a job.
fn test_c_programs(host: &Host, cc: impl Fn() -> Command, libc: &str) -> Result<()> {
    for name in ["files", "process"] {
        let mut cc = cc();
        cc.args(COMPATIBILITY);
        cc.arg(format!("{TEST_PROGRAMS}/{name}.c"));
        // With huge pages, the default stride makes the checkpoints of `process.c` large.
        cc.arg("-DSPARSE_SHIFT=16");
        cc.args(["-O1", "-pthread", "-lm", "-lrt", "-o"]);
        run_checked(
            cc.arg(host.dir().join(name)),
            &format!("cannot compile {name}.c"),
        )?;
    }
    let start = |program| Job::start_with(host, "~", CHECKPOINT_OFTEN, program);
    start("files")?.roll_back_with_libc(host, libc)?;
    start("process")?.roll_back(host)
}

/// Go makes system calls without a C library, on small stacks, and preempts goroutines by signals.
fn go(root: &Path, host: &Host) -> Result<()> {
    let go = match is_installed("go") {
        true => "go".into(),
        false => install_from_conda(host, &["go-nocgo"])?.join("bin/go"),
    };
    let mut build = command(go, root);
    let cache = metadata(root)?.target_directory.join("tools/go-cache");
    build.env("GOCACHE", cache).env("CGO_ENABLED", "0");
    build
        .args(["build", "-trimpath", "-o"])
        .arg(host.dir().join("goroutines"));
    run_checked(
        build.arg("xtask/libc/goroutines.go"),
        "cannot compile goroutines.go",
    )?;
    Job::start_with(host, "~", CHECKPOINT_OFTEN, "goroutines")?.roll_back(host)
}

/// Installs `packages` from conda-forge where jobs can read them, and returns their prefix.
fn install_from_conda(host: &Host, packages: &[&str]) -> Result<PathBuf> {
    let prefix = host.dir().join("conda");
    let mut create = command("micromamba", host.dir());
    create.args(["create", "--yes", "--quiet", "--channel", "conda-forge"]);
    create.arg("--prefix").arg(&prefix).args(packages);
    run_checked(
        &mut create,
        &format!("cannot install {}", packages.join(" and ")),
    )?;
    Ok(prefix)
}
