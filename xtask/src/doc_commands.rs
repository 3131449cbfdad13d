//! Tests the documentation by running the commands in code blocks tagged `sh run`.

use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};

use crate::markdown::{self, DocumentedCommand};
use crate::repository::Repository;
use crate::shell;

/// Timeout per command. The full test suite takes over ten minutes on a slow machine.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1800);

/// The result of running a command. An error describes the failure for the summary.
type Outcome = Result<(), String>;

/// Runs every tagged command of README.md and docs/ in the repository root, and prints a summary.
pub(crate) fn run_all(root: &Path, repository: &Repository) -> Result<()> {
    let readme = repository.text("README.md").unwrap_or_default();
    if markdown::commands(readme).is_empty() {
        bail!("README.md has no runnable commands; tag its quick-start code block with `sh run`");
    }
    let (mut report, mut failed) = (Vec::new(), 0);
    let readme = repository.files_under("README.md", "");
    for (path, document) in readme.chain(repository.files_under("docs/", ".md")) {
        for DocumentedCommand { line, text } in markdown::commands(document) {
            println!("── {path}:{line}: {text}");
            let started = Instant::now();
            let outcome = run(root, &text, COMMAND_TIMEOUT)?;
            let seconds = started.elapsed().as_secs_f64();
            failed += usize::from(outcome.is_err());
            let verdict = outcome.err().unwrap_or_else(|| "ok".to_owned());
            report.push(format!("{path}:{line}: {verdict}, {seconds:.1} s: {text}"));
        }
    }
    println!("\n{}", report.join("\n"));
    if failed > 0 {
        bail!("{failed} of {} documented commands failed", report.len());
    }
    Ok(())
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
        Some(0) => Ok(()),
        Some(124 | 137) => Err(format!("TIMED OUT after {} s", timeout.as_secs())),
        _ => Err(format!("FAILED ({status})")),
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
        assert_eq!(outcome("test $PWD = / && ! read line", 60), Ok(()));
        let failure = |command, seconds| outcome(command, seconds).unwrap_err();
        assert!(failure("exit 3", 60).starts_with("FAILED"));
        assert!(failure("false | true", 60).starts_with("FAILED"));
        assert_eq!(failure("sleep 60 | cat", 1), "TIMED OUT after 1 s");
    }

    #[test]
    fn failing_command_fails_the_check_but_others_still_run() {
        let root = tempfile::tempdir().unwrap();
        let run = |readme: &str, guide: &str| {
            let files = [("README.md", readme), ("docs/a.md", guide)];
            run_all(root.path(), &Repository::from_files(files))
        };
        assert!(run("```sh\ntrue\n```\n", "").is_err(), "no command");
        assert!(run("```sh run\ntrue\n```\n", "```sh run\ntrue\n```\n").is_ok());
        assert!(run("```sh run\nfalse\n```\n", "```sh run\ntouch ran\n```\n").is_err());
        assert!(root.path().join("ran").exists());
    }
}
