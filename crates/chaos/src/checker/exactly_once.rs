//! Each activity's effects are in the heap exactly once, whatever died while it ran; what a
//! transaction leaves to be done once it has happened is done at most once, and only then.
//!
//! Source: ARCHITECTURE.md, invariant 3, and `Transaction::on_commit`.

use std::collections::{BTreeMap, BTreeSet};

use plurix_sim::oracle::Violation;
use plurix_wire::{CommitId, CommitNumber};

use super::demand;
use super::evidence::{History, InitialState};
use crate::history::{Access, Attempt, Entry, TransactionKind};

const TASKS_ORACLE: &str = "activities";
const EFFECTS_ORACLE: &str = "on_commit";

/// Who was spawned, and who has run.
#[derive(Debug, Default)]
pub(super) struct ExactlyOnce {
    spawned: BTreeMap<u64, CommitNumber>,
    completed: BTreeMap<u64, CommitNumber>,
}

impl ExactlyOnce {
    /// An attempt is commit `number`.
    pub(super) fn on_commit(
        &mut self,
        initial: &InitialState,
        attempt: &Attempt,
        number: CommitNumber,
    ) -> Result<(), Violation> {
        if let TransactionKind::Task(task) = attempt.kind {
            demand!(
                self.spawned.contains_key(&task),
                TASKS_ORACLE,
                "activity {task} is completed at {number}, but was never spawned"
            );
            let before = self.completed.insert(task, number);
            demand!(
                before.is_none(),
                TASKS_ORACLE,
                "activity {task} is completed twice, at {before:?} and {number}"
            );
        }
        for access in &attempt.accesses {
            if let Access::Write(at, _) = access
                && initial.results.contains(at)
            {
                let task = (at - initial.results.start) / 8;
                self.spawned.insert(task, number);
            }
        }
        Ok(())
    }

    /// Nothing is left to run.
    pub(super) fn check_all_completed(&self) -> Result<(), Violation> {
        let pending = self
            .spawned
            .iter()
            .find(|(task, _)| !self.completed.contains_key(task));
        demand!(
            pending.is_none(),
            TASKS_ORACLE,
            "activity {pending:?} was spawned and never completed, but none is left"
        );
        Ok(())
    }

    /// Judges the effects of a life; `ids` are those of the log.
    pub(super) fn check_effects(
        &self,
        history: &History,
        ids: &BTreeMap<CommitId, u64>,
    ) -> Result<(), Violation> {
        let mut done = BTreeSet::new();
        for entry in &history.entries {
            match entry {
                Entry::Effect { attempt } => demand!(
                    done.insert(*attempt),
                    EFFECTS_ORACLE,
                    "the effect of attempt {attempt} in {} is done twice",
                    history.path.display()
                ),
                Entry::Corruption { description } => {
                    demand!(
                        false,
                        "allocator",
                        "{description} ({})",
                        history.path.display()
                    )
                }
                _ => {}
            }
        }
        for (attempt, outcome) in history.outcomes(ids) {
            demand!(
                outcome.number().is_some() || !done.contains(&attempt.number),
                EFFECTS_ORACLE,
                "the effect of attempt {} in {} is done, but it has not happened",
                attempt.number,
                history.path.display()
            );
        }
        Ok(())
    }

    /// The activities that were spawned.
    pub(super) fn spawned(&self) -> impl Iterator<Item = u64> {
        self.spawned.keys().copied()
    }
}
