//! Sequential pages: a load finds the last store to its bytes, whoever made it, with no barrier between them.
//!
//! ```text
//!   access ──► Want ──► who may own it ── … ──► owner ── to load:  Copies ─────────► ready
//!                                                  │
//!                                                  └──── to store: Grant, the asker owns it now
//!                                                          and Drop ──► who has copies
//!                                                                         └─ Dropped ──► ready
//! ```
//!
//! After Li and Hudak, "Memory coherence in shared virtual memory systems", TOCS 7(4), 1989: each page has one
//! owner, who knows of all copies, and each station a guess who that is. A wish to store turns the guesses that it
//! passes to whoever will own the page next, as in Naimi and Trehel's algorithm for a token (ICDCS 1987). So every
//! path of guesses leads to the owner, or to one who waits for the page and keeps other wishes until he has had it.
//!
//! **Invariants**
//! 1. Who may store to a page has the only copy: a page is opened to stores once all who had copies have confirmed
//!    that these are gone. In total store order copies may [linger](lingering) instead, and are read, never stored to.
//! 2. A page has one owner, or is on its way to him in one message.
//! 3. Where all workers of a team wait at a barrier, nothing is under way but [copies](renewals), so that each page is in
//!    one station's part of a cut.
//! 4. What a worker has waited for stays long enough for it to go on.

mod ask;
mod clusters;
mod demands;
mod lingering;
mod migration;
mod renewals;
mod state;

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{Content, Grant, Pages, SequentialMessage, ToPeer};
use plurix_wire::{PageNumber, Rank, RankSet};
use rustc_hash::{FxHashMap, FxHashSet};

use super::super::{Context, Error};
use super::copies::Copies;
use super::regions::Regions;
use super::streams::Streams;
use super::tally::Tally;
use super::trails::Trail;
use super::{Access, PageProtocol, Region, Settings, Sharing, View};
use crate::page_set::PageSet;
use crate::team::turns::Prize;
use crate::{Span, Time};
use clusters::Clusters;
use demands::Demand;
use lingering::Lingering;
use migration::Migration;
use renewals::Renewals;
use state::{Entry, State};

/// Once a worker is awake, what it has waited for is not taken away before it could load or store: for such a part of
/// [`Settings::hold`].
const USE_PART: u64 = 20;

/// The protocol of sequential pages at work.
pub(in crate::team) struct Sequential<'a, V> {
    pub(in crate::team) pages: &'a mut SequentialPages,
    pub(in crate::team) context: &'a mut Context<V>,
}

/// What a station knows of sequential pages.
#[derive(Debug, Clone)]
pub(in crate::team) struct SequentialPages {
    settings: Settings,
    regions: Regions<Entry>,
    /// Of pages that are owned here.
    copies: Copies,
    /// Ways through loads that are no walks.
    trail: Trail,
    /// Ways through stores that had to wait for others.
    store_trail: Trail,
    /// Loads that stores follow.
    migration: Migration,
    /// Misses in no order.
    clusters: Clusters,
    /// What others need behind barriers.
    renewals: Renewals,
    /// Pages that others have taken since the last barrier. Whoever wants many of them back fights over them.
    taken: FxHashSet<PageNumber>,
    /// Walks that load,
    misses: Streams,
    /// and those that store.
    stores: Streams,
    /// Pages that have been asked for.
    asked: u64,
    /// Those of them that are to be stored to.
    claims: FxHashMap<PageNumber, Claim>,
    lingering: Lingering,
    /// Copies that are to go, of pages that the program stores to already.
    unconfirmed: u64,
    /// What others want and cannot have yet.
    demands: Vec<Demand>,
    /// Pages that workers wait for.
    awaited: u64,
    /// When one of them came last.
    last_came: Time,
    /// For how long a page is kept at most until they have come.
    patience: Span,
    /// When they are to be looked at again.
    pub(super) due: Time,
    /// Pages that have come from others so far.
    pub(super) fetched: Tally,
}

/// How far a page is on its way to being stored to.
#[derive(Debug, Clone, Default)]
struct Claim {
    /// Who had copies when the page was granted. `None` before that.
    copies: Option<RankSet>,
    /// Who has confirmed that his is gone.
    gone: RankSet,
}

