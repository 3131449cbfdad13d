//! Checkpoints on demand. A client increments a counter in the heap, which rank 0 of every team
//! polls. The team reports the latest request that a committed checkpoint satisfies in the
//! cluster's status.

use crate::error::Result;
use crate::transaction::Transaction;

/// The heap root of the number of requests so far.
const ROOT: &str = "checkpoint-requests";
/// The heap root of the number of the latest request for a final checkpoint.
const FINAL_ROOT: &str = "final-checkpoint-request";

/// Asks every running team that takes checkpoints to take one at the end of its current phase.
/// Returns the number of the request. Teams notice a request within a quarter of a second.
///
/// A team has saved a state that is more recent than the request once its `served_request` in the
/// cluster's [`Status`](crate::Status) has reached that number. A team that restarts after a
/// failure ignores earlier requests, so repeat the request while waiting.
pub fn request_checkpoint(tx: &mut Transaction<'_>) -> Result<u64> {
    let number = latest(tx)? + 1;
    write_counter(tx, ROOT, number)?;
    Ok(number)
}

/// Like [`request_checkpoint`], for jobs that are stopped next. An unmodified program stays paused
/// after such a checkpoint, so that the files of the stopped job need no rollback.
pub fn request_final_checkpoint(tx: &mut Transaction<'_>) -> Result<u64> {
    let number = request_checkpoint(tx)?;
    write_counter(tx, FINAL_ROOT, number)?;
    Ok(number)
}

/// Returns the latest result of [`request_final_checkpoint`], or zero if there is none.
pub fn latest_final_request(tx: &Transaction<'_>) -> Result<u64> {
    read_counter(tx, FINAL_ROOT)
}

/// Returns the number of the latest request, or zero if there is none.
pub(crate) fn latest(tx: &Transaction<'_>) -> Result<u64> {
    read_counter(tx, ROOT)
}

/// Returns the counter under the heap root `name`, or zero if it does not exist.
fn read_counter(tx: &Transaction<'_>, name: &str) -> Result<u64> {
    match tx.find_root::<u64>(name)? {
        Some(counter) => Ok(*tx.get(counter)?),
        None => Ok(0),
    }
}

/// Sets the counter under the heap root `name`, and creates it if necessary.
fn write_counter(tx: &mut Transaction<'_>, name: &str, value: u64) -> Result<()> {
    if let Some(counter) = tx.find_root(name)? {
        return tx.set(counter, value);
    }
    let counter = tx.alloc(value)?;
    tx.set_root(name, counter)
}
