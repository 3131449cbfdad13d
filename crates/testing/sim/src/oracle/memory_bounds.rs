//! Bounded memory: the leader's per-station state, its version store, and each station's cache and
//! queue stay within their configured limits, however slow any process is.
//!
//! Source: ARCHITECTURE.md, invariant 6.

use plurix_protocol::Time;
use plurix_protocol::leader::{self, Leader};
use plurix_protocol::station::{self, Station};
use plurix_wire::PAGE_BYTES;
use plurix_wire::message::Status;

use super::{Result, require};
use crate::plan::Plan;

const ORACLE: &str = "bounded memory";
/// Allowed bookkeeping overhead per heap page and per item in flight.
const SLACK_BYTES: u64 = 256;
/// Worst-case size of the merged changes of one page: the page header and every other byte, each
/// with its own offset and length.
const MERGED_BYTES_MAX: u64 = 8 + PAGE_BYTES as u64 / 2 * (4 + 1);

/// Checks the memory usage that the leader reports.
pub(crate) fn check_leader(leader: &Leader, plan: &Plan) -> Result<()> {
    let settings = &plan.leader;
    // The latest commit is always retained, even if it exceeds the limit: its new bytes, its old
    // bytes, and one version per page.
    let commit = 2 * plan.disk.commit_bytes_max + SLACK_BYTES;
    let limit = commit.max(settings.version_store_bytes_max as u64);
    let bytes = leader.version_store_bytes() as u64;
    require!(
        bytes <= limit,
        "the version store holds {bytes} bytes, but the limit is {limit}"
    );
    let count = leader.max_outcome_count();
    let limit = settings.outcomes_max;
    require!(
        count <= limit,
        "{count} commit outcomes are retained for a station, but the limit is {limit}"
    );
    check_backlogs(&leader.status(Time(0)), settings)
}

fn check_backlogs(status: &Status, settings: &leader::Settings) -> Result<()> {
    let pages = settings.heap_bytes / PAGE_BYTES as u64;
    // A single item may exceed a queue's limit: a commit, or a page with all of its versions.
    let largest_item =
        settings.version_store_bytes_max as u64 + (PAGE_BYTES as u64 + SLACK_BYTES) * 16;
    // A backlog holds pending deltas, or the cache lines that replaced them. The leader allows at
    // least `FROZEN_BYTES_MIN` for those cache lines, even if the backlog limit is lower.
    let limit = settings.backlog_bytes_max.max(leader::FROZEN_BYTES_MIN) as u64
        + settings.reply_bytes_max as u64
        + pages * SLACK_BYTES
        + largest_item;
    for station in &status.stations {
        let id = station.station;
        let bytes = station.backlog_bytes;
        let held = station.pages;
        require!(
            bytes <= limit,
            "{bytes} bytes are queued for station {id}, but the limit is {limit}"
        );
        require!(
            held <= pages,
            "station {id} holds {held} pages, but the heap has only {pages}"
        );
    }
    Ok(())
}

/// A station's cache usage at the start of a transaction.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CacheUsage {
    /// Pages in memory.
    pub(crate) present: usize,
    /// Number of pages that the station caches, or has received and not yet installed.
    pub(crate) pages: usize,
}

/// Checks that a station is within its cache limit when a transaction begins. Returns the cache
/// usage at that point.
pub(crate) fn check_cache_at_begin(
    station: &Station,
    present: usize,
    settings: &station::Settings,
) -> Result<CacheUsage> {
    let (held, limit) = (station.pages_held(), settings.cache_pages_max);
    require!(
        held <= limit,
        "a station begins a transaction with {held} pages, but the limit is {limit}"
    );
    let pages = held + station.pages_queued();
    Ok(CacheUsage { present, pages })
}

/// Checks the cache of a station that has `present` pages in memory. Only pages fetched for the
/// current transaction and some prefetched pages may exceed the limit.
pub(crate) fn check_cache(
    station: &Station,
    present: usize,
    at_begin: CacheUsage,
    settings: &station::Settings,
) -> Result<()> {
    let pages = station.pages_held() + station.pages_queued();
    let fetched = present.saturating_sub(at_begin.present);
    let base = settings.cache_pages_max.max(at_begin.pages);
    let limit = base.saturating_add(fetched + 2 * settings.read_ahead as usize + 1);
    require!(
        pages <= limit,
        "a station has {pages} pages ({fetched} fetched by its transaction), but the limit is \
         {limit}"
    );
    Ok(())
}

/// Checks the update queue of a station whose cache has peaked at `pages` pages.
///
/// Updates are merged when they exceed the limit, but the latest bytes of each page must remain. A
/// fetched page also brings its recent versions, and a group of updates from the leader is queued
/// as a whole.
pub(crate) fn check_station(
    station: &Station,
    pages: usize,
    settings: &station::Settings,
    leader: &leader::Settings,
) -> Result<()> {
    let heap = leader.heap_bytes / PAGE_BYTES as u64;
    let pages = pages as u64;
    require!(
        pages <= 2 * heap,
        "a station has {pages} pages, but the heap has only {heap}"
    );
    let dirty = station.dirty_pages();
    let limit = station.dirty_pages_max();
    require!(
        dirty <= limit,
        "a station retains {dirty} dirty pages, but the limit is {limit}"
    );
    let version_store = leader.version_store_bytes_max as u64;
    let whole = pages * MERGED_BYTES_MAX + version_store;
    let merged = (2 * whole).max(settings.queue_bytes_max as u64);
    let group = leader.backlog_bytes_max as u64 + whole;
    let bytes = station.queued_bytes() as u64;
    let limit = merged + group;
    require!(
        bytes <= limit,
        "a station with {pages} pages queues {bytes} bytes, but the limit is {limit}"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::assert_violation;
    use super::*;
    use plurix_wire::Durability;
    use plurix_wire::message::StationStatus;

    fn status(pages: u64, backlog_bytes: u64) -> Status {
        Status {
            stations: vec![StationStatus {
                pages,
                backlog_bytes,
                ..StationStatus::default()
            }],
            ..Status::default()
        }
    }

    #[test]
    fn detects_exceeded_limits() {
        let settings = leader::Settings::new(4 * PAGE_BYTES as u64, Durability::Memory);
        let check = |pages, backlog_bytes| check_backlogs(&status(pages, backlog_bytes), &settings);
        assert_eq!(check(4, 0), Ok(()));
        assert_violation(check(5, 0), "holds 5 pages");
        assert_violation(check(4, u64::MAX), "bytes are queued");
    }
}
