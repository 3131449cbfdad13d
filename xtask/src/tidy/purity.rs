//! Checks that the pure (sans-I/O) crates use no clocks, sockets, files, threads, environment
//! variables or randomness, so that a seed reproduces a simulator run exactly. The check works on
//! tokens and ignores comments and strings.

use proc_macro2::{TokenStream, TokenTree};

use super::PURE_CRATES;
use super::tokens::{next_segments, starts_with, walk};
use crate::repository::Repository;
use crate::violation::Violation;

/// Standard library modules that access the operating system.
const IMPURE_MODULES: [&str; 8] = ["env", "fs", "io", "net", "os", "process", "thread", "time"];

/// Identifiers that are forbidden regardless of their path. The standard hash map is randomly
/// seeded, so its iteration order is nondeterministic.
const IMPURE_NAMES: [&str; 17] = [
    "HashMap",
    "HashSet",
    "Instant",
    "RandomState",
    "SystemTime",
    "UNIX_EPOCH",
    "async_std",
    "chrono",
    "crossbeam",
    "fastrand",
    "getrandom",
    "libc",
    "mio",
    "rand",
    "rustix",
    "thread_local",
    "tokio",
];

/// Macros that write to stdout or stderr.
const IMPURE_MACROS: [&str; 5] = ["dbg", "eprint", "eprintln", "print", "println"];

/// Per-file exceptions. The active mutant is thread-local so that tests can run in parallel, and it
/// exists only in test builds.
const EXCEPTIONS: [(&str, &str); 1] = [("crates/base/wire/src/mutant.rs", "thread_local")];

/// Crates that must be deterministic, although some of them do file I/O. Each needs its own
/// clippy.toml that bans clocks and randomness.
const DETERMINISTIC_CRATES: [&str; 4] = [
    "dsm/protocol",
    "dsm/coherence",
    "storage/store",
    "testing/sim",
];

/// Checks all source files of the pure crates, including tests, and the clippy configuration of the
/// deterministic crates.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let configs = DETERMINISTIC_CRATES.map(|name| check_clippy_config(repository, name));
    let mut violations = Vec::from_iter(configs.into_iter().flatten());
    for name in PURE_CRATES {
        for (path, text) in repository.files_under(&format!("{name}/"), ".rs") {
            match text.parse::<TokenStream>() {
                Ok(tokens) => violations.extend(check_file(path, tokens)),
                Err(error) => {
                    let line = error.span().start().line;
                    let message = format!("cannot tokenize the file: {error}");
                    violations.push(Violation::new(path, line, message, "make it compile"));
                }
            }
        }
    }
    violations
}

fn check_clippy_config(repository: &Repository, name: &str) -> Option<Violation> {
    let path = format!("crates/{name}/clippy.toml");
    let text = repository.text(&path).unwrap_or_default();
    let is_configured = text.contains("Instant::now") && text.contains("HashMap");
    (!is_configured).then(|| {
        let message = "clippy.toml does not ban clocks and randomly ordered maps in this crate";
        let remedy = "link it to crates/dsm/protocol/clippy.toml";
        Violation::new(&path, 1, message, remedy)
    })
}

fn check_file(path: &str, tokens: TokenStream) -> Vec<Violation> {
    let mut violations = Vec::new();
    walk(tokens, &mut |line, name, after| {
        if !EXCEPTIONS.contains(&(path, name))
            && let Some(message) = impurity(name, after)
        {
            let remedy = "pass the value in, or use an ordered or seeded type";
            violations.push(Violation::new(path, line, message, remedy));
        }
    });
    violations
}

