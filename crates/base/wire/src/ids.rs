//! Newtypes for the protocol's identifiers and sequence numbers, and the page and cache line sizes.
//!
//! Distinct types prevent integers with different meanings from being mixed up.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Page size in bytes. Pages are the granularity of transfer and caching.
pub const PAGE_BYTES: usize = 4096;
/// Cache line size in bytes. Transaction conflicts are detected per cache line.
pub const CACHE_LINE_BYTES: usize = 64;
/// Number of cache lines per page. They fit in one 64-bit mask.
pub const CACHE_LINES_PER_PAGE: usize = PAGE_BYTES / CACHE_LINE_BYTES;
/// Maximum heap size: 2³² pages of 4 KiB, or 16 TiB.
pub const HEAP_BYTES_MAX: u64 = (PAGE_BYTES as u64) << 32;

/// The contents of one page.
pub type PageBytes = [u8; PAGE_BYTES];

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal) => {
        number!($(#[$doc])* $name($inner), $prefix, Debug = fmt::Display::fmt);
    };
    ($(#[$doc:meta])* $name:ident($inner:ty), $prefix:literal, Debug = $debug:path) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $inner);

        impl $name {
            /// Returns the next number.
            ///
            /// # Panics
            /// On overflow, because wrapping would silently break ordering.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("protocol number overflowed"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                $debug(self, f)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($prefix, "{}"), self.0)
            }
        }
    };
}

number!(
    /// Position of a commit in the heap's total order, without gaps within a generation. Zero
    /// denotes the empty heap before any commit.
    CommitNumber(u64),
    "c"
);
number!(
    /// A counter that each heap rollback increments. A generation and a commit number together
    /// identify a commit permanently.
    Generation(u32),
    "g"
);
number!(
    /// A leader's term, as in Raft. It is persisted before the leader sends any message in it.
    Term(u64),
    "t"
);
number!(
    /// Identifies one run of a station, from its join until it exits or the leader removes it.
    /// Unique for the lifetime of the cluster, because the upper 32 bits are the term that assigned
    /// it.
    Incarnation(u64),
    "i",
    Debug = Self::fmt_by_term
);
number!(
    /// A station's small, stable number. After a crash, the replacement station reuses it.
    StationId(u32),
    "s"
);
number!(
    /// Identifies a page server. The id is generated randomly with the data directory, so a server
    /// that loses its disk rejoins with a new id.
    ServerId(u64),
    "server "
);
number!(
    /// Identifies a failure domain: a network namespace of a running kernel. Copies of a checkpoint
    /// shard are placed on different hosts.
    HostId(u64),
    "host "
);
number!(
    /// Sequence number of a commit request within one incarnation, starting at 1.
    CommitSequence(u64),
    "#"
);
number!(
    /// Sequence number of a batch in the leader's update stream to one session, starting at 1.
    StreamSequence(u64),
    "b"
);
number!(
    /// Identifies a checkpoint within one store, starting at 1. Its checkpoint file has the same
    /// number.
    CheckpointId(u32),
    "k"
);
number!(
    /// Index of a page in the heap: its byte offset divided by [`PAGE_BYTES`].
    PageNumber(u32),
    "p"
);

number!(
    /// Identifies a team by the heap offset of its record, in bytes.
    TeamId(u64),
    "team "
);
number!(
    /// A station's index in its team, starting at 0. Rank 0 is the coordinator.
    Rank(u16),
    "r"
);
number!(
    /// Index of the period between two consecutive barriers of a team, starting at 0.
    Interval(u64),
    "v"
);
number!(
    /// Identifies a lock, flag or counter of a team. The application chooses the ids.
    SyncId(u32),
    "y"
);

impl Incarnation {
    /// Returns the `count`-th incarnation assigned in `term`.
    #[must_use]
    pub fn of(term: Term, count: u32) -> Self {
        debug_assert!(term.0 <= u64::from(u32::MAX));
        Self(term.0 << 32 | u64::from(count))
    }

    /// Returns the term in which this incarnation was assigned.
    #[must_use]
    pub const fn term(self) -> Term {
        Term(self.0 >> 32)
    }

    fn fmt_by_term(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "i{}.{}", self.term().0, self.0 as u32)
    }
}

impl PageNumber {
    /// Returns the page that contains heap offset `offset`.
    ///
    /// # Panics
    /// If `offset` is not below [`HEAP_BYTES_MAX`].
    #[must_use]
    pub fn containing(offset: u64) -> Self {
        let page = u32::try_from(offset / PAGE_BYTES as u64);
        Self(page.expect("offset exceeds the maximum heap size"))
    }

