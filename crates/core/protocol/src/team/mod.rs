//! The protocol state machine of one station in a team: synchronization, page coherence and
//! checkpointing.
//!
//! ```text
//!   workers                  Peer                                         other stations
//!   page fault ───────────► pages: one protocol per model ──────────────► the same protocol
//!                              ▲ release, acquire, checkpoint
//!   barrier, flag ────────► sync ── ToCoordinator ──────────────────────► coordinator (rank 0)
//!   lock ─────────────────► sync ── LockMessage ────────────────────────► the lock's manager
//!   checkpoint barrier ───► checkpoint ── CheckpointClient ─────────────► page servers
//! ```
//!
//! Optionally, [`message_log`] records what the workers store and receive, so that they do not have
//! to roll back when another station fails.
//!
//! The `pages` module defines the interface of a page protocol and is the place to add a
//! consistency model. Synchronization and checkpointing are the same for all models. [`Settings`]
//! holds the tuning parameters of all of them.
//!
//! A membership epoch of a team ends when any of its stations fails. The heap then rolls back to
//! the latest checkpoint, and the next epoch resumes from there. Connections never span epochs, so
//! this protocol needs no retransmission and never sees a stale message. Only the message log and
//! the workers that it protects outlive an epoch.

mod checkpoint;
mod hold_window;
pub mod liveness;
pub mod message_log;
mod pages;
mod settings;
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
use crate::state_hash::NoDebug;
use checkpoint::CheckpointState;
pub use checkpoint::{
    BufferLimits, CheckpointChain, CheckpointClient, CheckpointClientSettings, CheckpointCommand,
    CheckpointRequest, Lane, LinkId, UnexpectedReply,
};
use hold_window::HoldWindow;
use message_log::{MessageLogging, ReplayGuard};
pub use pages::{Access, Consistency, Placement, Region, Sharing, View};
use pages::{PageStatistics, Protocols, Regions};
pub use settings::{InvalidSetting, Settings};
pub use snoop_framing::SnoopFraming;
use sync::Synchronizer;
pub use sync::{Contributions, Ticket};

/// The rank that coordinates barriers, flags and counters.
const COORDINATOR: Rank = Rank(0);
/// Maximum number of requests that are buffered because they cannot be served yet. Prefetch limits
/// keep correct peers below this bound, so it only guards against faulty peers.
const MAX_EARLY_MESSAGES: usize = 1 << 16;

/// An action that the driver must perform for a [`Peer`].
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Send this message to the station of this rank.
    Send(Rank, ToPeer),
    /// Load these pages from the checkpoint that the team resumed from, and pass them to
    /// [`on_pages_loaded`](Peer::on_pages_loaded).
    Load(PageRange),
    /// Flush the messages queued so far, then call [`open_barrier`](Peer::open_barrier). This order
    /// keeps the other stations from waiting for this station's checkpoint work.
    OpenBarrier,
    /// A checkpoint barrier has opened. Upload the pages that [`collect`](Peer::collect) returns.
    Checkpoint {
        /// Identifies the checkpoint.
        barrier: CheckpointBarrier,
        /// Number of pages in this station's shard.
        pages: u64,
        /// The flags and counters to save with the checkpoint. `Some` only at the coordinator.
        sync_state: Option<SyncState>,
    },
    /// The upload of this checkpoint has stalled, and its pages were discarded so that the workers
    /// can continue. Submit [`CheckpointRequest::Abandon`].
    AbandonCheckpoint(CheckpointBarrier),
}

/// An error that stops a station from continuing in its team.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The program accessed a page outside all regions.
    #[error("{0} is outside all regions of the team")]
    NoRegion(PageNumber),
    /// A station violated the protocol, possibly because it runs a different version.
    #[error("protocol violation by {0}: {1}; check that all stations run the same version")]
    Violation(Rank, &'static str),
    /// Another station aborted the team.
    #[error("{0} aborted the team; see that station's error output for the cause")]
    Aborted(Rank),
    /// A re-executed phase behaved differently than the first time, so the [message
    /// logs](message_log) no longer match it. The next membership epoch recomputes everything since
    /// the checkpoint.
    #[error("worker {worker} behaved nondeterministically when phase {phase} was re-executed")]
    Diverged {
        /// The worker's index in the team.
        worker: usize,
        /// The phase that was being re-executed.
        phase: u64,
    },
}