/// Returns a message if the identifier `name`, followed by the tokens `after`, is forbidden.
fn impurity(name: &str, after: &[TokenTree]) -> Option<String> {
    if IMPURE_NAMES.contains(&name) {
        return Some(format!("a pure crate mentions {name}"));
    }
    if IMPURE_MACROS.contains(&name) && starts_with(after, "!") {
        return Some(format!("a pure crate calls {name}!"));
    }
    if !["std", "core", "alloc"].contains(&name) {
        return None;
    }
    if matches!(after.first(), Some(TokenTree::Ident(next)) if next == "as") {
        let message = format!("a pure crate renames {name}, which hides what it uses");
        return Some(message);
    }
    let mut modules = next_segments(after).into_iter();
    modules.find_map(|module| match module.as_str() {
        "*" | "self" => Some(format!("{name}::{module} hides what a pure crate uses")),
        _ if IMPURE_MODULES.contains(&module.as_str()) => {
            Some(format!("a pure crate mentions {name}::{module}"))
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINTS: &str = include_str!("../../../crates/dsm/protocol/clippy.toml");

    fn lines(path: &str, source: &str) -> Vec<usize> {
        let repository = Repository::from_files([
            (path, source),
            ("crates/dsm/protocol/clippy.toml", LINTS),
            ("crates/dsm/coherence/clippy.toml", LINTS),
            ("crates/storage/store/clippy.toml", LINTS),
            ("crates/testing/sim/clippy.toml", LINTS),
        ]);
        check(&repository).iter().map(|found| found.line).collect()
    }

    #[test]
    fn missing_determinism_lints_are_reported() {
        let lax = "allow-unwrap-in-tests = true";
        let repository = Repository::from_files([
            ("crates/dsm/protocol/clippy.toml", LINTS),
            ("crates/dsm/coherence/clippy.toml", LINTS),
            ("crates/storage/store/clippy.toml", lax),
        ]);
        let found: Vec<_> = check(&repository).into_iter().map(|v| v.path).collect();
        let expected =
            ["storage/store", "testing/sim"].map(|it| format!("crates/{it}/clippy.toml"));
        assert_eq!(found, expected);
    }

    #[test]
    fn impure_code_is_reported_with_its_line_number() {
        for bad in [
            "use std::time::Instant;",
            "use std::time::Duration;",
            "use std::{fmt, net::TcpStream};",
            "use ::std::fs;",
            "use core::net::IpAddr;",
            "use std::*;",
            "use std as other;",
            "use std::{self as other};",
            "extern crate std as other;",
            "fn f() { std::thread::spawn(|| ()); }",
            "fn f() { g(std::env::var(\"X\")); }",
            "macro_rules! m { () => { std::os::fd::AsFd } }",
            "fn f(map: HashMap<u8, u8>) {}",
            "use std::collections::{BTreeMap, HashSet};",
            "use std::hash::RandomState;",
            "fn f() { rand::random() }",
            "fn f() { getrandom::fill(&mut []) }",
            "async fn f() { tokio::task::yield_now().await }",
            "thread_local! { static A: u8 = 0; }",
            "fn f() { println!() }",
        ] {
            let source = format!("//! Why.\n\n{bad}\n");
            let found = lines("crates/dsm/protocol/src/a.rs", &source);
            assert!(!found.is_empty(), "{bad}");
            assert!(found.iter().all(|line| *line == 3), "{bad}: {found:?}");
        }
    }

    #[test]
    fn unparsable_file_is_reported() {
        assert_eq!(lines("crates/base/wire/src/a.rs", "fn f() {").len(), 1);
    }

    #[test]
    fn comments_strings_and_pure_modules_are_allowed() {
        let source = r#"//! No std::time::Instant here.
            use std::{collections::BTreeMap, fmt, mem};
            use rustc_hash::FxHashMap;
            /// See std::net.
            fn f(time: u64, net: u8) -> &'static str { "std::fs println!" }
        "#;
        assert!(lines("crates/dsm/protocol/src/a.rs", source).is_empty());
    }

    #[test]
    fn the_rules_cover_only_pure_crates_with_their_tests_and_exceptions() {
        let thread_local = "thread_local! { static A: u8 = 0; }";
        for (path, source, expected) in [
            ("dsm/plurix/src/a.rs", "use std::net::TcpStream;", &[][..]),
            ("dsm/protocol/tests/a.rs", "use std::fs;", &[1]),
            // An exception holds for one name in one file.
            ("base/wire/src/mutant.rs", thread_local, &[]),
            ("base/wire/src/ids.rs", thread_local, &[1]),
            ("base/wire/src/mutant.rs", "use std::fs;", &[1]),
        ] {
            assert_eq!(lines(&format!("crates/{path}"), source), expected, "{path}");
        }
    }
}
