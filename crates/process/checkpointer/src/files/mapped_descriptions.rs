//! Retains the open file descriptions behind large shared mappings.
//!
//! A [`Survey`] finds the unchanged bytes of mapped files, which a checkpoint can skip. It needs
//! the descriptions to prove that no process outside the job can store to a file. The program may
//! close its descriptor after `mmap`, and a mapping does not give access to its description.
//!
//! A description holds the program's `flock` locks, and keeps a file from being executed. It is
//! therefore dropped with its mapping: at a large `munmap`, at `execve`, and before the parent
//! learns of the exit. The next checkpoint notices any other way in which a mapping can end.

use std::collections::{BTreeMap, btree_map};
use std::fs::File;
use std::ops::Range;
use std::path::Path;

use plurix_undo::Survey;

use super::FileId;
use super::decode::SUN_PATH_OFFSET;
use crate::PAGE_BYTES;
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

/// The sockets through which the C library looks up users and hosts. Their protocols do not share
/// writable files.
const NAME_SERVICES: [&str; 5] = [
    "/run/nscd/socket",
    "/run/nslcd/socket",
    "/run/samba/winbindd/pipe",
    "/run/systemd/userdb",
    "/lib/sss/pipes/nss",
];

/// The descriptions through which each process has mapped files.
#[derive(Debug, Default)]
pub(crate) struct MappedDescriptions {
    files: BTreeMap<(Pid, FileId), File>,
    /// Set once the job has a Unix socket through which it could share a description with an
    /// outside process: one that is bound or connected, or that sends datagrams to any address.
    pub(crate) may_be_shared: bool,
}

/// What the tracer must do after [`MappedDescriptions::on_entry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FollowUp {
    Nothing,
    /// Await the result of the `connect`, and set `may_be_shared` if it succeeds.
    AwaitConnect,
}

/// Returns whether the socket address at `address` in `tracee` has the family `AF_UNIX`. Other
/// families cannot pass descriptors.
fn is_unix_address(tracee: Tracee, address: u64) -> bool {
    let family = tracee.read::<u16>(address);
    family.is_ok_and(|it| i32::from(it) == libc::AF_UNIX)
}

/// Returns whether the job could pass a file to an outside process (`SCM_RIGHTS`) after a `connect`
/// to the socket address at `address` in `tracee`.
fn may_share_after_connect(tracee: Tracee, address: u64) -> bool {
    if !is_unix_address(tracee, address) {
        return false;
    }
    let path = tracee.read_path(address + SUN_PATH_OFFSET);
    !is_name_service(&path.unwrap_or_default())
}

fn id_of(file: &File) -> Option<FileId> {
    file.metadata().ok().as_ref().map(FileId::of)
}

/// Returns whether the socket at `path` is one of the [`NAME_SERVICES`].
fn is_name_service(path: &Path) -> bool {
    // They are listed without `/var`, because `/var/run` is a link to `/run`.
    let path = Path::new("/").join(path.strip_prefix("/var").unwrap_or(path));
    NAME_SERVICES.iter().any(|socket| path.starts_with(socket))
}

impl MappedDescriptions {
    /// Only a mapping of more bytes than this has its description retained.
    pub(crate) const BYTES_MIN: u64 = Survey::FILE_BYTES_MIN;

    /// Observes an `munmap`, `connect` or socket creation that `tracee` is about to make. The first
    /// may end the mapping of a retained description, and the others may let the job share one.
    pub(crate) fn on_entry(&mut self, tracee: Tracee, call: &Syscall) -> FollowUp {
        match (call.number, call.arguments) {
            (libc::SYS_munmap, [start, length, ..]) => {
                // The kernel rounds the length up to whole pages.
                let end = start.saturating_add(length).saturating_add(PAGE_BYTES - 1);
                self.release_unmapped(tracee.pid, start..end - end % PAGE_BYTES);
            }
            (libc::SYS_connect, [_, address, ..]) => {
                if may_share_after_connect(tracee, address) {
                    return FollowUp::AwaitConnect;
                }
            }
            // The seccomp filter reports only one other call: the creation of a Unix datagram
            // socket, which can send to any address without `connect`.
            _ => self.may_be_shared = true,
        }
        FollowUp::Nothing
    }

    /// Observes a `call` of `bind` that `tracee` is about to make.
    pub(crate) fn on_bind(&mut self, tracee: Tracee, call: &Syscall) {
        let [_, address, ..] = call.arguments;
        self.may_be_shared |= is_unix_address(tracee, address);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Iterates over the descriptions that only the job has.
    pub(crate) fn private(&self) -> impl Iterator<Item = &File> {
        if self.may_be_shared {
            btree_map::Values::default()
        } else {
            self.files.values()
        }
    }

    /// Notes that process `pid` has mapped `length` bytes of the writable `file`.
    pub(crate) fn on_mapped(&mut self, pid: Pid, file: &File, length: u64) {
        if length > Self::BYTES_MIN
            && let Some((id, copy)) = id_of(file).zip(file.try_clone().ok())
        {
            self.files.insert((pid, id), copy);
        }
    }

    /// Looks for an open file description of the same inode as `file` among those that the tracer
    /// retains for large shared mappings. Returns the file's id and a duplicate of that descriptor.
    ///
    /// A restore reuses the result instead of `file`, because stores to a mapped file are tracked
    /// only while the file has a single description.
    pub(crate) fn find(&self, file: &File) -> Option<(FileId, File)> {
        // Avoid the `fstat` if nothing is retained.
        if self.is_empty() {
            return None;
        }
        let id = id_of(file)?;
        let (_, found) = self
            .files
            .iter()
            .find(|((_, retained), _)| *retained == id)?;
        Some((id, found.try_clone().ok()?))
    }

    /// Closes the descriptors that the tracer retains for the shared mappings of process `pid`, for
    /// each file that the process no longer maps. A leftover descriptor would keep the program's
    /// `flock` locks held.
    ///
    /// `unmapped` is the range of an `munmap` that is about to run, and counts as gone already. It
    /// may be empty.
    pub(crate) fn release_unmapped(&mut self, pid: Pid, unmapped: Range<u64>) {
        if !self.files.keys().any(|(owner, _)| *owner == pid) {
            return;
        }
        let survives_munmap =
            |vma: &Vma| vma.range.start < unmapped.start || vma.range.end > unmapped.end;

        // A process that has exited has no readable mappings, so all its descriptors are closed.
        let mut maps = procfs::maps(pid).unwrap_or_default();
        maps.retain(|it| it.is_shared && survives_munmap(it));
        let is_mapped = |id: &FileId| maps.iter().any(|it| it.inode == id.inode);
        self.files
            .retain(|(owner, id), _| *owner != pid || is_mapped(id));
    }

    /// Drops the descriptions of process `pid`, whose address space has ended.
    pub(crate) fn release_all(&mut self, pid: Pid) {
        self.files.retain(|(owner, _), _| *owner != pid);
    }
}
