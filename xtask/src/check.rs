//! What a developer runs after each change: format, lints, the tests of the crates that changed, and some
//! seeds of the simulator if it runs any of them.

use std::path::Path;

use anyhow::{Context as _, Result, bail};
use cargo_metadata::Metadata;

use crate::shell::{command, run_checked};
use crate::verify::{Step, verify};
use crate::{metadata, runners};

/// Of these the simulator is made.
const SIMULATOR_CRATES: [&str; 7] = [
    "plurix",
    "plurix-memory",
    "plurix-protocol",
    "plurix-server",
    "plurix-sim",
    "plurix-store",
    "plurix-wire",
];

/// Checks what differs from the branch that this one follows, or from the last commit if it follows none.
///
/// # Errors
/// Names the step that failed.
pub(crate) fn check(root: &Path) -> Result<()> {
    let packages = changed_packages(&changed_files(root)?, &metadata(root)?);
    verify(root, &[Step::Format, Step::Tidy, Step::Lints])?;
    if packages.is_empty() {
        println!("no crate has changed, so there is nothing to test");
        return Ok(());
    }
    println!("── tests of {}", packages.join(", "));
    let mut test = command("cargo", root);
    test.args(["test", "--quiet", "--profile", runners::EDIT_PROFILE])
        .args(packages.iter().flat_map(|name| ["--package", name]));
    run_checked(&mut test, "a test failed")?;
    if packages
        .iter()
        .any(|name| SIMULATOR_CRATES.contains(&name.as_str()))
    {
        println!("── simulator");
        return runners::simulator_with_edit_profile(
            root,
            &["--seeds".to_owned(), "50".to_owned()],
        );
    }
    Ok(())
}

/// Paths relative to the root, of files that git does not track yet, too.
fn changed_files(root: &Path) -> Result<Vec<String>> {
    let git = |arguments: &[&str]| -> Result<Option<String>> {
        let output = command("git", root)
            .args(arguments)
            .output()
            .context("git could not be started")?;
        let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        Ok(output.status.success().then_some(text))
    };
    let base = git(&["merge-base", "HEAD", "@{upstream}"])?;
    let base = base.unwrap_or_else(|| "HEAD".to_owned());
    let Some(tracked) = git(&["diff", "--name-only", &base])? else {
        bail!("git cannot tell what differs from {base}; is this a clone of the repository?");
    };
    let untracked = git(&["ls-files", "--others", "--exclude-standard"])?.unwrap_or_default();
    let paths = tracked.lines().chain(untracked.lines());
    Ok(paths.map(str::to_owned).collect())
}

/// The names of the packages that `files` belong to.
fn changed_packages(files: &[String], metadata: &Metadata) -> Vec<String> {
    let root = &metadata.workspace_root;
    let is_changed = |package: &&cargo_metadata::Package| {
        let directory = package.manifest_path.parent();
        let directory = directory.and_then(|path| path.strip_prefix(root).ok());
        directory.is_some_and(|directory| {
            files
                .iter()
                .any(|file| Path::new(file).starts_with(directory))
        })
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
        assert_eq!(changed("crates/wire/src/lib.rs"), ["plurix-wire"]);
        assert_eq!(changed("xtask/Cargo.toml"), ["xtask"]);
        assert!(changed("README.md").is_empty());
    }
}
