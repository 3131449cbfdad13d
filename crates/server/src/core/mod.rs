//! A page server without sockets, clock and threads: the leader, its store, and what is done with each of the
//! leader's commands. The simulator drives the same code on a disk in memory.
//!
//! ```text
//!  open ─► replay ─► lead ─► handle(event) ─► Leader ─► poll ─┬─► Store: log, checkpoints, syncs
//!                              ▲                              └─► Output: for the driver
//!                              └── sync, while awaits_log
//!                            batch: to whom it concerns, once all commands are carried out
//!                            maintain, advance_checkpoint, preload: what nobody waits for
//! ```
//!
//! Each call does one thing, so that a driver can look at everything that leaves, and a simulated machine can
//! die anywhere.
//!
//! **Invariant**: after a page that cannot be read nothing leaves any more.

mod checkpoint_rotation;
mod replication;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use plurix_protocol::leader::{Command, Event, Leader, ReplayError, Settings};
use plurix_protocol::replication::Replica;
use plurix_protocol::{ConnectionId, Time};
use plurix_store::{
    AppendError, Checkpoint, CheckpointError, CheckpointEstimate, CheckpointRequest, Disk,
    DiskPressure, LogSpace, Recovered, Store, StoredPages,
};
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::{Status, ToStation};
use plurix_wire::server_membership::Servers;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CheckpointId, CheckpointStrategy, CommitNumber, Durability, Generation, Incarnation,
    PAGE_BYTES, PageBytes, PageNumber, ServerId, Term,
};

use crate::{ServerError, recovery};
use checkpoint_rotation::PeerCheckpoints;
pub use replication::ReplicaConfig;

/// What is left for the driver, or what it may want to know.
#[derive(Debug)]
pub enum Output {
    /// The log has this record now.
    Appended(Record),
    /// A checkpoint of all up to the last record has begun.
    CheckpointStarted {
        /// Its number.
        id: CheckpointId,
        /// The stamp of the last record in it.
        stamp: Stamp,
    },
    /// Send this.
    Send {
        /// To whom.
        connection: ConnectionId,
        /// What.
        message: ToStation,
    },
    /// Reply with [`Core::status`], completed by what only the driver knows.
    SendStatus {
        /// To whom.
        connection: ConnectionId,
    },
    /// Send what was queued, then close.
    Close {
        /// Which.
        connection: ConnectionId,
    },
    /// End in order: see [`Core::poll_final_checkpoint`].
    Shutdown {
        /// Who asked.
        connection: ConnectionId,
    },
    /// Say this to another page server.
    SendServer {
        /// To which.
        server: ServerId,
        /// What.
        message: ToServer,
    },
    /// Commits of a station are lost with it, and nobody else has seen them.
    CommitsDiscarded {
        /// Its life, which has ended.
        incarnation: Incarnation,
        /// The first of them.
        first: CommitNumber,
    },
    /// This page server leads, once [`Core::is_ready`] says so.
    BecameLeader(Term),
    /// Commits are lost with the station that had their bytes: open the store again, and have it
    /// [go back](Store::roll_back_to_newest_usable). Nothing else is to be done with this core.
    RollBack,
    /// Open the store again: this server does not lead any more, or its log is cut. Nothing else is to be done with
    /// this core.
    Restart,
    /// The same, with a copy of the heap of another server.
    FetchSnapshot(ServerId),
}

/// How far a checkpoint has come.
#[derive(Debug)]
pub enum CheckpointProgress {
    /// There is nothing to be done now.
    Idle,
    /// Everybody waits for it: the disk has done what there was to do, and there may be more.
    Blocking,
    /// It has ended.
    Finished(Result<Checkpoint, CheckpointError>),
}

/// See the module's text.
pub struct Core<D: Disk> {
    leader: Leader,
    store: Store<D>,
    /// Where the pages of the newest checkpoint are.
    stored: StoredPages,
    /// What a checkpoint that everybody waits for has left for the driver.
    outputs: VecDeque<Output>,
    /// The generation that begins with the term.
    generation: Option<Generation>,
    /// Pages that are collected or loaded in one go while others want something, too.
    pages_per_iteration: usize,
    /// Everybody waits for the running checkpoint.
    is_checkpoint_blocking: bool,
    /// There are pages to be collected at once.
    has_more_to_collect: bool,
    /// Pages from here on are loaded before they are asked for.
    preload_cursor: Option<PageNumber>,
    /// The last checkpoint of all was begun.
    is_final_checkpoint: bool,
    /// If this is one of several page servers.
    replica: Option<Replica>,
    peer_checkpoints: PeerCheckpoints,
    /// Records before the cut of the running checkpoint.
    checkpoint_records: u64,
    /// There are records that this one of several servers has written, and not yet shared.
    has_unsynced_records: bool,
    /// Another server is given a copy of a checkpoint, and will ask for the log behind that.
    retain_log: bool,
}

