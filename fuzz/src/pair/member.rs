//! A simulated station whose program reads and writes eight bytes at a time.

use std::borrow::{Borrow, BorrowMut};

use plurix_memory::{AccessError, HeapMemory};
use plurix_protocol::leader::Leader;
use plurix_protocol::station::{Miss, Outcome, Settings, Station};
use plurix_wire::message::ToLeader;
use plurix_wire::{CommitId, CommitNumber, Generation, PAGE_BYTES, PageNumber, WriteSet};

use super::PAGES;
use super::wal::Log;
use crate::input::Input;

const CELL_BYTES: usize = 8;
/// Maximum number of accesses per transaction.
const ACCESSES_MAX: u8 = 4;

impl Borrow<Station> for Member {
    fn borrow(&self) -> &Station {
        &self.station
    }
}

impl BorrowMut<Station> for Member {
    fn borrow_mut(&mut self) -> &mut Station {
        &mut self.station
    }
}

/// The state of the program's current transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    Idle,
    Running,
    Missing(PageNumber),
    Committing,
}

pub(super) struct Member {
    pub(super) station: Station,
    pub(super) progress: Progress,
    memory: HeapMemory,
    /// The snapshot of the current transaction.
    snapshot: (Generation, CommitNumber),
    accesses: u8,
    /// The generation of the current or most recent session.
    generation: Generation,
    /// The write set that is being committed.
    writes: WriteSet,
    commit_id: Option<CommitId>,
    /// The heap generation against whose history the pending commit's outcome is checked.
    commit_generation: Generation,
    /// Offsets that the current transaction has written, whose reads cannot be checked against the
    /// WAL.
    written: Vec<u64>,
}

impl Member {
    pub(super) fn new(input: &mut Input<'_>) -> Self {
        let settings = Settings {
            queue_bytes_max: [8 << 20, 0, 300][input.below(3)],
            read_ahead: [1, 4][input.below(2)],
            ..Settings::default()
        };
        let memory = HeapMemory::emulated(u64::from(PAGES) * PAGE_BYTES as u64);
        Self {
            station: Station::new(settings),
            progress: Progress::Idle,
            memory: memory.expect("a small heap can be allocated"),
            snapshot: Default::default(),
            accesses: 0,
            generation: Generation(0),
            writes: WriteSet::default(),
            commit_id: None,
            commit_generation: Generation(0),
            written: Vec::new(),
        }
    }
    /// Advances the program. Without `input`, it only finishes the current transaction and applies
    /// pending updates.
    pub(super) fn act(&mut self, input: Option<&mut Input<'_>>, log: &mut Log) {
        match (self.progress, input) {
            (Progress::Idle, Some(input)) => {
                self.between_transactions(input);
                self.begin();
            }
            (Progress::Idle, None) => {
                self.begin();
                self.abort();
            }
            (Progress::Running, Some(input)) => self.run(input, log),
            (Progress::Running, None) => self.abort(),
            (Progress::Missing(page), _) => match self.station.miss(page, &self.memory) {
                Miss::Pending => {}
                Miss::Installed => self.progress = Progress::Running,
                Miss::SnapshotTooOld | Miss::SessionLost => self.abort(),
            },
            (Progress::Committing, _) if self.station.has_commit_result() => self.settle(log),
            (Progress::Committing, _) => {}
        }
    }

    fn between_transactions(&mut self, input: &mut Input<'_>) {
        match input.below(8) {
            0 => {
                let chosen = input.byte();
                let present: Vec<PageNumber> = self.memory.present_pages().collect();
                let victims = present.into_iter().filter(|page| chosen >> page.0 & 1 == 1);
                self.station.evict(victims, &mut self.memory);
            }
            1 => {
                let first = input.below(PAGES as usize) as u32;
                self.station.prefetch(PageNumber(first), PAGES - first);
            }
            2 => self.station.request_latest(),
            _ => {}
        }
    }

    fn begin(&mut self) {
        let (generation, before) = self.snapshot;
        if let Some(number) = self.station.begin(&mut self.memory) {
            self.update_generation();
            self.snapshot = (self.generation, number);
            let has_regressed = generation == self.generation && number < before;
            assert!(!has_regressed, "the snapshot moved backward");
            self.progress = Progress::Running;
            self.accesses = 0;
            self.written.clear();
        }
    }

