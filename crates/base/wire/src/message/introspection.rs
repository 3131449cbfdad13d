//! Introspection of a running cluster: station statistics, and queries to the leader about the
//! heap.

use serde::{Deserialize, Serialize};

use super::PageRange;
use crate::ids::{Incarnation, PageNumber};
use crate::latency_histogram::LatencyHistogram;

/// Maximum number of page ranges in one query.
pub const QUERY_RANGES_MAX: usize = 4096;
/// Maximum total number of pages in one query.
pub const QUERY_PAGES_MAX: u64 = 1 << 20;
/// Maximum number of stations that are tracked per contended cache line.
pub const CONFLICT_STATIONS_MAX: usize = 8;

/// Statistics that a station reports to the leader, cumulative since its process joined.
///
/// They are sent at most once per second and do not affect the protocol.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct StationStats {
    /// Number of transaction attempts, including retries.
    pub attempts: u64,
    /// Number of attempts that had to be retried.
    pub restarts: u64,
    /// Number of transactions that modified the heap.
    pub commits: u64,
    /// Number of read-only transactions.
    pub reads: u64,
    /// Number of page misses that the station waited for.
    pub misses: u64,
    /// Number of reconnects after a lost connection.
    pub reconnects: u64,
    /// Time spent waiting for replies, for pages and between attempts, in microseconds.
    pub waited_us: u64,
    /// Number of cached pages.
    pub cache_pages: u64,
    /// Size of the cached pages, in bytes.
    pub cache_bytes: u64,
    /// Commit latency, from request to reply.
    pub commit_latency: LatencyHistogram,
    /// Latency of page misses.
    pub miss_latency: LatencyHistogram,
    /// Problems of the team that the station belongs to.
    pub team: TeamHealth,
}

/// What a station reports about its team. The default value means that it has nothing to report.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct TeamHealth {
    /// What the team is waiting for. The text stays the same while the cause does, so that the
    /// leader can log each warning once.
    pub warning: Option<String>,
    /// Set if ranks of the team have been vacant for several seconds, or have never been filled.
    pub is_incomplete: bool,
    /// Milliseconds since the team's last checkpoint if the next one is overdue, otherwise 0. Only
    /// rank 0 reports it.
    pub checkpoint_overdue_ms: u64,
    /// The timing of the team's checkpoints, if it takes any. Only rank 0 reports it.
    pub checkpoints: Option<CheckpointTiming>,
    /// Set by the worker that runs an unmodified executable.
    pub program: Option<ProgramStats>,
}

/// The state of an unmodified executable.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct ProgramStats {
    /// Why no checkpoint is possible.
    pub obstacle: Option<String>,
    /// The files that prevent a rollback, because another process has changed them.
    pub conflicts: Option<String>,
    /// The checkpoint that is being stored or loaded.
    pub transfer: Option<Transfer>,
    /// The largest of the program's processes.
    pub processes: Vec<ProcessStats>,
    /// Set if the program's threads may run on several stations.
    pub distribution: Option<DistributionStats>,
}

/// What an unmodified executable has gained from several stations since it was started or restored.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct DistributionStats {
    /// Number of stations that run threads now.
    pub stations: u16,
    /// The estimated speed, as a percentage of that on the first station alone.
    pub speed_percent: u32,
    /// The main cause, if there is no gain.
    pub bottleneck: Option<String>,
}

/// The progress of storing or loading a checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Transfer {
    /// Whether the checkpoint is being loaded.
    pub is_restore: bool,
    /// Number of bytes so far.
    pub bytes: u64,
    /// Estimated number of bytes in total.
    pub expected_bytes: u64,
}

/// One process of an unmodified executable.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct ProcessStats {
    /// The id that the program sees.
    pub pid: i32,
    /// The name of its executable, up to 15 bytes.
    pub name: String,
    /// CPU time since it was started or restored.
    pub cpu_ms: u64,
    /// Size of its resident memory.
    pub resident_bytes: u64,
}

/// The timing of a team's checkpoints. Times are in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct CheckpointTiming {
    /// The current time between two checkpoints.
    pub interval_ms: u64,
    /// The expected time from the next checkpoint's barrier until it has committed.
    pub cost_ms: u64,
    /// The run time that a failure would lose now.
    pub at_risk_ms: u64,
    /// The time until the next checkpoint is due.
    pub due_in_ms: u64,
    /// The time since the team was started or restored.
    pub elapsed_ms: u64,
    /// The part of that time in which a checkpoint was in progress. An unmodified executable counts
    /// only its pauses, and its waits for backups of files.
    pub spent_ms: u64,
    /// Number of checkpoints committed in that time. An executable also counts earlier ones.
    pub count: u64,
    /// Number of the latest on-demand checkpoint request that a committed checkpoint satisfies, or
    /// zero.
    pub served_request: u64,
}

/// An introspection query about the heap. Requires no session.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum Query {
    /// Requests the cache lines with the most transaction conflicts.
    Conflicts {
        /// Maximum number of cache lines to return.
        limit: u32,
        /// Whether to reset the conflict counters after reporting them.
        reset: bool,
    },
    /// Requests the latest commit to each page range and the stations that cache it. Limited to
    /// [`QUERY_RANGES_MAX`] ranges and [`QUERY_PAGES_MAX`] pages.
    Pages(Vec<PageRange>),
}

/// The reply to a [`Query`].
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum QueryResponse {
    /// The reply to [`Query::Conflicts`].
    Conflicts(Conflicts),
    /// The reply to [`Query::Pages`], with one entry per range.
    Pages(Vec<PageRangeInfo>),
    /// The query exceeded the size limits.
    TooLarge,
}

/// The cache lines with the most transaction conflicts.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Conflicts {
    /// Number of transactions rejected since counting began.
    pub rejected: u64,
    /// Milliseconds since counting began.
    pub since_ms: u64,
    /// The contended cache lines, in descending order of conflicts.
    pub cache_lines: Vec<CacheLineConflicts>,
}

/// Conflict statistics of one cache line.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct CacheLineConflicts {
    /// The page that contains the cache line.
    pub page: PageNumber,
    /// Index of the cache line within its page, 0 to 63.
    pub cache_line: u8,
    /// Upper bound on the number of transactions rejected because of this cache line.
    pub count: u64,
    /// Maximum amount by which `count` is too high. An entry that replaces another one in the
    /// full table of tracked cache lines inherits that entry's count.
    pub error: u64,
    /// The stations involved, at most [`CONFLICT_STATIONS_MAX`].
    pub stations: Vec<StationConflicts>,
    /// Whether more stations were involved than `stations` lists.
    pub has_more_stations: bool,
}

/// One station's share of the conflicts on a cache line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct StationConflicts {
    /// The station's id.
    pub station: u32,
    /// Number of the station's transactions that were rejected.
    pub rejected: u64,
    /// Number of times that the station's commits caused another transaction's rejection.
    pub caused: u64,
    /// The bytes of the cache line that the station modified or tried to modify, with bit `i` for
    /// byte `i`. Stores that left a byte unchanged are not included.
    pub bytes: u64,
}

/// The leader's metadata for a page range.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct PageRangeInfo {
    /// The latest commit that wrote to the range, or 0 if none did.
    pub version: u64,
    /// Number of pages in the range that at least one station caches.
    pub held_pages: u64,
    /// The incarnations that cache any page of the range, in ascending order.
    pub holders: Vec<Incarnation>,
}
