//! What will happen, in the order of virtual time; of two things at one time, the one that was
//! scheduled first.

use std::collections::BTreeMap;

use plurix_protocol::{ConnectionId, Time};
use plurix_wire::message::IncarnationTag;

use crate::nemesis::Fault;
use crate::network::Side;
use crate::trace::Lane;

/// One thing that will happen.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Event {
    /// The next frame of a connection reaches this end.
    Deliver(ConnectionId, Side),
    /// An end of a connection learns that it is closed.
    Closed(ConnectionId, Side),
    /// What a process waits for is due. It names the process's life: a dead one's changes nothing.
    Timer(Lane, u64, Timer),
    /// A station's process is killed, whichever it is.
    Crash(usize),
    /// A station is started again.
    StartMember(usize),
    /// The leader is started again.
    StartLeader,
    /// There is room on the disk again.
    RepairDisk,
    /// A team may begin again, if none has since there were so many.
    FormTeam(u64),
    /// Something breaks.
    Fault(Fault),
    /// The next planned silent fault is injected, if this team still exists.
    SilentFault(u64),
    /// A spare host may take over from a station whose host is unresponsive until this time.
    Replace(usize, Time),
    /// The old host of a replaced station returns, with this incarnation.
    Zombie(usize, IncarnationTag),
    /// Nothing breaks any more.
    Heal,
}

/// What a process waits for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Timer {
    /// Its protocol wants to look at the time.
    Tick,
    /// A station tries to connect.
    Connect,
    /// A station's program goes on, if it waits for just this.
    Wake(u64),
    /// The library's service looks after a session.
    Service,
    /// A worker of this team does its next step.
    Step(u64, usize),
    /// A station of this team looks again at what others want of it.
    ServeDeferred(u64),
    /// The keeper of a station of this team looks what there is to be done.
    CheckpointClient(u64),
    /// A station of this team ticks its failure detection.
    FailureDetector(u64),
    /// The log's sync returns.
    Synced,
    /// The sync that the leader asked for, while it serves everybody, has ended.
    BackgroundSynced,
    /// The disk has done a piece of the leader's background work.
    BackgroundJob,
}

/// The events to come, by their time and the order in which they were scheduled.
#[derive(Debug, Default)]
pub(crate) struct EventQueue {
    events: BTreeMap<(Time, u64), Event>,
    sequence: u64,
}

impl EventQueue {
    pub(crate) fn push(&mut self, time: Time, event: Event) {
        self.sequence += 1;
        self.events.insert((time, self.sequence), event);
    }

    pub(crate) fn pop(&mut self) -> Option<(Time, Event)> {
        let ((time, _), event) = self.events.pop_first()?;
        Some((time, event))
    }
}
