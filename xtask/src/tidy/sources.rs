//! Source style rules: every file starts with a module doc comment and has a bounded length, unsafe
//! code is confined to four crates, and every to-do marker references an issue.

use proc_macro2::TokenStream;

use super::tokens::walk;
use crate::repository::Repository;
use crate::violation::Violation;

/// Maximum number of lines in a source file.
const MAX_LINES: usize = 600;

/// Maximum number of characters in a line of Markdown prose or in a comment line.
const MAX_PROSE_WIDTH: usize = 100;

/// The only crates that may contain unsafe code.
const UNSAFE_CRATES: [&str; 5] = [
    "crates/base/sys/",
    "crates/process/process/src/sys/",
    "crates/process/undo/src/sys.rs",
    "crates/dsm/memory/",
    "crates/dsm/capi/",
];

/// To-do markers, split so that this file does not violate its own rule.
const TASK_MARKERS: [&str; 2] = [concat!("TO", "DO"), concat!("FIX", "ME")];

/// Suffixes of the non-Rust files that are searched for to-do markers.
const OTHER_SOURCES: [&str; 4] = [".md", ".toml", ".ci/run", ".sh"];

/// Checks every file.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (path, text) in repository.files() {
        if path.ends_with(".rs") {
            violations.extend(check_module_doc(path, text));
            violations.extend(check_length(path, text));
            violations.extend(check_unsafe(path, text.parse().unwrap_or_default()));
        }
        if path.ends_with(".rs") || OTHER_SOURCES.iter().any(|suffix| path.ends_with(suffix)) {
            violations.extend(check_task_markers(path, text));
        }
        violations.extend(check_prose_width(path, text));
    }
    violations
}

fn check_module_doc(path: &str, text: &str) -> Option<Violation> {
    let first = text.lines().next().unwrap_or_default();
    let doc = first.strip_prefix("//!").unwrap_or_default();
    doc.trim().is_empty().then(|| {
        let message = "the first line is not a `//!` comment";
        let remedy = "start with a comment that describes the file's purpose";
        Violation::new(path, 1, message, remedy)
    })
}

fn check_length(path: &str, text: &str) -> Option<Violation> {
    let lines = text.lines().count();
    (path.contains("src/") && lines > MAX_LINES).then(|| {
        let message = format!("{lines} lines, more than {MAX_LINES}");
        Violation::new(path, MAX_LINES + 1, message, "split the file into modules")
    })
}

/// Reports unsafe code outside `UNSAFE_CRATES`.
fn check_unsafe(path: &str, tokens: TokenStream) -> Vec<Violation> {
    let mut violations = Vec::new();
    walk(tokens, &mut |line, name, _| {
        if name == "unsafe" && !UNSAFE_CRATES.iter().any(|it| path.starts_with(it)) {
            let message = format!("unsafe code outside {}", UNSAFE_CRATES.join(", "));
            let remedy = "add a safe wrapper to plurix-sys";
            violations.push(Violation::new(path, line, message, remedy));
        }
    });
    violations
}

/// Reports overlong prose. Code, tables and lines with links cannot always be wrapped.
fn check_prose_width(path: &str, text: &str) -> Vec<Violation> {
    let markers: &[&str] = match path.rsplit('.').next() {
        Some("md") => &[""],
        Some("rs" | "c" | "h") => &["//!", "///", "//", "/*", "* "],
        Some("toml" | "py") => &["#"],
        _ => return Vec::new(),
    };
    let (mut violations, mut in_fence) = (Vec::new(), false);
    for (line, number) in text.lines().zip(1..) {
        let prose = markers.iter().find_map(|it| line.trim().strip_prefix(it));
        in_fence ^= prose.is_some_and(|it| it.trim().starts_with("```"));
        let is_prose = prose.is_some_and(|it| !in_fence && !it.trim().starts_with('|'));
        let has_link = line.contains("://") || line.contains("](");
        if is_prose && !has_link && line.chars().count() > MAX_PROSE_WIDTH {
            let message = format!("prose is wider than {MAX_PROSE_WIDTH} columns");
            violations.push(Violation::new(path, number, message, "wrap the line"));
        }
    }
    violations
}

fn check_task_markers(path: &str, text: &str) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        let mut words = line.split(|c: char| !c.is_alphanumeric() && c != '_');
        if words.any(|word| TASK_MARKERS.contains(&word)) && !names_an_issue(line) {
            let message = "to-do marker without an issue reference";
            let remedy = "resolve it, or reference the issue as `#N`";
            violations.push(Violation::new(path, number, message, remedy));
        }
    }
    violations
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
    fn unsafe_code_is_restricted_to_listed_crates() {
        let source =
            "//! No unsafe here.\n\nfn f() { unsafe { g(\"unsafe\") } }\nunsafe impl A {}\n";
        assert_eq!(lines(SOURCE, source), [3, 4]);
        assert!(lines("crates/dsm/memory/src/a.rs", source).is_empty());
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