impl SequentialPages {
    pub(in crate::team) fn new(rank: Rank, size: u16, settings: Settings) -> Self {
        Self {
            settings,
            regions: Regions::new(rank, size),
            copies: Copies::default(),
            trail: Trail::default(),
            store_trail: Trail::default(),
            migration: Migration::default(),
            clusters: Clusters::default(),
            renewals: Renewals::default(),
            taken: FxHashSet::default(),
            misses: Streams::default(),
            stores: Streams::default(),
            asked: 0,
            claims: FxHashMap::default(),
            lingering: Lingering::default(),
            unconfirmed: 0,
            demands: Vec::new(),
            awaited: 0,
            last_came: Time(0),
            patience: demands::PATIENCE_MIN,
            due: Time(u64::MAX),
            fetched: Tally::default(),
        }
    }

    /// Whether others wait for some that are here, or come here.
    pub(in crate::team) fn is_wanted(&self) -> bool {
        !self.demands.is_empty()
    }

    /// Whether a worker waits for one.
    pub(in crate::team) fn awaits(&self) -> bool {
        self.awaited > 0
    }

    /// When a worker last got a page that it had waited for.
    pub(in crate::team) fn last_came(&self) -> Time {
        self.last_came
    }

    /// Whether there are none.
    pub(super) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Whether a page is one of these.
    pub(super) fn has(&self, page: PageNumber) -> bool {
        self.regions.region(page).is_some()
    }

    /// Of how many pages of each region the station was told.
    pub(super) fn told(&self) -> impl Iterator<Item = (PageRun, u64)> {
        self.regions.told()
    }

    pub(super) fn is_apart_from(&self, region: &Region) -> bool {
        self.regions.is_apart(region)
    }

    pub(super) fn add_region(&mut self, region: Region) {
        let here = self.regions.rank;
        self.regions.add(region, |place, manager| {
            Entry::fresh(place.unwrap_or(manager), here)
        });
    }

    pub(super) fn sharing(&self, page: PageNumber) -> Option<Sharing> {
        let entry = self.regions.get(page)?;
        entry.state.is_owned().then(|| Sharing {
            is_unseen: entry.state == State::Sole,
            copies: self.copies.of(page),
        })
    }

    /// What is known of a page of these regions.
    fn entry(&mut self, page: PageNumber) -> &mut Entry {
        let entry = self.regions.get_mut(page);
        entry.expect("whoever names a page has looked whether it is one of these")
    }

    fn set_all(&mut self, pages: impl IntoIterator<Item = PageNumber>, state: State) {
        pages
            .into_iter()
            .for_each(|page| self.entry(page).state = state);
    }

    /// What was asked for has come.
    fn arrived(&mut self, page: PageNumber, now: Time) {
        self.asked -= 1;
        self.entry(page).asked = Access::None;
        self.wake(page, now);
    }

    /// Whoever waits for a page goes on, or asks again.
    fn wake(&mut self, page: PageNumber, now: Time) {
        let wake_up = self.settings.wake_up;
        let entry = self.entry(page);
        if std::mem::take(&mut entry.is_awaited) {
            entry.kept_until = now + wake_up;
            self.awaited -= 1;
            self.last_came = now;
        }
    }

    fn is_of_team(&self, rank: Rank) -> bool {
        rank.0 < self.regions.size
    }
}

