//! Notices when the job releases a *lock file*: a directory or an empty file that it has locked
//! with `flock(2)`. Such a lock protects other files, which other processes may use next.

use std::collections::BTreeSet;
use std::fs;

use plurix_undo::{FileId, Recorder, Stat};

use crate::procfs;
use crate::sys::Pid;
use crate::tracer::Tracee;

/// Maximum number of lock files that are observed at a time.
const OBSERVED_MAX: usize = 1024;

/// The lock files that the job may still hold.
#[derive(Debug, Default)]
pub(crate) struct LockFiles(BTreeSet<FileId>);

impl LockFiles {
    /// Notes that `tracee` has acquired an exclusive lock through `descriptor`.
    pub(crate) fn on_locked(&mut self, tracee: Tracee, descriptor: i32) {
        if let Ok(file) = tracee.descriptor(descriptor)
            && let Ok(stat) = Stat::identify(file)
            && stat.is_empty()
            && self.0.len() < OBSERVED_MAX
        {
            self.0.insert(stat.id);
        }
    }

    /// Reports the lock files that none of the `processes` holds any longer to `recorder`.
    pub(crate) fn poll(&mut self, processes: &[Pid], recorder: &Recorder) {
        if self.0.is_empty() {
            return;
        }
        let descriptors = processes.iter().flat_map(|it| procfs::descriptors(*it));
        let held = BTreeSet::from_iter(descriptors.filter_map(|it| locked_inode(&it)));
        let released = self.0.extract_if(.., |it| !held.contains(&it.inode));
        released.for_each(|it| recorder.on_unlocked(it));
    }
}

/// Returns the inode that a `descriptor` in `/proc/PID/fd` has locked exclusively.
fn locked_inode(descriptor: &fs::DirEntry) -> Option<u64> {
    let directory = descriptor.path().with_file_name("../fdinfo");
    let info = fs::read_to_string(directory.join(descriptor.file_name())).ok()?;
    info.lines().find_map(|line| {
        let fields = Vec::from_iter(line.split_whitespace());
        let ["lock:", _, "FLOCK", _, "WRITE", _, file, ..] = fields[..] else {
            return None;
        };
        file.rsplit(':').next()?.parse().ok()
    })
}
