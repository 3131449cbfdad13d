//! Several page servers with one log: whoever leads writes it, the others append the same records, and what a
//! majority has is never lost.
//!
//! ```text
//!              records, ticks, links                                 commands
//!   driver ───────────────────────────► Replica ─┬─► Save           a vote, on disk before anybody hears of it
//!                                        │       ├─► Append         the log of a server that follows
//!     terms, votes, positions            │       ├─► Lead           a leadership begins
//!   noraft::Node ◄───────────────────────┘       ├─► LogServers     who the page servers are changes
//!                                                ├─► Committed      a majority has it
//!                                                ├─► Send
//!                                                └─► Restart, Copy  this server's log is not the leader's
//! ```
//!
//! Leaders are elected, and majorities counted, by the library `noraft`, which follows Raft (Ongaro, Ousterhout, "In
//! Search of an Understandable Consensus Algorithm", USENIX ATC 2014) to the letter. It knows nothing but terms and
//! positions. The records themselves are those of the commit log, of which there is no second one, and travel beside
//! what it says: so they are written once, by the leader alone.
//!
//! A server that follows replays each record as it comes. If its log turns out to go on otherwise than the leader's,
//! it is cut there, and the server begins anew from its last checkpoint; so does a leader that was deposed.
//!
//! Beyond Raft there are:
//! - a question before each election, so that a server which was cut off disturbs nobody when it is back
//!   (Ongaro, "Consensus: Bridging Theory and Practice", 2014, section 9.6);
//! - a lease: a leader says nothing to stations when it could have been deposed without knowing (section 6.4.1);
//! - servers in doubt: whose machine has lost power, and with it perhaps records that it had confirmed. If a majority
//!   can only be had with them, commits may be missing, and a new generation begins.
//!
//! **Invariants**: one server writes in each term; what was reported as committed is in the log of every later leader;
//! nothing is sent that follows from a vote which is not on disk.

mod election;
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
use leader::{LeaderState, Progress};
use log::Log;
use removal::MembershipRequest;
pub use removal::RemovalRefused;
pub use stall::STALL_MAX;

/// Bounds and times of a replica.
#[derive(Debug, Clone)]
pub struct Settings {
    /// A leader says something to the others at least this often.
    pub heartbeat_interval: Span,
    /// A leader that is silent for longer is given up.
    pub election_timeout: Span,
    /// Bytes of records kept for servers that are behind, beyond those since the last checkpoint.
    pub log_bytes_max: u64,
    /// Bytes of records sent at a time.
    pub append_bytes_max: usize,
}

impl Default for Settings {
    fn default() -> Self {
        Self::with_election_timeout(Span::from_millis(600))
    }
}

impl Settings {
    /// The default settings for followers that start an election after `timeout` without a leader.
    #[must_use]
    pub fn with_election_timeout(timeout: Span) -> Self {
        Self {
            heartbeat_interval: Span(timeout.0 / 6).min(Span::from_millis(100)),
            election_timeout: timeout,
            log_bytes_max: 64 << 20,
            append_bytes_max: 256 << 10,
        }
    }
}

/// Where a server stands when its process begins.
#[derive(Debug)]
pub struct InitialState {
    /// What it has not forgotten.
    pub hard_state: HardState,
    /// Where the others reach it.
    pub address: String,
    /// Who may join it, by address, if it is the founder.
    pub invited: Vec<String>,
    /// The newest generation that it has heard of.
    pub generation: Generation,
    /// The end of the log in its checkpoint, the newest commit there,
    pub base: LogId,
    /// and that commit.
    pub number: CommitNumber,
    /// The page servers there.
    pub servers: Servers,
    /// How many records its checkpoint holds.
    pub checkpoint: u64,
    /// The log behind it.
    pub records: Vec<Record>,
    /// It has no heap, and never leads.
    pub is_witness: bool,
}

/// What happens to a replica.
#[derive(Debug)]
pub enum Event {
    /// There is a new connection to this server.
    Connected {
        /// Which.
        server: ServerId,
        /// Where it can be reached.
        address: String,
        /// It only votes.
        is_witness: bool,
    },
    /// There is no connection to this server any more.
    Disconnected {
        /// Which.
        server: ServerId,
        /// Its process is known to have ended.
        process_exited: bool,
    },
    /// It has said something.
    Message(ServerId, ToServer),
    /// Time has passed; due whenever [`Replica::next_timeout`] says.
    Tick,
}

