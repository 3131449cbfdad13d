//! What a station tells of itself, and questions about the heap that only the leader can answer:
//! for people who want to see what a running cluster does.

use serde::{Deserialize, Serialize};

use super::PageRange;
use crate::ids::{Incarnation, PageNumber};
use crate::latency_histogram::LatencyHistogram;

/// Most runs of pages that one question may name.
pub const QUERY_RANGES_MAX: usize = 4096;
/// Most pages that one question may name, all runs together.
pub const QUERY_PAGES_MAX: u64 = 1 << 20;
/// Most stations told apart of one line.
pub const CONFLICT_STATIONS_MAX: usize = 8;

/// What only a station knows of itself; all of it since its process joined. It is told once a second at
/// most, and nothing depends on it.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct StationStats {
    /// Transactions begun, each repetition among them.
    pub attempts: u64,
    /// Attempts that had to run again.
    pub restarts: u64,
    /// Transactions that changed the heap.
    pub commits: u64,
    /// Transactions that only read.
    pub reads: u64,
    /// Pages waited for.
    pub misses: u64,
    /// Times the connection was lost and made again.
    pub reconnects: u64,
    /// Microseconds spent waiting: for answers, for pages, between attempts.
    pub waited_us: u64,
    /// Pages in memory.
    pub cache_pages: u64,
    /// Their bytes.
    pub cache_bytes: u64,
    /// How long commits took, from the request to the answer.
    pub commit_latency: LatencyHistogram,
    /// How long missing pages took.
    pub miss_latency: LatencyHistogram,
    /// Problems of the team that the station belongs to.
    pub team: TeamHealth,
}

/// What a station reports about its team. The default value means that there is no problem.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct TeamHealth {
    /// What the team is waiting for. The text stays the same while the cause does, so that the
    /// leader can log each warning once.
    pub warning: Option<String>,
    /// Milliseconds since the team's last checkpoint if the next one is overdue, otherwise 0. Only
    /// rank 0 reports it.
    pub checkpoint_overdue_ms: u64,
}

/// A question about the heap; needs no session.
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum Query {
    /// Which lines transactions conflict about.
    Conflicts {
        /// So many of them at most, those with most conflicts first.
        limit: u32,
        /// Forget them once they are told.
        reset: bool,
    },
    /// Who holds these pages, and which commit wrote them last: at most [`QUERY_RANGES_MAX`] runs, and
    /// [`QUERY_PAGES_MAX`] pages.
    Pages(Vec<PageRange>),
}

/// The answer to a [`Query`].
#[derive(Debug, Clone, PartialEq, Hash, Serialize, Deserialize)]
pub enum QueryResponse {
    /// To [`Query::Conflicts`].
    Conflicts(Conflicts),
    /// To [`Query::Pages`]: one for each run.
    Pages(Vec<PageRangeInfo>),
    /// The question was too large.
    TooLarge,
}

/// The lines that transactions conflict about most.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Conflicts {
    /// Transactions refused since counting began.
    pub rejected: u64,
    /// Milliseconds since then.
    pub since_ms: u64,
    /// The lines, those with most conflicts first.
    pub cache_lines: Vec<CacheLineConflicts>,
}

/// Conflicts about one line.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct CacheLineConflicts {
    /// Its page.
    pub page: PageNumber,
    /// Which line of it, 0 to 63.
    pub cache_line: u8,
    /// How often a transaction was refused for it, at most.
    pub count: u64,
    /// How much of that may belong to other lines, which were forgotten for this one.
    pub error: u64,
    /// Who takes part; at most [`CONFLICT_STATIONS_MAX`].
    pub stations: Vec<StationConflicts>,
    /// Others took part, too.
    pub has_more_stations: bool,
}

/// What one station does with a contended line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct StationConflicts {
    /// The station's number.
    pub station: u32,
    /// How often it was refused.
    pub rejected: u64,
    /// How often its commit was what others were refused for.
    pub caused: u64,
    /// The bytes of the line that it wrote or wanted to write, bit `i` for byte `i`. Bytes that did not
    /// change are not among them.
    pub bytes: u64,
}

/// What the leader knows of a run of pages.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct PageRangeInfo {
    /// The newest commit that wrote any of them; 0 if none did.
    pub version: u64,
    /// Pages of it that somebody holds.
    pub held_pages: u64,
    /// The lives that hold any of them, ascending.
    pub holders: Vec<Incarnation>,
}
