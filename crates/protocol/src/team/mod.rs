//! A station among the others of its team: how its workers meet theirs, the pages that they share, and what
//! of these becomes a recovery line.
//!
//! ```text
//!   workers                  Peer                                        other stations
//!   fault ────────────────► pages: a protocol for each model ──────────► the same protocol
//!                              ▲ release, acquire, cut
//!   barrier, lock, flag ──► synchronisation ── ToCoordinator ──────────► coordinator, at the first one
//!   barrier that is a cut ──► cuts ── Succession, Keeper ──────────────► page server
//! ```
//!
//! Beside them, [`log`] keeps what workers have stored and received, so that they need not go back when another station is lost.
//!
//! `pages` says what a page protocol is, and where that of another consistency model goes. Synchronisation
//! and cuts are the same for all of them.
//!
//! A team lives as long as all its stations do: when one is lost, the heap goes back to the recovery line
//! and another team goes on from there. So nothing here is sent twice, and no message is from another
//! life: whoever has a connection has it to a station of this team. Only the log outlasts a team, and the workers that stay by it.

mod cuts;
pub mod liveness;
pub mod log;
mod pages;
mod parcels;
mod synchronisation;
mod turns;

use std::collections::VecDeque;

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::PageRun;
use plurix_wire::message::peer::{Apart, ToPeer, WeakMessage};
pub use plurix_wire::message::recovery_line::Boundary;
use plurix_wire::message::recovery_line::{Cut, Marks};
use plurix_wire::{Interval, PageNumber, Rank, RankSet};

use crate::Time;
use cuts::Cuts;
pub use cuts::{Job, Keeper, KeeperCommand, KeeperSettings, Succession, Unasked};
use log::{Curtain, Logging};
pub use pages::{
    Access, COUNTS, Consistency, PageTable, Placement, Region, Settings, Sharing, View,
};
use pages::{CommonPages, PageProtocol as _, SequentialPages, WeakPages};
pub use parcels::Parcels;
use synchronisation::Synchronisation;
pub use synchronisation::{Brought, Ticket};
use turns::Turn;

/// Who coordinates barriers, locks, flags and counters.
const COORDINATOR: Rank = Rank(0);
/// No station has more questions under way than its read-ahead leads to; a bound for those that have gone
/// mad.
const EARLY_MAX: usize = 1 << 16;

/// What a driver carries out.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Send this to another station.
    Tell(Rank, ToPeer),
    /// Get these pages of the recovery line that the team goes on from, for [`loaded`](Peer::loaded).
    Load(PageRun),
    /// Call [`open_barrier`](Peer::open_barrier), once what was to be told before is on its way: others shall
    /// not wait for what this station does at a cut.
    Open,
    /// A barrier that is a cut has opened: hand over what [`collect`](Peer::collect) returns.
    Cut {
        /// Which.
        cut: Cut,
        /// Pages of this station's part.
        pages: u64,
        /// At the coordinator, what belongs to the line beside the pages.
        marks: Option<Marks>,
    },
}

/// Why a station cannot go on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The program touched a page that is in no region.
    #[error("{0} belongs to no region of the team")]
    NoRegion(PageNumber),
    /// A station broke the protocol, or is of another version.
    #[error("{0} sent what it must not: {1}; are all stations of one version?")]
    Violation(Rank, &'static str),
    /// A station has given the team up.
    #[error("{0} has given the team up; what it reports says why")]
    GivenUp(Rank),
    /// A worker has done something else in a phase than the last time, so what others have [logged](log) does not fit it. The next
    /// team computes all again.
    #[error("worker {worker} has done something else when phase {phase} ran again")]
    Diverged {
        /// Which.
        worker: usize,
        /// When.
        phase: u64,
    },
}

