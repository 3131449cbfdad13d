//! Rules about where an identifier may occur in Rust source.
//!
//! - Unsafe code is confined to a few crates.
//! - The CLI uses the research crates only in its optional `research` folder.
//! - A top-level module of the `plurix` crate or of the CLI uses only lower layers, so that it can
//!   be read and tested without the higher ones.
//! - The pure (sans-I/O) crates, including their tests, use no clocks, sockets, files, threads,
//!   environment variables or randomness, so that a seed reproduces a simulator run exactly.

use std::path::Path;

use proc_macro2::TokenTree;

use super::tokens::{next_segments, starts_with, walk};
use super::{PURE_CRATES, Violation};
use crate::repository::Repository;

/// The only crates that may contain unsafe code.
const UNSAFE_CRATES: [&str; 7] = [
    "crates/base/sys/",
    "crates/process/checkpointer/src/arch/",
    "crates/process/checkpointer/src/sys/",
    "crates/process/undo/src/arch/",
    "crates/process/undo/src/sys.rs",
    "crates/core/memory/",
    "crates/dsm/capi/",
];

const CLI: &str = "crates/cli/src/";
const RESEARCH_CRATES: [&str; 4] = ["apps", "compare", "estimate", "trace"];

/// The source folders whose top-level modules form layers, each with those modules.
const LAYERED_CRATES: [(&str, &[&str]); 2] = [
    ("crates/dsm/plurix/src/", LIBRARY_LAYERS),
    (CLI, CLI_LAYERS),
];

/// The top-level modules of the `plurix` crate, lowest layer first. The layers below `station` use
/// only transactions, not the `Station` type.
const LIBRARY_LAYERS: &[&str] = &[
    "error",
    "threading",
    "plain",
    "ptr",
    "platform",
    "session",
    "transaction",
    "heap",
    "station",
    "collections",
    "outbox",
    "admin",
    "checkpoint",
    "team",
    "task",
    "cluster",
    "guide",
];

/// The top-level modules of the CLI, lowest layer first.
const CLI_LAYERS: &[&str] = &[
    // Formatting and output.
    "units",
    "quoting",
    "timestamp",
    "output",
    "logging",
    "progress_bar",
    "table",
    "timeline",
    // The stand-in, which runs inside a job.
    "srun",
    // What several commands share.
    "client",
    "reporter",
    "checkpoint_format",
    "restore_point",
    "checkpoint_options",
    "server_settings",
    "backup",
    "metrics",
    // Running and controlling a job.
    "control_directory",
    "executable",
    "run",
    "control",
    "research",
    // The other commands.
    "agent",
    "cluster",
    "doctor",
    "drain",
    "restore",
    "test_team",
    // The command line, which names all commands.
    "arguments",
];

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

/// Checks all Rust files.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (path, text) in repository.files_under("", ".rs") {
        let mut reject = |line, message| violations.push(Violation::new(path, line, message));
        let Ok(tokens) = text.parse() else {
            reject(1, "cannot tokenize the file".to_owned());
            continue;
        };
        let module = LayeredModule::containing(path);
        if module.is_some_and(|module| !module.layers.contains(&module.name)) {
            reject(1, format!("unknown layer; add it to {}", file!()));
        }
        let code = text.split("#[cfg(test)]\nmod tests {").next();
        let lines_before_tests = code.unwrap_or_default().lines().count();
        walk(tokens, &mut |line, name, after| {
            let module = module.filter(|_| line <= lines_before_tests);
            let problems = [
                misplaced_unsafe(path, name),
                misplaced_research(path, name),
                module.and_then(|module| module.upward_use(name, after)),
                impurity(path, name, after),
            ];
            for message in problems.into_iter().flatten() {
                reject(line, message);
            }
        });
    }
    violations
}

fn misplaced_unsafe(path: &str, name: &str) -> Option<String> {
    let is_misplaced = name == "unsafe" && !UNSAFE_CRATES.iter().any(|it| path.starts_with(it));
    is_misplaced.then(|| "unsafe code; add a safe wrapper to plurix-sys".to_owned())
}

fn misplaced_research(path: &str, name: &str) -> Option<String> {
    let is_research = RESEARCH_CRATES.contains(&name.strip_prefix("plurix_")?);
    let is_product = !path.strip_prefix(CLI)?.starts_with("research/");
    (is_research && is_product).then(|| format!("{name} is used outside {CLI}research"))
}

/// A top-level module of one of the [`LAYERED_CRATES`].
#[derive(Clone, Copy)]
struct LayeredModule<'a> {
    name: &'a str,
    /// All top-level modules of its crate, lowest layer first.
    layers: &'static [&'static str],
}

