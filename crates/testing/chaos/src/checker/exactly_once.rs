//! Checks that each task's writes are applied exactly once despite failures, and that an
//! `on_commit` callback runs at most once and only after its transaction commits.
//!
//! Source: ARCHITECTURE.md, invariant 3, and `Transaction::on_commit`.

use std::collections::{BTreeMap, BTreeSet};

use plurix_sim::oracle::Violation;
use plurix_sim::{fail, require};
use plurix_wire::{CommitId, CommitNumber};

use super::evidence::{History, InitialState};
use crate::history::{Access, Attempt, Entry, TransactionKind};

const ORACLE: &str = "tasks";
const EFFECTS: &str = "on_commit";

/// The commit numbers at which each task was spawned and completed.
#[derive(Debug, Default)]
pub(super) struct ExactlyOnce {
    pub(super) spawned: BTreeMap<u64, CommitNumber>,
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
            let is_spawned = self.spawned.contains_key(&task);
            require!(is_spawned, "task {task} completed without a spawn");
            if let Some(first) = self.completed.insert(task, number) {
                fail!("task {task} ran twice: at {first} and {number}");
            }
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
        for (task, number) in &self.spawned {
            if !self.completed.contains_key(task) {
                fail!("task {task}, spawned at {number}, never completed");
            }
        }
        Ok(())
    }
}

/// Checks the `on_commit` callbacks and corruption reports in `history`. `ids` maps the WAL's
/// commit IDs to commit numbers.
pub(super) fn check_effects(
    history: &History,
    ids: &BTreeMap<CommitId, u64>,
) -> Result<(), Violation> {
    let (path, mut done) = (history.path.display(), BTreeSet::new());
    for entry in &history.entries {
        match entry {
            Entry::Effect { attempt } => {
                require!(done.insert(*attempt), in EFFECTS, "{attempt} in {path} ran twice");
            }
            Entry::Corruption { description } => fail!(in "allocator", "{description} ({path})"),
            _ => {}
        }
    }
    for (Attempt { number, .. }, outcome) in history.outcomes(ids) {
        let is_valid = outcome.number().is_some() || !done.contains(number);
        require!(is_valid, in EFFECTS, "{number} in {path} ran without a commit");
    }
    Ok(())
}
