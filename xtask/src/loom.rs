//! Runs the loom models. They need `--cfg loom`, so they use a separate target directory to avoid
//! invalidating the normal build.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use crate::metadata;
use crate::shell::cargo;

/// Crates that have loom models, which are all in modules named `models`.
const PACKAGES: [&str; 2] = ["plurix-sys", "plurix"];

/// Runs all models and prints the number of interleavings explored.
pub(crate) fn run(root: &Path) -> Result<()> {
    let target = metadata(root)?.target_directory.join("loom");
    let rustflags = std::env::var("RUSTFLAGS").unwrap_or_default();
    let mut command = cargo(root, "test --quiet --lib");
    command.args(PACKAGES.iter().flat_map(|name| ["--package", name]));
    // Run only the loom tests. Each uses one CPU and prints a one-line result.
    command.args(["--", "models::"]);
    command.env("RUSTFLAGS", format!("{rustflags} --cfg loom"));
    command.env("CARGO_TARGET_DIR", target);
    command.stdout(Stdio::piped());
    let started = Instant::now();
    let mut child = command.spawn().context("cargo could not be started")?;
    let output = child.stdout.take().context("stdout is not piped")?;
    let (mut models, mut interleavings) = (0, 0);
    for line in BufReader::new(output).lines() {
        let line = line?;
        println!("{line}");
        if let Some(count) = parse_interleavings(&line) {
            models += 1;
            interleavings += count;
        }
    }
    let status = child.wait()?;
    let failure = "a loom model failed, or a deliberately broken model passed";
    ensure!(status.success(), "{failure} ({status})");
    ensure!(models > 0, "no model was run");
    let seconds = started.elapsed().as_secs_f64();
    println!("loom: {models} models hold, in {interleavings} interleavings ({seconds:.0} s)");
    Ok(())
}

/// Parses the number of interleavings from a model's result line.
fn parse_interleavings(line: &str) -> Option<u64> {
    let (_, count) = line.split_once(": holds in ")?;
    count.strip_suffix(" interleavings")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interleaving_count_is_parsed_from_output() {
        for (line, count) in [
            ("a model: holds in 29 interleavings", Some(29)),
            (".another: holds in 1 interleavings", Some(1)),
            ("test result: ok. 5 passed", None),
        ] {
            assert_eq!(parse_interleavings(line), count, "{line}");
        }
    }
}
