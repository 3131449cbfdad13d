//! Checks that each task's writes are applied exactly once despite failures, and that an
//! `on_commit` callback runs at most once and only after its transaction commits.
//!
//! Source: ARCHITECTURE.md, invariant 3, and `Transaction::on_commit`.

use std::collections::{BTreeMap, BTreeSet};

use plurix_sim::oracle::Violation;
use plurix_wire::{CommitId, CommitNumber};

use super::evidence::{History, InitialState};
use super::require;
use crate::history::{Access, Attempt, Entry, TransactionKind};

const TASKS_ORACLE: &str = "tasks";
const EFFECTS_ORACLE: &str = "on_commit";

/// The commit numbers at which each task was spawned and completed.
#[derive(Debug, Default)]
pub(super) struct ExactlyOnce {
    spawned: BTreeMap<u64, CommitNumber>,
    completed: BTreeMap<u64, CommitNumber>,
}

impl ExactlyOnce {
    /// Records that `attempt` committed as `number`.
    pub(super) fn on_commit(
        &mut self,
        initial: &InitialState,
        attempt: &Attempt,
        number: CommitNumber,
    ) -> Result<(), Violation> {
        if let TransactionKind::Task(task) = attempt.kind {
            require!(
                self.spawned.contains_key(&task),
                TASKS_ORACLE,
                "task {task} completed at {number}, but was never spawned"
            );
            let before = self.completed.insert(task, number);
            require!(
                before.is_none(),
                TASKS_ORACLE,
                "task {task} completed twice, at {before:?} and {number}"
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

    /// Checks that every spawned task has completed.
    pub(super) fn check_all_completed(&self) -> Result<(), Violation> {
        let pending = self
            .spawned
            .iter()
            .find(|(task, _)| !self.completed.contains_key(task));
        require!(
            pending.is_none(),
            TASKS_ORACLE,
            "task {pending:?} was spawned and never completed, but no tasks are pending"
        );
        Ok(())
    }

    /// Checks the `on_commit` callbacks and corruption reports in `history`. `ids` maps the WAL's
    /// commit IDs to commit numbers.
    pub(super) fn check_effects(
        &self,
        history: &History,
        ids: &BTreeMap<CommitId, u64>,
    ) -> Result<(), Violation> {
        let mut done = BTreeSet::new();
        for entry in &history.entries {
            match entry {
                Entry::Effect { attempt } => require!(
                    done.insert(*attempt),
                    EFFECTS_ORACLE,
                    "the callback of attempt {attempt} in {} ran twice",
                    history.path.display()
                ),
                Entry::Corruption { description } => {
                    require!(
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
            require!(
                outcome.number().is_some() || !done.contains(&attempt.number),
                EFFECTS_ORACLE,
                "the callback of attempt {} in {} ran, but the attempt did not commit",
                attempt.number,
                history.path.display()
            );
        }
        Ok(())
    }

    /// Returns the numbers of all spawned tasks.
    pub(super) fn spawned(&self) -> impl Iterator<Item = u64> {
        self.spawned.keys().copied()
    }
}
