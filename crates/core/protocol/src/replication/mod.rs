//! Raft replication of the commit log. The leader writes the log and the followers append the same
//! records. A record that a quorum has is never lost.
//!
//! ```text
//!          records, ticks, connections                        commands
//!   driver ──────────────────────► Replica ─┬─► SaveHardState    persist the term and vote
//!                                   │       ├─► Append           extend a follower's log
//!     terms, votes, positions       │       ├─► BecomeLeader     start a term as leader
//!   noraft::Node ◄──────────────────┘       ├─► LogServers       log a membership change
//!                                           ├─► Committed        a quorum has the records
//!                                           ├─► Send
//!                                           └─► Restart,         the log differs from the
//!                                               RequestSnapshot  leader's
//! ```
//!
//! Elections and quorum counting are delegated to the `noraft` crate, which implements Raft
//! (Ongaro, Ousterhout, "In Search of an Understandable Consensus Algorithm", USENIX ATC 2014)
//! exactly and sees only terms and log positions. The commit log itself is the Raft log, and its
//! records are sent alongside the library's messages. There is no second log, so each record is
//! written only once.
//!
//! A follower replays each record on arrival. If its log diverges from the leader's, it truncates
//! the log and restarts from its last checkpoint. A deposed leader also restarts from its last
//! checkpoint.
//!
//! This module extends basic Raft with:
//! - **Pre-vote**, so that a partitioned server does not disrupt the cluster when it reconnects
//!   (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 9.6).
//! - **A leader lease.** A leader sends nothing to stations while it might have been deposed
//!   without noticing (section 6.4.1).
//! - **Recovering servers**, which have lost power and may have lost records that they had
//!   acknowledged. If an election can reach a quorum only with their votes, commits may be missing,
//!   and a new generation starts.
//!
//! **Invariants**
//! 1. Only one server writes records in each term.
//! 2. A record that was reported as committed is in the log of every later leader.
//! 3. No message that depends on a vote is sent before the vote is on disk.

mod election;
mod election_timeout;
mod follower;
mod leader;
mod log;
mod membership;
mod removal;
mod stall;

use std::collections::{BTreeMap, VecDeque};

use noraft::{ClusterConfig, LogEntries, LogEntry, LogIndex, LogPosition, Node, NodeId};
use plurix_wire::message::replication::{LogId, ToServer};
use plurix_wire::mutant::{self, Mutant};
pub use plurix_wire::server_membership::HardState;
use plurix_wire::server_membership::{Role, Server, Servers};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{CommitNumber, Generation, ServerId, Term};

use crate::{Span, Time};
use election::Campaign;
pub use election_timeout::Settings;
use leader::{LeaderState, Progress};
use log::Log;
use removal::MembershipRequest;
pub use removal::RemovalRefused;
pub use stall::STALL_MAX;

/// The configuration and recovered state with which a [`Replica`] starts.
#[derive(Debug)]
pub struct InitialState {
    /// The persisted term, vote and recovery flags.
    pub hard_state: HardState,
    /// The address at which peers reach this server.
    pub address: String,
    /// Addresses of the servers that may join. Used only if this server bootstraps the cluster.
    pub invited: Vec<String>,
    /// The highest generation that this server has seen.
    pub generation: Generation,
    /// The log position of this server's checkpoint.
    pub base: LogId,
    /// The latest commit at `base`.
    pub number: CommitNumber,
    /// The cluster membership at `base`.
    pub servers: Servers,
    /// Number of log records that this server's checkpoint covers.
    pub checkpoint: u64,
    /// The log records after `base`.
    pub records: Vec<Record>,
}

/// An input to a [`Replica`].
#[derive(Debug)]
pub enum Event {
    /// A connection to a peer was established.
    Connected {
        /// The peer's id.
        server: ServerId,
        /// The address at which the peer can be reached.
        address: String,
    },
    /// The connection to a peer was lost.
    Disconnected {
        /// The peer's id.
        server: ServerId,
        /// Whether the peer's process is known to have exited.
        process_exited: bool,
    },
    /// A message arrived from a peer.
    Message(ServerId, ToServer),
    /// The deadline returned by [`Replica::next_timeout`] has passed.
    Tick,
}

