//! Boots QEMU guests, and runs shell scripts in them over a serial port.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};

use super::image::Images;
use super::switch::Switch;
use crate::job::{Shell, TIMEOUT, wait_until};
use crate::shell::{KillOnDrop, command, run_checked};

/// Factor by which the clocks of [dilated](Machine::dilated) guests are slow.
const TIME_DILATION: f64 = 8.0;
/// The library that slows down QEMU's clocks.
const LIBFAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// The file in a cluster's directory that [`Cluster::attach`] creates.
const ATTACHMENT: &str = "attachment.img";

/// A kind of host.
#[derive(Debug, Clone, Copy)]
pub(super) struct Machine {
    /// The number of the Debian release.
    debian: u8,
    /// The series of one of that release's kernels, such as `6.1`.
    kernel: &'static str,
    /// The value of QEMU's `-cpu` option.
    cpu: &'static str,
    is_dilated: bool,
}

impl Machine {
    pub(super) const fn new(debian: u8, kernel: &'static str, cpu: &'static str) -> Self {
        Self {
            debian,
            kernel,
            cpu,
            is_dilated: false,
        }
    }

    /// Slows down the guest's clocks if it is emulated (time dilation; Gupta et al., NSDI 2006).
    /// An emulated context switch takes about a millisecond, so in real time, the heartbeats of
    /// a few hosts would saturate two processors.
    pub(super) fn dilated(self) -> Self {
        let is_dilated = !has_kvm();
        Self { is_dilated, ..self }
    }
}

/// The network and the disks of one scenario's guests.
pub(super) struct Cluster<'a> {
    pub(super) images: &'a Images,
    dir: PathBuf,
    _switch: Switch,
}

impl<'a> Cluster<'a> {
    /// Creates a cluster without guests in the empty directory `dir`.
    pub(super) fn new(images: &'a Images, dir: &Path) -> Result<Self> {
        Ok(Self {
            images,
            dir: dir.to_owned(),
            _switch: Switch::start(dir)?,
        })
    }

    /// Makes a copy of `file` the disk `/dev/vdc` of the guests that boot afterwards.
    pub(super) fn attach(&self, file: &Path) -> Result<()> {
        fs::copy(file, self.dir.join(ATTACHMENT))?;
        Ok(())
    }

    /// Boots `node1`, `node2` and so on, concurrently. A guest that has run before keeps its disk.
    pub(super) fn boot<const N: usize>(&self, machines: [Machine; N]) -> Result<[Guest; N]> {
        let guests = (1..).zip(machines).map(|(n, it)| self.power_on(n, it));
        let mut guests = guests.collect::<Result<Vec<_>>>()?;
        for guest in &mut guests {
            let console = self.dir.join(format!("{}.console", guest.name));
            wait_until("a guest to boot", || {
                let text = String::from_utf8_lossy(&fs::read(&console)?).into_owned();
                ensure!(guest.qemu.0.try_wait()?.is_none(), "QEMU exited: {text}");
                Ok(text.contains("the guest is ready"))
            })?;
        }
        guests.try_into().ok().context("a guest is missing")
    }

