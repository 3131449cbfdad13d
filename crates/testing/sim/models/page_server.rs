//! The page server process: the real leader, its write-ahead log (WAL), and a model of one
//! iteration of its event loop. After a crash, the process restarts from the surviving WAL records.

use std::collections::BTreeSet;

use plurix_protocol::leader::{Command, Event, Leader};
use plurix_protocol::{ConnectionId, Span};
use plurix_wire::message::{IncarnationTag, Request, StreamItem, ToLeader, ToStation};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitId, CommitNumber, Durability, Incarnation};

use crate::check::require;
use crate::cluster::{Bug, Cluster, Setup};
use crate::connection::{Connection, EndState};
use crate::invariants::{
    AT_MOST_ONCE, DENSE_NUMBERS, LOGGED_BEFORE_VISIBLE, OUTCOME_MATCHES_WAL, REJECTED_NOT_LOGGED,
};
use crate::station_process::Program;

/// Free WAL space reported to the leader. A full WAL is covered by the seeded simulator instead.
const WAL_SPACE: u64 = 1 << 20;
/// A stall that is long enough to make every timestamp in the leader stale.
const STALL: Span = Span::from_millis(10_000);

/// Externally observed events, against which the invariants check later steps.
#[derive(Debug, Clone, Hash, Default)]
pub(crate) struct Observed {
    pub(crate) acknowledged: BTreeSet<(CommitId, CommitNumber)>,
    pub(crate) rejected: BTreeSet<CommitId>,
    /// The incarnations that were removed, including removals that a power failure erased from the
    /// WAL.
    pub(crate) ended: BTreeSet<Incarnation>,
}

impl<P: Program> Cluster<P> {
    /// Starts a new leader by replaying the WAL.
    pub(crate) fn start_leader(&mut self, setup: &Setup<P>) {
        let log = self.log.get_mut();
        let mut leader = Leader::new(setup.leader.clone());
        for record in &log.records {
            let mut record = record.clone();
            if setup.bug == Some(Bug::ForgetOutcomes)
                && let Body::Commit { id, .. } = &mut record.body
            {
                id.incarnation = Incarnation(0);
            }
            leader.replay(&record).expect("a valid WAL");
        }
        log.synced = log.records.len();
        log.term = log.term.next();
        leader.start(self.clock, log.term, None);
        *self.leader.get_mut() = leader;
        self.handle_event(setup, Event::Tick);
    }

    /// Crashes and restarts the leader. Only the first `kept` WAL records survive.
    pub(crate) fn crash_leader(&mut self, setup: &Setup<P>, kept: usize) {
        self.log.get_mut().records.truncate(kept);
        let log = &self.log;
        let mut acknowledged = self.observed.acknowledged.iter();
        let is_preserved = acknowledged.all(|(id, number)| log.number_of(*id) == Some(*number));
        require(is_preserved, OUTCOME_MATCHES_WAL);
        for conn in &mut self.connections {
            if conn.leader_end == EndState::Open {
                conn.get_mut().close_leader_end(EndState::Lost);
            }
        }
        self.remove_closed_connections();
        self.start_leader(setup);
    }

    /// Delivers the next frame on `connection` to the leader.
    pub(crate) fn leader_receives(&mut self, setup: &Setup<P>, connection: ConnectionId) {
        let conn = self.connection_mut(connection).expect("an open connection");
        let message = conn.to_leader.pop_front().expect("a frame in flight");
        self.handle_event(setup, Event::Message(connection, message));
    }

    /// Closes the leader's end of `connection`.
    pub(crate) fn leader_disconnects(&mut self, setup: &Setup<P>, connection: ConnectionId) {
        let conn = self.connection_mut(connection).expect("an open connection");
        let process_exited = setup.same_host && conn.station_end == EndState::Crashed;
        conn.close_leader_end(EndState::Lost);
        self.remove_closed_connections();
        let event = Event::Closed {
            connection,
            process_exited,
        };
        self.handle_event(setup, event);
    }

