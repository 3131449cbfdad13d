//! Replaces a mount of `fuse-overlayfs` with the kernel's overlay file system.
//!
//! Apptainer makes a SIF file writable with that server, which a job
//! [cannot run](super::fuse_server). Since Linux 5.11, a user namespace can mount the same layers
//! without one. The server stays in the job, idle, until the overlay is unmounted.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use libc::{SIGTERM, SYS_mount};

use super::fuse_server::{find_connection, make_idle, read_words};
use super::{Contents, MountTable, Namespace, PrivateMounts, View};
use crate::error::Result;
use crate::sys::ptrace::Syscall;
use crate::sys::{self, Pid};
use crate::tracer::{Batch, Events, Tracee};

/// The name of the server, and the part of its file system's type after `fuse.`.
pub(super) const NAME: &str = "fuse-overlayfs";
/// The options that name layers, which the kernel has too.
const LAYERS: [&str; 3] = ["lowerdir=", "upperdir=", "workdir="];
/// The options that make no difference to a container with a single user.
const IGNORED: [&str; 2] = ["allow_other", "noacl"];

/// The arguments of a server whose overlay the kernel can reproduce.
#[derive(Debug, PartialEq, Eq)]
struct Arguments<'a> {
    /// The options that name the layers.
    layers: Vec<&'a OsStr>,
    point: &'a Path,
}

impl<'a> Arguments<'a> {
    /// Parses a command line of the form `fuse-overlayfs -f -o OPTIONS POINT`.
    fn parse(words: &'a [OsString]) -> Option<Self> {
        let [program, foreground, flag, options, point] = words else {
            return None;
        };
        if !Path::new(program).ends_with(NAME) || foreground != "-f" || flag != "-o" {
            return None;
        }
        let mut layers = Vec::new();
        for option in options.as_bytes().split(|byte| *byte == b',') {
            if LAYERS.iter().any(|it| option.starts_with(it.as_bytes())) {
                layers.push(OsStr::from_bytes(option));
            } else if !IGNORED.iter().any(|it| option == it.as_bytes()) {
                return None;
            }
        }
        let point = point.as_ref();
        Some(Self { layers, point })
    }

    fn upper_directory(&self) -> Option<&Path> {
        let strip_name = |option: &&'a OsStr| option.as_bytes().strip_prefix(b"upperdir=");
        let value = self.layers.iter().find_map(strip_name)?;
        Some(OsStr::from_bytes(value).as_ref())
    }
}

/// Makes the `server` mount a kernel overlay instead of its `call`. Returns whether that was
/// possible.
pub(super) fn take_over(
    events: &mut Events,
    private_mounts: &PrivateMounts,
    server: Tracee,
    call: &Syscall,
) -> Result<bool> {
    let words = read_words(server.pid, "cmdline").unwrap_or_default();
    let (Some(arguments), Some(connection)) =
        (Arguments::parse(&words), find_connection(server.pid))
    else {
        return Ok(false);
    };
    // The server marks deleted files in other ways than the kernel, so the layer must not outlive
    // the container.
    let upper = arguments.upper_directory();
    if !upper.is_some_and(|upper| is_on_private_tmpfs(private_mounts, server.pid, upper)) {
        return Ok(false);
    }

    let [_source, point, _kind, flags, ..] = call.arguments;
    let mut options = arguments.layers;
    options.push("userxattr".as_ref());
    let mut batch = Batch::default();
    let kind = batch.put_string("overlay");
    let options = batch.put_string(options.join(",".as_ref()));
    let mount = batch.try_call(SYS_mount, &[kind, point, kind, flags, options]);
    events.run(server, &mut batch)?;
    if batch.result(mount).is_err() {
        return Ok(false);
    }
    make_idle(events, server, connection)?;
    Ok(true)
}

/// Returns whether the absolute `path` leads process `pid` to a tmpfs of its container.
fn is_on_private_tmpfs(private_mounts: &PrivateMounts, pid: Pid, path: &Path) -> bool {
    let view = View::read(pid, &MountTable::read("self"));
    let subtree = view.and_then(|view| view.mounts.subtree_at(path));
    let contents = subtree.and_then(|subtree| private_mounts.get(subtree.device));
    matches!(contents, Some((_, Contents::Tmpfs(_))))
}

/// Ends the idle server among the job's `processes` whose overlay `tracee` has unmounted with
/// `call`. The runtime waits for that server, which would otherwise have noticed.
pub(super) fn after_unmount(processes: &[Pid], tracee: Tracee, call: &Syscall) {
    let Ok(point) = tracee.read_path(call.arguments[0]) else {
        return;
    };
    let namespace = Namespace::Mount.of(tracee.tid);
    for &pid in processes {
        if Namespace::Mount.of(pid) == namespace
            && let Some(words) = read_words(pid, "cmdline")
            && Arguments::parse(&words).is_some_and(|it| it.point == point)
        {
            let _ = sys::kill(pid, SIGTERM);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_that_the_kernel_lacks_prevents_the_takeover() {
        let words = |options| ["/bin/fuse-overlayfs", "-f", "-o", options, "/p"].map(Into::into);
        let plain = words("allow_other,lowerdir=/a:/b,upperdir=/c,workdir=/d,noacl");
        let arguments = Arguments::parse(&plain).unwrap();
        assert_eq!(
            arguments.layers,
            ["lowerdir=/a:/b", "upperdir=/c", "workdir=/d"]
        );
        assert_eq!(arguments.upper_directory(), Some(Path::new("/c")));
        assert_eq!(Arguments::parse(&words("lowerdir=/a,squash_to_root")), None);
    }
}