/// Reports a protocol `violation` by the station `from` unless `is_valid` is true.
fn ensure(is_valid: bool, from: Rank, violation: &'static str) -> Result<(), Error> {
    is_valid
        .then_some(())
        .ok_or(Error::Violation(from, violation))
}

/// The protocol state machine of one station in a team.
#[derive(Debug, Clone)]
pub struct Peer<V> {
    context: Context<V>,
    sync: Synchronizer,
    protocols: Protocols,
    /// The regions of all protocols.
    regions: Regions<()>,
    /// Messages that belong to the next interval, which has not started on this station yet.
    early_messages: Vec<(Rank, ToPeer)>,
    /// Stations that have finished and will send no more requests.
    departed: RankSet,
    /// `Some` if message logging is enabled.
    message_logging: Option<Box<MessageLogging>>,
}

/// State and send queues shared by all components of a [`Peer`].
#[derive(Debug, Clone)]
struct Context<V> {
    rank: Rank,
    size: u16,
    settings: NoDebug<Settings>,
    statistics: NoDebug<PageStatistics>,
    interval: Interval,
    /// The time of the driver's latest tick.
    now: Time,
    /// Set while all local workers wait at a barrier.
    is_at_barrier: bool,
    /// Whether the station has sent the coordinator a request since its latest arrival.
    has_requested: bool,
    hold_window: HoldWindow,
    checkpoint: CheckpointState,
    view: ReplayGuard<V>,
    /// Messages that this station has sent to itself.
    loopback: VecDeque<ToPeer>,
    commands: VecDeque<Command>,
}

impl<V> Context<V> {
    /// Returns whether the hold window defers a remote request. `requester` is `Some` for page
    /// requests.
    fn should_defer(&mut self, requester: Option<Rank>) -> bool {
        let has_priority = requester.is_some_and(|requester| self.rank < requester);
        !self.is_at_barrier && self.hold_window.should_defer(self.now, has_priority)
    }

    fn send(&mut self, rank: Rank, message: impl Into<ToPeer>) {
        let message = message.into();
        self.has_requested |= matches!(&message, ToPeer::ToCoordinator(it) if !it.is_arrival());
        if rank == self.rank {
            self.loopback.push_back(message);
        } else {
            self.commands.push_back(Command::Send(rank, message));
        }
    }
}

impl<V: View> Peer<V> {
    /// Creates the station `rank` of a team of `size` stations. `view` is its page memory.
    ///
    /// # Panics
    /// If `rank` is not less than `size`, or if `settings` are [invalid](Settings::validate).
    #[must_use]
    pub fn new(rank: Rank, size: u16, settings: Settings, view: V) -> Self {
        assert!(rank.0 < size, "{rank} is out of range for a team of {size}");
        assert_eq!(settings.validate(), Ok(()));
        let context = Context {
            rank,
            size,
            hold_window: HoldWindow::new(&settings),
            settings: NoDebug(settings),
            statistics: NoDebug::default(),
            interval: Interval(0),
            now: Time(0),
            is_at_barrier: false,
            has_requested: false,
            checkpoint: CheckpointState::default(),
            view: ReplayGuard::new(view),
            loopback: VecDeque::new(),
            commands: VecDeque::new(),
        };
        Self {
            protocols: Protocols::new(&context),
            regions: Regions::new(rank, size),
            context,
            sync: Synchronizer::new(rank, size),
            early_messages: Vec::new(),
            departed: RankSet::default(),
            message_logging: None,
        }
    }

    /// Resets the protocol state for the next membership epoch, keeping the rank and the memory of
    /// the [suspended](Self::suspend) workers. All regions must be added again.
    pub fn reset_for_replay(&mut self) {
        let Context {
            rank,
            size,
            settings,
            statistics,
            interval,
            now: _,
            is_at_barrier,
            has_requested,
            hold_window,
            checkpoint,
            view,
            loopback,
            commands,
        } = &mut self.context;
        *statistics = NoDebug::default();
        (*interval, *is_at_barrier, *has_requested) = (Interval(0), false, false);
        (*hold_window, *checkpoint) = (HoldWindow::new(settings), CheckpointState::default());
        view.reset_pages();
        loopback.clear();
        commands.clear();
        self.sync = Synchronizer::new(*rank, *size);
        self.regions = Regions::new(*rank, *size);
        self.protocols = Protocols::new(&self.context);
        self.message_logging
            .iter_mut()
            .for_each(|it| it.reset_progress());
        self.early_messages.clear();
        self.departed = RankSet::default();
    }

