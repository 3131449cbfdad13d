//! A worker's second station, by which it meets others and takes steps with them in the middle of a phase. That
//! is in the heap at once, while the phase's own transaction goes on at the first station.
//!
//! All of it is in the worker's [journals](super::desk), in the order in which it happened. A phase that runs
//! again, because of a conflict or because its station died, does the same up to there, and is given what it had:
//! so each step happens once, however often its phase runs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_protocol::team::Error as ProtocolError;
use plurix_wire::{Incarnation, Rank, WriteSet};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::large_phase::chunks;
use super::local::LocalWorkers;
use super::progress::{EntryKey, JournalKind};
use crate::error::{ErrorKind, Result};
use crate::station::{Station, Statistics};
use crate::team::TeamError;
use crate::transaction::Transaction;

/// While a worker waits for others, it looks this often whether they live.
const LIVENESS_PERIOD: Duration = Duration::from_millis(250);

/// See the module's text.
pub(super) struct SideSession {
    local: Arc<LocalWorkers>,
    worker: usize,
    phase: u64,
    sections: u64,
    barriers: u64,
    /// Once it was needed.
    station: Option<Station>,
    /// What that has done and was counted.
    reported: Statistics,
}

/// What a worker waits for is not there yet: it is this one's to bring, if that is known.
pub(super) struct Missing(pub(super) Option<usize>);

impl SideSession {
    /// That of a worker.
    pub(super) fn new(local: Arc<LocalWorkers>, worker: usize) -> Self {
        Self {
            local,
            worker,
            phase: 0,
            sections: 0,
            barriers: 0,
            station: None,
            reported: Statistics::default(),
        }
    }

    /// A phase begins, or begins again.
    pub(super) fn begin(&mut self, phase: u64) {
        (self.phase, self.sections, self.barriers) = (phase, 0, 0);
        if let Some(station) = &self.station {
            self.local
                .sessions
                .counters
                .add(&mut self.reported, station.statistics());
        }
    }

    fn station(&mut self) -> Result<&mut Station> {
        if self.station.is_none() {
            self.station = Some(self.local.sessions.join()?);
        }
        Ok(self.station.as_mut().expect("it has joined"))
    }

    fn entry(&self, kind: JournalKind, index: u64) -> EntryKey {
        EntryKey {
            kind,
            worker: self.worker,
            phase: self.phase,
            index,
        }
    }

