//! The core of one of several page servers: what its [`Replica`] wants is done to leader and store.
//!
//! ```text
//!   another server's records ─► Replica ─► Append ─► Store, then Leader, which replays
//!   a station's commit ─► Leader ─► Append ─► Store, then Replica, which sends it on
//!                            ▲                              │
//!                            └── Logged: a majority has it ─┘
//! ```

use std::collections::BTreeMap;

use plurix_protocol::Time;
use plurix_protocol::leader::{Event, Settings};
use plurix_protocol::replication::{self, Ballot, Command, Replica, Start};
use plurix_store::{AppendError, Disk, Recovered, Space, Store};
use plurix_wire::canary::{self, Canary};
use plurix_wire::message::replication::{Place, ToServer};
use plurix_wire::message::{CheckpointStatus, Copies, FETCH_PAGES_MAX, PageRun, ServerStatus};
use plurix_wire::record::{Body, Record};
use plurix_wire::servers::Role;
use plurix_wire::{Durability, ServerId, Term};

use super::{Core, Output};
use crate::{ServerError, recovery};

/// What a page server knows of itself when it begins beside others.
#[derive(Debug, Clone)]
pub struct Own {
    /// Its number, unless its directory has one.
    pub id: ServerId,
    /// Where the others reach it.
    pub address: String,
    /// All that may belong to the cluster.
    pub servers: Vec<String>,
    /// Its heap is that of the cluster, and no other server has it yet.
    pub is_founder: bool,
    /// It never leads, as a witness: for the simulator, whose witnesses have a heap all the same.
    pub is_witness: bool,
    /// Bounds and times.
    pub settings: replication::Settings,
}

impl<D: Disk> Core<D> {
    /// Begins as one of several page servers: reads the log, which is cut if it was not the others', and follows.
    /// The store's options say that it [`is_replicated`](plurix_store::Options::is_replicated).
    pub fn join(
        store: Store<D>,
        mut settings: Settings,
        pages_a_turn: usize,
        now: Time,
        own: Own,
    ) -> Result<(Self, Recovered), ServerError> {
        settings.is_replicated = true;
        let found = store.ballot()?;
        let mut core = Self::open(store, settings, pages_a_turn)?;
        let mut base = Place {
            term: core.leader.term(),
            records: core.leader.records(),
        };
        let checkpoint = base.records;
        let (mut number, servers) = (core.leader.number(), core.leader.servers().clone());
        let mut ballot = found.unwrap_or(Ballot {
            id: own.id,
            is_founder: own.is_founder,
            ..Ballot::default()
        });
        let most = ballot.cut.map(|cut| cut.saturating_sub(base.records));
        let mut records = Vec::new();
        let Self {
            store,
            stored,
            leader,
            ..
        } = &mut core;
        let recovered = recovery::replay(store, stored, leader, most, |record| {
            records.push(record.clone());
        })?;
        // Others may lack a little more than what the newest checkpoint leaves in the log. What comes before a change
        // of the servers would need another list of them.
        let mut earlier = store.records_before_base(recovered.records);
        let is_change = |record: &Record| matches!(record.body, Body::Servers(_));
        let begin = earlier.iter().rposition(is_change).unwrap_or(0);
        if let Some(first) = earlier.get(begin) {
            base = Place {
                term: first.stamp.term,
                records: base.records - (earlier.len() - begin - 1) as u64,
            };
            number = first.stamp.number;
            records.splice(0..0, earlier.drain(begin + 1..));
        }
        let was_synced = ballot
            .synced
            .is_some_and(|synced| synced <= leader.records());
        ballot.is_doubtful |= recovered.new_generation.is_some() && !was_synced;
        ballot.term = ballot.term.max(Term(store.next_term().0 - 1));
        (ballot.cut, ballot.synced) = (None, None);
        // Before the store forgets on which boot it was written.
        store.cast(&ballot).map_err(AppendError::Identity)?;
        store.follow().map_err(AppendError::Identity)?;
        let start = Start {
            ballot,
            address: own.address,
            invited: own.servers,
            generation: store.newest_generation(),
            base,
            number,
            servers,
            checkpoint,
            records,
            is_witness: own.is_witness,
        };
        core.replica = Some(Replica::new(now, start, own.settings));
        Ok((core, recovered))
    }

