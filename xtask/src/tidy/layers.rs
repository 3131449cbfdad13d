//! Checks the layering of the `plurix` crate: a module may use only lower layers, so that it can be
//! read and tested without the higher ones.

use proc_macro2::TokenStream;

use super::tokens::{next_segments, walk};
use crate::repository::Repository;
use crate::violation::Violation;

const LIBRARY: &str = "crates/dsm/plurix/src/";

/// The top-level modules of the `plurix` crate, lowest layer first. The layers below `station` use
/// only transactions, not the `Station` type.
const LAYERS: [&str; 17] = [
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

/// Checks all paths that start with `crate::`, except in unit tests.
pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (path, text) in repository.files_under(LIBRARY, ".rs") {
        let name = path[LIBRARY.len()..].trim_end_matches(".rs");
        let name = name.split('/').next().unwrap_or_default();
        let layer_index = |name: &str| LAYERS.iter().position(|layer| *layer == name);
        if name == "lib" || path.contains("/tests/") {
            continue;
        }
        let Some(own_layer) = layer_index(name) else {
            let remedy = format!("add it to the layers in {}", file!());
            violations.push(Violation::new(path, 1, "unknown layer", remedy));
            continue;
        };
        let code = text.split("#[cfg(test)]\nmod tests {").next();
        let tokens = code.unwrap_or_default().parse::<TokenStream>();
        walk(tokens.unwrap_or_default(), &mut |line, ident, after| {
            if ident != "crate" {
                return;
            }
            for used in next_segments(after) {
                if layer_index(&used).is_some_and(|used| used > own_layer) {
                    let message = format!("{name} uses {used}, which is a layer above it");
                    let remedy = "move the used item down or its user up";
                    violations.push(Violation::new(path, line, message, remedy));
                }
            }
        });
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_uses_only_those_below_it() {
        for (path, text, lines) in [
            ("heap/a.rs", "use crate::transaction::Transaction;", &[][..]),
            ("heap/a.rs", "\nuse crate::{Ptr, station::Station};", &[2]),
            ("heap/tests/a.rs", "use crate::station::Station;", &[]),
            (
                "ptr.rs",
                "#[cfg(test)]\nmod tests { use crate::heap; }",
                &[],
            ),
            ("ptr.rs", "fn a() { crate::heap::b() }", &[1]),
            ("new.rs", "", &[1]),
        ] {
            let path = format!("{LIBRARY}{path}");
            let found = check(&Repository::from_files([(&path, text)]));
            let found: Vec<_> = found.iter().map(|found| found.line).collect();
            assert_eq!(found, lines, "{path}: {text}");
        }
    }
}