    /// Syncs the WAL up to and including commit `number`.
    pub(crate) fn sync(&mut self, setup: &Setup<P>, number: CommitNumber) {
        let log = self.log.get_mut();
        let through = log.records.iter().rposition(|r| r.stamp.number <= number);
        log.synced = log.synced.max(through.map_or(0, |last| last + 1));
        self.handle_event(setup, Event::Logged(number));
    }

    /// Stalls the leader, which then restarts all session timers and sends heartbeats.
    pub(crate) fn stall(&mut self, setup: &Setup<P>) {
        self.clock = self.clock + STALL;
        self.handle_event(setup, Event::Tick);
    }

    /// Lets the session on `victim` time out while all other members send heartbeats.
    pub(crate) fn expire_session(&mut self, setup: &Setup<P>, victim: ConnectionId) {
        self.stall(setup);
        self.tick_with_heartbeats(setup, Some(victim));
    }

    /// Lets the resume timeout expire for all disconnected members.
    pub(crate) fn expire_disconnected(&mut self, setup: &Setup<P>) {
        self.stall(setup);
        self.tick_with_heartbeats(setup, None);
        self.tick_with_heartbeats(setup, None);
    }

    /// Delivers a heartbeat from every member except `victim`, followed by a regular tick.
    ///
    /// A heartbeat only updates a timestamp, so it is safe to let it overtake frames in flight.
    fn tick_with_heartbeats(&mut self, setup: &Setup<P>, victim: Option<ConnectionId>) {
        self.clock = self.clock + Span(setup.leader.heartbeat_interval.0 / 2);
        let connections = self.connections.iter();
        let heartbeats: Vec<_> = connections.filter_map(|conn| heartbeat_of(conn)).collect();
        for (connection, message) in heartbeats {
            if Some(connection) != victim {
                self.handle_event(setup, Event::Message(connection, message));
            }
        }
        self.handle_event(setup, Event::Tick);
    }

    /// Advances the clock past the stream delay, so that the leader sends its delayed updates.
    pub(crate) fn end_delay(&mut self, setup: &Setup<P>) {
        self.clock = self.clock + setup.leader.stream_delay;
        self.run_commands(setup);
    }

    /// Returns whether the leader is delaying an update.
    pub(crate) fn is_delaying(&self, setup: &Setup<P>) -> bool {
        let timeout = self.leader.next_timeout();
        timeout <= self.clock + setup.leader.stream_delay
    }

    /// Returns whether any member has no connection.
    pub(crate) fn has_disconnected_member(&self) -> bool {
        let connections = self.connections.iter();
        let open = connections.filter(|conn| conn.leader_end == EndState::Open);
        let connected: Vec<_> = open.filter_map(|conn| Some(conn.member?.0)).collect();
        let mut members = self.log.members().into_iter();
        members.any(|it| !connected.contains(&it.incarnation))
    }

    /// Runs one iteration of the driver's event loop.
    fn handle_event(&mut self, setup: &Setup<P>, event: Event) {
        let leader = self.leader.get_mut();
        leader.handle(self.clock, Event::LogSpace(WAL_SPACE));
        leader.handle(self.clock, event);
        self.run_commands(setup);
    }

    fn run_commands(&mut self, setup: &Setup<P>) {
        while let Some(command) = self.leader.get_mut().poll() {
            match command {
                Command::Append(record) => self.append(record),
                Command::Send(connection, message) => self.send(setup, connection, message),
                Command::Close { connection } => {
                    if let Some(conn) = self.connection_mut(connection) {
                        conn.close_leader_end(EndState::Closed);
                    }
                    self.remove_closed_connections();
                }
                other => unreachable!("no model triggers {other:?}"),
            }
        }
        if setup.bug == Some(Bug::AckBeforeSync) {
            let logged = Event::Logged(self.leader.last_commit());
            self.leader.get_mut().handle(self.clock, logged);
        }
        while let Some(connection) = self.leader.get_mut().flushable(self.clock) {
            // Skip a full connection. `flushable` returns it again after the station has drained
            // it.
            if setup.backpressure && self.is_full(connection) {
                continue;
            }
            if let Some(batch) = self.leader.get_mut().batch(self.clock, connection) {
                self.send(setup, connection, batch);
            }
        }
    }

