//! Protects a job against a restore that succeeds, but leaves the program unable to continue.
//!
//! The checkpoints that follow such a restore may contain the damage. For a while they therefore
//! also contain the checkpoint that was restored, the *fallback*. Both share the pages that have
//! not changed.
//!
//! A job has at most one fallback. Restores in quick succession share that of the first, until the
//! program has run on from it for [`RETENTION`]. The next restore then replaces it, so that neither
//! the journals nor the work at risk grow without bound.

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
    /// How long the program has run from the fallback, up to `restored_at`.
    age: Duration,
    #[serde(skip, default = "Instant::now")]
    restored_at: Instant,
}

impl Fallback {
    /// Chooses the *fallback* of a program that has just been restored: the checkpoint to return to
    /// if the restore turns out to have damaged the program. `execution` is the number of the
    /// program's current start, so that a failure of this execution can be recognized later.
    ///
    /// If the restored checkpoint has a young fallback itself, that `inherited` one remains.
    /// Otherwise the restored checkpoint, with this `number` and these journal `positions`, becomes
    /// the fallback, and its pages are pinned in `map` so that later checkpoints keep them.
    pub(crate) fn after_restore(
        inherited: Option<Self>,
        number: u64,
        positions: Positions,
        execution: u64,
        map: &mut PageMap,
    ) -> Self {
        let restored_at = Instant::now();
        if let Some(inherited) = inherited.filter(|it| it.age < RETENTION) {
            return Self {
                execution,
                restored_at,
                ..inherited
            };
        }
        map.pin();
        Self {
            number,
            positions,
            execution,
            age: Duration::ZERO,
            restored_at,
        }
    }

    /// Returns the value that a checkpoint stores, whose age includes the current execution.
    pub(crate) fn for_checkpoint(self) -> Self {
        let age = self.age + self.restored_at.elapsed();
        Self { age, ..self }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frequent_restores_replace_a_fallback_once_the_program_has_run_long_enough() {
        let map = &mut PageMap::default();
        let mut stored = None;
        let numbers = [1, 2, 3, 4, 5].map(|number| {
            let positions = Positions::default();
            let mut fallback = Fallback::after_restore(stored, number, positions, number, map);
            fallback.age += RETENTION * 2 / 5;
            stored = Some(fallback.for_checkpoint());
            fallback.number
        });
        assert_eq!(numbers, [1, 1, 1, 4, 4]);
    }
}
