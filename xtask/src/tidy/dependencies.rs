//! Dependency rules: which workspace crates may depend on each other, and which external crates the
//! pure (sans-I/O) crates may link. The rules keep sockets and clocks out of the protocol, so that
//! simulator results hold for the production build.

use std::collections::BTreeSet;

use cargo_metadata::camino::Utf8Path;
use cargo_metadata::{DependencyKind, Metadata, NodeDep, Package};

use super::{PURE_CRATES, Violation};

/// The folders of `crates`, lowest layer first. A crate depends only on its own and lower layers,
/// except in its tests.
const LAYERS: [&str; 9] = [
    "base", "core", "storage", "dsm", "process", "cluster", "research", "cli", "testing",
];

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
    ("backup", "sys wire store server"),
    ("net", "sys wire net"),
    // `checkpoint` needs `store` to read the shard files of a store on its own host.
    ("checkpoint", "wire protocol net store"),
    ("server", "sys wire protocol memory store net"),
    ("coherence", "wire prefetch"),
    ("undo", "sys wire"),
    ("checkpointer", "sys wire net coherence undo"),
    ("derive", ""),
    (
        "plurix",
        "sys wire derive prefetch protocol memory net server checkpoint",
    ),
    ("jobs", "plurix"),
    // `capi` is linked into C programs, so it must not include the page server or the CLI.
    ("capi", "plurix"),
    ("companion", "undo checkpointer plurix jobs"),
    ("launcher", "plurix jobs companion netns sys"),
    ("srun", "sys"),
    ("trace", "plurix"),
    ("apps", "plurix jobs trace"),
    // `estimate` replays recorded traces directly on the protocol state machines.
    ("estimate", "plurix protocol wire"),
    // `compare` plans runs and evaluates their results, but starts no processes.
    ("compare", "estimate netns"),
    (
        "cli",
        "plurix jobs launcher companion srun netns apps backup compare estimate trace",
    ),
    // Examples may use only the public API.
    ("examples", "plurix"),
    (
        "sim",
        "sys wire protocol coherence memory store server plurix",
    ),
    ("chaos", "wire store netns plurix sim skip"),
    ("skip", ""),
    ("bench", "sys netns wire protocol memory store plurix apps"),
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
    "crc32fast",
    "noraft",
    "postcard",
    "postcard-core",
    "rustc-hash",
    "serde",
    "serde_core",
    "smallvec",
    "thiserror",
];

/// Checks the direct dependencies of all workspace crates and the transitive dependencies of the
/// pure crates.
pub(crate) fn check(metadata: &Metadata) -> Vec<Violation> {
    let root = &metadata.workspace_root;
    let relative = |path: &Utf8Path| path.strip_prefix(root).unwrap_or(path).to_string();
    let mut violations = Vec::new();
    for package in metadata.workspace_packages() {
        let manifest = relative(&package.manifest_path);
        let user = manifest.trim_end_matches("/Cargo.toml");
        let mut reject = |message: String| violations.push(Violation::new(&manifest, 1, message));
        if allowed_dependencies(user).is_none() {
            reject(format!("unknown crate; add it to {}", file!()));
        }
        if user.starts_with("crates/") && layer(user).is_none() {
            reject(format!("unknown layer; add it to {}", file!()));
        }
        for dependency in &package.dependencies {
            let Some(used) = dependency.path.as_deref().map(relative) else {
                continue;
            };
            if !is_allowed(user, &used, dependency.kind) {
                reject(format!("{user} must not depend on {used}"));
            }
            if dependency.kind != DependencyKind::Development && is_upward(user, &used) {
                reject(format!("{used} is in a higher layer than {user}"));
            }
            let is_required =
                !dependency.optional && dependency.kind != DependencyKind::Development;
            if is_required && must_be_optional(user, &used) {
                reject(format!("the dependency on {used} must be optional"));
            }
        }
        if PURE_CRATES.contains(&user) {
            for chain in impure_chains(package, metadata) {
                reject(format!(
                    "a pure crate links {chain}; list that crate in {} if it uses no clocks, I/O, \
                     threads or randomness",
                    file!()
                ));
            }
        }
    }
    violations
}

