//! The state of a running job's worker slots in the heap: each worker's session, and what it is
//! waiting for.
//!
//! A worker process [registers](register_process) its session before it touches the job. Its
//! station then knows when the cluster declares it failed. Clients read the slots to explain why a
//! job stalls.

use std::time::{Duration, Instant};

use plurix::team::job;
use plurix::{Incarnation, Ptr, Result, Station, Transaction, plain};

use crate::record::{Record, record, root, running_record};
use crate::{JobError, Obstacle, SLOTS_MAX};

/// Maximum length, in bytes, of the note that explains why a slot's worker is not running.
const NOTE_BYTES_MAX: usize = 1000;
/// Minimum duration of a job's wait before it is reported, and minimum time between two reports.
const REPORT_AFTER: Duration = Duration::from_secs(3);
/// An unchanged report is repeated at this interval.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The persistent state of one worker slot of a job.
#[plain]
pub(crate) struct Slot {
    /// The session of the latest worker process; zero for none.
    pub(crate) incarnation: u64,
    /// The id of the latest worker process, or zero after the slot has moved to another station.
    pub(crate) pid: u64,
    /// Why the station cannot keep the worker running; null or empty if it can.
    pub(crate) note: Ptr<[u8]>,
    /// The [`Obstacle`] that `note` explains, or zero.
    obstacle: u64,
    /// The session of the worker that the latest one has to wait for, or zero.
    predecessor: u64,
}

/// The latest worker process that registered for a slot.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Session {
    pub(crate) pid: u64,
    pub(crate) is_alive: bool,
}

fn slots_root(number: u64) -> String {
    format!("{}/slots", root(number))
}

/// Returns the worker slots of a job. The slice is empty until a station has claimed a slot.
pub(crate) fn slots<'t>(tx: &'t Transaction<'_>, number: u64) -> Result<&'t [Slot]> {
    let found = tx.find_root::<[Slot]>(&slots_root(number))?;
    found.map_or(Ok(&[]), |slots| tx.get(slots))
}

/// Returns a pointer to a slot, or `None` if the job is not running.
pub(crate) fn slot(
    tx: &mut Transaction<'_>,
    number: u64,
    slot_index: usize,
) -> Result<Option<Ptr<Slot>>> {
    let Some(job) = running_record(tx, number)? else {
        return Ok(None);
    };
    let name = slots_root(number);
    if let Some(slots) = tx.find_root::<[Slot]>(&name)? {
        return Ok(slots.get(slot_index));
    }
    let slots = tx.alloc_slice::<Slot>(tx.get(job)?.workers as usize)?;
    tx.set_root(&name, slots)?;
    Ok(slots.get(slot_index))
}

impl Slot {
    pub(crate) fn note(&self, tx: &Transaction<'_>) -> Result<String> {
        if self.note.is_null() {
            return Ok(String::new());
        }
        Ok(String::from_utf8_lossy(tx.get(self.note)?).into_owned())
    }
}

/// Returns the session of the latest worker process in slot `slot_index` of a job.
pub(crate) fn session(tx: &Transaction<'_>, number: u64, slot_index: usize) -> Result<Session> {
    if let Some(session) = job::State::session(tx, number, slot_index)? {
        return Ok(Session {
            pid: session.pid,
            is_alive: session.is_alive(tx),
        });
    }
    let slot = slots(tx, number)?.get(slot_index);
    Ok(slot.map_or_else(Session::default, |slot| Session {
        pid: slot.pid,
        is_alive: slot.incarnation != 0 && tx.is_alive(Incarnation(slot.incarnation)),
    }))
}

/// Truncates a note to the maximum length that a slot stores.
pub(crate) fn truncate(note: &mut String) {
    note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX));
}

/// Replaces the note that explains why a slot's worker is not running.
pub(crate) fn set_note(
    tx: &mut Transaction<'_>,
    slot: Ptr<Slot>,
    obstacle: Option<Obstacle>,
    note: &str,
) -> Result<()> {
    tx.get_mut(slot)?.obstacle = obstacle.map_or(0, |it| it as u64);
    let new = tx.alloc_slice_from(note.as_bytes())?;
    let old = std::mem::replace(&mut tx.get_mut(slot)?.note, new);
    tx.free(old)
}

/// Registers the session of `station` as the worker in slot `slot_index` of job `number`, for the
/// process that its station knows as `pid`. When the session ends, that station kills and restarts
/// the process.
///
/// Returns the session of the slot's previous worker, which is zero if it had none. Returns `None`
/// if the job is not running; the process must then exit with code 0.
pub fn register_process(
    station: &mut Station,
    number: u64,
    slot_index: usize,
    pid: u32,
) -> Result<Option<Incarnation>> {
    station.latest()?;
    station.transaction(|tx| {
        let Some(at) = slot(tx, number, slot_index)? else {
            return Ok(None);
        };
        let incarnation = tx.incarnation().0;
        // The latest worker may have ended while it was still waiting for its own predecessor.
        let is_awaited = tx.is_alive(Incarnation(tx.get(at)?.predecessor));
        let slot = tx.get_mut(at)?;
        if !is_awaited {
            slot.predecessor = slot.incarnation;
        }
        (slot.incarnation, slot.pid) = (incarnation, pid.into());
        Ok(Some(Incarnation(slot.predecessor)))
    })
}

