//! The mapped address ranges of the program, which every shadow process mirrors.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::error::{Context as _, Error, Result};
use crate::image::{STACK_GAP, is_system_file};
use crate::sys::{self, Pid};
use crate::tracer::RESERVED;
use crate::{PAGE_BYTES, RangeSet, procfs};

/// The size of a stack without a limit. The rest of the gap below it is left to the heap.
const STACK_BYTES_MAX: u64 = 1 << 40;

/// An address range with its `PROT_*` flags, or with `None` if it is not mapped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Region {
    pub(super) range: Range<u64>,
    pub(super) protection: Option<i32>,
}

/// The mapped regions in ascending order, without the vDSO and the companion's stub.
#[derive(Debug, Default)]
pub(super) struct Layout {
    regions: Vec<Region>,
    /// The addresses that belong to no file, and the main thread's stack among them. Only
    /// [`read`](Self::read) sets these.
    pub(super) anonymous: RangeSet,
    pub(super) stack: Range<u64>,
}

impl Layout {
    /// Reads the layout of a process. Its stack counts as fully grown.
    ///
    /// # Errors
    /// [`Error::Unsupported`] if a mapping can change without a store by the program's threads.
    pub(super) fn read(pid: Pid, vdso: &Range<u64>) -> Result<Self> {
        let (mut layout, mut previous_end) = (Self::default(), 0);
        for mut vma in procfs::maps(pid)? {
            if vma.is_shared && (vma.protection != libc::PROT_READ || !is_system_file(&vma)) {
                let name = match vma.is_named("/dev/zero") {
                    true => "memory".to_owned(),
                    false => vma.name.display().to_string(),
                };
                return Err(Error::Unsupported(format!("maps {name} with MAP_SHARED")));
            }
            if vma.is_named("[stack]") {
                let limit = sys::prlimit(pid, libc::RLIMIT_STACK, None);
                let size = limit.context("read the stack limit")?.soft & !(PAGE_BYTES - 1);
                let lowest = vma.range.end.saturating_sub(size.min(STACK_BYTES_MAX));
                vma.range.start = vma.range.start.min(lowest.max(previous_end + STACK_GAP));
                layout.stack = vma.range.clone();
            }
            previous_end = vma.range.end;
            let is_kernel = vma.is_named("[v") || vma.is_named("[uprobes]");
            if !is_kernel && !RESERVED.contains(&vma.range.start) {
                let protection = Some(vma.protection);
                let range = vma.range;
                (layout.anonymous).extend((vma.inode == 0).then(|| range.clone()));
                layout.regions.push(Region { range, protection });
            }
        }
        // A restored vDSO is anonymous memory, and may have merged with its neighbors.
        let range = vdso.clone();
        layout.apply(Region {
            range,
            protection: None,
        });
        Ok(layout)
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
        let rest = &self.regions[self
            .regions
            .partition_point(|it| it.range.end <= range.start)..];
        let overlapping = rest.iter().take_while(move |it| it.range.start < range.end);
        overlapping.map(move |it| it.range.start.max(range.start)..it.range.end.min(range.end))
    }

    /// Replaces whatever is mapped in the range of `region`.
    pub(super) fn apply(&mut self, region: Region) {
        let Range { start, end } = region.range;
        let first = self.regions.partition_point(|it| it.range.end <= start);
        let last = self.regions.partition_point(|it| it.range.start < end);
        let remainder = |address: Option<u64>, clip: &dyn Fn(&Range<u64>) -> Range<u64>| {
            let old = self.find(address?)?;
            let (range, protection) = (clip(&old.range), old.protection);
            Some(Region { range, protection })
        };
        let before = remainder(Some(start), &|it| it.start..start);
        let after = remainder(end.checked_sub(1), &|it| end..it.end);
        let parts = [before, Some(region), after].into_iter().flatten();
        let parts = parts.filter(|it| it.protection.is_some() && !it.range.is_empty());
        self.regions.splice(first..last.max(first), parts);
    }

    /// Returns the regions that turn this layout into `new`.
    pub(super) fn changes(&self, new: &Self) -> Vec<Region> {
        let regions = self.regions.iter().chain(&new.regions);
        let mut bounds = Vec::from_iter(regions.flat_map(|it| [it.range.start, it.range.end]));
        bounds.sort();
        bounds.dedup();
        let changed = bounds.windows(2).filter_map(|pair| {
            let [old, protection] = [self, new].map(|it| it.find(pair[0])?.protection);
            let range = pair[0]..pair[1];
            (old != protection).then_some(Region { range, protection })
        });
        changed.collect()
    }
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
