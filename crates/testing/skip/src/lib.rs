//! Reports tests and checks that cannot run on this machine, and fails them in CI.
//!
//! libtest cannot skip a test at run time: it counts an early return as a pass and hides the
//! test's output. A test therefore calls [`skip`] before it returns early.
//!
//! | variable | effect |
//! |---|---|
//! | `CI=true` | a skip panics |
//! | `PLURIX_ALLOW_SKIP=miri,netem` | these requirements may be missing even in CI |
//! | `PLURIX_SKIP_LOG=FILE` | each skip is appended to the file, for the totals of `.ci/run` |

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Write as _};
use std::process::{Command, Stdio};
use std::{env, thread};

/// Reports that the calling test or check is skipped, wholly or in part, because `requirement`
/// (one word, such as `namespaces` or `cc`) is not met.
///
/// # Panics
/// In CI, unless `PLURIX_ALLOW_SKIP` lists `requirement`.
#[track_caller]
pub fn skip(requirement: &str, reason: impl Display) {
    let variable = |name| env::var(name).unwrap_or_default();
    let reason = reason.to_string().trim().replace('\n', "; ");
    assert!(
        may_skip(requirement, &variable("CI"), &variable("PLURIX_ALLOW_SKIP")),
        "cannot skip in CI: needs {requirement}: {reason}; \
         provide it, or add {requirement} to PLURIX_ALLOW_SKIP"
    );
    // libtest names each thread after its test.
    let subject = match thread::current().name() {
        Some("main") | None => format!("check {}", std::panic::Location::caller()),
        Some(test) => format!("test {test}"),
    };
    let line = format!("SKIPPED {subject} (needs {requirement}): {reason}\n");
    // Unlike `eprintln!`, a direct write is not captured by libtest.
    let _ = io::stderr().write_all(line.as_bytes());
    if let Some(path) = env::var_os("PLURIX_SKIP_LOG") {
        let log = File::options().append(true).create(true).open(path);
        log.and_then(|mut log| log.write_all(line.as_bytes()))
            .expect("cannot append to PLURIX_SKIP_LOG");
    }
}

/// Returns the value, or calls [`skip`] with the error and returns `None`.
#[track_caller]
pub fn or_skip<T>(requirement: &str, result: Result<T, impl Display>) -> Option<T> {
    match result {
        Ok(value) => Some(value),
        Err(reason) => {
            skip(requirement, reason);
            None
        }
    }
}

/// Returns whether `program` succeeds with `arguments`, and calls [`skip`] if it does not.
#[track_caller]
pub fn require_program(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    let result = match command.args(arguments).stdin(Stdio::null()).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{command:?} failed with {}", output.status)),
        Err(error) => Err(format!("cannot run {program}: {error}")),
    };
    or_skip(program, result).is_some()
}

fn may_skip(requirement: &str, ci: &str, allowed: &str) -> bool {
    matches!(ci, "" | "0" | "false") || allowed.split(',').any(|name| name.trim() == requirement)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "child process of the test below"]
    fn not_a_test_needs_a_missing_program() {
        assert!(!require_program("no-such-program", &[]));
    }

    #[test]
    fn a_skip_is_visible_and_fails_in_ci_unless_allowed() {
        for (ci, allowed, succeeds) in [
            ("", "", true),
            ("true", "", false),
            ("true", "miri", false),
            ("true", "miri,no-such-program", true),
        ] {
            let output = Command::new(env::current_exe().unwrap())
                .args(["--ignored", "not_a_test_needs_a_missing_program"])
                .envs([("CI", ci), ("PLURIX_ALLOW_SKIP", allowed)])
                .env_remove("PLURIX_SKIP_LOG")
                .output()
                .unwrap();
            assert_eq!(output.status.success(), succeeds, "{output:?}");
            let is_reported = String::from_utf8_lossy(&output.stderr).contains("SKIPPED");
            assert_eq!(is_reported, succeeds, "{output:?}");
        }
    }
}