/// Waits until the session that [`register_process`] has returned has ended, for up to `timeout`.
/// That worker may change files until it has noticed its replacement.
pub fn await_predecessor(
    station: &mut Station,
    previous: Incarnation,
    timeout: Duration,
) -> std::result::Result<(), JobError> {
    let start = Instant::now();
    while previous.0 != 0 && station.transaction(|tx| Ok(tx.is_alive(previous)))? {
        let remaining = timeout.checked_sub(start.elapsed());
        station.wait_for_update(remaining.ok_or(JobError::PredecessorAlive(timeout))?)?;
    }
    Ok(())
}

/// Returns whether job `number` is running and the transaction's session is the worker in slot
/// `slot_index`. A worker that was declared failed must not touch the job's memory, which may have
/// been reused.
pub fn is_registered(tx: &Transaction<'_>, number: u64, slot_index: usize) -> Result<bool> {
    let Some((at, slot)) = record(tx, number)?.zip(slots(tx, number)?.get(slot_index)) else {
        return Ok(false);
    };
    Ok(tx.get(at)?.is_running() && slot.incarnation == tx.incarnation().0)
}

pub(crate) fn has_live_worker(tx: &Transaction<'_>, job: &Record) -> Result<bool> {
    for slot_index in 0..(job.workers as usize).min(SLOTS_MAX) {
        if session(tx, job.number, slot_index)?.is_alive {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Frees the slots of a finished job.
pub(crate) fn remove(tx: &mut Transaction<'_>, number: u64) -> Result<()> {
    let name = slots_root(number);
    let Some(at) = tx.find_root::<[Slot]>(&name)? else {
        return Ok(());
    };
    for slot in tx.get(at)?.to_vec() {
        tx.free(slot.note)?;
    }
    tx.free(at)?;
    tx.remove_root(&name)
}

/// Returns what a job is waiting for, if anything, phrased to follow "the job is waiting for".
pub(crate) fn waiting(tx: &Transaction<'_>, record: &Record) -> Result<Option<String>> {
    if !record.is_running() {
        return Ok(None);
    }
    if crate::unmodified::awaits_station(tx, record.number)? {
        return Ok(Some(crate::unmodified::NEW_STATION.to_owned()));
    }
    for slot in slots(tx, record.number)? {
        let note = slot.note(tx)?;
        if slot.obstacle == Obstacle::CheckpointUnavailable as u64 {
            return Ok(Some(format!(
                "its checkpoint, and retries every few seconds; to give up, run 'plurix cluster \
                 cancel {}' ({note})",
                record.number
            )));
        }
    }
    if let Some(slot) = slots(tx, record.number)?.first()
        && slot.obstacle == Obstacle::NoHost as u64
    {
        let (number, reason) = (record.number, slot.note(tx)?);
        return Ok(Some(format!(
            "a suitable host; to give up, run 'plurix cluster cancel {number}': {reason}"
        )));
    }
    let mut free = record.free_slots(tx);
    if crate::unmodified::UnmodifiedState::exists(tx, record.number)? {
        free.retain(|slot_index| *slot_index == 0);
    }
    let free = free.len();
    if free > 0 {
        return Ok(Some(format!(
            "a station to run {free} of its {} workers; start one with 'plurix cluster station'",
            record.workers
        )));
    }
    let mut notes = Vec::new();
    for (slot_index, slot) in slots(tx, record.number)?.iter().enumerate() {
        let note = slot.note(tx)?;
        if !note.is_empty() {
            notes.push(format!("worker {slot_index}, which {note}"));
        }
    }
    // Show the notes of several slots, because a worker that restarts after a peer's failure does
    // not know the original cause.
    notes.truncate(4);
    Ok((!notes.is_empty()).then(|| notes.join("; and for ")))
}

/// Rate limit for the messages of a client that follows a job and reports what it is waiting for.
#[derive(Debug, Default)]
pub struct WaitReporter {
    since: Option<Instant>,
    reported: Option<(Instant, String)>,
}

impl WaitReporter {
    /// Takes [`Job::waiting`](crate::Job::waiting) of job `number`. Returns a message when the job
    /// has waited for 3 s, when the reason changes, and once a minute.
    pub fn report(&mut self, number: u64, waiting: Option<&str>) -> Option<String> {
        self.report_at(Instant::now(), number, waiting)
    }

    fn report_at(&mut self, now: Instant, number: u64, waiting: Option<&str>) -> Option<String> {
        let Some(reason) = waiting else {
            *self = Self::default();
            return None;
        };
        let due = match &self.reported {
            Some((at, reported)) if reported == reason => *at + REPEAT_AFTER,
            Some((at, _)) => *at + REPORT_AFTER,
            None => *self.since.get_or_insert(now) + REPORT_AFTER,
        };
        (now >= due).then(|| {
            self.reported = Some((now, reason.to_owned()));
            format!("job {number} is waiting for {reason}")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_waits_are_reported_and_not_too_often() {
        let (mut reporter, start) = (WaitReporter::default(), Instant::now());
        for (second, waiting, is_reported) in [
            (0, Some("a"), false),
            (2, None, false),
            (4, Some("a"), false),
            (7, Some("a"), true),
            (8, Some("b"), false),
            (10, Some("b"), true),
            (30, Some("b"), false),
            (70, Some("b"), true),
        ] {
            let report = reporter.report_at(start + Duration::from_secs(second), 1, waiting);
            assert_eq!(report.is_some(), is_reported, "at {second} s");
        }
    }
}
