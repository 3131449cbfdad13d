//! Connects a traced process to the [undo log](plurix_undo), and emulates the system calls through
//! which it could notice that its files were rolled back or re-created.
//!
//! The undo log records the job's changes to files, so that a *rollback* can undo those that follow
//! a checkpoint. A file that the program deletes may survive under a hidden *backup* name.

mod caller;
pub(crate) mod chown;
mod decode;
mod directory_streams;
pub(crate) mod inode_numbers;
mod lock_files;
mod mapped_descriptions;
mod resolve;
pub(crate) mod splice;
mod stale_paths;
mod writes;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

pub(crate) use lock_files::warn_of_held_lock_files;
use plurix_undo::{Checkpoint, Policy, Recorder};
pub(crate) use plurix_undo::{
    FileId, Files, Location, NamedFile, Operation, Outcome, Root, SharedInventory, Snapshot,
    Unsynced, is_unlinked,
};

use crate::container::Containers;
use crate::image::{Mapping, Mappings};
use crate::procfs::{self, Vma};
use crate::sys::ptrace::Syscall;
use crate::sys::{self, Pid, namespaces};
use crate::tracer::{FileRights, Tracee};
use crate::{Host, Image, PageSource, Result, memory};
pub(crate) use caller::{SameRights, Thread};
pub(crate) use decode::{CopiedPath, Request, open_if_writable, reachable_path};
pub(crate) use directory_streams::{Listings, SavedListing};
pub(crate) use mapped_descriptions::{FollowUp, MappedDescriptions};
pub(crate) use resolve::DirectoryCache;
pub(crate) use stale_paths::check_paths;
pub(crate) use writes::decode_write;

/// The state of the program's file system calls, apart from the undo log.
#[derive(Debug, Default)]
pub(crate) struct FileCalls {
    pub(crate) listings: Arc<Listings>,
    pub(crate) lock_files: lock_files::LockFiles,
    pub(crate) rights: FileRights,
    pub(crate) uses_direct_io: bool,
    pub(crate) sockets: crate::image::SocketNotes,
    /// The paths of the files that have been watched with inotify, by inode and device.
    pub(crate) watched: BTreeMap<u64, BTreeMap<u64, PathBuf>>,
    has_warned_unlogged: bool,
    has_warned_peer: bool,
}

impl FileCalls {
    /// Remembers the path of the file that a `call` of `inotify_add_watch(2)` is about to watch.
    /// The kernel reports only the inode of a watch, but a checkpoint needs a path to re-create it.
    pub(crate) fn on_add_watch(&mut self, tracee: Tracee, call: &Syscall) {
        use rustix::fs::OFlags;
        let [_, path_address, mask, ..] = call.arguments;
        let watches_link_itself = mask as u32 & libc::IN_DONT_FOLLOW != 0;
        let mut flags = OFlags::PATH;
        flags.set(OFlags::NOFOLLOW, watches_link_itself);
        // If the path cannot be opened, the program's call fails too, and creates no watch.
        if let Some(path) = reachable_path(tracee, libc::AT_FDCWD, path_address)
            && let Ok(file) = sys::open(path, flags)
        {
            self.note_watched(&file);
        }
    }

    /// Remembers the path of a `file` that is watched with inotify.
    pub(crate) fn note_watched(&mut self, file: &File) {
        if let (Ok(it), Ok(path)) = (file.metadata(), fs::read_link(procfs::path_of(file))) {
            let devices = self.watched.entry(it.ino()).or_default();
            devices.insert(it.dev(), path);
        }
    }

    /// Warns once that some changes bypass the log. `reason` is phrased to follow "the program".
    pub(crate) fn warn_unlogged(&mut self, host: &mut dyn Host, reason: &str) {
        if !std::mem::replace(&mut self.has_warned_unlogged, true) {
            host.warn(format!(
                "the program {reason}, whose output is lost and whose changes to files cannot be \
                 rolled back"
            ));
        }
    }

    /// Observes a `call` of `getsockopt(SO_PEERCRED)`, and warns once if the program will get a
    /// wrong answer. The kernel reports the process that created a connection, and for a restored
    /// socket that is the tracer (this process) instead of the program's real peer.
    pub(crate) fn on_peer_credentials(
        &mut self,
        host: &mut dyn Host,
        tracee: Tracee,
        call: &Syscall,
    ) {
        let socket = call.arguments[0] as i32;
        if is_peer_this_process(tracee, socket) && !self.has_warned_peer {
            self.has_warned_peer = true;
            host.warn("SO_PEERCRED reports Plurix as the peer of a restored socket".to_owned());
        }
    }
}

/// Returns whether `SO_PEERCRED` names this process for the descriptor `socket` of `tracee`.
fn is_peer_this_process(tracee: Tracee, socket: i32) -> bool {
    // The option's value is a `struct ucred`, of which only the leading pid is read.
    const PID_BYTES: u32 = 4;
    let Ok(duplicate) = tracee.descriptor(socket) else {
        return false;
    };
    let option = (libc::SOL_SOCKET, libc::SO_PEERCRED);
    let peer_pid = sys::socket::option(duplicate, option, PID_BYTES);
    peer_pid.is_ok_and(|it| it == std::process::id().to_ne_bytes())
}

