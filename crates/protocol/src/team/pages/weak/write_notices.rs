//! What the coordinator of a team knows of who has written to weak pages, and whom it has told.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Home, WeakArrival, WeakRelease, WriteNotice};
use plurix_wire::{PageNumber, Rank};

use super::state;

/// See the module's text.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct WriteNotices {
    /// What was written since the last barrier, as far as was told by who handed back a lock or raised a
    /// flag, and so is at its homes.
    log: Vec<(Rank, PageRange)>,
    /// How much of it each rank knows.
    delivered: Vec<usize>,
}

impl WriteNotices {
    pub(in crate::team) fn new(size: u16) -> Self {
        Self {
            log: Vec::new(),
            delivered: vec![0; usize::from(size)],
        }
    }

    /// A station has written these pages, and they are at their homes.
    pub(in crate::team) fn record(&mut self, from: Rank, written: &[PageRange]) {
        self.log.extend(written.iter().map(|range| (from, *range)));
    }

    /// What others have written since `to` was last told.
    pub(in crate::team) fn take_new(&mut self, to: Rank) -> Vec<PageRange> {
        let delivered = std::mem::replace(&mut self.delivered[usize::from(to.0)], self.log.len());
        let others = self.log[delivered..].iter().filter(|(rank, _)| *rank != to);
        let mut pages: Vec<PageNumber> = others.flat_map(|(_, range)| range.pages()).collect();
        pages.sort_unstable();
        pages.dedup();
        PageRange::coalesce(pages)
    }

    /// All have come to a barrier with these; returns what each is told when it opens.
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

/// Some of the runs that each station came with.
fn by_rank<'a>(
    arrivals: impl Iterator<Item = &'a WeakArrival>,
    ranges: fn(&WeakArrival) -> &[PageRange],
) -> impl Iterator<Item = (Rank, PageRange)> {
    let ranks = (0..).map(Rank).zip(arrivals);
    ranks.flat_map(move |(rank, arrival)| ranges(arrival).iter().map(move |range| (rank, *range)))
}

/// Who wrote which pages, ascending; those of several writers have no sole one.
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

/// The pages that their sole writer wants to keep.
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
