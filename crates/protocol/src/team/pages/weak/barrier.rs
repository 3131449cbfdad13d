//! What a barrier means for weak pages: copies of what others wrote are dropped, and a page moves to who alone
//! writes it.
//!
//! A copy that somebody else wrote to is out of date, whoever it was that has it. The writer alone, if
//! there was one alone, keeps his. So a home knows after the release who has copies still, and nobody
//! needs to confirm: whoever has been released has dropped his before his workers go on, and whoever
//! fetches the page again says in which interval.

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::peer::{Home, Written};

use super::state::{Entry, State};
use super::{Access, Error, View, Weak};
use crate::team::COORDINATOR;

impl<V: View> Weak<'_, V> {
    pub(super) fn hear_what_was_written(&mut self, written: &[Written]) {
        let mut dropped = Vec::new();
        let mut sole_writer = std::mem::take(&mut self.pages.published.sole_writer);
        for Written { run, sole } in written {
            let by_me = *sole == Some(self.context.rank);
            if !by_me {
                self.pages.regions.tell(*run);
            }
            for page in run.pages() {
                sole_writer.remove(&page);
                let Some(entry) = self.pages.regions.get_mut(page) else {
                    continue;
                };
                match entry.state {
                    state if state.is_home() => {
                        let other = sole.filter(|_| !by_me);
                        let is_copied = self.pages.copies.keep_only(page, other);
                        if entry.state == State::Written && !is_copied {
                            entry.state = State::Open;
                        }
                    }
                    State::Clean if by_me => {
                        sole_writer.insert(page);
                    }
                    State::Clean => {
                        entry.state = State::Void;
                        dropped.push(page);
                    }
                    _ => {}
                }
            }
        }
        self.pages.published.sole_writer = sole_writer;
        let next = self.context.interval.next();
        for page in &dropped {
            self.pages.pushes.note_gone(*page, next);
        }
        let is_void = |entry: Entry| entry.state == State::Void;
        for run in self.pages.regions.with_gaps(dropped, is_void) {
            self.context.view.set_access(run, Access::None);
        }
    }

    /// Pages move to their sole writers.
    pub(super) fn move_homes(&mut self, moved: &[Home]) -> Result<(), Error> {
        let mut dropped = Vec::new();
        for home in moved {
            for page in home.run.pages() {
                let Some(entry) = self.pages.regions.get_mut(page) else {
                    return Err(Error::Violation(COORDINATOR, "a move of no weak page"));
                };
                if canary::strikes(Canary::StaleHome) {
                    continue;
                }
                entry.set_home(home.rank);
                self.pages.pushes.forget(page);
                let is_mine = home.rank == self.context.rank;
                match entry.state {
                    State::Clean if is_mine => {
                        entry.state = State::Shared;
                        // Whoever had it tells nothing of it any more.
                        if !canary::strikes(Canary::ForgetMoved) {
                            self.context.cuts.changes(page);
                        }
                    }
                    state if is_mine != state.is_home() => {
                        // Neither can be: it goes to who has the only copy, from who had it before.
                        if is_mine {
                            return Err(Error::Violation(COORDINATOR, "a move to no copy"));
                        }
                        entry.state = State::Void;
                        self.pages.copies.take(page);
                        self.context.cuts.moves_away(page, &self.context.view);
                        dropped.push(page);
                    }
                    _ => {}
                }
            }
        }
        self.context.view.set_each(dropped, Access::None);
        Ok(())
    }
}
