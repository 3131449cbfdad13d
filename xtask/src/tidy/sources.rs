//! Source style rules: every file starts with a module doc comment and has a bounded length, prose
//! is wrapped, every to-do marker references an issue, and deterministic crates have their lints.

use super::Violation;
use crate::repository::Repository;

/// Maximum number of lines in a source file.
const MAX_LINES: usize = 600;

/// Maximum number of characters in a line of Markdown prose or in a comment line.
const MAX_PROSE_WIDTH: usize = 100;

/// Crates that must be deterministic, although some of them do file I/O. Each needs its own
/// clippy.toml that bans clocks and randomness.
const DETERMINISTIC_CRATES: [&str; 4] = [
    "core/protocol",
    "core/coherence",
    "storage/store",
    "testing/sim",
];

/// To-do markers, split so that this file does not violate its own rule.
const TASK_MARKERS: [&str; 2] = [concat!("TO", "DO"), concat!("FIX", "ME")];

/// Suffixes of the non-Rust files that are searched for to-do markers.
const OTHER_SOURCES: [&str; 4] = [".md", ".toml", ".ci/run", ".sh"];

/// Checks every file.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (path, text) in repository.files() {
        let mut reject = |line, message: &str| violations.push(Violation::new(path, line, message));
        let is_rust = path.ends_with(".rs");
        if is_rust && !has_module_doc(text) {
            reject(1, "start with a `//!` comment on the file's purpose");
        }
        if is_rust && path.contains("src/") && text.lines().count() > MAX_LINES {
            reject(MAX_LINES + 1, "the file is too long; split it into modules");
        }
        for line in overlong_prose(path, text) {
            reject(line, &format!("wrap prose at {MAX_PROSE_WIDTH} columns"));
        }
        let is_source = is_rust || OTHER_SOURCES.iter().any(|suffix| path.ends_with(suffix));
        for (line, number) in text.lines().zip(1..) {
            if is_source && has_task_marker(line) && !names_an_issue(line) {
                reject(number, "to-do marker without an issue reference (`#N`)");
            }
        }
    }
    violations
}

/// Checks that the deterministic crates ban clocks and randomly ordered maps.
pub(crate) fn check_clippy_configs(repository: &Repository) -> Vec<Violation> {
    let check = |name| {
        let path = format!("crates/{name}/clippy.toml");
        let text = repository.text(&path).unwrap_or_default();
        let is_configured = text.contains("Instant::now") && text.contains("HashMap");
        let message = "determinism lints are missing; link to crates/core/protocol/clippy.toml";
        (!is_configured).then(|| Violation::new(&path, 1, message))
    };
    DETERMINISTIC_CRATES.iter().filter_map(check).collect()
}

fn has_module_doc(text: &str) -> bool {
    let doc = text.lines().next().and_then(|it| it.strip_prefix("//!"));
    doc.is_some_and(|doc| !doc.trim().is_empty())
}

/// Returns the numbers of the lines with overlong prose. Code, tables and lines with links cannot
/// always be wrapped.
fn overlong_prose(path: &str, text: &str) -> Vec<usize> {
    let markers: &[&str] = match path.rsplit('.').next() {
        Some("md") => &[""],
        Some("rs" | "c" | "h") => &["//!", "///", "//", "/*", "* "],
        Some("toml" | "py") => &["#"],
        _ => return Vec::new(),
    };
    let (mut numbers, mut in_fence) = (Vec::new(), false);
    for (line, number) in text.lines().zip(1..) {
        let prose = markers.iter().find_map(|it| line.trim().strip_prefix(it));
        in_fence ^= prose.is_some_and(|it| it.trim().starts_with("```"));
        let is_prose = prose.is_some_and(|it| !in_fence && !it.trim().starts_with('|'));
        let has_link = line.contains("://") || line.contains("](");
        if is_prose && !has_link && line.chars().count() > MAX_PROSE_WIDTH {
            numbers.push(number);
        }
    }
    numbers
}

fn has_task_marker(line: &str) -> bool {
    let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
    words.any(|word| TASK_MARKERS.contains(&word))
}

fn names_an_issue(line: &str) -> bool {
    let mut references = line.split('#').skip(1);
    references.any(|after| after.starts_with(|c: char| c.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "crates/dsm/plurix/src/a.rs";

    /// Returns the line numbers of the violations in a file.
    fn lines(path: &str, text: &str) -> Vec<usize> {
        let violations = check(&Repository::from_files([(path, text)]));
        violations.iter().map(|found| found.line).collect()
    }

    #[test]
    fn prose_is_limited_to_100_columns() {
        let (fits, long) = ("x".repeat(100), "x".repeat(101));
        let markdown = format!("{fits}\n```\n{long}\n```\n| {long}\n{long}\n");
        assert_eq!(lines("a.md", &markdown), [6]);
        assert_eq!(lines("a.rs", &format!("//! a\n{long}\n// {fits}")), [3]);
    }

    #[test]
    fn file_must_start_with_a_module_doc() {
        for bad in [
            "",
            "use a;\n",
            "//!\n",
            "// Why.\n",
            "\n//! Why.\n",
            "/// Why.\nfn f() {}\n",
        ] {
            assert_eq!(lines(SOURCE, bad), [1], "{bad:?}");
        }
        assert!(lines("crates/dsm/plurix/tests/a.rs", "//! Why.\n").is_empty());
    }

    #[test]
    fn a_file_of_601_lines_is_too_long() {
        let longest = format!("//! Why.\n{}", "\n".repeat(MAX_LINES - 1));
        assert!(lines(SOURCE, &longest).is_empty());
        assert_eq!(lines(SOURCE, &(longest.clone() + "\n")), [MAX_LINES + 1]);
    }

    #[test]
    fn missing_determinism_lints_are_reported() {
        const LINTS: &str = include_str!("../../../crates/core/protocol/clippy.toml");
        let lax = "allow-unwrap-in-tests = true";
        let repository = Repository::from_files([
            ("crates/core/protocol/clippy.toml", LINTS),
            ("crates/core/coherence/clippy.toml", LINTS),
            ("crates/storage/store/clippy.toml", lax),
        ]);
        let found = check_clippy_configs(&repository);
        let found: Vec<_> = found.into_iter().map(|it| it.path).collect();
        let expected =
            ["storage/store", "testing/sim"].map(|it| format!("crates/{it}/clippy.toml"));
        assert_eq!(found, expected);
    }

    #[test]
    fn task_marker_must_reference_an_issue() {
        for marker in TASK_MARKERS {
            let bare = format!("//! Why.\n// {marker}: later\n");
            let named = format!("//! Why.\n// {marker}(#12): later\n");
            assert_eq!(lines(SOURCE, &bare), [2]);
            assert!(lines(SOURCE, &named).is_empty());
            assert_eq!(lines("docs/guide.md", &format!("{marker} # later")), [1]);
            assert!(lines(SOURCE, &format!("//! {marker}S")).is_empty());
        }
    }
}