    fn abort(&mut self) {
        if self.progress != Progress::Idle {
            self.station.abort(&mut self.memory);
            self.progress = Progress::Idle;
        }
    }

    /// Performs one access, or commits the transaction.
    fn run(&mut self, input: &mut Input<'_>, log: &Log) {
        if self.accesses == ACCESSES_MAX || input.rarely(4) {
            return self.commit();
        }
        self.accesses += 1;
        let (page, cell) = (input.below(PAGES as usize) as u64, input.below(20) as u64);
        let offset = page * PAGE_BYTES as u64 + cell * CELL_BYTES as u64;
        let value = [input.byte(); CELL_BYTES];
        let (memory, kind) = (&mut self.memory, input.below(3));
        let seen = match kind {
            0 => memory.read::<[u8; CELL_BYTES]>(offset).copied(),
            1 => memory
                .open::<[u8; CELL_BYTES]>(offset)
                .map(|cell| std::mem::replace(cell, value)),
            _ => memory.overwrite(offset, &value).map(|()| value),
        };
        match seen {
            Err(AccessError::Missing { page }) => self.progress = Progress::Missing(page),
            Err(other) => panic!("an access within the heap failed: {other}"),
            Ok(seen) => {
                let (generation, number) = self.snapshot;
                if kind < 2 && !self.written.contains(&offset) {
                    let expected = log.bytes(generation, number, offset, CELL_BYTES);
                    assert_eq!(seen[..], expected, "a read does not match the snapshot");
                }
                if kind > 0 {
                    self.written.push(offset);
                }
            }
        }
    }

    fn commit(&mut self) {
        let writes = self.memory.write_set();
        if writes.is_empty() {
            return self.abort();
        }
        let reads = self.memory.read_set();
        self.writes = writes.clone();
        self.commit_id = None;
        self.station.commit(reads, writes);
        self.progress = Progress::Committing;
    }

    /// Observes a message that the station has sent.
    pub(super) fn on_sent(&mut self, message: &ToLeader) {
        if let Some((id, _)) = message.commit() {
            let first_id = *self.commit_id.get_or_insert(id);
            assert_eq!(id, first_id, "a resent commit has a different id");
        }
    }

    /// Records the heap generation that the station currently reports. It also becomes the
    /// generation of the pending commit, if the station's current incarnation sent that commit.
    pub(super) fn update_generation(&mut self) {
        self.generation = self.station.generation().unwrap_or(self.generation);
        let commit_id = self.commit_id.map(|commit_id| commit_id.incarnation);
        if commit_id.is_some() && commit_id == self.station.incarnation() {
            self.commit_generation = self.generation;
        }
    }

    /// Finishes the commit, and checks its outcome against the WAL.
    fn settle(&mut self, log: &Log) {
        self.update_generation();
        let outcome = self.station.finish_commit(&mut self.memory);
        assert!(self.memory.is_idle(), "the transaction left state behind");
        self.progress = Progress::Idle;
        let commits = log.commits(self.commit_generation);
        match (outcome, self.commit_id) {
            (Outcome::Committed(number), commit_id) => {
                let (id, writes) = &commits[number.0 as usize - 1];
                assert_eq!((Some(*id), writes), (commit_id, &self.writes));
            }
            (Outcome::Rejected(_) | Outcome::SessionLost, Some(commit_id)) => {
                let found = commits.iter().any(|(id, _)| *id == commit_id);
                assert!(!found, "{commit_id} failed but is in the WAL");
            }
            (Outcome::Rejected(_), None) => panic!("rejection without a request"),
            (Outcome::SessionLost | Outcome::Unknown, _) => {}
        }
    }

    /// Checks that every cached page equals the leader's.
    pub(super) fn compare(&mut self, leader: &Leader) {
        for page in self.memory.present_pages().collect::<Vec<_>>() {
            let expected = leader.page(page);
            let expected = expected.as_deref().unwrap_or(&[0; PAGE_BYTES]);
            let found = self.memory.page_bytes(page).expect("a present page");
            assert!(*found == *expected, "page {page} differs from the leader's");
        }
    }
}
