//! What a barrier means for weak pages: copies of what others wrote are dropped, and a page moves to who alone
//! writes it.
//!
//! A copy that somebody else wrote to is out of date, whoever it was that has it. The writer alone, if
//! there was one alone, keeps his. So a home knows after the release who has copies still, and nobody
//! needs to confirm: whoever has been released has dropped his before his workers go on, and whoever
//! fetches the page again says in which interval.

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

    /// Pages move to their sole writers.
    pub(super) fn migrate_homes(&mut self, moved: &[Home]) -> Result<(), Error> {
        let mut invalidated = Vec::new();
        for home in moved {
            for page in home.range.pages() {
                let Some(entry) = self.pages.regions.get_mut(page) else {
                    return Err(Error::Violation(COORDINATOR, "a move of no weak page"));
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
                        // Whoever had it tells nothing of it any more.
                        if !mutant::triggers(Mutant::ForgetMigrated) {
                            self.context.checkpoint.mark_dirty(page);
                        }
                    }
                    state if is_new_home != state.is_home() => {
                        // Neither can be: it goes to who has the only copy, from who had it before.
                        if is_new_home {
                            return Err(Error::Violation(COORDINATOR, "a move to no copy"));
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