/// Returns the last component of a crate's directory, such as `wire`.
fn short_name(directory: &str) -> &str {
    directory.rsplit('/').next().unwrap_or(directory)
}

/// Returns the index in [`LAYERS`] of the crate in `directory`, if it is below `crates`.
fn layer(directory: &str) -> Option<usize> {
    let folder = directory.strip_prefix("crates/")?.split('/').next()?;
    LAYERS.iter().position(|layer| *layer == folder)
}

fn is_upward(user: &str, used: &str) -> bool {
    layer(user).is_some_and(|own| layer(used) > Some(own))
}

fn allowed_dependencies(directory: &str) -> Option<&'static str> {
    let name = short_name(directory);
    let rule = ALLOWED_DEPENDENCIES.iter().find(|rule| rule.0 == name)?;
    Some(rule.1)
}

/// Returns whether the crate in the directory `user` may depend on the one in `used`.
fn is_allowed(user: &str, used: &str, kind: DependencyKind) -> bool {
    let name = short_name(used);
    let mut allowed = allowed_dependencies(user).unwrap_or_default().split(' ');
    allowed.any(|allowed| allowed == name)
        || kind == DependencyKind::Development && ALLOWED_DEV_DEPENDENCIES.contains(&name)
}

/// The product must build without the research crates.
fn must_be_optional(user: &str, used: &str) -> bool {
    let is_research = |directory: &str| directory.starts_with("crates/research/");
    user.starts_with("crates/") && !is_research(user) && is_research(used)
}

/// Returns a chain of dependencies from `package` to each impure external crate that it links.
fn impure_chains(package: &Package, metadata: &Metadata) -> Vec<String> {
    let graph = metadata.resolve.as_ref();
    let graph = graph.expect("dependencies are resolved");
    let is_linked = |used: &&NodeDep| {
        let mut targets = metadata[&used.pkg].targets.iter();
        let is_macro = targets.any(|target| target.is_proc_macro());
        let mut kinds = used.dep_kinds.iter();
        !is_macro && kinds.any(|info| info.kind == DependencyKind::Normal)
    };
    let (mut chains, mut seen) = (Vec::new(), BTreeSet::new());
    let mut pending = vec![(&package.id, package.name.to_string())];
    while let Some((id, chain)) = pending.pop() {
        let name = metadata[id].name.as_str();
        if !name.starts_with("plurix") && !PURE_EXTERNAL_CRATES.contains(&name) {
            chains.push(chain);
            continue;
        }
        for used in graph[id].deps.iter().filter(is_linked) {
            if seen.insert(&used.pkg) {
                let name = &metadata[&used.pkg].name;
                pending.push((&used.pkg, format!("{chain} → {name}")));
            }
        }
    }
    chains
}

#[cfg(test)]
mod tests {
    use super::*;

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
            let case = format!("{directory} → {used} ({kind})");
            assert_eq!(is_allowed(directory, used, kind), allowed, "{case}");
        }
        assert_eq!(allowed_dependencies("crates/new"), None);
    }

    #[test]
    fn a_crate_must_not_depend_on_a_higher_layer() {
        let (server, library) = ("crates/storage/server", "crates/dsm/plurix");
        assert!(is_upward(server, library));
        assert!(is_upward("crates/research/apps", "crates/cli"));
        assert!(!is_upward(library, server));
        assert!(!is_upward(server, "crates/storage/store"));
        assert!(!is_upward("fuzz", library));
    }

    #[test]
    fn the_product_must_not_require_a_research_crate() {
        let apps = "crates/research/apps";
        assert!(must_be_optional("crates/cli", apps));
        assert!(!must_be_optional("crates/research/bench", apps));
    }

    #[test]
    fn transitive_impure_dependency_is_reported() {
        let metadata = crate::metadata(&crate::root().unwrap()).unwrap();
        let chains = |name: &str| {
            let package = metadata.packages.iter().find(|it| it.name == name);
            impure_chains(package.unwrap(), &metadata)
        };
        assert!(chains("plurix-protocol").is_empty());
        let is_transitive = |chain: &String| chain.starts_with("plurix-jobs → plurix → ");
        assert!(chains("plurix-jobs").iter().any(is_transitive));
    }
}
