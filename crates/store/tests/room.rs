//! Log and checkpoints on a small disk that nobody looks after.

use std::time::Duration;

use plurix_store::simulated::{Machine, SimulatedDisk};
use plurix_store::{Outlook, Pressure, Space};
use plurix_wire::CheckpointStrategy::NonBlocking;
use plurix_wire::Durability::Memory;

use crate::common::player::{Player, reopened};

/// Some thirty segments.
const DISK_BYTES: u64 = 256 << 10;
/// Commits change so many pages at most.
const NEXT: Outlook = Outlook {
    pages: 6,
    log_may_wait: true,
};

struct SmallDisk {
    machine: Machine,
    player: Player<SimulatedDisk>,
    now: Duration,
}

impl SmallDisk {
    fn new() -> Self {
        let machine = Machine::new();
        machine.set_free_bytes(Some(DISK_BYTES));
        let mut player = Player::lead(reopened(&machine, Memory, 1).unwrap(), 3).unwrap();
        player.pages = 1;
        let now = Duration::ZERO;
        Self {
            machine,
            player,
            now,
        }
    }

    /// Commits until the log has no room; returns how often.
    fn fill(&mut self, next: Outlook) -> usize {
        let mut commits = 0;
        loop {
            // Once to ask for the next segment, and once to take it.
            self.player.store.maintain_for(self.now, Some(next));
            self.player.store.maintain_for(self.now, Some(next));
            let record = self.player.commit();
            if !self.player.append_if_it_fits(&record) {
                return commits;
            }
            commits += 1;
        }
    }

    fn is_full(&self) -> bool {
        matches!(self.player.store.space(), Space::Short(_))
    }
}

#[test]
fn a_log_that_waits_for_checkpoints_never_fills_the_disk() {
    let mut disk = SmallDisk::new();
    for _ in 0..20 {
        assert!(disk.fill(NEXT) > 0);
        assert!(!disk.is_full());
        for _ in 0..2 {
            assert_eq!(disk.player.store.pressure(), Pressure::Critical);
            disk.player.checkpoint(NonBlocking).unwrap();
        }
        assert_eq!(disk.player.store.pressure(), Pressure::Low);
        disk.player.store.drain();
    }
    let heap = disk.player.visible();
    drop(disk.player);
    disk.machine.kill();
    assert!(reopened(&disk.machine, Memory, 1).unwrap().heap == heap);
}

#[test]
fn a_log_that_may_not_wait_takes_all_room() {
    let mut disk = SmallDisk::new();
    disk.fill(Outlook {
        log_may_wait: false,
        ..NEXT
    });
    assert!(disk.is_full());
    assert!(disk.player.checkpoint(NonBlocking).is_err());
}

#[test]
fn the_log_waits_neither_for_ever_nor_for_checkpoints_that_fail() {
    let mut disk = SmallDisk::new();
    disk.fill(NEXT);
    disk.now += Duration::from_secs(9);
    assert!(disk.fill(NEXT) < 10, "small commits may still fit");
    disk.now += Duration::from_secs(1);
    assert!(disk.fill(NEXT) > 10);
    assert!(!disk.is_full(), "it takes one segment, and waits again");

    disk.machine.fail_writes(true);
    assert!(disk.player.checkpoint(NonBlocking).is_err());
    disk.machine.fail_writes(false);
    disk.now += Duration::from_secs(1);
    disk.fill(NEXT);
    assert!(disk.is_full());
    assert_eq!(disk.player.store.pressure(), Pressure::High);
}
