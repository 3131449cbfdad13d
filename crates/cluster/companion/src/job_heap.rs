//! The companion's session with the cluster, through which it accesses its job's state in the heap.
//!
//! The *companion* is this process, which runs and checkpoints the job's program. The *heap* is the
//! cluster's transactional shared memory, which *page servers* store. The companion is registered
//! there as the job's *worker*, and is replaced if the cluster declares it failed.

use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use plurix::error::TeamError;
use plurix::{Station, Transaction};
use plurix_checkpointer::Result;
use plurix_jobs::unmodified::{Journal, UnmodifiedState};
use plurix_jobs::{LEASE_VARIABLE, is_registered};
use plurix_undo::MESSAGE_PREFIX;

use crate::{CompanionError, host_error, lock};

/// Access to the state of one job, which all threads of its companion share.
///
/// **Invariant**: every transaction fails once another companion has registered for the job, or the
/// cluster has declared this one failed.
#[derive(Debug)]
pub(crate) struct JobHeap {
    /// The number of the job.
    pub(crate) number: u64,
    station: Mutex<Station>,
    /// The time after which the cluster declares a silent companion failed.
    pub(crate) failure_timeout: Duration,
    /// The time of the last round trip to the leader. The lease lasts half of the failure timeout.
    lease_start: Mutex<Instant>,
}

impl JobHeap {
    pub(crate) fn new(station: Station, number: u64, failure_timeout: Duration) -> Self {
        Self {
            number,
            station: Mutex::new(station),
            failure_timeout,
            lease_start: Mutex::new(Instant::now()),
        }
    }

    pub(crate) fn station(&self) -> MutexGuard<'_, Station> {
        lock(&self.station)
    }

    /// Returns the job's state.
    pub(crate) fn state(&self) -> Result<UnmodifiedState> {
        self.transaction(|_, state| Ok(*state))
    }

    /// Runs `body` in a transaction, with the job's current state. Fails with `Fenced` if this
    /// process is no longer the job's worker, so that a replaced worker cannot change the job.
    pub(crate) fn transaction<T>(
        &self,
        mut body: impl FnMut(&mut Transaction<'_>, &UnmodifiedState) -> plurix::Result<T>,
    ) -> Result<T> {
        let result = self.station().transaction(|tx| {
            // A job has a slot for each of its workers. The first runs the program's processes.
            let own_slot = 0;
            if !is_registered(tx, self.number, own_slot)? {
                return Err(TeamError::Fenced.into());
            }
            let state = UnmodifiedState::get(tx, self.number)?;
            body(tx, &state)
        });
        result.map_err(host_error)
    }

    /// Runs a transaction that changes the job's state.
    pub(crate) fn update<T>(
        &self,
        mut body: impl FnMut(&mut Transaction<'_>, &mut UnmodifiedState) -> plurix::Result<T>,
    ) -> Result<T> {
        self.transaction(|tx, _| UnmodifiedState::update(tx, self.number, &mut body))
    }

    /// Waits until all commits so far would survive a power failure of all page servers.
    pub(crate) fn sync(&self) -> Result<()> {
        self.transaction(|tx, _| {
            tx.durable();
            Ok(())
        })
    }

    /// Removes the entries of a journal that end at or before `position`.
    pub(crate) fn trim(
        &self,
        journal: fn(&mut UnmodifiedState) -> &mut Journal,
        position: u64,
    ) -> Result<()> {
        UnmodifiedState::trim(&mut self.station(), self.number, journal, position)
            .map_err(host_error)
    }

    /// Confirms that this process is still the job's worker, and may therefore change the program's
    /// files. Fails if the job may have moved to another host, and blocks while the leading page
    /// server is unreachable.
    ///
    /// A confirmation is valid for half of the failure timeout (the *lease*), because the cluster
    /// replaces a silent worker only after the full timeout.
    pub(crate) fn check_lease(&self) -> Result<()> {
        let mut lease_start = lock(&self.lease_start);
        if lease_start.elapsed() < self.failure_timeout / 2 {
            return Ok(());
        }

        // The new lease counts from before the round trip, so that it cannot last too long.
        let now = Instant::now();
        if is_directory_taken_over() {
            return Err(host_error(CompanionError::TakenOver));
        }

        // Fetch the latest commits. Reading the state then fails if this worker has been replaced.
        self.station().latest().map_err(host_error)?;
        self.state()?;
        *lease_start = now;
        Ok(())
    }

    /// Adds a message from Plurix with the given [tag](plurix_jobs::unmodified::tag) to the output.
    pub(crate) fn notify(&self, tag: u8, text: &str) -> Result<()> {
        let entry = [&[tag], format!("{MESSAGE_PREFIX}{text}\n").as_bytes()].concat();
        self.update(|tx, state| state.output.push(tx, &entry).map(drop))
    }
}

/// Returns whether a second `plurix run` has taken over the job's `--dir`, and has therefore
/// removed the file with which the first has reserved it. The heap would not reveal the takeover,
/// because the first command's own page server may still answer.
fn is_directory_taken_over() -> bool {
    let Some(reservation_file) = std::env::var_os(LEASE_VARIABLE) else {
        return false;
    };
    std::fs::File::open(reservation_file).is_err_and(|error| plurix::private::is_gone(&error))
}
