//! Model 1: joins, leaves, crashes and restarts while commits are in flight and replies are lost.
//!
//! Two stations run short scripts that mostly increment one register. An increment reads the value
//! that it overwrites, so a duplicated or lost increment is visible in the register.

use plurix_wire::Durability::{self, Durable, Memory};

use crate::check::Scenario::{CommitRejected, OutcomeUnknown};
use crate::check::{check, expect_violation};
use crate::cluster::{Bug, Fault, Setup};
use crate::invariants::{LOGGED_BEFORE_VISIBLE, OUTCOME_MATCHES_WAL};
use crate::memory::{Cell, PageMiss, Tx};
use crate::station_process::{Action, AttemptOutcome, Program};
use crate::wal::Wal;

const REGISTER: Cell = Cell::new(0, 0);
const OTHER: Cell = Cell::new(0, 1);

/// One operation of a script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Op {
    Increment,
    /// Reads both registers.
    Read,
    Leave,
}

/// A program that runs its operations sequentially.
#[derive(Debug, Clone, Hash, Default)]
struct Worker {
    ops: &'static [Op],
    committed: u64,
    /// Number of increments whose outcome is unknown.
    unknown: u64,
}

impl Worker {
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

/// Returns whether every acknowledged increment was applied exactly once, and no increment twice.
fn increments_applied_once(log: &Wal, workers: &[Worker]) -> bool {
    let value = log.value(REGISTER, log.number());
    let committed: u64 = workers.iter().map(|worker| worker.committed).sum();
    let unknown: u64 = workers.iter().map(|worker| worker.unknown).sum();
    (committed..=committed + unknown).contains(&value)
}

/// Creates a model whose stations have joined and run eagerly.
fn setup(durability: Durability, scripts: &[&'static [Op]], fault: Option<Fault>) -> Setup<Worker> {
    let worker = |&ops: &&'static [Op]| Worker {
        ops,
        ..Worker::default()
    };
    let workers = scripts.iter().map(worker).collect();
    Setup {
        goal: increments_applied_once,
        eager: true,
        ..Setup::new(durability, workers, fault)
    }
}

const INCREMENT: &[Op] = &[Op::Increment];
const READ: &[Op] = &[Op::Read];
const INCREMENT_THEN_READ: &[Op] = &[Op::Increment, Op::Read];
const INCREMENT_THEN_LEAVE: &[Op] = &[Op::Increment, Op::Leave];

#[test]
#[ignore = "slow"]
fn slow_commits_apply_once_despite_any_single_fault() {
    let faulty = |fault| setup(Memory, &[INCREMENT, INCREMENT], fault);
    let crash = || faulty(Some(Fault::StationCrash));
    let mut joining = setup(Memory, &[INCREMENT, READ], None);
    joining.joined = false;
    let mut same_id = crash();
    same_id.reuse_station_id = true;
    let mut same_host = crash();
    (same_host.reuse_station_id, same_host.same_host) = (true, true);
    let timeout = faulty(Some(Fault::SessionTimeout));
    let scripts = [INCREMENT_THEN_LEAVE, READ];
    let leaving = setup(Memory, &scripts, Some(Fault::Disconnect));
    let unknown = &[CommitRejected, OutcomeUnknown];
    let rejected = &[CommitRejected][..];
    for (name, setup, reached) in [
        ("join", joining, &[][..]),
        ("restart", faulty(Some(Fault::LeaderCrash)), rejected),
        ("disconnect", faulty(Some(Fault::Disconnect)), rejected),
        ("station crash", crash(), rejected),
        ("station crash, same id", same_id, rejected),
        ("station crash, same id and host", same_host, rejected),
        ("session timeout", timeout, unknown),
        ("leave", leaving, &[]),
    ] {
        check(&format!("membership, {name}"), setup, reached);
    }
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn commits_apply_once_despite_power_loss() {
    let setup = setup(Durable, &[INCREMENT, INCREMENT], Some(Fault::LeaderCrash));
    check("membership, power loss", setup, &[CommitRejected]);
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn commits_apply_once_with_interleaved_programs() {
    let scripts = [INCREMENT_THEN_READ, INCREMENT];
    let mut setup = setup(Memory, &scripts, Some(Fault::SessionTimeout));
    setup.eager = false;
    let reached = [CommitRejected, OutcomeUnknown];
    check("membership, interleaved, session timeout", setup, &reached);
}

#[test]
fn detects_ack_before_wal_sync() {
    let mut setup = setup(Durable, &[INCREMENT], Some(Fault::LeaderCrash));
    setup.bug = Some(Bug::AckBeforeSync);
    expect_violation("membership, early ack", &setup, LOGGED_BEFORE_VISIBLE);
}

#[test]
fn detects_leader_that_forgets_outcomes() {
    let mut setup = setup(Memory, &[INCREMENT], Some(Fault::LeaderCrash));
    setup.bug = Some(Bug::ForgetOutcomes);
    expect_violation(
        "membership, forgotten outcomes",
        &setup,
        OUTCOME_MATCHES_WAL,
    );
}
