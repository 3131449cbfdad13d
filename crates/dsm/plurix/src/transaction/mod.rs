//! Transactions: restartable closures that see one snapshot of the heap.
//!
//! ```text
//!   begin --> closure --Ok--> nothing written? done, nothing is sent
//!     ^          |              else commit --Committed--> on_commit, done
//!     |        Err|poisoned           |
//!     |          v                    v Refused
//!     +------ roll back <-------------+
//! ```
//!
//! The closure may run any number of times, so it must not have side effects. Use
//! [`Transaction::on_commit`] for effects that must happen only once. If an access detects that the
//! attempt cannot succeed, it returns an error and poisons the transaction. The closure's result is
//! then ignored, and the closure runs again.

mod access;
mod guarantees;
mod slices;
mod waiting;

use std::cell::Cell;
use std::time::Duration;

use plurix_memory::HeapMemory;
use plurix_protocol::station::State;
use plurix_wire::message::PageRange;
use plurix_wire::{CommitId, CommitNumber, Generation, Incarnation};

use crate::error::{Error, ErrorKind, Result};
use crate::session::{Driver, Shared};
pub(crate) use guarantees::Guarantees;
pub(crate) use slices::Slices;

/// A running transaction. The `&T` and `&mut T` that it returns are ordinary references: commits of
/// other stations never modify the memory that they point to.
pub struct Transaction<'s> {
    pub(crate) pages: &'s mut HeapMemory,
    pub(crate) shared: &'s Shared,
    /// The reason why this attempt must restart, once it can no longer succeed.
    pub(crate) poison: Cell<Option<Retry>>,
    pub(crate) misses: Cell<u64>,
    pub(crate) on_commit: CommitCallbacks,
    pub(crate) start: AttemptStart,
    /// Number of bytes of large blocks that this attempt may still zero itself. If it needs more,
    /// it restarts after the pages have been zeroed separately.
    pub(crate) zeroing_budget: u64,
    /// Whether the timeout of a wait expired before this attempt.
    pub(crate) has_timed_out: bool,
    pub(crate) guarantees: Guarantees,
    /// Whether earlier commits of this station are still in flight.
    pub(crate) is_pipelined: bool,
}

/// Callbacks that run after a transaction has committed.
pub(crate) type CommitCallbacks = Vec<Box<dyn FnOnce() + Send>>;

/// The values that are fixed at the start of an attempt.
pub(crate) struct AttemptStart {
    /// The arena that allocations come from.
    pub(crate) arena: usize,
    pub(crate) snapshot: CommitNumber,
    pub(crate) id: CommitId,
}

impl AttemptStart {
    /// Begins an attempt at the latest received snapshot, first waiting for a session if necessary.
    pub(crate) fn begin(driver: &mut Driver, pages: &mut HeapMemory) -> Result<Self> {
        if driver.machine.begin(pages).is_none() {
            driver.wait(None, |machine| matches!(machine.state(), State::Active))?;
            let started = driver.machine.begin(pages);
            started.expect("an active station has a session");
        }
        Ok(Self::current(driver))
    }

    /// Describes the attempt that the state machine has just begun.
    pub(crate) fn current(driver: &Driver) -> Self {
        let machine = &driver.machine;
        let station = machine.station();
        let id = machine.next_commit_id();
        Self {
            arena: station.expect("an active station has a number").0 as usize,
            snapshot: machine.snapshot(),
            id: id.expect("an active station has an incarnation"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Another transaction committed a conflicting write first.
    Conflict,
    LogFull,
    SnapshotTooOld,
    /// The transaction requires the latest snapshot, and its snapshot is or may be older.
    Stale,
    /// The session ended during the attempt, or a wait failed permanently. In the latter case, the
    /// next wait reports the error.
    SessionLost,
    /// These free pages must be zeroed before the next attempt.
    NeedsZeroing(PageRange),
    /// The program is waiting for a change to its read set. The timeout covers all waits of the
    /// transaction.
    WaitForChange(Option<Duration>),
}

impl Retry {
    /// The name used in tracing spans.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Conflict => "conflict",
            Self::LogFull => "log full",
            Self::SnapshotTooOld => "snapshot too old",
            Self::Stale => "stale",
            Self::SessionLost => "lost",
            Self::NeedsZeroing(_) => "unscrubbed",
            Self::WaitForChange(_) => "waits",
        }
    }
}

impl Transaction<'_> {
    /// Creates an error that aborts the transaction when the closure returns it. All of the
    /// transaction's changes are discarded.
    ///
    /// ```
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// let refused = station.transaction(|tx| {
    ///     let account = tx.alloc(5u64)?;
    ///     if *tx.get(account)? < 10 {
    ///         return Err(tx.abort("insufficient funds"));
    ///     }
    ///     Ok(())
    /// });
    /// assert!(refused.is_err());
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn abort(&self, reason: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
        ErrorKind::Aborted(reason.into()).into()
    }