impl<D: Disk> Core<D> {
    /// A page server that stands at the newest checkpoint of `store`. It collects or loads up to
    /// `pages_per_iteration` pages in one go.
    ///
    /// # Errors
    /// [`ReplayError`] if the leader's state in the checkpoint is none of this heap.
    pub fn open(
        mut store: Store<D>,
        settings: Settings,
        pages_per_iteration: usize,
    ) -> Result<Self, ReplayError> {
        let (leader, stored) = recovery::start_leader(&mut store, settings)?;
        Ok(Self {
            leader,
            store,
            stored,
            outputs: VecDeque::new(),
            generation: None,
            pages_per_iteration,
            is_checkpoint_blocking: false,
            has_more_to_collect: false,
            preload_cursor: None,
            is_final_checkpoint: false,
            replica: None,
            peer_checkpoints: PeerCheckpoints::default(),
            checkpoint_records: 0,
            has_unsynced_records: false,
            retain_log: false,
        })
    }

    /// Reads the log behind the checkpoint; `observe` sees each record.
    pub fn replay(&mut self, observe: impl FnMut(&Record)) -> Result<Recovered, ServerError> {
        let Self {
            store,
            stored,
            leader,
            ..
        } = self;
        let recovered = recovery::replay(store, stored, leader, None, observe)?;
        self.generation = recovered.new_generation;
        Ok(recovered)
    }

    /// Begins the next term.
    pub fn start_term(&mut self, now: Time) -> Result<Term, ServerError> {
        let term = self.store.next_term();
        self.leader.start(now, term, self.generation.take());
        if !self.leader.servers().all.is_empty() {
            // Whoever leads alone has no others, whatever there was before.
            self.leader.log_servers(Servers::default());
        }
        // Its record is the first; before it is on disk nothing else may follow from it.
        self.poll(now)?;
        self.handle(now, Event::Durable(self.store.synced()));
        Ok(term)
    }

    /// Loads the checkpoint's pages from now on, before they are asked for.
    pub fn start_preloading(&mut self) {
        let has_pages = !self.store.checkpoints().is_empty();
        self.preload_cursor = has_pages.then_some(PageNumber(0));
    }

    /// Takes one event; what follows from it comes out of [`poll`](Self::poll).
    pub fn handle(&mut self, now: Time, event: Event) {
        // A commit is refused if it does not fit.
        self.leader
            .handle(now, Event::LogSpace(self.store.commit_capacity()));
        self.leader.handle(now, event);
    }

    /// Carries out the leader's commands up to one of which the driver hears.
    ///
    /// # Errors
    /// [`ServerError`] if the page server cannot go on; commits that were not answered are then unknown.
    pub fn poll(&mut self, now: Time) -> Result<Option<Output>, ServerError> {
        if self.leader.should_trim_memory() {
            plurix_memory::release_freed_memory();
        }
        while self.outputs.is_empty()
            && let Some(command) = self.leader.poll()
        {
            let output = self.execute(now, command)?;
            self.outputs.extend(output);
        }
        Ok(self.outputs.pop_front())
    }

