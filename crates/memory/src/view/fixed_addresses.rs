//! Where a program finds a view. Most do not care, as they ask a handle for slices. One whose data has addresses of
//! its own, such as the variables of a C program, wants the same addresses in each process.

#![allow(unsafe_code)]

use std::ops::Range;

use plurix_wire::PAGE_BYTES;

/// Addresses for parts of a view. What lies in no part cannot be touched by the program.
///
/// ```text
///   view       [ … part …          … part … ]        address of a byte = base + its place in the view
///                  │                    │
///   process   ─────▼────────────────────▼─────
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FixedAddresses {
    /// Where byte 0 would be, modulo 2⁶⁴: mostly nothing is there.
    pub(crate) base: usize,
    /// Ascending and apart, in bytes of the view, and whole pages.
    pub(crate) segments: Vec<Range<usize>>,
}

impl FixedAddresses {
    /// The view's byte `at` has the address `address`, and those of `segments` have what follows from that. Parts are
    /// whole pages, ascend and do not touch each other. What was mapped there before is gone.
    ///
    /// # Safety
    /// Whatever is mapped at these addresses may be replaced, when a view is made and at any time until then: nobody
    /// relies on its bytes, and whoever touches them afterwards expects what the view has.
    ///
    /// # Panics
    /// If the parts are not as they must be.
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

    /// Those bytes of `range` that are in a part.
    pub(crate) fn intersect(&self, range: Range<usize>) -> impl Iterator<Item = Range<usize>> {
        let clamp = move |segment: &Range<usize>| {
            segment.start.max(range.start)..segment.end.min(range.end)
        };
        self.segments
            .iter()
            .map(clamp)
            .filter(|segment| segment.start < segment.end)
    }
}
