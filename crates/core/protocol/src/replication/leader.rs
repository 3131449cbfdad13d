//! The leader's side of log replication: flow control, follower progress and the leader lease.
//!
//! The leader first probes each follower for its log position. It then pipelines records, up to a
//! limit on the data in flight. If a follower rejects an append, the leader resumes from the last
//! position that the two logs share.
//!
//! A commit needs only a quorum, so the leader initially sends records to just enough followers.
//! This is the thrifty optimization of Moraru, Andersen and Kaminsky ("There Is More Consensus in
//! Egalitarian Parliaments", SOSP 2013, section 6.3). The other followers receive the records
//! shortly afterward in larger batches, which saves wake-ups.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use noraft::Message;
use plurix_wire::message::replication::{Append, AppendResponse, LogId, ToServer};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::server_membership::{Role, Server};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{ServerId, Term};

use super::{Command, Replica, node_id, raft_term, to_raft_position};
use crate::{Span, Time};

/// Maximum number of unacknowledged append messages per follower.
const IN_FLIGHT_MAX: usize = 64;
/// Maximum bytes of unacknowledged records per follower. Heartbeats are queued after these records,
/// so on a slow link a larger window would delay them until the leader's lease expires.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// Number of unanswered heartbeats after which a follower is probed again.
const MISSED_HEARTBEATS_MAX: u32 = 5;

/// Delay before records are sent to followers that are not needed for a quorum. If a needed
/// follower has not answered by then, another may replace it.
const THRIFTY_DELAY: Span = Span::from_millis(2);

/// The replication progress of one follower.
#[derive(Debug, Clone, Default)]
pub(super) struct Progress {
    /// Position of the last record sent, or `None` before the first probe.
    sent: Option<LogId>,
    /// Incremented each time replication restarts from a new position, so that stale replies can be
    /// ignored.
    round: u32,
    /// Set once the follower has reported its log position in this round.
    is_probed: bool,
    /// Size in bytes of the records in each unacknowledged message.
    in_flight: VecDeque<usize>,
    /// Number of heartbeats sent since the follower's last reply.
    pub(super) missed_heartbeats: u32,
    /// Set once the follower has been notified that it needs a snapshot.
    needs_snapshot: bool,
    /// Set if the follower had unacknowledged messages when `THRIFTY_DELAY` last expired.
    is_slow: bool,
}

impl Progress {
    /// Starts a new round at the end of the log. The follower's reply determines where replication
    /// continues.
    fn probe(&mut self) {
        *self = Self {
            round: self.round + 1,
            ..Self::default()
        };
    }

    /// Returns whether the follower's position is known and its in-flight window is not full.
    fn can_send(&self) -> bool {
        let bytes: usize = self.in_flight.iter().sum();
        self.is_probed && self.in_flight.len() < IN_FLIGHT_MAX && bytes < IN_FLIGHT_BYTES_MAX
    }
}

/// State that exists only while this server is the leader.
#[derive(Debug, Clone, Default)]
pub(super) struct LeaderState {
    started: Time,
    /// The commit index at which this leader may start to serve stations.
    ready_index: u64,
    /// When the last round of heartbeats was sent.
    pub(super) last_heartbeat: Option<Time>,
    /// For each follower, the send time of the latest message that it has acknowledged.
    pub(super) acked_at: BTreeMap<ServerId, Time>,
    /// When to send the deferred records to the followers that are not needed for a quorum.
    deferred_until: Option<Time>,
    /// When a member last reported that it was blocked on its disk or on a slow link.
    pub(super) last_stall: Option<Time>,
}

impl LeaderState {
    /// Returns the send time of the latest message that `follower` has acknowledged, or zero.
    fn last_ack(&self, follower: ServerId) -> Time {
        self.acked_at.get(&follower).copied().unwrap_or_default()
    }

    fn next_heartbeat(&self, heartbeat: Span) -> Time {
        self.last_heartbeat.map_or(Time(0), |last| last + heartbeat)
    }

    pub(super) fn next_timeout(&self, heartbeat: Span) -> Time {
        let next = self.next_heartbeat(heartbeat);
        self.deferred_until.map_or(next, |due| due.min(next))
    }
}

impl Replica {
    pub(super) fn become_leader(&mut self, now: Time) {
        let generation = self.required_generation();
        let ready_index = self.log.last_position().index + 1 + u64::from(generation.is_some());
        self.leadership = Some(LeaderState {
            started: now,
            ready_index,
            ..LeaderState::default()
        });
        self.leader = None;
        for peer in self.peers.values_mut() {
            peer.progress = Progress::default();
        }
        let term = self.term();
        self.commands
            .push_back(Command::BecomeLeader { term, generation });
    }

