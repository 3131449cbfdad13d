//! The coordinator's log of write notices for weak pages.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Home, WeakArrival, WeakRelease, WriteNotice};
use plurix_wire::{PageNumber, Rank};

use super::state;

/// The write notices of the current interval, and how many of them each station has received.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct WriteNotices {
    /// Write notices that arrived with returned locks and flag updates since the last barrier.
    /// Their diffs have been applied at the homes.
    log: Vec<(Rank, PageRange)>,
    /// For each rank, the length of the prefix of `log` that it has received.
    delivered: Vec<usize>,
}

impl WriteNotices {
    pub(in crate::team) fn new(size: u16) -> Self {
        Self {
            log: Vec::new(),
            delivered: vec![0; usize::from(size)],
        }
    }

    /// Records that `from` wrote these pages and that their homes are up to date.
    pub(in crate::team) fn record(&mut self, from: Rank, written: &[PageRange]) {
        self.log.extend(written.iter().map(|range| (from, *range)));
    }

    /// Returns the pages that other stations have written since the previous call for `to`.
    pub(in crate::team) fn take_new(&mut self, to: Rank) -> Vec<PageRange> {
        let delivered = std::mem::replace(&mut self.delivered[usize::from(to.0)], self.log.len());
        let others = self.log[delivered..].iter().filter(|(rank, _)| *rank != to);
        let mut pages: Vec<PageNumber> = others.flat_map(|(_, range)| range.pages()).collect();
        pages.sort_unstable();
        pages.dedup();
        PageRange::coalesce(pages)
    }

    /// Combines the barrier arrivals of all stations, and returns the release data for each rank.
    pub(in crate::team) fn release<'a>(
        &mut self,
        arrivals: impl Iterator<Item = &'a WeakArrival> + Clone,
    ) -> impl Iterator<Item = WeakRelease> {
        let at_arrival = by_rank(arrivals.clone(), |arrival| &arrival.write_notices);
        let written = merge(self.log.drain(..).chain(at_arrival));
        let moved = home_migrations(
            &written,
            by_rank(arrivals.clone(), |arrival| &arrival.migration_requests),
        );
        self.delivered.fill(0);
        (0..self.delivered.len()).map(move |to| {
            let sent = |arrival: &WeakArrival| arrival.diffs_sent.get(to).copied().unwrap_or(0);
            WeakRelease {
                write_notices: written.clone(),
                migrations: moved.clone(),
                diffs_expected: arrivals.clone().map(sent).collect(),
            }
        })
    }
}

/// Pairs the ranges that `ranges` selects from each arrival with the rank of that arrival.
fn by_rank<'a>(
    arrivals: impl Iterator<Item = &'a WeakArrival>,
    ranges: fn(&WeakArrival) -> &[PageRange],
) -> impl Iterator<Item = (Rank, PageRange)> {
    let ranks = (0..).map(Rank).zip(arrivals);
    ranks.flat_map(move |(rank, arrival)| ranges(arrival).iter().map(move |range| (rank, *range)))
}

/// Merges write notices into ascending ranges. A page with several writers has no sole writer.
fn merge(written: impl Iterator<Item = (Rank, PageRange)>) -> Vec<WriteNotice> {
    let mut pages: Vec<(PageNumber, Rank)> = written
        .flat_map(|(rank, range)| range.pages().map(move |page| (page, rank)))
        .collect();
    pages.sort_unstable();
    let mut merged: Vec<WriteNotice> = Vec::new();
    for writers in pages.chunk_by(|one, other| one.0 == other.0) {
        let (page, rank) = writers[0];
        let is_sole_writer = writers.iter().all(|writer| writer.1 == rank);
        let sole = is_sole_writer.then_some(rank);
        match merged.last_mut() {
            Some(last)
                if last.sole_writer == sole && last.range.first.0 + last.range.count == page.0 =>
            {
                last.range.count += 1;
            }
            _ => merged.push(WriteNotice {
                range: page.into(),
                sole_writer: sole,
            }),
        }
    }
    merged
}

/// Returns the pages whose sole writer asked to become their home.
fn home_migrations(
    written: &[WriteNotice],
    wanted: impl Iterator<Item = (Rank, PageRange)>,
) -> Vec<Home> {
    let is_sole = |(page, rank): &(PageNumber, Rank)| {
        let after = written.partition_point(|written| written.range.first <= *page);
        let writer = after.checked_sub(1).map(|at| written[at]);
        writer.is_some_and(|writer| {
            page.0 - writer.range.first.0 < writer.range.count && writer.sole_writer == Some(*rank)
        })
    };
    let pages = wanted.flat_map(|(rank, range)| range.pages().map(move |page| (page, rank)));
    let mut moved: Vec<(PageNumber, Rank)> = pages.filter(is_sole).collect();
    moved.sort_unstable();
    state::compact_homes(moved)
}