/// What a replica wants done, in order.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Bring this on disk before anything that follows.
    SaveHardState(HardState),
    /// Append these records of the leader to the log, and replay them; before anything that follows, and with the
    /// durability that is promised.
    Append(Vec<Record>),
    /// Say this to a server.
    Send(ServerId, ToServer),
    /// Begin to lead in this term. What was lost, if anything was, is told by a new generation.
    BecomeLeader {
        /// The term.
        term: Term,
        /// The generation that begins with it.
        generation: Option<Generation>,
    },
    /// Write into the log, as leader, who the page servers are.
    LogServers(Servers),
    /// Everything through this commit is on a majority: so many records.
    Committed {
        /// How many.
        records: u64,
        /// The newest commit among them.
        number: CommitNumber,
    },
    /// Begin anew from the disk: this server does not lead any more, or its log is to be cut. Nothing follows.
    Restart,
    /// Begin anew with a copy of the heap of this server: the log does not lead there. Nothing follows.
    RequestSnapshot(ServerId),
}

/// Another page server.
#[derive(Debug, Clone, Default)]
struct Peer {
    address: String,
    is_connected: bool,
    is_witness: bool,
    progress: Progress,
}

/// The state machine of one of several page servers.
#[derive(Debug, Clone)]
pub struct Replica {
    settings: Settings,
    hard_state: HardState,
    /// Where the others reach it.
    address: String,
    node: Node,
    log: Log,
    /// The newest list in the log, and how many records come before it.
    servers: Servers,
    servers_index: u64,
    /// The newest list that a majority has.
    committed_servers: Servers,
    /// Who is to be invited, or to leave, by address.
    membership_requests: VecDeque<MembershipRequest>,
    /// Refused removals, by address.
    refused_removals: BTreeMap<String, RemovalRefused>,
    peers: BTreeMap<ServerId, Peer>,
    generation: Generation,
    /// So many records are on a majority,
    committed: u64,
    /// and so many in this server's checkpoint.
    checkpoint: u64,
    /// Who leads, if somebody else does,
    leader: Option<ServerId>,
    /// and when it was heard last.
    last_leader_contact: Time,
    /// Its process has ended.
    has_leader_exited: bool,
    /// This server's election timeout, or that of the most recent leader if it is longer.
    election_timeout: Span,
    /// In which round the leader was told the oldest place that is known here.
    base_sent_in_round: Option<u32>,
    /// The newest leadership with whose log this one was found to agree to its end.
    matched_term: Term,
    /// Once the log has so many records, nothing of what this server confirmed is missing.
    recovery_target: Option<u64>,
    campaign: Option<Campaign>,
    leadership: Option<LeaderState>,
    /// When this server wants to lead,
    election_deadline: Time,
    /// unless it never does.
    is_witness: bool,
    /// Where the logs end of those who wanted to lead since there was a leader. For a witness.
    candidate_positions: BTreeMap<ServerId, LogId>,
    commands: VecDeque<Command>,
    is_stopped: bool,
}

