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
//! The closure may run any number of times and must have no effects of its own; what shall happen
//! once goes into [`Transaction::on_commit`]. If an access finds that the transaction cannot
//! succeed, it returns an error and poisons the transaction: whatever the closure then returns is
//! ignored, and it runs again.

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

/// A running transaction. `&T` and `&mut T` lent by it are plain memory: the heap does not change
/// beneath them.
pub struct Transaction<'s> {
    pub(crate) pages: &'s mut HeapMemory,
    pub(crate) shared: &'s Shared,
    /// Why it cannot succeed any more.
    pub(crate) poison: Cell<Option<Retry>>,
    pub(crate) misses: Cell<u64>,
    pub(crate) on_commit: CommitCallbacks,
    pub(crate) start: AttemptStart,
    /// How many bytes of large blocks it may zero itself; for more it is given up, so that they are
    /// zeroed before it.
    pub(crate) zeroing_budget: u64,
    /// The limit of a wait is over.
    pub(crate) has_timed_out: bool,
    pub(crate) guarantees: Guarantees,
    /// Others are in flight before it.
    pub(crate) is_pipelined: bool,
}

/// What happens once a transaction has.
pub(crate) type CommitCallbacks = Vec<Box<dyn FnOnce() + Send>>;

/// What is settled when an attempt begins.
pub(crate) struct AttemptStart {
    /// The arena that allocations come from.
    pub(crate) arena: usize,
    pub(crate) snapshot: CommitNumber,
    pub(crate) id: CommitId,
}

impl AttemptStart {
    /// Begins at the newest snapshot that has arrived; waits for a session if there is none.
    pub(crate) fn begin(driver: &mut Driver, pages: &mut HeapMemory) -> Result<Self> {
        if driver.machine.begin(pages).is_none() {
            driver.wait(None, |machine| matches!(machine.state(), State::Active))?;
            let started = driver.machine.begin(pages);
            started.expect("an active station has a session");
        }
        Ok(Self::current(driver))
    }

    /// A transaction has just begun.
    pub(crate) fn current(driver: &Driver) -> Self {
        let machine = &driver.machine;
        let station = machine.station();
        let id = machine.next_commit_id();
        Self {
            arena: station.expect("an active station has a number").0 as usize,
            snapshot: machine.snapshot(),
            id: id.expect("an active station lives"),
        }
    }
}

/// Why a transaction must run again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Others were faster.
    Conflict,
    LogFull,
    SnapshotTooOld,
    /// The snapshot must be the newest, and is not, or not known to be.
    Stale,
    /// The session ended under it, or waiting failed for good, of which the next attempt to wait says why.
    SessionLost,
    /// These pages, free before it, must be zeroed first.
    NeedsZeroing(PageRange),
    /// The program waits for a change of what it has read; all waits of a transaction take no longer than
    /// this.
    WaitForChange(Option<Duration>),
}

impl Retry {
    /// For those who trace.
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
    /// Gives the transaction up: return what this returns from the closure. Nothing that it did
    /// has happened.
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

    /// Runs `effect` once this transaction is in the heap, at most once: if the process dies in
    /// between, it does not run.
    pub fn on_commit(&mut self, effect: impl FnOnce() + Send + 'static) {
        self.on_commit.push(Box::new(effect));
    }

    /// The commit at which this attempt sees the heap.
    #[must_use]
    pub fn snapshot(&self) -> CommitNumber {
        self.start.snapshot
    }

    /// The generation of the heap that commit numbers belong to.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.shared.driver().generation()
    }

    /// The id under which this attempt commits, if it changes something: the page server's log
    /// names it. An attempt that does not get so far leaves the id to the next one.
    #[must_use]
    pub fn id(&self) -> CommitId {
        self.start.id
    }

    /// This life of the station: what a program writes beside something that it takes, so that others
    /// can ask whether it still [is alive](Self::is_alive). No other life of any station is the same.
    #[must_use]
    pub fn incarnation(&self) -> Incarnation {
        self.start.id.incarnation
    }

    /// Whether this life of a station is among the living, as of the snapshot. One that is not has no
    /// commit after the snapshot, and never comes back: what it had taken can be taken from it.
    ///
    /// A death changes no memory, so it ends no [`wait_for_change`](Self::wait_for_change). Who waits
    /// for one looks again from time to time, by
    /// [`wait_for_change_for`](Self::wait_for_change_for).
    ///
    /// ```
    /// use plurix::{Cluster, Incarnation, Ptr, Result, Station};
    ///
    /// /// Takes what is free, or was taken by a station that is dead.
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
    /// let owner = station.transaction(|tx| tx.alloc(0u64))?; // no life has the number 0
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

    /// Gives the attempt up: it needs zeros where `dirty` may have been written.
    pub(crate) fn restart_for_zeroing(&self, dirty: PageRange) -> Error {
        self.poisoned(Retry::NeedsZeroing(dirty))
    }

    fn poisoned(&self, poison: Retry) -> Error {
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
