//! The leader's configuration: limits, timeouts and durability.

use plurix_wire::{Coherence, Durability, Snooping, StationCheckpoints};

use super::CheckpointSettings;
use crate::Span;

/// Minimum size limit, in bytes, up to which a lagging station's stale cache lines are copied
/// ("frozen") as of one commit. Without such a copy, a station whose link is slower than the write
/// rate would never reach a consistent snapshot.
pub const FROZEN_BYTES_MIN: usize = 64 << 10;

/// Configuration of a [`Leader`](super::Leader).
#[derive(Debug, Clone)]
pub struct Settings {
    /// Size of the heap in bytes. Must be a multiple of the page size.
    pub heap_bytes: u64,
    /// The durability that an acknowledged commit has.
    pub durability: Durability,
    /// Whether the log is replicated. If so, a commit is not sent to stations until
    /// [`Event::Logged`](super::Event::Logged) reports that a quorum has it.
    pub is_replicated: bool,
    /// Whether commits carry their data (write-update) or leave it at the station
    /// (write-invalidate).
    pub coherence: Coherence,
    /// When stations write back their dirty data in invalidate mode.
    pub station_checkpoints: StationCheckpoints,
    /// How the page servers snoop the pages that a team's stations send to each other.
    pub snooping: Snooping,
    /// Number of copies of each checkpoint shard, on different hosts if possible. At least one.
    pub replicas: u8,
    /// Maximum number of concurrent members.
    pub stations_max: u32,
    /// Number of recently written pages for which conflicts are detected per cache line instead of
    /// per page.
    pub recent_pages: usize,
    /// Maximum size in bytes of the before- and after-images that are retained to serve older
    /// snapshots.
    pub version_store_bytes_max: usize,
    /// Maximum bytes of deltas queued for one station. Beyond it, the backlog collapses to the set
    /// of modified cache lines. Also limits the size of a frozen copy of those cache lines.
    pub backlog_bytes_max: usize,
    /// Maximum bytes of pages and replies queued for one station. Also limits the messages parked
    /// on one connection while pages are loaded from disk.
    pub reply_bytes_max: usize,
    /// Target size of a batch in bytes. The last item may exceed it.
    pub batch_bytes: usize,
    /// Maximum number of unacknowledged commit outcomes per station.
    pub outcomes_max: usize,
    /// Maximum time for which the holder of the priority token can delay other stations' commits.
    pub token_lease_max: Span,
    /// Maximum bytes of commits that wait for the holder of the priority token. Exceeding it
    /// revokes the lease.
    pub token_bytes_max: usize,
    /// Time without a message after which a connected station is removed.
    pub failure_timeout: Span,
    /// Time within which a disconnected station can resume its session, unless its process is known
    /// to have exited.
    pub resume_timeout: Span,
    /// Time that the cluster spends without a leader before this one is elected. Zero for a
    /// standalone page server.
    pub election_timeout: Span,
    /// Maximum interval between two messages to a member.
    pub heartbeat_interval: Span,
    /// Delay for batching the updates that no station is waiting for.
    pub stream_delay: Span,
    /// Settings for periodic checkpoints, or `None` to take checkpoints only on demand.
    pub checkpoint: Option<CheckpointSettings>,
    /// Maximum number of pages in memory. Pages that are not in a checkpoint yet cannot be evicted,
    /// and may exceed the limit.
    pub resident_pages_max: usize,
    /// Maximum bytes of replayed writes that are deferred until their pages are loaded.
    pub redo_bytes_max: usize,
}

impl Settings {
    /// Returns whether a commit may be sent to stations as soon as it is appended to the log.
    pub(super) fn reveals_on_append(&self) -> bool {
        self.durability == Durability::Memory && !self.is_replicated
    }

    /// Returns the default settings for a heap of `heap_bytes` bytes.
    #[must_use]
    pub fn new(heap_bytes: u64, durability: Durability) -> Self {
        Self {
            heap_bytes,
            durability,
            is_replicated: false,
            coherence: Coherence::Update,
            station_checkpoints: StationCheckpoints::default(),
            snooping: Snooping::Off,
            replicas: 2,
            stations_max: 1024,
            recent_pages: 1 << 16,
            version_store_bytes_max: 64 << 20,
            backlog_bytes_max: 4 << 20,
            reply_bytes_max: 64 << 20,
            batch_bytes: 64 << 10,
            outcomes_max: 64,
            token_lease_max: Span::from_millis(1_000),
            token_bytes_max: 64 << 20,
            failure_timeout: Span::from_millis(2_000),
            resume_timeout: Span::from_millis(2_000),
            election_timeout: Span(0),
            heartbeat_interval: Span::from_millis(100),
            stream_delay: Span::from_micros(300),
            checkpoint: None,
            resident_pages_max: usize::MAX,
            redo_bytes_max: 128 << 20,
        }
    }
}
