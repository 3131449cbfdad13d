//! Dependency rules: which workspace crates may depend on each other, and which external crates the
//! pure (sans-I/O) crates may link. The rules keep sockets and clocks out of the protocol, so that
//! simulator results hold for the production build.

use std::collections::{BTreeMap, BTreeSet};

use cargo_metadata::camino::Utf8Path;
use cargo_metadata::{DependencyKind, Metadata, NodeDep, Package};

use super::PURE_CRATES;
use crate::repository::{Repository, line_starting_with};
use crate::violation::Violation;

/// Each crate, by the name of its directory, with a space-separated list of the workspace crates
/// that it may depend on.
const ALLOWED_DEPENDENCIES: &[(&str, &str)] = &[
    ("sys", ""),
    ("netns", ""),
    ("wire", ""),
    ("prefetch", ""),
    ("protocol", "wire prefetch"),
    // `memory` needs `protocol` because it implements that crate's page access traits.
    ("memory", "sys wire protocol"),
    ("store", "sys wire"),
    ("backup", "sys wire store"),
    ("net", "sys wire net"),
    ("checkpoint", "wire protocol net"),
    ("server", "sys wire protocol memory store net"),
    ("coherence", "wire prefetch"),
    ("undo", "sys wire"),
    ("process", "sys wire net coherence undo"),
    ("derive", ""),
    (
        "plurix",
        "sys wire derive protocol memory net server checkpoint",
    ),
    ("jobs", "plurix"),
    // `capi` is linked into C programs, so it must not include the page server or the CLI.
    ("capi", "plurix"),
    ("native", "undo process plurix jobs"),
    ("launcher", "plurix jobs native netns"),
    ("trace", "plurix"),
    ("apps", "plurix jobs trace"),
    // `estimate` replays recorded traces directly on the protocol state machines.
    ("estimate", "plurix protocol wire"),
    // `compare` plans runs and evaluates their results, but starts no processes.
    ("compare", "estimate netns"),
    (
        "cli",
        "plurix jobs launcher native netns apps backup compare estimate trace",
    ),
    // Examples may use only the public API.
    ("examples", "plurix"),
    (
        "sim",
        "sys wire protocol coherence memory store server plurix",
    ),
    ("chaos", "wire store netns plurix sim skip"),
    ("skip", ""),
    (
        "bench",
        "sys netns wire protocol memory store plurix apps sim",
    ),
    ("fuzz", "wire protocol memory store server plurix apps"),
    ("xtask", "skip"),
];

/// Crates that any crate may use as dev-dependencies: test harnesses, and the wire protocol for
/// acting as a malicious peer.
const ALLOWED_DEV_DEPENDENCIES: [&str; 5] = ["sim", "chaos", "net", "wire", "skip"];

/// External crates that a pure crate may link, because they only compute and allocate
/// (`embedded-io` contains only traits). Procedural macros run at compile time and need no entry.
const PURE_EXTERNAL_CRATES: [&str; 11] = [
    "bytes",
    "cfg-if",
    "cobs",
    "crc32fast",
    "embedded-io",
    "noraft",
    "postcard",
    "rustc-hash",
    "serde",
    "serde_core",
    "thiserror",
];

/// Checks the direct dependencies of all workspace crates and the transitive dependencies of the
/// pure crates.
pub(crate) fn check(repository: &Repository, metadata: &Metadata) -> Vec<Violation> {
    let links = links(metadata);
    let mut violations = Vec::new();
    for package in metadata.workspace_packages() {
        let member = Member::new(package, metadata);
        violations.extend(check_member(&member, repository));
        violations.extend(check_research_is_optional(&member));
        if PURE_CRATES.contains(&member.directory.as_str()) {
            violations.extend(check_transitive_purity(&member, &links));
        }
    }
    violations
}

/// A workspace member, as described by its manifest.
struct Member {
    name: String,
    /// Path relative to the workspace root.
    directory: String,
    /// Dependencies on other members: directory and kind.
    uses: Vec<(String, DependencyKind)>,
    /// The directories of the members that it needs even without any feature.
    requires: Vec<String>,
}

