//! Runs the fuzz targets under libFuzzer with the stable toolchain. Stable rustc has LLVM's
//! coverage instrumentation, and assertion failures need no sanitizer. The only other requirement
//! is a C++ compiler to build libFuzzer.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result, bail};
use clap::Args;

use crate::metadata;
use crate::shell::{cargo, command, run_checked};

/// A rustc wrapper that adds coverage instrumentation to workspace crates only.
const WRAPPER: &str = "fuzz/instrument";
/// libFuzzer flags. An input that exceeds the memory or time limit counts as a failure.
const LIMITS: [&str; 3] = ["-rss_limit_mb=1024", "-timeout=10", "-print_final_stats=1"];

/// Options of `cargo xtask fuzz`.
#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Target to fuzz, named as in fuzz/corpus (default: all).
    #[arg(long)]
    target: Option<String>,
    /// Fuzzing time per target, in seconds.
    #[arg(long, default_value_t = 60)]
    seconds: u32,
    /// Skip with a message if no C++ compiler is available to build libFuzzer.
    #[arg(long)]
    if_possible: bool,
}

/// Builds the targets and runs them in sequence, stopping at the first failure.
pub(crate) fn fuzz(root: &Path, options: &Options) -> Result<()> {
    let all = targets(root)?;
    let names = all.join(", ");
    let chosen = match &options.target {
        None => all,
        Some(name) if all.contains(name) => vec![name.clone()],
        Some(name) => bail!("unknown fuzz target '{name}'; available targets: {names}"),
    };
    if options.if_possible && !has_cpp_compiler() {
        plurix_skip::skip("c++", "libFuzzer cannot be built without a C++ compiler");
        return Ok(());
    }
    build(root)?;
    let bin_dir = metadata(root)?.target_directory.join("debug");
    for name in chosen {
        println!("── {name}");
        run(root, bin_dir.as_std_path(), &name, options.seconds)?;
    }
    Ok(())
}

/// Returns the target names, which are the directories of the seed corpus.
fn targets(root: &Path) -> Result<Vec<String>> {
    let directory = root.join("fuzz/corpus");
    let entries =
        fs::read_dir(&directory).with_context(|| format!("cannot list {}", directory.display()))?;
    let mut names = Vec::new();
    for entry in entries {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.sort();
    Ok(names)
}

fn has_cpp_compiler() -> bool {
    let compiler = env::var("CXX").unwrap_or_else(|_| "c++".to_owned());
    let output = Command::new(compiler).arg("--version").output();
    output.is_ok_and(|output| output.status.success())
}

fn build(root: &Path) -> Result<()> {
    let mut build = cargo(root, "build -p plurix-fuzz --bins --features libfuzzer");
    build.env("RUSTC_WORKSPACE_WRAPPER", root.join(WRAPPER));
    let error_message = "the fuzz targets could not be built; libFuzzer needs a C++ compiler";
    run_checked(&mut build, error_message)
}

/// Fuzzes one target. Saves new inputs in target/fuzz and a failing input in fuzz/regressions.
fn run(root: &Path, bin_dir: &Path, name: &str, seconds: u32) -> Result<()> {
    let corpus = root.join("target/fuzz").join(name);
    let regressions = root.join("fuzz/regressions").join(name);
    for directory in [&corpus, &regressions] {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let mut target = command(bin_dir.join("fuzz"), root);
    target
        .env("PLURIX_FUZZ_TARGET", name)
        .args(LIMITS)
        .arg(format!("-max_total_time={seconds}"))
        .arg(format!("-artifact_prefix={}/", regressions.display()))
        .arg(&corpus)
        .arg(root.join("fuzz/corpus").join(name))
        .arg(&regressions);
    let error_message = format!(
        "{name} failed; the input is in {}: rename it after the bug and describe it in \
         fuzz/README.md",
        regressions.display()
    );
    let result = run_checked(&mut target, &error_message);
    // Remove the directory if it is empty, so that it does not suggest a finding.
    let _ = fs::remove_dir(&regressions);
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_has_a_name_in_the_library() {
        let root = crate::root().unwrap();
        let library = fs::read_to_string(root.join("fuzz/src/lib.rs")).unwrap();
        let names = targets(&root).unwrap();
        assert!(!names.is_empty());
        for name in names {
            assert!(library.contains(&format!("\n    {name}: ")), "{name}");
        }
    }
}
