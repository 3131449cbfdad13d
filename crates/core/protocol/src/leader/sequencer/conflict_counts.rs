//! Conflict statistics per cache line. They are diagnostic only, and the protocol does not depend
//! on them.
//!
//! Cache lines are counted with the Space-Saving algorithm (Metwally, Agrawal, El Abbadi 2005),
//! which never misses one of the most contended cache lines and reports an error bound with each
//! count. For each tracked cache line, the statistics record the stations that lost a conflict and
//! the stations whose recent commits caused it. The bytes that each station writes distinguish a
//! true conflict from false sharing.
//!
//! A successful commit costs one extra store. All other work happens only on a conflict.

use plurix_wire::message::PageCacheLines;
use plurix_wire::message::introspection::{
    CONFLICT_STATIONS_MAX, CacheLineConflicts, Conflicts, StationConflicts,
};
use plurix_wire::{
    CACHE_LINE_BYTES, CacheLineNumber, CommitNumber, PageNumber, Section, StationId, WriteSet,
};
use rustc_hash::FxHashMap;

use crate::Time;
use crate::leader::context::Context;

/// Maximum number of cache lines tracked at a time.
const TRACKED_LINES_MAX: usize = 256;
/// Maximum number of cache lines counted for one rejected commit.
const LINES_PER_CONFLICT_MAX: usize = 8;
/// Number of recent commits whose station is recorded. A power of two.
const WRITER_RING_LEN: usize = 1024;

/// Conflict counts since the last reset.
#[derive(Debug, Clone)]
pub(crate) struct ConflictCounts {
    lines: Vec<CacheLineConflicts>,
    index: FxHashMap<CacheLineNumber, usize>,
    rejected: u64,
    since: Time,
    writers: Box<[(CommitNumber, StationId); WRITER_RING_LEN]>,
}

impl Default for ConflictCounts {
    fn default() -> Self {
        Self {
            lines: Vec::new(),
            index: FxHashMap::default(),
            rejected: 0,
            since: Time(0),
            writers: Box::new([(CommitNumber(0), StationId(0)); WRITER_RING_LEN]),
        }
    }
}

impl ConflictCounts {
    /// Records that `station` made commit `number`.
    #[inline]
    pub(super) fn record_commit(&mut self, number: CommitNumber, station: StationId) {
        self.writers[number.0 as usize % WRITER_RING_LEN] = (number, station);
    }

    fn writer(&self, number: CommitNumber) -> Option<StationId> {
        let (known, station) = self.writers[number.0 as usize % WRITER_RING_LEN];
        (known == number && number > CommitNumber(0)).then_some(station)
    }

    /// Counts a conflict on a cache line. If the table is full, the entry with the lowest count is
    /// replaced.
    fn count(&mut self, page: PageNumber, line: usize) -> &mut CacheLineConflicts {
        let number = CacheLineNumber::new(page, line as u32);
        let at = self.index.get(&number).copied();
        let at = at.unwrap_or_else(|| {
            let at = self.allocate();
            self.index.insert(number, at);
            at
        });
        let counted = &mut self.lines[at];
        (counted.page, counted.cache_line) = (page, line as u8);
        counted.count += 1;
        counted
    }

    /// Returns the index of an entry for a new cache line. An entry that is reused keeps its count.
    fn allocate(&mut self) -> usize {
        if self.lines.len() < TRACKED_LINES_MAX {
            self.lines.push(CacheLineConflicts::default());
            return self.lines.len() - 1;
        }
        let least = (0..TRACKED_LINES_MAX).min_by_key(|&at| self.lines[at].count);
        let at = least.expect("the table is full, so it is not empty");
        let evicted = std::mem::take(&mut self.lines[at]);
        (self.lines[at].count, self.lines[at].error) = (evicted.count, evicted.count);
        let number = CacheLineNumber::new(evicted.page, evicted.cache_line.into());
        self.index.remove(&number);
        at
    }

    /// Returns up to `limit` of the most contended cache lines.
    pub(crate) fn report(&self, now: Time, limit: usize) -> Conflicts {
        let mut lines = self.lines.clone();
        lines.sort_unstable_by_key(|line| (u64::MAX - line.count, line.page, line.cache_line));
        lines.truncate(limit);
        Conflicts {
            rejected: self.rejected,
            since_ms: now.since(self.since).as_millis(),
            cache_lines: lines,
        }
    }

    pub(crate) fn reset(&mut self, now: Time) {
        self.lines.clear();
        self.index.clear();
        self.rejected = 0;
        self.since = now;
    }

