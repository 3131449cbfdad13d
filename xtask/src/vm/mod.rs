//! Tests Plurix in virtual machines with Debian's kernels.
//!
//! Unlike network namespaces, guests share no kernel, page cache or CPU model, and can lose power.

mod guest;
mod image;
mod scenarios;
mod switch;

use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Result, ensure};

use crate::shell::build_plurix;
use crate::{dist, metadata};
use guest::Cluster;
use scenarios::ALL;

/// Options of `cargo xtask vm`.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Scenarios to run (default: all).
    #[arg(value_parser = ALL.map(|(name, _)| name))]
    scenarios: Vec<String>,
    /// Test this executable instead of building one.
    #[arg(long, value_name = "FILE")]
    plurix: Option<PathBuf>,
}

impl Options {
    fn selects(&self, name: &str) -> bool {
        self.scenarios.is_empty() || self.scenarios.iter().any(|it| it == name)
    }
}

/// Runs the selected scenarios one after another.
pub(crate) fn run(root: &Path, options: &Options) -> Result<()> {
    if plurix_skip::or_skip("qemu", image::install_tools()).is_none() {
        return Ok(());
    }
    let target = metadata(root)?.target_directory.into_std_path_buf();
    let release = options.selects("packages").then(|| dist::build(root));
    let (binary, packages) = release.transpose()?.unzip();
    // The release binary is much faster in an emulator, but takes long to build.
    let plurix = options.plurix.clone().or(binary);
    let plurix = plurix.map_or_else(|| build_plurix(root), Ok)?;
    let images = image::Images {
        root: root.to_owned(),
        cache: target.join("vm"),
        plurix,
        packages: packages.unwrap_or_default(),
        scratch: tempfile::TempDir::with_prefix("plurix-programs-")?,
    };
    if !guest::has_kvm() {
        println!("KVM is not available, so the guests are emulated");
    }
    let mut failed = Vec::new();
    for (name, scenario) in ALL.into_iter().filter(|(name, _)| options.selects(name)) {
        println!("{name}: running");
        let start = Instant::now();
        let dir = tempfile::TempDir::with_prefix("plurix-vm-")?;
        match scenario(&Cluster::new(&images, dir.path())?) {
            Ok(()) => println!("{name}: passed in {} s", start.elapsed().as_secs()),
            Err(error) => {
                println!("{name}: FAILED: {error:#}");
                println!("the disks and console logs are in {}", dir.keep().display());
                failed.push(name);
            }
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
    Ok(())
}
