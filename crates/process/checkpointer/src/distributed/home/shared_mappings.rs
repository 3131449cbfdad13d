//! The program's `MAP_SHARED` mappings, which other processes can read and change.
//!
//! The *home* is the host of the original process, and the *nodes* run its threads. A *gather*
//! moves all threads and pages back to the home. The nodes' caches cannot be coherent with other
//! processes, so each shared mapping is one of two kinds:
//!
//! - A *stable file* is mapped read-only, and has not changed for a while. The nodes cache it.
//! - Any other mapping is *uncached*. The nodes treat it as unmapped, and the home executes each
//!   access in a [single step](super::single_step). System calls, including futex calls, can use it
//!   too, because the home executes them.
//!
//! **Invariants**
//! 1. While the threads are distributed, shared mappings are only created and removed, and keep
//!    their kind. A call that could change one otherwise gathers the threads first.
//! 2. No page is written back to a shared mapping. A node can have a page of an uncached one only
//!    through a request from before its creation, and no thread or checkpoint uses that page.
//! 3. After a stable file has changed, no system call returns until the threads have been gathered.
//!    A thread that learns of a change through a lock or a message therefore reads the new bytes.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crate::RangeSet;
use crate::image::is_system_file;
use crate::procfs::Vma;

/// Minimum time since the modification of a stable file. A further change then gets another
/// timestamp, even on a file system that stores only whole seconds.
const STABLE_AFTER: Duration = Duration::from_millis(1100);
/// The time after which a modified page is clean again. Linux writes it back after 30 s.
const CLEAN_AFTER: Duration = Duration::from_secs(60);

/// The shared mappings of one process.
#[derive(Debug, Default)]
pub(super) struct SharedMappings {
    /// The addresses of all of them, and of those that the nodes must not cache.
    all: RangeSet,
    pub(super) uncached: RangeSet,
    /// The stable files, except those of the system, which are assumed not to change.
    stable_files: Vec<StableFile>,
}

#[derive(Debug)]
struct StableFile {
    /// The addresses at which it is mapped.
    addresses: RangeSet,
    path: PathBuf,
    version: Version,
}

impl SharedMappings {
    /// Forgets the shared mappings that `maps` no longer has, and classifies its new ones.
    pub(super) fn update(&mut self, maps: &[Vma]) {
        let shared_maps = || maps.iter().filter(|vma| vma.is_shared);
        let current = RangeSet::from_iter(shared_maps().map(|vma| vma.range.clone()));
        let known = std::mem::replace(&mut self.all, current);
        self.uncached = self.uncached.intersection(&self.all);
        self.stable_files.retain_mut(|file| {
            file.addresses = file.addresses.intersection(&self.all);
            !file.addresses.is_empty()
        });

        for vma in shared_maps() {
            // The kernel may have merged a new mapping with an old one.
            let addresses = RangeSet::from_iter([vma.range.clone()]).difference(&known);
            if addresses.is_empty() || (vma.protection == libc::PROT_READ && is_system_file(vma)) {
                continue;
            }
            match version_if_stable(vma) {
                Some(version) => self.stable_files.push(StableFile {
                    addresses,
                    path: vma.name.clone(),
                    version,
                }),
                None => self.uncached.extend(addresses.iter()),
            }
        }
    }

    /// Returns whether any address in `range` belongs to a shared mapping.
    pub(super) fn overlaps(&self, range: Range<u64>) -> bool {
        self.all.within(range).next().is_some()
    }

    /// Returns a stable file that has changed, or that its path no longer leads to.
    pub(super) fn changed_file(&self) -> Option<&Path> {
        let mut files = self.stable_files.iter();
        let changed = files.find(|file| Version::of(&file.path) != Some(file.version))?;
        Some(&changed.path)
    }
}

/// The attributes that reveal a change to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Version {
    inode: u64,
    modified: SystemTime,
    /// The time of the latest change to the inode, in seconds and nanoseconds.
    changed: (i64, i64),
}

impl Version {
    /// Returns `None` unless `path` leads to a regular file.
    fn of(path: &Path) -> Option<Self> {
        let metadata = path.metadata().ok().filter(|it| it.is_file())?;
        Some(Self {
            inode: metadata.ino(),
            modified: metadata.modified().ok()?,
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

/// Returns the version of the file that `vma` maps, if that is a stable file.
fn version_if_stable(vma: &Vma) -> Option<Version> {
    if vma.protection != libc::PROT_READ || is_in_memory(&vma.name) {
        return None;
    }
    let version = Version::of(&vma.name).filter(|it| it.inode == vma.inode)?;
    let age = version.modified.elapsed().ok()?;
    if age < STABLE_AFTER {
        return None;
    }

    // A store through another mapping updates the timestamp only if its page is clean.
    if age < CLEAN_AFTER {
        File::open(&vma.name).ok()?.sync_data().ok()?;
    }
    Some(version)
}

/// Returns whether `path` is on a file system without writeback, where stores update no timestamp.
fn is_in_memory(path: &Path) -> bool {
    const RAMFS_MAGIC: libc::c_long = 0x8584_58f6;
    rustix::fs::statfs(path).is_ok_and(|it| {
        matches!(
            it.f_type,
            libc::TMPFS_MAGIC | libc::HUGETLBFS_MAGIC | RAMFS_MAGIC
        )
    })
}
