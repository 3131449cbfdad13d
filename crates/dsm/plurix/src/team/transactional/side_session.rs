//! A worker's second session, for synchronization within a phase. Barriers, flags, counters and
//! atomic sections commit immediately in this session, while the phase's own transaction stays
//! open.
//!
//! Their results are recorded in order in the worker's [journals](super::progress). A phase that is
//! retried after a conflict or a station failure repeats the same calls and gets the recorded
//! results, so each operation takes effect exactly once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_protocol::team::Error as ProtocolError;
use plurix_wire::{Incarnation, Rank, WriteSet};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::large_phase::chunks;
use super::local::LocalWorkers;
use super::progress::{EntryKey, JournalKind};
use super::worker_sessions::Reported;
use crate::error::Result;
use crate::station::Station;
use crate::team::TeamError;
use crate::transaction::Transaction;

/// Interval at which a waiting worker checks that the awaited worker's station is alive.
const LIVENESS_PERIOD: Duration = Duration::from_millis(250);

/// A worker's second session, and its position in the journals of the current phase.
pub(super) struct SideSession {
    local: Arc<LocalWorkers>,
    worker: usize,
    phase: u64,
    sections: u64,
    barriers: u64,
    /// Opened on first use.
    station: Option<(Station, Reported)>,
}

/// A wait condition is not met yet. Contains the worker that is being waited for, if it is known.
pub(super) struct Missing(pub(super) Option<usize>);

impl SideSession {
    pub(super) fn new(local: Arc<LocalWorkers>, worker: usize) -> Self {
        Self {
            local,
            worker,
            phase: 0,
            sections: 0,
            barriers: 0,
            station: None,
        }
    }

    /// Resets the journal positions at the start of each attempt of `phase`.
    pub(super) fn begin(&mut self, phase: u64) {
        (self.phase, self.sections, self.barriers) = (phase, 0, 0);
        self.add_statistics();
    }

    /// Adds the session's recent activity to the team's counters.
    pub(super) fn add_statistics(&mut self) {
        if let Some((station, reported)) = &mut self.station {
            self.local.sessions.add_statistics(station, reported);
        }
    }

    fn station(&mut self) -> Result<&mut Station> {
        if self.station.is_none() {
            let station = self.local.sessions.join()?;
            let reported = Reported::of(&station);
            self.station = Some((station, reported));
        }
        Ok(&mut self.station.as_mut().expect("the session is open").0)
    }

    fn entry(&self, kind: JournalKind, index: u64) -> EntryKey {
        EntryKey {
            kind,
            worker: self.worker,
            phase: self.phase,
            index,
        }
    }

    /// Runs `act` in its own transaction and journals the result. If an earlier attempt of this
    /// phase has run it, returns the journaled result instead.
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

    /// Journals the writes of this phase, for [`apply_journal`](super::large_phase::apply_journal).
    pub(super) fn journal_changes(&mut self, changes: &WriteSet) -> Result<()> {
        let (local, own) = (Arc::clone(&self.local), self.entry(JournalKind::Changes, 0));
        let station = self.station()?;
        for (index, chunk) in (0..).zip(chunks(changes)) {
            let entry = EntryKey { index, ..own };
            station.transaction(|tx| local.table.append(tx, entry, chunk))?;
        }
        Ok(())
    }

    /// Contributes `bytes` to a barrier. Returns the contributions of all workers, concatenated.
    pub(super) fn barrier(&mut self, bytes: &[u8]) -> Result<Vec<u8>> {
        let own = self.entry(JournalKind::Contributions, self.barriers);
        self.barriers += 1;
        let local = Arc::clone(&self.local);
        let station = self.station()?;
        station.transaction(|tx| match local.table.find(tx, own)? {
            Some(_) => Ok(()),
            None => local.table.append(tx, own, bytes),
        })?;
        local.wait(station, |tx| {
            let mut all = Vec::with_capacity(bytes.len() * local.count);
            for worker in 0..local.count {
                let Some(contribution) = local.table.find(tx, EntryKey { worker, ..own })? else {
                    return Ok(Err(Missing(Some(worker))));
                };
                all.extend(contribution.get(..bytes.len()).unwrap_or_default());
            }
            Ok(Ok(all))
        })
    }

    /// Sets `flag` to the maximum of `value` and its current value.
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

    /// Waits until `flag` is at least `min_value`.
    pub(super) fn wait_flag(&mut self, flag: u32, min_value: u64) -> Result<()> {
        let local = Arc::clone(&self.local);
        local.wait(self.station()?, |tx| {
            let value = local.table.flags.get(tx, flag)?.copied().unwrap_or(0);
            Ok((value >= min_value).then_some(()).ok_or(Missing(None)))
        })
    }

    /// Adds `value` to `counter`, and returns the previous value.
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
    /// Waits until `check` returns a value.
    ///
    /// # Errors
    /// [`TeamError::JoinTimeout`] if the awaited worker has no live station for longer than the
    /// join timeout; [`ProtocolError::Aborted`] if a station has aborted the team; the
    /// failure of another task of the team.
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
                let aborted_by = tx.get(self.table.aborted_by)?.checked_sub(1);
                // Check the tasks first, because a failed task may be the cause of the abort.
                if aborted_by.is_some() || tx.has_timed_out() {
                    (self.check_tasks)(tx, self.stations)?;
                }
                if let Some(rank) = aborted_by {
                    let aborted = ProtocolError::Aborted(Rank(rank as u16));
                    return Err(TeamError::from(aborted).into());
                }
                if tx.has_timed_out() {
                    return Ok(Err(missing));
                }
                Err(tx.wait_for_change_for(LIVENESS_PERIOD))
            })?;
            let worker = match found {
                Ok(found) => return Ok(found),
                Err(Missing(Some(worker))) => worker,
                Err(Missing(None)) => continue,
            };
            let incarnation = station.transaction(|tx| {
                let incarnation = Incarnation(tx.get(self.table.slot(worker)?)?.incarnation);
                Ok((!tx.is_alive(incarnation)).then_some(incarnation))
            })?;
            absent = incarnation.map(|incarnation| match absent {
                Some(before) if before.0 == incarnation => before,
                _ => (incarnation, Instant::now()),
            });
            if absent.is_some_and(|(_, since)| since.elapsed() > self.join_timeout) {
                return Err(TeamError::JoinTimeout(self.rank_of(worker)).into());
            }
        }
    }
}