    /// Runs `effect` after this transaction has committed. It runs at most once, and not at all if
    /// the process crashes in between.
    pub fn on_commit(&mut self, effect: impl FnOnce() + Send + 'static) {
        self.on_commit.push(Box::new(effect));
    }

    /// The commit number of this attempt's snapshot.
    #[must_use]
    pub fn snapshot(&self) -> CommitNumber {
        self.start.snapshot
    }

    /// The heap generation to which commit numbers refer.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.shared.driver().generation()
    }

    /// The id under which this attempt commits if it writes anything, as recorded in the page
    /// server's write-ahead log. If the attempt sends no commit request, the next attempt reuses
    /// the id.
    #[must_use]
    pub fn id(&self) -> CommitId {
        self.start.id
    }

    /// The station's current incarnation, which is unique in the cluster. A program can store it
    /// with a resource that it claims, so that other stations can check whether the owner [is
    /// alive](Self::is_alive).
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.start.id.incarnation
    }

    /// Whether `incarnation` is a cluster member as of the snapshot. If it is not, it has no commit
    /// after the snapshot and never returns, so its resources can safely be taken over.
    ///
    /// A station failure does not modify memory, so it does not wake
    /// [`wait_for_change`](Self::wait_for_change). To wait for a failure, poll with
    /// [`wait_for_change_for`](Self::wait_for_change_for).
    ///
    /// ```
    /// use plurix::{Cluster, Incarnation, Ptr, Result, Station};
    ///
    /// /// Takes a resource that is free or whose owner has failed.
    /// fn take(station: &mut Station, owner: Ptr<u64>) -> Result<bool> {
    ///     station.transaction(|tx| {
    ///         let is_free = !tx.is_alive(Incarnation(*tx.get(owner)?));
    ///         if is_free {
    ///             tx.set(owner, tx.incarnation().0)?;
    ///         }
    ///         Ok(is_free)
    ///     })
    /// }
    ///
    /// let mut cluster = Cluster::local(1)?;
    /// let mut other = cluster.join()?;
    /// let station = &mut cluster.stations()[0];
    /// let owner = station.transaction(|tx| tx.alloc(0u64))?; // 0 is never an incarnation
    /// other.latest()?;
    /// assert!(take(&mut other, owner)?);
    /// station.latest()?;
    /// assert!(!take(station, owner)?);
    /// drop(other);
    /// while !take(station, owner)? {
    ///     station.latest()?;
    /// }
    /// # Ok::<_, plurix::Error>(())
    /// ```
    #[must_use]
    pub fn is_alive(&self, incarnation: Incarnation) -> bool {
        incarnation == self.incarnation() || self.shared.driver().machine.is_alive(incarnation)
    }

    /// Poisons the attempt so that it restarts, and returns the error for its closure.
    pub(crate) fn poisoned(&self, poison: Retry) -> Error {
        self.poison.set(Some(poison));
        ErrorKind::Restart.into()
    }
}

impl std::fmt::Debug for Transaction<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction")
            .field("poison", &self.poison.get())
            .finish_non_exhaustive()
    }
}
