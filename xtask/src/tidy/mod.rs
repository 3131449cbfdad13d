//! Repository rules that the compiler cannot enforce. Each submodule implements one group of rules,
//! with unit tests that show each rule rejecting a bad sample.

mod architecture;
mod code_map;
mod dependencies;
mod identifiers;
mod sources;
mod tokens;

use std::path::Path;

use anyhow::{Result, ensure};

use crate::repository::Repository;
use crate::{markdown, metadata};

/// The pure (sans-I/O) crates, which must not depend on the operating system.
const PURE_CRATES: [&str; 4] = [
    "crates/core/prefetch",
    "crates/base/wire",
    "crates/core/protocol",
    "crates/core/coherence",
];

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Violation {
    /// Path relative to the repository's root.
    pub(crate) path: String,
    /// 1-based line number.
    pub(crate) line: usize,
    /// What is wrong and, unless that is obvious, how to fix it.
    pub(crate) message: String,
}

impl Violation {
    pub(crate) fn new(path: &str, line: usize, message: impl Into<String>) -> Self {
        Self {
            path: path.to_owned(),
            line,
            message: message.into(),
        }
    }
}

/// Prints all violations in the repository at `root` as `path:line: message`, so that editors and
/// terminals can link to them.
pub(crate) fn run(root: &Path) -> Result<()> {
    let repository = &Repository::read(root)?;
    let mut violations = dependencies::check(&metadata(root)?);
    violations.extend(identifiers::check(repository));
    violations.extend(architecture::check(repository));
    violations.extend(sources::check(repository));
    violations.extend(sources::check_clippy_configs(repository));
    violations.extend(code_map::check(repository));
    violations.extend(markdown::check_links(repository));
    violations.sort();
    for found in &violations {
        println!("{}:{}: {}", found.path, found.line, found.message);
    }
    ensure!(violations.is_empty(), "{} violation(s)", violations.len());
    println!("tidy: ok");
    Ok(())
}
