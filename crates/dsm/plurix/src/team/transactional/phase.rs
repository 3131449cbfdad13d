//! A worker's view of a transactional phase: heap slices in the phase's transaction, and a side
//! session for synchronization.

use std::sync::{Mutex, MutexGuard};

use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::side_session::SideSession;
use crate::error::Result;
use crate::team::TeamError;
use crate::team::statistics::wait_time::WaitClock;
use crate::team::worker::Synchronizer;
use crate::threading::MutexExt as _;
use crate::transaction::Slices;

/// The transaction of a running phase, or of an atomic section. An atomic section has no side
/// session.
pub(in crate::team) struct PhaseTransaction<'t> {
    pub(in crate::team) slices: Slices<'t>,
    pub(in crate::team) waits: WaitClock<'t>,
    pub(super) side: Option<&'t Mutex<SideSession>>,
}

impl<'t> PhaseTransaction<'t> {
    fn side(&self) -> Result<MutexGuard<'t, SideSession>, TeamError> {
        let side = self.side.ok_or(TeamError::SyncInAtomicSection)?;
        Ok(side.lock_unpoisoned())
    }

    /// Returns the side session for an operation that would publish the worker's writes. Fails if
    /// the phase has written anything, because its writes stay invisible until it commits.
    fn side_before_writes(&self) -> Result<MutexGuard<'t, SideSession>, TeamError> {
        match self.slices.has_writes() {
            true => Err(TeamError::SyncAfterWrite),
            false => self.side(),
        }
    }

    /// Runs `body` in its own transaction. `body` must return the [`PhaseTransaction`] that it is
    /// given.
    pub(in crate::team) fn atomic_section<R: FromBytes + IntoBytes + Immutable>(
        &self,
        mut body: impl for<'s> FnMut(PhaseTransaction<'s>) -> (Result<R>, PhaseTransaction<'s>),
    ) -> Result<R> {
        self.side_before_writes()?.run_once(|tx| {
            let (result, phase) = body(PhaseTransaction {
                slices: tx.slices(),
                waits: self.waits,
                side: None,
            });
            let accesses = phase.slices.end();
            tx.resume(&accesses);
            result
        })
    }
}

impl Synchronizer for PhaseTransaction<'_> {
    fn lock(&self, _: u32) -> Result<()> {
        Err(TeamError::UnsupportedInTransactions("lock").into())
    }

    fn unlock(&self, _: u32) {}

    fn barrier(&self, bytes: &[u8], _: Option<u64>) -> Result<Vec<u8>> {
        let mut side = self.side_before_writes()?;
        self.waits.time(|| side.barrier(bytes))
    }

    fn set_flag(&self, flag: u32, value: u64) -> Result<()> {
        self.side_before_writes()?.set_flag(flag, value)
    }

    fn wait_flag(&self, flag: u32, min_value: u64) -> Result<()> {
        let mut side = self.side_before_writes()?;
        self.waits.time(|| side.wait_flag(flag, min_value))
    }

    fn fetch_add(&self, counter: u32, value: u64) -> Result<u64> {
        self.side()?.fetch_add(counter, value)
    }
}