/// An action that the driver must perform for a [`Replica`]. The driver must preserve the order of
/// commands.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Persist this hard state before executing any later command.
    SaveHardState(HardState),
    /// Append these records from the leader with the configured durability, and replay them, before
    /// executing any later command.
    Append(Vec<Record>),
    /// Send this message to a peer.
    Send(ServerId, ToServer),
    /// Start acting as the leader.
    BecomeLeader {
        /// The new term.
        term: Term,
        /// The new generation to start, if acknowledged commits may have been lost.
        generation: Option<Generation>,
    },
    /// As the leader, append this cluster membership to the log.
    LogServers(Servers),
    /// The Raft commit index has advanced.
    Committed {
        /// Number of records that a quorum has.
        records: u64,
        /// The latest heap commit among those records.
        number: CommitNumber,
    },
    /// Restart from the state on disk, because this server was deposed or must truncate its log. No
    /// further commands follow.
    Restart,
    /// Restart with a snapshot transferred from this server, because the local log cannot catch up.
    /// No further commands follow.
    RequestSnapshot(ServerId),
}

/// Another page server.
#[derive(Debug, Clone, Default)]
struct Peer {
    address: String,
    is_connected: bool,
    progress: Progress,
}

/// The Raft state machine of one page server in a replicated cluster.
#[derive(Debug, Clone)]
pub struct Replica {
    settings: Settings,
    hard_state: HardState,
    /// The address at which peers reach this server.
    address: String,
    node: Node,
    log: Log,
    /// The latest membership in the log. `servers_index` is the index of its record.
    servers: Servers,
    servers_index: u64,
    /// The latest membership that a quorum has.
    committed_servers: Servers,
    /// Pending requests to add or remove a server.
    membership_requests: VecDeque<MembershipRequest>,
    /// Refused removals, by address.
    refused_removals: BTreeMap<String, RemovalRefused>,
    peers: BTreeMap<ServerId, Peer>,
    generation: Generation,
    /// The Raft commit index: the number of records that a quorum has.
    committed: u64,
    /// Number of records that this server's checkpoint covers.
    checkpoint: u64,
    /// The current leader, if it is another server.
    leader: Option<ServerId>,
    /// When the last message from the leader arrived.
    last_leader_contact: Time,
    /// Set if the leader's process is known to have exited.
    has_leader_exited: bool,
    /// This server's election timeout, or that of the most recent leader if it is longer.
    election_timeout: Span,
    /// The probe round in which this follower reported its oldest known log position to the leader.
    base_sent_in_round: Option<u32>,
    /// The log length at which this server has regained every record that it may have acknowledged.
    recovery_target: Option<u64>,
    campaign: Option<Campaign>,
    leadership: Option<LeaderState>,
    /// When this server starts its next election.
    election_deadline: Time,
    commands: VecDeque<Command>,
    is_stopped: bool,
}

impl Replica {
    /// Creates a replica. It starts as a follower, and campaigns if no leader contacts it.
    #[must_use]
    pub fn new(now: Time, start: InitialState, settings: Settings) -> Self {
        let (hard_state, base, records) = (start.hard_state, start.base, start.records);
        let mut servers = start.servers;
        let is_standalone_marker =
            |record: &Record| matches!(&record.body, Body::Servers(it) if it.all.is_empty());
        // An empty membership means that the heap ran standalone, which voids all earlier
        // memberships.
        let marker = records.iter().rposition(is_standalone_marker);
        let since = marker.map_or(0, |at| at + 1);
        if since > 0 {
            servers = Servers::default();
        }
        if servers.all.is_empty() && hard_state.is_founder {
            let founder = Server::new(hard_state.id, Role::Voter, &start.address);
            servers.all.push(founder);
            servers.invited = start.invited;
        }
        let entries = (0..).zip(&records).map(|(at, record)| match &record.body {
            Body::Servers(_) if at < since => LogEntry::Command,
            _ => raft_entry(record),
        });
        let entries = LogEntries::from_iter(to_raft_position(base), entries);
        let raft = noraft::Log::new(raft_config(&servers), entries);
        let (id, term) = (node_id(hard_state.id), raft_term(hard_state.term));
        let node = Node::restart(id, term, hard_state.voted_for.map(node_id), raft);
        let mut log = Log::new(base, start.number);
        let mut servers_index = base.index;
        for (at, record) in records.into_iter().enumerate() {
            log.push(record.clone());
            if let Body::Servers(newer) = record.body
                && at >= since
            {
                (servers, servers_index) = (newer, log.last_position().index);
            }
        }
        let mut replica = Self {
            election_timeout: settings.election_timeout,
            settings,
            hard_state,
            address: start.address,
            node,
            committed: base.index,
            checkpoint: start.checkpoint,
            log,
            committed_servers: servers.clone(),
            servers,
            servers_index,
            membership_requests: VecDeque::new(),
            refused_removals: BTreeMap::new(),
            peers: BTreeMap::new(),
            generation: start.generation,
            leader: None,
            last_leader_contact: now,
            has_leader_exited: false,
            base_sent_in_round: None,
            recovery_target: None,
            campaign: None,
            leadership: None,
            election_deadline: now,
            commands: VecDeque::new(),
            is_stopped: false,
        };
        // A sole voter can start its election immediately.
        if !replica.is_sole_voter() {
            replica.wait_for_leader(now);
        }
        replica
    }

