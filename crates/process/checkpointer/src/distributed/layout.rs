//! The mapped address ranges of the program, which every node mirrors.
//!
//! A *node* runs some of the program's threads in a local process, and caches the program's pages.
//! The *stub* is code that the tracer injects into the program, within the addresses `RESERVED`.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Result};
use crate::image::STACK_GAP;
use crate::procfs::Vma;
use crate::sys::{self, Pid};
use crate::tracer::RESERVED;
use crate::{PAGE_BYTES, RangeSet};

/// The size of a stack without a limit. The rest of the gap below it is left to the heap.
const STACK_BYTES_MAX: u64 = 1 << 40;

/// An address range with its `PROT_*` flags, or with `None` if it is not mapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Region {
    pub(super) range: Range<u64>,
    pub(super) protection: Option<i32>,
}

/// The mapped regions in ascending order, without the vDSO, the companion's stub, and the shared
/// mappings that the nodes must not cache.
#[derive(Debug, Default)]
pub(super) struct Layout {
    regions: Vec<Region>,
    /// The addresses that belong to no file, and the main thread's stack among them. Only
    /// [`new`](Self::new) sets these.
    pub(super) anonymous: RangeSet,
    pub(super) stack: Range<u64>,
}

impl Layout {
    /// Selects the `maps` of process `pid` that the nodes must mirror to run its threads. That
    /// excludes the kernel's mappings, the range of the injected stub, and the `excluded`
    /// addresses. The main stack counts as fully grown, because it cannot grow on demand on a node.
    /// Also records the ranges of that `stack` and of the `anonymous` memory.
    pub(super) fn new(pid: Pid, maps: Vec<Vma>, excluded: &RangeSet) -> Result<Self> {
        let mut layout = Self::default();
        let mut previous_end = 0;
        for mut vma in maps {
            if vma.is_named("[stack]") {
                vma.range = grown_stack(pid, &vma.range, previous_end)?;
                layout.stack = vma.range.clone();
            }
            previous_end = vma.range.end;
            if is_kernel_or_stub(&vma) {
                continue;
            }

            let is_anonymous = vma.inode == 0;
            if is_anonymous {
                layout.anonymous.extend([vma.range.clone()]);
            }
            layout.regions.push(Region {
                range: vma.range,
                protection: Some(vma.protection),
            });
        }

        // An excluded range need not be a whole mapping. After a restore, the vDSO is anonymous
        // memory that may have merged with its neighbors.
        for range in excluded.iter() {
            layout.unmap(range);
        }
        Ok(layout)
    }

    fn unmap(&mut self, range: Range<u64>) {
        self.apply(Region {
            range,
            protection: None,
        });
    }

    /// Returns the region that contains `address`.
    pub(super) fn find(&self, address: u64) -> Option<&Region> {
        let index = self.regions.partition_point(|it| it.range.end <= address);
        self.regions
            .get(index)
            .filter(|it| it.range.start <= address)
    }

    /// Iterates over the mapped parts of `range`.
    pub(super) fn within(&self, range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = self
            .regions
            .partition_point(|it| it.range.end <= range.start);
        let overlapping = self.regions[first..]
            .iter()
            .take_while(move |it| it.range.start < range.end);
        overlapping.map(move |it| it.range.start.max(range.start)..it.range.end.min(range.end))
    }

    /// Returns the `PROT_*` flags at `address`, or `None` if it is not mapped.
    pub(super) fn protection(&self, address: u64) -> Option<i32> {
        self.find(address)?.protection
    }

