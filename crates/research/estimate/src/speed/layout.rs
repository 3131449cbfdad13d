//! Places the regions of a trace at the addresses that they would have in a real heap.
//!
//! A trace packs its regions without gaps. Their real alignment affects the traffic, because
//! prefetchers work on aligned clusters of pages, and read-ahead continues past a region's end.

use std::ops::Range;

use plurix::team::Event;
use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;

use super::validate_and_count_pages;
use crate::Error;
use crate::script::{Access, PAGE_BYTES};

/// The first page of the program's memory. The pages before it hold the runtime's own data.
pub(super) const FIRST_PAGE: PageNumber = PageNumber(1 << 20);

/// What a trace shows about the program's memory.
pub(super) struct Layout {
    /// Number of pages that the trace uses.
    pub(super) pages: u32,
    /// The heap pages of each region, and its block size in pages. A trace that has not recorded
    /// its regions has a single one.
    pub(super) regions: Vec<(PageRange, u32)>,
    /// Whether [`Event::Changed`] describes the effect of the writes.
    pub(super) has_changes: bool,
    /// The first page of each contiguous extent in the trace and in the heap, in ascending order.
    extents: Vec<(u32, u32)>,
}

impl Layout {
    /// Aligns each region to its size rounded up to a power of two, as the buddy allocator does.
    pub(super) fn of(workers: &[Vec<Event>]) -> Result<Self, Error> {
        let pages = validate_and_count_pages(workers)?;
        let events = || workers.iter().flatten();
        let region = |event: &Event| match *event {
            Event::Region(at, bytes, block) => Some((at..at + bytes, block / PAGE_BYTES as u32)),
            _ => None,
        };
        let mut regions: Vec<_> = events().filter_map(region).collect();
        if regions.is_empty() {
            regions.push((0..u64::from(pages) * PAGE_BYTES, 1));
        }
        let starts = regions.iter().map(|it| (it.0.start / PAGE_BYTES) as u32);
        let mut bounds: Vec<_> = starts.chain([0, pages]).collect();
        bounds.sort_unstable();
        bounds.dedup();
        let mut end = FIRST_PAGE.0;
        let extents = bounds.windows(2).map(|extent| {
            let pages = extent[1] - extent[0];
            let first = end.next_multiple_of(pages.next_power_of_two());
            end = first + pages;
            (extent[0], first)
        });
        let mut layout = Self {
            pages,
            regions: Vec::new(),
            has_changes: events().any(|it| matches!(it, Event::Changed { .. })),
            extents: extents.collect(),
        };
        let place = |(bytes, block): &(_, u32)| (layout.pages_of(bytes), *block);
        layout.regions = regions.iter().map(place).collect();
        Ok(layout)
    }

    /// Returns the heap page that holds a page of the trace.
    pub(super) fn page_of(&self, page: u32) -> PageNumber {
        let index = self.extents.partition_point(|extent| extent.0 <= page) - 1;
        let (in_trace, in_heap) = self.extents[index];
        PageNumber(page - in_trace + in_heap)
    }

    /// Returns the heap pages that overlap a range of bytes, up to the end of the region in which
    /// it starts.
    pub(super) fn pages_of(&self, bytes: &Range<u64>) -> PageRange {
        let first = (bytes.start / PAGE_BYTES) as u32;
        let next = self.extents.partition_point(|extent| extent.0 <= first);
        let limit = self.extents.get(next).map_or(u32::MAX, |extent| extent.0);
        let end = limit.min(bytes.end.div_ceil(PAGE_BYTES) as u32);
        PageRange::new(self.page_of(first), end - first)
    }

    /// Returns the heap page of an access, and its byte range within that page.
    pub(super) fn locate(&self, access: &Access) -> (PageNumber, Range<usize>) {
        let Range { start, end } = access.range;
        let offset = (start % PAGE_BYTES) as usize;
        let page = self.page_of((start / PAGE_BYTES) as u32);
        (page, offset..offset + (end - start) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_are_aligned_to_their_rounded_size() {
        let region = |first, pages| Event::Region(first * PAGE_BYTES, pages * PAGE_BYTES, 4096);
        let layout = Layout::of(&[vec![region(0, 3), region(3, 100), region(103, 2)]]).unwrap();
        let regions = layout.regions.iter();
        let found: Vec<_> = regions.map(|it| it.0.first.0 - FIRST_PAGE.0).collect();
        assert_eq!(found, [0, 128, 228]);
        assert_eq!(layout.page_of(102).0 - FIRST_PAGE.0, 227);
    }
}