    fn is_full(&self, connection: ConnectionId) -> bool {
        self.connection(connection)
            .is_some_and(|conn| !conn.to_station.is_empty())
    }

    /// Lets the leader send again if the station has received all frames in flight.
    pub(crate) fn on_writable(&mut self, setup: &Setup<P>, connection: ConnectionId) {
        let conn = self.connection(connection);
        if conn.is_some_and(|conn| conn.leader_end == EndState::Open && conn.to_station.is_empty())
        {
            self.leader.get_mut().writable(connection);
            self.run_commands(setup);
        }
    }

    fn append(&mut self, record: Record) {
        let (log, observed) = (&self.log, &self.observed);
        let number = record.stamp.number;
        match &record.body {
            Body::Commit { id, .. } => {
                let mut members = log.members().into_iter();
                let is_member = members.any(|member| member.incarnation == id.incarnation);
                require(number == log.number().next() && is_member, DENSE_NUMBERS);
                require(log.number_of(*id).is_none(), AT_MOST_ONCE);
                require(!observed.rejected.contains(id), REJECTED_NOT_LOGGED);
            }
            Body::Left(incarnation) => _ = self.observed.get_mut().ended.insert(*incarnation),
            _ => require(number == log.number(), DENSE_NUMBERS),
        }
        self.log.get_mut().records.push(record);
    }

    fn send(&mut self, setup: &Setup<P>, connection: ConnectionId, mut message: ToStation) {
        let log = &self.log;
        let promised = match setup.leader.durability {
            Durability::Memory => log.number(),
            Durability::Durable => log.synced_number(),
        };
        match &mut message {
            ToStation::Welcome(welcome) => {
                require(welcome.through <= promised, LOGGED_BEFORE_VISIBLE)
            }
            ToStation::Batch(batch) => {
                require(batch.through <= promised, LOGGED_BEFORE_VISIBLE);
                let member = self.connection(connection).and_then(|conn| conn.member);
                let (incarnation, _) = member.expect("only members receive batches");
                setup.coverage.record_batch(batch, log.number());
                for item in &mut batch.items {
                    require(latest_commit_in(item) <= promised, LOGGED_BEFORE_VISIBLE);
                    let logged = |sequence| log.number_of(CommitId::new(incarnation, sequence));
                    match item {
                        StreamItem::Committed { sequence, number } => {
                            require(logged(*sequence) == Some(*number), OUTCOME_MATCHES_WAL);
                        }
                        StreamItem::Rejected { sequence, .. } => {
                            require(logged(*sequence).is_none(), OUTCOME_MATCHES_WAL);
                        }
                        StreamItem::Page(page) if setup.bug == Some(Bug::ServeNewerPage) => {
                            page.base = CommitNumber(0);
                        }
                        _ => {}
                    }
                }
            }
            _ => {}
        }
        let Some(conn) = self.connection_mut(connection) else {
            return;
        };
        if let ToStation::Welcome(welcome) = &message {
            conn.member = Some((welcome.incarnation, welcome.generation));
        }
        if conn.station_end == EndState::Open {
            conn.to_station.push_back(message);
        }
    }
}

/// Returns a heartbeat that the member on `conn` could have sent before the frames in flight.
fn heartbeat_of(conn: &Connection) -> Option<(ConnectionId, ToLeader)> {
    let (incarnation, generation) = conn.member?;
    let tag = IncarnationTag::new(incarnation, generation);
    let heartbeat = ToLeader::Request(tag, Request::Heartbeat);
    (conn.leader_end == EndState::Open).then_some((conn.id, heartbeat))
}

/// Returns the highest commit number that `item` makes visible to its station.
fn latest_commit_in(item: &StreamItem) -> CommitNumber {
    match item {
        StreamItem::Committed { number, .. } => *number,
        StreamItem::Delta(delta) => delta.number,
        StreamItem::Page(page) => page.base.max(page.held_from),
        StreamItem::CacheLines(lines) => lines.number,
        _ => CommitNumber(0),
    }
}
