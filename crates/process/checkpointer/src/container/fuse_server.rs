//! Serves the read-only images that containers mount with `squashfuse`, such as SIF files.
//!
//! The tracer reads the files and the code of the job's processes, also while all of them are
//! paused. It would deadlock if one of those processes had to answer the request. So when the job's
//! *original* server is about to mount its image, the tracer makes the mount instead, and starts an
//! untraced *copy* to serve it. A restore mounts the image again, for a new copy.
//!
//! The original stays in the job, because the container runtime watches it. It waits for requests
//! that never come, which makes it an ordinary process for checkpoints.
//!
//! The job cannot serve any other FUSE file system, but the kernel can replace an
//! [overlay](super::fuse_overlay).

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use libc::{
    AT_FDCWD, MS_BIND, MS_MOVE, MS_REMOUNT, O_CLOEXEC, O_WRONLY, STDERR_FILENO, SYS_close,
    SYS_dup3, SYS_eventfd2, SYS_fsopen, SYS_mount, SYS_openat,
};
use serde::{Deserialize, Serialize};

use super::fuse_mount::DetachedMount;
use super::{MountTable, View};
use crate::error::{Context as _, Result};
use crate::procfs;
use crate::sys::ptrace::Syscall;
use crate::sys::{self, Pid, helper_process};
use crate::tracer::{Batch, Events, Tracee};

/// The prefix of the types of FUSE file systems that are taken over.
const IMAGE_SUBTYPE: &str = "squashfuse";
const ACTION: &str = "take over the FUSE server of an image";

/// How to start a copy of a server.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FuseCommand {
    original: Pid,
    /// The part of the file system's type after `fuse.`.
    subtype: String,
    executable: OsString,
    options: Vec<OsString>,
    /// The canonical path on the host.
    pub(crate) image: OsString,
    /// The variables, as `NAME=value`.
    environment: Vec<OsString>,
}

impl FuseCommand {
    /// Describes the server `pid`, which mounts a file system of `subtype` at `point`. Returns
    /// `None` if a copy could not replace it.
    fn of_process(pid: Pid, subtype: &str, point: &Path) -> Option<Self> {
        // Linux has detached mounts since 5.2.
        if !sys::has_mount_api() {
            return None;
        }
        // Version 2 of libfuse cannot use a connection that is already mounted.
        let is_old_library =
            |vma: &procfs::Vma| vma.name.to_string_lossy().contains("libfuse.so.2");
        if procfs::maps(pid).ok()?.iter().any(is_old_library) {
            return None;
        }
        let mut words = read_words(pid, "cmdline")?.split_off(1);
        // A server that becomes a daemon continues in another process.
        if !words.iter().any(|word| word == "-f") {
            return None;
        }

        // The last two operands are the image and the mount point.
        let host = MountTable::read("self");
        let view = View::read(pid, &host)?;
        let on_host = |link: &Path| {
            let file = File::open(link).ok()?;
            let shown = fs::read_link(procfs::path_of(&file)).ok()?;
            let path = host.path_of(&view.mounts.subtree_at(&view.own_path(&shown)?)?)?;
            Some(path.into_os_string())
        };
        let (last, image) = (words.pop()?, words.pop()?);
        if Path::new(&last).file_name() != point.file_name() {
            return None;
        }
        Some(Self {
            original: pid,
            subtype: subtype.to_owned(),
            executable: on_host(format!("/proc/{pid}/exe").as_ref())?,
            options: words,
            image: on_host(&reach_from(pid, &view, image.as_ref()))?,
            environment: read_words(pid, "environ")?,
        })
    }

    /// Starts a copy that serves the mounted `connection`, and returns its id.
    fn spawn(&self, connection: File) -> io::Result<Pid> {
        let mut command = Command::new(&self.executable);
        // Given a descriptor instead of a mount point, libfuse does not mount anything.
        command
            .args(&self.options)
            .arg(&self.image)
            .arg("/dev/fd/0");
        command.env_clear();
        for variable in &self.environment {
            let mut parts = variable.as_bytes().splitn(2, |byte| *byte == b'=');
            if let (Some(name), Some(value)) = (parts.next(), parts.next()) {
                command.env(OsStr::from_bytes(name), OsStr::from_bytes(value));
            }
        }
        command.stdin(connection);
        command.stdout(Stdio::null()).stderr(Stdio::null());
        helper_process::spawn(command)
    }
}

/// Reads the NUL-terminated strings in the file `name` of process `pid`.
pub(super) fn read_words(pid: Pid, name: &str) -> Option<Vec<OsString>> {
    let bytes = procfs::read(pid, name).ok()?;
    let words = bytes
        .strip_suffix(&[0])
        .unwrap_or(&bytes)
        .split(|it| *it == 0);
    Some(words.map(|word| OsStr::from_bytes(word).into()).collect())
}

/// Returns a path that leads this process to what `path` means for process `pid`, which has `view`.
fn reach_from(pid: Pid, view: &View, path: &Path) -> PathBuf {
    let own_directory = PathBuf::from(format!("/proc/{pid}"));
    if let Ok(below) = path.strip_prefix("/proc/self") {
        own_directory.join(below)
    } else if path.is_absolute() {
        view.reach(path)
    } else {
        own_directory.join("cwd").join(path)
    }
}

