//! Tests the documentation by running the commands in code blocks tagged `sh run`.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use crate::markdown;
use crate::repository::Repository;
use crate::shell;

/// Timeout per command. The full test suite takes over ten minutes on a slow machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1800);

/// The result of running a command.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Succeeded,
    Failed(String),
    TimedOut,
}

/// Runs every tagged command of README.md and docs/ in the repository root, and prints a summary.
pub(crate) fn run_all(root: &Path, repository: &Repository) -> Result<()> {
    let readme = repository.text("README.md").unwrap_or_default();
    if markdown::commands(readme).is_empty() {
        bail!("README.md has no runnable commands; tag its quick-start code block with `sh run`");
    }
    let mut report = Vec::new();
    for (path, text) in documents(repository) {
        for command in markdown::commands(text) {
            println!("── {path}:{}: {}", command.line, command.text);
            let started = Instant::now();
            let outcome = run(root, &command.text, COMMAND_TIMEOUT)?;
            report.push((path, command, outcome, started.elapsed()));
        }
    }
    println!();
    for (path, command, outcome, elapsed) in &report {
        let verdict = match outcome {
            Outcome::Succeeded => "ok".to_owned(),
            Outcome::Failed(status) => format!("FAILED ({status})"),
            Outcome::TimedOut => format!("TIMED OUT after {} s", COMMAND_TIMEOUT.as_secs()),
        };
        let seconds = elapsed.as_secs_f64();
        println!(
            "{path}:{}: {verdict}, {seconds:.1} s: {}",
            command.line, command.text
        );
    }
    let failed = report
        .iter()
        .filter(|(_, _, outcome, _)| *outcome != Outcome::Succeeded)
        .count();
    if failed > 0 {
        bail!("{failed} of {} documented commands failed", report.len());
    }
    Ok(())
}

/// Returns README.md followed by the Markdown files in docs/.
fn documents(repository: &Repository) -> impl Iterator<Item = (&str, &str)> {
    repository
        .files_under("README.md", "")
        .chain(repository.files_under("docs/", ".md"))
}

/// Runs a command with bash and no standard input. Kills it and its children after `timeout`.
fn run(root: &Path, command: &str, timeout: Duration) -> Result<Outcome> {
    // coreutils' `timeout` runs the command in a new process group and kills the whole group.
    let status = shell::command("timeout", root)
        .args(["--kill-after=10", &timeout.as_secs().to_string()])
        .args(["bash", "-euo", "pipefail", "-c", command])
        .stdin(Stdio::null())
        .status()
        .context("timeout (of coreutils) could not be started")?;
    Ok(match status.code() {
        Some(0) => Outcome::Succeeded,
        Some(124 | 137) => Outcome::TimedOut,
        _ => Outcome::Failed(status.to_string()),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(command: &str, seconds: u64) -> Outcome {
        run(Path::new("/"), command, Duration::from_secs(seconds)).unwrap()
    }

    #[test]
    fn a_command_succeeds_fails_or_times_out() {
        assert_eq!(
            outcome("test $PWD = / && ! read line", 60),
            Outcome::Succeeded
        );
        assert!(matches!(outcome("exit 3", 60), Outcome::Failed(_)));
        assert!(matches!(outcome("false | true", 60), Outcome::Failed(_)));
        assert_eq!(outcome("sleep 60 | cat", 1), Outcome::TimedOut);
    }

    #[test]
    fn failing_command_fails_the_check_but_others_still_run() {
        let root = tempfile::tempdir().unwrap();
        let run = |readme: &str, guide: &str| {
            run_all(
                root.path(),
                &Repository::from_files([("README.md", readme), ("docs/a.md", guide)]),
            )
        };
        assert!(run("```sh\ntrue\n```\n", "").is_err(), "no command");
        assert!(run("```sh run\ntrue\n```\n", "```sh run\ntrue\n```\n").is_ok());
        assert!(run("```sh run\nfalse\n```\n", "```sh run\ntouch ran\n```\n").is_err());
        assert!(root.path().join("ran").exists());
    }
}