    fn power_on(&self, number: u8, machine: Machine) -> Result<Guest> {
        let Machine {
            debian,
            kernel,
            cpu,
            ..
        } = machine;
        // The links keep spaces and commas out of QEMU's arguments.
        let (system, programs) = (format!("debian-{debian}"), format!("programs-{debian}.img"));
        if !self.dir.join(&programs).exists() {
            symlink(self.images.system(debian)?, self.dir.join(&system))?;
            symlink(self.images.programs(debian)?, self.dir.join(&programs))?;
        }
        let name = format!("node{number}");
        let disk = format!("{name}.qcow2");
        if !self.dir.join(&disk).exists() {
            let create = format!("create -q -f qcow2 -F raw -b {system}/root.img {disk}");
            let mut qemu_img = command("qemu-img", &self.dir);
            run_checked(qemu_img.args(create.split(' ')), "cannot create a disk")?;
        }
        // The emulator is slow at string instructions, and translates code again for each address.
        let (accelerator, tuning) = match has_kvm() {
            true => (format!("kvm -smp 2 -cpu {cpu}"), ""),
            false => (
                format!("tcg -cpu {cpu},-erms"),
                "mitigations=off norandmaps init_on_alloc=0 cryptomgr.notests no_timer_check",
            ),
        };
        let arguments = format!(
            "-accel {accelerator} -m 2G -nodefaults -display none -no-reboot -device virtio-rng \
             -kernel {system}/vmlinux-{kernel} -initrd {system}/initrd-{kernel} \
             -drive file={disk},if=virtio -drive file={programs},if=virtio,format=raw,readonly=on \
             -serial stdio -serial unix:{name}.control,server=on,wait=off {}",
            Switch::qemu_arguments(number)
        );
        let console = File::create(self.dir.join(format!("{name}.console")))?;
        let mut qemu = command("setpriv", &self.dir);
        qemu.args(["--pdeathsig=KILL", "qemu-system-x86_64"]);
        qemu.args(arguments.split(' ')).arg("-append");
        qemu.arg(format!(
            "console=ttyS0 quiet panic=-1 node={number} {tuning}"
        ));
        if self.dir.join(ATTACHMENT).exists() {
            qemu.arg("-drive");
            qemu.arg(format!(
                "file={ATTACHMENT},if=virtio,format=raw,readonly=on"
            ));
        }
        if machine.is_dilated {
            qemu.env("LD_PRELOAD", LIBFAKETIME);
            qemu.env("FAKETIME", format!("+0 x{}", 1.0 / TIME_DILATION));
        }
        qemu.stdin(Stdio::null()).stdout(console.try_clone()?);
        Ok(Guest {
            transcript: console.try_clone()?,
            start: Instant::now(),
            is_dilated: machine.is_dilated,
            qemu: KillOnDrop(qemu.stderr(console).spawn()?),
            control: self.dir.join(format!("{name}.control")),
            name,
        })
    }
}

/// Returns whether KVM can run unmodified kernels. Some cloud machines have a `/dev/kvm` without
/// hardware virtualization, which supports only paravirtualized guests.
pub(super) fn has_kvm() -> bool {
    let cpu = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    cpu.split(' ').any(|flag| matches!(flag, "vmx" | "svm"))
        && File::options().write(true).open("/dev/kvm").is_ok()
}

/// A running virtual machine.
pub(super) struct Guest {
    name: String,
    qemu: KillOnDrop,
    control: PathBuf,
    /// The console log, to which each script is added.
    transcript: File,
    start: Instant,
    /// See [`Machine::dilated`].
    pub(super) is_dilated: bool,
}

impl Shell for Guest {
    fn plurix_run(&self) -> &'static str {
        match !has_kvm() && !self.is_dilated {
            true => "plurix run --failure-timeout 20s",
            false => "plurix run",
        }
    }

    fn run(&self, script: &str) -> Result<String> {
        self.run_as("user", script)
    }
}

impl Guest {
    /// Like [`run`](Shell::run), with privileges.
    pub(super) fn run_as_root(&self, script: &str) -> Result<String> {
        self.run_as("root", script)
    }

    /// Returns whether the shell command `condition` succeeds.
    pub(super) fn holds(&self, condition: &str) -> Result<bool> {
        let script = format!("if {{ {condition}; }} &>/dev/null; then echo yes; fi");
        Ok(self.run(&script)? == "yes")
    }

    /// Stops the guest instantly. Its page cache is lost, and its connections are not closed.
    pub(super) fn cut_power(self) {
        drop(self.qemu);
    }

    fn run_as(&self, user: &str, script: &str) -> Result<String> {
        let name = &self.name;
        let mut transcript = &self.transcript;
        let elapsed = self.start.elapsed();
        writeln!(transcript, "[{elapsed:.1?}] {user}$ {script}")?;
        let mut control = UnixStream::connect(&self.control)?;
        control.set_read_timeout(Some(TIMEOUT))?;
        write!(control, "{user} {script}\0")?;
        let mut reply = Vec::new();
        let received = BufReader::new(control).read_until(0, &mut reply);
        received.with_context(|| format!("`{script}` did not finish on {name}"))?;
        let reply = String::from_utf8_lossy(&reply);
        let reply = reply.strip_suffix('\0').and_then(|it| it.split_once(' '));
        let (code, output) = reply.with_context(|| format!("{name} crashed in `{script}`"))?;
        ensure!(
            code == "0",
            "`{script}` exited with {code} on {name}:\n{output}"
        );
        Ok(output.to_owned())
    }
}