    /// Tells the replica what has happened between the servers; what follows comes out of
    /// [`poll`](Self::poll).
    ///
    /// # Panics
    /// If this is the only page server.
    pub fn hear_server(&mut self, now: Time, event: replication::Event) -> Result<(), ServerError> {
        let linked = match &event {
            replication::Event::Message(server, ToServer::Checkpointed(checkpoint)) => {
                self.hear_of_checkpoint(now, *server, CheckpointStatus::clone(checkpoint));
                return Ok(());
            }
            replication::Event::Linked { server, .. } => Some(*server),
            _ => None,
        };
        // What the leader has ordered comes before what the replica may want to write.
        self.write(now)?;
        self.replica_mut().handle(now, event);
        self.obey(now)?;
        linked.into_iter().for_each(|it| self.tell_server(it));
        Ok(())
    }

    /// Sends the other servers what this turn has written.
    pub fn share(&mut self, now: Time) -> Result<(), ServerError> {
        self.write(now)?;
        self.replica_mut().flush(now);
        self.obey(now)?;
        // While it travels. No answer is heard before this server has it on disk, too.
        self.make_durable()
    }

    /// Brings on disk what this leader has written, if that is promised.
    fn make_durable(&mut self) -> Result<(), ServerError> {
        let has_written = std::mem::take(&mut self.has_written);
        if has_written && self.store.durability() == Durability::Durable {
            self.store.sync()?;
        }
        Ok(())
    }

    fn replica_mut(&mut self) -> &mut Replica {
        self.replica
            .as_mut()
            .expect("there are several page servers")
    }

    fn obey(&mut self, now: Time) -> Result<(), ServerError> {
        while let Some(command) = self.replica_mut().poll() {
            match command {
                Command::Save(ballot) => self.store.cast(&ballot).map_err(AppendError::Identity)?,
                Command::Append(records) => self.follow(now, records)?,
                Command::Send(server, message) => {
                    self.outputs
                        .push_back(Output::SendServer { server, message });
                }
                Command::Lead { term, generation } => {
                    self.leader.start(now, term, generation);
                    self.write(now)?;
                    self.outputs.push_back(Output::Leads(term));
                    self.replica_mut().flush(now);
                }
                Command::LogServers(servers) => {
                    self.leader.log_servers(servers);
                    self.write(now)?;
                    self.replica_mut().flush(now);
                }
                Command::Committed { number, .. } => {
                    if self.leads() {
                        if self.replica_mut().is_alone() {
                            self.make_durable()?;
                        }
                        self.handle(now, Event::Logged(number));
                    }
                }
                Command::Restart => self.outputs.push_back(Output::Restart),
                Command::Copy(from) => self.outputs.push_back(Output::Copy(from)),
            }
        }
        Ok(())
    }

    /// Appends records of the leader, and replays them.
    fn follow(&mut self, now: Time, records: Vec<Record>) -> Result<(), ServerError> {
        for record in records {
            self.make_room(now, record.encoded_bytes() as u64)?;
            self.store.append(&record)?;
            let (store, stored) = (&mut self.store, &self.stored);
            self.leader.replay_from(&record, |page| {
                recovery::load(store, stored, page).map_err(ServerError::from)
            })?;
            self.outputs.push_back(Output::Appended(record));
        }
        if self.store.durability() == Durability::Durable {
            self.store.sync()?;
        }
        Ok(())
    }

    /// Pages as this server has them, for a station that the leader has sent here; none if the log may go on otherwise
    /// than the leader's.
    pub fn copies(&mut self, runs: &[PageRun]) -> Result<Copies, ServerError> {
        let agrees_with = self.replica.as_ref().and_then(Replica::agrees_with);
        let mut copies = Copies {
            term: agrees_with.unwrap_or_default(),
            generation: self.leader.generation(),
            through: self.leader.number(),
            pages: Vec::new(),
        };
        let pages = runs.iter().copied().flat_map(PageRun::pages);
        let most = agrees_with.map_or(0, |_| FETCH_PAGES_MAX as usize);
        for page in pages.take(most) {
            let (store, stored) = (&mut self.store, &self.stored);
            let copy = self
                .leader
                .copy(page, |page| recovery::load(store, stored, page))?;
            copies.pages.extend(copy);
        }
        Ok(copies)
    }

    /// Waits for the next segment of the log, if the present one is full.
    fn make_room(&mut self, now: Time, bytes: u64) -> Result<(), ServerError> {
        while self.store.room() < bytes {
            if let Space::Short(_) = self.maintain(now) {
                let room = self.store.room();
                return Err(AppendError::NoRoom { bytes, room }.into());
            }
            std::thread::yield_now();
        }
        Ok(())
    }

    /// Whether no other server's log can take back the first so many records.
    pub(super) fn is_final(&self, records: u64) -> bool {
        let is_early = canary::strikes(Canary::UncommittedCheckpoint);
        let replica = self.replica.as_ref();
        replica.is_none_or(|replica| records <= replica.committed()) || is_early
    }

