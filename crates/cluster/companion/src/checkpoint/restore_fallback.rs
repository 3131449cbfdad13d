//! Protects a job against a restore that succeeds, but leaves the program unable to continue.
//!
//! The checkpoints that follow such a restore may contain the damage. For a while they therefore
//! also contain the checkpoint that was restored, the *fallback*. Both share the pages that have
//! not changed.

use std::time::{Duration, Instant};

use plurix_jobs::unmodified::UnmodifiedState;
use serde::{Deserialize, Serialize};

use super::page_map::PageMap;
use super::state::Positions;

/// Time after a restore during which checkpoints contain the fallback.
const RETENTION: Duration = Duration::from_secs(60);
/// The fallback is dropped early if it keeps this many bytes in the job's journals.
const JOURNAL_BYTES_MAX: u64 = 256 << 20;

/// Describes the fallback whose pages are [pinned](PageMap::pin) in a checkpoint.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Fallback {
    /// The number of the checkpoint.
    pub(crate) number: u64,
    pub(crate) positions: Positions,
    /// The value of [`UnmodifiedState::starts`] in the execution that retains the fallback.
    execution: u64,
    #[serde(skip, default = "Instant::now")]
    restored_at: Instant,
}

impl Fallback {
    /// Chooses the *fallback* of a program that has just been restored: the checkpoint to return to
    /// if the restore turns out to have damaged the program. `execution` is the number of the
    /// program's current start, so that a failure of this execution can be recognized later.
    ///
    /// If the restored checkpoint has a fallback itself, that `inherited` one remains. Otherwise
    /// the restored checkpoint, with this `number` and these journal `positions`, becomes the
    /// fallback, and its pages are pinned in `map` so that later checkpoints do not overwrite them.
    /// Returns `None` if `map` cannot pin them.
    pub(crate) fn after_restore(
        inherited: Option<Self>,
        number: u64,
        positions: Positions,
        execution: u64,
        map: &mut PageMap,
    ) -> Option<Self> {
        let restored_at = Instant::now();
        if let Some(inherited) = inherited {
            return Some(Self {
                execution,
                restored_at,
                ..inherited
            });
        }
        let is_pinned = map.pin();
        if !is_pinned {
            // The map can pin only one checkpoint, and still pins an older, unusable one.
            return None;
        }
        Some(Self {
            number,
            positions,
            execution,
            restored_at,
        })
    }

    /// Returns whether the program has failed since it was restored from this fallback.
    pub(crate) fn has_program_failed(&self, job: &UnmodifiedState) -> bool {
        self.execution <= job.failed_execution
    }

    /// Returns whether to drop the fallback, given the total length of the job's journals.
    pub(crate) fn has_expired(&self, journal_bytes: u64) -> bool {
        self.restored_at.elapsed() >= RETENTION
            || journal_bytes > self.positions.total() + JOURNAL_BYTES_MAX
    }
}
