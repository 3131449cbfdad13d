//! The page server without sockets, clock or threads: the leader, its store, and the execution of
//! the leader's commands. The simulator drives the same code on an in-memory disk.
//!
//! ```text
//!  open ─► replay ─► start_term ─► handle(event) ─► Leader ─► poll ─┬─► Store: WAL, checkpoints
//!                                    ▲                              └─► Output: for the driver
//!                                    └── sync, while awaits_log
//!                                  batch: updates for stations, after all commands are executed
//!                                  maintain, advance_checkpoint, preload: background work
//! ```
//!
//! Each call performs a single action, so that a driver can observe every output and the simulator
//! can inject a crash at any point.
//!
//! **Invariant**: after a page has failed to load, the core produces no further output.

mod checkpoint_status;
mod replication;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use plurix_protocol::leader::{Command, Event, Leader, ReplayError, Settings};
use plurix_protocol::replication::Replica;
use plurix_protocol::{ConnectionId, Time};
use plurix_store::{
    AppendError, Checkpoint, CheckpointEstimate, CheckpointRequest, Disk, DiskPressure, LogSpace,
    Recovered, Store, StoreError, StoredPages,
};
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::{CheckpointStatus, Status, ToLeader, ToStation};
use plurix_wire::server_membership::Servers;
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CheckpointId, CheckpointStrategy, CommitNumber, Durability, Generation, Incarnation,
    PAGE_BYTES, PageBytes, PageNumber, ServerId, Term,
};

use crate::{ServerError, recovery};
pub use replication::ReplicaConfig;

/// An action for the driver to perform, or a notification for it.
#[derive(Debug)]
pub enum Output {
    /// This record has been appended to the WAL.
    Appended(Record),
    /// A checkpoint of all records appended so far has started.
    CheckpointStarted {
        /// Id of the checkpoint.
        id: CheckpointId,
        /// Stamp of the last record that the checkpoint includes.
        stamp: Stamp,
    },
    /// Send a message to a station.
    Send {
        /// The station's connection.
        connection: ConnectionId,
        /// The message to send.
        message: ToStation,
    },
    /// Reply with [`Core::status`], completed with the fields that only the driver knows.
    SendStatus {
        /// The requester's connection.
        connection: ConnectionId,
    },
    /// Flush a connection's send queue, then close it.
    Close {
        /// The connection to close.
        connection: ConnectionId,
    },
    /// Shut down gracefully. See [`Core::poll_final_checkpoint`].
    Shutdown {
        /// The requester's connection.
        connection: ConnectionId,
    },
    /// Send a message to another page server.
    SendServer {
        /// The recipient.
        server: ServerId,
        /// The message to send.
        message: ToServer,
    },
    /// Commits of a failed station were discarded. No other station had seen them.
    CommitsDiscarded {
        /// The incarnation that failed.
        incarnation: Incarnation,
        /// The first discarded commit.
        first: CommitNumber,
    },
    /// This page server has been elected leader. It accepts stations once [`Core::is_ready`]
    /// returns `true`.
    BecameLeader(Term),
    /// A station failed while it held the only copy of committed data. Drop this core, reopen the
    /// store and [roll it back](Store::roll_back_to_newest_usable).
    RollBack,
    /// This server has lost leadership, or its WAL must be truncated. Drop this core and reopen the
    /// store.
    Restart,
    /// Like [`Restart`](Self::Restart), but first replace the heap with a snapshot from this
    /// server.
    FetchSnapshot(ServerId),
}

/// The result of [`Core::advance_checkpoint`].
#[derive(Debug)]
pub enum CheckpointProgress {
    /// There is nothing to do at the moment.
    Idle,
    /// The running checkpoint is blocking all commits. Its pending disk writes have completed, and
    /// the driver must call `advance_checkpoint` again.
    Blocking,
    /// The checkpoint has completed or failed.
    Finished(Result<Checkpoint, StoreError>),
}

/// The leader state machine of a page server together with its store, without sockets, clock or
/// threads.
pub struct Core<D: Disk> {
    leader: Leader,
    store: Store<D>,
    /// Index of the pages in the latest checkpoint.
    stored: StoredPages,
    /// Outputs that the driver has not polled yet, such as those produced during a blocking
    /// checkpoint.
    outputs: VecDeque<Output>,
    /// The new generation that starts with the next term, if recovery requires one.
    generation: Option<Generation>,
    /// Maximum number of pages collected or preloaded at a time while requests are being served.
    pages_per_iteration: usize,
    /// Whether the running checkpoint blocks all commits.
    is_checkpoint_blocking: bool,
    /// Whether more pages can be collected for the checkpoint immediately.
    has_more_to_collect: bool,
    /// The next page to preload, or `None` if preloading is off or complete.
    preload_cursor: Option<PageNumber>,
    /// Whether the final checkpoint before shutdown has been requested.
    is_final_checkpoint: bool,
    /// The Raft state, if this page server is replicated.
    replica: Option<Replica>,
    /// The latest checkpoint of each other page server.
    peer_checkpoints: BTreeMap<ServerId, CheckpointStatus>,
    /// Number of WAL records that the running checkpoint covers.
    checkpoint_records: u64,
    /// Whether this replicated leader has appended records since it last synced its WAL.
    has_unsynced_records: bool,
    /// Set during a snapshot transfer, whose receiver will need the WAL after the transferred
    /// checkpoint.
    retain_log: bool,
}

