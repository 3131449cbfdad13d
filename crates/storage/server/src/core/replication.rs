//! Replication in the core: executes the commands of the [`Replica`] on the leader state machine
//! and the store.
//!
//! ```text
//!   records from the leader ─► Replica ─► Append ─► Store, then Leader (replay)
//!   commit from a station ─► Leader ─► Append ─► Store, then Replica (send to followers)
//!                              ▲                              │
//!                              └── Logged: quorum reached ────┘
//! ```

use std::collections::BTreeMap;

use plurix_protocol::Time;
use plurix_protocol::leader::{Event, Settings};
use plurix_protocol::replication::{self, Command, HardState, InitialState, Replica};
use plurix_store::{AppendError, Disk, LogSpace, Recovered, Store};
use plurix_wire::message::replication::{LogId, ToServer};
use plurix_wire::message::{CheckpointStatus, RaftRole, ServerStatus};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::wal_record::{Body, Record};
use plurix_wire::{Durability, ServerId, Term};

use super::{Core, Output};
use crate::{ServerError, recovery};

/// The identity and configuration with which a page server joins a replicated cluster.
#[derive(Debug, Clone)]
pub struct ReplicaConfig {
    /// The server's id, unless its directory already records one.
    pub id: ServerId,
    /// The address at which the other servers reach this one.
    pub address: String,
    /// Addresses of all servers that are allowed to join the cluster.
    pub servers: Vec<String>,
    /// Whether this server bootstraps the cluster: no other server has its heap yet.
    pub is_founder: bool,
    /// Limits and timeouts of the replication protocol.
    pub settings: replication::Settings,
}

fn save_hard_state(store: &mut Store<impl Disk>, state: &HardState) -> Result<(), AppendError> {
    store.save_hard_state(state).map_err(AppendError::Identity)
}

impl<D: Disk> Core<D> {
    /// Opens a replicated page server as a follower. Replays the WAL, and truncates it if it had
    /// diverged from the leader's.
    ///
    /// The store must have been opened with
    /// [`is_replicated`](plurix_store::Options::is_replicated).
    pub fn join(
        store: Store<D>,
        mut settings: Settings,
        pages_per_iteration: usize,
        now: Time,
        config: ReplicaConfig,
    ) -> Result<(Self, Recovered), ServerError> {
        settings.is_replicated = true;
        let found = store.hard_state()?;
        let mut core = Self::open(store, settings, pages_per_iteration)?;
        let mut base = LogId {
            term: core.leader.term(),
            index: core.leader.records(),
        };
        let checkpoint = base.index;
        let (mut number, servers) = (core.leader.last_commit(), core.leader.servers().clone());
        let mut hard_state = found.unwrap_or(HardState {
            id: config.id,
            is_founder: config.is_founder,
            ..HardState::default()
        });
        let truncate_to = hard_state.truncate_to;
        let limit = truncate_to.map(|it| it.saturating_sub(checkpoint));
        let mut records = Vec::new();
        let (store, stored, leader) = (&mut core.store, &core.stored, &mut core.leader);
        let recovered = recovery::replay(store, stored, leader, limit, |record| {
            records.push(record.clone());
        })?;
        // Also load records from before the checkpoint, because a lagging follower may need them.
        // Stop at the last membership change, since earlier records would need a different server
        // list.
        let mut earlier = store.records_before_base(recovered.records);
        let is_change = |record: &Record| matches!(record.body, Body::Servers(_));
        let begin = earlier.iter().rposition(is_change).unwrap_or(0);
        if let Some(first) = earlier.get(begin) {
            base = LogId {
                term: first.stamp.term,
                index: base.index - (earlier.len() - begin - 1) as u64,
            };
            number = first.stamp.number;
            records.splice(0..0, earlier.drain(begin + 1..));
        }
        let was_synced = hard_state.synced.is_some_and(|it| it <= leader.records());
        hard_state.is_recovering |= recovered.new_generation.is_some() && !was_synced;
        hard_state.term = hard_state.term.max(Term(store.next_term().0 - 1));
        (hard_state.truncate_to, hard_state.synced) = (None, None);
        // Save `is_recovering` before `start_following` overwrites the stored boot id. Otherwise a
        // crash in between would erase all evidence of a power failure.
        save_hard_state(store, &hard_state)?;
        store.start_following().map_err(AppendError::Identity)?;
        let start = InitialState {
            hard_state,
            address: config.address,
            invited: config.servers,
            generation: store.newest_generation(),
            base,
            number,
            servers,
            checkpoint,
            records,
        };
        core.replica = Some(Replica::new(now, start, config.settings));
        Ok((core, recovered))
    }

