//! The simulator's event queue, ordered by virtual time. Simultaneous events run in FIFO order.

use std::collections::BTreeMap;

use plurix_protocol::{ConnectionId, Time};
use plurix_wire::message::IncarnationTag;

use crate::nemesis::Fault;
use crate::network::Side;
use crate::trace::Lane;

/// A scheduled simulation event.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Event {
    /// The next frame of a connection arrives at this end.
    Deliver(ConnectionId, Side),
    /// One end of a connection detects that it is closed.
    Closed(ConnectionId, Side),
    /// A timer of the process with this ID expires. Ignored if that process has ended.
    Timer(Lane, u64, Timer),
    /// The current process of a station is killed.
    Crash(usize),
    /// A station is started or restarted.
    StartMember(usize),
    /// The leader is started or restarted.
    StartLeader,
    /// All disk faults end: space is available and I/O succeeds.
    RepairDisk,
    /// A shard store is started or restarted.
    StartStore(usize),
    /// The faults of a shard store's disk end.
    RepairStore(usize),
    /// A shard store verifies its shards.
    ScrubStore(usize),
    /// The team tries to start the epoch with this number, unless that epoch has already started.
    FormTeam(u64),
    /// A fault is injected.
    Fault(Fault),
    /// The next planned silent fault is injected, unless the team epoch with this number has ended.
    SilentFault(u64),
    /// A spare host may take over from this station, whose host is unresponsive until this time.
    Replace(usize, Time),
    /// The old host of a replaced station returns, with this incarnation.
    Zombie(usize, IncarnationTag),
    /// Fault injection ends.
    Heal,
}

/// A timer of a simulated process.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Timer {
    /// The protocol state machine is due for a tick.
    Tick,
    /// A station tries to connect.
    Connect,
    /// A station's program resumes, if this is its current wake-up token.
    Wake(u64),
    /// The library's background service polls a session.
    Service,
    /// A timer of a team's station expires, unless the epoch with this number has ended.
    Team(u64, TeamTimer),
    /// A sync of the write-ahead log completes.
    Synced,
    /// A background sync completes, during which the leader kept serving requests.
    BackgroundSynced,
    /// The disk completes one unit of the leader's background work.
    BackgroundJob,
}

/// A timer of a station within one epoch of its team.
#[derive(Debug, Clone, Copy)]
pub(crate) enum TeamTimer {
    /// The worker with this index executes its next step.
    Step(usize),
    /// The station retries the remote requests that it has deferred.
    ServeDeferred,
    /// The checkpoint client polls for work.
    CheckpointClient,
    /// The station advances the clock of its checkpoint client.
    CheckpointClientTick,
    /// The station ticks its failure detector.
    FailureDetector,
}

/// Pending events, ordered by time and then by insertion.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    events: BTreeMap<(Time, u64), E>,
    sequence: u64,
}

impl<E> EventQueue<E> {
    pub(crate) fn new() -> Self {
        Self {
            events: BTreeMap::new(),
            sequence: 0,
        }
    }

    pub(crate) fn push(&mut self, time: Time, event: E) {
        self.sequence += 1;
        self.events.insert((time, self.sequence), event);
    }

    pub(crate) fn pop(&mut self) -> Option<(Time, E)> {
        let ((time, _), event) = self.events.pop_first()?;
        Some((time, event))
    }
}