    /// Does something in a transaction of its own, unless this phase has done it before; returns what it came to.
    pub(super) fn run_once<R: FromBytes + IntoBytes + Immutable>(
        &mut self,
        mut act: impl FnMut(&mut Transaction<'_>) -> Result<R>,
    ) -> Result<R> {
        let entry = self.entry(JournalKind::SectionResults, self.sections);
        self.sections += 1;
        let table = self.local.table;
        self.station()?.transaction(|tx| {
            if let Some(bytes) = table.find(tx, entry)? {
                let (found, _) =
                    R::read_from_prefix(bytes).map_err(|_| TeamError::CollectiveMismatch)?;
                return Ok(found);
            }
            let result = act(tx)?;
            table.append(tx, entry, result.as_bytes())?;
            Ok(result)
        })
    }

    /// Keeps what this phase changes, for [`apply_journal`](super::large_phase::apply_journal).
    pub(super) fn journal_changes(&mut self, changes: &WriteSet) -> Result<()> {
        let (local, own) = (Arc::clone(&self.local), self.entry(JournalKind::Changes, 0));
        let station = self.station()?;
        for (index, chunk) in (0..).zip(chunks(changes)) {
            let entry = EntryKey { index, ..own };
            station.transaction(|tx| local.table.append(tx, entry, chunk))?;
        }
        Ok(())
    }

    /// Brings some bytes to a meeting; returns what all workers have brought, one after the other.
    pub(super) fn barrier(&mut self, bytes: &[u8]) -> Result<Vec<u8>> {
        let index = self.barriers;
        self.barriers += 1;
        let (local, own) = (
            Arc::clone(&self.local),
            self.entry(JournalKind::Contributions, index),
        );
        let station = self.station()?;
        station.transaction(|tx| match local.table.find(tx, own)? {
            Some(_) => Ok(()),
            None => local.table.append(tx, own, bytes),
        })?;
        local.wait(station, |tx| {
            let mut all = Vec::with_capacity(bytes.len() * local.count);
            for worker in 0..local.count {
                match local.table.find(tx, EntryKey { worker, ..own })? {
                    Some(contribution) => {
                        all.extend(contribution.get(..bytes.len()).unwrap_or_default())
                    }
                    None => return Ok(Err(Missing(Some(worker)))),
                }
            }
            Ok(Ok(all))
        })
    }

    /// Raises a flag to `value`, if it is not as high already.
    pub(super) fn set_flag(&mut self, flag: u32, value: u64) -> Result<()> {
        let flags = self.local.table.flags;
        self.station()?.transaction(|tx| {
            let is_set = flags.get(tx, flag)?.is_some_and(|now| *now >= value);
            match is_set || value == 0 {
                true => Ok(()),
                false => flags.insert(tx, flag, value).map(drop),
            }
        })
    }

    /// Waits until a flag is `min_value` or higher.
    pub(super) fn wait_flag(&mut self, flag: u32, min_value: u64) -> Result<()> {
        let local = Arc::clone(&self.local);
        local.wait(self.station()?, |tx| {
            let value = local.table.flags.get(tx, flag)?.copied().unwrap_or(0);
            Ok(if value >= min_value {
                Ok(())
            } else {
                Err(Missing(None))
            })
        })
    }

    /// Adds to a counter; returns what it was before.
    pub(super) fn fetch_add(&mut self, counter: u32, value: u64) -> Result<u64> {
        let counters = self.local.table.counters;
        self.run_once(|tx| {
            let before = counters.get(tx, counter)?.copied().unwrap_or(0);
            counters.insert(tx, counter, before.wrapping_add(value))?;
            Ok(before)
        })
    }
}

impl LocalWorkers {
    /// Waits until `check` finds what it looks for.
    ///
    /// # Errors
    /// [`TeamError::JoinTimeout`] if nobody runs the worker that has to bring it for longer than the team is patient;
    /// [`ProtocolError::Aborted`].
    pub(super) fn wait<R>(
        &self,
        station: &mut Station,
        check: impl Fn(&Transaction<'_>) -> Result<Result<R, Missing>>,
    ) -> Result<R> {
        let mut absent: Option<(Incarnation, Instant)> = None;
        loop {
            let found = station.transaction(|tx| {
                let missing = match check(tx)? {
                    Ok(found) => return Ok(Ok(found)),
                    Err(missing) => missing,
                };
                if let Some(rank) = tx.get(self.table.aborted_by)?.checked_sub(1) {
                    let aborted = ProtocolError::Aborted(Rank(rank as u16));
                    return Err(TeamError::from(aborted).into());
                }
                match tx.has_timed_out() {
                    true => Ok(Err(missing)),
                    false => Err(tx.wait_for_change_for(LIVENESS_PERIOD)),
                }
            })?;
            let missing = match found {
                Ok(found) => return Ok(found),
                Err(Missing(worker)) => worker,
            };
            let Some(worker) = missing else { continue };
            let incarnation = station.transaction(|tx| {
                let incarnation = Incarnation(tx.get(self.table.slot(worker)?)?.incarnation);
                Ok((!tx.is_alive(incarnation)).then_some(incarnation))
            })?;
            absent = incarnation.map(|incarnation| match absent {
                Some(before) if before.0 == incarnation => before,
                _ => (incarnation, Instant::now()),
            });
            if absent.is_some_and(|(_, since)| since.elapsed() > self.join_timeout) {
                return Err(ErrorKind::from(TeamError::JoinTimeout(self.rank_of(worker))).into());
            }
        }
    }
}
