//! Checkpoints on demand. A client increments a counter in the heap, which rank 0 of every team
//! polls. The team reports the latest request that a committed checkpoint satisfies in the
//! cluster's status.

use crate::error::Result;
use crate::transaction::Transaction;

/// The heap root of the number of requests so far.
const ROOT: &str = "checkpoint-requests";

/// Asks every running team that takes checkpoints to take one at the end of its current phase.
/// Returns the number of the request. Teams notice a request within a quarter of a second.
///
/// A team has saved a state that is more recent than the request once its `served_request` in the
/// cluster's [`Status`](crate::Status) has reached that number. A team that restarts after a
/// failure ignores earlier requests, so repeat the request while waiting.
pub fn request_checkpoint(tx: &mut Transaction<'_>) -> Result<u64> {
    let number = latest(tx)? + 1;
    match tx.find_root(ROOT)? {
        Some(counter) => tx.set(counter, number)?,
        None => {
            let counter = tx.alloc(number)?;
            tx.set_root(ROOT, counter)?;
        }
    }
    Ok(number)
}

/// Returns the number of the latest request, or zero if there is none.
pub(crate) fn latest(tx: &Transaction<'_>) -> Result<u64> {
    let counter = tx.find_root::<u64>(ROOT)?;
    counter.map_or(Ok(0), |counter| Ok(*tx.get(counter)?))
}
