//! Network faults between the stations and the leader: broken or stalled connections, partitions,
//! and lost commit requests and replies.

use plurix_protocol::{ConnectionId, Span};
use plurix_wire::message::StreamItem::{Committed, Rejected};
use plurix_wire::message::{ToLeader, ToStation};

use super::{ArmedFaults, Fault};
use crate::event_queue::Event;
use crate::network::Side;
use crate::world::World;

impl World {
    pub(super) fn inject_network_fault(&mut self, fault: Fault) {
        match fault {
            Fault::StallLink => self.stall_link(),
            Fault::PartitionLeaderOneWay => {
                let side = self.rng.pick(&[Side::Server, Side::Client]);
                self.partition_from_leader(&[side]);
            }
            Fault::PartitionLeader => self.partition_from_leader(&[Side::Server, Side::Client]),
            Fault::BlackHole => self.black_hole(),
            Fault::LoseReply => self.armed_faults.replies = self.rng.within(1..5) as u32,
            Fault::LoseCommit => self.armed_faults.commits = self.rng.within(1..5) as u32,
            Fault::DelaySpike => {
                let span = self.rng.around(Span::from_millis(50));
                self.network.delay_spike_until = self.now + span;
            }
            _ => self.break_one_of(self.network.open_connections(Side::Client)),
        }
    }

    fn random_link(&mut self) -> Option<ConnectionId> {
        self.rng
            .pick_any(&self.network.open_connections(Side::Client))
    }

    /// Breaks a random one of `connections`, if there are any.
    pub(crate) fn break_one_of(&mut self, connections: Vec<ConnectionId>) {
        if let Some(connection) = self.rng.pick_any(&connections) {
            self.break_connection(connection);
        }
    }

    /// Breaks a connection and drops its frames in flight. Each end detects this after its own
    /// delay.
    pub(crate) fn break_connection(&mut self, connection: ConnectionId) {
        if let Some(times) = self.network.break_link(self.now, connection) {
            for (time, side) in times.into_iter().zip([Side::Server, Side::Client]) {
                self.queue.push(time, Event::Closed(connection, side));
            }
        }
    }

    fn stall_link(&mut self) {
        if let Some(connection) = self.random_link() {
            let side = self.rng.pick(&[Side::Server, Side::Client]);
            let until = self.now + self.rng.around(self.plan.leader.failure_timeout);
            self.network.stall(connection, side, until);
        }
    }

    /// Partitions some stations from the leader, possibly for longer than the failure timeout.
    fn partition_from_leader(&mut self, sides: &[Side]) {
        let percent = self.rng.pick(&[20, 50, 100]);
        let members = self.random_members(percent);
        let timeout = self.plan.leader.failure_timeout;
        let means = [Span(timeout.0 / 4), timeout, Span(timeout.0 * 2)];
        let mean = self.rng.pick(&means);
        let until = self.now + self.rng.around(mean);
        let text = format_args!("{members:?} partitioned, {sides:?} receives nothing");
        self.note(text);
        self.network.partition(&members, sides, until);
        self.team.liveness.failure(until);
    }

    /// Selects one random station, and each of the others with a probability of `percent` percent.
    pub(super) fn random_members(&mut self, percent: u64) -> Vec<usize> {
        let count = self.members.len();
        let first = self.rng.index(count);
        let chosen = (0..count).filter(|index| *index == first || self.rng.chance(percent));
        chosen.collect()
    }

    fn black_hole(&mut self) {
        if let Some(connection) = self.random_link() {
            for side in [Side::Server, Side::Client] {
                if self.rng.chance(70) {
                    self.network.black_hole(connection, side);
                }
            }
        }
    }

    /// Breaks the connection if `message` contains a commit reply and such a fault is armed, which
    /// forces the station to resend the commit under the same ID. Returns whether it did.
    pub(crate) fn drop_commit_reply(&mut self, id: ConnectionId, message: &ToStation) -> bool {
        let is_outcome = |item: &_| matches!(item, Committed { .. } | Rejected { .. });
        let is_reply = matches!(message, ToStation::Batch(it) if it.items.iter().any(is_outcome));
        is_reply && self.fire(id, |armed| &mut armed.replies)
    }

    /// Breaks the connection if `message` is a commit request and such a fault is armed. Returns
    /// whether it did.
    pub(crate) fn drop_commit_request(&mut self, id: ConnectionId, message: &ToLeader) -> bool {
        message.commit().is_some() && self.fire(id, |armed| &mut armed.commits)
    }

    /// Breaks the connection if any of the `armed` faults remains. Returns whether it did.
    fn fire(&mut self, id: ConnectionId, armed: fn(&mut ArmedFaults) -> &mut u32) -> bool {
        let Some(remaining) = armed(&mut self.armed_faults).checked_sub(1) else {
            return false;
        };
        *armed(&mut self.armed_faults) = remaining;
        self.note(format_args!("a commit or its reply is lost on {id:?}"));
        self.break_connection(id);
        true
    }
}
