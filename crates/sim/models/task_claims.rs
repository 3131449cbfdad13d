//! Model 3: an activity is claimed, run and completed, and its effect is in the heap exactly once,
//! however many stations die or are taken for dead.
//!
//! ```text
//!   look --pending--> claim --> complete (only if the claim still holds) --> look
//!    |  \\--claimed by the dead--> free --> look
//!    |  \\--claimed by the living--> wait for news, look
//!    done
//! ```
//!
//! The library's queue (`crates/plurix/src/task`) is lists in the heap, which would be far too
//! large to enumerate. What stands here is its rule, transaction by transaction, for one activity:
//! a claim names the incarnation; the transaction that completes the activity checks the claim; a
//! claim by somebody who is dead as of the snapshot is freed by whoever finds it.

use plurix_protocol::Span;
use plurix_wire::{Durability, Incarnation};

use crate::check::{Scenario, check, expect_violation};
use crate::cluster::{FaultBudget, Setup};
use crate::invariants;
use crate::memory::{Cell, PageMiss, Tx};
use crate::station_process::{Action, AttemptOutcome, Program};
use crate::wal::Wal;

/// Zero while the activity is pending, the incarnation that claimed it, or [`COMPLETED`].
const CLAIM: Cell = Cell::new(0, 0);
/// How often its effect is in the heap.
const EFFECT: Cell = Cell::new(0, 1);
const PENDING: u64 = 0;
const COMPLETED: u64 = u64::MAX;

/// What a station runs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Poll,
    Wait,
    Claim,
    Complete(Incarnation),
    Free,
    Done,
}

/// A station that serves activities.
#[derive(Debug, Clone, Hash)]
struct TaskRunner {
    stage: Stage,
    /// It checks its claim when it completes the activity, as it should.
    checks_claim: bool,
}

impl Program for TaskRunner {
    /// What follows if the transaction holds.
    type TxOutput = Stage;

    fn next_action(&self) -> Action {
        match self.stage {
            Stage::Wait => Action::AwaitChange,
            Stage::Done => Action::Nothing,
            _ => Action::Transaction,
        }
    }

    fn body(&self, tx: &mut Tx<'_>) -> Result<Stage, PageMiss> {
        let claim = tx.read(CLAIM)?;
        Ok(match self.stage {
            Stage::Poll | Stage::Wait | Stage::Done => match claim {
                PENDING => Stage::Claim,
                COMPLETED => Stage::Done,
                claimant if tx.is_alive(Incarnation(claimant)) => Stage::Wait,
                _ => Stage::Free,
            },
            Stage::Claim if claim == PENDING => {
                tx.write(CLAIM, tx.incarnation().0)?;
                Stage::Complete(tx.incarnation())
            }
            Stage::Free if !matches!(claim, PENDING | COMPLETED) => {
                if !tx.is_alive(Incarnation(claim)) {
                    tx.write(CLAIM, PENDING)?;
                }
                Stage::Poll
            }
            Stage::Claim | Stage::Free => Stage::Poll,
            Stage::Complete(claimant) => {
                if !self.checks_claim || (claim == claimant.0 && tx.incarnation() == claimant) {
                    let effect = tx.read(EFFECT)?;
                    tx.write(EFFECT, effect + 1)?;
                    tx.write(CLAIM, COMPLETED)?;
                }
                Stage::Poll
            }
        })
    }

    fn on_attempt_end(&mut self, outcome: AttemptOutcome, output: Option<Stage>) {
        self.stage = match (outcome, output) {
            (AttemptOutcome::ReadOnly | AttemptOutcome::Committed, Some(stage)) => stage,
            // The library runs a transaction again that the end of a life has stopped.
            (AttemptOutcome::Retry | AttemptOutcome::Lost, _) => self.stage,
            // It goes back to look; a claim that it may have made is that of a dead one.
            (AttemptOutcome::Unknown, _) | (_, None) => Stage::Poll,
        };
    }

    fn successor(&self) -> Self {
        Self {
            stage: Stage::Poll,
            ..*self
        }
    }
}

fn completed_once(log: &Wal, _: &[TaskRunner]) -> bool {
    let end = log.number();
    (log.value(CLAIM, end), log.value(EFFECT, end)) == (COMPLETED, 1)
}

/// Two servers that are members, act at once, and are told of changes without delay.
fn setup(durability: Durability, bounds: FaultBudget) -> Setup<TaskRunner> {
    let runner = TaskRunner {
        stage: Stage::Poll,
        checks_claim: true,
    };
    let mut setup = Setup {
        faults: bounds,
        goal: completed_once,
        joined: true,
        eager: true,
        ..Setup::new(durability, vec![runner.clone(), runner])
    };
    setup.leader.stream_delay = Span(0);
    setup
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn task_completes_once_despite_station_crash() {
    let setup = setup(Durability::Memory, FaultBudget::STATION_CRASH);
    check("claims, death", setup, &[Scenario::CommitRejected]);
}

#[test]
fn task_completes_once_despite_false_suspicion() {
    let setup = setup(Durability::Memory, FaultBudget::SESSION_TIMEOUT);
    check(
        "claims, silence",
        setup,
        &[Scenario::CommitRejected, Scenario::OutcomeUnknown],
    );
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn task_completes_once_despite_power_loss() {
    let setup = setup(Durability::Durable, FaultBudget::RESTART);
    check("claims, power cut", setup, &[Scenario::CommitRejected]);
}

#[test]
fn detects_completion_without_claim() {
    let mut setup = setup(Durability::Memory, FaultBudget::SESSION_TIMEOUT);
    setup
        .programs
        .iter_mut()
        .for_each(|runner| runner.checks_claim = false);
    expect_violation("claims, unchecked", &setup, invariants::FINAL_STATE);
}