    fn execute(&mut self, now: Time, command: Command) -> Result<Option<Output>, ServerError> {
        Ok(Some(match command {
            Command::Append(record) => {
                self.store.append(&record)?;
                if let Body::Generation = record.body {
                    // It is on disk, with all before it.
                    self.handle(now, Event::Durable(self.store.synced()));
                }
                if let Some(replica) = &mut self.replica {
                    replica.on_local_append(record.clone());
                    self.has_unsynced_records = true;
                }
                Output::Appended(record)
            }
            Command::Sync => {
                self.store.start_sync()?;
                return Ok(None);
            }
            Command::BeginCheckpoint {
                position: stamp,
                state,
                strategy,
                snooped_percent,
            } => {
                self.is_checkpoint_blocking =
                    strategy == CheckpointStrategy::Blocking || self.is_final_checkpoint;
                self.checkpoint_records = self.leader.records();
                let id = self.store.begin_checkpoint(CheckpointRequest {
                    stamp: stamp,
                    state,
                    strategy,
                    snooped_percent,
                });
                Output::CheckpointStarted { id, stamp }
            }
            Command::Load { page } => {
                let bytes = recovery::load(&mut self.store, &self.stored, page)?;
                self.handle(now, Event::Loaded { page, bytes });
                return Ok(None);
            }
            Command::RollBack => Output::RollBack,
            Command::CommitsLost { incarnation, first } => {
                Output::CommitsDiscarded { incarnation, first }
            }
            Command::Send(connection, message) => Output::Send {
                connection,
                message,
            },
            Command::SendStatus { connection } => Output::SendStatus { connection },
            Command::SendCheckpoint { connection } => {
                let latest = self.store.checkpoints().last();
                let latest = latest.expect("the leader has learnt that there is one");
                Output::Send {
                    connection,
                    message: ToStation::Checkpointed(Ok(Box::new(latest.status()))),
                }
            }
            Command::Close { connection } => Output::Close { connection },
            Command::Shutdown { connection } => Output::Shutdown { connection },
        }))
    }

    /// The next batch for a connection that `is_ready`. One that is not is named again once it is
    /// [`writable`](Self::writable).
    pub fn batch(
        &mut self,
        now: Time,
        mut is_ready: impl FnMut(ConnectionId) -> bool,
    ) -> Option<(ConnectionId, ToStation)> {
        if !self.has_lease(now) {
            return None;
        }
        while let Some(connection) = self.leader.flushable(now) {
            if is_ready(connection)
                && let Some(batch) = self.leader.batch(now, connection)
            {
                return Some((connection, batch));
            }
        }
        None
    }

    /// A connection takes more.
    pub fn writable(&mut self, connection: ConnectionId) {
        self.leader.writable(connection);
    }

