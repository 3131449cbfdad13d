//! Model 2: a page miss is served as of the snapshot of the transaction that missed.
//!
//! A writer sets two pages to the same value in each commit. A reader starts with an empty cache
//! and reads both pages. Between its two misses the writer keeps committing, and deltas race with
//! page replies. The version store retains only one commit, so the reader's snapshot may expire.
//! All reads of an attempt must come from one snapshot, even if the attempt aborts.

use plurix_wire::Durability::{self, Durable, Memory};

use crate::check::Scenario::{
    CacheLineRefresh, MultiBatchGroup, RefreshAtOldCommit, SnapshotTooOld,
};
use crate::check::{Scenario, check, expect_violation};
use crate::cluster::{Bug, Fault, Setup};
use crate::invariants;
use crate::memory::{Cell, PageMiss, Tx};
use crate::station_process::{Action, AttemptOutcome, Program};

const FIRST: Cell = Cell::new(0, 0);
const SECOND: Cell = Cell::new(1, 0);

/// The two programs of this model.
#[derive(Debug, Clone, Hash)]
enum Role {
    /// A writer, with the number of commits remaining.
    Writer(u64),
    /// A reader, with the number of transactions remaining.
    Reader(u64),
}

impl Program for Role {
    type TxOutput = ();

    fn next_action(&self) -> Action {
        match self {
            Self::Writer(0) | Self::Reader(0) => Action::Nothing,
            _ => Action::Transaction,
        }
    }

    fn evicts_pages(&self) -> bool {
        matches!(self, Self::Reader(_))
    }

    fn body(&self, tx: &mut Tx<'_>) -> Result<(), PageMiss> {
        match self {
            Self::Writer(left) => {
                tx.write_blind(FIRST, *left)?;
                tx.write_blind(SECOND, *left)
            }
            Self::Reader(_) => {
                tx.read(FIRST)?;
                tx.read(SECOND).map(drop)
            }
        }
    }

    fn on_attempt_end(&mut self, outcome: AttemptOutcome, _: Option<()>) {
        let (Self::Writer(left) | Self::Reader(left)) = self;
        if !matches!(outcome, AttemptOutcome::Retry | AttemptOutcome::Lost) {
            *left -= 1;
        }
    }

    fn successor(&self) -> Self {
        self.clone()
    }
}

/// Creates a model in which both stations have joined and their steps interleave freely.
fn setup(durability: Durability, commits: u64, reads: u64, fault: Option<Fault>) -> Setup<Role> {
    let programs = vec![Role::Writer(commits), Role::Reader(reads)];
    let mut setup = Setup::new(durability, programs, fault);
    // The version store always retains the latest commit, regardless of its size.
    setup.leader.version_store_bytes_max = 1;
    setup
}

/// Makes the leader immediately collapse every backlog of deltas into whole cache lines, and limits
/// a batch to one item.
fn collapsing(mut setup: Setup<Role>) -> Setup<Role> {
    setup.leader.backlog_bytes_max = 0;
    setup.leader.batch_bytes = 1;
    setup
}

/// The scenarios that a model must reach if its leader replaces queued deltas with cache lines.
const COLLAPSE: &[Scenario] = &[CacheLineRefresh, MultiBatchGroup, SnapshotTooOld];

/// Checks a model in which new commits arrive between the batches of a group. The group must still
/// complete.
fn check_with_backpressure(name: &str, mut setup: Setup<Role>) {
    setup.backpressure = true;
    check(name, setup, &[COLLAPSE, &[RefreshAtOldCommit]].concat());
}

/// Makes the programs advance as soon as they can, which shrinks the state space.
fn eager(mut setup: Setup<Role>) -> Setup<Role> {
    setup.eager = true;
    setup
}

#[test]
#[ignore = "slow"]
fn slow_snapshot_holds_across_refetch_and_backlog_collapse() {
    let memory = || setup(Memory, 3, 2, None);
    check("snapshot, refetch", memory(), &[SnapshotTooOld]);
    check("snapshot, collapse", collapsing(memory()), COLLAPSE);
    // Repeat the check in durable mode, in which commits wait for the WAL sync.
    let durable = collapsing(setup(Durable, 3, 1, Some(Fault::Stall)));
    check("snapshot, collapse, durable", durable, &[MultiBatchGroup]);
    check_with_backpressure("snapshot, collapse, backpressure", collapsing(memory()));
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn snapshot_holds_across_disconnect() {
    let setup = eager(setup(Memory, 2, 1, Some(Fault::Disconnect)));
    let reached = [CacheLineRefresh, SnapshotTooOld];
    check("snapshot, disconnect", setup, &reached);
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn snapshot_holds_across_disconnect_with_collapsed_backlog() {
    let setup = eager(collapsing(setup(Memory, 2, 2, Some(Fault::Disconnect))));
    check("snapshot, collapse, disconnect", setup, COLLAPSE);
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn snapshot_holds_across_disconnect_with_backpressure() {
    let setup = eager(collapsing(setup(Memory, 3, 1, Some(Fault::Disconnect))));
    check_with_backpressure("snapshot, backpressure, disconnect", setup);
}

#[test]
#[ignore = "takes minutes; run by cargo xtask model"]
fn snapshot_holds_across_power_loss_with_collapsed_backlog() {
    let setup = eager(collapsing(setup(Durable, 2, 1, Some(Fault::LeaderCrash))));
    let reached = [CacheLineRefresh, MultiBatchGroup];
    check("snapshot, collapse, power loss", setup, &reached);
}

#[test]
fn detects_page_newer_than_its_version() {
    let mut setup = setup(Memory, 2, 1, None);
    setup.bug = Some(Bug::ServeNewerPage);
    expect_violation("snapshot, newer page", &setup, invariants::OPACITY);
}
