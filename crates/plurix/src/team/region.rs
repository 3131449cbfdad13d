//! Regions as programs name them: typed runs of pages in the heap, which stand apart from what
//! transactions read and write.

use std::fmt;
use std::marker::PhantomData;
use std::ops::Range;

use plurix_protocol::team::{self as protocol, Consistency, Placement};
use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::plain::{Layout, Plain};

/// `len` values of memory that all workers of a team share. It is plain data
/// itself: setup leaves it in the heap, and other structures may hold it. A transaction cannot read
/// what it stands for; a [`Worker`](super::Worker) lends parts of it as slices.
#[derive(Clone, Copy, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub struct Region<T: Plain>([u64; 2], PhantomData<fn() -> T>);

/// A region begins with a page, so that its consistency has room in the low bits of the offset.
const PAGE_OFFSET_MASK: u64 = PAGE_BYTES as u64 - 1;

impl<T: Plain> Region<T> {
    pub(super) fn at(offset: u64, len: usize, consistency: Consistency) -> Self {
        Self([offset | consistency as u64, len as u64], PhantomData)
    }

    /// How many values it has.
    #[must_use]
    pub fn len(self) -> usize {
        self.0[1] as usize
    }

    /// Whether it has none.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0[1] == 0
    }

    /// Where it begins, in bytes from the start of the heap.
    #[must_use]
    pub fn offset(self) -> u64 {
        self.0[0] & !PAGE_OFFSET_MASK
    }

    /// What is seen of what others write.
    #[must_use]
    pub fn consistency(self) -> Consistency {
        let consistency = Consistency::ALL.get((self.0[0] & PAGE_OFFSET_MASK) as usize);
        consistency.copied().unwrap_or_default()
    }

    /// Offset and number of the values of a range; `None` if it leaves the region.
    pub(super) fn locate(self, range: &Range<usize>) -> Option<(u64, usize)> {
        let inside = range.start <= range.end && range.end <= self.len();
        let begin = (range.start as u64).checked_mul(size_of::<T>() as u64)?;
        inside.then_some((self.offset().checked_add(begin)?, range.len()))
    }

    /// The pages that hold the values of a range.
    pub(super) fn pages(self, range: &Range<usize>) -> Option<PageRange> {
        let (offset, count) = self.locate(range)?;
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

/// How a region behaves. The defaults suit arrays that each worker has its part of.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RegionOptions {
    /// What is seen of what others write.
    pub consistency: Consistency,
    /// Where its pages are kept at first.
    pub placement: Placement,
    /// What one fault fetches, in bytes: 4 KiB to 64 KiB, a power of two.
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
    /// With this consistency.
    #[must_use]
    pub fn consistency(mut self, consistency: Consistency) -> Self {
        self.consistency = consistency;
        self
    }

    /// Kept there at first.
    #[must_use]
    pub fn placement(mut self, placement: Placement) -> Self {
        self.placement = placement;
        self
    }

    /// With one fault for so many bytes.
    #[must_use]
    pub fn block_size(mut self, bytes: usize) -> Self {
        self.block_size = bytes;
        self
    }

    pub(super) fn is_valid(&self) -> bool {
        self.block_size.is_power_of_two()
            && (PAGE_BYTES..=16 * PAGE_BYTES).contains(&self.block_size)
            && self.placement != Placement::Cyclic(0)
    }
}

/// A region as the heap has it.
#[plurix::plain]
pub(super) struct RegionRecord {
    first: u32,
    pages: u32,
    block_pages: u32,
    /// 0 for first touch, 1 for blocks, 2 for cyclic.
    placement: u32,
    /// Pages in turn, if cyclic.
    stripe_pages: u32,
    /// 0 for weak, 1 for sequential, 2 for transactional.
    consistency: u32,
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
                Consistency::TotalStoreOrder => 3,
            },
        }
    }

    /// What is seen of what others write.
    pub(super) fn consistency(&self) -> Consistency {
        let consistency = Consistency::ALL.get(self.consistency as usize);
        consistency.copied().unwrap_or_default()
    }

    /// Its pages.
    pub(super) fn range(&self) -> PageRange {
        PageRange::new(PageNumber(self.first), self.pages)
    }

    /// Its size.
    pub(super) fn bytes(&self) -> u64 {
        u64::from(self.pages) * PAGE_BYTES as u64
    }

    /// As the protocol of shared pages knows it; `None` if it knows no such consistency.
    pub(super) fn to_protocol(&self) -> Option<protocol::Region> {
        let consistency = match self.consistency {
            0 => Consistency::Weak,
            1 => Consistency::Sequential,
            3 => Consistency::TotalStoreOrder,
            _ => return None,
        };
        Some(protocol::Region {
            consistency,
            range: self.range(),
            block_pages: self.block_pages,
            placement: match self.placement {
                0 => Placement::FirstTouch,
                1 => Placement::Block,
                _ => Placement::Cyclic(self.stripe_pages),
            },
        })
    }
}