impl Replica {
    /// A replica that follows, until it hears of nobody who leads.
    #[must_use]
    pub fn new(now: Time, start: InitialState, settings: Settings) -> Self {
        let InitialState {
            hard_state,
            address,
            invited,
            generation,
            base,
            number,
            mut servers,
            checkpoint,
            records,
            is_witness,
        } = start;
        let is_standalone_marker =
            |record: &Record| matches!(&record.body, Body::Servers(it) if it.all.is_empty());
        // Before that somebody had the heap alone, and no list counts any more.
        let since = records
            .iter()
            .rposition(is_standalone_marker)
            .map_or(0, |at| at + 1);
        if since > 0 {
            servers = Servers::default();
        }
        if servers.all.is_empty() && hard_state.is_founder {
            servers.all.push(Server {
                id: hard_state.id,
                role: Role::Voter,
                address: address.clone(),
            });
            servers.invited = invited;
        }
        let entries = records
            .iter()
            .enumerate()
            .map(|(at, record)| match &record.body {
                Body::Servers(_) if at < since => LogEntry::Command,
                _ => raft_entry(record),
            });
        let entries = LogEntries::from_iter(to_raft_position(base), entries);
        let raft = noraft::Log::new(raft_config(&servers), entries);
        let voted_for = hard_state.voted_for.map(node_id);
        let node = Node::restart(
            node_id(hard_state.id),
            raft_term(hard_state.term),
            voted_for,
            raft,
        );
        let mut log = Log::new(base, number);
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
            address,
            node,
            committed: log.base().index,
            checkpoint,
            log,
            committed_servers: servers.clone(),
            servers,
            servers_index,
            membership_requests: VecDeque::new(),
            refused_removals: BTreeMap::new(),
            peers: BTreeMap::new(),
            generation,
            leader: None,
            last_leader_contact: now,
            has_leader_exited: false,
            base_sent_in_round: None,
            matched_term: Term(0),
            recovery_target: None,
            campaign: None,
            leadership: None,
            election_deadline: now,
            is_witness,
            candidate_positions: BTreeMap::new(),
            commands: VecDeque::new(),
            is_stopped: false,
        };
        // Alone, there is nobody to wait for.
        if !replica.is_sole_voter() {
            replica.wait_for_leader(now);
        }
        replica
    }

    /// Takes one event.
    pub fn handle(&mut self, now: Time, event: Event) {
        if self.is_stopped {
            return;
        }
        match event {
            Event::Connected {
                server,
                address,
                is_witness,
            } => {
                let peer = self.peers.entry(server).or_default();
                (peer.address, peer.is_connected) = (address, true);
                peer.is_witness = is_witness;
                peer.progress = Progress::default();
                self.advance_membership();
            }
            Event::Disconnected {
                server,
                process_exited,
            } => self.on_disconnected(now, server, process_exited),
            Event::Message(from, message) => self.handle_message(now, from, message),
            Event::Tick if self.leadership.is_some() => self.tick_leader(now),
            Event::Tick => self.tick_election(now),
        }
        self.process_node_actions(now);
    }

    fn handle_message(&mut self, now: Time, from: ServerId, message: ToServer) {
        match message {
            ToServer::PreVote { term, last } => self.handle_pre_vote_request(now, from, term, last),
            ToServer::PreVoteGranted { term } => self.handle_pre_vote_grant(now, from, term),
            ToServer::RequestVote { term, last } => self.handle_vote_request(now, from, term, last),
            ToServer::Stalled => self.handle_stall(now, from),
            ToServer::Vote(vote) => self.handle_vote(from, vote),
            ToServer::Append(append) => self.handle_append(now, from, append),
            ToServer::AppendResponse(appended) => self.handle_append_response(now, from, appended),
            ToServer::SnapshotRequired { last }
                if self.leader == Some(from) && self.log.contains(last) =>
            {
                self.commands.push_back(Command::RequestSnapshot(from));
                self.is_stopped = true;
            }
            // The others are the driver's.
            _ => {}
        }
    }

    /// The next thing to do.
    pub fn poll(&mut self) -> Option<Command> {
        self.commands.pop_front()
    }

    /// When [`Event::Tick`] is due.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        match &self.leadership {
            Some(leadership) => leadership.next_timeout(self.settings.heartbeat_interval),
            None => {
                let campaign = self.campaign.as_ref().and_then(Campaign::next_timeout);
                campaign.map_or(self.election_deadline, |due| {
                    due.min(self.election_deadline)
                })
            }
        }
    }

    /// Who leads, as far as this server knows.
    #[must_use]
    pub fn leader(&self) -> Option<ServerId> {
        match self.leadership {
            Some(_) => Some(self.hard_state.id),
            None => self.leader.filter(|_| !self.has_leader_exited),
        }
    }

    /// This server.
    #[must_use]
    pub fn id(&self) -> ServerId {
        self.hard_state.id
    }

    /// The newest term that it has heard of.
    #[must_use]
    pub fn term(&self) -> Term {
        Term(self.node.current_term().get())
    }

    /// All page servers, as of the end of the log.
    #[must_use]
    pub fn servers(&self) -> &Servers {
        &self.servers
    }

    /// All page servers, as a majority has them.
    #[must_use]
    pub fn committed_servers(&self) -> &Servers {
        &self.committed_servers
    }

    /// Whether there is a connection with a server, or it is this one.
    #[must_use]
    pub fn is_connected_to(&self, server: ServerId) -> bool {
        let peer = self.peers.get(&server);
        server == self.id() || peer.is_some_and(|peer| peer.is_connected)
    }

    /// Whether a server only votes, as far as this one knows.
    #[must_use]
    pub fn is_witness(&self, server: ServerId) -> bool {
        let peer = self.peers.get(&server);
        peer.is_some_and(|peer| peer.is_witness)
    }

    /// The end of the log.
    #[must_use]
    pub fn last_position(&self) -> LogId {
        self.log.last_position()
    }

    /// The place behind so many records, and the newest commit there, if that is still known.
    #[must_use]
    pub fn position_at(&self, records: u64) -> Option<(LogId, CommitNumber)> {
        let position = self.log.position_at(records)?;
        Some((position, self.log.commit_at(records)))
    }

    /// How many records are known to be on a majority.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.committed
    }

    /// The newest commit that is known to be on a majority.
    #[must_use]
    pub fn committed_number(&self) -> CommitNumber {
        self.log.commit_at(self.committed)
    }

    /// Whether records that this server had confirmed may be missing here.
    #[must_use]
    pub fn is_recovering(&self) -> bool {
        self.hard_state.is_recovering
    }

    /// Whether this server counts, and knows who leads.
    #[must_use]
    pub fn is_active_voter(&self) -> bool {
        let own = self.servers.get(self.hard_state.id);
        own.is_some_and(|own| own.role == Role::Voter) && self.leader().is_some()
    }

    /// Tells what has changed in the node, in the order in which it may become known: votes first.
    fn process_node_actions(&mut self, now: Time) {
        let term = Term(self.node.current_term().get());
        let voted_for = self.node.voted_for().map(server_id);
        let actions = self.node.actions_mut();
        let is_new = actions.save_current_term || actions.save_voted_for;
        (actions.save_current_term, actions.save_voted_for) = (false, false);
        (actions.set_election_timeout, actions.append_log_entries) = (false, None);
        // What travels is decided here: see `feed` and `handle_append`.
        actions.broadcast_message = None;
        actions.send_messages.clear();
        actions.install_snapshots.clear();
        if is_new && (term, voted_for) != (self.hard_state.term, self.hard_state.voted_for) {
            (self.hard_state.term, self.hard_state.voted_for) = (term, voted_for);
            if !mutant::triggers(Mutant::ForgetVote) {
                // Before all that was put behind the last command that was polled.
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

    /// This process's state is not to be relied on any more.
    fn restart(&mut self) {
        self.commands.push_back(Command::Restart);
        self.is_stopped = true;
    }

    fn send(&mut self, to: ServerId, message: ToServer) {
        if self.peers.get(&to).is_some_and(|peer| peer.is_connected) {
            self.commands.push_back(Command::Send(to, message));
        }
    }

    /// A checkpoint holds the first so many records. Unless the log is kept, servers that lack some of them may be
    /// given a copy.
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

fn server_id(node: NodeId) -> ServerId {
    ServerId(node.get())
}

fn raft_term(term: Term) -> noraft::Term {
    noraft::Term::new(term.0)
}

fn to_raft_position(position: LogId) -> LogPosition {
    LogPosition::new(raft_term(position.term), LogIndex::new(position.index))
}

fn from_raft_position(position: LogPosition) -> LogId {
    LogId {
        term: Term(position.term.get()),
        index: position.index.get(),
    }
}

/// What the library knows of a record.
fn raft_entry(record: &Record) -> LogEntry {
    match &record.body {
        Body::Term => LogEntry::Term(raft_term(record.stamp.term)),
        Body::Servers(servers) if !servers.all.is_empty() => {
            LogEntry::ClusterConfig(raft_config(servers))
        }
        _ => LogEntry::Command,
    }
}

/// Who counts, as the library has it.
fn raft_config(servers: &Servers) -> ClusterConfig {
    let with = |roles: &[Role]| {
        let found = servers.all.iter().filter(|it| roles.contains(&it.role));
        found.map(|server| node_id(server.id)).collect()
    };
    let mut config = ClusterConfig::new();
    config.voters = with(&[Role::Voter, Role::Leaving]);
    if servers.is_changing() {
        config.new_voters = with(&[Role::Voter, Role::Joining]);
    }
    config.non_voters = with(&[Role::Learner]);
    config
}
