//! What others want of this station: pages that it owns, may own, or will own; and the end of its copies.
//!
//! What cannot be had yet is put off: because the page is on its way here, or because a worker here has waited for
//! it and must come to use it.
//!
//! An instruction that needs two pages may lose the first one while it waits for the second, and two stations may
//! take both from each other for ever. So who has lost a page some times while a worker waited keeps it at last,
//! until that worker has what it waits for. Only the lower rank of two does, so that no two wait for each other.

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{
    Content, Grant, Pages, SERVED_PAGES_MAX, SequentialMessage, Want,
};
use plurix_wire::{PageNumber, Rank, RankSet};

use super::state::State;
use super::{Access, Sequential, View};
use crate::{Span, Time};

/// Of a longer run, the first pages are on their way and taken while the next are copied.
const SERVED_AT_ONCE: u32 = 64;
const _: () = assert!(SERVED_AT_ONCE <= SERVED_PAGES_MAX);
/// Who has lost a page so often while a worker waited keeps it,
const LOSSES_MAX: u8 = 4;
/// also from a lower rank if it has lost it so often, lest it never gets on:
const LOSSES_OF_HIGHER_MAX: u8 = 64;
/// but no longer than this, or twice as long each time that this was too short,
pub(super) const PATIENCE_MIN: Span = Span::from_millis(20);
const PATIENCE_MAX: Span = Span::from_millis(1000);
/// and this for each rank, so that one of two is the first to give in.
const KEPT_MORE: Span = Span::from_millis(10);

/// See the module's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Demand {
    /// Somebody wants pages.
    Want(Want),
    /// Copies are to go.
    Drop { run: PageRun, heir: Rank },
}

/// What becomes of a page that is demanded.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    /// Not now.
    Later,
    /// It is another one's, perhaps.
    PassOn(Rank),
    /// The asker gets a copy.
    Copy,
    /// The asker owns it from now on; these have copies, which are to go.
    Grant(Content, RankSet),
    /// The copy here goes.
    Drop,
}

impl Demand {
    fn run(self) -> PageRun {
        match self {
            Self::Want(want) => want.run,
            Self::Drop { run, .. } => run,
        }
    }

    /// For whom it is.
    fn rank(self) -> Rank {
        match self {
            Self::Want(want) => want.asker,
            Self::Drop { heir, .. } => heir,
        }
    }

    fn of(self, run: PageRun) -> Self {
        match self {
            Self::Want(want) => Self::Want(Want { run, ..want }),
            Self::Drop { heir, .. } => Self::Drop { run, heir },
        }
    }
}

