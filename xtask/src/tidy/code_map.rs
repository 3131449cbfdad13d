//! Checks that the code map in ARCHITECTURE.md lists every crate and mentions only paths that
//! exist.

use std::collections::BTreeSet;

use super::Violation;
use crate::repository::Repository;

const MAP: &str = "ARCHITECTURE.md";

/// Compares the code map with the directory tree.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let text = repository.text(MAP).unwrap_or_default();
    let mut unnamed = crates(repository);
    let mut violations = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        for path in paths(line) {
            unnamed.remove(path);
            if !repository.exists(path) {
                let message = format!("{path} does not exist");
                violations.push(Violation::new(MAP, number, message));
            }
        }
    }
    for directory in unnamed {
        let message = format!("the code map does not name {directory}");
        violations.push(Violation::new(MAP, 1, message));
    }
    violations
}

/// Returns the directories of all crates.
fn crates(repository: &Repository) -> BTreeSet<&str> {
    repository
        .files()
        .filter_map(|(path, _)| path.strip_suffix("/Cargo.toml"))
        .filter(|directory| directory.starts_with("crates/") || *directory == "xtask")
        .collect()
}

/// Returns the repository paths in `line`: words that start with `crates/` or `xtask/`, or equal
/// `xtask`.
fn paths(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_ascii_alphanumeric() && !"/_-.".contains(c))
        .map(|word| word.trim_end_matches(['.', '/']))
        .filter(|word| word.starts_with("crates/") || word.split('/').next() == Some("xtask"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(map: &str) -> Vec<(usize, String)> {
        let repository = Repository::from_files([
            (MAP, map),
            ("crates/base/wire/Cargo.toml", ""),
            ("crates/base/wire/src/lib.rs", ""),
            ("xtask/Cargo.toml", ""),
        ]);
        let violations = check(&repository).into_iter();
        violations.map(|v| (v.line, v.message)).collect()
    }

    #[test]
    fn complete_map_passes() {
        let map = "`crates/base/wire/` and [wire](crates/base/wire/src/lib.rs), `xtask`.";
        assert_eq!(found(map), []);
    }

    #[test]
    fn missing_crate_is_reported() {
        let message = "the code map does not name crates/base/wire".to_owned();
        let map = "`crates/base/wire/src/lib.rs` and `xtask`";
        assert_eq!(found(map), [(1, message)]);
    }

    #[test]
    fn stale_path_is_reported_with_its_line_number() {
        let message = "crates/gone does not exist".to_owned();
        let map = "`crates/base/wire`, xtask\n\n`crates/gone`";
        assert_eq!(found(map), [(3, message)]);
    }

    #[test]
    fn missing_architecture_file_is_reported() {
        let repository = Repository::from_files([("xtask/Cargo.toml", "")]);
        assert_eq!(check(&repository).len(), 1);
    }
}
