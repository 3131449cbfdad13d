//! Dependency audit: every crate must have a compatible license, come from crates.io, and need no
//! preinstalled C library.
//!
//! This is the subset of cargo-deny that works offline, and it avoids cargo-deny's build time.
//! Security advisories are not checked, because their database requires network access.

use std::path::Path;

use cargo_metadata::Package;

use crate::violation::{Violation, report};

/// SPDX identifiers that are compatible with MIT OR Apache-2.0.
const ALLOWED_LICENSES: [&str; 9] = [
    "0BSD",
    "Apache-2.0",
    "Apache-2.0 WITH LLVM-exception",
    "BSD-2-Clause",
    "BSD-3-Clause",
    "ISC",
    "MIT",
    "Unicode-3.0",
    "Zlib",
];

/// Crates whose `links` key requires no system library. They use the key only to be unique in a
/// build, or they vendor the C source (`zstd-sys`, `ring`).
const ALLOWED_LINKS: [&str; 5] = [
    "prettyplease",
    "rayon-core",
    "ring",
    "wasm-bindgen-shared",
    "zstd-sys",
];

/// Banned crates, each with the reason.
const BANNED: [(&str, &str); 5] = [
    ("bincode", "no longer maintained; use postcard"),
    ("bindgen", "needs libclang; declare the functions by hand"),
    ("madsim", "replaces std; use crates/testing/sim"),
    ("native-tls", "needs a C library; use rustls"),
    ("userfaultfd", "needs libclang; use rustix's ioctl"),
];

/// Reports the violations of every package in the dependency graphs of both workspaces.
pub(crate) fn run(root: &Path) -> anyhow::Result<()> {
    let mut violations = Vec::new();
    for workspace in ["", "gpu/"] {
        let lock_file = format!("{workspace}Cargo.lock");
        for package in crate::metadata(&root.join(workspace))?.packages {
            violations.extend(check_package(&lock_file, &package));
        }
    }
    violations.sort();
    report("licenses", &violations)
}

fn check_package(lock_file: &str, package: &Package) -> Vec<Violation> {
    let name = package.name.as_str();
    let mut violations = Vec::new();
    let mut reject = |message: &str, remedy: &str| {
        let message = format!("{name} {} {message}", package.version);
        violations.push(Violation::new(lock_file, 1, message, remedy));
    };
    if let Err(message) = check_license(package.license.as_deref()) {
        reject(&message, "replace the crate");
    }
    if package.source.as_ref().is_some_and(|it| !it.is_crates_io()) {
        let message = "does not come from crates.io";
        reject(message, "depend on a published version");
    }
    if let Some(library) = &package.links
        && !ALLOWED_LINKS.contains(&name)
    {
        let message = format!("links the C library {library}");
        reject(&message, "replace the crate");
    }
    if let Some((_, reason)) = BANNED.iter().find(|(banned, _)| *banned == name) {
        reject("is banned", reason);
    }
    violations
}

fn check_license(declared: Option<&str>) -> Result<(), String> {
    let declared = declared.ok_or("declares no license")?;
    let expression = spdx::Expression::parse_mode(declared, spdx::ParseMode::LAX)
        .map_err(|error| format!("has an invalid license expression: {}", error.reason))?;
    if expression.evaluate(|required| ALLOWED_LICENSES.contains(&required.to_string().as_str())) {
        return Ok(());
    }
    Err(format!(
        "is licensed under {declared}, which is not on the allowlist in {}",
        file!()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Returns a valid package, in the format of `cargo metadata`, with `field` set to `value`.
    fn package(field: &str, value: Value) -> Package {
        let mut package = json!({
            "name": "good",
            "version": "1.0.0",
            "id": "good",
            "license": "MIT OR Apache-2.0",
            "source": "registry+https://github.com/rust-lang/crates.io-index",
            "links": null,
            "dependencies": [],
            "targets": [],
            "features": {},
            "manifest_path": "/good/Cargo.toml",
        });
        package[field] = value;
        serde_json::from_value(package).unwrap()
    }

    #[test]
    fn licenses_are_evaluated_as_spdx_expressions() {
        for (declared, allowed) in [
            ("MIT", true),
            ("MIT/Apache-2.0", true),
            ("GPL-3.0 OR MIT", true),
            ("(MIT OR Apache-2.0) AND Unicode-3.0", true),
            ("Apache-2.0 WITH LLVM-exception", true),
            ("GPL-3.0-only", false),
            ("MIT AND GPL-3.0-only", false),
            ("MPL-2.0", false),
            ("none of your business", false),
        ] {
            assert_eq!(check_license(Some(declared)).is_ok(), allowed, "{declared}");
        }
        assert!(check_license(None).is_err());
    }

    #[test]
    fn each_rule_rejects_a_violating_package() {
        assert_eq!(check_package("", &package("name", json!("good"))), []);
        for (field, value) in [
            ("license", json!("GPL-3.0-only")),
            ("source", json!("git+https://example.org/bad")),
            ("links", json!("ssl")),
            ("name", json!("bindgen")),
        ] {
            let violations = check_package("", &package(field, value));
            assert_eq!(violations.len(), 1, "{field}");
        }
    }
}
