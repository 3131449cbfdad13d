//! Barrier processing for weak pages: stale copies are invalidated, and homes migrate to sole
//! writers.
//!
//! A write notice invalidates every copy of the page, except that of its sole writer, if it has
//! one. A home can therefore compute the new copyset from the barrier release alone, without
//! acknowledgments. Each station invalidates its copies before its workers continue, and a later
//! fetch carries its interval.

use plurix_wire::message::peer::{Home, WriteNotice};
use plurix_wire::mutant::{self, Mutant};

use super::state::{Entry, State};
use super::{Access, Error, View, Weak};
use crate::team::COORDINATOR;

impl<V: View> Weak<'_, V> {
    pub(super) fn apply_barrier_notices(&mut self, written: &[WriteNotice]) {
        let mut invalidated = Vec::new();
        let mut sole_writer = std::mem::take(&mut self.pages.flush.sole_writer);
        for WriteNotice {
            range,
            sole_writer: sole,
        } in written
        {
            let is_own_write = *sole == Some(self.context.rank);
            if !is_own_write {
                self.pages.regions.count_invalidations(*range);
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
        self.pages.flush.sole_writer = sole_writer;
        let next = self.context.interval.next();
        for page in &invalidated {
            self.pages.pushes.on_invalidated(*page, next);
        }
        let is_invalid = |entry: Entry| entry.state == State::Invalid;
        for range in self.pages.regions.coalesce(invalidated, is_invalid) {
            self.context.view.set_access(range, Access::None);
        }
    }

    /// Moves the homes of pages to their sole writers.
    pub(super) fn migrate_homes(&mut self, moved: &[Home]) -> Result<(), Error> {
        let mut invalidated = Vec::new();
        for home in moved {
            for page in home.range.pages() {
                let Some(entry) = self.pages.regions.get_mut(page) else {
                    return Err(Error::Violation(
                        COORDINATOR,
                        "home migration of a page outside all weak regions",
                    ));
                };
                if mutant::triggers(Mutant::StaleHome) {
                    continue;
                }
                entry.set_home(home.rank);
                self.pages.pushes.forget(page);
                let is_new_home = home.rank == self.context.rank;
                match entry.state {
                    State::Clean if is_new_home => {
                        entry.state = State::Shared;
                        // The old home no longer includes the page in its checkpoint shard.
                        if !mutant::triggers(Mutant::ForgetMigrated) {
                            self.context.checkpoint.mark_dirty(page);
                        }
                    }
                    state if is_new_home != state.is_home() => {
                        // Only the old home may get here, because the new home must have a clean
                        // copy.
                        if is_new_home {
                            return Err(Error::Violation(
                                COORDINATOR,
                                "home migration to a station without a copy",
                            ));
                        }
                        entry.state = State::Invalid;
                        self.pages.copysets.take(page);
                        self.context
                            .checkpoint
                            .on_page_migrated(page, &self.context.view);
                        invalidated.push(page);
                    }
                    _ => {}
                }
            }
        }
        self.context.view.set_access_each(invalidated, Access::None);
        Ok(())
    }
}