/// The state machine of one station in its team.
#[derive(Debug, Clone)]
pub struct Peer<V> {
    context: Context<V>,
    synchronisation: Synchronisation,
    weak: WeakPages,
    sequential: SequentialPages,
    /// In place of both, if all stations have the same memory.
    common: Option<CommonPages>,
    /// What others ask about pages in an interval that has not begun here.
    early: Vec<(Rank, ToPeer)>,
    /// Who needs nothing of this station any more.
    left: RankSet,
    /// If it keeps a log.
    logging: Option<Box<Logging>>,
}

/// What all parts of a station know, and how they reach the others.
#[derive(Debug, Clone)]
struct Context<V> {
    rank: Rank,
    size: u16,
    interval: Interval,
    /// As the driver has said last.
    now: Time,
    /// All workers here wait at a barrier.
    rests: bool,
    turn: Turn,
    cuts: Cuts,
    view: Curtain<V>,
    /// What it says to itself.
    inbox: VecDeque<ToPeer>,
    out: VecDeque<Command>,
}

impl<V> Context<V> {
    /// Whether something that others want stays here for now; `other` is who wants it, if it is a page. `waits` says whether
    /// a worker waits for a page.
    fn keeps(&mut self, waits: bool, other: Option<Rank>) -> bool {
        let waits = waits || self.turn.awaited > 0;
        let comes_first = other.is_some_and(|other| self.rank < other);
        !self.rests && self.turn.keeps(self.now, waits, comes_first)
    }

    fn tell(&mut self, rank: Rank, message: impl Into<ToPeer>) {
        let message = message.into();
        if rank == self.rank {
            self.inbox.push_back(message);
        } else {
            self.out.push_back(Command::Tell(rank, message));
        }
    }
}

impl<V: View> Peer<V> {
    /// Station `rank` of a team of `size`, which has its pages in `view`.
    ///
    /// # Panics
    /// If there is no such rank.
    #[must_use]
    pub fn new(rank: Rank, size: u16, settings: Settings, view: V) -> Self {
        assert!(rank.0 < size, "{rank} in a team of {size}");
        Self {
            context: Context {
                rank,
                size,
                interval: Interval(0),
                now: Time(0),
                rests: false,
                turn: Turn::new(settings.turn),
                cuts: Cuts::default(),
                view: Curtain::before(view),
                inbox: VecDeque::new(),
                out: VecDeque::new(),
            },
            synchronisation: Synchronisation::new(rank, size),
            weak: WeakPages::new(rank, size, settings.clone()),
            sequential: SequentialPages::new(rank, size, settings),
            common: None,
            early: Vec::new(),
            left: RankSet::default(),
            logging: None,
        }
    }

    /// Takes the same place in the next team, with the memory of workers that were [suspended](Self::suspend). It has no regions
    /// yet, and knows nothing of pages.
    pub fn renew(&mut self) {
        let Context {
            rank,
            size,
            interval,
            now: _,
            rests,
            turn,
            cuts,
            view,
            inbox,
            out,
        } = &mut self.context;
        let settings = self.weak.settings().clone();
        (*interval, *rests) = (Interval(0), false);
        (*turn, *cuts) = (Turn::new(settings.turn), Cuts::default());
        view.forget_pages();
        inbox.clear();
        out.clear();
        self.synchronisation = Synchronisation::new(*rank, *size);
        self.weak = WeakPages::new(*rank, *size, settings.clone());
        self.sequential = SequentialPages::new(*rank, *size, settings);
        self.logging.iter_mut().for_each(|it| it.leave_team());
        self.early.clear();
        self.left = RankSet::default();
    }

    /// Its place in the team.
    #[must_use]
    pub fn rank(&self) -> Rank {
        self.context.rank
    }

    /// How many barriers it has passed.
    #[must_use]
    pub fn interval(&self) -> Interval {
        self.context.interval
    }

    /// Its pages.
    #[must_use]
    pub fn view(&self) -> &V {
        &self.context.view.behind
    }

    /// Its pages, for what the protocol does not do with them.
    pub fn view_mut(&mut self) -> &mut V {
        &mut self.context.view.behind
    }

