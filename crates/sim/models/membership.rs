//! Model 1: joins, leaves, deaths and restarts while commits are under way and answers get lost.
//!
//! Two stations do what their scripts say, most of all increment one register. An increment reads
//! what it overwrites, so one that happens twice, or is lost, shows in the register.

use plurix_wire::Durability;

use crate::check::{Scenario, check, expect_violation};
use crate::cluster::{Bug, FaultBudget, Setup};
use crate::invariants;
use crate::memory::{Cell, PageMiss, Tx};
use crate::station_process::{Action, AttemptOutcome, Program};
use crate::wal::Wal;

const REGISTER: Cell = Cell::new(0, 0);
const OTHER: Cell = Cell::new(0, 1);

/// One entry of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Op {
    Increment,
    /// Reads both registers.
    Read,
    Leave,
}

/// A program that does its tasks in order.
#[derive(Debug, Clone, Hash)]
struct Worker {
    ops: &'static [Op],
    committed: u64,
    /// Increments of which nobody learnt whether they happened.
    unknown: u64,
}

impl Worker {
    fn new(ops: &'static [Op]) -> Self {
        Self {
            ops,
            committed: 0,
            unknown: 0,
        }
    }

    fn finish_op(&mut self) {
        self.ops = &self.ops[1..];
    }
}

impl Program for Worker {
    type TxOutput = ();

    fn next_action(&self) -> Action {
        match self.ops.first() {
            None => Action::Nothing,
            Some(Op::Leave) => Action::Leave,
            Some(Op::Increment | Op::Read) => Action::Transaction,
        }
    }

    fn body(&self, tx: &mut Tx<'_>) -> Result<(), PageMiss> {
        let value = tx.read(REGISTER)?;
        if self.ops.first() == Some(&Op::Increment) {
            tx.write(REGISTER, value + 1)
        } else {
            tx.read(OTHER).map(drop)
        }
    }

    fn on_attempt_end(&mut self, outcome: AttemptOutcome, _: Option<()>) {
        match outcome {
            AttemptOutcome::Retry | AttemptOutcome::Lost => return,
            AttemptOutcome::ReadOnly => {}
            AttemptOutcome::Committed => self.committed += 1,
            AttemptOutcome::Unknown => self.unknown += 1,
        }
        self.finish_op();
    }

    fn successor(&self) -> Self {
        let mut next = self.clone();
        if next.ops.first() == Some(&Op::Increment) {
            next.unknown += 1;
            next.finish_op();
        }
        next
    }
}

/// Every increment that was answered is in the register once, and none twice.
fn increments_applied_once(log: &Wal, workers: &[Worker]) -> bool {
    let value = log.value(REGISTER, log.number());
    let committed: u64 = workers.iter().map(|worker| worker.committed).sum();
    let unknown: u64 = workers.iter().map(|worker| worker.unknown).sum();
    (committed..=committed + unknown).contains(&value)
}

/// Both stations are members, and the programs act at once.
fn setup(durability: Durability, scripts: &[&'static [Op]], faults: FaultBudget) -> Setup<Worker> {
    let workers = scripts.iter().map(|ops| Worker::new(ops)).collect();
    Setup {
        goal: increments_applied_once,
        eager: true,
        joined: true,
        faults,
        ..Setup::new(durability, workers)
    }
}

const INCREMENT: &[Op] = &[Op::Increment];
const READ: &[Op] = &[Op::Read];
const INCREMENT_THEN_READ: &[Op] = &[Op::Increment, Op::Read];
const INCREMENT_THEN_LEAVE: &[Op] = &[Op::Increment, Op::Leave];

#[test]
fn commits_apply_once_despite_any_single_fault() {
    let faulty = |faults| setup(Durability::Memory, &[INCREMENT, INCREMENT], faults);
    let rejected = &[Scenario::CommitRejected][..];
    let joining = Setup {
        joined: false,
        ..setup(Durability::Memory, &[INCREMENT, READ], FaultBudget::NONE)
    };
    let successor = || Setup {
        reuse_station_id: true,
        ..faulty(FaultBudget::STATION_CRASH)
    };
    let local = Setup {
        same_host: true,
        ..successor()
    };
    let leaving = setup(
        Durability::Memory,
        &[INCREMENT_THEN_LEAVE, READ],
        FaultBudget::DISCONNECT,
    );
    let unknown = &[Scenario::CommitRejected, Scenario::OutcomeUnknown][..];
    for (name, setup, reached) in [
        ("join", joining, &[][..]),
        ("restart", faulty(FaultBudget::RESTART), rejected),
        ("loss", faulty(FaultBudget::DISCONNECT), rejected),
        ("death", faulty(FaultBudget::STATION_CRASH), rejected),
        ("death, successor", successor(), rejected),
        ("death on one host, successor", local, rejected),
        ("silence", faulty(FaultBudget::SESSION_TIMEOUT), unknown),
        ("leave", leaving, &[]),
    ] {
        check(&format!("membership, {name}"), setup, reached);
    }
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn commits_apply_once_despite_power_loss() {
    let setup = setup(
        Durability::Durable,
        &[INCREMENT, INCREMENT],
        FaultBudget::RESTART,
    );
    check("membership, power cut", setup, &[Scenario::CommitRejected]);
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn commits_apply_once_with_interleaved_programs() {
    let setup = Setup {
        eager: false,
        ..setup(
            Durability::Memory,
            &[INCREMENT_THEN_READ, INCREMENT],
            FaultBudget::SESSION_TIMEOUT,
        )
    };
    let reached = [Scenario::CommitRejected, Scenario::OutcomeUnknown];
    check("membership, hesitating, silence", setup, &reached);
}

#[test]
fn detects_ack_before_wal_sync() {
    let setup = Setup {
        bug: Some(Bug::AckBeforeSync),
        ..setup(Durability::Durable, &[INCREMENT], FaultBudget::RESTART)
    };
    expect_violation(
        "membership, early answer",
        &setup,
        invariants::LOGGED_BEFORE_VISIBLE,
    );
}

#[test]
fn detects_leader_that_forgets_outcomes() {
    let setup = Setup {
        bug: Some(Bug::ForgetOutcomes),
        ..setup(Durability::Memory, &[INCREMENT], FaultBudget::RESTART)
    };
    expect_violation(
        "membership, forgotten outcomes",
        &setup,
        invariants::OUTCOME_MATCHES_WAL,
    );
}