    /// Handles one event.
    pub fn handle(&mut self, now: Time, event: Event) {
        if self.is_stopped {
            return;
        }
        match event {
            Event::Connected { server, address } => {
                let peer = self.peers.entry(server).or_default();
                (peer.address, peer.is_connected) = (address, true);
                peer.progress = Progress::default();
                self.advance_membership();
            }
            Event::Disconnected {
                server,
                process_exited,
            } => self.on_disconnected(now, server, process_exited),
            Event::Message(from, message) => self.on_message(now, from, message),
            Event::Tick if self.leadership.is_some() => self.tick_leader(now),
            Event::Tick => self.tick_election(now),
        }
        self.process_node_actions(now);
    }

    fn on_message(&mut self, now: Time, from: ServerId, message: ToServer) {
        match message {
            ToServer::PreVote { term, last } => self.on_pre_vote(now, from, term, last),
            ToServer::PreVoteGranted { term } => self.on_pre_vote_grant(now, from, term),
            ToServer::RequestVote { term, last } => self.on_vote_request(now, from, term, last),
            ToServer::Stalled => self.on_stall(now, from),
            ToServer::Vote(vote) => self.on_vote(from, vote),
            ToServer::Append(append) => self.on_append(now, from, append),
            ToServer::AppendResponse(reply) => self.on_append_reply(now, from, reply),
            ToServer::SnapshotRequired { last }
                if self.leader == Some(from) && self.log.contains(last) =>
            {
                self.request_snapshot(from);
            }
            // The driver handles all other messages.
            _ => {}
        }
    }

    /// Returns the next command for the driver to execute.
    pub fn poll(&mut self) -> Option<Command> {
        self.commands.pop_front()
    }

