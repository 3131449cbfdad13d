//! Builds the guests' disks: cached Debian systems, and disks with the programs under test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use tempfile::TempDir;

use crate::job::{COMPATIBILITY, TEST_PROGRAMS};
use crate::shell::{apt_install, cc_with_sysroot, command, create_empty_dir, run_checked};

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
pub(super) const GUEST_FILES: &str = "xtask/guest";
/// The directory of the C library in a Debian system.
const LIBRARIES: &str = "lib/x86_64-linux-gnu";
const LOADER: &str = "ld-linux-x86-64.so.2";

/// Installs the missing tools with `apt-get`.
pub(super) fn install_tools() -> Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    ensure!(is_root, "building the guests' disk needs root");
    // One at a time, because installing QEMU removes a `qemu-utils` of another version.
    TOOLS
        .into_iter()
        .try_for_each(|(tool, package)| apt_install(tool, package))
}

/// Builds the files from which guests boot, when a guest first needs them.
pub(super) struct Images {
    /// The repository.
    pub(super) root: PathBuf,
    /// The directory in which the systems are cached.
    pub(super) cache: PathBuf,
    /// The executable to test.
    pub(super) plurix: PathBuf,
    /// The packages of a release, which are placed next to the programs.
    pub(super) packages: Vec<PathBuf>,
    /// Holds the disks of programs. Another run may test another executable concurrently, so these
    /// are not cached.
    pub(super) scratch: TempDir,
}

impl Images {
    /// Returns the directory with `root.img`, `vmlinux-SERIES`, `initrd-SERIES` and `sysroot` of a
    /// Debian release. Runs `build.sh`, unless the same script has already built them.
    pub(super) fn system(&self, debian: u8) -> Result<PathBuf> {
        fs::create_dir_all(&self.cache)?;
        let lock = fs::File::create(self.cache.join(format!("debian-{debian}.lock")))?;
        lock.lock()?;
        let script = self.root.join(GUEST_FILES).join("build.sh");
        let system = self.cache.join(format!("debian-{debian}"));
        let stamp = system.join("build.sh");
        if fs::read(&stamp).ok() != Some(fs::read(&script)?) {
            println!("downloading and unpacking Debian {debian}");
            create_empty_dir(&system)?;
            let mut build = command(&script, &system);
            run_checked(build.arg(debian.to_string()), "cannot build the root disk")?;
            fs::copy(script, stamp)?;
        }
        Ok(system)
    }

    /// Returns the disk that the guests of a Debian release mount on `/usr/local/bin`.
    pub(super) fn programs(&self, debian: u8) -> Result<PathBuf> {
        let contents = self.scratch.path().join(format!("debian-{debian}"));
        let disk = contents.with_extension("img");
        if disk.exists() {
            return Ok(disk);
        }
        let sysroot = self.system(debian)?.join("sysroot");
        create_empty_dir(&contents)?;
        self.copy_plurix(&sysroot, &contents)?;
        for script in ["init", "alignment", "pipeline"] {
            fs::copy(
                self.root.join(GUEST_FILES).join(script),
                contents.join(script),
            )?;
        }
        for package in &self.packages {
            let name = package.file_name().unwrap_or_default();
            fs::copy(package, contents.join(name))?;
        }
        self.compile_programs(debian, &sysroot, &contents)?;
        fs::File::create(&disk)?.set_len(1 << 30)?;
        let mut format = Command::new("mkfs.ext4");
        format.args(["-q", "-d"]).arg(contents).arg(&disk);
        run_checked(&mut format, "cannot build the disk with the programs")?;
        Ok(disk)
    }

    /// Copies `plurix` to `contents`. A development build needs the host's glibc, so it gets its
    /// own copy of that if the one in `sysroot` is too old. Jobs still use the guest's.
    fn copy_plurix(&self, sysroot: &Path, contents: &Path) -> Result<()> {
        let plurix = contents.join("plurix");
        let mut strip = Command::new("strip");
        strip.arg(&self.plurix).arg("-o").arg(&plurix);
        run_checked(&mut strip, "cannot copy the plurix executable")?;

        let libraries = sysroot.join(LIBRARIES);
        let mut load = Command::new(libraries.join(LOADER));
        load.arg("--library-path").arg(libraries);
        if load
            .arg(&plurix)
            .arg("--version")
            .output()?
            .status
            .success()
        {
            return Ok(());
        }
        println!("plurix does not load with the guest's glibc, so it uses a copy of the host's");
        for name in [LOADER, "libc.so.6", "libm.so.6", "libgcc_s.so.1"] {
            fs::copy(
                Path::new("/").join(LIBRARIES).join(name),
                contents.join(name),
            )?;
        }
        apt_install("patchelf", "patchelf")?;
        let mut patch = Command::new("patchelf");
        patch.args(["--set-interpreter", &format!("/usr/local/bin/{LOADER}")]);
        patch.args(["--force-rpath", "--set-rpath", "/usr/local/bin"]);
        run_checked(patch.arg(plurix), "cannot change the loader of plurix")
    }

    fn compile_programs(&self, debian: u8, sysroot: &Path, contents: &Path) -> Result<()> {
        let mut programs = vec![
            (GUEST_FILES, "arrays", ""),
            (GUEST_FILES, "journal", ""),
            (TEST_PROGRAMS, "files", ""),
            (TEST_PROGRAMS, "process", ""),
        ];
        if debian == 12 {
            programs.extend([
                (GUEST_FILES, "stopped", "-static -nostdlib -s"),
                (TEST_PROGRAMS, "rewriter", ""),
                ("examples/openmp", "nbody", "-fopenmp"),
            ]);
        }
        for (folder, name, flags) in programs {
            let mut compile = cc_with_sysroot(&self.root, sysroot, &format!("usr/{LIBRARIES}"));
            compile.arg(format!("{folder}/{name}.c"));
            // With huge pages, the default stride makes `process.c` too large for an emulated
            // guest. Each tick of its timer starts a traced thread, which can take longer than a
            // default tick.
            compile.args(["-DSPARSE_SHIFT=16", "-DTICK_NS=500000000"]);
            compile.args(flags.split_whitespace());
            if name == "process" {
                compile.args(COMPATIBILITY);
            }
            compile.args(["-I", TEST_PROGRAMS, "-O1", "-pthread", "-lm", "-lrt", "-o"]);
            let compile = compile.arg(contents.join(name));
            run_checked(compile, &format!("cannot compile {name}.c"))?;
        }
        Ok(())
    }
}
