//! Retains the open file descriptions behind large shared mappings.
//!
//! A [`Survey`] needs them to prove that no other process can store to a file. The program may
//! close its descriptor after `mmap`, and a mapping does not give access to its description.
//!
//! A description holds the program's `flock` locks, and keeps a file from being executed. It is
//! therefore dropped with its mapping: at a large `munmap`, at `execve`, and before the parent
//! learns of the exit. The next checkpoint notices any other way in which a mapping can end.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::path::Path;

use plurix_undo::Survey;

use super::FileId;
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

fn id_of(file: &File) -> Option<FileId> {
    file.metadata().ok().as_ref().map(FileId::of)
}

impl MappedDescriptions {
    /// Only a mapping of more bytes than this has its description retained.
    pub(crate) const BYTES_MIN: u64 = Survey::FILE_BYTES_MIN;

    /// Notes an `munmap` or a call on a socket that is about to run. Returns `true` if the caller
    /// must set [`may_be_shared`](Self::may_be_shared) when it succeeds.
    pub(crate) fn on_entry(&mut self, tracee: Tracee, call: &Syscall) -> bool {
        let [first, second, ..] = call.arguments;
        let is_unix = || matches!(tracee.read::<[u8; 2]>(second), Ok([1, 0]));
        match call.number {
            libc::SYS_munmap => {
                let end = first.saturating_add(second).saturating_add(PAGE_BYTES - 1);
                self.release_unmapped(tracee.pid, first..end - end % PAGE_BYTES);
            }
            libc::SYS_connect if is_unix() => {
                let path = tracee.read_path(second + 2).unwrap_or_default();
                // `/var/run` is a link to `/run`.
                let path = Path::new("/").join(path.strip_prefix("/var").unwrap_or(&path));
                return !NAME_SERVICES.iter().any(|it| path.starts_with(it));
            }
            libc::SYS_connect => {}
            libc::SYS_bind => self.may_be_shared |= is_unix(),
            // The filter selects only Unix datagram sockets.
            _ => self.may_be_shared = true,
        }
        false
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Iterates over the descriptions that only the job has.
    pub(crate) fn private(&self) -> impl Iterator<Item = &File> {
        self.files.values().filter(|_| !self.may_be_shared)
    }

    /// Notes that process `pid` has mapped `length` bytes of the writable `file`.
    pub(crate) fn on_mapped(&mut self, pid: Pid, file: &File, length: u64) {
        if length > Self::BYTES_MIN
            && let Some((id, copy)) = id_of(file).zip(file.try_clone().ok())
        {
            self.files.insert((pid, id), copy);
        }
    }

    /// Returns a retained description of the same file as `file`.
    pub(crate) fn find(&self, file: &File) -> Option<(FileId, File)> {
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

    /// Drops the descriptions of files that process `pid` maps nowhere but within `unmapped`.
    pub(crate) fn release_unmapped(&mut self, pid: Pid, unmapped: Range<u64>) {
        if !self.files.keys().any(|(owner, _)| *owner == pid) {
            return;
        }
        let remains = |it: &Vma| it.range.start < unmapped.start || it.range.end > unmapped.end;
        let mut maps = procfs::maps(pid).unwrap_or_default();
        maps.retain(|it| it.is_shared && remains(it));
        let is_mapped = |id: &FileId| maps.iter().any(|it| it.inode == id.inode);
        self.files
            .retain(|(owner, id), _| *owner != pid || is_mapped(id));
    }

    /// Drops the descriptions of process `pid`, whose address space has ended.
    pub(crate) fn release_all(&mut self, pid: Pid) {
        self.files.retain(|(owner, _), _| *owner != pid);
    }
}