impl<V: View> Sequential<'_, V> {
    /// Looks again at what others want.
    pub(in crate::team) fn meet_demands(&mut self) {
        self.pages.due = Time(u64::MAX);
        self.look_at_lingering();
        for demand in std::mem::take(&mut self.pages.demands) {
            self.demand(demand);
        }
    }

    /// Does what is demanded, as far as that can be done now.
    pub(super) fn demand(&mut self, demand: Demand) {
        let pages = demand.run().pages();
        let fates: Vec<(PageNumber, Fate)> =
            pages.map(|page| (page, self.fate(page, demand))).collect();
        for alike in fates.chunk_by(|one, other| one.1 == other.1) {
            let (first, fate) = &alike[0];
            let run = PageRun::new(*first, alike.len() as u32);
            match (demand.of(run), fate) {
                (later, Fate::Later) => self.pages.demands.push(later),
                (Demand::Want(want), Fate::PassOn(owner)) => self.pass_on(want, *owner),
                (Demand::Want(want), Fate::Grant(content, copies)) => {
                    self.grant(want, *content, copies);
                }
                (Demand::Want(want), _) => {
                    self.note_asked(want);
                    self.send_copies(want, SequentialMessage::Copies);
                }
                (Demand::Drop { run, heir }, _) => self.drop_copies(run, heir),
            }
        }
    }

    fn fate(&mut self, page: PageNumber, demand: Demand) -> Fate {
        let entry = *self.pages.entry(page);
        let Demand::Want(want) = demand else {
            return match !self.pages.may_linger(page) && self.keeps(page, demand) {
                true => Fate::Later,
                false => Fate::Drop,
            };
        };
        // Who waits to own a page serves those who ask meanwhile; who waits for a copy never owns it by that.
        let is_coming = entry.asked == Access::Write || entry.state == State::Loading;
        let takes_away = want.stores || entry.state == State::Sole;
        match entry.state {
            _ if is_coming => Fate::Later,
            state if state.is_owned() && !self.is_confirmed() => Fate::Later,
            State::Void | State::Copy => Fate::PassOn(entry.owner),
            // It has come for a worker that is not awake yet. Else two could pass it back and forth for ever.
            State::Untouched if entry.kept_until > self.context.now && self.keeps(page, demand) => {
                Fate::Later
            }
            State::Untouched | State::Loading => {
                Fate::Grant(Content::Untouched, RankSet::default())
            }
            State::Shared | State::Sole if takes_away && self.keeps(page, demand) => Fate::Later,
            State::Shared | State::Sole if want.stores => {
                let mut copies = self.pages.copies.of(page);
                let content = match copies.remove(want.asker) {
                    false => Content::Sent,
                    true => Content::Kept,
                };
                Fate::Grant(content, copies)
            }
            State::Shared | State::Sole => Fate::Copy,
        }
    }

    /// Whether the program here shall have a page for longer. If so, the demand is looked at again in time; else the
    /// page is lost.
    fn keeps(&mut self, page: PageNumber, demand: Demand) -> bool {
        let (here, other, now) = (self.context.rank, demand.rank(), self.context.now);
        if self.context.keeps(self.pages.awaited > 0, Some(other)) {
            self.pages.due = self.pages.due.min(self.context.turn.due());
            return true;
        }
        let (awaited, last_came) = (self.pages.awaited, self.pages.last_came);
        let (hold, patience) = (self.pages.settings.hold, self.pages.patience);
        let entry = self.pages.entry(page);
        let insists =
            entry.losses >= LOSSES_OF_HIGHER_MAX || entry.losses >= LOSSES_MAX && here < other;
        let mut until = entry.kept_until;
        if insists && (awaited == 0 || last_came > until) {
            // What the worker waited for has come, for all that one can tell: it has had its chance.
            until = until.max(last_came + hold);
            (entry.kept_until, entry.losses) = (until, 0);
            self.pages.patience = PATIENCE_MIN;
        } else if insists {
            until = until + patience + Span(KEPT_MORE.0 * u64::from(here.0));
        }
        if until > now && !self.context.rests {
            self.pages.due = self.pages.due.min(until);
            return true;
        }
        let entry = self.pages.entry(page);
        entry.losses = match awaited {
            0 => 0,
            _ => entry.losses.saturating_add(1),
        };
        if insists && awaited > 0 {
            self.pages.patience = Span(2 * patience.0).min(PATIENCE_MAX);
        }
        false
    }

    fn pass_on(&mut self, want: Want, owner: Rank) {
        if want.stores {
            for page in want.run.pages() {
                self.pages.entry(page).owner = want.asker;
            }
        }
        self.context.tell(owner, SequentialMessage::Want(want));
    }

    pub(super) fn send_copies(&mut self, want: Want, as_what: fn(Pages) -> SequentialMessage) {
        // First nobody stores, then the copies.
        self.pages.set_all(want.run.pages(), State::Shared);
        self.context.view.set_access(want.run, Access::Read);
        for run in want.run.parts(SERVED_AT_ONCE) {
            for page in run.pages() {
                if !canary::strikes(Canary::ForgetReader) {
                    self.pages.copies.add(page, want.asker);
                }
            }
            let bytes = self.context.view.copy_run(run);
            self.context.tell(want.asker, as_what(Pages { run, bytes }));
        }
    }

    /// Pages are another one's from now on.
    fn grant(&mut self, want: Want, content: Content, copies: &RankSet) {
        self.have_dropped(want.run, copies, want.asker);
        if content != Content::Untouched {
            self.context.view.set_access(want.run, Access::Read);
        }
        for run in want.run.parts(SERVED_AT_ONCE) {
            let bytes = match content {
                Content::Sent => self.context.view.copy_run(run),
                Content::Untouched | Content::Kept => Default::default(),
            };
            let grant = Grant {
                pages: Pages { run, bytes },
                content,
                copies: copies.clone(),
            };
            self.context
                .tell(want.asker, SequentialMessage::Grant(grant));
        }
        for page in want.run.pages() {
            if content != Content::Untouched {
                self.context.cuts.moves_away(page, &self.context.view);
            }
            self.pages.copies.take(page);
            self.pages.renewals.forget(page);
            if self.context.turn.is_possible() {
                self.pages.taken.insert(page);
            }
            let entry = self.pages.entry(page);
            (entry.state, entry.owner) = (State::Void, want.asker);
            entry.was_here = content != Content::Untouched;
        }
        self.context.view.set_access(want.run, Access::None);
    }

    /// Has others drop their copies of pages, and tell `heir`.
    pub(super) fn have_dropped(&mut self, run: PageRun, copies: &RankSet, heir: Rank) {
        for rank in copies.iter() {
            let drop = SequentialMessage::Drop { run, heir };
            self.context.tell(rank, drop);
        }
    }

    fn drop_copies(&mut self, run: PageRun, heir: Rank) {
        for page in run.pages() {
            let entry = self.pages.entry(page);
            (entry.state, entry.owner) = (State::Void, heir);
        }
        self.pages.regions.tell(run);
        if self.pages.may_linger(run.first) {
            self.linger(run);
        } else if !canary::strikes(Canary::KeepCopy) {
            self.context.view.set_access(run, Access::None);
        }
        self.context.tell(heir, SequentialMessage::Dropped(run));
    }
}
