//! Faults of the disk that holds the job's files: I/O errors, and power cuts that lose changes.

use std::cell::{Cell, RefCell};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::OFlags;

use super::calls::Call;
use crate::stat::{Version, set_times};
use crate::{Stat, access, procfs};

thread_local! {
    /// Makes the next sync fail. Like the kernel, the one after it reports no error.
    pub(super) static FAILS_NEXT_SYNC: Cell<bool> = const { Cell::new(false) };
    /// For each reverted inode, its real version and the one that a power cut would have left. No
    /// system call can set the status change time.
    static REVERTED: RefCell<Vec<(u64, Version, Version)>> = const { RefCell::new(Vec::new()) };
}

pub(crate) fn on_sync(_: &File) -> io::Result<()> {
    match FAILS_NEXT_SYNC.take() {
        true => Err(io::Error::from_raw_os_error(libc::EIO)),
        false => Ok(()),
    }
}

pub(crate) fn as_after_power_cut(inode: u64, real: Version) -> Version {
    REVERTED.with_borrow(|all| {
        all.iter()
            .rfind(|it| (it.0, it.1) == (inode, real))
            .map_or(real, |it| it.2)
    })
}

/// Empties a file, but keeps its timestamps, as a power cut does with delayed allocation.
pub(super) fn lose_unallocated_blocks(path: &Path) {
    let file = File::options().write(true).open(path).unwrap();
    let version = Stat::of(&file).unwrap().version;
    file.set_len(0).unwrap();
    let real = Stat::of(&file).unwrap();
    let left = Version { size: 0, ..version };
    REVERTED.with_borrow_mut(|it| it.push((real.id.inode, real.version, left)));
}

/// A change that has not reached the disk.
pub(super) struct Volatile {
    /// The changed file or directories, with their former versions.
    objects: Vec<(File, Version)>,
    former: Former,
}

enum Former {
    Contents(Vec<u8>),
    /// The entry did not exist, and its object had the other name, if any.
    Absent(PathBuf, Option<PathBuf>),
    /// The model cannot revert this change to a directory, and therefore no earlier one.
    Committed,
}

impl Volatile {
    /// Notes the state that `call` is about to change.
    pub(super) fn before(call: Call, root: &Path, open: Option<&File>) -> Self {
        let is_vacant = |name| root.join(name).symlink_metadata().is_err();
        let parent = |name| root.join(name).with_file_name("");
        let (paths, former) = match (call, open.map(procfs::path_of)) {
            (Call::Write(..) | Call::Resize(_) | Call::PunchHole(..), Some(path)) => (
                vec![path.clone()],
                Former::Contents(fs::read(path).unwrap()),
            ),
            (Call::Open(name, _) | Call::Mkdir(name) | Call::Link(_, name), _)
                if is_vacant(name) =>
            {
                (vec![parent(name)], Former::Absent(root.join(name), None))
            }
            (Call::Rename(from, to, _), _) if is_vacant(to) => (
                vec![parent(from), parent(to)],
                Former::Absent(root.join(to), Some(root.join(from))),
            ),
            _ => (Vec::new(), Former::Committed),
        };
        let files = paths
            .iter()
            .filter_map(|it| access::open(it, OFlags::PATH).ok());
        let with_version = |file| {
            let version = Stat::of(&file).unwrap().version;
            (file, version)
        };
        Self {
            objects: files.map(with_version).collect(),
            former,
        }
    }

    /// Reverts the latest `count` of `changes`. Directories keep a prefix of theirs.
    pub(super) fn lose(changes: Vec<Self>, count: usize) {
        let (mut is_committed, mut reverted) = (false, Vec::new());
        for change in changes.into_iter().rev().take(count) {
            is_committed |= matches!(change.former, Former::Committed);
            match change.former {
                Former::Contents(bytes) => {
                    fs::write(procfs::path_of(&change.objects[0].0), bytes).unwrap()
                }
                // These fail if the call has failed.
                Former::Absent(path, Some(from)) if !is_committed => _ = fs::rename(path, from),
                Former::Absent(path, None) if !is_committed => {
                    _ = fs::remove_file(&path).or_else(|_| fs::remove_dir(&path))
                }
                _ => continue,
            }
            reverted.extend(change.objects);
        }
        // Reverting a link or a rename changes the real status of its file once more.
        for (file, version) in reverted {
            set_times(&file, None, Some(version.modified));
            let real = Stat::of(&file).unwrap();
            REVERTED.with_borrow_mut(|it| it.push((real.id.inode, real.version, version)));
        }
    }
}
