//! A stand-in for the leader. It applies random commits to a heap and takes checkpoints
//! concurrently. The tests compare restored heaps with its heap.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use plurix_store::simulated::{Machine, SimulatedDisk};
use plurix_store::{Checkpoint, CheckpointRequest, Disk, Options, Store, StoreError};
use plurix_wire::team_checkpoint_pages::{self, StagedTeamCheckpoint};
use plurix_wire::wal_record::{Body, Record, Stamp};
use plurix_wire::{
    CheckpointStrategy, Durability, Generation, PAGE_BYTES, PageBytes, PageNumber, TeamId,
    WriteSetBuilder,
};

use super::{Error, control, mix, options};

/// The nonzero pages of a heap, by page number.
pub(crate) type Heap = BTreeMap<u32, PageBytes>;

/// Applies `record` to `heap`. `staged` holds the pages of an incomplete team checkpoint.
pub(crate) fn apply(heap: &mut Heap, staged: &mut StagedTeamCheckpoint, record: &Record) {
    match &record.body {
        Body::Commit { writes, .. } => {
            for section in writes.sections() {
                let page = heap.entry(section.page().0).or_insert([0; PAGE_BYTES]);
                section.apply(page);
            }
        }
        Body::TeamCheckpointChunk {
            team,
            chunk,
            writes,
        } => staged.add(*team, *chunk, writes),
        Body::TeamCheckpoint { team, chunks, .. } => {
            let pages = staged.take(*team, *chunks).expect("all pages were staged");
            heap.extend(pages.iter().map(|(page, bytes)| (page.0, bytes)));
        }
        _ => {}
    }
}

/// A recovered store, with its heap and the leader state from the checkpoint.
pub(crate) struct Restored<D: Disk> {
    pub(crate) store: Store<D>,
    pub(crate) heap: Heap,
    pub(crate) state: Vec<u8>,
    pub(crate) last: Stamp,
    pub(crate) generation: Option<Generation>,
    /// Number of records replayed after the checkpoint.
    pub(crate) records: u64,
    pub(crate) skipped: usize,
}

/// Opens a store and reads its entire heap.
pub(crate) fn restore<D: Disk>(disk: D, options: Options) -> Result<Restored<D>, Error> {
    let mut store = Store::create_or_open(disk, options)?;
    let base = store.base().clone();
    let (mut heap, mut staged) = (Heap::new(), StagedTeamCheckpoint::default());
    let stored = store.stored_pages();
    for page in stored.pages() {
        let bytes = stored.read(page)?;
        heap.insert(page.0, *bytes.unwrap());
    }
    let recovered = store.replay(|record| {
        apply(&mut heap, &mut staged, record);
        Ok::<_, Infallible>(())
    })?;
    heap.retain(|_, bytes| *bytes != [0; PAGE_BYTES]);
    Ok(Restored {
        store,
        heap,
        state: base.state,
        last: recovered.last,
        generation: recovered.new_generation,
        records: recovered.records,
        skipped: base.skipped.len(),
    })
}

/// Calls [`restore`] on a simulated machine.
pub(crate) fn reopen(
    machine: &Machine,
    durability: Durability,
    boot: u8,
) -> Result<Restored<SimulatedDisk>, Error> {
    restore(machine.disk(), options(durability, boot))
}

/// A leader that generates random commits.
pub(crate) struct TestLeader<D: Disk> {
    pub(crate) store: Store<D>,
    pub(crate) heap: Heap,
    staged: StagedTeamCheckpoint,
    dirty: BTreeSet<u32>,
    /// Pages as of the checkpoint position that have not been passed to the store yet.
    frozen: Vec<(u32, PageBytes)>,
    /// Pages that the running checkpoint includes. They become dirty again if it fails.
    in_checkpoint: BTreeSet<u32>,
    seed: u64,
    draws: u64,
    /// Number of pages that commits choose from.
    pub(crate) pages: u64,
}

impl TestLeader<SimulatedDisk> {
    /// Opens the store on `machine` during its first boot, and starts a term.
    pub(crate) fn open(machine: &Machine, durability: Durability, seed: u64) -> Self {
        Self::start(reopen(machine, durability, 1).unwrap(), seed).unwrap()
    }

    /// Kills the leader's process, and returns the nonzero pages of its heap.
    pub(crate) fn kill(self, machine: &Machine) -> Heap {
        machine.kill();
        self.nonzero_pages()
    }
}

impl<D: Disk> TestLeader<D> {
    /// Starts a term on a restored store. Returns `None` if the disk fails.
    pub(crate) fn start(restored: Restored<D>, seed: u64) -> Option<Self> {
        let (mut store, heap) = (restored.store, restored.heap);
        super::start_term(&mut store, restored.generation).ok()?;
        // Pages changed by replay are dirty. Treating all pages as dirty is a safe approximation.
        let dirty = match restored.records {
            0 => BTreeSet::new(),
            _ => heap.keys().copied().collect(),
        };
        Some(Self {
            store,
            heap,
            staged: StagedTeamCheckpoint::default(),
            dirty,
            frozen: Vec::new(),
            in_checkpoint: BTreeSet::new(),
            seed,
            draws: 0,
            pages: 24,
        })
    }

    fn draw(&mut self, bound: u64) -> u64 {
        self.draws += 1;
        mix(self.seed, self.draws) % bound
    }