    /// Returns the heap offset of the page's first byte.
    #[must_use]
    pub fn offset(self) -> u64 {
        u64::from(self.0) * PAGE_BYTES as u64
    }
}

/// Index of a cache line in the heap: its byte offset divided by [`CACHE_LINE_BYTES`].
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct CacheLineNumber(pub u64);

impl CacheLineNumber {
    /// Returns cache line `index` (0 to 63) of `page`.
    #[must_use]
    pub fn new(page: PageNumber, index: u32) -> Self {
        debug_assert!((index as usize) < CACHE_LINES_PER_PAGE);
        Self(u64::from(page.0) * CACHE_LINES_PER_PAGE as u64 + u64::from(index))
    }

    /// Returns the page that contains the cache line, or `None` if it is beyond the maximum heap
    /// size.
    #[must_use]
    pub fn page(self) -> Option<PageNumber> {
        let page = u32::try_from(self.0 / CACHE_LINES_PER_PAGE as u64);
        page.ok().map(PageNumber)
    }

    /// Returns the index of the cache line within its page, 0 to 63.
    #[must_use]
    pub fn index(self) -> usize {
        (self.0 % CACHE_LINES_PER_PAGE as u64) as usize
    }
}

impl fmt::Display for CacheLineNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let page = self.0 / CACHE_LINES_PER_PAGE as u64;
        write!(f, "p{page}.{}", self.index())
    }
}

/// A set of cache lines within one page, with bit `i` for cache line `i`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CacheLineMask(pub u64);

impl CacheLineMask {
    /// All cache lines of a page.
    pub const ALL: Self = Self(u64::MAX);

    /// Returns the cache lines that overlap bytes `offset..offset + length` of a page. `length`
    /// must be at least 1.
    #[must_use]
    pub fn covering(offset: usize, length: usize) -> Self {
        debug_assert!(length > 0 && offset + length <= PAGE_BYTES);
        let first = offset / CACHE_LINE_BYTES;
        let last = (offset + length - 1) / CACHE_LINE_BYTES;
        Self((u64::MAX >> (63 - (last - first))) << first)
    }

    /// Iterates over the indices of the cache lines in ascending order.
    pub fn indices(self) -> impl Iterator<Item = usize> {
        set_bits(self.0)
    }

    /// Returns the number of cache lines in the set.
    #[must_use]
    pub fn count(self) -> usize {
        self.0.count_ones() as usize
    }
}

/// Iterates over the indices of the bits that are set in `word`, in ascending order.
#[inline]
pub fn set_bits(mut word: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = (word != 0).then(|| word.trailing_zeros() as usize)?;
        word &= word - 1;
        Some(bit)
    })
}

/// Identifies a commit request for the lifetime of the cluster. A request that is sent twice with
/// the same id commits only once.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct CommitId {
    /// Incarnation of the requesting station.
    pub incarnation: Incarnation,
    /// Sequence number of the request within the incarnation.
    pub sequence: CommitSequence,
}

impl CommitId {
    /// Creates the id of request `sequence` of `incarnation`.
    #[must_use]
    pub const fn new(incarnation: Incarnation, sequence: CommitSequence) -> Self {
        Self {
            incarnation,
            sequence,
        }
    }
}

impl fmt::Display for CommitId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.incarnation, self.sequence)
    }
}

/// Permanent identifier of a cluster, generated randomly when its page server's directory is
/// created.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct ClusterId(pub [u8; 16]);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_covers_exactly_the_touched_cache_lines() {
        for (offset, length, expected) in [
            (0, 1, 0b1),
            (63, 1, 0b1),
            (63, 2, 0b11),
            (64, 64, 0b10),
            (0, PAGE_BYTES, u64::MAX),
            (PAGE_BYTES - 1, 1, 1 << 63),
        ] {
            let mask = CacheLineMask::covering(offset, length);
            assert_eq!(mask.0, expected, "{offset}+{length}");
        }
    }

    #[test]
    fn cache_line_number_maps_to_its_page() {
        let line = CacheLineNumber::new(PageNumber(7), 63);
        assert_eq!((line.page(), line.index()), (Some(PageNumber(7)), 63));
        assert_eq!(CacheLineNumber(u64::MAX).page(), None);
    }
}
