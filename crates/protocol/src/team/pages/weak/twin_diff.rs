//! What this station has stored and others may have copies of: found by comparison with twins, sent to
//! the homes, and named to whoever must drop a copy.

use plurix_wire::diff::DiffsBuilder;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{DiffBatch, WeakMessage};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank};
use rustc_hash::FxHashSet;

use super::state::{Entry, State};
use super::{Access, Error, View, Weak};

/// See the module's text.
#[derive(Debug, Clone, Default)]
pub(super) struct FlushState {
    /// Pages that the program may have stored to since they were last published.
    unflushed: Vec<PageNumber>,
    /// Pages that were published since the coordinator was last told.
    write_notices: Vec<PageNumber>,
    /// Pages kept elsewhere that this station alone wrote in the last interval in which anybody did: programs that write
    /// to two arrays in turns come back to each of them in every other one.
    pub(super) sole_writer: FxHashSet<PageNumber>,
    /// How many [`Changes`] were sent to each rank,
    pub(super) sent: Vec<u64>,
    /// are known to have been applied there,
    applied: Vec<u64>,
    /// and came from each.
    received: Vec<u64>,
}

/// What becomes of pages that are kept here and that the program has stored to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HomeAccess {
    /// The program may go on storing: a barrier drops all copies.
    Writable,
    /// Its next store is to be noted again.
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

    /// The program may store to this page from now on.
    pub(super) fn mark_unflushed(&mut self, page: PageNumber) {
        self.unflushed.push(page);
    }

    /// Changes have come from `from`; returns how many so far.
    pub(super) fn on_diffs_received(&mut self, from: Rank) -> u64 {
        let count = &mut self.received[usize::from(from.0)];
        *count += 1;
        *count
    }

    /// So many changes are in their pages.
    pub(super) fn on_diffs_acked(&mut self, from: Rank, count: u64) -> Result<(), Error> {
        let at = usize::from(from.0);
        if count <= self.applied[at] || count > self.sent[at] {
            return Err(Error::Violation(from, "an acknowledgement of nothing"));
        }
        self.applied[at] = count;
        Ok(())
    }

    /// Whether so many changes have come from each rank. Those that some rank has sent since do not
    /// make up for what another one's still lack.
    pub(super) fn has_received(&self, expected: &[u64]) -> bool {
        let mut pairs = self.received.iter().zip(expected);
        pairs.all(|(received, expected)| received >= expected)
    }

    /// Whether everything that was sent is in its pages.
    pub(super) fn is_applied(&self) -> bool {
        self.sent == self.applied
    }

    /// What was published since this was last asked, ascending.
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
    /// Publishes everything that the program has stored, for which `is_selected` holds.
    pub(super) fn flush(
        &mut self,
        home_access: HomeAccess,
        is_selected: impl Fn(PageNumber) -> bool,
    ) {
        let mut pages = std::mem::take(&mut self.pages.flush.unflushed);
        pages.sort_unstable();
        pages.dedup();
        let (mut copies, mut home_pages) = (Vec::new(), Vec::new());
        for page in pages {
            match self.pages.regions.get(page).map(|entry| entry.state) {
                Some(State::Dirty | State::Written) if !is_selected(page) => {
                    self.pages.flush.mark_unflushed(page)
                }
                Some(State::Dirty) => copies.push(page),
                Some(State::Written) => home_pages.push(page),
                _ => {}
            }
        }
        self.send_diffs(&copies);
        if home_access == HomeAccess::ReadOnly {
            self.context
                .view
                .set_access_each(home_pages.iter().copied(), Access::Read);
            self.pages
                .regions
                .set_all(home_pages.iter().copied(), State::Shared);
        }
        self.pages.flush.write_notices.extend(home_pages);
    }

    pub(in crate::team) fn flush_range(&mut self, range: PageRange) {
        let is_selected =
            |page: PageNumber| page >= range.first && page.0 - range.first.0 < range.count;
        self.flush(HomeAccess::ReadOnly, is_selected);
    }

    /// Sends what was stored to copies home; they are clean then.
    fn send_diffs(&mut self, pages: &[PageNumber]) {
        self.context
            .view
            .set_access_each(pages.iter().copied(), Access::Read);
        let mut builders: Vec<DiffsBuilder> = Vec::new();
        builders.resize_with(usize::from(self.context.size), DiffsBuilder::new);
        for &page in pages {
            let home = self.pages.regions.get(page).and_then(Entry::home);
            let home = home.expect("a copy came from its home");
            let builder = &mut builders[usize::from(home.0)];
            let has_changed = self.context.view.take_diff(page, builder);
            // A page that was opened by itself was stored to, if only what was there before: told so, it moves to who
            // does that again and again.
            if has_changed || self.pages.regions.block(page).count == 1 {
                self.pages.flush.write_notices.push(page);
            }
            self.pages.regions.set(page, State::Clean);
            if builder.encoded_bytes() >= self.pages.settings.diff_batch_bytes {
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

    /// Drops copies of these pages, which ascend and others have written; what this station stored to them is
    /// sent home before.
    pub(in crate::team) fn invalidate(&mut self, written: &[PageRange]) {
        let pages = || written.iter().flat_map(|range| range.pages());
        let is_dirty = |page: &PageNumber| self.pages.regions.has_state(*page, State::Dirty);
        let unflushed: FxHashSet<PageNumber> = pages().filter(is_dirty).collect();
        if !unflushed.is_empty() {
            let is_selected = |page| unflushed.contains(&page);
            self.flush(HomeAccess::Writable, is_selected);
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
