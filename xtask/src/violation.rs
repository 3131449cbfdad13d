//! A rule violation, printed as `path:line: ...` so that editors and terminals can link to it.

use anyhow::{Result, ensure};

/// The location and description of a rule violation, with a suggested fix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Violation {
    /// Path relative to the repository's root.
    pub(crate) path: String,
    /// 1-based line number.
    pub(crate) line: usize,
    /// What is wrong.
    pub(crate) message: String,
    /// How to fix the violation.
    pub(crate) remedy: String,
}

impl Violation {
    /// Creates a violation at the 1-based `line` of `path`.
    pub(crate) fn new(
        path: &str,
        line: usize,
        message: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            path: path.to_owned(),
            line,
            message: message.into(),
            remedy: remedy.into(),
        }
    }
}

/// Prints the violations that `check` found, and returns an error if there are any.
pub(crate) fn report(check: &str, violations: &[Violation]) -> Result<()> {
    for found in violations {
        let Violation { path, line, .. } = found;
        println!("{path}:{line}: {}; {}", found.message, found.remedy);
    }
    let count = violations.len();
    ensure!(count == 0, "{check}: {count} violation(s)");
    println!("{check}: ok");
    Ok(())
}