    /// Passes an event to the replica. The resulting outputs are returned by [`poll`](Self::poll).
    ///
    /// # Panics
    /// If this page server is standalone.
    pub fn handle_replica_event(
        &mut self,
        now: Time,
        event: replication::Event,
    ) -> Result<(), ServerError> {
        let connected = match &event {
            replication::Event::Message(server, ToServer::Checkpointed(checkpoint)) => {
                let checkpoint = CheckpointStatus::clone(checkpoint);
                self.peer_checkpoints.insert(*server, checkpoint);
                return Ok(());
            }
            replication::Event::Connected { server, .. } => Some(*server),
            _ => None,
        };
        // Execute the leader state machine's pending commands first, so that its records reach the
        // WAL before any that this event makes the Raft replica append.
        self.execute_commands(now)?;
        self.replica_mut().handle(now, event);
        self.execute_replica_commands(now)?;
        if let Some(server) = connected {
            self.send_checkpoint_status(server);
        }
        Ok(())
    }

    /// Sends the records appended in this loop iteration to the followers.
    pub fn replicate(&mut self, now: Time) -> Result<(), ServerError> {
        self.execute_commands(now)?;
        self.replica_mut().flush(now);
        self.execute_replica_commands(now)?;
        // Sync the local WAL while the records travel to the followers. The sync blocks, so the
        // records are on disk before any follower's acknowledgment is processed.
        self.sync_if_durable()
    }

    /// Syncs the records that this leader has appended, if the durability mode requires it.
    fn sync_if_durable(&mut self) -> Result<(), ServerError> {
        let has_unsynced_records = std::mem::take(&mut self.has_unsynced_records);
        if has_unsynced_records && self.store.durability() == Durability::Durable {
            self.store.sync()?;
        }
        Ok(())
    }

    fn replica_mut(&mut self) -> &mut Replica {
        self.replica.as_mut().expect("the server is replicated")
    }

    fn execute_replica_commands(&mut self, now: Time) -> Result<(), ServerError> {
        while let Some(command) = self.replica_mut().poll() {
            match command {
                Command::SaveHardState(hard_state) => {
                    save_hard_state(&mut self.store, &hard_state)?
                }
                Command::Append(records) => self.append_from_leader(now, records)?,
                Command::Send(server, message) => {
                    self.outputs
                        .push_back(Output::SendServer { server, message });
                }
                Command::BecomeLeader { term, generation } => {
                    self.leader.start(now, term, generation);
                    self.execute_commands(now)?;
                    self.outputs.push_back(Output::BecameLeader(term));
                    self.replica_mut().flush(now);
                }
                Command::LogServers(servers) => {
                    self.leader.log_servers(servers);
                    self.execute_commands(now)?;
                    self.replica_mut().flush(now);
                }
                Command::Committed { number, .. } if self.is_leader() => {
                    if self.replica_mut().is_sole_voter() {
                        self.sync_if_durable()?;
                    }
                    self.handle(now, Event::Logged(number));
                }
                Command::Committed { .. } => {}
                Command::Restart => self.outputs.push_back(Output::Restart),
                Command::RequestSnapshot(from) => {
                    self.outputs.push_back(Output::FetchSnapshot(from))
                }
            }
        }
        Ok(())
    }

    /// Appends records received from the leader to the WAL, and applies them.
    fn append_from_leader(&mut self, now: Time, records: Vec<Record>) -> Result<(), ServerError> {
        let is_manifest = |record: &Record| matches!(record.body, Body::TeamCheckpoint { .. });
        let has_manifest = records.iter().any(is_manifest);
        for record in records {
            self.wait_for_log_space(now, record.encoded_bytes() as u64)?;
            self.store.append(&record)?;
            let (store, stored) = (&mut self.store, &self.stored);
            self.leader.replay_with(&record, |page| {
                recovery::load(store, stored, page).map_err(ServerError::from)
            })?;
            self.outputs.push_back(Output::Appended(record));
        }
        if self.store.durability() == Durability::Durable {
            self.store.sync()?;
        } else if has_manifest {
            // The shards of older team checkpoints are about to be deleted, so this record should
            // survive a power failure even if the leader's disk does not.
            self.store.start_sync()?;
        }
        Ok(())
    }

