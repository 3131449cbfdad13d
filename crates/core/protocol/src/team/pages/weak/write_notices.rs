//! Write notices for weak pages. The coordinator combines them at a barrier, and a station that
//! receives them invalidates its stale copies.
//!
//! At a barrier, a write notice invalidates every copy of the page, except that of its sole writer,
//! if it has one. A home can therefore compute the new copyset from the barrier release alone,
//! without acknowledgments. Each station invalidates its copies before its workers continue, and a
//! later fetch carries its interval.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{WeakArrival, WeakRelease, WriteNotice};
use plurix_wire::{PageNumber, Rank};
use rustc_hash::FxHashSet;

use super::home_migration::home_migrations;
use super::state::{Entry, State};
use super::twin_diff::HomeAccess;
use super::{Access, View, Weak};
use crate::team::pages::group_by_value;

/// Combines the barrier arrivals of all stations, and returns the release data.
pub(in crate::team) fn combine_arrivals<'a>(
    arrivals: impl Iterator<Item = &'a WeakArrival> + Clone,
) -> WeakRelease {
    let written = merge(by_rank(arrivals.clone(), |arrival| &arrival.write_notices));
    let requests = by_rank(arrivals.clone(), |arrival| &arrival.migration_requests);
    WeakRelease {
        migrations: home_migrations(&written, requests),
        write_notices: written,
        diffs: arrivals.flat_map(|it| &it.diffs).copied().collect(),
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
    // The writers of a page are sorted, so it has a sole writer if the first equals the last.
    let sole_writer = |writers: &[(PageNumber, Rank)]| {
        let (page, rank) = writers[0];
        (page, (writers[writers.len() - 1].1 == rank).then_some(rank))
    };
    let writers = pages.chunk_by(|one, other| one.0 == other.0);
    let pages: Vec<_> = writers.map(sole_writer).collect();
    let notice = |(range, &sole_writer)| WriteNotice { range, sole_writer };
    group_by_value(&pages).map(notice).collect()
}

impl<V: View> Weak<'_, V> {
    /// Invalidates the copies that the write notices of a barrier have made stale.
    pub(super) fn apply_barrier_notices(&mut self, written: &[WriteNotice]) {
        let mut invalidated = Vec::new();
        let sole_writer = &mut self.pages.flush.sole_writer;
        for notice in written {
            let (range, sole) = (notice.range, notice.sole_writer);
            let is_own_write = sole == Some(self.context.rank);
            if !is_own_write {
                self.context.statistics.count_invalidations(range);
            }
            for page in range.pages() {
                sole_writer.remove(&page);
                let Some(entry) = self.pages.regions.get_mut(page) else {
                    continue;
                };
                match entry.state {
                    state if state.is_home() => {
                        let other = sole.filter(|_| !is_own_write);
                        let is_copied = self.pages.copysets.retain_only(page, other);
                        if entry.state == State::Written && !is_copied {
                            entry.state = State::Exclusive;
                        }
                    }
                    State::Clean if is_own_write => {
                        sole_writer.insert(page);
                    }
                    State::Clean => {
                        entry.state = State::Invalid;
                        invalidated.push(page);
                    }
                    _ => {}
                }
            }
        }
        let next = self.context.interval.next();
        for page in &invalidated {
            self.pages.pushes.on_invalidated(*page, next);
        }
        let is_invalid = |entry: Entry| entry.state == State::Invalid;
        let (regions, settings) = (&self.pages.regions, &self.context.settings);
        for range in regions.coalesce(invalidated, settings, is_invalid) {
            self.context.view.set_access(range, Access::None);
        }
    }

    /// Invalidates the local copies of the ascending ranges in `written`. Local writes to them are
    /// flushed first.
    pub(super) fn invalidate(&mut self, written: &[PageRange]) {
        let pages = || written.iter().flat_map(|range| range.pages());
        let is_dirty = |page: &PageNumber| self.pages.regions.has_state(*page, State::Dirty);
        let unflushed: FxHashSet<PageNumber> = pages().filter(is_dirty).collect();
        if !unflushed.is_empty() {
            self.flush(HomeAccess::Writable, |page| unflushed.contains(&page));
        }
        let mut invalidated = Vec::new();
        for page in pages() {
            if self.pages.regions.has_state(page, State::Clean) {
                invalidated.push(page);
                self.pages.regions.set(page, State::Invalid);
            } else if self.pages.regions.has_state(page, State::Requested) {
                self.pages.regions.set(page, State::RequestedStale);
            }
        }
        self.context.view.set_access_each(invalidated, Access::None);
    }
}
