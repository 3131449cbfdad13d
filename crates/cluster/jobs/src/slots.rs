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
    match tx.find_root::<[Slot]>(&slots_root(number))? {
        Some(slots) => tx.get(slots),
        None => Ok(&[]),
    }
}

/// Returns a pointer to the state of worker slot `slot_index` of job `number`, for modifying it.
/// The first call for a job allocates the state of all its slots. Returns `None` if the job is not
/// running, or has no such slot.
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
    /// Returns whether the slot's station has given up because of `obstacle`.
    pub(crate) fn has_obstacle(&self, obstacle: Obstacle) -> bool {
        self.obstacle == obstacle as u64
    }

    /// Returns why the station cannot keep the worker running. The text is empty if it can.
    pub(crate) fn note(&self, tx: &Transaction<'_>) -> Result<String> {
        if self.note.is_null() {
            return Ok(String::new());
        }
        Ok(String::from_utf8_lossy(tx.get(self.note)?).into_owned())
    }
}

/// Returns the pid of the latest worker process in slot `slot_index` of job `number`, and whether
/// it is still connected to the cluster. Before any worker has registered, the pid is zero.
pub(crate) fn session(tx: &Transaction<'_>, number: u64, slot_index: usize) -> Result<Session> {
    // The workers of a Rust job register in that job's own state, and all others in the slot.
    if let Some(session) = job::State::session(tx, number, slot_index)? {
        return Ok(Session {
            pid: session.pid,
            is_alive: session.is_alive(tx),
        });
    }
    let Some(slot) = slots(tx, number)?.get(slot_index) else {
        return Ok(Session::default());
    };
    Ok(Session {
        pid: slot.pid,
        is_alive: slot.incarnation != 0 && tx.is_alive(Incarnation(slot.incarnation)),
    })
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
        // The previous worker may have died while waiting for its own predecessor. If that one is
        // still alive, it remains the one to wait for.
        let is_predecessor_alive = tx.is_alive(Incarnation(tx.get(at)?.predecessor));
        let slot = tx.get_mut(at)?;
        if !is_predecessor_alive {
            slot.predecessor = slot.incarnation;
        }
        slot.incarnation = incarnation;
        slot.pid = pid.into();
        Ok(Some(Incarnation(slot.predecessor)))
    })
}

/// Waits for up to `timeout` until the `previous` worker of a slot, which [`register_process`] has
/// returned, has left the cluster. Until then it may not have noticed its replacement, and may
/// still change the job's files. Zero means that there was no previous worker.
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
    let (Some(at), Some(slot)) = (record(tx, number)?, slots(tx, number)?.get(slot_index)) else {
        return Ok(false);
    };
    Ok(tx.get(at)?.is_running() && slot.incarnation == tx.incarnation().0)
}

/// Returns whether any worker process of `job` is still a member of the cluster.
pub(crate) fn has_live_worker(tx: &Transaction<'_>, job: &Record) -> Result<bool> {
    for slot_index in 0..(job.workers as usize).min(SLOTS_MAX) {
        if session(tx, job.number, slot_index)?.is_alive {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Frees the state of the worker slots of the finished job `number`, including their status texts.
/// Does nothing if no station has ever run the job.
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
