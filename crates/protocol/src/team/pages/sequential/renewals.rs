//! Copies that come anew, unasked, to who reads the same pages behind a barrier in each step.
//!
//! ```text
//!   owner                                          reader
//!   stores: copies go ── Drop ───────────────────►
//!   ... barrier ...
//!                     ◄──────────────────── Want ─ loads, and waits
//!   stores: copies go ── Drop ───────────────────►
//!   comes to the barrier ── Renewed ─────────────► has the page before it loads
//! ```
//!
//! An owner that stored to a page, and was asked for a copy some barriers later, takes it that the same will happen in the
//! next step. So copies come anew when all its workers wait at the barrier before that: first once, then for 4 times, for 16
//! and so on, as long as readers then need no question. [Weak pages](crate::team::pages::weak) come anew when a barrier opens, and
//! there both sides know it. Here the owner alone does; a question that meets the copy on its way is answered as always.

use plurix_wire::message::peer::{SequentialMessage, Want};
use plurix_wire::{Interval, PageNumber, RankSet};
use rustc_hash::FxHashMap;

use super::state::State;
use super::{Sequential, View};
use crate::team::pages::copies::runs_alike;

/// A page that is asked for so many barriers after its copies went, or sooner, is one that others need in each step.
const SOON: u64 = 4;
/// Copies come so many times as often as before, once they are asked for at the same time as before.
const GROWTH: u8 = 4;
/// At one barrier no more pages come anew: they are copied at once.
const RENEWED_MAX: usize = 1024;

/// See the module's text.
#[derive(Debug, Clone, Default)]
pub(super) struct Renewals {
    /// How others read pages that are stored to here.
    habits: FxHashMap<PageNumber, Habit>,
    /// Pages that others will need, by the interval in which they will.
    due: FxHashMap<Interval, Vec<PageNumber>>,
}

/// How others read a page.
#[derive(Debug, Clone, Default)]
struct Habit {
    /// Since when copies have been gone,
    gone: Interval,
    /// and who had them.
    readers: RankSet,
    /// So many barriers later they are needed again.
    after: u8,
    /// So many times they come unasked,
    left: u8,
    /// of so many.
    times: u8,
}

impl Renewals {
    /// Copies of a page go, as the program stores to it.
    pub(super) fn note_gone(&mut self, page: PageNumber, readers: RankSet, now: Interval) {
        let habit = self.habits.entry(page).or_default();
        (habit.gone, habit.readers) = (now, readers);
        if habit.left > 0 {
            let at = Interval(now.0 + u64::from(habit.after));
            self.due.entry(at).or_default().push(page);
        }
    }

    /// Somebody had to ask for a copy, which may come by itself at most so many times.
    pub(super) fn note_asked(&mut self, page: PageNumber, now: Interval, most: u8) {
        let Some(habit) = self.habits.get_mut(&page) else {
            return;
        };
        let after = now.0.wrapping_sub(habit.gone.0);
        let is_as_before = after == u64::from(habit.after);
        habit.times = match habit.left {
            _ if !(1..=SOON).contains(&after) => 0,
            0 if is_as_before => habit.times.saturating_mul(GROWTH).max(1),
            // Another one asks as well.
            _ if is_as_before => return,
            _ => 1,
        };
        habit.times = habit.times.min(most);
        (habit.after, habit.left) = (after as u8, habit.times);
    }

    /// A page is another one's from now on.
    pub(super) fn forget(&mut self, page: PageNumber) {
        self.habits.remove(&page);
    }

    /// The pages that others will need once this interval has ended, and who.
    fn take_due(&mut self, now: Interval) -> Vec<(PageNumber, RankSet)> {
        let due = self.due.remove(&now.next());
        let mut due = due.unwrap_or_default();
        due.sort_unstable();
        due.dedup();
        due.truncate(RENEWED_MAX);
        let readers = due.into_iter().filter_map(|page| {
            let habit = self.habits.get_mut(&page)?;
            habit.left = habit.left.saturating_sub(1);
            Some((page, habit.readers.clone()))
        });
        readers.collect()
    }
}

impl<V: View> Sequential<'_, V> {
    /// Somebody gets copies that he has asked for.
    pub(super) fn note_asked(&mut self, want: Want) {
        let (now, most) = (self.context.interval, self.pages.settings.pushes);
        for page in want.run.pages() {
            self.pages.renewals.note_asked(page, now, most);
        }
    }

    /// All workers here wait at a barrier: whoever will need copies behind it gets them.
    pub(super) fn renew_copies(&mut self) {
        let interval = self.context.interval;
        let mut due = self.pages.renewals.take_due(interval);
        // Of others somebody has a copy, or nobody has stored to them since.
        due.retain(|(page, _)| {
            let entry = self.pages.regions.get(*page);
            entry.is_some_and(|entry| entry.state == State::Sole)
        });
        for (run, readers) in runs_alike(&due) {
            for asker in readers.iter() {
                let want = Want {
                    interval,
                    asker,
                    run,
                    stores: false,
                };
                self.send_copies(want, SequentialMessage::Renewed);
            }
        }
    }
}