    /// Returns when the driver must next deliver [`Event::Tick`].
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        if let Some(leadership) = &self.leadership {
            return leadership.next_timeout(self.settings.heartbeat_interval);
        }
        let campaign = self.campaign.as_ref().and_then(Campaign::next_timeout);
        campaign.into_iter().fold(self.election_deadline, Time::min)
    }

    /// Returns the current leader, if one is known.
    #[must_use]
    pub fn leader(&self) -> Option<ServerId> {
        match self.leadership {
            Some(_) => Some(self.hard_state.id),
            None => self.leader.filter(|_| !self.has_leader_exited),
        }
    }

    /// Returns this server's id.
    #[must_use]
    pub fn id(&self) -> ServerId {
        self.hard_state.id
    }

    /// Returns the highest term that this server has seen.
    #[must_use]
    pub fn term(&self) -> Term {
        Term(self.node.current_term().get())
    }

    /// Returns the latest membership in the log, which may not be committed yet.
    #[must_use]
    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    /// Returns the latest committed membership.
    #[must_use]
    pub fn committed_servers(&self) -> &Servers {
        &self.committed_servers
    }

    /// Returns whether `server` is a connected peer or this server.
    #[must_use]
    pub fn is_connected_to(&self, server: ServerId) -> bool {
        let peer = self.peers.get(&server);
        server == self.id() || peer.is_some_and(|peer| peer.is_connected)
    }

    /// Returns the position of the last record in the log.
    #[must_use]
    pub fn last_position(&self) -> LogId {
        self.log.last_position()
    }

    /// Returns the Raft commit index: the number of records that a quorum is known to have.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// Returns the latest heap commit that a quorum is known to have.
    #[must_use]
    pub fn committed_number(&self) -> CommitNumber {
        self.log.commit_at(self.committed)
    }

    /// Returns whether this server may have lost records that it had acknowledged.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.hard_state.is_recovering
    }

    /// Returns whether this server is a voter and knows the current leader.
    #[must_use]
    pub fn is_active_voter(&self) -> bool {
        let own = self.servers.get(self.hard_state.id);
        own.is_some_and(|own| own.role == Role::Voter) && self.leader().is_some()
    }

    /// Turns the Raft node's state changes into commands. The hard state is saved first.
    fn process_node_actions(&mut self, now: Time) {
        let term = self.term();
        let voted_for = self.node.voted_for().map(|node| ServerId(node.get()));
        let actions = self.node.actions_mut();
        let is_new = actions.save_current_term || actions.save_voted_for;
        (actions.save_current_term, actions.save_voted_for) = (false, false);
        (actions.set_election_timeout, actions.append_log_entries) = (false, None);
        // This module sends its own messages: see `replicate` and `on_append`.
        actions.broadcast_message = None;
        actions.send_messages.clear();
        actions.install_snapshots.clear();
        if is_new && (term, voted_for) != (self.hard_state.term, self.hard_state.voted_for) {
            (self.hard_state.term, self.hard_state.voted_for) = (term, voted_for);
            if !mutant::triggers(Mutant::ForgetVote) {
                // Save before every queued command, since any of them may depend on the vote.
                self.commands
                    .push_front(Command::SaveHardState(self.hard_state));
            }
        }
        match (self.node.role().is_leader(), &self.leadership) {
            (true, None) => self.become_leader(now),
            (false, Some(_)) => self.restart(),
            _ => {}
        }
        self.advance_commit_index();
        self.finish_joint_consensus();
    }

    fn advance_commit_index(&mut self) {
        let end = self.log.last_position().index;
        let records = match mutant::triggers(Mutant::EarlyQuorum) && self.leadership.is_some() {
            true => end,
            false => self.node.commit_index().get().min(end),
        };
        if records > self.committed && !self.is_stopped {
            let ends_change = (self.committed + 1..=records).contains(&self.servers_index);
            self.committed = records;
            if ends_change {
                self.committed_servers = self.servers.clone();
                if self.leadership.is_some() {
                    self.advance_membership();
                }
            }
            let number = self.log.commit_at(records);
            self.commands
                .push_back(Command::Committed { records, number });
        }
    }

    fn save_hard_state(&mut self) {
        self.commands
            .push_back(Command::SaveHardState(self.hard_state));
    }

    /// Stops this replica and makes the driver restart from the state on disk.
    fn restart(&mut self) {
        self.commands.push_back(Command::Restart);
        self.is_stopped = true;
    }

    /// Stops this replica and makes the driver restart it with a snapshot from `leader`.
    fn request_snapshot(&mut self, leader: ServerId) {
        self.commands.push_back(Command::RequestSnapshot(leader));
        self.is_stopped = true;
    }

    /// Passes a message that carries no log entries, and so cannot cause a conflict, to `noraft`.
    fn notify_node(&mut self, message: &noraft::Message) {
        let handled = self.node.handle_message(message);
        debug_assert!(handled.is_ok(), "unexpected log conflict");
    }

    fn send(&mut self, to: ServerId, message: ToServer) {
        if self.peers.get(&to).is_some_and(|peer| peer.is_connected) {
            self.commands.push_back(Command::Send(to, message));
        }
    }

    /// Records that a checkpoint covers the first `records` records. Unless `retains_log` is set,
    /// the log may be compacted, and followers that need the dropped records get a snapshot
    /// instead.
    pub fn on_checkpoint(&mut self, records: u64, retains_log: bool) {
        self.checkpoint = records;
        if retains_log {
            return;
        }
        let needed = records.min(self.committed);
        self.log.compact(needed, self.settings.log_bytes_max);
        let base = to_raft_position(self.log.base());
        let known = self.node.log().get_position_and_config(base.index);
        if let Some((position, config)) = known.map(|(position, config)| (position, config.clone()))
            && position.index > self.node.log().snapshot_position().index
        {
            self.node.handle_snapshot_installed(position, config);
        }
    }
}

fn node_id(server: ServerId) -> NodeId {
    NodeId::new(server.0)
}

fn raft_term(term: Term) -> noraft::Term {
    noraft::Term::new(term.0)
}

fn to_raft_position(position: LogId) -> LogPosition {
    LogPosition::new(raft_term(position.term), LogIndex::new(position.index))
}

fn from_raft_position(position: LogPosition) -> LogId {
    LogId::new(Term(position.term.get()), position.index.get())
}

/// Converts a record to the payload-free log entry that `noraft` tracks.
fn raft_entry(record: &Record) -> LogEntry {
    match &record.body {
        Body::Term => LogEntry::Term(raft_term(record.stamp.term)),
        Body::Servers(servers) if !servers.all.is_empty() => {
            LogEntry::ClusterConfig(raft_config(servers))
        }
        _ => LogEntry::Command,
    }
}

/// Converts a membership list to a `noraft` cluster configuration.
fn raft_config(servers: &Servers) -> ClusterConfig {
    let with = |roles: &[Role]| servers.with_roles(roles).map(|it| node_id(it.id)).collect();
    let mut config = ClusterConfig::new();
    config.voters = with(&[Role::Voter, Role::Leaving]);
    if servers.is_changing() {
        config.new_voters = with(&[Role::Voter, Role::Joining]);
    }
    config.non_voters = with(&[Role::Learner]);
    config
}
