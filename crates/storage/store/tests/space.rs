//! Space management for the WAL and checkpoints on a small, unattended disk.

use std::time::Duration;

use plurix_store::simulated::{Machine, SimulatedDisk};
use plurix_store::{CheckpointEstimate, DiskPressure, LogSpace};
use plurix_wire::CheckpointStrategy::NonBlocking;
use plurix_wire::Durability::Memory;

use crate::common::test_leader::{TestLeader, reopen};

/// About thirty segments.
const DISK_BYTES: u64 = 256 << 10;
/// Upper bound on the pages that the test's commits change.
const NEXT: CheckpointEstimate = CheckpointEstimate {
    pages: 6,
    log_may_stall: true,
};

struct SmallDisk {
    machine: Machine,
    leader: TestLeader<SimulatedDisk>,
    now: Duration,
}

impl SmallDisk {
    fn new() -> Self {
        let machine = Machine::new();
        machine.set_free_bytes(Some(DISK_BYTES));
        let mut leader = TestLeader::open(&machine, Memory, 3);
        leader.pages = 1;
        Self {
            machine,
            leader,
            now: Duration::ZERO,
        }
    }

    /// Commits until the WAL is full. Returns the number of commits.
    fn fill(&mut self, next: CheckpointEstimate) -> usize {
        let mut commits = 0;
        loop {
            // The first call starts creating the next WAL segment, and the second completes it.
            self.leader.store.maintain_for(self.now, Some(next));
            self.leader.store.maintain_for(self.now, Some(next));
            let record = self.leader.next_commit();
            if !self.leader.append_if_it_fits(&record) {
                return commits;
            }
            commits += 1;
        }
    }

    fn is_full(&self) -> bool {
        matches!(self.leader.store.space(), LogSpace::DiskFull(_))
    }
}

#[test]
fn wal_that_stalls_for_checkpoints_never_fills_disk() {
    let mut disk = SmallDisk::new();
    for _ in 0..20 {
        assert!(disk.fill(NEXT) > 0);
        assert!(!disk.is_full());
        for _ in 0..2 {
            assert_eq!(disk.leader.store.pressure(), DiskPressure::Critical);
            disk.leader.checkpoint(NonBlocking).unwrap();
        }
        assert_eq!(disk.leader.store.pressure(), DiskPressure::Low);
        disk.leader.store.drain();
    }
    let heap = disk.leader.kill(&disk.machine);
    assert!(reopen(&disk.machine, Memory, 1).unwrap().heap == heap);
}

#[test]
fn wal_that_may_not_stall_fills_disk() {
    let mut disk = SmallDisk::new();
    disk.fill(CheckpointEstimate {
        log_may_stall: false,
        ..NEXT
    });
    assert!(disk.is_full());
    assert!(disk.leader.checkpoint(NonBlocking).is_err());
}

#[test]
fn stall_ends_on_timeout_or_checkpoint_failure() {
    let mut disk = SmallDisk::new();
    disk.fill(NEXT);
    disk.now += Duration::from_secs(9);
    assert!(disk.fill(NEXT) < 10, "small commits may still fit");
    disk.now += Duration::from_secs(1);
    assert!(disk.fill(NEXT) > 10);
    assert!(!disk.is_full(), "the log stalls again after one segment");

    disk.machine.fail_writes(true);
    assert!(disk.leader.checkpoint(NonBlocking).is_err());
    disk.machine.fail_writes(false);
    disk.now += Duration::from_secs(1);
    disk.fill(NEXT);
    assert!(disk.is_full());
    assert_eq!(disk.leader.store.pressure(), DiskPressure::High);
}
