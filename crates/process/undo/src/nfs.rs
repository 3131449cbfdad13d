//! The differences between NFS and a local file system that matter to a rollback.

use std::fs::{self, File};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, fstatfs, statfs, statx};

use crate::access::readable_entries;
use crate::{Location, Root};

/// A class of file systems.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FileSystem {
    Local,
    /// NFS or SMB. See [`is_remote`].
    Caching,
    /// Any other file system that may have a server, with its own clock.
    Other,
    /// The kernel's control files, such as those in `/proc`. They have no state to restore.
    Virtual,
}

impl FileSystem {
    /// Classifies the file system of `file` by its `statfs` type: a local disk, a kernel interface
    /// without state to restore (`Virtual`), NFS or SMB (`Caching`), or any other.
    pub(crate) fn of(file: &File) -> Self {
        // The types of pipefs, sockfs and mqueue.
        const PIPES_SOCKETS_QUEUES: [i64; 3] = [0x5049_5045, 0x534f_434b, 0x1980_0202];
        const KERNEL_INTERFACES: [i64; 5] = [
            libc::PROC_SUPER_MAGIC,
            libc::SYSFS_MAGIC,
            libc::CGROUP_SUPER_MAGIC,
            libc::CGROUP2_SUPER_MAGIC,
            libc::DEVPTS_SUPER_MAGIC,
        ];
        match fstatfs(file) {
            Ok(info) if plurix_sys::is_local_file_system(&info) => Self::Local,
            Ok(info) if KERNEL_INTERFACES.contains(&info.f_type) => Self::Virtual,
            Ok(info) if PIPES_SOCKETS_QUEUES.contains(&info.f_type) => Self::Virtual,
            _ if is_remote(file) => Self::Caching,
            _ => Self::Other,
        }
    }
}

/// Returns whether the server of `path` may have mapped this process to another user.
pub(super) fn is_squashed(path: &Path) -> bool {
    rustix::process::geteuid().is_root() && !is_local(path)
}

/// Discards what this host has cached about `files` and their directories.
pub(super) fn revalidate_all<'a>(root: &Root, files: impl Iterator<Item = &'a Location>) {
    // A directory sorts before its entries.
    for location in std::collections::BTreeSet::from_iter(files.flat_map(Location::ancestors)) {
        revalidate(&root.resolve(&location));
    }
}

/// Returns whether `file` is on NFS or SMB. Their clients refuse leases unless the server has
/// delegated the file, and report a full disk only when they flush a write.
pub(super) fn is_remote(file: &File) -> bool {
    const NFS_CIFS_SMB2: [i64; 3] = [libc::NFS_SUPER_MAGIC, 0xff53_4d42, 0xfe53_4d42];
    fstatfs(file).is_ok_and(|it| NFS_CIFS_SMB2.contains(&it.f_type))
}

/// Returns whether `path` is on a kind of file system that only one host can mount.
pub(super) fn is_local(path: &Path) -> bool {
    statfs(path).is_ok_and(|it| plurix_sys::is_local_file_system(&it))
}

/// Fetches the attributes of `path` from the server. If another client has changed the file or
/// directory, this invalidates its cached contents.
pub(super) fn revalidate(path: &Path) {
    let flags = AtFlags::STATX_FORCE_SYNC | AtFlags::SYMLINK_NOFOLLOW;
    // The next access reports any error.
    let _ = statx(CWD, path, flags, StatxFlags::BASIC_STATS);
}

/// Returns the inode number in the name that a client gives to a file which is deleted while it is
/// open (a *silly rename*).
pub(super) fn silly_renamed_inode(path: &Path) -> Option<u64> {
    let digits = path.file_name()?.to_str()?.strip_prefix(".nfs")?;
    // The inode number has 16 hexadecimal digits, and a counter has 8 more.
    if digits.len() != 24 {
        return None;
    }
    u64::from_str_radix(digits.get(..16)?, 16).ok()
}

/// Deletes the silly-renamed files in `directory` whose inode numbers `is_own` accepts. A client
/// that has failed never deletes them.
pub(super) fn delete_silly_renamed(directory: &Path, is_own: impl Fn(u64) -> bool) {
    for entry in readable_entries(directory) {
        if silly_renamed_inode(&entry.path()).is_some_and(&is_own) {
            // This fails if the file is still open on this client, which then deletes it later.
            let _ = fs::remove_file(entry.path());
        }
    }
}
