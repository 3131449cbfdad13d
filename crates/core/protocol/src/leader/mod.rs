//! The leader's state machine. It orders commits, serves pages, and streams changes to the
//! stations.
//!
//! ```text
//!   Event ──► Leader::handle (routing)
//!               ├─► ParkedMessages    holds a message until its pages are in memory
//!               ├─► Sessions          joins, resumes and timeouts
//!               ├─► HeapCheckpoints   schedules checkpoints ──────────► Leader::collect
//!               ├─► Sequencer         validates and numbers commits ─┐
//!               ├─► TeamCheckpoints   commits team checkpoints ──────┤ deltas, replies,
//!               ├─► InvalidateMode    recalls pages from owners ─────┤ recalls
//!               └─► UpdateStreams ◄──────────────────────────────────┘
//!                                     one queue per member ───────────► Leader::batch
//!
//!   all of them work on a Context: log position, pages, versions, commands ─► Leader::poll
//! ```
//!
//! Each component has its own folder and private state, and is passed everything else that it
//! needs. [`Leader`] only routes events, and orders the steps that involve several components.
//!
//! The driver executes all commands before it pulls batches. By then each [`Command::Append`] has
//! reached the log buffer, which survives a process crash. With [`Durability::Durable`], the driver
//! also reports [`Event::Logged`] once the record is on disk, and the leader sends nothing that
//! reflects the commit before that.
//!
//! **Invariants**
//! 1. Commit numbers have no gaps.
//! 2. A commit number is assigned only if the log has space for the commit's record.
//! 3. Batches contain no data from commits newer than the latest logged one.
//! 4. Each member is notified of joins and departures in log order.

mod context;
mod durability;
mod events;
mod heap_checkpoints;
mod introspection;
mod invalidate_mode;
mod log;
mod pages;
mod replay;
mod routing;
mod sequencer;
mod sessions;
mod settings;
mod slots;
mod team_checkpoints;
mod update_streams;
mod version_store;

use std::sync::Arc;

use plurix_wire::message::{SessionRejection, Status, ToStation};
use plurix_wire::server_membership::Servers;
use plurix_wire::team_manifest::TeamManifests;
use plurix_wire::wal_record::{Body, Stamp};
use plurix_wire::{
    CommitNumber, Durability, Generation, Incarnation, PageBytes, PageNumber, TeamId, Term,
};

use crate::state_hash::Unhashed;
use crate::{ConnectionId, Span, Time};
use context::Context;
pub use events::{Command, Event};
use heap_checkpoints::HeapCheckpoints;
pub use heap_checkpoints::state_encoding::{StateError, required_shards};
pub use heap_checkpoints::{CheckpointSettings, CollectedPage};
use invalidate_mode::InvalidateMode;
pub use replay::ReplayError;
use sequencer::Sequencer;
use sessions::{ParkedMessages, Sessions};
pub use settings::{FROZEN_BYTES_MIN, Settings};
use slots::Slot;
use team_checkpoints::TeamCheckpoints;
use update_streams::UpdateStreams;

/// The result of a step in opening a session.
type SessionResult<T = ()> = Result<T, SessionRejection>;

/// The leader's state machine for one term.
#[derive(Debug, Clone, Hash)]
pub struct Leader {
    cx: Context,
    sessions: Sessions,
    parked: ParkedMessages,
    sequencer: Sequencer,
    streams: UpdateStreams,
    checkpoints: HeapCheckpoints,
    teams: TeamCheckpoints,
    invalidate: InvalidateMode,
    started: Unhashed<Time>,
    next_tick: Unhashed<Time>,
    is_stopping: bool,
}