    /// To be called after [`maintain`](Self::maintain).
    ///
    /// # Errors
    /// [`ServerError::GivesWay`] if commits wait for room on this server's disk, and the others can do without it.
    pub fn give_way(&mut self, now: Time) -> Result<(), ServerError> {
        let is_full = self.leader.has_lacked_room() && self.leads();
        if !is_full || !matches!(self.maintain(now), Space::Short(_)) {
            return Ok(());
        }
        let Some(replica) = &self.replica else {
            return Ok(());
        };
        let end = replica.end().records;
        let others = replica
            .progress()
            .filter(|(id, has)| replica.is_reached(*id) && *id != replica.id() && *has == end);
        match 2 * others.count() > replica.servers().all.len() {
            true => Err(ServerError::GivesWay),
            false => Ok(()),
        }
    }

    /// Whether this page server writes the log, alone or as one of several.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.replica.as_ref().is_none_or(|it| it.leads().is_some())
    }

    /// Whether stations may join here.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.replica.as_ref().is_none_or(Replica::is_open)
    }

    /// Whether what this server knows is the newest that there is.
    #[must_use]
    pub fn may_speak(&self, now: Time) -> bool {
        let replica = self.replica.as_ref();
        replica.is_none_or(|replica| replica.may_speak(now))
    }

    /// Whether the log is kept although a checkpoint holds it.
    pub fn keep_log(&mut self, keeps: bool) {
        self.keeps_log = keeps;
    }

    /// This server among the others, if there are any.
    #[must_use]
    pub fn replica(&self) -> Option<&Replica> {
        self.replica.as_ref()
    }

    /// The page server at this address may join, or is to leave.
    pub fn change_servers(&mut self, address: String, joins: bool) {
        if let Some(replica) = &mut self.replica {
            replica.change(address, joins);
        }
    }

    /// How far all page servers are.
    pub(super) fn servers_status(&self) -> Vec<ServerStatus> {
        let Some(replica) = &self.replica else {
            return Vec::new();
        };
        let end = replica.end().records;
        let leads = replica.leads().is_some();
        let known: BTreeMap<_, _> = replica.progress().collect();
        let servers = replica.agreed_servers().all.iter();
        let status = servers.map(|server| {
            let is_leader = replica.leader() == Some(server.id);
            let has = known.get(&server.id).copied();
            let has = has.unwrap_or(if is_leader { end } else { 0 });
            let behind = end.saturating_sub(has);
            let role = match replica.is_reached(server.id) {
                _ if is_leader => "leader",
                false => "lost",
                true if server.role == Role::Voter && replica.is_witness(server.id) => "witness",
                true => server.role.name(),
            };
            ServerStatus {
                id: server.id.0,
                address: server.address.clone(),
                role: role.to_owned(),
                behind: leads.then_some(behind),
                checkpoint: self.checkpoint_of(server.id),
                removal_refused: replica
                    .removal_refused(&server.address)
                    .map(ToString::to_string),
            }
        });
        let there: Vec<_> = status.collect();
        let invited = replica.agreed_servers().invited.iter();
        let awaited = invited.filter(|it| there.iter().all(|server| server.address != **it));
        let awaited = awaited.map(|address| ServerStatus {
            address: address.clone(),
            role: "invited".to_owned(),
            ..ServerStatus::default()
        });
        let awaited: Vec<_> = awaited.collect();
        there.into_iter().chain(awaited).collect()
    }

    /// When [`tick`](Self::tick) is due.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        match &self.replica {
            None => self.leader.next_timeout(),
            Some(replica) if self.leads() => replica.next_timeout().min(self.leader.next_timeout()),
            Some(replica) => replica.next_timeout().min(self.leader.next_checkpoint()),
        }
    }

    /// Does what is due.
    pub fn tick(&mut self, now: Time) -> Result<(), ServerError> {
        if self.leads() {
            if !self.is_open() {
                self.leader.restart_timeouts(now);
            }
            if self.leader.next_timeout() <= now {
                self.handle(now, Event::Tick);
            }
        } else {
            self.leader.follow(now);
        }
        let replica = self.replica.as_ref();
        if replica.is_some_and(|replica| replica.next_timeout() <= now) {
            self.hear_server(now, replication::Event::Tick)?;
        }
        Ok(())
    }

    /// Ends in order, as one of several: nothing is lost with the power after this.
    pub fn leave(mut self) -> Result<(), ServerError> {
        self.store.sync()?;
        if let Some(mut ballot) = self.store.ballot()? {
            ballot.synced = Some(self.leader.records());
            self.store.cast(&ballot).map_err(AppendError::Identity)?;
        }
        Ok(())
    }
}