    /// Adds a record that this server has written as the leader to the replicated log.
    ///
    /// # Panics
    /// Panics if this server is not the leader.
    pub fn on_local_append(&mut self, record: Record) {
        assert!(self.leadership.is_some(), "this server is not the leader");
        let at = self.log.last_position().index + 1;
        if self.node.log().last_position().index.get() < at {
            // `noraft` appends term and membership entries itself, so only other records are
            // proposed.
            let position = self.node.propose_command();
            debug_assert_eq!(position.index.get(), at);
        }
        match &record.body {
            Body::Servers(_) => self.servers_index = at,
            Body::Generation => self.generation = record.stamp.generation,
            _ => {}
        }
        self.log.push(record);
    }

    /// Sends new records to the followers. Call this once per event-loop iteration, after all of
    /// its records are written.
    pub fn flush(&mut self, now: Time) {
        if self.leadership.is_some() && !self.is_stopped {
            self.replicate(now, false);
            self.process_node_actions(now);
        }
    }

    pub(super) fn tick_leader(&mut self, now: Time) {
        let (leadership, interval) = (self.leadership.as_ref(), self.settings.heartbeat_interval);
        if leadership.is_some_and(|it| now < it.next_heartbeat(interval)) {
            return self.replicate(now, false);
        }
        let started = self.leadership.as_ref().map_or(Time(0), |it| it.started);
        let has_lost_quorum = self.has_lost_quorum(now, self.last_quorum_contact(now).max(started));
        if has_lost_quorum && !mutant::triggers(Mutant::IgnoreLease) {
            // Either another leader was elected or no quorum exists, so step down.
            return self.restart();
        }
        self.advance_membership();
        if !self.is_changing()
            && let Some(request) = self.membership_requests.front_mut()
        {
            request.probed.get_or_insert(now);
        }
        self.replicate(now, true);
        if let Some(leadership) = &mut self.leadership {
            leadership.last_heartbeat = Some(now);
        }
    }

    /// Sends each follower the records that it lacks. If `is_heartbeat` is set, up-to-date
    /// followers get an empty append.
    pub(super) fn replicate(&mut self, now: Time, is_heartbeat: bool) {
        let newest = self.log.last_position();
        let term = self.term();
        let mut last: Option<(LogId, Bytes, LogId)> = None;
        let is_for_all = self.take_deferred(now) || is_heartbeat;
        for index in 0..self.servers.all.len() {
            let server = self.servers.all[index].id;
            if server == self.id() {
                continue;
            }
            let mut needs_heartbeat = is_heartbeat;
            let can_defer = !is_for_all && self.can_defer(server);
            while let Some(peer) = self.peers.get_mut(&server).filter(|it| it.is_connected) {
                let progress = &mut peer.progress;
                if needs_heartbeat {
                    progress.missed_heartbeats += 1;
                    if progress.needs_snapshot || progress.missed_heartbeats > MISSED_HEARTBEATS_MAX
                    {
                        // The follower may have installed a snapshot, or restarted and lost the
                        // records in flight.
                        progress.probe();
                    }
                }
                let after = progress.sent.unwrap_or(newest);
                let has_records = after < newest && progress.can_send();
                if has_records && can_defer && progress.sent.is_some() {
                    let leadership = self.leadership.as_mut().expect("only a leader replicates");
                    leadership.deferred_until.get_or_insert(now + THRIFTY_DELAY);
                    break;
                }
                let is_due = has_records || needs_heartbeat || progress.sent.is_none();
                if !is_due || progress.needs_snapshot {
                    break;
                }
                let found = match &last {
                    _ if !has_records => Some((Bytes::new(), after)),
                    Some((from, records, to)) if *from == after => Some((records.clone(), *to)),
                    _ => self.log.encode(after, self.settings.append_bytes_max),
                };
                let Some((records, to)) = found else {
                    progress.needs_snapshot = true;
                    self.send(server, ToServer::SnapshotRequired { last: after });
                    break;
                };
                (progress.sent, needs_heartbeat) = (Some(to), false);
                progress.in_flight.push_back(records.len());
                let append = Append {
                    term,
                    previous: after,
                    committed: self.committed,
                    end: newest.index,
                    round: progress.round,
                    clock: now.0,
                    election_timeout_ns: self.settings.election_timeout.0,
                    records: records.clone(),
                };
                if has_records {
                    last = Some((after, records, to));
                }
                self.send(server, ToServer::Append(append));
            }
        }
    }

    /// Returns whether the deferred records are due. If so, marks the followers that still have
    /// unacknowledged messages as slow.
    fn take_deferred(&mut self, now: Time) -> bool {
        let Some(leadership) = &mut self.leadership else {
            return false;
        };
        let is_due = leadership.deferred_until.take_if(|it| *it <= now).is_some();
        if is_due {
            for peer in self.peers.values_mut() {
                peer.progress.is_slow = !peer.progress.in_flight.is_empty();
            }
        }
        is_due
    }

