//! Notices when the job releases a *lock file*: a directory or an empty file that it has locked
//! with `flock(2)`. Such a lock protects other files, which other processes may use next.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::{Duration, Instant};

use plurix_undo::{FileId, Recorder, Stat};

use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Tracee;

/// Maximum number of lock files that are observed at a time.
const OBSERVED_MAX: usize = 1024;

/// The lock files that the job may still hold, with the times at which it has locked them.
#[derive(Debug, Default)]
pub(crate) struct LockFiles {
    locked_at: BTreeMap<FileId, Instant>,
}

impl LockFiles {
    /// Notes that `tracee` has acquired an exclusive lock through `descriptor`.
    pub(crate) fn on_locked(&mut self, tracee: Tracee, descriptor: i32) {
        if let Ok(file) = tracee.descriptor(descriptor)
            && let Ok(stat) = Stat::identify(file)
            && stat.is_empty()
            && self.locked_at.len() < OBSERVED_MAX
        {
            self.locked_at.insert(stat.id, Instant::now());
        }
    }

    /// Finds the lock files that the job's `processes` have released, forgets them, and reports
    /// them to the undo log's `recorder`.
    ///
    /// A lock file is a directory or an empty file that the job has locked with `flock` to guard
    /// other files. Once it is released, other processes may use those files. If the job has
    /// changed files, the recorder then requests a checkpoint, so that no rollback undoes changes
    /// that those processes may have seen.
    pub(crate) fn poll(&mut self, processes: &[Pid], recorder: &Recorder) {
        // If the job has locked none, skip the scan of `/proc`.
        if self.locked_at.is_empty() {
            return;
        }
        let held_inodes = locked_inodes(processes);
        let released = self
            .locked_at
            .extract_if(.., |id, _| !held_inodes.contains(&id.inode));
        for (id, _) in released {
            recorder.on_unlocked(id);
        }
    }

    /// Returns whether the `processes` hold a lock file that they have locked within `period`.
    pub(crate) fn is_any_held(&self, processes: &[Pid], period: Duration) -> bool {
        let recent = self
            .locked_at
            .iter()
            .filter(|(_, since)| since.elapsed() < period);
        let recent = BTreeSet::from_iter(recent.map(|(id, _)| id.inode));
        !recent.is_empty() && !recent.is_disjoint(&locked_inodes(processes))
    }
}

/// Returns a warning for the user if one of the restored `processes` holds a lock file: a directory
/// or an empty file that is locked with `flock` to guard other files.
///
/// The lock was free between the failure and the restore, so another process may have changed the
/// guarded files without the program noticing.
pub(crate) fn warn_of_held_lock_files(processes: &[Pid]) -> Option<String> {
    let is_lock_file = |descriptor: &fs::DirEntry| {
        let has_no_data = |file: fs::Metadata| file.is_dir() || file.len() == 0;
        locked_inode(descriptor).is_some() && fs::metadata(descriptor.path()).is_ok_and(has_no_data)
    };
    let mut descriptors = processes.iter().flat_map(|it| procfs::descriptors(*it));
    let path = descriptors.find(is_lock_file)?.path().read_link().ok()?;
    Some(format!(
        "the program held the lock on {} at its checkpoint; if another process has taken that lock \
         since, the program may overwrite that process's changes",
        path.display()
    ))
}

/// Returns the inodes that the `processes` have locked exclusively with `flock(2)`.
fn locked_inodes(processes: &[Pid]) -> BTreeSet<u64> {
    let descriptors = processes.iter().flat_map(|it| procfs::descriptors(*it));
    descriptors.filter_map(|it| locked_inode(&it)).collect()
}

/// Returns the inode number of the file on which `descriptor`, an entry of `/proc/PID/fd`, holds an
/// exclusive `flock`. Returns `None` if it holds no such lock.
fn locked_inode(descriptor: &fs::DirEntry) -> Option<u64> {
    // `/proc/PID/fdinfo/N` lists the locks of descriptor `N`.
    let directory = descriptor.path().with_file_name("../fdinfo");
    let info = fs::read_to_string(directory.join(descriptor.file_name())).ok()?;
    info.lines().find_map(|line| {
        // For example `lock: 1: FLOCK ADVISORY WRITE 359 08:01:11691 0 EOF`, where the seventh
        // field is `MAJOR:MINOR:INODE`.
        let fields = Vec::from_iter(line.split_whitespace());
        let ["lock:", _, "FLOCK", _, "WRITE", _, file, ..] = fields[..] else {
            return None;
        };
        file.rsplit(':').next()?.parse().ok()
    })
}
