//! What will happen, in the order of virtual time; of two things at one time, the one that was
//! scheduled first.

use std::collections::BTreeMap;

use plurix_protocol::{ConnectionId, Time};
use plurix_wire::message::Life;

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
    Due(Lane, u64, Due),
    /// A station's process is killed, whichever it is.
    Crash(usize),
    /// A station is started again.
    StartMember(usize),
    /// The leader is started again.
    StartLeader,
    /// There is room on the disk again.
    DiskFree,
    /// A team may begin again, if none has since there were so many.
    Gather(u64),
    /// Something breaks.
    Fault(Fault),
    /// The next planned silent fault is injected, if this team still exists.
    SilentFault(u64),
    /// A spare host may take over from a station whose host is unresponsive until this time.
    Replace(usize, Time),
    /// The old host of a replaced station returns, with this incarnation.
    Zombie(usize, Life),
    /// Nothing breaks any more.
    Heal,
}

/// What a process waits for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Due {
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
    Demands(u64),
    /// The keeper of a station of this team looks what there is to be done.
    Keep(u64),
    /// A station of this team ticks its failure detection.
    Watch(u64),
    /// The log's sync returns.
    Synced,
    /// The sync that the leader asked for, while it serves everybody, has ended.
    SyncedAside,
    /// The disk has done a piece of the leader's background work.
    Job,
}

/// The events to come, by their time and the order in which they were scheduled.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    events: BTreeMap<(Time, u64), Event>,
    order: u64,
}

impl Queue {
    pub(crate) fn push(&mut self, time: Time, event: Event) {
        self.order += 1;
        self.events.insert((time, self.order), event);
    }

    pub(crate) fn pop(&mut self) -> Option<(Time, Event)> {
        let ((time, _), event) = self.events.pop_first()?;
        Some((time, event))
    }
}