    /// Whether this station does something as soon as it hears what [can wait](ToPeer::can_wait) for its workers.
    #[must_use]
    pub fn awaits_news(&self) -> bool {
        self.synchronisation.is_owing() || self.weak.is_wishing() || self.sequential.is_wanted()
    }

    /// What is to be done next.
    pub fn poll(&mut self) -> Option<Command> {
        self.context.out.pop_front()
    }

    /// Takes what `from` has sent.
    pub fn handle(&mut self, from: Rank, message: ToPeer) -> Result<(), Error> {
        self.take(from, message)?;
        self.settle()
    }

    /// The team is done, as all its stations know: nothing more is asked of others.
    pub fn leave(&mut self) {
        self.tell_all(&ToPeer::Leave);
    }

    /// This station cannot go on, and so the team cannot.
    pub fn give_up(&mut self) {
        self.tell_all(&ToPeer::GiveUp);
    }

    /// Whether a station needs nothing of this one any more; its connection may end.
    #[must_use]
    pub fn has_left(&self, rank: Rank) -> bool {
        self.left.contains(rank)
    }

    fn tell_all(&mut self, message: &ToPeer) {
        let own = self.context.rank;
        for rank in (0..self.context.size).map(Rank).filter(|rank| *rank != own) {
            self.context.tell(rank, message.clone());
        }
    }

    /// Hears what it says to itself.
    fn settle(&mut self) -> Result<(), Error> {
        while let Some(message) = self.context.inbox.pop_front() {
            self.take(self.context.rank, message)?;
        }
        Ok(())
    }

    /// Takes a message. What is asked about pages waits until the interval has begun here that it is of: a barrier
    /// may be a cut, and what follows is none of it.
    fn take(&mut self, from: Rank, message: ToPeer) -> Result<(), Error> {
        if !self.weak().is_sound(&message) || !self.sequential().is_sound(&message) {
            return Err(Error::Violation(from, "pages or ranks that there are not"));
        }
        let interval = message.interval().unwrap_or(self.context.interval);
        match interval.0.wrapping_sub(self.context.interval.0) {
            0 => {}
            1 if breaks_rule(&message) => {}
            1 if self.early.len() < EARLY_MAX => {
                self.early.push((from, message));
                return Ok(());
            }
            _ => return Err(Error::Violation(from, "a question of another interval")),
        }
        match message {
            ToPeer::Weak(message) => {
                self.weak().take(from, message)?;
                self.go_on()
            }
            ToPeer::Sequential(message) => {
                self.sequential().take(from, message)?;
                self.go_on()
            }
            ToPeer::FromCoordinator(message) if from == COORDINATOR => {
                self.take_of_coordinator(message)
            }
            ToPeer::ToCoordinator(message) => {
                let coordinator = self.synchronisation.coordinator.as_mut();
                let coordinator = coordinator.ok_or(Error::Violation(from, NO_COORDINATOR))?;
                for (rank, reply) in coordinator.take(from, message)? {
                    self.context.tell(rank, reply);
                }
                Ok(())
            }
            ToPeer::FromCoordinator(_) => Err(Error::Violation(from, NO_COORDINATOR)),
            ToPeer::Leave => {
                self.left.insert(from);
                Ok(())
            }
            // The driver reports received bytes to the failure detector.
            ToPeer::Heartbeat => Ok(()),
            ToPeer::GiveUp => Err(Error::GivenUp(from)),
            // Who hears no datagrams sends none.
            ToPeer::Apart(Apart::Hears(_)) => Ok(()),
            ToPeer::Apart(_) => Err(Error::Violation(from, "what is between drivers")),
        }
    }
}

fn breaks_rule(message: &ToPeer) -> bool {
    match message {
        ToPeer::Weak(WeakMessage::Fetch { .. }) => canary::strikes(Canary::ServeEarly),
        ToPeer::Weak(WeakMessage::Changes(_)) => canary::strikes(Canary::CutLate),
        _ => false,
    }
}

const NO_COORDINATOR: &str = "what is between the coordinator and others";
