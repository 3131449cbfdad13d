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
    restored: Instant,
}

impl Fallback {
    /// Chooses the *fallback* of a program that has just been restored: the checkpoint to return to
    /// if the restore turns out to have damaged the program. `execution` counts the program's
    /// starts.
    ///
    /// If the restored checkpoint has a fallback itself, that `inherited` one remains. Otherwise
    /// the restored checkpoint, with this `number` and these journal `positions`, becomes the
    /// fallback, and its pages are pinned in `map` so that later checkpoints do not overwrite them.
    pub(crate) fn retain(
        inherited: Option<Self>,
        number: u64,
        positions: Positions,
        execution: u64,
        map: &mut PageMap,
    ) -> Option<Self> {
        let restored = Instant::now();
        if let Some(inherited) = inherited {
            return Some(Self {
                execution,
                restored,
                ..inherited
            });
        }
        // The map can pin only one checkpoint, and still pins an older, unusable one.
        if !map.pin() {
            return None;
        }
        Some(Self {
            number,
            positions,
            execution,
            restored,
        })
    }

    /// Returns whether the program has failed since it was restored from this fallback.
    pub(crate) fn is_needed(&self, job: &UnmodifiedState) -> bool {
        self.execution <= job.failed_execution
    }

    /// Returns whether to drop the fallback, given the total length of the job's journals.
    pub(crate) fn has_expired(&self, journal_bytes: u64) -> bool {
        self.restored.elapsed() >= RETENTION
            || journal_bytes > self.positions.total() + JOURNAL_BYTES_MAX
    }
}