impl<V: View> PageProtocol for Sequential<'_, V> {
    type Message = SequentialMessage;

    fn is_sound(&self, message: &ToPeer) -> bool {
        let ToPeer::Sequential(message) = message else {
            return true;
        };
        match message {
            SequentialMessage::Want(want) => {
                self.pages.regions.hold(want.run) && self.pages.is_of_team(want.asker)
            }
            SequentialMessage::Copies(pages) | SequentialMessage::Renewed(pages) => {
                self.pages.regions.hold(pages.run)
            }
            SequentialMessage::Grant(grant) => {
                self.pages.regions.hold(grant.pages.run)
                    && grant.copies.is_within(self.context.size)
            }
            SequentialMessage::Drop { run, heir } => {
                self.pages.regions.hold(*run) && self.pages.is_of_team(*heir)
            }
            SequentialMessage::Dropped(run) => self.pages.regions.hold(*run),
        }
    }

    fn access(&mut self, page: PageNumber, wants: Access) -> Result<bool, Error> {
        let entry = self.pages.regions.get(page).ok_or(Error::NoRegion(page))?;
        if entry.state.access() < wants {
            match entry.state {
                _ if entry.asked != Access::None => {}
                State::Untouched => self.begin(page, wants),
                State::Shared => self.claim(page),
                State::Void | State::Copy => self.ask(page, wants),
                State::Loading | State::Sole => {}
            }
            if wants == Access::Write && self.pages.entry(page).asked == wants {
                self.claim_ahead(page);
            }
        }
        let (now, hold) = (self.context.now, self.pages.settings.hold);
        let entry = self.pages.entry(page);
        let is_ready = entry.state.access() >= wants;
        if is_ready {
            let until = now + Span(hold.0 / USE_PART);
            entry.kept_until = until;
            if !self.pages.demands.is_empty() {
                // It is awake, so others wait no longer than that.
                self.pages.due = self.pages.due.min(until);
            }
        } else if !std::mem::replace(&mut entry.is_awaited, true) {
            self.pages.awaited += 1;
            self.context.turn.waits(now);
            if self.pages.taken.contains(&page) {
                let worked = now.since(self.pages.last_came);
                self.context.turn.wants_back(Prize::Page(page), worked);
            }
        }
        Ok(is_ready)
    }

    fn take(&mut self, from: Rank, message: SequentialMessage) -> Result<(), Error> {
        match message {
            SequentialMessage::Want(want) => self.demand(Demand::Want(want)),
            SequentialMessage::Copies(pages) => self.take_copies(from, &pages)?,
            SequentialMessage::Renewed(pages) => self.take_renewed(from, &pages)?,
            SequentialMessage::Grant(grant) => self.take_grant(from, &grant)?,
            SequentialMessage::Drop { run, heir } => {
                let is_copy = |page| self.pages.entry(page).state == State::Copy;
                if !run.pages().all(is_copy) {
                    return Err(Error::Violation(
                        from,
                        "the end of a copy that was not sent",
                    ));
                }
                self.demand(Demand::Drop { run, heir });
            }
            SequentialMessage::Dropped(run) => self.take_confirmation(from, run)?,
        }
        self.meet_demands();
        Ok(())
    }

    fn loaded(&mut self, pages: &Pages) -> Result<(), Error> {
        let is_loading = |page: &PageNumber| {
            let entry = self.pages.regions.get(*page);
            entry.is_some_and(|entry| entry.state == State::Loading)
        };
        let came: Vec<PageNumber> = pages.run.pages().filter(is_loading).collect();
        for run in PageRun::compact(came) {
            self.pages.set_all(run.pages(), State::Shared);
            for page in run.pages() {
                self.pages.wake(page, self.context.now);
            }
            self.context
                .view
                .bring(run, pages.bytes_of(run), Access::Read);
        }
        self.meet_demands();
        Ok(())
    }

    fn rests(&mut self) -> bool {
        self.pages.trail.end();
        self.pages.store_trail.end();
        self.pages.migration.end();
        self.pages.clusters.end();
        self.pages.taken.clear();
        self.context.turn.forget_fights();
        self.meet_demands();
        let rests = self.pages.asked == 0 && self.is_confirmed();
        if rests {
            self.renew_copies();
        }
        rests
    }

    fn cut(&mut self, changed: Option<&PageSet>) -> PageSet {
        let pages = &mut *self.pages;
        let part = pages.regions.part(changed, |entry| entry.state.is_here());
        let is_sole = |page: &PageNumber| pages.entry(*page).state == State::Sole;
        let sole: Vec<PageNumber> = part.iter().filter(is_sole).collect();
        pages.set_all(sole.iter().copied(), State::Shared);
        let is_closed = |entry: Entry| entry.state.access() == Access::Read;
        for run in pages.regions.with_gaps(sole, is_closed) {
            self.context.view.set_access(run, Access::Read);
        }
        part
    }

    fn lacks_pages(&self) -> bool {
        let mut states = self.pages.regions.entries().map(|(_, entry)| entry.state);
        states.any(|state| state.is_owned() && !state.is_here())
    }
}

