//! The data that all components of the leader work on, and the queue of their commands.

use std::collections::VecDeque;

use plurix_wire::message::ToStation;
use plurix_wire::wal_record::{Body, Stamp};
use plurix_wire::{Coherence, CommitNumber, Durability};

use super::log::Log;
use super::pages::PageTable;
use super::version_store::VersionStore;
use super::{Command, Settings};
use crate::ConnectionId;
use crate::state_hash::Unhashed;

/// The heap, its log position and the command queue. The leader passes the context to every
/// component that it calls. State that only one component uses belongs to that component instead.
#[derive(Debug, Clone, Hash)]
pub(super) struct Context {
    pub(super) settings: Unhashed<Settings>,
    pub(super) log: Log,
    pub(super) pages: PageTable,
    pub(super) versions: VersionStore,
    pub(super) commands: VecDeque<Command>,
    pub(super) counters: Unhashed<Counters>,
}

/// Statistics for the current term.
#[derive(Debug, Clone, Default)]
pub(super) struct Counters {
    pub(super) commits: u64,
    pub(super) conflicts: u64,
    pub(super) log_full: u64,
    pub(super) fetches: u64,
}

impl Context {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            log: Log::default(),
            pages: PageTable::new(&settings),
            versions: VersionStore::new(CommitNumber(1), settings.version_store_bytes_max),
            commands: VecDeque::new(),
            counters: Unhashed::default(),
            settings: Unhashed(settings),
        }
    }

    /// Queues a command for the driver.
    pub(super) fn emit(&mut self, command: Command) {
        self.commands.push_back(command);
    }

    /// Appends a record to the log, stamped with the current generation, term and commit number.
    pub(super) fn append(&mut self, body: Body) {
        let record = self.log.next_record(body);
        self.emit(Command::Append(record));
    }

    pub(super) fn send(&mut self, connection: ConnectionId, message: ToStation) {
        self.emit(Command::Send(connection, message));
    }

    /// Returns whether stations may retain the data of their commits.
    pub(super) fn is_invalidate_mode(&self) -> bool {
        self.settings.coherence == Coherence::Invalidate
    }

    /// Returns whether commits are waiting for the initial checkpoint of invalidate mode. That
    /// checkpoint may have to be retried after a failure.
    pub(super) fn lacks_first_checkpoint(&self) -> bool {
        self.is_invalidate_mode() && self.log.checkpoint == Stamp::default()
    }

    /// Returns the latest commit that will survive both a power failure and a change of leader.
    pub(super) fn stable(&self) -> CommitNumber {
        self.durable().min(self.log.logged())
    }

    /// Returns the latest commit that will survive a power failure.
    ///
    /// The result never decreases. This holds across rollbacks, because a rollback point is always
    /// on disk.
    pub(super) fn durable(&self) -> CommitNumber {
        match self.settings.durability {
            _ if self.is_invalidate_mode() => self.log.checkpoint.number,
            Durability::Durable => self.log.logged(),
            Durability::Memory => self.log.synced,
        }
    }
}
