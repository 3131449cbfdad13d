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
//! Beside them, [`message_log`] keeps what workers have stored and received, so that they need not go back when another station is lost.
//!
//! `pages` says what a page protocol is, and where that of another consistency model goes. Synchronisation
//! and cuts are the same for all of them.
//!
//! A team lives as long as all its stations do: when one is lost, the heap goes back to the recovery line
//! and another team goes on from there. So nothing here is sent twice, and no message is from another
//! life: whoever has a connection has it to a station of this team. Only the log outlasts a team, and the workers that stay by it.

mod checkpoint;
mod hold_window;
pub mod liveness;
pub mod message_log;
mod pages;
mod snoop_framing;
mod sync;

use std::collections::VecDeque;

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{SnoopMessage, ToPeer, WeakMessage};
pub use plurix_wire::message::team_checkpoint::BarrierKind;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, SyncState};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Interval, PageNumber, Rank, RankSet};

use crate::Time;
use checkpoint::CheckpointState;
pub use checkpoint::{
    CheckpointChain, CheckpointClient, CheckpointClientSettings, CheckpointCommand,
    CheckpointRequest, UnexpectedReply,
};
use hold_window::HoldWindow;
use message_log::{MessageLogging, ReplayGuard};
pub use pages::{
    Access, Consistency, PAGE_TABLE_COUNTERS, PageTable, Placement, Region, Settings, Sharing, View,
};
use pages::{HostSharedPages, PageProtocol as _, SequentialPages, WeakPages};
pub use snoop_framing::SnoopFraming;
use sync::Synchronizer;
pub use sync::{Contributions, Ticket};

/// Who coordinates barriers, locks, flags and counters.
const COORDINATOR: Rank = Rank(0);
/// No station has more questions under way than its read-ahead leads to; a bound for those that have gone
/// mad.
const MAX_EARLY_MESSAGES: usize = 1 << 16;

/// What a driver carries out.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Send this to another station.
    Send(Rank, ToPeer),
    /// Get these pages of the recovery line that the team goes on from, for [`loaded`](Peer::on_pages_loaded).
    Load(PageRange),
    /// Call [`open_barrier`](Peer::open_barrier), once what was to be told before is on its way: others shall
    /// not wait for what this station does at a cut.
    OpenBarrier,
    /// A barrier that is a cut has opened: hand over what [`collect`](Peer::collect) returns.
    Checkpoint {
        /// Which.
        barrier: CheckpointBarrier,
        /// Pages of this station's part.
        pages: u64,
        /// At the coordinator, what belongs to the line beside the pages.
        sync_state: Option<SyncState>,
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
    Aborted(Rank),
    /// A worker has done something else in a phase than the last time, so what others have [logged](message_log) does not fit it. The next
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
    sync: Synchronizer,
    weak: WeakPages,
    sequential: SequentialPages,
    /// In place of both, if all stations have the same memory.
    host_shared: Option<HostSharedPages>,
    /// What others ask about pages in an interval that has not begun here.
    early_messages: Vec<(Rank, ToPeer)>,
    /// Who needs nothing of this station any more.
    departed: RankSet,
    /// If it keeps a log.
    message_logging: Option<Box<MessageLogging>>,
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
    is_at_barrier: bool,
    hold_window: HoldWindow,
    checkpoint: CheckpointState,
    view: ReplayGuard<V>,
    /// What it says to itself.
    loopback: VecDeque<ToPeer>,
    commands: VecDeque<Command>,
}

impl<V> Context<V> {
    /// Whether something that others want stays here for now; `requester` is who wants it, if it is a page. `is_waiting` says whether
    /// a worker waits for a page.
    fn should_defer(&mut self, is_waiting: bool, requester: Option<Rank>) -> bool {
        let is_waiting = is_waiting || self.hold_window.awaited_locks > 0;
        let has_priority = requester.is_some_and(|requester| self.rank < requester);
        !self.is_at_barrier
            && self
                .hold_window
                .should_defer(self.now, is_waiting, has_priority)
    }