impl<D: Disk> Core<D> {
    /// Creates a core at the latest checkpoint of `store`. It collects or preloads at most
    /// `pages_per_iteration` pages at a time.
    ///
    /// # Errors
    /// Returns a [`ReplayError`] if the leader state in the checkpoint is invalid for this heap.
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
            peer_checkpoints: BTreeMap::new(),
            checkpoint_records: 0,
            has_unsynced_records: false,
            retain_log: false,
        })
    }

    /// Replays the WAL after the checkpoint, passing each record to `observe`.
    pub fn replay(&mut self, observe: impl FnMut(&Record)) -> Result<Recovered, ServerError> {
        let (store, leader) = (&mut self.store, &mut self.leader);
        let recovered = recovery::replay(store, &self.stored, leader, None, observe)?;
        self.generation = recovered.new_generation;
        Ok(recovered)
    }

    /// Starts the next term as a standalone leader.
    pub fn start_term(&mut self, now: Time) -> Result<Term, ServerError> {
        let term = self.store.next_term();
        self.leader.start(now, term, self.generation.take());
        if !self.leader.servers().all.is_empty() {
            // A standalone leader clears any membership left from a replicated cluster.
            self.leader.log_servers(Servers::default());
        }
        // Append the record that starts the term, which is the leader's first command. It must be
        // on disk before anything else happens in the term.
        self.poll(now)?;
        self.handle(now, Event::Durable(self.store.synced()));
        Ok(term)
    }

    /// Starts loading the checkpoint's pages in the background, ahead of demand.
    pub fn start_preloading(&mut self) {
        let has_pages = !self.store.checkpoints().is_empty();
        self.preload_cursor = has_pages.then_some(PageNumber(0));
    }

    /// Handles one event. The resulting outputs are returned by [`poll`](Self::poll).
    pub fn handle(&mut self, now: Time, event: Event) {
        // The leader rejects commits that do not fit into the WAL.
        let capacity = self.store.commit_capacity();
        self.leader.handle(now, Event::LogSpace(capacity));
        if let Event::Message(_, ToLeader::StoreReport(_)) = event {
            let positions = self.store.checkpoints().iter().map(|it| it.stamp);
            let positions = self.has_lease(now).then(|| positions.collect());
            self.leader.set_heap_checkpoints(positions);
        }
        self.leader.handle(now, event);
    }

    /// Executes the leader's commands until one of them produces an output for the driver.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if the page server cannot continue. The outcome of unacknowledged
    /// commits is then unknown.
    pub fn poll(&mut self, now: Time) -> Result<Option<Output>, ServerError> {
        if self.leader.should_trim_memory() {
            plurix_sys::release_freed_memory();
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
                    // Appending a generation record syncs the WAL, so notify the leader that all
                    // records so far are durable.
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
                    stamp,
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
                let latest = latest.expect("the leader was notified of a checkpoint");
                Output::Send {
                    connection,
                    message: ToStation::Checkpointed(Ok(Box::new(latest.status()))),
                }
            }
            Command::Close { connection } => Output::Close { connection },
            Command::Shutdown { connection } => Output::Shutdown { connection },
        }))
    }

    /// Returns the next batch of updates to send to a station whose connection satisfies
    /// `is_ready`. Other connections are skipped until they are reported as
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

    /// Reports that `connection` can accept more data.
    pub fn writable(&mut self, connection: ConnectionId) {
        self.leader.writable(connection);
    }

    /// Returns whether any reply is waiting for a [`sync`](Self::sync).
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.leader.awaits_log()
    }

    /// Syncs the WAL to disk, and returns the event to pass to [`handle`](Self::handle).
    pub fn sync(&mut self) -> Result<Event, AppendError> {
        let through = self.store.sync()?;
        // With replication, a local sync is not sufficient to acknowledge a commit: that takes a
        // quorum.
        let is_sufficient =
            self.replica.is_none() && self.store.durability() == Durability::Durable;
        Ok(match is_sufficient {
            true => Event::Logged(through),
            false => Event::Durable(through),
        })
    }

    /// Notifies the leader if a background sync has finished, and returns whether one has.
    pub fn poll_sync(&mut self, now: Time) -> Result<bool, AppendError> {
        let Some(through) = self.store.poll_sync().transpose()? else {
            return Ok(false);
        };
        self.handle(now, Event::Durable(through));
        Ok(true)
    }

    /// Preallocates WAL space while reserving disk space for the next checkpoint. Must be called
    /// frequently.
    pub fn maintain(&mut self, now: Time) -> &LogSpace {
        let pages = self.leader.uncheckpointed_pages();
        let next = pages.map(|pages| CheckpointEstimate {
            pages,
            // Only a leader may pause WAL growth until a checkpoint frees disk space. A follower
            // cannot reject the records that the leader sends.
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

    /// Executes all pending commands of the leader, and queues their outputs.
    fn execute_commands(&mut self, now: Time) -> Result<(), ServerError> {
        while let Some(command) = self.leader.poll() {
            let output = self.execute(now, command)?;
            self.outputs.extend(output);
        }
        Ok(())
    }

    /// Advances the running checkpoint. Waits for the disk only if the checkpoint has to block all
    /// commits.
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
        // Do not block until a quorum has the checkpoint's records, because the event loop must
        // keep running to receive the followers' acknowledgments.
        if !is_committed || !self.is_checkpoint_blocking && !self.leader.must_block_for_checkpoint()
        {
            return Ok(CheckpointProgress::Idle);
        }
        self.store.drain();
        let synced = self.sync()?;
        self.handle(now, synced);
        Ok(CheckpointProgress::Blocking)
    }

    /// Passes the pages that are ready for the checkpoint to the store, up to its capacity.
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
        // Pending commands may load pages from disk, which can then be collected too.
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

    /// Preloads the next few pages, if preloading is enabled. When it completes, returns the number
    /// of pages in memory.
    pub fn preload(&mut self) -> Option<usize> {
        let from = self.preload_cursor?;
        self.preload_cursor = self.leader.preload(from, self.pages_per_iteration);
        let is_done = self.preload_cursor.is_none();
        is_done.then(|| self.leader.pages_in_memory())
    }

    /// Returns whether there is pending work, in which case the driver must not sleep.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let is_drained = self.outputs.is_empty() && !self.leader.has_commands();
        self.has_more_to_collect || self.preload_cursor.is_some() || !is_drained
    }

    /// Prepares for shutdown: makes a running checkpoint blocking, and then starts a final one, so
    /// that the next startup has no WAL to replay.
    ///
    /// Returns `true` while there is a checkpoint to advance. Call [`close`](Self::close) after it
    /// returns `false`.
    pub fn poll_final_checkpoint(&mut self, now: Time) -> bool {
        self.is_checkpoint_blocking = true;
        self.leader.expedite_checkpoint();
        self.store.is_checkpointing()
            || !std::mem::replace(&mut self.is_final_checkpoint, true)
                && self.leader.start_final_checkpoint(now)
    }

    /// Starts the checkpoint for the final backup, without blocking commits. Returns `false` if a
    /// checkpoint is unnecessary or cannot start yet.
    pub fn start_backup_checkpoint(&mut self, now: Time) -> bool {
        self.leader.expedite_checkpoint();
        !self.store.is_checkpointing() && self.leader.start_backup_checkpoint(now)
    }

    /// Returns whether a quorum has all records that the latest started checkpoint covers.
    pub(crate) fn is_checkpoint_committed(&self) -> bool {
        self.is_committed(self.checkpoint_records)
    }

    /// Records a clean shutdown in the WAL.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if the record cannot be written. The WAL then ends as if the
    /// process had been killed.
    pub fn close(mut self, now: Time) -> Result<(), ServerError> {
        self.leader.log_shutdown();
        while self.poll(now)?.is_some() {}
        Ok(())
    }

    /// Returns the next message for the operator about missing shard stores or lost shards.
    pub fn take_warning(&mut self) -> Option<String> {
        self.leader.take_shard_warning()
    }

    /// Returns the status of the leader and the store.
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

    /// Returns the latest contents of a page from memory or disk, or `None` if it is all zeros.
    /// Intended for test oracles.
    #[must_use]
    pub fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        let read = |page| self.stored.read(page).ok().flatten();
        let read = |page| read(page).unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        self.leader.page_with(page, read)
    }

    /// Returns the leader state machine.
    #[must_use]
    pub fn leader(&self) -> &Leader {
        &self.leader
    }

    /// Returns the store.
    #[must_use]
    pub fn store(&self) -> &Store<D> {
        &self.store
    }
}