    /// Updates this sorted list of mappings as `mmap` or `munmap` would: `region` replaces whatever
    /// is mapped in its range. A region without a protection only unmaps.
    pub(super) fn apply(&mut self, region: Region) {
        let Range { start, end } = region.range;

        // The indices of the regions that overlap the range.
        let first = self.regions.partition_point(|it| it.range.end <= start);
        let after_last = self.regions.partition_point(|it| it.range.start < end);
        let overlapping = first..after_last.max(first);

        // The regions that contain the range's first and last byte keep their parts outside of it.
        let before = self.find(start).map(|old| Region {
            range: old.range.start..start,
            protection: old.protection,
        });
        let at_last_byte = end.checked_sub(1).and_then(|address| self.find(address));
        let after = at_last_byte.map(|old| Region {
            range: end..old.range.end,
            protection: old.protection,
        });

        // Replace the overlapping regions with those remainders and the new region.
        let parts = [before, Some(region), after].into_iter().flatten();
        let mapped_parts = parts.filter(|it| it.protection.is_some() && !it.range.is_empty());
        self.regions.splice(overlapping, mapped_parts);
    }

    /// Returns the address ranges whose protection differs between these mappings and `new`, each
    /// with its new protection, which is `None` if it has been unmapped. Applying them turns this
    /// layout into `new`.
    pub(super) fn changes(&self, new: &Self) -> Vec<Region> {
        let regions = self.regions.iter().chain(&new.regions);
        let mut bounds = Vec::from_iter(regions.flat_map(|it| [it.range.start, it.range.end]));
        bounds.sort();
        bounds.dedup();

        // Neither layout changes between two consecutive bounds, so one address decides for each
        // range.
        let mut changes = Vec::new();
        for range in bounds.windows(2).map(|pair| pair[0]..pair[1]) {
            let protection = new.protection(range.start);
            if protection != self.protection(range.start) {
                changes.push(Region { range, protection });
            }
        }
        changes
    }

    /// Returns the ranges of those `changes` to this layout that map or unmap memory, and so
    /// replace its contents. A mere change of protection keeps them.
    pub(super) fn mapped_or_unmapped_by(&self, changes: &[Region]) -> Vec<Range<u64>> {
        let remapped = changes.iter().filter(|change| {
            let is_unmapped_now = change.protection.is_none();
            let was_unmapped = self.find(change.range.start).is_none();
            is_unmapped_now || was_unmapped
        });
        remapped.map(|change| change.range.clone()).collect()
    }
}

/// Returns whether the kernel or the tracer has created the mapping `vma`, and not the program.
fn is_kernel_or_stub(vma: &Vma) -> bool {
    // `is_named` tests for a prefix, so this matches `[vdso]`, `[vvar]` and `[vsyscall]`.
    let is_kernel = vma.is_named("[v") || vma.is_named("[uprobes]");
    is_kernel || RESERVED.contains(&vma.range.start)
}

/// Returns the addresses to which the main `stack` can grow. The mapping below it ends at
/// `previous_end`.
fn grown_stack(pid: Pid, stack: &Range<u64>, previous_end: u64) -> Result<Range<u64>> {
    let limit = sys::prlimit(pid, libc::RLIMIT_STACK, None).context("read the stack limit")?;
    let size = (limit.soft & !(PAGE_BYTES - 1)).min(STACK_BYTES_MAX);
    let lowest = stack.end.saturating_sub(size).max(previous_end + STACK_GAP);
    Ok(stack.start.min(lowest)..stack.end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn layout() -> impl Strategy<Value = Layout> {
        let region = (0..40_u64, 1..12_u64, proptest::option::of(0..3));
        proptest::collection::vec(region, 0..8).prop_map(|regions| {
            let mut layout = Layout::default();
            for (start, length, protection) in regions {
                let range = start..start + length;
                layout.apply(Region { range, protection });
            }
            layout
        })
    }

    proptest! {
        #[test]
        fn applying_the_changes_gives_the_new_layout(mut old in layout(), new in layout()) {
            old.changes(&new).into_iter().for_each(|it| old.apply(it));
            for address in 0..60 {
                let [found, expected] = [&old, &new].map(|it| it.find(address)?.protection);
                prop_assert_eq!(found, expected);
            }
        }
    }
}