impl Leader {
    /// Creates a leader with an empty heap.
    ///
    /// To recover a heap, call [`start_from`](Self::start_from) if there is a checkpoint, then
    /// [`replay`](Self::replay) the log, then call [`start`](Self::start).
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        let has_slots = settings.stations_max <= u32::from(Slot::MAX);
        assert!(has_slots, "stations_max exceeds the number of member slots");
        Self {
            cx: Context::new(settings),
            sessions: Sessions::default(),
            parked: ParkedMessages::default(),
            sequencer: Sequencer::default(),
            streams: UpdateStreams::default(),
            checkpoints: HeapCheckpoints::default(),
            teams: TeamCheckpoints::default(),
            invalidate: InvalidateMode::default(),
            started: Unhashed::default(),
            next_tick: Unhashed::default(),
            is_stopping: false,
        }
    }

    /// Returns the next command for the driver to execute.
    pub fn poll(&mut self) -> Option<Command> {
        let load = |page| Command::Load { page };
        let command = self.cx.commands.pop_front();
        command.or_else(|| self.cx.pages.next_load().map(load))
    }

    /// Returns whether [`poll`](Self::poll) would return a command. Building a batch or collecting
    /// a checkpoint can also queue commands, to load pages from disk.
    #[must_use]
    pub fn has_commands(&self) -> bool {
        !self.cx.commands.is_empty() || self.cx.pages.has_next_load()
    }

    /// Returns when the driver must next deliver [`Event::Tick`] and call
    /// [`flushable`](Self::flushable).
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let token = self.sequencer.token.due();
        let due = [self.streams.due(), token, self.teams.due()];
        let earliest = self.next_checkpoint().min(*self.next_tick);
        due.into_iter().flatten().fold(earliest, Time::min)
    }

    /// Returns a connection that has a [`batch`](Self::batch) ready to send.
    ///
    /// A connection is not returned again until the driver has pulled its batch or called
    /// [`writable`](Self::writable).
    pub fn flushable(&mut self, now: Time) -> Option<ConnectionId> {
        self.streams.flushable(now, &self.sessions, &self.cx)
    }

    /// Returns the next batch for a connection, if there is one to send.
    pub fn batch(&mut self, now: Time, connection: ConnectionId) -> Option<ToStation> {
        let slot = self.sessions.find_by_connection(connection);
        let batch = slot.and_then(|slot| self.streams.batch(now, slot, &mut self.cx));
        // Building the batch may have requested pages that other stations own.
        InvalidateMode::send_recalls(&self.sessions, &mut self.streams, &mut self.cx);
        batch.map(ToStation::Batch)
    }

    /// Reschedules a connection that was too congested to take a batch and can now accept more
    /// data.
    pub fn writable(&mut self, connection: ConnectionId) {
        if let Some(slot) = self.sessions.find_by_connection(connection) {
            self.streams.on_writable(slot);
        }
    }

    /// Returns the number of the latest commit.
    #[must_use]
    pub fn last_commit(&self) -> CommitNumber {
        self.cx.log.last_commit()
    }

    /// Returns the latest commit that will survive a power failure.
    #[must_use]
    pub fn durable(&self) -> CommitNumber {
        self.cx.durable()
    }

    /// Returns the heap's current generation.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.cx.log.stamp().generation
    }

    /// Returns the current term.
    #[must_use]
    pub fn term(&self) -> Term {
        self.cx.log.stamp().term
    }

    /// Returns the number of log records since the cluster was created. The count is too low if the
    /// heap has a checkpoint from a version that did not count records.
    #[must_use]
    pub fn records(&self) -> u64 {
        *self.cx.log.records
    }

    /// Returns the page servers of the cluster. The list is empty if the cluster was never
    /// replicated.
    #[must_use]
    pub fn servers(&self) -> &Servers {
        &self.cx.log.servers
    }

    /// Adopts a new list of page servers and appends it to the log.
    pub fn log_servers(&mut self, servers: Servers) {
        *self.cx.log.servers = servers.clone();
        self.cx.append(Body::Servers(servers));
    }

    /// Appends the final record after a [`Command::Shutdown`]. When recovery finds this record, it
    /// knows that the log is complete.
    pub fn log_shutdown(&mut self) {
        self.cx.append(Body::CleanShutdown);
    }

    /// Returns whether any commit is waiting for [`Event::Logged`].
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.cx.log.logged() < self.last_commit()
    }

    /// Returns whether a commit was rejected in this term because the log was full.
    #[must_use]
    pub fn has_hit_log_full(&self) -> bool {
        self.cx.counters.log_full > 0
    }

    /// Returns the largest number of rolled-back commits that any one station had seen. Only
    /// stations that have reconnected since the rollback are counted.
    #[must_use]
    pub fn lost_commits(&self) -> u64 {
        *self.cx.log.lost_commits
    }

    /// Returns the commit at which the current generation began.
    #[must_use]
    pub fn rollback_point(&self) -> CommitNumber {
        self.cx.log.rollback_point()
    }

    /// Returns the next batch of pages for the checkpoint in progress, and whether it is the last
    /// batch.
    ///
    /// `limit` is the number of pages that the store can accept. Returns `None` if no checkpoint is
    /// collecting or no pages are due. Call this at [`next_timeout`](Self::next_timeout) and
    /// whenever the store can accept more pages.
    pub fn collect(&mut self, now: Time, limit: usize) -> Option<(Vec<CollectedPage>, bool)> {
        self.checkpoints.collect(now, limit, &mut self.cx.pages)
    }

    /// Returns whether a checkpoint is in progress.
    #[must_use]
    pub fn is_checkpointing(&self) -> bool {
        self.checkpoints.is_running()
    }

    /// Returns when a follower's next checkpoint is due, at which time it must call
    /// [`follower_tick`](Self::follower_tick).
    #[must_use]
    pub fn next_checkpoint(&self) -> Time {
        // Even an overdue checkpoint cannot start while a partly written team checkpoint waits for
        // log space.
        let due = self.checkpoints.due(!self.teams.is_writing(), &self.cx);
        due.unwrap_or(Time(u64::MAX))
    }

    /// Disables pacing for the checkpoint in progress, so that it completes as soon as possible.
    pub fn expedite_checkpoint(&mut self) {
        self.checkpoints.expedite();
    }

    /// Starts or expedites a checkpoint so that old log segments can be deleted. Call this when
    /// disk space is low.
    ///
    /// A checkpoint is taken even if nothing has changed, because the log is retained back to the
    /// second-latest checkpoint.
    pub fn checkpoint_to_free_log(&mut self, now: Time) {
        self.checkpoints.expedite();
        if self.checkpoints.can_relieve_pressure(now) {
            self.request_checkpoint(now);
        }
    }

    /// Starts an unpaced checkpoint before shutdown, if periodic checkpoints are enabled and the
    /// heap has changed since the latest one. Returns whether a checkpoint was started.
    pub fn start_final_checkpoint(&mut self, now: Time) -> bool {
        let has_changed = self.last_commit() > self.cx.log.checkpoint.number;
        let settings = self.cx.settings.checkpoint;
        let Some(settings) = settings.filter(|_| has_changed && !self.is_checkpointing()) else {
            return false;
        };
        self.begin_checkpoint(now, settings.strategy, Span(0));
        true
    }

    /// Starts a checkpoint for the final backup, on a leader or a follower whose log may still
    /// grow. Returns `false` if a checkpoint is unnecessary or cannot start yet.
    pub fn start_backup_checkpoint(&mut self, now: Time) -> bool {
        let has_changed = self.last_commit() > self.cx.log.checkpoint.number;
        let is_blocked = self.is_checkpointing() || self.teams.blocks_heap_checkpoint();
        if has_changed && !is_blocked && self.cx.settings.checkpoint.is_some() {
            self.checkpoints.request();
            if let Some((strategy, _)) = self.checkpoints.take_due(now, &self.cx) {
                self.begin_checkpoint(now, strategy, Span(0));
                return self.is_checkpointing();
            }
        }
        false
    }

    /// Returns whether memory use is so far over the limit that the driver must block until the
    /// checkpoint in progress completes.
    #[must_use]
    pub fn must_block_for_checkpoint(&self) -> bool {
        let pages = &self.cx.pages;
        self.is_checkpointing() && pages.is_over_hard_limit() && !pages.is_recall_pending()
    }

    /// Returns the number of modified pages that are not in a completed checkpoint, or `None` if
    /// periodic checkpoints are disabled.
    #[must_use]
    pub fn uncheckpointed_pages(&self) -> Option<u64> {
        let pages = self.cx.pages.checkpoint.uncheckpointed_count();
        self.cx.settings.checkpoint.map(|_| pages)
    }

    /// Pauses or resumes new team checkpoints, which wait as if the log were full. A partly written
    /// team checkpoint continues, because heap checkpoints are blocked until it completes.
    pub fn pause_team_checkpoints(&mut self, paused: bool) {
        self.teams.set_paused(paused);
    }

    /// Returns whether a partly written team checkpoint is waiting for log space. No heap
    /// checkpoint can run to free space in this state.
    #[must_use]
    pub fn is_team_checkpoint_stalled(&self) -> bool {
        self.teams.is_stalled()
    }

    /// Sets the positions of the heap checkpoints on disk, whose shards must not be deleted. Call
    /// it before each store report is handled. Pass `None` if this server may have been deposed, in
    /// which case no shard is deleted.
    pub fn set_heap_checkpoints(&mut self, mut positions: Option<Vec<Stamp>>) {
        if let Some(positions) = &mut positions {
            positions.extend(self.checkpoints.running_position());
        }
        self.teams.set_heap_checkpoints(positions);
    }

    /// Returns the manifests of each team's most recent checkpoints.
    pub fn team_manifests(&self) -> impl Iterator<Item = (TeamId, &TeamManifests)> {
        self.teams.catalog().iter()
    }

    /// Returns the next message for the operator about missing shard stores or lost shards.
    pub fn take_shard_warning(&mut self) -> Option<String> {
        self.teams.take_warning()
    }

    /// Returns `true` each time that enough pages were discarded to make it worthwhile to return
    /// free memory to the operating system.
    pub fn should_trim_memory(&mut self) -> bool {
        self.teams.trim_memory(&mut self.cx.pages)
    }

    /// Preloads up to `limit` pages from the checkpoint, starting at page `first`.
    ///
    /// Returns the page to continue from, or `None` if all pages are loaded or the memory limit is
    /// reached.
    pub fn preload(&mut self, first: PageNumber, limit: usize) -> Option<PageNumber> {
        self.cx.pages.preload(first, limit)
    }

    /// Returns the number of pages in memory.
    #[must_use]
    pub fn pages_in_memory(&self) -> usize {
        self.cx.pages.resident()
    }

    /// Returns a member's connection, if it has one, so that the driver can look up details of the
    /// connection.
    #[must_use]
    pub fn connection_of(&self, incarnation: Incarnation) -> Option<ConnectionId> {
        let slot = self.sessions.find_by_incarnation(incarnation)?;
        self.sessions.connection(slot)
    }

    /// Returns the team warning that `incarnation` reported most recently.
    #[must_use]
    pub fn team_warning(&self, incarnation: Incarnation) -> Option<&str> {
        let slot = self.sessions.find_by_incarnation(incarnation)?;
        self.sessions.stats(slot)?.team.warning.as_deref()
    }

    /// Returns the status of the leader and its members. The driver adds the cluster, the log size
    /// and the latest checkpoint.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        let (settings, counters) = (&self.cx.settings, &self.cx.counters);
        let stations = self.sessions.slots().map(|slot| {
            let mut status = self.sessions.status(slot);
            self.sequencer.fill_status(slot, &mut status);
            self.streams.fill_status(slot, &mut status);
            status
        });
        Status {
            term: self.term().0,
            generation: self.generation().0,
            commit: self.last_commit().0,
            durable: self.durable().0,
            durability: match (settings.is_replicated, settings.durability) {
                (false, durability) => durability.name().to_owned(),
                (true, Durability::Memory) => "replicated".to_owned(),
                (true, Durability::Durable) => "replicated-durable".to_owned(),
            },
            heap_bytes: settings.heap_bytes,
            pages: self.cx.pages.written(),
            commits: counters.commits,
            conflicts: counters.conflicts,
            log_full: counters.log_full,
            fetches: counters.fetches,
            rollback_point: self.rollback_point().0,
            lost_commits: self.lost_commits(),
            cached_pages: self.cx.pages.resident() as u64,
            uptime_ms: now.since(*self.started).as_millis(),
            stations: stations.collect(),
            shards: self.teams.shard_status(&self.cx),
            ..Status::default()
        }
    }

    /// Returns the current contents of `page`, or `None` if it was never written. The page must not
    /// require a disk read. Used by test oracles.
    #[must_use]
    pub fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        self.cx.pages.contents(page)
    }

    /// Like [`page`](Self::page), but calls `read` to get the page from the latest checkpoint if it
    /// is not in memory.
    #[must_use]
    pub fn page_with(
        &self,
        page: PageNumber,
        read: impl FnOnce(PageNumber) -> Arc<PageBytes>,
    ) -> Option<Arc<PageBytes>> {
        self.cx.pages.contents_with(page, read)
    }

    /// Returns the pages whose current data is at a station. Used by test oracles.
    pub fn owned_pages(&self) -> impl Iterator<Item = PageNumber> {
        self.cx.pages.owned_pages()
    }

    /// Returns the size of the version store in bytes. Used by test oracles.
    #[must_use]
    pub fn version_store_bytes(&self) -> usize {
        self.cx.versions.bytes()
    }

    /// Returns the largest number of commit outcomes stored for any one station. Used by test
    /// oracles.
    #[must_use]
    pub fn max_outcome_count(&self) -> usize {
        let count = |slot| self.sequencer.outcomes(slot).count();
        self.sessions.slots().map(count).max().unwrap_or(0)
    }

    /// Returns the number and total size in bytes of the commits that are waiting for the priority
    /// token. Used by test oracles.
    #[must_use]
    pub fn deferred_commits(&self) -> (usize, usize) {
        self.sequencer.token.deferred()
    }
}
