//! Per-region protocol counters of a station.

use std::time::Duration;

use plurix_memory::Access;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{SequentialMessage, ToPeer, WeakMessage};
use plurix_wire::{PageNumber, WriteSet};

use crate::plain;
use crate::team::Counts;

/// Protocol counters of one station for one region, since the station's workers started. The type
/// occupies one cache line.
#[plain]
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize)]
#[repr(C, align(64))]
#[non_exhaustive]
pub struct RegionCounts {
    /// Read faults: loads that waited for a page or for read access.
    pub loads: u64,
    /// Write faults: stores that waited for a page or for write access.
    pub stores: u64,
    /// Time that workers waited in faults, in nanoseconds.
    pub waited_ns: u64,
    /// Page requests sent.
    pub fetches: u64,
    /// Pages invalidated because another station wrote them or requested write access.
    pub invalidations: u64,
    /// Diff messages and commits sent.
    pub diffs: u64,
    /// Bytes of pages and diffs sent.
    pub bytes: u64,
    #[serde(skip)]
    unused: u64,
}

impl RegionCounts {
    pub(crate) fn merge(self, other: &Self) -> Self {
        Self {
            loads: self.loads + other.loads,
            stores: self.stores + other.stores,
            waited_ns: self.waited_ns + other.waited_ns,
            fetches: self.fetches + other.fetches,
            invalidations: self.invalidations + other.invalidations,
            diffs: self.diffs + other.diffs,
            bytes: self.bytes + other.bytes,
            unused: 0,
        }
    }
}

/// The counters of all regions, in order of allocation.
#[derive(Debug, Default)]
pub(crate) struct RegionTable(Vec<(PageRange, RegionCounts)>);

impl RegionTable {
    /// Adds a region, unless it is already present.
    pub(crate) fn add(&mut self, range: PageRange) {
        if self.counts_for(range.first).is_none() {
            self.0.push((range, RegionCounts::default()));
        }
    }

    pub(crate) fn set_counts(&mut self, totals: Vec<RegionCounts>) {
        for ((_, counts), total) in self.0.iter_mut().zip(totals) {
            *counts = total;
        }
    }

    /// Returns the counters of the region that contains `page`. A linear search suffices, because
    /// regions are few.
    fn counts_for(&mut self, page: PageNumber) -> Option<&mut RegionCounts> {
        let region = self.0.iter_mut().find(|(range, _)| range.contains(page));
        region.map(|(_, counts)| counts)
    }

    pub(crate) fn record_fault(&mut self, page: PageNumber, access: Access) {
        if let Some(counts) = self.counts_for(page) {
            match access {
                Access::Write => counts.stores += 1,
                _ => counts.loads += 1,
            }
        }
    }

    pub(crate) fn record_wait(&mut self, page: PageNumber, ns: u64) {
        if let Some(counts) = self.counts_for(page) {
            counts.waited_ns += ns;
        }
    }

    /// Returns the total time that workers have waited for pages.
    pub(crate) fn waited(&self) -> Duration {
        Duration::from_nanos(self.0.iter().map(|(_, counts)| counts.waited_ns).sum())
    }

    /// Records a transaction's cache miss on `page`, which took `time`.
    pub(crate) fn record_load(&mut self, page: PageNumber, time: Duration) {
        if let Some(counts) = self.counts_for(page) {
            counts.loads += 1;
            counts.waited_ns += time.as_nanos() as u64;
            counts.fetches += 1;
        }
    }

    /// Records the write set of a transaction that is about to commit.
    pub(crate) fn record_commit(&mut self, writes: &WriteSet) {
        let sizes = Vec::from_iter(writes.sections().map(|it| (it.page(), it.encoded().len())));
        for (range, counts) in &mut self.0 {
            let sizes = sizes.iter().filter(|it| range.contains(it.0));
            let bytes: u64 = sizes.map(|it| it.1 as u64).sum();
            counts.bytes += bytes;
            counts.diffs += u64::from(bytes > 0);
        }
    }

    /// Counts an outgoing message, both for the region that it concerns and in the station's
    /// `total`.
    pub(crate) fn record_send(&mut self, message: &ToPeer, total: &mut Counts) {
        use SequentialMessage::{Grant, Push, ReadCopies, Request};
        total.messages += 1;
        let (page, fetches, diffs, bytes) = match message {
            ToPeer::Weak(WeakMessage::Fetch { range, .. }) => (Some(range.first), 1, 0, 0),
            ToPeer::Sequential(Request(request)) => (Some(request.range.first), 1, 0, 0),
            ToPeer::Weak(WeakMessage::Pages { pages, .. })
            | ToPeer::Sequential(ReadCopies(pages) | Push(pages)) => {
                (Some(pages.range.first), 0, 0, pages.bytes.len())
            }
            ToPeer::Sequential(Grant(grant)) => {
                (Some(grant.pages.range.first), 0, 0, grant.pages.bytes.len())
            }
            ToPeer::Weak(WeakMessage::Diffs(changes)) => {
                let page = changes.diffs.pages().next().map(|first| first.page());
                (page, 0, 1, changes.diffs.as_bytes().len())
            }
            _ => return,
        };
        total.fetches += fetches;
        total.diffs += diffs;
        total.bytes += bytes as u64;
        if let Some(counts) = page.and_then(|page| self.counts_for(page)) {
            counts.fetches += fetches;
            counts.diffs += diffs;
            counts.bytes += bytes as u64;
        }
    }

    /// Returns the counters of all regions, including the protocol's current `write_notices`
    /// counts.
    pub(crate) fn counts(&self, write_notices: &[(PageRange, u64)]) -> Vec<RegionCounts> {
        let with_notices = |&(range, mut counts): &(PageRange, RegionCounts)| {
            let notices = write_notices.iter().find(|(region, _)| *region == range);
            counts.invalidations += notices.map_or(0, |(_, pages)| *pages);
            counts
        };
        self.0.iter().map(with_notices).collect()
    }
}
