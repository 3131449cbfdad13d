//! Flushes local writes to weak pages. Dirty copies are compared with their twins, the diffs are
//! sent to the homes, and write notices are recorded for the stations that must invalidate their
//! copies.

use plurix_wire::diff::DiffsBuilder;
use plurix_wire::message::peer::{DiffBatch, DiffCount, WeakMessage};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank};
use rustc_hash::FxHashSet;

use super::state::{Entry, State};
use super::{Access, Error, View, Weak};
use crate::team::ensure;

/// Tracks unflushed pages, pending write notices, and the diffs in flight.
#[derive(Debug, Clone, Default)]
pub(super) struct FlushState {
    /// Pages that the program may have written since they were last flushed.
    pub(super) unflushed: Vec<PageNumber>,
    /// Flushed pages that no release has included yet.
    write_notices: Vec<PageNumber>,
    /// Remote-homed pages of which this station was the sole writer in the last interval in which
    /// they were written. That need not be the previous interval, because some programs alternate
    /// between two arrays.
    pub(super) sole_writer: FxHashSet<PageNumber>,
    /// Number of diff messages sent to each rank.
    pub(super) sent: Vec<u64>,
    /// Number of diff messages that each rank has acknowledged.
    applied: Vec<u64>,
    /// Number of diff messages received from each rank.
    received: Vec<u64>,
}

/// The access that written home pages have after a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HomeAccess {
    /// The pages stay writable, because a barrier is going to invalidate all copies.
    Writable,
    /// The pages are write-protected, so that the next store is detected.
    ReadOnly,
}

impl FlushState {
    pub(super) fn new(size: u16) -> Self {
        let zeros = vec![0; usize::from(size)];
        Self {
            sent: zeros.clone(),
            applied: zeros.clone(),
            received: zeros,
            ..Self::default()
        }
    }

    /// Counts a diff message from `from`, and returns the total so far.
    pub(super) fn on_diffs_received(&mut self, from: Rank) -> u64 {
        let count = &mut self.received[usize::from(from.0)];
        *count += 1;
        *count
    }

    /// Records that `from` has applied `count` diff messages in total.
    pub(super) fn on_diffs_acked(&mut self, from: Rank, count: u64) -> Result<(), Error> {
        let at = usize::from(from.0);
        let is_in_range = self.applied[at] < count && count <= self.sent[at];
        ensure(is_in_range, from, "diff acknowledgment out of range")?;
        self.applied[at] = count;
        Ok(())
    }

    /// Returns the counts of station `from` for the homes that may still lack some of its diffs.
    pub(super) fn unacknowledged(&self, from: Rank) -> Vec<DiffCount> {
        let homes = (0..).map(Rank).zip(self.sent.iter().zip(&self.applied));
        let pending = homes.filter(|(_, (sent, applied))| sent > applied);
        Vec::from_iter(pending.map(|(to, (&count, _))| DiffCount { from, to, count }))
    }

    /// Returns whether the `expected` diff messages for station `own` have arrived.
    pub(super) fn has_received(&self, own: Rank, expected: &[DiffCount]) -> bool {
        let mut expected = expected.iter().filter(|it| it.to == own);
        expected.all(|it| self.received[usize::from(it.from.0)] >= it.count)
    }

    /// Returns whether all diffs sent have been acknowledged.
    pub(super) fn is_applied(&self) -> bool {
        self.sent == self.applied
    }

    /// Returns the pages flushed since the previous call, in ascending order.
    pub(super) fn take_write_notices(&mut self) -> Vec<PageNumber> {
        let mut notices = std::mem::take(&mut self.write_notices);
        notices.sort_unstable();
        notices.dedup();
        if mutant::triggers(Mutant::DropWriteNotice) {
            notices.pop();
        }
        notices
    }
}

impl<V: View> Weak<'_, V> {
    /// Flushes the written pages for which `is_selected` returns true.
    pub(super) fn flush(&mut self, access: HomeAccess, is_selected: impl Fn(PageNumber) -> bool) {
        let mut pages = std::mem::take(&mut self.pages.flush.unflushed);
        pages.sort_unstable();
        pages.dedup();
        let (mut copies, mut home_pages) = (Vec::new(), Vec::new());
        for page in pages {
            match self.pages.regions.get(page).map(|entry| entry.state) {
                Some(State::Dirty | State::Written) if !is_selected(page) => {
                    self.pages.flush.unflushed.push(page)
                }
                Some(State::Dirty) => copies.push(page),
                Some(State::Written) => home_pages.push(page),
                _ => {}
            }
        }
        self.send_diffs(&copies);
        if access == HomeAccess::ReadOnly {
            let pages = home_pages.iter().copied();
            self.pages.regions.set_all(pages.clone(), State::Shared);
            self.context.view.set_access_each(pages, Access::Read);
        }
        self.pages.flush.write_notices.extend(home_pages);
    }

    /// Sends the diffs of dirty copies to their homes, which makes the copies clean.
    fn send_diffs(&mut self, pages: &[PageNumber]) {
        let view = &mut self.context.view;
        view.set_access_each(pages.iter().copied(), Access::Read);
        let mut builders: Vec<DiffsBuilder> = Vec::new();
        builders.resize_with(usize::from(self.context.size), DiffsBuilder::new);
        for &page in pages {
            let home = self.pages.regions.get(page).and_then(Entry::home);
            let home = home.expect("a cached page has a known home");
            let builder = &mut builders[usize::from(home.0)];
            let has_changed = self.context.view.take_diff(page, builder);
            // If a fault unprotects only one page, a dirty page was certainly written, even if its
            // diff is empty. Issue a write notice anyway, so that the page's home can migrate to a
            // station that writes it repeatedly.
            if has_changed || self.pages.regions.block(page).count == 1 {
                self.pages.flush.write_notices.push(page);
            }
            self.pages.regions.set(page, State::Clean);
            if builder.encoded_bytes() >= self.context.settings.diff_batch_bytes {
                let full = std::mem::take(builder);
                self.send_to(home, full);
            }
        }
        for (rank, builder) in (0..).map(Rank).zip(builders) {
            self.send_to(rank, builder);
        }
    }

    fn send_to(&mut self, home: Rank, mut builder: DiffsBuilder) {
        if builder.encoded_bytes() > 0 {
            self.pages.flush.sent[usize::from(home.0)] += 1;
            let diffs = DiffBatch {
                interval: self.context.interval,
                diffs: builder.finish(),
            };
            self.context.send(home, WeakMessage::Diffs(diffs));
        }
    }
}
