//! Fixed placement of a view in the address space. Most programs borrow slices from a handle and do
//! not depend on addresses. Programs that store raw pointers, such as C programs, need the same
//! addresses in every process.

#![allow(unsafe_code)]

use std::ops::Range;

use plurix_wire::PAGE_BYTES;

/// Fixed addresses for segments of a view. The application cannot access bytes outside the
/// segments.
///
/// ```text
///   view       [ … segment …       … segment … ]     address = base + offset in the view
///                  │                    │
///   process   ─────▼────────────────────▼─────
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedAddresses {
    /// The address that offset 0 would have, modulo 2⁶⁴. Usually nothing is mapped there.
    pub(crate) base: usize,
    /// Sorted, disjoint, page-aligned byte ranges of the view.
    pub(crate) segments: Vec<Range<usize>>,
}

impl FixedAddresses {
    /// Places view offset `at` at `address`, which determines the addresses of all `segments`. The
    /// segments must be page-aligned, sorted and non-adjacent. Existing mappings at these addresses
    /// are replaced.
    ///
    /// # Safety
    /// The memory at these addresses may be replaced at any time up to the creation of the view. No
    /// code may rely on its old contents, and all later accesses must expect the view's contents.
    ///
    /// # Panics
    /// If the segments are empty, misaligned, unsorted or adjacent.
    #[must_use]
    pub unsafe fn new(address: usize, at: u64, segments: Vec<Range<u64>>) -> Self {
        let base = address.wrapping_sub(at as usize);
        let segments: Vec<_> = segments
            .into_iter()
            .map(|segment| segment.start as usize..segment.end as usize)
            .collect();
        let is_page_aligned = |at: usize| at.is_multiple_of(PAGE_BYTES);
        let is_valid = |segment: &Range<usize>| {
            segment.start < segment.end
                && is_page_aligned(segment.start)
                && is_page_aligned(segment.end)
        };
        assert!(is_page_aligned(base) && !segments.is_empty() && segments.iter().all(is_valid));
        assert!(segments.is_sorted_by(|previous, next| previous.end < next.start));
        Self { base, segments }
    }

    /// Returns the intersections of `range` with the segments.
    pub(crate) fn intersect(&self, range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let clamp = move |segment: &Range<usize>| {
            segment.start.max(range.start)..segment.end.min(range.end)
        };
        let clamped = self.segments.iter().map(clamp);
        clamped.filter(|segment| segment.start < segment.end)
    }
}
