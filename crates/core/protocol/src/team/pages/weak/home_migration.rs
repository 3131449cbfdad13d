//! Home migration for weak pages. A station that has been the sole writer of a page twice in a row
//! asks to become its home, so that it needs no more twins and diffs. Homes move at barriers.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Home, WriteNotice};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{PageNumber, Rank};

use super::state::{self, State};
use super::{Access, Error, View, Weak};
use crate::team::{COORDINATOR, ensure};

impl<V: View> Weak<'_, V> {
    /// Moves the homes of pages to their sole writers.
    pub(super) fn migrate_homes(&mut self, moved: &[Home]) -> Result<(), Error> {
        let mut invalidated = Vec::new();
        for home in moved {
            for page in home.range.pages() {
                let violation = "home migration of a page outside all weak regions";
                let entry = self.pages.regions.get_mut(page);
                let entry = entry.ok_or(Error::Violation(COORDINATOR, violation))?;
                if mutant::triggers(Mutant::StaleHome) {
                    continue;
                }
                entry.set_home(home.rank);
                self.pages.pushes.forget(page);
                let is_new_home = home.rank == self.context.rank;
                match entry.state {
                    State::Clean if is_new_home => {
                        entry.state = State::Shared;
                        // Include the page in this station's next checkpoint, because the old home
                        // no longer does.
                        if !mutant::triggers(Mutant::ForgetMigrated) {
                            self.context.checkpoint.mark_dirty(page);
                        }
                    }
                    state if is_new_home != state.is_home() => {
                        let violation = "home migration to a station without a copy";
                        ensure(!is_new_home, COORDINATOR, violation)?;
                        entry.state = State::Invalid;
                        self.pages.copysets.take(page);
                        let view = &self.context.view;
                        self.context.checkpoint.on_page_migrated(page, view);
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

/// Returns the pages whose sole writer asked to become their home.
pub(super) fn home_migrations(
    written: &[WriteNotice],
    wanted: impl Iterator<Item = (Rank, PageRange)>,
) -> Vec<Home> {
    let is_sole = |(page, rank): &(PageNumber, Rank)| {
        let after = written.partition_point(|written| written.range.first <= *page);
        let writer = after.checked_sub(1).map(|at| written[at]);
        writer.is_some_and(|it| it.range.contains(*page) && it.sole_writer == Some(*rank))
    };
    let pages = wanted.flat_map(|(rank, range)| range.pages().map(move |page| (page, rank)));
    let mut moved: Vec<(PageNumber, Rank)> = pages.filter(is_sole).collect();
    moved.sort_unstable();
    state::compact_homes(&moved)
}