    /// Whether something waits for a [`sync`](Self::sync).
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.leader.awaits_log()
    }

    /// Brings the log on disk; returns what the leader is to be told then.
    pub fn sync(&mut self) -> Result<Event, AppendError> {
        let through = self.store.sync()?;
        // Beside others this disk alone is not enough to answer: a majority has to have it.
        let is_sufficient =
            self.replica.is_none() && self.store.durability() == Durability::Durable;
        Ok(match is_sufficient {
            true => Event::Logged(through),
            false => Event::Durable(through),
        })
    }

    /// Tells the leader if a sync in the background has ended; returns whether one has.
    pub fn poll_sync(&mut self, now: Time) -> Result<bool, AppendError> {
        let Some(through) = self.store.poll_sync().transpose()? else {
            return Ok(false);
        };
        self.handle(now, Event::Durable(through));
        Ok(true)
    }

    /// Has room prepared in the log in time, and some left for checkpoints. To be called often.
    pub fn maintain(&mut self, now: Time) -> &LogSpace {
        let next = self
            .leader
            .uncheckpointed_pages()
            .map(|pages| CheckpointEstimate {
                pages,
                // Who follows cannot refuse a record.
                log_may_stall: self.is_leader() && !self.leader.is_team_checkpoint_stalled(),
            });
        self.store.maintain_for(Duration::from_nanos(now.0), next)
    }

    /// Takes checkpoints early while the disk is nearly full.
    fn relieve_disk_pressure(&mut self, now: Time) -> Result<(), ServerError> {
        let pressure = self.store.pressure();
        self.leader
            .pause_team_checkpoints(pressure == DiskPressure::Critical);
        if pressure == DiskPressure::Low {
            return Ok(());
        }
        self.leader.checkpoint_to_free_log(now);
        self.execute_commands(now)
    }

    /// Carries out what the leader wants.
    fn execute_commands(&mut self, now: Time) -> Result<(), ServerError> {
        while let Some(command) = self.leader.poll() {
            let output = self.execute(now, command)?;
            self.outputs.extend(output);
        }
        Ok(())
    }

    /// Lets the running checkpoint go on. Waits for the disk only if everybody is to wait.
    pub fn advance_checkpoint(&mut self, now: Time) -> Result<CheckpointProgress, ServerError> {
        self.relieve_disk_pressure(now)?;
        if !self.store.is_checkpointing() {
            return Ok(CheckpointProgress::Idle);
        }
        self.collect(now)?;
        let is_committed = self.is_committed(self.checkpoint_records);
        if let Some(outcome) = self.store.poll_checkpoint(is_committed) {
            let event = match &outcome {
                Ok(_) => Event::Checkpointed,
                Err(error) => Event::CheckpointFailed {
                    reason: error.to_string(),
                },
            };
            self.is_checkpoint_blocking = false;
            if let (Ok(_), Some(replica)) = (&outcome, &mut self.replica) {
                replica.on_checkpoint(self.checkpoint_records, self.retain_log);
            }
            self.handle(now, event);
            if outcome.is_ok() {
                self.announce_checkpoint();
            }
            return Ok(CheckpointProgress::Finished(outcome));
        }
        // A majority is not waited for: it has to be heard.
        if !is_committed || !self.is_checkpoint_blocking && !self.leader.must_block_for_checkpoint()
        {
            return Ok(CheckpointProgress::Idle);
        }
        self.store.drain();
        let synced = self.sync()?;
        self.handle(now, synced);
        Ok(CheckpointProgress::Blocking)
    }

    /// Hands the store the pages that it takes and whose time has come.
    fn collect(&mut self, now: Time) -> Result<(), ServerError> {
        let capacity = self.store.checkpoint_capacity();
        let limit = match self.is_checkpoint_blocking {
            true => capacity,
            false => capacity.min(self.pages_per_iteration),
        };
        self.has_more_to_collect = false;
        if limit == 0 {
            return Ok(());
        }
        let Some((pages, is_last)) = self.leader.collect(now, limit) else {
            return Ok(());
        };
        // Pages that are on disk can be collected once they are loaded.
        self.has_more_to_collect =
            pages.len() == limit && limit < capacity || self.leader.has_commands();
        self.execute_commands(now)?;
        if !pages.is_empty() {
            self.store.add_to_checkpoint(pages);
        }
        if is_last {
            self.store.finish_checkpoint()?;
        }
        Ok(())
    }

    /// Loads a few more pages, if that is wished; returns how many are in memory once there are enough.
    pub fn preload(&mut self) -> Option<usize> {
        self.preload_cursor = self
            .leader
            .preload(self.preload_cursor?, self.pages_per_iteration);
        let is_done = self.preload_cursor.is_none();
        is_done.then(|| self.leader.pages_in_memory())
    }

    /// Whether there is something to do although nothing has happened.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let is_drained = self.outputs.is_empty() && !self.leader.has_commands();
        self.has_more_to_collect || self.preload_cursor.is_some() || !is_drained
    }

    /// Before the end everybody waits for a running checkpoint, and then for a last one, so that the next
    /// start has no log to replay. Returns whether there is one to go on with; then [`close`](Self::close).
    pub fn poll_final_checkpoint(&mut self, now: Time) -> bool {
        self.is_checkpoint_blocking = true;
        self.leader.expedite_checkpoint();
        self.store.is_checkpointing()
            || !std::mem::replace(&mut self.is_final_checkpoint, true)
                && self.leader.start_final_checkpoint(now)
    }

    /// Marks the log clean.
    ///
    /// # Errors
    /// [`ServerError`]; the log then ends as if the process had been killed.
    pub fn close(mut self, now: Time) -> Result<(), ServerError> {
        self.leader.log_shutdown();
        while self.poll(now)?.is_some() {}
        Ok(())
    }

    /// What leader and store know.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        let latest = self.store.checkpoints().last();
        Status {
            cluster: self.store.cluster().to_string(),
            checkpoint: latest.map(Checkpoint::status),
            servers: self.servers_status(),
            ..self.leader.status(now)
        }
    }

    /// The newest bytes of a page, in memory or on disk, or `None` while it is all zero. For oracles.
    #[must_use]
    pub fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        let read = |page| self.stored.read(page).ok().flatten();
        let read = |page| read(page).unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        self.leader.page_with(page, read)
    }

    /// The leader, to be looked at.
    #[must_use]
    pub fn leader(&self) -> &Leader {
        &self.leader
    }

    /// The store, to be looked at.
    #[must_use]
    pub fn store(&self) -> &Store<D> {
        &self.store
    }
}