impl<V: View> Sequential<'_, V> {
    /// Copies have come that were asked for. Some may be here, for they came anew as well.
    fn take_copies(&mut self, from: Rank, pages: &Pages) -> Result<(), Error> {
        self.see_stores();
        let mut lacking = Vec::new();
        for page in pages.run.pages() {
            let entry = self.pages.entry(page);
            match (entry.state, entry.asked) {
                (State::Void, Access::Read) => lacking.push(page),
                (State::Copy, Access::Read) => {}
                _ => {
                    let what = "a copy that nobody asked for";
                    return Err(Error::Violation(from, what));
                }
            }
            (entry.state, entry.owner) = (State::Copy, from);
            self.pages.arrived(page, self.context.now);
        }
        for run in PageRun::compact(lacking) {
            self.bring_copies(run, pages);
        }
        Ok(())
    }

    /// Copies have come anew, unasked. Whoever has asked for them meanwhile is answered all the same.
    fn take_renewed(&mut self, from: Rank, pages: &Pages) -> Result<(), Error> {
        self.see_stores();
        for page in pages.run.pages() {
            let entry = self.pages.entry(page);
            if entry.state != State::Void {
                return Err(Error::Violation(from, "a copy anew of a page that is here"));
            }
            entry.state = State::Copy;
            if entry.asked == Access::None {
                entry.owner = from;
            }
            self.pages.wake(page, self.context.now);
        }
        self.bring_copies(pages.run, pages);
        Ok(())
    }

    fn bring_copies(&mut self, run: PageRun, pages: &Pages) {
        self.pages.fetched.add(run.count);
        self.context
            .view
            .bring(run, pages.bytes_of(run), Access::Read);
    }

    /// Pages have come to be owned here.
    fn take_grant(&mut self, from: Rank, grant: &Grant) -> Result<(), Error> {
        self.see_stores();
        let Grant {
            pages,
            content,
            copies,
        } = grant;
        let here = self.context.rank;
        for page in pages.run.pages() {
            let entry = self.pages.entry(page);
            let is_due = match content {
                Content::Untouched => entry.state == State::Void && entry.asked != Access::None,
                Content::Kept => (entry.state, entry.asked) == (State::Copy, Access::Write),
                Content::Sent => (entry.state, entry.asked) == (State::Void, Access::Write),
            };
            if !is_due {
                return Err(Error::Violation(from, "a page that nobody asked for"));
            }
            entry.owner = here;
            if *content == Content::Untouched {
                entry.state = State::Untouched;
                self.pages.claims.remove(&page);
                self.pages.arrived(page, self.context.now);
            } else {
                entry.state = State::Shared;
                self.pages.claims.entry(page).or_default().copies = Some(copies.clone());
            }
        }
        if *content == Content::Sent {
            self.pages.fetched.add(pages.run.count);
            let access = match copies.is_empty() {
                true => Access::Write,
                false => Access::Read,
            };
            self.context.view.bring(pages.run, &pages.bytes, access);
        }
        self.store_if_alone(pages.run);
        Ok(())
    }

    /// Somebody has no copies any more.
    fn take_confirmation(&mut self, from: Rank, run: PageRun) -> Result<(), Error> {
        for page in run.pages() {
            match self.pages.claims.get_mut(&page) {
                Some(claim) => claim.gone.insert(from),
                None if self.pages.unconfirmed > 0 => self.pages.unconfirmed -= 1,
                None => {
                    let what = "the end of a copy that nobody waits for";
                    return Err(Error::Violation(from, what));
                }
            }
        }
        self.store_if_alone(run);
        Ok(())
    }

    /// Opens those pages of a run to stores that were claimed, and of which all copies are gone, or
    /// [linger](lingering).
    fn store_if_alone(&mut self, run: PageRun) {
        let is_early = self.pages.may_linger(run.first);
        let (mut alone, mut unconfirmed) = (Vec::new(), 0);
        for page in run.pages() {
            let claim = self.pages.claims.get(&page);
            let left = |claim: &Claim| Some(claim.copies.as_ref()?.len_without(&claim.gone));
            let Some(copies) = claim.and_then(left) else {
                continue;
            };
            if copies == 0 || is_early || canary::strikes(Canary::StoreEarly) {
                alone.push(page);
                unconfirmed += copies;
            }
        }
        if is_early {
            self.pages.unconfirmed += unconfirmed;
        }
        for page in &alone {
            self.pages.claims.remove(page);
            self.pages.arrived(*page, self.context.now);
        }
        self.open(alone);
    }

    /// Lets the program store to pages that are owned here, and of which nobody has a copy.
    fn open(&mut self, pages: Vec<PageNumber>) {
        let Context { cuts, view, .. } = &mut *self.context;
        cuts.about_to_change(&pages, view);
        self.pages.set_all(pages.iter().copied(), State::Sole);
        view.set_each(pages, Access::Write);
    }
}
