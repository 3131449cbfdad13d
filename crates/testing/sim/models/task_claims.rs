//! Model 3: a task is claimed, run and completed, and takes effect exactly once even if stations
//! fail or are falsely suspected.
//!
//! ```text
//!   poll --pending--> claim --> complete (only if the claim is still valid) --> poll
//!    |  \--claimed by a failed station--> free --> poll
//!    |  \--claimed by a live station--> wait for a change, poll
//!    done
//! ```
//!
//! The library's task queue (`crates/dsm/plurix/src/task`) consists of lists in the heap and
//! is far too large to enumerate. This model reproduces its claim protocol for one task,
//! transaction by transaction: a claim names an incarnation, the completing transaction checks the
//! claim, and any station may free the claim of an incarnation that has failed as of the snapshot.

use plurix_protocol::Span;
use plurix_wire::{Durability, Incarnation};

use crate::check::{Scenario, check, expect_violation};
use crate::cluster::{Fault, Setup};
use crate::invariants;
use crate::memory::{Cell, PageMiss, Tx};
use crate::station_process::{Action, AttemptOutcome, Program};
use crate::wal::Wal;

/// State of the task: zero while pending, then the claiming incarnation, then [`COMPLETED`].
const CLAIM: Cell = Cell::new(0, 0);
/// Number of times that the task has taken effect.
const EFFECT: Cell = Cell::new(0, 1);
const PENDING: u64 = 0;
const COMPLETED: u64 = u64::MAX;

/// The transaction that a station runs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Stage {
    Poll,
    Wait,
    Claim,
    Complete(Incarnation),
    Free,
    Done,
}

/// A station program that runs tasks.
#[derive(Debug, Clone, Hash)]
struct TaskRunner {
    stage: Stage,
    /// Whether the completing transaction checks the claim. `false` is an injected bug.
    checks_claim: bool,
}

impl Program for TaskRunner {
    /// The stage to enter if the transaction commits.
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
            // The library retries a transaction that was lost when its incarnation ended.
            (AttemptOutcome::Retry | AttemptOutcome::Lost, _) => self.stage,
            // Poll again. If the transaction did claim the task, that claim belongs to a failed
            // incarnation and will be freed.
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

/// Creates a model with two eager stations that have joined and receive updates without delay.
fn setup(durability: Durability, fault: Option<Fault>) -> Setup<TaskRunner> {
    let runner = TaskRunner {
        stage: Stage::Poll,
        checks_claim: true,
    };
    let mut setup = Setup {
        goal: completed_once,
        eager: true,
        ..Setup::new(durability, vec![runner.clone(), runner], fault)
    };
    setup.leader.stream_delay = Span(0);
    setup
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn task_completes_once_despite_station_crash() {
    let setup = setup(Durability::Memory, Some(Fault::StationCrash));
    check("claims, station crash", setup, &[Scenario::CommitRejected]);
}

#[test]
fn task_completes_once_despite_false_suspicion() {
    let setup = setup(Durability::Memory, Some(Fault::SessionTimeout));
    let reached = [Scenario::CommitRejected, Scenario::OutcomeUnknown];
    check("claims, session timeout", setup, &reached);
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn task_completes_once_despite_power_loss() {
    let setup = setup(Durability::Durable, Some(Fault::LeaderCrash));
    check("claims, power loss", setup, &[Scenario::CommitRejected]);
}

#[test]
fn detects_completion_without_claim() {
    let mut setup = setup(Durability::Memory, Some(Fault::SessionTimeout));
    for runner in &mut setup.programs {
        runner.checks_claim = false;
    }
    expect_violation("claims, unchecked", &setup, invariants::FINAL_STATE);
}
