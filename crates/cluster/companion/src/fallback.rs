//! Protects a job against a restore that succeeds, but leaves the program unable to continue.
//!
//! The checkpoints that follow such a restore may contain the damage. For a while they therefore
//! also contain the checkpoint that was restored, the *fallback*. Both share the pages that have
//! not changed.

use std::io::{ErrorKind, Write as _};
use std::time::{Duration, Instant};

use plurix::checkpoint::CheckpointStore;
use plurix_checkpointer::{Error, Exit, Result};
use plurix_jobs::unmodified::UnmodifiedState;
use serde::{Deserialize, Serialize};

use crate::checkpoint::{Positions, State};
use crate::heap::Heap;
use crate::page_map::{PageMap, STATE, Source, TABLE};

/// Time after a restore during which checkpoints contain the fallback.
const RETENTION: Duration = Duration::from_secs(60);
/// The fallback is dropped early if it keeps this many bytes in the job's journals.
const JOURNAL_BYTES_MAX: u64 = 256 << 20;
/// Time after a restore during which an error exit is not final.
const SUSPECT_PERIOD: Duration = Duration::from_secs(600);
/// On a disk with less free space, `--dir` may occupy the space that the program needs.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// Describes the fallback whose pages are [pinned](PageMap::pin) in a checkpoint.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Fallback {
    /// The number of the checkpoint.
    pub(crate) number: u64,
    pub(crate) positions: Positions,
    /// The value of [`UnmodifiedState::starts`] in the execution that retains the fallback.
    execution: u64,
    #[serde(skip, default = "Instant::now")]
    restored: Instant,
}

impl Fallback {
    /// Chooses the fallback of a program that has just been restored from checkpoint `number`, and
    /// pins its pages. An `inherited` one remains. Returns `None` if an unusable one is pinned.
    pub(crate) fn retain(
        inherited: Option<Self>,
        (number, positions): (u64, Positions),
        execution: u64,
        map: &mut PageMap,
    ) -> Option<Self> {
        let (number, positions) = match inherited {
            Some(it) => (it.number, it.positions),
            None if map.pin() => (number, positions),
            None => return None,
        };
        Some(Self {
            number,
            positions,
            execution,
            restored: Instant::now(),
        })
    }

    /// Returns whether to drop the fallback, given the total length of the job's journals.
    pub(crate) fn has_expired(&self, journal_bytes: u64) -> bool {
        self.restored.elapsed() >= RETENTION
            || journal_bytes > self.positions.total() + JOURNAL_BYTES_MAX
    }
}

/// Loads everything but the program's pages from the latest checkpoint, or from its fallback if
/// the program has failed since.
pub(crate) fn load(store: &mut CheckpointStore, job: &UnmodifiedState) -> Result<(PageMap, State)> {
    let load_state = |store: &mut _, map: &mut _| Source { store, map }.decode::<State>(STATE);
    let table = &mut PageMap::default();
    let mut map: PageMap = Source { store, map: table }.decode(TABLE)?;
    let mut state = load_state(store, &mut map)?;
    // A full disk frees the journals even if no new checkpoint is possible.
    state.fallback.take_if(|it| !it.positions.are_retained(job));
    if (state.fallback).is_some_and(|it| it.execution <= job.failed_execution) {
        map.revert();
        state = load_state(store, &mut map)?;
        state.fallback = None;
    }
    Ok((map, state))
}

/// Returns whether the restore at time `restored` may have caused `exit`. A crash is suspect at any
/// time, because code that depends on the host may run rarely.
pub(crate) fn is_suspect(exit: Exit, restored: Instant) -> bool {
    match exit {
        Exit::Code(code) => code != 0 && restored.elapsed() < SUSPECT_PERIOD,
        _ => true,
    }
}

/// Returns whether the disk or the quota of a resumable job's directory is nearly exhausted.
pub(crate) fn is_disk_full(heap: &Heap) -> Result<bool> {
    let (dir, job) = heap.transaction(|tx, state| Ok((state.directory(tx)?, *state)))?;
    // Only a write reveals a quota.
    let write = || {
        let path = dir.join(format!(".plurix-space-{:x}", job.team));
        let mut file = plurix::private::create(&path)?;
        std::fs::remove_file(path)?;
        file.write_all(&vec![1; 1 << 20]).and(file.sync_data())
    };
    let is_full = |it| matches!(it, ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
    let is_tight = rustix::fs::statvfs(&dir)
        .is_ok_and(|it| it.f_blocks > 0 && it.f_bavail < FREE_BYTES_MIN / it.f_frsize.max(1));
    Ok(job.is_resumable != 0 && (is_tight || write().is_err_and(|it| is_full(it.kind()))))
}

/// Handles a [suspect](is_suspect) exit, which `crash` describes if a signal has caused it. Returns
/// whether the job is suspended. Otherwise it must end, because it `is_temporary`, or because it
/// was submitted and has not crashed.
///
/// # Errors
/// [`Error::Incompatible`] if another station should try first.
pub(crate) fn on_suspect_exit(
    heap: &Heap,
    code: i32,
    crash: Option<String>,
    circumstance: &str,
    is_temporary: bool,
) -> Result<bool> {
    let can_wait = crash.is_some() && !is_temporary;
    let can_move = crash.is_some() && heap.station().members() > 1;
    let cause = crash.unwrap_or_else(|| format!("the program exited with code {code}"));
    let reason = format!("{cause} {circumstance}");
    let is_suspended = heap.update(|tx, state| {
        let is_first = std::mem::replace(&mut state.failed_execution, state.starts) == 0;
        // The rollback to the fallback invalidates the later checkpoints.
        tx.durable();
        match can_move && is_first {
            true => Ok(None),
            false if state.is_resumable == 0 && !can_wait => Ok(Some(false)),
            false => state.suspend(tx, code, &reason).map(|()| Some(true)),
        }
    })?;
    is_suspended.ok_or(Error::Incompatible(reason))
}
