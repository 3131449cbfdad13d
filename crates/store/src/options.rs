//! How a store is opened: what its caller decides, and which decisions contradict each other.

use plurix_wire::message::COMMIT_BYTES_MAX;
use plurix_wire::wal_record::RECORD_BYTES_MAX;
use plurix_wire::{ClusterId, Compression, Durability};

use crate::error::OpenError;
use crate::identity::BootId;
use crate::segment::SEGMENT_BYTES_MAX;
use crate::wal::{self, SegmentConfig};

/// The largest commit is allowed so many bytes at least.
const COMMIT_LIMIT_MIN: u64 = 16 << 20;

/// How to open a store.
#[derive(Debug, Clone)]
pub struct Options {
    /// What this opening promises for an answered commit.
    pub durability: Durability,
    /// Length of new segments: a multiple of 4096.
    pub segment_bytes: u64,
    /// The longest write set of a commit; smaller ones allow for smaller segments.
    pub commit_bytes_max: u64,
    /// Size of the heap, which a store keeps for ever.
    pub heap_bytes: u64,
    /// The id of the cluster if the store is new.
    pub cluster: ClusterId,
    /// The kernel's boot id.
    pub boot: BootId,
    /// Checkpoints that are kept; two at least.
    pub keep_checkpoints: usize,
    /// How pages are stored in images.
    pub compression: Compression,
    /// There are several page servers. Together they know whether an answered commit is missing, and begin a
    /// generation if one may be.
    pub is_replicated: bool,
}

impl Options {
    /// The usual options: memory durability, segments of 64 MiB.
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

    /// With new segments of this length. The largest commit has to fit into one of them; less than 16 MiB it is
    /// for nobody.
    #[must_use]
    pub fn with_segment_size(mut self, bytes: u64) -> Self {
        let overhead =
            RECORD_BYTES_MAX as u64 - COMMIT_BYTES_MAX as u64 + wal::SEGMENT_OVERHEAD_BYTES;
        let fits = bytes.saturating_sub(overhead);
        self.segment_bytes = bytes;
        self.commit_bytes_max = fits.clamp(COMMIT_LIMIT_MIN, COMMIT_BYTES_MAX as u64);
        self
    }

    fn record_bytes_max(&self) -> u64 {
        self.commit_bytes_max + (RECORD_BYTES_MAX - COMMIT_BYTES_MAX) as u64
    }

    pub(crate) fn check(&self) -> Result<(), OpenError> {
        let segment_bytes = self.segment_bytes;
        let (min, max) = (
            wal::segment_bytes_min(self.record_bytes_max()),
            SEGMENT_BYTES_MAX,
        );
        if segment_bytes.is_multiple_of(4096) && (min..=max).contains(&segment_bytes) {
            return Ok(());
        }
        Err(OpenError::InvalidSegmentSize {
            segment_bytes,
            min,
            max,
        })
    }

    pub(crate) fn segment_config(&self, cluster: ClusterId) -> SegmentConfig {
        SegmentConfig {
            cluster,
            segment_bytes: self.segment_bytes,
            record_bytes_max: self.record_bytes_max(),
            durability: self.durability,
        }
    }
}
