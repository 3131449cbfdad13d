//! Model 2: a miss is served as of the snapshot of the transaction that has it.
//!
//! A writer changes two pages in each commit, to the same value. A reader reads one page and then
//! the other, and has neither when it begins: between its two misses the writer goes on, deltas and
//! pages cross on the way, and the history keeps a single commit, so that the reader's snapshot may
//! be gone. Whatever it reads must be of its one snapshot, in attempts too that are given up.

use plurix_wire::Durability;

use crate::check::{Scenario, check, expect_violation};
use crate::cluster::{Bug, FaultBudget, Setup};
use crate::invariants;
use crate::memory::{Cell, PageMiss, Tx};
use crate::station_process::{Action, AttemptOutcome, Program};

const FIRST: Cell = Cell::new(0, 0);
const SECOND: Cell = Cell::new(1, 0);

/// Either of the two programs.
#[derive(Debug, Clone, Hash)]
enum Role {
    /// Has so many commits to make.
    Writer(u64),
    /// Has so many looks to take.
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

/// Both are members, and no program hurries.
fn setup(durability: Durability, commits: u64, reads: u64, faults: FaultBudget) -> Setup<Role> {
    let programs = vec![Role::Writer(commits), Role::Reader(reads)];
    let mut setup = Setup {
        joined: true,
        faults,
        ..Setup::new(durability, programs)
    };
    // The newest commit is kept whatever its size.
    setup.leader.version_store_bytes_max = 1;
    setup
}

/// Every delta collapses at once, and a batch holds one item.
fn collapsing(mut setup: Setup<Role>) -> Setup<Role> {
    setup.leader.backlog_bytes_max = 0;
    setup.leader.batch_bytes = 1;
    setup
}

#[test]
fn snapshot_holds_across_refetch_and_backlog_collapse() {
    let memory = || setup(Durability::Memory, 3, 2, FaultBudget::NONE);
    // Commits wait for the disk.
    let durable = collapsing(setup(Durability::Durable, 3, 1, FaultBudget::STALL));
    // Commits happen between the batches of a group, which ends all the same.
    let backpressure = Setup {
        backpressure: true,
        ..collapsing(memory())
    };
    use Scenario::{CacheLineRefresh, MultiBatchGroup, RefreshAtOldCommit, SnapshotTooOld};
    for (name, setup, reached) in [
        ("refetch", memory(), &[SnapshotTooOld][..]),
        (
            "collapse",
            collapsing(memory()),
            &[CacheLineRefresh, MultiBatchGroup, SnapshotTooOld],
        ),
        ("collapse, durable", durable, &[MultiBatchGroup]),
        (
            "collapse, narrow link",
            backpressure,
            &[
                CacheLineRefresh,
                MultiBatchGroup,
                RefreshAtOldCommit,
                SnapshotTooOld,
            ],
        ),
    ] {
        check(&format!("snapshot, {name}"), setup, reached);
    }
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn snapshot_holds_across_disconnect() {
    let setup = Setup {
        eager: true,
        ..setup(Durability::Memory, 2, 1, FaultBudget::DISCONNECT)
    };
    check(
        "snapshot, loss",
        setup,
        &[Scenario::CacheLineRefresh, Scenario::SnapshotTooOld],
    );
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn snapshot_holds_across_disconnect_with_collapsed_backlog() {
    let setup = Setup {
        eager: true,
        ..collapsing(setup(Durability::Memory, 2, 2, FaultBudget::DISCONNECT))
    };
    let reached = [
        Scenario::CacheLineRefresh,
        Scenario::MultiBatchGroup,
        Scenario::SnapshotTooOld,
    ];
    check("snapshot, collapse, loss", setup, &reached);
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn snapshot_holds_across_disconnect_with_backpressure() {
    let setup = Setup {
        eager: true,
        backpressure: true,
        ..collapsing(setup(Durability::Memory, 3, 1, FaultBudget::DISCONNECT))
    };
    let reached = [
        Scenario::CacheLineRefresh,
        Scenario::MultiBatchGroup,
        Scenario::RefreshAtOldCommit,
        Scenario::SnapshotTooOld,
    ];
    check("snapshot, collapse, narrow link, loss", setup, &reached);
}

#[test]
#[ignore = "minutes; cargo xtask model runs it"]
fn snapshot_holds_across_power_loss_with_collapsed_backlog() {
    let setup = Setup {
        eager: true,
        ..collapsing(setup(Durability::Durable, 2, 1, FaultBudget::RESTART))
    };
    let reached = [Scenario::CacheLineRefresh, Scenario::MultiBatchGroup];
    check("snapshot, collapse, power cut", setup, &reached);
}

#[test]
fn detects_page_newer_than_its_version() {
    let setup = Setup {
        bug: Some(Bug::ServeNewerPage),
        ..setup(Durability::Memory, 2, 1, FaultBudget::NONE)
    };
    expect_violation("snapshot, newer page", &setup, invariants::OPACITY);
}
