//! Waiting for a change of some lines: what has arrived since the snapshot, and what arrives from now
//! on, is compared with them, each change once.
//!
//! Changes count when their group is finished: before, a transaction that began for their sake would
//! not see them, and wait again.

use std::collections::BTreeMap;

use plurix_wire::message::{Delta, PageCacheLines};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{CacheLineMask, PageNumber, WriteSet};

use super::{Cache, Entry, QueuedPage};

/// The lines waited for.
#[derive(Debug, Clone, Hash)]
pub(super) struct Watch {
    lines: BTreeMap<PageNumber, CacheLineMask>,
    /// How many entries of the queue have been looked at.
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

    /// Whether a served page holds more than what was read of it.
    fn is_affected_by(&self, arrived: &QueuedPage) -> bool {
        if !self.lines.contains_key(&arrived.page.page) {
            return false;
        }
        let is_new = |delta: &&Delta| arrived.installed_at.is_none_or(|at| delta.number > at);
        let mut unseen = arrived.page.deltas.iter().filter(is_new);
        // Nobody has read a copy that was not installed: what was read was another one.
        arrived.installed_at.is_none() || unseen.any(|delta| self.overlaps(&delta.writes))
    }
}

impl Cache {
    /// Waits for a change of `lines` behind the snapshot, also one that is queued already.
    pub(in crate::station) fn watch(&mut self, lines: &[PageCacheLines]) {
        let lines = lines
            .iter()
            .map(|read| (read.page, read.cache_lines))
            .collect();
        self.watch = Some(Watch {
            lines,
            checked_len: 0,
            fired: false,
        });
        if mutant::triggers(Mutant::LoseWakeUp) {
            self.mark_checked();
        }
        self.check_watch();
    }

    pub(in crate::station) fn unwatch(&mut self) {
        self.watch = None;
    }

    /// Whether there is nothing to wait for, or no more.
    pub(in crate::station) fn has_watch_fired(&self) -> bool {
        self.watch.as_ref().is_none_or(|watch| watch.fired)
    }

    /// Looks at what groups have brought that are finished now.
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
                Entry::CommitResult(..)
                | Entry::Joined(_)
                | Entry::Left(_)
                | Entry::Members(_)
                | Entry::GroupEnd(_) => false,
            });
        watch.checked_len = self.complete_len;
    }

    /// The queue was merged, and all of it had been looked at.
    pub(super) fn mark_checked(&mut self) {
        if let Some(watch) = &mut self.watch {
            watch.checked_len = self.complete_len;
        }
    }

    /// Changes of this page are not told any more.
    pub(super) fn fire_if_watched(&mut self, page: PageNumber) {
        if let Some(watch) = &mut self.watch {
            watch.fired |= watch.lines.contains_key(&page);
        }
    }
}
