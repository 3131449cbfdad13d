//! Serves the read-only images that containers mount with `squashfuse`, such as SIF files.
//!
//! The tracer reads the files and the code of the job's processes, also while all of them are
//! paused. It would deadlock if one of those processes had to answer the request. So when the job's
//! *original* server is about to mount its image, the tracer makes the mount instead, and starts an
//! untraced *copy* to serve it. A restore mounts the image again, for a new copy.
//!
//! The original stays in the job, because the container runtime watches it. It waits for requests
//! that never come, which makes it an ordinary process for checkpoints.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use libc::{O_CLOEXEC, SYS_close, SYS_dup3, SYS_eventfd2, SYS_mount};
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
fn read_words(pid: Pid, name: &str) -> Option<Vec<OsString>> {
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

    /// Makes the stopped thread `mounter` mount the image of `command` at `point`, and starts a copy
    /// to serve it.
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
        let device = mount
            .wait_until_served(server, connection)
            .context(&action)?;
        mount.attach(events, point)?;
        self.by_device.insert(device, server);
        self.commands.insert(server, command);
        Ok(())
    }

    /// If `call` is about to mount an image for the server `original`, makes the mount for a copy of
    /// that server instead, and returns `true`. Any other FUSE mount is left to its own server, and
    /// prevents checkpoints.
    pub(crate) fn take_over(
        &mut self,
        events: &mut Events,
        original: Tracee,
        call: &Syscall,
    ) -> Result<bool> {
        let [_source, point, kind, ..] = call.arguments;
        if call.number == SYS_mount
            && let Ok(kind) = original.read_path(kind)
            && let Some(subtype) = kind.to_str().and_then(|it| it.strip_prefix("fuse."))
            && subtype.starts_with(IMAGE_SUBTYPE)
            && let Ok(point) = original.read_path(point)
            && let Some(command) = FuseCommand::of_process(original.pid, subtype, &point)
            && let Some(number) = find_connection(original.pid)
        {
            self.mount(events, original, command, &point)?;
            replace_with_idle_descriptor(events, original, number)?;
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
fn find_connection(pid: Pid) -> Option<i32> {
    procfs::descriptors(pid)
        .find(|link| fs::read_link(link.path()).is_ok_and(|path| path == *"/dev/fuse"))
        .and_then(|link| link.file_name().to_str()?.parse().ok())
}

/// Makes descriptor `number` of `tracee` an eventfd, on which a `read` blocks forever.
fn replace_with_idle_descriptor(events: &mut Events, tracee: Tracee, number: i32) -> Result<()> {
    let mut batch = Batch::default();
    let call = batch.call(ACTION, SYS_eventfd2, &[]);
    events.run(tracee, &mut batch)?;
    let eventfd = batch.result(call).context(ACTION)?;

    let mut batch = Batch::default();
    batch.call(
        ACTION,
        SYS_dup3,
        &[eventfd, number as u64, O_CLOEXEC as u64],
    );
    batch.call(ACTION, SYS_close, &[eventfd]);
    events.run(tracee, &mut batch)
}