    /// Generates the next commit, which changes a few bytes in one or two pages.
    pub(crate) fn next_commit(&mut self) -> Record {
        let mut builder = WriteSetBuilder::new();
        let first = self.draw(self.pages) as u32;
        let second = first + 1 + self.draw(5) as u32;
        for page in [first, second].into_iter().take(1 + self.draw(2) as usize) {
            let length = 1 + self.draw(200) as usize;
            let offset = self.draw((PAGE_BYTES - length) as u64) as usize;
            let value = self.draw(4) as u8;
            builder.push(PageNumber(page), offset, &vec![value; length]);
        }
        super::commit_of(self.store.last(), builder.finish())
    }

    /// Appends `count` commits, waiting for WAL space as needed.
    pub(crate) fn append_commits(&mut self, count: usize) {
        for _ in 0..count {
            let record = self.next_commit();
            while !self.append(&record) {
                std::thread::yield_now();
            }
        }
    }

    /// Takes `checkpoints` checkpoints, ten commits apart. Returns each with its heap.
    pub(crate) fn take_checkpoints(&mut self, checkpoints: usize) -> Vec<(Checkpoint, Heap)> {
        let taken = (0..checkpoints).map(|_| {
            self.append_commits(10);
            let checkpoint = self.checkpoint(CheckpointStrategy::NonBlocking);
            (checkpoint.unwrap(), self.nonzero_pages())
        });
        taken.collect()
    }

    /// Logs and applies `record`. Returns `false` if the WAL is full.
    pub(crate) fn append(&mut self, record: &Record) -> bool {
        // The first `maintain` call starts creating the next WAL segment, and the second completes
        // it.
        self.store.maintain(Duration::ZERO);
        self.store.maintain(Duration::ZERO);
        self.append_if_it_fits(record)
    }

    /// Like [`append`](Self::append), but does not prepare a new segment.
    pub(crate) fn append_if_it_fits(&mut self, record: &Record) -> bool {
        if record.encoded_bytes() as u64 > self.store.commit_capacity() {
            return false;
        }
        self.store.append(record).unwrap();
        if let Body::Commit { writes, .. } | Body::TeamCheckpointChunk { writes, .. } = &record.body
        {
            self.dirty
                .extend(writes.sections().map(|section| section.page().0));
        }
        apply(&mut self.heap, &mut self.staged, record);
        true
    }

    /// Logs an abandoned team checkpoint, followed by a complete one whose two pages are separated
    /// by a commit.
    pub(crate) fn append_team_checkpoint(&mut self, value: u8) {
        let team = TeamId(5);
        let pages = |piece: u32, value: u8| {
            let mut bytes = [0; PAGE_BYTES];
            bytes[..100].fill(value);
            let writes = team_checkpoint_pages::encode([(PageNumber(30 + piece), &bytes)]);
            Body::TeamCheckpointChunk {
                team,
                chunk: piece,
                writes,
            }
        };
        for body in [pages(0, !value), pages(0, value)] {
            assert!(self.append(&control(self.store.last(), body)));
        }
        let commit = self.next_commit();
        assert!(self.append(&commit));
        assert!(self.append(&control(self.store.last(), pages(1, value))));
        let last = self.store.last();
        let number = last.number.next();
        let state = vec![value; 9].into();
        let body = Body::TeamCheckpoint {
            team,
            chunks: 2,
            state,
        };
        assert!(self.append(&control(Stamp { number, ..last }, body)));
    }

    /// Starts a checkpoint whose leader state is its commit number.
    pub(crate) fn begin_checkpoint(&mut self, strategy: CheckpointStrategy) {
        let stamp = self.store.last();
        self.store.begin_checkpoint(CheckpointRequest {
            stamp,
            state: stamp.number.0.to_le_bytes().to_vec(),
            strategy,
            snooped_percent: None,
        });
        self.in_checkpoint = std::mem::take(&mut self.dirty);
        if strategy.collects_pages() {
            let pages = self.in_checkpoint.iter();
            let frozen = pages.filter_map(|page| Some((*page, *self.heap.get(page)?)));
            self.frozen = frozen.collect();
        }
        self.collect();
    }

    /// Passes a few of the pages captured at the start of the checkpoint to the store, and finishes
    /// the checkpoint after the last one.
    pub(crate) fn collect(&mut self) {
        let capacity = self.store.checkpoint_capacity().min(3);
        let take = capacity.min(self.frozen.len());
        let collected = |(page, bytes)| (PageNumber(page), Arc::new(bytes));
        let pages: Vec<_> = self.frozen.drain(..take).map(collected).collect();
        if !pages.is_empty() {
            self.store.add_to_checkpoint(pages);
        }
        if self.frozen.is_empty() && self.store.checkpoint_capacity() > 0 {
            self.store.finish_checkpoint().unwrap();
        }
    }

    /// Advances the running checkpoint.
    pub(crate) fn poll(&mut self) -> Option<Result<Checkpoint, StoreError>> {
        if self.store.is_checkpointing() && self.store.checkpoint_capacity() > 0 {
            self.collect();
        }
        let _ = self.store.poll_sync();
        let outcome = self.store.poll_checkpoint(true);
        if let Some(Err(_)) = &outcome {
            self.dirty.append(&mut self.in_checkpoint);
            self.frozen.clear();
        }
        outcome
    }

    /// Takes a checkpoint and waits for its result.
    pub(crate) fn checkpoint(
        &mut self,
        strategy: CheckpointStrategy,
    ) -> Result<Checkpoint, StoreError> {
        self.begin_checkpoint(strategy);
        loop {
            self.store.drain();
            if let Some(outcome) = self.poll() {
                return outcome;
            }
            std::thread::yield_now();
        }
    }

    /// Returns the heap without its all-zero pages.
    pub(crate) fn nonzero_pages(&self) -> Heap {
        let mut heap = self.heap.clone();
        heap.retain(|_, bytes| *bytes != [0; PAGE_BYTES]);
        heap
    }
}
