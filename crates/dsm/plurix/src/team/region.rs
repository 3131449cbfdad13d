//! Regions: typed page ranges in the heap that the workers of a team share, separate from the data
//! that ordinary transactions access.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;

use plurix_protocol::team::{self as protocol, Consistency, Placement};
use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use super::TeamError;
use crate::error::{ErrorKind, Result};
use crate::plain::{Layout, Plain};

/// A handle to an array that all workers of a team share.
///
/// The handle is plain data, so setup can store it in the heap, also inside other structures.
/// Transactions cannot read the array through it. Use a [`Worker`](super::Worker) to borrow parts
/// of the array as slices.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub struct Region<T: Plain>([u64; 2], PhantomData<fn() -> T>);

/// Regions are page-aligned, so these low bits of the offset can store the consistency model.
const PAGE_OFFSET_MASK: u64 = PAGE_BYTES as u64 - 1;

impl<T: Plain> Region<T> {
    pub(super) fn at(offset: u64, len: usize, consistency: Consistency) -> Self {
        Self([offset | consistency as u64, len as u64], PhantomData)
    }

    /// Returns the number of elements.
    #[must_use]
    pub fn len(self) -> usize {
        self.0[1] as usize
    }

    /// Returns whether the region has no elements.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0[1] == 0
    }

    /// Returns the offset of the region from the start of the heap, in bytes.
    #[must_use]
    pub fn offset(self) -> u64 {
        self.0[0] & !PAGE_OFFSET_MASK
    }

    /// Returns the region's consistency model.
    #[must_use]
    pub fn consistency(self) -> Consistency {
        let consistency = Consistency::ALL.get((self.0[0] & PAGE_OFFSET_MASK) as usize);
        consistency.copied().unwrap_or_default()
    }

    /// Returns the heap offset and element count of `range`. Fails if it is out of bounds.
    pub(super) fn locate(self, range: &Range<usize>) -> Result<(u64, usize)> {
        let (start, end, len) = (range.start, range.end, self.len());
        let begin = (start as u64).checked_mul(size_of::<T>() as u64);
        match begin.and_then(|begin| self.offset().checked_add(begin)) {
            Some(offset) if start <= end && end <= len => Ok((offset, range.len())),
            _ => Err(ErrorKind::OutOfRegion { start, end, len }.into()),
        }
    }

    /// Returns the pages that hold `range`, or `None` if it is empty or out of bounds.
    pub(super) fn pages(self, range: &Range<usize>) -> Option<PageRange> {
        let (offset, count) = self.locate(range).ok()?;
        let bytes = (count as u64).checked_mul(size_of::<T>() as u64)?;
        if bytes == 0 {
            return None;
        }
        let first = offset / PAGE_BYTES as u64;
        let last = offset.checked_add(bytes - 1)? / PAGE_BYTES as u64;
        Some(PageRange {
            first: PageNumber(u32::try_from(first).ok()?),
            count: u32::try_from(last - first + 1).ok()?,
        })
    }
}

impl<T: Plain> fmt::Debug for Region<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Region({:#x}, {})", self.offset(), self.len())
    }
}

impl<T: Plain> Plain for Region<T> {
    const LAYOUT: Layout = <T as Plain>::LAYOUT.hash_str("region");
}

/// Options for a region. The defaults suit arrays that are partitioned among the workers.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RegionOptions {
    /// The consistency model.
    pub consistency: Consistency,
    /// How pages are initially assigned to stations.
    pub placement: Placement,
    /// Number of bytes that one page fault fetches: a power of two from 4 KiB (the default) to 64
    /// KiB.
    pub block_size: usize,
}

impl Default for RegionOptions {
    fn default() -> Self {
        Self {
            consistency: Consistency::default(),
            placement: Placement::default(),
            block_size: PAGE_BYTES,
        }
    }
}

impl RegionOptions {
    /// Sets the consistency model.
    #[must_use]
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Sets how pages are initially assigned to stations.
    #[must_use]
    pub fn placement(mut self, placement: Placement) -> Self {
        self.placement = placement;
        self
    }

    /// Sets the number of bytes that one page fault fetches.
    #[must_use]
    pub fn block_size(mut self, bytes: usize) -> Self {
        self.block_size = bytes;
        self
    }

    pub(super) fn validate(&self) -> Result<(), TeamError> {
        let sizes = PAGE_BYTES..=16 * PAGE_BYTES;
        if !self.block_size.is_power_of_two() || !sizes.contains(&self.block_size) {
            return Err(TeamError::InvalidBlockSize(self.block_size));
        }
        if self.placement == Placement::Cyclic(0) {
            return Err(TeamError::EmptyStripe);
        }
        Ok(())
    }
}

/// The description of a region as it is stored in the heap.
#[plurix::plain]
pub(super) struct RegionRecord {
    first: u32,
    pages: u32,
    block_pages: u32,
    /// 0 for first touch, 1 for block, 2 for cyclic.
    placement: u32,
    /// Consecutive pages per station, for cyclic placement.
    stripe_pages: u32,
    /// 0 for weak, 1 for sequential, 2 for transactional.
    consistency: u32,
}

pub(super) fn any_region_is(regions: &[RegionRecord], model: Consistency) -> bool {
    regions.iter().any(|region| region.consistency() == model)
}

impl RegionRecord {
    pub(super) fn new(offset: u64, pages: u64, options: &RegionOptions) -> Self {
        let (placement, stripe_pages) = match options.placement {
            Placement::FirstTouch => (0, 0),
            Placement::Block => (1, 0),
            Placement::Cyclic(stripe_pages) => (2, stripe_pages),
        };
        Self {
            first: (offset / PAGE_BYTES as u64) as u32,
            pages: pages as u32,
            block_pages: (options.block_size / PAGE_BYTES) as u32,
            placement,
            stripe_pages,
            consistency: match options.consistency {
                Consistency::Weak => 0,
                Consistency::Sequential => 1,
                Consistency::Transactional => 2,
            },
        }
    }

    pub(super) fn consistency(&self) -> Consistency {
        let consistency = Consistency::ALL.get(self.consistency as usize);
        consistency.copied().unwrap_or_default()
    }

    pub(super) fn range(&self) -> PageRange {
        PageRange::new(PageNumber(self.first), self.pages)
    }

    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.pages) * PAGE_BYTES as u64
    }

    /// Returns the region as the page protocols describe it. A transactional region of a mixed team
    /// consists of weak pages.
    pub(super) fn to_protocol(self) -> protocol::Region {
        protocol::Region {
            consistency: match self.consistency() {
                Consistency::Transactional => Consistency::Weak,
                other => other,
            },
            range: self.range(),
            block_pages: self.block_pages,
            placement: match self.placement {
                0 => Placement::FirstTouch,
                1 => Placement::Block,
                _ => Placement::Cyclic(self.stripe_pages),
            },
        }
    }
}