    /// Waits for the next WAL segment if the current one cannot hold `bytes`.
    fn wait_for_log_space(&mut self, now: Time, bytes: u64) -> Result<(), ServerError> {
        while self.store.commit_capacity() < bytes {
            if let LogSpace::DiskFull(_) = self.maintain(now) {
                let available = self.store.commit_capacity();
                return Err(AppendError::NoSpace { bytes, available }.into());
            }
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Returns whether the first `records` records are committed, so that no future leader can
    /// truncate them.
    pub(super) fn is_committed(&self, records: u64) -> bool {
        let is_early = mutant::triggers(Mutant::UncommittedCheckpoint);
        let replica = self.replica.as_ref();
        replica.is_none_or(|replica| records <= replica.committed()) || is_early
    }

    /// Gives up leadership if the disk is full. Call this after [`maintain`](Self::maintain).
    ///
    /// # Errors
    /// Returns [`ServerError::SteppedDown`] if commits are stalled by this leader's full disk, and
    /// the up-to-date followers form a quorum without it.
    pub fn step_down_if_disk_full(&mut self, now: Time) -> Result<(), ServerError> {
        let is_full = self.leader.has_hit_log_full() && self.is_leader();
        if !is_full || !matches!(self.maintain(now), LogSpace::DiskFull(_)) {
            return Ok(());
        }
        let Some(replica) = &self.replica else {
            return Ok(());
        };
        let end = replica.last_position().index;
        let up_to_date = replica.match_indexes().filter(|(id, match_index)| {
            replica.is_connected_to(*id) && *id != replica.id() && *match_index == end
        });
        match 2 * up_to_date.count() > replica.servers().all.len() {
            true => Err(ServerError::SteppedDown),
            false => Ok(()),
        }
    }

    /// Returns whether this page server is standalone or the leader of a replicated cluster.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        let replica = self.replica.as_ref();
        replica.is_none_or(|replica| replica.leader_term().is_some())
    }

    /// Returns whether this page server accepts stations.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.replica.as_ref().is_none_or(Replica::is_ready)
    }

    /// Returns whether this server is standalone or holds the leader lease, so that its state
    /// cannot be stale.
    #[must_use]
    pub fn has_lease(&self, now: Time) -> bool {
        let replica = self.replica.as_ref();
        replica.is_none_or(|replica| replica.has_lease(now))
    }

    /// Sets whether to retain WAL records that a checkpoint already covers.
    pub fn set_retain_log(&mut self, retain: bool) {
        self.retain_log = retain;
    }

    /// Returns the Raft state, or `None` for a standalone server.
    #[must_use]
    pub fn replica(&self) -> Option<&Replica> {
        self.replica.as_ref()
    }

    /// Requests that the page server at `address` be allowed to join, or be removed if `joins` is
    /// false.
    pub fn change_servers(&mut self, address: String, joins: bool) {
        if let Some(replica) = &mut self.replica {
            replica.request_membership_change(address, joins);
        }
    }

    /// Returns the role and replication progress of each page server.
    pub(super) fn servers_status(&self) -> Vec<ServerStatus> {
        let Some(replica) = &self.replica else {
            return Vec::new();
        };
        let end = replica.last_position().index;
        let leads = replica.leader_term().is_some();
        let known: BTreeMap<_, _> = replica.match_indexes().collect();
        let servers = replica.committed_servers().all.iter();
        let status = servers.map(|server| {
            let is_leader = replica.leader() == Some(server.id);
            let match_index = known.get(&server.id).copied();
            let match_index = match_index.unwrap_or(if is_leader { end } else { 0 });
            let lag = end.saturating_sub(match_index);
            let role = match replica.is_connected_to(server.id) {
                _ if is_leader => RaftRole::Leader,
                false => RaftRole::Unreachable,
                true => server.role.reported(),
            };
            ServerStatus {
                id: server.id.0,
                address: server.address.clone(),
                role,
                lag: leads.then_some(lag),
                checkpoint: self.checkpoint_of(server.id),
                removal_refused: replica
                    .removal_refused(&server.address)
                    .map(ToString::to_string),
            }
        });
        let invited = replica.committed_servers().invited.iter();
        let members = &replica.committed_servers().all;
        let awaited = invited.filter(|it| members.iter().all(|server| server.address != **it));
        let awaited = awaited.map(|address| ServerStatus {
            address: address.clone(),
            role: RaftRole::Invited,
            ..ServerStatus::default()
        });
        status.chain(awaited).collect()
    }

    /// Returns when [`tick`](Self::tick) must be called next.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        match &self.replica {
            None => self.leader.next_timeout(),
            Some(replica) if self.is_leader() => {
                replica.next_timeout().min(self.leader.next_timeout())
            }
            Some(replica) => replica.next_timeout().min(self.leader.next_checkpoint()),
        }
    }

    /// Fires the timers that are due.
    pub fn tick(&mut self, now: Time) -> Result<(), ServerError> {
        if self.is_leader() {
            if !self.is_ready() {
                self.leader.restart_timeouts(now);
            }
            if self.leader.next_timeout() <= now {
                self.handle(now, Event::Tick);
            }
        } else {
            self.leader.follower_tick(now);
        }
        let replica = self.replica.as_ref();
        if replica.is_some_and(|replica| replica.next_timeout() <= now) {
            self.handle_replica_event(now, replication::Event::Tick)?;
        }
        Ok(())
    }

    /// Shuts down a replicated server gracefully. After this, a power failure cannot lose any
    /// records.
    pub fn leave(mut self) -> Result<(), ServerError> {
        self.store.sync()?;
        if let Some(mut hard_state) = self.store.hard_state()? {
            hard_state.synced = Some(self.leader.records());
            save_hard_state(&mut self.store, &hard_state)?;
        }
        Ok(())
    }
}
