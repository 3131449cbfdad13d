//! Preserves the inode numbers that the program has seen of files that were re-created or copied.
//! SQLite and `tar` compare them to detect that a file was replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use libc::*;
use serde::{Deserialize, Serialize};

use super::Catalog;
use crate::files::FileId;
use crate::sys::ptrace::Syscall;
use crate::tracer::Tracee;

/// A device number and an inode number, as at the start of `struct stat`.
type Number = [u64; 2];
/// Added to the inode number of a file whose real number stands for another file.
const DISPLACEMENT: u64 = 1 << 56;

/// Translates the real numbers of files to those that the program sees.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct InodeNumbers {
    visible: BTreeMap<Number, Number>,
    /// The values of `visible`.
    taken: BTreeSet<Number>,
}

impl InodeNumbers {
    pub(crate) const CALLS: [c_long; 5] =
        [SYS_stat, SYS_fstat, SYS_lstat, SYS_newfstatat, SYS_statx];

    /// Compares the files at a checkpoint with the restored ones.
    pub(super) fn new(saved: &Catalog, restored: &Catalog) -> Self {
        let number = |id: FileId| [id.device, id.inode];
        let changed = saved.entries.iter().filter_map(|(file, entry)| {
            let real = number(restored.entries.get(file)?.status.id);
            let visible = saved.numbers.translate(number(entry.status.id));
            (![0, visible[1]].contains(&real[1]) && !entry.is_system(file))
                .then_some((real, visible))
        });
        let visible: BTreeMap<_, _> = changed.collect();
        let taken = visible.values().copied().collect();
        Self { visible, taken }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.visible.is_empty()
    }

    fn translate(&self, mut number: Number) -> Number {
        if let Some(visible) = self.visible.get(&number) {
            return *visible;
        }
        while self.taken.contains(&number) {
            number[1] = number[1].wrapping_add(DISPLACEMENT);
        }
        number
    }

    /// Adjusts the result of one of the [`CALLS`](Self::CALLS), which has succeeded.
    pub(crate) fn adjust(&self, tracee: Tracee, call: &Syscall) -> io::Result<()> {
        if call.number != SYS_statx {
            let address = call.arguments[1 + usize::from(call.number == SYS_newfstatat)];
            return tracee.write(address, &self.translate(tracee.read(address)?));
        }
        let inode_at = call.arguments[4] + std::mem::offset_of!(statx, stx_ino) as u64;
        let device_at = call.arguments[4] + std::mem::offset_of!(statx, stx_dev_major) as u64;
        let [high, low]: [u32; 2] = tracee.read(device_at)?;
        let [device, inode] = self.translate([makedev(high, low), tracee.read(inode_at)?]);
        tracee.write(device_at, &[major(device), minor(device)])?;
        tracee.write(inode_at, &inode)
    }
}