/// Undoes the job's changes to files since `checkpoint`, or since the start of the job if that is
/// `None`. Returns the undo log that records further changes. Warns if the program held file locks.
///
/// This adapts a checkpoint's image and pages to [`Files::roll_back`], which does the work. `root`
/// is the job's working directory, and `host` stores the undo log. `policy` says how to treat files
/// that other processes use too. The program's `environment` names its temporary directories.
///
/// The checkpoint's pages are locked only while they are needed, which is rare.
pub fn roll_back_files(
    root: Root,
    host: Arc<dyn plurix_undo::Host>,
    policy: &Policy,
    checkpoint: Option<(&Image, &Mutex<dyn PageSource + '_>)>,
    environment: &[OsString],
) -> Result<Files> {
    // The rollback may have to re-create a directory whose parent is read-only. It then creates the
    // directory elsewhere, and calls `graft` to mount it in place.
    let root = root.with_graft(namespaces::graft);
    let Some((image, source)) = checkpoint else {
        return Ok(Files::roll_back(root, host, policy, None, environment)?);
    };
    let checkpoint = Checkpoint {
        snapshot: image.files(),
        open: &Vec::from_iter(image.open_files()),
        writable: &Vec::from_iter(image.writable_files()),
        // The checkpoint stores the contents of some files as pages. The rollback calls this with
        // the `pages` that it needs, and receives their bytes through `write`.
        pages: &mut |pages, write| {
            Ok(memory::load(
                &mut *sys::lock(source),
                pages,
                |range, bytes| {
                    write(range, bytes);
                    Ok(())
                },
            )?)
        },
    };

    let files = Files::roll_back(root, host, policy, Some(checkpoint), environment)?;
    if image.has_locks() {
        let text = "the program's file locks were released by the failure, so other processes \
                    may have held them since";
        files.recorder.warn(text.to_owned());
    }
    Ok(files)
}

/// Returns whether `mprotect` can make a mapping of a file writable.
fn can_become_writable(files: &Files, vma: &Vma) -> bool {
    vma.is_shared
        && vma.protection & libc::PROT_WRITE == 0
        && files.is_mapped_for_writing(vma.inode)
}

/// Returns the mappings of files in `range` that `mprotect` can make writable.
pub(crate) fn protected_mappings(files: &Files, pid: Pid, range: Range<u64>) -> Result<Vec<Vma>> {
    if !files.has_protected_mapping() {
        return Ok(Vec::new());
    }
    let mut maps = procfs::maps(pid)?;
    maps.retain(|it| it.overlaps(&range) && can_become_writable(files, it));
    Ok(maps)
}

/// Returns an `O_PATH` descriptor of the file that `tracee` has mapped as `vma`, or `None` if no
/// known path leads to that file.
pub(crate) fn open_mapped(recorder: &Recorder, tracee: Tracee, vma: &Vma) -> Option<File> {
    // Try the mapping's name in our root and in the thread's, and then a hard link or a backup that
    // the undo log's `recorder` knows for the inode.
    let in_container =
        PathBuf::from(format!("/proc/{}/root", tracee.tid)).join(vma.name.strip_prefix("/").ok()?);
    let paths = [vma.name.clone(), in_container]
        .into_iter()
        .chain(recorder.other_path(vma.inode));
    let mut files = paths.filter_map(|it| sys::open(it, rustix::fs::OFlags::PATH).ok());
    // A name may lead to another file by now, so compare the inodes.
    files.find(|file| file.metadata().is_ok_and(|it| it.ino() == vma.inode))
}

/// Reports to the undo log in `files` which files the paused `processes` have open or mapped, so
/// that it can recognize those that the program has deleted but that survive under a hidden name.
///
/// Also notes whether a shared file mapping is read-only but could be made writable. Only in that
/// case do later `mprotect` calls have to be examined.
pub(crate) fn note_open_and_mapped(files: &mut Files, processes: &[Pid]) -> Result<()> {
    let mut maps = Vec::new();
    for pid in processes {
        maps.extend(procfs::maps(*pid)?);
    }
    files.set_has_protected_mapping(maps.iter().any(|it| can_become_writable(files, it)));

    // The inode and the path of each file that is open or mapped.
    let mut used = Vec::new();
    for link in processes.iter().flat_map(|pid| procfs::descriptors(*pid)) {
        if let (Ok(metadata), Ok(path)) = (fs::metadata(link.path()), fs::read_link(link.path())) {
            used.push((metadata.ino(), path));
        }
    }
    used.extend(maps.into_iter().map(|vma| (vma.inode, vma.name)));
    files.note_used(&used);
    Ok(())
}

/// Reports to the inventory in `files` which files the paused processes use: their descriptors,
/// their working directories, the named and the writable files among their `mappings`, and the
/// directories that are mounted in their `containers`.
pub(crate) fn update_inventory(files: &mut Files, mappings: &Mappings, containers: &Containers) {
    let views = &containers.views;
    let path_on_host = |link: &Path| {
        let shown = fs::read_link(link).ok()?;
        if views.all.is_empty() || !shown.is_absolute() || is_unlinked(&shown) {
            return Some(shown);
        }
        // The link is `/proc/PID/...`.
        let pid = link.iter().nth(2)?.to_str()?.parse().ok()?;
        views
            .find_open(pid, &shown, &fs::metadata(link).ok()?)?
            .on_host
    };
    let all = || mappings.values().flatten();
    files.update_inventory(
        mappings.keys().flat_map(|pid| procfs::descriptors(*pid)),
        mappings.keys().map(|pid| format!("/proc/{pid}/cwd").into()),
        all()
            .filter_map(Mapping::named_file)
            .filter(|file| !file.is_in_container())
            .chain(&containers.host_directories),
        all().filter_map(Mapping::writable_file),
        &path_on_host,
    );
}
