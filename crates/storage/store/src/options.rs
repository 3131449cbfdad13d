//! Options for opening a store, and their validation.

use plurix_wire::message::COMMIT_BYTES_MAX;
use plurix_wire::wal_record::RECORD_BYTES_MAX;
use plurix_wire::{ClusterId, Compression, Durability};

use crate::disk::NewSegment;
use crate::error::StoreError;
use crate::identity::BootId;
use crate::preamble::Metadata as _;
use crate::segment::{self, SEGMENT_BYTES_MAX};
use crate::wal;

/// Lower bound on the commit size limit, in bytes.
const COMMIT_LIMIT_MIN: u64 = 16 << 20;

/// Options for opening a store.
#[derive(Debug, Clone)]
pub struct Options {
    /// Durability guarantee for acknowledged commits.
    pub durability: Durability,
    /// Size of new WAL segments in bytes. Must be a multiple of 4096.
    pub segment_bytes: u64,
    /// Maximum size of a commit's write set in bytes. A lower limit allows smaller segments.
    pub commit_bytes_max: u64,
    /// Size of the heap in bytes. It cannot change after the store is created.
    pub heap_bytes: u64,
    /// Cluster id to assign if the store is new.
    pub cluster: ClusterId,
    /// The kernel's boot id.
    pub boot: BootId,
    /// Number of checkpoints to retain. At least two are always retained.
    pub keep_checkpoints: usize,
    /// Compression of pages in checkpoint files.
    pub compression: Compression,
    /// Whether the page server is replicated. If so, the replicas decide together whether an
    /// acknowledged commit may be lost, and start a new generation in that case.
    pub is_replicated: bool,
}

impl Options {
    /// Returns the default options: memory durability and 64 MiB segments.
    #[must_use]
    pub fn new(heap_bytes: u64, cluster: ClusterId, boot: BootId) -> Self {
        Self {
            durability: Durability::default(),
            segment_bytes: 64 << 20,
            commit_bytes_max: COMMIT_BYTES_MAX as u64,
            heap_bytes,
            cluster,
            boot,
            keep_checkpoints: 4,
            compression: Compression::default(),
            is_replicated: false,
        }
    }

    /// Sets the size of new segments and adjusts the commit size limit so that a commit fits into
    /// one segment. The limit is never set below 16 MiB.
    #[must_use]
    pub fn with_segment_size(mut self, bytes: u64) -> Self {
        let overhead =
            RECORD_BYTES_MAX as u64 - COMMIT_BYTES_MAX as u64 + wal::SEGMENT_OVERHEAD_BYTES;
        let fits = bytes.saturating_sub(overhead);
        self.segment_bytes = bytes;
        self.commit_bytes_max = fits.clamp(COMMIT_LIMIT_MIN, COMMIT_BYTES_MAX as u64);
        self
    }

    /// Returns the range of valid segment sizes in bytes. The smallest segment holds a commit of
    /// 16 MiB and its headers.
    #[must_use]
    pub fn segment_bytes_range() -> std::ops::RangeInclusive<u64> {
        let record_bytes = COMMIT_LIMIT_MIN + (RECORD_BYTES_MAX - COMMIT_BYTES_MAX) as u64;
        wal::segment_bytes_min(record_bytes)..=SEGMENT_BYTES_MAX
    }

    pub(crate) fn record_bytes_max(&self) -> u64 {
        self.commit_bytes_max + (RECORD_BYTES_MAX - COMMIT_BYTES_MAX) as u64
    }

    pub(crate) fn check(&self) -> Result<(), StoreError> {
        let segment_bytes = self.segment_bytes;
        let min = wal::segment_bytes_min(self.record_bytes_max());
        let max = SEGMENT_BYTES_MAX;
        if segment_bytes.is_multiple_of(4096) && (min..=max).contains(&segment_bytes) {
            return Ok(());
        }
        Err(StoreError::Refused(format!(
            "invalid segment_bytes {segment_bytes}: expected a multiple of 4096 in {min}..={max}"
        )))
    }

    /// Describes the spare segment `index`, which has no start marker yet.
    pub(crate) fn segment(&self, index: u64) -> NewSegment {
        let (bytes, cluster) = (self.segment_bytes, self.cluster);
        let header = segment::StaticHeader {
            index,
            bytes,
            cluster,
        };
        NewSegment {
            name: segment::name(index),
            bytes,
            header: header.to_bytes(),
            zero_fill: self.durability == Durability::Durable,
        }
    }
}
