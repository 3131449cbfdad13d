//! Repository rules that the compiler cannot enforce. Each submodule implements one group of rules,
//! with unit tests that show each rule rejecting a bad sample.

mod code_map;
mod dependencies;
mod layers;
mod purity;
mod sources;
mod tokens;

use cargo_metadata::Metadata;

use crate::markdown;
use crate::repository::Repository;
use crate::violation::Violation;

/// The pure (sans-I/O) crates, which must not depend on the operating system.
const PURE_CRATES: [&str; 2] = ["wire", "protocol"];

/// Returns all violations in the repository, sorted by path and line.
pub(crate) fn check(repository: &Repository, metadata: &Metadata) -> Vec<Violation> {
    let mut violations = dependencies::check(repository, metadata);
    violations.extend(purity::check(repository));
    violations.extend(sources::check(repository));
    violations.extend(layers::check(repository));
    violations.extend(code_map::check(repository));
    violations.extend(markdown::check_links(repository));
    violations.sort();
    violations
}
