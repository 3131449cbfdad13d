//! Watches cache lines for changes after the snapshot. Each queued or newly arrived update is
//! checked once.
//!
//! An update fires the watch only when its batch group is complete. A transaction that began
//! earlier would not see the update and would wait again.

use std::collections::BTreeMap;

use plurix_wire::message::{Delta, PageCacheLines};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CacheLineMask, PageNumber, WriteSet};

use super::{Cache, Entry, QueuedPage};

/// A set of watched cache lines.
#[derive(Debug, Clone, Default, Hash)]
pub(super) struct Watch {
    lines: BTreeMap<PageNumber, CacheLineMask>,
    /// Number of queue entries that have been checked.
    checked_len: usize,
    fired: bool,
}

impl Watch {
    fn overlaps(&self, writes: &WriteSet) -> bool {
        writes.sections().any(|section| {
            let lines = self.lines.get(&section.page());
            lines.is_some_and(|lines| lines.0 & section.cache_lines().0 != 0)
        })
    }

    /// Returns whether a fetched page may differ from the version that was read, in a watched cache
    /// line.
    fn is_affected_by(&self, arrived: &QueuedPage) -> bool {
        if !self.lines.contains_key(&arrived.page.page) {
            return false;
        }
        let is_new = |delta: &&Delta| arrived.installed_at.is_none_or(|at| delta.number > at);
        let mut unseen = arrived.page.deltas.iter().filter(is_new);
        // If the fetched page was never installed in the cache, the transaction read some other
        // version of the page. The differences are unknown, so assume a change.
        arrived.installed_at.is_none() || unseen.any(|delta| self.overlaps(&delta.writes))
    }
}

impl Cache {
    /// Watches `lines` for changes after the snapshot, including changes that are already queued.
    pub(in crate::station) fn watch(&mut self, lines: &[PageCacheLines]) {
        self.watch = Some(Watch {
            lines: lines.iter().map(|it| (it.page, it.cache_lines)).collect(),
            ..Watch::default()
        });
        if mutant::triggers(Mutant::LoseWakeUp) {
            self.mark_checked();
        }
        self.check_watch();
    }

    pub(in crate::station) fn unwatch(&mut self) {
        self.watch = None;
    }

    /// Returns `true` if the watch has fired or there is no watch.
    pub(in crate::station) fn has_watch_fired(&self) -> bool {
        self.watch.as_ref().is_none_or(|watch| watch.fired)
    }

    /// Checks the newly completed batch groups against the watch.
    pub(super) fn check_watch(&mut self) {
        let Some(watch) = &mut self.watch else {
            return;
        };
        let mut entries = self.queue.range(watch.checked_len..self.complete_len);
        watch.fired = watch.fired
            || entries.any(|entry| match entry {
                Entry::Delta(delta) => watch.overlaps(&delta.writes),
                Entry::CacheLines(lines) => watch.overlaps(&lines.writes),
                Entry::Page(page) => watch.is_affected_by(&self.arrived[page]),
                Entry::Invalidated(ranges) => {
                    let mut pages = watch.lines.keys();
                    pages.any(|page| ranges.iter().any(|range| range.contains(*page)))
                }
                Entry::CommitResult(..) | Entry::Membership(_) | Entry::GroupEnd(_) => false,
            });
        watch.checked_len = self.complete_len;
    }

    /// Marks all complete batch groups as checked against the watch, after the queued updates have
    /// been merged.
    pub(super) fn mark_checked(&mut self) {
        if let Some(watch) = &mut self.watch {
            watch.checked_len = self.complete_len;
        }
    }

    /// Fires the watch if it covers `page`, for which the station no longer receives updates.
    pub(super) fn fire_if_watched(&mut self, page: PageNumber) {
        if let Some(watch) = &mut self.watch {
            watch.fired |= watch.lines.contains_key(&page);
        }
    }
}
