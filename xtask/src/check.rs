//! `cargo xtask check`: the quick check after an edit. Runs formatting, lints and the tests of the
//! changed crates, plus a few simulator seeds if the simulator uses a changed crate.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use cargo_metadata::Metadata;

use crate::shell::{cargo, command, run_checked, text_of};
use crate::verify::{Step, verify};
use crate::{metadata, runners};

/// Crates that the simulator is built from.
const SIMULATOR_CRATES: [&str; 11] = [
    "plurix",
    "plurix-checkpoint",
    "plurix-coherence",
    "plurix-memory",
    "plurix-prefetch",
    "plurix-protocol",
    "plurix-server",
    "plurix-sim",
    "plurix-store",
    "plurix-sys",
    "plurix-wire",
];

/// Checks the changes relative to the upstream branch, or to `HEAD` if there is no upstream.
///
/// # Errors
/// Returns an error that names the failed step.
pub(crate) fn check(root: &Path) -> Result<()> {
    let packages = changed_packages(&changed_files(root)?, &metadata(root)?);
    verify(root, &[Step::Format, Step::Tidy, Step::Lints])?;
    if packages.is_empty() {
        println!("no crate changed; skipping tests");
        return Ok(());
    }
    println!("── tests of {}", packages.join(", "));
    let mut test = cargo(root, "test --quiet");
    test.args(packages.iter().flat_map(|name| ["--package", name]));
    run_checked(&mut test, "a test failed")?;
    let is_simulated = |name: &String| SIMULATOR_CRATES.contains(&name.as_str());
    if packages.iter().any(is_simulated) {
        println!("── simulator");
        return runners::simulator(root, &["--seeds", "50"].map(String::from));
    }
    Ok(())
}

/// Returns the changed and untracked files, relative to the repository root.
fn changed_files(root: &Path) -> Result<Vec<String>> {
    let git = |arguments: &[&str]| -> Result<Option<String>> {
        let output = command("git", root).args(arguments).output();
        let output = output.context("git could not be started")?;
        let [stdout, _] = text_of(&output);
        Ok(output.status.success().then(|| stdout.trim().to_owned()))
    };
    let base = git(&["merge-base", "HEAD", "@{upstream}"])?;
    let base = base.unwrap_or_else(|| "HEAD".to_owned());
    let Some(tracked) = git(&["diff", "--name-only", &base])? else {
        bail!("git diff against {base} failed; is this a git clone?");
    };
    let untracked = git(&["ls-files", "--others", "--exclude-standard"])?.unwrap_or_default();
    let paths = tracked.lines().chain(untracked.lines());
    Ok(paths.map(str::to_owned).collect())
}

/// Returns the names of the packages that contain `files`.
fn changed_packages(files: &[String], metadata: &Metadata) -> Vec<String> {
    let root = &metadata.workspace_root;
    let is_changed = |package: &&cargo_metadata::Package| {
        let directory = package.manifest_path.parent();
        let directory = directory.and_then(|path| path.strip_prefix(root).ok());
        directory.is_some_and(|dir| files.iter().any(|file| Path::new(file).starts_with(dir)))
    };
    let packages = metadata.workspace_packages().into_iter();
    let changed = packages.filter(is_changed);
    changed.map(|package| package.name.to_string()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_maps_to_its_enclosing_package() {
        let metadata = metadata(&crate::root().unwrap()).unwrap();
        let changed = |file: &str| changed_packages(&[file.to_owned()], &metadata);
        assert_eq!(changed("crates/base/wire/src/lib.rs"), ["plurix-wire"]);
        assert_eq!(changed("xtask/Cargo.toml"), ["xtask"]);
        assert!(changed("README.md").is_empty());
    }
}