/// The running copies of servers.
#[derive(Debug, Default)]
pub(crate) struct FuseServers {
    /// The process id of the copy for each file system, by its device.
    by_device: BTreeMap<u64, Pid>,
    commands: BTreeMap<Pid, FuseCommand>,
}

impl FuseServers {
    /// Returns the command that serves the file system `device`, if it has been taken over.
    pub(crate) fn command(&self, device: u64) -> Option<&FuseCommand> {
        self.commands.get(self.by_device.get(&device)?)
    }

    /// Makes the stopped thread `mounter` mount the image of `command` at `point`, and starts a
    /// copy to serve it.
    pub(crate) fn mount(
        &mut self,
        events: &mut Events,
        mounter: Tracee,
        command: FuseCommand,
        point: &Path,
    ) -> Result<()> {
        let action = format!("serve {} for a container", command.image.display());
        let (mount, connection) = DetachedMount::create(events, mounter, &command.subtype)?;
        let server = connection.try_clone().and_then(|copy| command.spawn(copy));
        let server = server.context(&action)?;
        let served = mount.wait_until_served(server, connection);
        if served.is_err() {
            // This closes the connection, which ends the requests that wait for an answer.
            let _ = sys::kill(server, libc::SIGKILL);
        }
        let device = served.context(&action)?;
        mount.attach(events, point)?;
        self.by_device.insert(device, server);
        self.commands.insert(server, command);
        Ok(())
    }

    /// If `call`, with which the server `original` mounts a FUSE file system of `subtype`, mounts
    /// an image, makes the mount for a copy of that server instead, and returns `true`.
    pub(crate) fn take_over(
        &mut self,
        events: &mut Events,
        original: Tracee,
        call: &Syscall,
        subtype: &str,
    ) -> Result<bool> {
        let [_source, point, ..] = call.arguments;
        if subtype.starts_with(IMAGE_SUBTYPE)
            && let Ok(point) = original.read_path(point)
            && let Some(command) = FuseCommand::of_process(original.pid, subtype, &point)
            && let Some(number) = find_connection(original.pid)
        {
            self.mount(events, original, command, &point)?;
            make_idle(events, original, number)?;
            return Ok(true);
        }
        Ok(false)
    }

    /// Forgets the child `pid` if it is a copy, and then returns the id of its original.
    pub(crate) fn on_exit(&mut self, pid: Pid) -> Option<Pid> {
        let command = self.commands.remove(&pid)?;
        self.by_device.retain(|_, copy| *copy != pid);
        Some(command.original)
    }
}

/// Returns the descriptor with which process `pid` has `/dev/fuse` open.
pub(super) fn find_connection(pid: Pid) -> Option<i32> {
    procfs::descriptors(pid)
        .find(|link| fs::read_link(link.path()).is_ok_and(|path| path == *"/dev/fuse"))
        .and_then(|link| link.file_name().to_str()?.parse().ok())
}

/// Returns whether `call` of `tracee` starts to create a FUSE file system with `fsopen(2)`.
pub(crate) fn opens_fuse_context(tracee: Tracee, call: &Syscall) -> bool {
    let is_fuse = |kind: PathBuf| kind.as_os_str().as_bytes().starts_with(b"fuse");
    call.number == SYS_fsopen && tracee.read_path(call.arguments[0]).is_ok_and(is_fuse)
}

/// If `call` of `tracee` makes a new FUSE mount, returns the part of its type after `fuse.`.
pub(crate) fn fuse_subtype(tracee: Tracee, call: &Syscall) -> Option<String> {
    let [_source, _point, kind, flags, ..] = call.arguments;
    let changes_existing_mount = flags & (MS_REMOUNT | MS_BIND | MS_MOVE) != 0;
    if call.number != SYS_mount || changes_existing_mount {
        return None;
    }
    let kind = tracee.read_path(kind).ok()?;
    match kind.to_str()? {
        "fuse" => Some("FUSE".to_owned()),
        kind => kind.strip_prefix("fuse.").map(str::to_owned),
    }
}

/// Replaces descriptor `connection` of the server `original` with an eventfd, on which a `read`
/// blocks forever. Also discards its standard error, on which it would finally report that it
/// cannot unmount the image.
pub(super) fn make_idle(events: &mut Events, original: Tracee, connection: i32) -> Result<()> {
    let mut batch = Batch::default();
    let null = [
        AT_FDCWD as u64,
        batch.put_string("/dev/null"),
        O_WRONLY as u64,
    ];
    let opened = [
        (batch.call(ACTION, SYS_eventfd2, &[]), connection),
        (batch.try_call(SYS_openat, &null), STDERR_FILENO),
    ];
    events.run(original, &mut batch)?;

    let mut replacements = Batch::default();
    for (call, number) in opened {
        if let Ok(new) = batch.result(call) {
            replacements.call(ACTION, SYS_dup3, &[new, number as u64, O_CLOEXEC as u64]);
            replacements.call(ACTION, SYS_close, &[new]);
        }
    }
    events.run(original, &mut replacements)
}
