//! *Suspends* an unmodified job after a failure: the job keeps its checkpoints, and waits.
//!
//! A job of `plurix run --dir` waits until the user repeats the command. A job of
//! `plurix cluster submit` waits until a new station starts.

use plurix::{Result, Transaction};

use super::{UnmodifiedState, find_in, state_root, tag};
use crate::record::record;

/// What a suspended job of `plurix cluster submit` waits for.
pub(crate) const NEW_STATION: &str = "a new station, which tries the job's checkpoint again; start \
                                      one with 'plurix cluster station', or give up with \
                                      'plurix cluster cancel'";

impl UnmodifiedState {
    /// Puts the job on hold after a failure with exit `code`, instead of ending it, so that its
    /// checkpoints and its undo log survive for another attempt. Adds the `reason` and advice to
    /// its output. No station runs the job until `suspension` is reset.
    pub fn suspend(&mut self, tx: &mut Transaction<'_>, code: i32, reason: &str) -> Result<()> {
        let remedy = if self.is_resumable != 0 {
            "run the same command to try again, here or on another host, or accept this result and \
             delete the job with 'plurix clean --force'"
        } else {
            &format!("it is waiting for {NEW_STATION}")
        };
        let text = format!(
            "plurix: {reason}\nplurix: the job is not recorded as finished, and keeps its \
             checkpoint; {remedy}\n"
        );
        // Zero would mean that the job is not suspended.
        self.suspension = code.max(1) as u64;
        let entry = [&[tag::WARNING], text.as_bytes()].concat();
        self.output.push(tx, &entry)?;
        Ok(())
    }
}

/// Returns the exit code of job `number` if it is [suspended](UnmodifiedState::suspend).
pub fn suspension(tx: &Transaction<'_>, number: u64) -> Result<Option<i32>> {
    match find_in(tx, number)? {
        Some(state) if state.suspension != 0 => Ok(Some(state.suspension as i32)),
        _ => Ok(None),
    }
}

/// Records that the user can resume job `number` by repeating its command. If the job was suspended
/// after a failure, lets the stations run it again. Does nothing unless the job runs an unmodified
/// executable.
pub fn make_resumable(tx: &mut Transaction<'_>, number: u64) -> Result<()> {
    if suspension(tx, number)?.is_some()
        && let Some(at) = record(tx, number)?
    {
        // Free all worker slots, so that stations take them and start new workers.
        tx.get_mut(at)?.claims.fill(0);
    }
    if let Some(at) = tx.find_root::<UnmodifiedState>(&state_root(number))? {
        let state = tx.get_mut(at)?;
        state.is_resumable = 1;
        state.suspension = 0;
    }
    Ok(())
}

/// Lets the stations run job `number` again if it is suspended, and no command can resume it.
/// Returns whether that was the case.
pub(crate) fn retry_submitted(tx: &mut Transaction<'_>, number: u64) -> Result<bool> {
    let is_waiting = awaits_station(tx, number)?;
    if is_waiting && let Some(at) = record(tx, number)? {
        // Free all worker slots, so that stations take them and start new workers.
        tx.get_mut(at)?.claims.fill(0);
        let state = tx.root::<UnmodifiedState>(&state_root(number))?;
        tx.get_mut(state)?.suspension = 0;
    }
    Ok(is_waiting)
}

/// Returns whether job `number` is suspended, and waits for a [`NEW_STATION`].
pub(crate) fn awaits_station(tx: &Transaction<'_>, number: u64) -> Result<bool> {
    let state = find_in(tx, number)?;
    Ok(state.is_some_and(|state| state.suspension != 0 && state.is_resumable == 0))
}
