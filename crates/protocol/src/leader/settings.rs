//! What a leader is told at its birth: bounds, times, and what its answers promise.

use plurix_wire::{Coherence, Durability, Snooping, StationCheckpoints};

use super::CheckpointSettings;
use crate::Span;

/// Lines copied for a slow station may always take so many bytes: with none, a station that is
/// slower than the others write would never be told all of one commit.
pub const FROZEN_BYTES_MIN: usize = 64 << 10;

/// Bounds and times of a leader.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Size of the heap, a whole number of pages.
    pub heap_bytes: u64,
    /// What an answer promises.
    pub durability: Durability,
    /// There are several page servers: nothing is revealed before [`Event::Logged`](super::Event::Logged) says
    /// that a majority has it.
    pub is_replicated: bool,
    /// Where the bytes that a commit changes are.
    pub coherence: Coherence,
    /// When stations hand over what they keep of them.
    pub station_checkpoints: StationCheckpoints,
    /// How the leader hears what stations of a team send each other.
    pub snooping: Snooping,
    /// Pages that are kept of what was heard.
    pub snooped_pages_max: usize,
    /// Most members at a time.
    pub stations_max: u32,
    /// Pages for which the last writer of each line is known.
    pub recent_pages: usize,
    /// Bytes of before- and after-images kept to serve older snapshots.
    pub version_store_bytes_max: usize,
    /// Bytes of deltas a slow station may be behind before they collapse, and of lines copied for
    /// it then.
    pub backlog_bytes_max: usize,
    /// Bytes of served pages and answers that may wait for one station, and of what may be said on one
    /// connection while pages come from disk.
    pub reply_bytes_max: usize,
    /// A batch ends after the item that takes it beyond this.
    pub batch_bytes: usize,
    /// Outcomes kept for one station.
    pub outcomes_max: usize,
    /// Commits of others wait for the holder of the token at most this long.
    pub token_lease_max: Span,
    /// Bytes of commits that may wait for it; beyond, its lease is over.
    pub token_bytes_max: usize,
    /// A station silent for longer is dropped.
    pub failure_timeout: Span,
    /// A station whose connection was lost, without proof that it died, may resume this long.
    pub resume_timeout: Span,
    /// Time that passes without a leader before this one is elected; zero for a single page server.
    pub election_timeout: Span,
    /// A member hears from the leader at least this often.
    pub heartbeat_interval: Span,
    /// Changes that nobody waits for are held back this long, to be sent together.
    pub stream_delay: Span,
    /// When and how checkpoints are taken, beside those that are asked for.
    pub checkpoint: Option<CheckpointSettings>,
    /// Pages in memory, beyond those that no checkpoint on disk holds.
    pub resident_pages_max: usize,
    /// Bytes of what a replayed log wrote that are kept until their pages are asked for.
    pub redo_bytes_max: usize,
}

impl Settings {
    /// Whether a commit may be revealed as soon as it is appended.
    pub(super) fn reveals_on_append(&self) -> bool {
        self.durability == Durability::Memory && !self.is_replicated
    }

    /// The defaults for a heap of `heap_bytes`.
    #[must_use]
    pub fn new(heap_bytes: u64, durability: Durability) -> Self {
        Self {
            heap_bytes,
            durability,
            is_replicated: false,
            coherence: Coherence::Update,
            station_checkpoints: StationCheckpoints::default(),
            snooping: Snooping::Off,
            snooped_pages_max: 1 << 16,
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