impl<'a> LayeredModule<'a> {
    /// Returns the module that contains `path`, unless the file is a crate root or a test.
    fn containing(path: &'a str) -> Option<Self> {
        LAYERED_CRATES.into_iter().find_map(|(folder, layers)| {
            let name = path.strip_prefix(folder)?.split(['/', '.']).next()?;
            let is_exempt = matches!(name, "lib" | "main") || path.contains("/tests/");
            (!is_exempt).then_some(Self { name, layers })
        })
    }

    /// Checks `identifier`, followed by the tokens `after`, if it starts a `crate::` path.
    fn upward_use(self, identifier: &str, after: &[TokenTree]) -> Option<String> {
        if identifier != "crate" {
            return None;
        }
        let layer = |module: &str| self.layers.iter().position(|layer| *layer == module);
        let own_layer = layer(self.name)?;
        let mut used = next_segments(after).into_iter();
        let higher = used.find(|used| layer(used) > Some(own_layer))?;
        Some(format!(
            "{} uses {higher}, which is a layer above it",
            self.name
        ))
    }
}

/// Checks the identifier `name`, followed by the tokens `after`, if it is in a pure crate.
fn impurity(path: &str, name: &str, after: &[TokenTree]) -> Option<String> {
    let is_pure = PURE_CRATES.iter().any(|it| Path::new(path).starts_with(it));
    if !is_pure || EXCEPTIONS.contains(&(path, name)) {
        return None;
    }
    if IMPURE_NAMES.contains(&name) || IMPURE_MACROS.contains(&name) && starts_with(after, "!") {
        return Some(format!("a pure crate uses {name}"));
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

    /// Returns the line numbers of the violations in a file under `crates/`.
    fn lines(path: &str, source: &str) -> Vec<usize> {
        let repository = Repository::from_files([(&format!("crates/{path}"), source)]);
        check(&repository).iter().map(|found| found.line).collect()
    }

    #[test]
    fn each_rule_applies_to_its_files() {
        let thread_local = "thread_local! { static A: u8 = 0; }";
        let unsafe_code = "// No unsafe.\nfn f() { unsafe { g(\"unsafe\") } }\nunsafe impl A {}";
        let research = "use plurix_apps::App;";
        for (path, source, expected) in [
            ("base/wire/src/a.rs", "fn f() {", &[1][..]),
            ("base/net/src/a.rs", unsafe_code, &[2, 3]),
            ("core/memory/src/a.rs", unsafe_code, &[]),
            ("cli/src/cluster/station.rs", research, &[1]),
            ("cli/src/research/demo.rs", research, &[]),
            ("base/net/src/a.rs", "use std::net::TcpStream;", &[]),
            ("core/protocol/tests/a.rs", "use std::fs;", &[1]),
            // An exception holds for one name in one file.
            ("base/wire/src/mutant.rs", thread_local, &[]),
            ("base/wire/src/ids.rs", thread_local, &[1]),
            ("base/wire/src/mutant.rs", "use std::fs;", &[1]),
        ] {
            assert_eq!(lines(path, source), expected, "{path}: {source}");
        }
    }

    #[test]
    fn a_module_uses_only_those_below_it() {
        let unit_test = "#[cfg(test)]\nmod tests { use crate::heap; }";
        for (path, source, expected) in [
            ("heap/a.rs", "use crate::transaction::Transaction;", &[][..]),
            ("heap/a.rs", "\nuse crate::{Ptr, station::Station};", &[2]),
            ("heap/tests/a.rs", "use crate::station::Station;", &[]),
            ("ptr.rs", unit_test, &[]),
            ("ptr.rs", "fn a() { crate::heap::b() }", &[1]),
            ("new.rs", "", &[1]),
        ] {
            let found = lines(&format!("dsm/plurix/src/{path}"), source);
            assert_eq!(found, expected, "{path}: {source}");
        }
    }

    #[test]
    fn the_cli_has_layers_of_its_own() {
        for (path, source, expected) in [
            ("control/a.rs", "use crate::{Exit, run};", &[][..]),
            ("run/a.rs", "use crate::control::Command;", &[1]),
            ("main.rs", "use crate::arguments;", &[]),
            ("heap.rs", "", &[1]),
        ] {
            let found = lines(&format!("cli/src/{path}"), source);
            assert_eq!(found, expected, "{path}: {source}");
        }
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
            let found = lines("core/protocol/src/a.rs", &source);
            assert!(!found.is_empty(), "{bad}");
            assert!(found.iter().all(|line| *line == 3), "{bad}: {found:?}");
        }
    }

    #[test]
    fn comments_strings_and_pure_modules_are_allowed() {
        let source = r#"//! No std::time::Instant here.
            use std::{collections::BTreeMap, fmt, mem};
            use rustc_hash::FxHashMap;
            /// See std::net.
            fn f(time: u64, net: u8) -> &'static str { "std::fs println!" }
        "#;
        assert!(lines("core/protocol/src/a.rs", source).is_empty());
    }
}
