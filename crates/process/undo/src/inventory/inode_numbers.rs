//! Preserves the inode numbers that the program has seen of files that were re-created or copied.
//! SQLite and `tar` compare them to detect that a file was replaced.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Catalog;
use crate::FileId;

/// A device number and an inode number, as at the start of `struct stat`.
type Number = [u64; 2];
/// Added to the inode number of a file whose real number stands for another file.
const DISPLACEMENT: u64 = 1 << 56;

/// Translates the real numbers of files to those that the program sees.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct InodeNumbers {
    visible: BTreeMap<Number, Number>,
    /// The values of `visible`.
    taken: BTreeSet<Number>,
}

impl InodeNumbers {
    /// Builds the table that hides changed inode numbers from a restored program, since programs
    /// such as SQLite use them to detect a replaced file. `saved` lists the files at the
    /// checkpoint, and `restored` the same names after they may have been re-created or copied.
    pub(super) fn new(saved: &Catalog, restored: &Catalog) -> Self {
        let device_and_inode = |id: FileId| [id.device, id.inode];
        let mut visible = BTreeMap::new();
        for (file, saved_entry) in &saved.entries {
            let Some(restored_entry) = restored.entries.get(file) else {
                continue;
            };
            // Skip a file that the restore has not found, one on standard output or standard error,
            // and an input that belongs to the host's operating system.
            let real_now = restored_entry.status.id;
            let is_missing = real_now.inode == 0;
            let is_standard_stream = saved_entry.output.is_some();
            if is_missing || is_standard_stream || saved_entry.is_system(file) {
                continue;
            }

            // An earlier restore may already have translated the number that the program has seen.
            let real_at_checkpoint = device_and_inode(saved_entry.status.id);
            let [seen_device, seen_inode] = saved.numbers.translate(real_at_checkpoint);
            // A new device number alone is not hidden.
            if real_now.inode != seen_inode {
                visible.insert(device_and_inode(real_now), [seen_device, seen_inode]);
            }
        }
        let taken = visible.values().copied().collect();
        Self { visible, taken }
    }

    /// Returns whether the program sees the real numbers of all files.
    pub fn is_empty(&self) -> bool {
        self.visible.is_empty()
    }

    /// Returns the device and inode number to show to the program for a file whose real ones are
    /// `number`. A file that a restore has re-created keeps the number that the program saw before.
    pub fn translate(&self, mut number: Number) -> Number {
        if let Some(visible) = self.visible.get(&number) {
            return *visible;
        }
        // This file's real number may be the one that is shown for a re-created file. Shift its
        // inode number in that case, so that the two do not look like the same file.
        while self.taken.contains(&number) {
            let [device, inode] = number;
            number = [device, inode.wrapping_add(DISPLACEMENT)];
        }
        number
    }
}
