//! Builds the guests' disks: a cached Debian system, and a disk with the programs under test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::shell::{command, create_empty_dir, run_checked};

/// The programs that the host needs, each with its Debian package.
const TOOLS: [(&str, &str); 8] = [
    ("qemu-system-x86_64", "qemu-system-x86"),
    ("qemu-img", "qemu-utils"),
    ("mmdebstrap", "mmdebstrap"),
    ("mkfs.ext4", "e2fsprogs"),
    ("depmod", "kmod"),
    ("zstdcat", "zstd"),
    ("ssh-keygen", "openssh-client"),
    ("faketime", "faketime"),
];
const GUEST_FILES: &str = "xtask/guest";
const TEST_PROGRAMS: &str = "crates/cli/tests/executables/programs";

/// The files from which guests boot.
pub(super) struct Images {
    /// The directory with `root.img`, `vmlinux-SERIES` and `initrd-SERIES`.
    pub(super) system: PathBuf,
    /// The disk that guests mount on `/usr/local/bin`.
    pub(super) programs: PathBuf,
}

/// Installs the missing tools with `apt-get`.
pub(super) fn install_tools() -> Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    ensure!(is_root, "building the guests' disk needs root");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = |tool| std::env::split_paths(&path).any(|dir| dir.join(tool).exists());
    // One at a time, because installing QEMU removes a `qemu-utils` of another version.
    for (_, package) in TOOLS.into_iter().filter(|(tool, _)| !is_installed(*tool)) {
        let install = format!("apt-get -qq install --no-install-recommends {package}");
        let script = format!("{install} || {{ apt-get -qq update; {install}; }}");
        let mut shell = Command::new("sh");
        shell.args(["-c", &script]);
        shell.env("DEBIAN_FRONTEND", "noninteractive");
        run_checked(&mut shell, &format!("cannot install {package}"))?;
    }
    Ok(())
}

/// Runs `build.sh`, unless the same script has already built the system.
pub(super) fn build_system(root: &Path, dir: &Path) -> Result<PathBuf> {
    fs::create_dir_all(dir)?;
    let lock = fs::File::create(dir.join("lock"))?;
    lock.lock()?;
    let (script, system) = (root.join(GUEST_FILES).join("build.sh"), dir.join("system"));
    let stamp = system.join("build.sh");
    if fs::read(&stamp).ok() != Some(fs::read(&script)?) {
        println!("downloading and unpacking Debian 12 with Linux 6.1 and 6.12");
        create_empty_dir(&system)?;
        run_checked(&mut command(&script, &system), "cannot build the root disk")?;
        fs::copy(script, stamp)?;
    }
    Ok(system)
}

/// Builds the disk of programs in `dir`. `root` is the repository, and `plurix` the executable to
/// test. The `packages` are placed next to it.
pub(super) fn build_programs(
    root: &Path,
    dir: &Path,
    plurix: &Path,
    packages: &[PathBuf],
) -> Result<PathBuf> {
    let (contents, disk) = (dir.join("programs"), dir.join("programs.img"));
    create_empty_dir(&contents)?;
    let mut strip = Command::new("strip");
    strip.arg(plurix).arg("-o").arg(contents.join("plurix"));
    run_checked(&mut strip, "cannot copy the plurix executable")?;
    for script in ["init", "alignment", "pipeline"] {
        fs::copy(root.join(GUEST_FILES).join(script), contents.join(script))?;
    }
    for package in packages {
        let name = package.file_name().unwrap_or_default();
        fs::copy(package, contents.join(name))?;
    }
    for (folder, name) in [
        (GUEST_FILES, "arrays"),
        (GUEST_FILES, "journal"),
        (GUEST_FILES, "stopped"),
        (TEST_PROGRAMS, "files"),
        (TEST_PROGRAMS, "process"),
        (TEST_PROGRAMS, "rewriter"),
        ("examples/openmp", "nbody"),
    ] {
        let mut compile = command("cc", root);
        compile.arg(format!("{folder}/{name}.c"));
        // With huge pages, the default stride makes `process.c` too large for an emulated guest.
        // Each tick of its timer starts a traced thread, which can take longer than a default tick.
        compile.args(["-DSPARSE_SHIFT=16", "-DTICK_NS=500000000"]);
        if name == "stopped" {
            compile.args(["-static", "-nostdlib", "-s"]);
        }
        compile.args(["-I", TEST_PROGRAMS, "-O1", "-fopenmp", "-lm", "-o"]);
        let compile = compile.arg(contents.join(name));
        run_checked(compile, &format!("cannot compile {name}.c"))?;
    }
    fs::File::create(&disk)?.set_len(1 << 30)?;
    let mut format = Command::new("mkfs.ext4");
    format.args(["-q", "-d"]).arg(contents).arg(&disk);
    run_checked(&mut format, "cannot build the disk with the programs")?;
    Ok(disk)
}
