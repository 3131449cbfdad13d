//! Repository rules that the compiler cannot enforce. Each submodule implements one group of rules,
//! with unit tests that show each rule rejecting a bad sample.

mod code_map;
mod dependencies;
mod layers;
mod purity;
mod research;
mod sources;
mod tokens;

use std::path::Path;

use crate::repository::Repository;
use crate::violation::report;
use crate::{markdown, metadata};

/// The pure (sans-I/O) crates, which must not depend on the operating system.
const PURE_CRATES: [&str; 4] = [
    "crates/dsm/prefetch",
    "crates/base/wire",
    "crates/dsm/protocol",
    "crates/dsm/coherence",
];

/// Reports all violations in the repository at `root`, sorted by path and line.
pub(crate) fn run(root: &Path) -> anyhow::Result<()> {
    let repository = &Repository::read(root)?;
    let mut violations = dependencies::check(repository, &metadata(root)?);
    violations.extend(research::check(repository));
    violations.extend(purity::check(repository));
    violations.extend(sources::check(repository));
    violations.extend(layers::check(repository));
    violations.extend(code_map::check(repository));
    violations.extend(markdown::check_links(repository));
    violations.sort();
    report("tidy", &violations)
}