    /// Returns this station's rank.
    #[must_use]
    pub fn rank(&self) -> Rank {
        self.context.rank
    }

    /// Returns the current interval, which is the number of barriers passed.
    #[must_use]
    pub fn interval(&self) -> Interval {
        self.context.interval
    }

    /// Returns the station's page memory.
    #[must_use]
    pub fn view(&self) -> &V {
        &self.context.view.inner
    }

    /// Returns the station's page memory, for changes that bypass the protocol.
    pub fn view_mut(&mut self) -> &mut V {
        &mut self.context.view.inner
    }

    /// Returns whether this station has pending work that even a [non-urgent](ToPeer::can_wait)
    /// message may unblock.
    #[must_use]
    pub fn has_deferred_work(&self) -> bool {
        self.sync.has_deferred_messages()
            || self.protocols.states().any(|it| it.has_deferred_work())
    }

    /// Returns the next command for the driver.
    pub fn poll(&mut self) -> Option<Command> {
        self.context.commands.pop_front()
    }

    /// Handles a message from the station `from`.
    pub fn handle(&mut self, from: Rank, message: ToPeer) -> Result<(), Error> {
        self.dispatch(from, message)?;
        self.drain_loopback()
    }

    /// Announces that this station will send no more requests. Call it once all stations know that
    /// the team has finished.
    pub fn leave(&mut self) {
        self.broadcast(&ToPeer::Leave);
    }

    /// Notifies all other stations that this one cannot continue, which aborts the team.
    pub fn abort(&mut self) {
        self.broadcast(&ToPeer::Abort);
    }

    /// Returns whether `rank` has left the team, so that its connection may close.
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

    /// Handles the messages that this station has sent to itself.
    fn drain_loopback(&mut self) -> Result<(), Error> {
        while let Some(message) = self.context.loopback.pop_front() {
            self.dispatch(self.context.rank, message)?;
        }
        Ok(())
    }

    /// Validates and dispatches a message. A page message of the next interval is buffered until
    /// that interval starts here, because the barrier in between may be a checkpoint, which must
    /// not include later changes.
    fn dispatch(&mut self, from: Rank, message: ToPeer) -> Result<(), Error> {
        let violation = |reason| Error::Violation(from, reason);
        let is_valid = self.all_protocols(|it| it.is_valid(&message));
        ensure(is_valid, from, "page or rank out of range")?;
        let current = self.context.interval;
        // A barrier does not wait for locks that move without a request, so they may arrive late.
        let notices = message.notices().map(|it| it.interval.max(current));
        let interval = message.interval().or(notices).unwrap_or(current);
        match interval.0.wrapping_sub(current.0) {
            0 => {}
            1 if mutant_skips_deferral(&message) => {}
            1 if self.early_messages.len() < MAX_EARLY_MESSAGES => {
                self.early_messages.push((from, message));
                return Ok(());
            }
            _ => return Err(violation("request from an unexpected interval")),
        }
        if let Some(notices) = message.notices() {
            self.receive_notices(from, notices);
        }
        match message {
            ToPeer::Lock(message, notices) => self.on_lock_message(from, message, notices.interval),
            ToPeer::FromCoordinator(message) => self.on_coordinator_message(from, message),
            ToPeer::ToCoordinator(message) => self.on_request(from, message),
            ToPeer::Leave => {
                self.departed.insert(from);
                Ok(())
            }
            // A heartbeat needs no handling, because the driver reports all received bytes to the
            // failure detector.
            ToPeer::Heartbeat => Ok(()),
            ToPeer::Abort => Err(Error::Aborted(from)),
            // A station without a datagram transport ignores the addresses of its peers.
            ToPeer::Snoop(SnoopMessage::Endpoint(_)) => Ok(()),
            ToPeer::Snoop(_) => Err(violation("unexpected datagram control message")),
            page_message => {
                self.try_each_protocol(|it| it.handle(from, &page_message))?;
                self.resume_deferred()
            }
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