    /// Records that a transaction of station `rejected` with the write set `attempted` was rejected
    /// because of a conflict on `lines`.
    pub(super) fn record_conflict(
        &mut self,
        rejected: StationId,
        lines: PageCacheLines,
        attempted: &WriteSet,
        cx: &Context,
    ) {
        let (page, lines) = (lines.page, lines.cache_lines);
        let mut sections = attempted.sections();
        let attempted = sections.find(|section| section.page() == page);
        self.rejected += 1;
        for line in lines.indices().take(LINES_PER_CONFLICT_MAX) {
            let last = cx.pages.last_writer(page, line);
            let written = cx.versions.section(last, page);
            let written = written.map_or(0, |section| bytes_in(&section, line));
            let writer = self.writer(last);
            let counted = self.count(page, line);
            let attempted = attempted.map_or(0, |section| bytes_in(&section, line));
            if let Some(loser) = record_access(counted, rejected, attempted) {
                loser.rejected += 1;
            }
            if let Some(writer) = writer.and_then(|it| record_access(counted, it, written)) {
                writer.caused += 1;
            }
        }
    }
}

/// Records the bytes that a station wrote or tried to write in a contended cache line. Returns the
/// station's counts, or `None` if too many stations are tracked already.
fn record_access(
    line: &mut CacheLineConflicts,
    station: StationId,
    bytes: u64,
) -> Option<&mut StationConflicts> {
    let known = line.stations.iter().position(|it| it.station == station.0);
    let at = known.unwrap_or(line.stations.len());
    if at == CONFLICT_STATIONS_MAX {
        line.has_more_stations = true;
        return None;
    }
    if known.is_none() {
        line.stations.push(StationConflicts::default());
    }
    let counts = &mut line.stations[at];
    (counts.station, counts.bytes) = (station.0, counts.bytes | bytes);
    Some(counts)
}

/// Returns a mask of the bytes that `section` modifies in a cache line, with bit `i` for byte `i`.
fn bytes_in(section: &Section<'_>, line: usize) -> u64 {
    let (begin, end) = (line * CACHE_LINE_BYTES, (line + 1) * CACHE_LINE_BYTES);
    section.extents().fold(0, |mask, extent| {
        let first = usize::from(extent.offset).max(begin);
        let last = (usize::from(extent.offset) + extent.bytes.len()).min(end);
        if first >= last {
            return mask;
        }
        mask | (u64::MAX >> (CACHE_LINE_BYTES - (last - first))) << (first - begin)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_wire::WriteSetBuilder;

    #[test]
    fn hottest_cache_line_survives_many_rare_conflicts() {
        let mut counts = ConflictCounts::default();
        for round in 0..4000u32 {
            counts.count(PageNumber(7), 3);
            counts.count(PageNumber(1000 + round), (round % 64) as usize);
        }
        assert_eq!(counts.lines.len(), TRACKED_LINES_MAX);
        assert_eq!(counts.index.len(), TRACKED_LINES_MAX);
        let report = counts.report(Time(0), 2).cache_lines;
        let [hottest, rare] = &report[..] else {
            panic!("expected two cache lines: {report:?}");
        };
        assert_eq!((hottest.page, hottest.cache_line), (PageNumber(7), 3));
        assert_eq!((hottest.count, hottest.error), (4000, 0));
        assert!(rare.count - rare.error < 64, "{rare:?}");
        counts.reset(Time(5));
        assert_eq!(counts.report(Time(5), 9), Conflicts::default());
    }

    #[test]
    fn byte_mask_is_limited_to_one_cache_line() {
        let mut builder = WriteSetBuilder::new();
        builder.push(PageNumber(1), 60, &[1; 8]);
        builder.push(PageNumber(1), 128, &[1; 64]);
        let writes = builder.finish();
        let section = writes.sections().next().unwrap();
        let bytes = |line| bytes_in(&section, line);
        assert_eq!((bytes(0), bytes(1)), (0xf << 60, 0xf));
        assert_eq!((bytes(2), bytes(3)), (u64::MAX, 0));
    }

    #[test]
    fn stations_beyond_the_limit_are_reported_as_others() {
        let mut line = CacheLineConflicts::default();
        for station in 0..20 {
            let counts = record_access(&mut line, StationId(station), 1 << station);
            assert_eq!(counts.is_some(), station < CONFLICT_STATIONS_MAX as u32);
            record_access(&mut line, StationId(0), 2).unwrap().caused += 1;
        }
        assert_eq!(line.stations.len(), CONFLICT_STATIONS_MAX);
        assert!(line.has_more_stations);
        let first = line.stations[0];
        assert_eq!((first.caused, first.bytes), (20, 3));
    }
}
