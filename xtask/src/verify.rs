//! The checks that every change must pass, locally and in CI. `verify` modifies no files, and `fix`
//! applies the automatic fixes.

use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result};
use clap::ValueEnum;

use crate::shell::{self, run_checked};
use crate::{gpu, tidy};

/// One of the checks that `cargo xtask verify` runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Step {
    /// Source formatting (rustfmt).
    Format,
    /// Repository rules (`cargo xtask tidy`).
    Tidy,
    /// No rustc or clippy warnings, including in tests and benchmarks.
    Lints,
    /// All tests pass.
    Tests,
    /// The documentation builds without a warning.
    Docs,
}

/// Runs `steps`, or all steps if it is empty, and prints the duration of each. Stops at the first
/// failure.
pub(crate) fn verify(root: &Path, steps: &[Step]) -> Result<()> {
    let all = Step::value_variants();
    let steps = if steps.is_empty() { all } else { steps };
    for &step in steps {
        let name = format!("{step:?}").to_lowercase();
        println!("── {name}");
        let started = Instant::now();
        run(root, step).with_context(|| format!("{name} failed"))?;
        println!("── {name}: {:.1} s", started.elapsed().as_secs_f64());
    }
    Ok(())
}

/// Applies clippy's suggestions and formats the sources.
pub(crate) fn fix(root: &Path) -> Result<()> {
    let suggestions = "clippy --fix --allow-dirty --allow-staged --workspace --all-targets";
    cargo(root, suggestions)?;
    cargo(root, "fmt --all")?;
    cargo(root, gpu::FORMAT)
}

fn run(root: &Path, step: Step) -> Result<()> {
    let lints = "clippy --workspace --all-targets --test models -- -D warnings";
    match step {
        Step::Format => ["fmt --all", gpu::FORMAT]
            .iter()
            .try_for_each(|format| cargo(root, &format!("{format} --check"))),
        Step::Tidy => tidy::run(root),
        Step::Lints => cargo(root, lints),
        Step::Tests => cargo(root, "test --workspace"),
        Step::Docs => cargo(root, "doc --workspace --no-deps --document-private-items"),
    }
}

fn cargo(root: &Path, arguments: &str) -> Result<()> {
    let mut cargo = shell::cargo(root, arguments);
    cargo.env("RUSTDOCFLAGS", "-D warnings");
    run_checked(&mut cargo, &format!("cargo {arguments} failed"))
}
