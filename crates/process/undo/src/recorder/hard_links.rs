//! Further names of files, by which they can be found after their first name is gone.

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

use crate::{Location, Stat};

/// The names that are known because of the program's calls of `link(2)`, by inode number. A name
/// may have been deleted since.
#[derive(Debug, Default)]
pub(crate) struct HardLinks {
    /// The latest hard link that the program has made to each inode.
    latest: FxHashMap<u64, Location>,
    /// For each inode that the program has linked into scratch space, a name outside it.
    pub(crate) anchors: BTreeMap<u64, Location>,
}

impl HardLinks {
    pub(super) fn latest(&self, inode: u64) -> Option<&Location> {
        self.latest.get(&inode)
    }

    pub(super) fn set_latest(&mut self, inode: u64, link: Location) {
        self.latest.insert(inode, link);
    }

    /// Returns the name of `inode` outside scratch space.
    pub(super) fn anchor(&self, inode: u64) -> Option<&Location> {
        self.anchors.get(&inode)
    }

    /// Updates the remembered paths of hard links after `moved` has been renamed from `from` to
    /// `to`. Those are each file's latest link, and its anchor (a link outside scratch space).
    pub(super) fn on_renamed(&mut self, moved: &Stat, from: &Location, to: &Location) {
        if moved.is_directory() {
            // Any of the paths may be below the directory.
            for name in self.latest.values_mut().chain(self.anchors.values_mut()) {
                name.on_rename(from, to);
            }
        } else {
            // Only the paths of this file can be affected.
            let latest = self.latest.get_mut(&moved.id.inode);
            let anchor = self.anchors.get_mut(&moved.id.inode);
            for name in latest.into_iter().chain(anchor) {
                name.on_rename(from, to);
            }
        }
    }

    /// Forgets the latest links of all inodes except the `used` ones.
    pub(crate) fn retain_latest(&mut self, used: impl Iterator<Item = u64>) {
        let retained = used
            .filter_map(|inode| self.latest.remove_entry(&inode))
            .collect();
        let forgotten = std::mem::replace(&mut self.latest, retained);
        let count = forgotten.len();
        crate::checkpoint_files::drop_without_delay(forgotten, count);
    }
}