impl Member {
    fn new(package: &Package, metadata: &Metadata) -> Self {
        let root = &metadata.workspace_root;
        let relative = |path: &Utf8Path| path.strip_prefix(root).unwrap_or(path).to_string();
        let uses = package.dependencies.iter();
        let uses = uses.filter_map(|used| Some((relative(used.path.as_ref()?), used.kind)));
        let required = package.dependencies.iter();
        let required = required.filter(|it| !it.optional && it.kind != DependencyKind::Development);
        let required = required.filter_map(|it| it.path.as_deref());
        let directory = package.manifest_path.parent();
        Self {
            name: package.name.to_string(),
            directory: directory.map(relative).unwrap_or_default(),
            uses: uses.collect(),
            requires: required.map(relative).collect(),
        }
    }
}

/// Returns the last component of a crate's directory, such as `wire`.
fn short_name(directory: &str) -> &str {
    directory.rsplit('/').next().unwrap_or(directory)
}

fn check_member(member: &Member, repository: &Repository) -> Vec<Violation> {
    let manifest = format!("{}/Cargo.toml", member.directory);
    let text = repository.text(&manifest).unwrap_or_default();
    let own_name = short_name(&member.directory);
    let Some((_, allowed)) = ALLOWED_DEPENDENCIES.iter().find(|rule| rule.0 == own_name) else {
        let message = format!("{} is missing from the dependency rules", member.directory);
        let remedy = format!("add it to {}", file!());
        return vec![Violation::new(&manifest, 1, message, remedy)];
    };
    let forbidden = member.uses.iter().filter(|(used, kind)| {
        let name = short_name(used);
        let for_tests =
            *kind == DependencyKind::Development && ALLOWED_DEV_DEPENDENCIES.contains(&name);
        !allowed.split(' ').any(|allowed| allowed == name) && !for_tests
    });
    let violations = forbidden.map(|(used, _)| {
        let crate_name = format!("plurix-{}", short_name(used)).replace("-plurix", "");
        let message = format!("{} must not depend on {used}", member.directory);
        let remedy = "move the code to a crate that may use it, or pass the value in";
        let line = line_starting_with(text, &crate_name);
        Violation::new(&manifest, line, message, remedy)
    });
    violations.collect()
}

fn check_research_is_optional(member: &Member) -> Option<Violation> {
    let is_research = |directory: &&String| directory.starts_with("crates/research/");
    let is_product = member.directory.starts_with("crates/") && !is_research(&&member.directory);
    let used = member.requires.iter().find(is_research)?;
    let manifest = format!("{}/Cargo.toml", member.directory);
    let message = format!("the product requires {used}");
    is_product.then(|| Violation::new(&manifest, 1, message, "make the dependency optional"))
}

/// Maps each crate name to its normal dependencies, excluding procedural macros.
type Links = BTreeMap<String, BTreeSet<String>>;

fn links(metadata: &Metadata) -> Links {
    let is_linked = |used: &&NodeDep| {
        let mut targets = metadata[&used.pkg].targets.iter();
        let is_macro = targets.any(|target| target.is_proc_macro());
        let mut kinds = used.dep_kinds.iter();
        !is_macro && kinds.any(|info| info.kind == DependencyKind::Normal)
    };
    let name = |id| metadata[id].name.to_string();
    let mut links = Links::new();
    for node in metadata.resolve.iter().flat_map(|resolve| &resolve.nodes) {
        let linked = node.deps.iter().filter(is_linked);
        // Multiple versions of a crate share one entry.
        let names = links.entry(name(&node.id)).or_default();
        names.extend(linked.map(|used| name(&used.pkg)));
    }
    links
}

