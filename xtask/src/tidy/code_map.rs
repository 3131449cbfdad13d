//! Checks that the code map in ARCHITECTURE.md lists every crate and mentions only paths that
//! exist.

use std::collections::BTreeSet;

use crate::repository::Repository;
use crate::violation::Violation;

const MAP: &str = "ARCHITECTURE.md";

/// Compares the code map with the directory tree.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let Some(text) = repository.text(MAP) else {
        return vec![Violation::new(
            MAP,
            1,
            "missing",
            "write it, with a map of the crates",
        )];
    };
    let named: Vec<(usize, &str)> = text
        .lines()
        .enumerate()
        .flat_map(|(index, line)| paths(line).map(move |path| (index + 1, path)))
        .collect();
    let missing = crates(repository)
        .into_iter()
        .filter(|directory| !named.iter().any(|(_, path)| path == directory));
    let stale = named.iter().filter(|(_, path)| !repository.exists(path));
    let missing = missing.map(|directory| {
        Violation::new(
            MAP,
            1,
            format!("the code map does not name {directory}"),
            "add it",
        )
    });
    let stale = stale.map(|(line, path)| {
        Violation::new(
            MAP,
            *line,
            format!("{path} does not exist"),
            "update or remove the path",
        )
    });
    missing.chain(stale).collect()
}

/// Returns the directories of all crates.
fn crates(repository: &Repository) -> BTreeSet<&str> {
    let manifests = repository
        .files()
        .filter_map(|(path, _)| path.strip_suffix("/Cargo.toml"));
    manifests
        .filter(|directory| directory.starts_with("crates/") || *directory == "xtask")
        .collect()
}

/// Returns the repository paths in `line`: words that start with `crates/` or `xtask/`, or equal
/// `xtask`.
fn paths(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !c.is_ascii_alphanumeric() && !"/_-.".contains(c))
        .map(|word| word.trim_end_matches(['.', '/']))
        .filter(|word| {
            word.starts_with("crates/") || *word == "xtask" || word.starts_with("xtask/")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(map: &str) -> Vec<(usize, String)> {
        let repository = Repository::from_files([
            (MAP, map),
            ("crates/core/wire/Cargo.toml", ""),
            ("crates/core/wire/src/lib.rs", ""),
            ("xtask/Cargo.toml", ""),
        ]);
        check(&repository)
            .into_iter()
            .map(|v| (v.line, v.message))
            .collect()
    }

    #[test]
    fn complete_map_passes() {
        assert!(
            found("`crates/core/wire/` and [wire](crates/core/wire/src/lib.rs), `xtask`.")
                .is_empty()
        );
    }

    #[test]
    fn missing_crate_is_reported() {
        let message = "the code map does not name crates/core/wire".to_owned();
        assert_eq!(
            found("`crates/core/wire/src/lib.rs` and `xtask`"),
            [(1, message)]
        );
    }

    #[test]
    fn stale_path_is_reported_with_its_line_number() {
        let message = "crates/gone does not exist".to_owned();
        assert_eq!(
            found("`crates/core/wire`, xtask\n\n`crates/gone`"),
            [(3, message)]
        );
    }

    #[test]
    fn missing_architecture_file_is_reported() {
        assert_eq!(check(&Repository::default()).len(), 1);
    }
}
