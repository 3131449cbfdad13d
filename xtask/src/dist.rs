//! Builds the packages of a release: a wheel, a tarball and a Debian package with the same binary.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};

use crate::metadata;
use crate::shell::{command, run_checked};

/// Packages from PyPI. Zig links against the symbols of an older glibc than the host's.
const TOOLS: [&str; 2] = ["maturin==1.17.3", "ziglang==0.17.1"];
const TARGET: &str = "x86_64-unknown-linux-gnu";
/// maturin fails if the binary needs a newer glibc than this tag names.
const PLATFORM: &str = "manylinux_2_28";
const BINARY_BYTES_MAX: u64 = 25_000_000;

/// Builds the packages in `target/dist`, and returns the paths of the binary and the packages.
pub(crate) fn build(root: &Path) -> Result<(PathBuf, Vec<PathBuf>)> {
    let metadata = metadata(root)?;
    let cli = metadata.packages.iter().find(|it| it.name == "plurix-cli");
    let cli = cli.context("the workspace has no package plurix-cli")?;
    let (target, version) = (metadata.target_directory.as_std_path(), &cli.version);
    let (tools, out) = (target.join("tools/python"), target.join("dist"));

    let mut create = command("python3", root);
    create.args(["-m", "venv"]).arg(&tools);
    run_checked(&mut create, "cannot create a Python environment")?;
    let mut install = command(tools.join("bin/pip"), root);
    install.args(["install", "--quiet"]).args(TOOLS);
    run_checked(&mut install, "cannot install maturin and Zig")?;

    let path = std::env::var("PATH").unwrap_or_default();
    let mut maturin = command("maturin", root);
    maturin.env("PATH", format!("{}/bin:{path}", tools.display()));
    maturin.args(["build", "--zig", "--target", TARGET]);
    maturin.args(["--compatibility", PLATFORM]);
    maturin.args(["--manifest-path", cli.manifest_path.as_str()]);
    run_checked(maturin.arg("--out").arg(&out), "cannot build the wheel")?;

    let binary = target.join(TARGET).join("dist/plurix");
    let size = fs::metadata(&binary)?.len();
    ensure!(
        size <= BINARY_BYTES_MAX,
        "the binary has {size} bytes, but a release may have only {BINARY_BYTES_MAX}"
    );
    let mut package = command(root.join("deploy/package.sh"), &out);
    package.arg(&binary).arg(version.to_string());
    let error_message = "cannot build the tarball or the Debian package";
    run_checked(&mut package, error_message)?;

    let packages = [
        format!("plurix-{version}-py3-none-{PLATFORM}_x86_64.whl"),
        format!("plurix-{version}-x86_64-linux.tar.gz"),
        format!("plurix_{version}_amd64.deb"),
    ]
    .map(|name| out.join(name));
    for package in &packages {
        ensure!(package.exists(), "{} was not built", package.display());
        println!("built {}", package.display());
    }
    Ok((binary, packages.into()))
}