fn check_transitive_purity(member: &Member, links: &Links) -> Vec<Violation> {
    let manifest = format!("{}/Cargo.toml", member.directory);
    let mut violations = Vec::new();
    let mut seen = BTreeSet::new();
    let mut paths = vec![vec![member.name.as_str()]];
    while let Some(path) = paths.pop() {
        let last = path[path.len() - 1];
        for used in links.get(last).into_iter().flatten() {
            if !seen.insert(used) {
                continue;
            }
            let extended = [path.as_slice(), &[used.as_str()]].concat();
            if used.starts_with("plurix") || PURE_EXTERNAL_CRATES.contains(&used.as_str()) {
                paths.push(extended);
                continue;
            }
            let chain = extended.join(" → ");
            let message = format!("{used} is linked into a pure crate ({chain})");
            let remedy = format!(
                "remove it, or list it in {} if it uses no clocks, I/O, threads or randomness",
                file!()
            );
            violations.push(Violation::new(&manifest, 1, message, remedy));
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(directory: &str, uses: &[(&str, DependencyKind)]) -> Member {
        Member {
            name: format!("plurix-{}", short_name(directory)),
            directory: directory.to_owned(),
            uses: uses.iter().map(|used| (used.0.into(), used.1)).collect(),
            requires: uses.iter().map(|used| used.0.into()).collect(),
        }
    }

    #[test]
    fn unlisted_dependencies_are_rejected() {
        use DependencyKind::{Build, Development, Normal};
        for (directory, used, kind, allowed) in [
            ("protocol", "wire", Normal, true),
            ("protocol", "memory", Normal, false),
            ("protocol", "memory", Development, false),
            ("protocol", "memory", Build, false),
            ("protocol", "sim", Normal, false),
            ("protocol", "sim", Development, true),
            ("wire", "protocol", Normal, false),
            ("memory", "protocol", Normal, true),
            ("memory", "store", Normal, false),
            ("store", "memory", Normal, false),
            ("net", "memory", Normal, false),
            ("store", "protocol", Normal, false),
            ("plurix", "sim", Normal, false),
            ("apps", "wire", Normal, false),
            ("cli", "store", Normal, false),
            ("sim", "apps", Normal, false),
            ("chaos", "sim", Normal, true),
            ("chaos", "cli", Normal, false),
            ("cli", "chaos", Normal, false),
            ("cli", "chaos", Development, true),
            ("bench", "apps", Normal, true),
            ("bench", "cli", Normal, false),
            ("cli", "bench", Normal, false),
            ("apps", "xtask", Normal, false),
            ("fuzz", "apps", Normal, true),
            ("fuzz", "cli", Normal, false),
            ("sim", "fuzz", Development, false),
            ("xtask", "wire", Normal, false),
        ] {
            let found = check_member(&member(directory, &[(used, kind)]), &Repository::default());
            let case = format!("{directory} → {used} ({kind})");
            assert_eq!(found.is_empty(), allowed, "{case}: {found:?}");
        }
    }

    #[test]
    fn a_violation_points_at_the_line_of_the_manifest() {
        let text = "[package]\n\n[dependencies]\nplurix-memory.workspace = true\n";
        let repository = Repository::from_files([("crates/dsm/protocol/Cargo.toml", text)]);
        let uses = [("crates/dsm/memory", DependencyKind::Normal)];
        let found = check_member(&member("crates/dsm/protocol", &uses), &repository);
        assert_eq!(found[0].path, "crates/dsm/protocol/Cargo.toml");
        assert_eq!(found[0].line, 4);
    }

    #[test]
    fn the_product_must_not_require_a_research_crate() {
        let uses = [("crates/research/apps", DependencyKind::Normal)];
        assert!(check_research_is_optional(&member("crates/cluster/cli", &uses)).is_some());
        assert!(check_research_is_optional(&member("crates/research/bench", &uses)).is_none());
    }

    #[test]
    fn unlisted_crate_is_rejected() {
        let found = check_member(&member("crates/new", &[]), &Repository::default());
        assert_eq!(found.len(), 1);
    }

    #[test]
    fn transitive_impure_dependency_is_reported() {
        let linked = |names: &str| names.split(' ').map(String::from).collect();
        let mut links = Links::from([
            ("plurix-protocol".into(), linked("plurix-wire rustc-hash")),
            ("plurix-wire".into(), linked("bytes")),
        ]);
        let protocol = member("crates/dsm/protocol", &[]);
        assert_eq!(check_transitive_purity(&protocol, &links), []);
        links.insert("bytes".to_owned(), linked("getrandom"));
        let found = check_transitive_purity(&protocol, &links);
        assert_eq!(found.len(), 1);
        let chain = "plurix-protocol → plurix-wire → bytes → getrandom";
        assert!(found[0].message.contains(chain));
    }
}