    /// Returns whether sending to `server` can be deferred because higher-ranked followers complete
    /// the quorum. Responsive followers that are not slow rank first.
    fn can_defer(&self, server: ServerId) -> bool {
        let rank = |server| {
            let peer = self.peers.get(&server)?;
            let is_responsive = peer.is_connected && peer.progress.is_probed;
            is_responsive.then_some((peer.progress.is_slow, server))
        };
        let own = rank(server);
        let (mut voters, mut before) = (0, 0);
        for other in &self.servers.all {
            let is_voter = other.role == Role::Voter;
            voters += usize::from(is_voter);
            let comes_first = |it| own.is_none_or(|own| it < own);
            before += usize::from(is_voter && rank(other.id).is_some_and(comes_first));
        }
        before >= voters / 2 && !self.servers.is_changing()
    }

    /// Handles a follower's reply to an append.
    pub(super) fn on_append_reply(&mut self, now: Time, from: ServerId, reply: AppendResponse) {
        let (term, last, sent_at) = (reply.term, reply.last, Time(reply.clock));
        let is_newer = term > self.term();
        if !is_newer && (term < self.term() || self.leadership.is_none()) {
            return;
        }
        if is_newer || self.log.contains(last) {
            self.notify_node(&Message::AppendEntriesReply {
                from: node_id(from),
                term: raft_term(term),
                last_position: to_raft_position(last),
            });
        }
        if is_newer {
            return;
        }
        if let Some(leadership) = &mut self.leadership {
            let acked_at = leadership.acked_at.entry(from).or_default();
            *acked_at = sent_at.max(*acked_at);
            // A late reply does not extend the lease, but shows that the link is only congested.
            if now.since(sent_at) > self.settings.election_timeout {
                leadership.last_stall = Some(now);
            }
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        let progress = &mut peer.progress;
        progress.missed_heartbeats = 0;
        if progress.round != reply.round {
            return;
        }
        progress.is_probed = true;
        progress.in_flight.pop_front();
        if !reply.success {
            progress.round += 1;
            progress.in_flight.clear();
            progress.sent = self.log.find_common_position(last);
            progress.needs_snapshot = progress.sent.is_none();
            if progress.needs_snapshot {
                self.send(from, ToServer::SnapshotRequired { last });
            }
        }
        let member = self.servers.get(from);
        if member.is_some_and(|server| server.role == Role::Learner) {
            self.advance_membership();
        }
    }

    /// Returns the latest time at which a quorum is known to have recognized this leader.
    fn last_quorum_contact(&self, now: Time) -> Time {
        let Some(leadership) = &self.leadership else {
            return Time(0);
        };
        let contact = |server: &Server| match server.id == self.id() {
            true => now,
            false => leadership.last_ack(server.id),
        };
        let quorum_time = |roles: [Role; 2]| {
            let mut times: Vec<Time> = self.servers.with_roles(&roles).map(contact).collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(times.len() / 2).copied().unwrap_or(now)
        };
        let before = quorum_time([Role::Voter, Role::Leaving]);
        match self.servers.is_changing() {
            true => before.min(quorum_time([Role::Voter, Role::Joining])),
            false => before,
        }
    }

    /// Returns whether this server is the leader and has committed the initial records of its term.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let leadership = self.leadership.as_ref();
        leadership.is_some_and(|it| self.committed >= it.ready_index) && !self.is_stopped
    }

    /// Returns whether this server is ready and holds the leader lease. No other leader can exist
    /// during the lease, so this server may serve stations.
    #[must_use]
    pub fn has_lease(&self, now: Time) -> bool {
        let lease = Span(self.settings.election_timeout.0 / 2);
        let is_lease_valid = now.since(self.last_quorum_contact(now)) < lease;
        self.is_ready() && (is_lease_valid || mutant::triggers(Mutant::IgnoreLease))
    }

    /// On the leader, returns the number of records that each follower is known to have.
    pub fn match_indexes(&self) -> impl Iterator<Item = (ServerId, u64)> {
        let others = self.servers.all.iter().map(|server| server.id);
        others.filter_map(|server| Some((server, self.match_index(server)?)))
    }

    /// On the leader, returns the number of records that `follower` is known to have.
    pub(super) fn match_index(&self, follower: ServerId) -> Option<u64> {
        Some(self.node.follower_match_index(node_id(follower))?.get())
    }

    /// Returns the current term if this server is the leader.
    #[must_use]
    pub fn leader_term(&self) -> Option<Term> {
        self.leadership.as_ref().map(|_| self.term())
    }
}
