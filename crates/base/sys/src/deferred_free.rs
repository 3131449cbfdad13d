//! Deletion of files without waiting for the disk.
//!
//! A file system frees the blocks of a deleted file when its last descriptor is closed. With online
//! discard, that has taken up to 2.4 s per GiB, and it queues after any write-back.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use rustix::fs::{Mode, OFlags, StatFs, fstatfs, open};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

/// Maximum number of files. A message holds 253 descriptors, one of which is the socket.
const FILES_MAX: usize = 252;
/// With less free space, the next command may need the blocks immediately.
const FREE_BYTES_MIN: u64 = 1 << 30;

/// References to files that are about to be deleted. After they are dropped, the kernel frees the
/// blocks in the background.
///
/// The descriptors are in the queue of a socket, together with that socket. Only the kernel's
/// garbage collector can break this cycle, and it has its own thread since Linux 6.9.
#[derive(Debug)]
pub struct DeferredFree {
    /// Closing the second socket, which is the sender, starts the collection.
    _sockets: Option<[UnixDatagram; 2]>,
}

impl DeferredFree {
    /// Takes references to the first 252 of `paths` that are on a local file system with room.
    #[must_use]
    pub fn new(paths: impl IntoIterator<Item = impl AsRef<Path>>) -> Self {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // NFS would only rename a file that is open.
        let can_defer = |it: StatFs| {
            is_local_file_system(&it) && it.f_bavail * it.f_bsize as u64 >= FREE_BYTES_MIN
        };
        let files = (paths.into_iter())
            .filter_map(|it| open(it.as_ref(), flags, Mode::empty()).ok())
            .filter(|it| fstatfs(it).is_ok_and(can_defer));
        let files = Vec::from_iter(files.take(FILES_MAX));
        let enqueue = || {
            let (sender, socket) = (!files.is_empty()).then(UnixDatagram::pair)?.ok()?;
            let all = Vec::from_iter(files.iter().map(AsFd::as_fd).chain([socket.as_fd()]));
            let mut space = vec![MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(all.len()))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            control.push(SendAncillaryMessage::ScmRights(&all));
            let message = [IoSlice::new(&[0])];
            sendmsg(&sender, &message, &mut control, SendFlags::DONTWAIT).ok()?;
            Some([socket, sender])
        };
        Self {
            _sockets: enqueue(),
        }
    }
}

/// Returns whether only one host can mount a file system of this kind.
#[must_use]
pub fn is_local_file_system(file_system: &StatFs) -> bool {
    let local = [
        libc::BTRFS_SUPER_MAGIC,
        libc::EXT4_SUPER_MAGIC,
        libc::OVERLAYFS_SUPER_MAGIC,
        libc::TMPFS_MAGIC,
        libc::XFS_SUPER_MAGIC,
    ];
    local.contains(&file_system.f_type)
}