    fn send(&mut self, rank: Rank, message: impl Into<ToPeer>) {
        let message = message.into();
        if rank == self.rank {
            self.loopback.push_back(message);
        } else {
            self.commands.push_back(Command::Send(rank, message));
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
                is_at_barrier: false,
                hold_window: HoldWindow::new(settings.max_hold_window),
                checkpoint: CheckpointState::default(),
                view: ReplayGuard::new(view),
                loopback: VecDeque::new(),
                commands: VecDeque::new(),
            },
            sync: Synchronizer::new(rank, size),
            weak: WeakPages::new(rank, size, settings.clone()),
            sequential: SequentialPages::new(rank, size, settings),
            host_shared: None,
            early_messages: Vec::new(),
            departed: RankSet::default(),
            message_logging: None,
        }
    }

    /// Takes the same place in the next team, with the memory of workers that were [suspended](Self::suspend). It has no regions
    /// yet, and knows nothing of pages.
    pub fn reset_for_replay(&mut self) {
        let Context {
            rank,
            size,
            interval,
            now: _,
            is_at_barrier,
            hold_window,
            checkpoint,
            view,
            loopback,
            commands,
        } = &mut self.context;
        let settings = self.weak.settings().clone();
        (*interval, *is_at_barrier) = (Interval(0), false);
        (*hold_window, *checkpoint) = (
            HoldWindow::new(settings.max_hold_window),
            CheckpointState::default(),
        );
        view.reset_pages();
        loopback.clear();
        commands.clear();
        self.sync = Synchronizer::new(*rank, *size);
        self.weak = WeakPages::new(*rank, *size, settings.clone());
        self.sequential = SequentialPages::new(*rank, *size, settings);
        self.message_logging
            .iter_mut()
            .for_each(|it| it.reset_progress());
        self.early_messages.clear();
        self.departed = RankSet::default();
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
        &self.context.view.inner
    }

    /// Its pages, for what the protocol does not do with them.
    pub fn view_mut(&mut self) -> &mut V {
        &mut self.context.view.inner
    }

    /// Whether this station does something as soon as it hears what [can wait](ToPeer::can_wait) for its workers.
    #[must_use]
    pub fn has_deferred_work(&self) -> bool {
        self.sync.has_deferred_messages()
            || self.weak.has_queued_prefetches()
            || self.sequential.has_deferred_requests()
    }

    /// What is to be done next.
    pub fn poll(&mut self) -> Option<Command> {
        self.context.commands.pop_front()
    }

    /// Takes what `from` has sent.
    pub fn handle(&mut self, from: Rank, message: ToPeer) -> Result<(), Error> {
        self.dispatch(from, message)?;
        self.drain_loopback()
    }

    /// The team is done, as all its stations know: nothing more is asked of others.
    pub fn leave(&mut self) {
        self.broadcast(&ToPeer::Leave);
    }

    /// This station cannot go on, and so the team cannot.
    pub fn abort(&mut self) {
        self.broadcast(&ToPeer::Abort);
    }

    /// Whether a station needs nothing of this one any more; its connection may end.
    #[must_use]
    pub fn has_left(&self, rank: Rank) -> bool {
        self.departed.contains(rank)
    }

    fn broadcast(&mut self, message: &ToPeer) {
        let own = self.context.rank;
        for rank in (0..self.context.size).map(Rank).filter(|rank| *rank != own) {
            self.context.send(rank, message.clone());
        }
    }

    /// Hears what it says to itself.
    fn drain_loopback(&mut self) -> Result<(), Error> {
        while let Some(message) = self.context.loopback.pop_front() {
            self.dispatch(self.context.rank, message)?;
        }
        Ok(())
    }

    /// Takes a message. What is asked about pages waits until the interval has begun here that it is of: a barrier
    /// may be a cut, and what follows is none of it.
    fn dispatch(&mut self, from: Rank, message: ToPeer) -> Result<(), Error> {
        if !self.weak().is_valid(&message) || !self.sequential().is_valid(&message) {
            return Err(Error::Violation(from, "pages or ranks that there are not"));
        }
        let interval = message.interval().unwrap_or(self.context.interval);
        match interval.0.wrapping_sub(self.context.interval.0) {
            0 => {}
            1 if mutant_skips_deferral(&message) => {}
            1 if self.early_messages.len() < MAX_EARLY_MESSAGES => {
                self.early_messages.push((from, message));
                return Ok(());
            }
            _ => return Err(Error::Violation(from, "a question of another interval")),
        }
        match message {
            ToPeer::Weak(message) => {
                self.weak().handle(from, message)?;
                self.resume_deferred()
            }
            ToPeer::Sequential(message) => {
                self.sequential().handle(from, message)?;
                self.resume_deferred()
            }
            ToPeer::FromCoordinator(message) if from == COORDINATOR => {
                self.handle_coordinator_message(message)
            }
            ToPeer::ToCoordinator(message) => {
                let coordinator = self.sync.coordinator.as_mut();
                let coordinator =
                    coordinator.ok_or(Error::Violation(from, MISROUTED_COORDINATOR_MESSAGE))?;
                for (rank, reply) in coordinator.handle(from, message)? {
                    self.context.send(rank, reply);
                }
                Ok(())
            }
            ToPeer::FromCoordinator(_) => {
                Err(Error::Violation(from, MISROUTED_COORDINATOR_MESSAGE))
            }
            ToPeer::Leave => {
                self.departed.insert(from);
                Ok(())
            }
            // The driver reports received bytes to the failure detector.
            ToPeer::Heartbeat => Ok(()),
            ToPeer::Abort => Err(Error::Aborted(from)),
            // Who hears no datagrams sends none.
            ToPeer::Snoop(SnoopMessage::Endpoint(_)) => Ok(()),
            ToPeer::Snoop(_) => Err(Error::Violation(from, "what is between drivers")),
        }
    }
}

fn mutant_skips_deferral(message: &ToPeer) -> bool {
    match message {
        ToPeer::Weak(WeakMessage::Fetch { .. }) => mutant::triggers(Mutant::ServeEarly),
        ToPeer::Weak(WeakMessage::Diffs(_)) => mutant::triggers(Mutant::LateCheckpointBarrier),
        _ => false,
    }
}

const MISROUTED_COORDINATOR_MESSAGE: &str = "what is between the coordinator and others";
