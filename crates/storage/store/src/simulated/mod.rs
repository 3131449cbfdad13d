//! An in-memory disk for tests and the deterministic simulator. It can crash, fill up, fail and
//! corrupt data on demand.
//!
//! A [`Machine`] outlives its processes, and each [`SimulatedDisk`] is one process's view of it.
//! Every file has cached contents, which processes see, and on-disk contents. [`Machine::kill`]
//! ends the processes without losing data. [`Machine::power_failure`] also loses unsynced data as
//! the caller chooses. All randomness comes from the caller.
//!
//! A [failed sync](Machine::fail_syncs) behaves as on Linux: the affected pages are marked clean.
//! Processes still see their contents and later syncs succeed without writing them, but a power
//! failure loses them unless they have been written again.

mod disk;
mod files;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};

pub use disk::{SimulatedDisk, SimulatedSegment};

use crate::disk::{Directory, UnsyncedRange};
use files::Process;

/// Size of the pieces that a power failure preserves or loses atomically.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Granularity {
    /// Blocks of 4 KiB.
    Block = 4096,
    /// Words of 8 bytes.
    Word = 8,
}

/// The simulated hardware and kernel, whose state outlives processes. Clones share the same
/// machine.
#[derive(Debug, Clone, Default)]
pub struct Machine(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    files: BTreeMap<String, Contents>,
    /// Processes with a smaller id have been killed.
    oldest_alive: u64,
    next_process: u64,
    lock: Option<u64>,
    /// Number of operations left before all processes are killed.
    steps_left: Option<u64>,
    steps: u64,
    free_bytes: Option<u64>,
    fail_syncs: bool,
    fail_writes: bool,
    create_polls: u32,
    job_polls: u32,
    sync_polls: u32,
}

/// Granularity of page cache write-back.
const PAGE_BYTES: usize = 4096;

#[derive(Debug, Default)]
struct Contents {
    cached: Vec<u8>,
    on_disk: Vec<u8>,
    /// Pages that the next sync writes.
    dirty: BTreeSet<usize>,
    /// Pages that a failed sync marked clean without writing them.
    lost: BTreeSet<usize>,
}

impl Contents {
    fn synced(bytes: Vec<u8>) -> Self {
        Self {
            on_disk: bytes.clone(),
            cached: bytes,
            ..Self::default()
        }
    }

    fn store(&mut self, offset: usize, bytes: &[u8]) {
        self.cached[offset..offset + bytes.len()].copy_from_slice(bytes);
        self.mark_dirty(offset..offset + bytes.len());
    }

    /// Marks the pages in `range` dirty, even if their contents did not change.
    fn mark_dirty(&mut self, range: Range<usize>) {
        for page in range.start / PAGE_BYTES..range.end.div_ceil(PAGE_BYTES) {
            if self.dirty.insert(page) {
                self.lost.remove(&page);
            }
        }
    }

    /// Appends `bytes` to the file.
    fn append(&mut self, bytes: &[u8]) {
        let offset = self.cached.len();
        self.cached.resize(offset + bytes.len(), 0);
        self.on_disk.resize(offset + bytes.len(), 0);
        self.store(offset, bytes);
    }

    fn page(&self, page: usize) -> Range<usize> {
        page * PAGE_BYTES..self.cached.len().min((page + 1) * PAGE_BYTES)
    }

    fn sync(&mut self) {
        for page in std::mem::take(&mut self.dirty) {
            let range = self.page(page);
            self.on_disk[range.clone()].copy_from_slice(&self.cached[range]);
        }
    }

    fn fail_to_sync(&mut self) {
        self.lost.append(&mut self.dirty);
    }

    fn snapshot(&self) -> Snapshot {
        let copied = |&page: &usize| (page, self.cached[self.page(page)].to_vec());
        Snapshot(self.dirty.iter().map(copied).collect())
    }

    /// Completes a sync that started when the file matched the snapshot. Later writes do not become
    /// durable, and data that has reached the disk since then is preserved.
    fn sync_snapshot(&mut self, Snapshot(pages): &Snapshot) {
        for (page, bytes) in pages {
            let range = self.page(*page);
            for (offset, &byte) in range.clone().zip(bytes) {
                if self.cached[offset] == byte {
                    self.on_disk[offset] = byte;
                }
            }
            if self.cached[range.clone()] == self.on_disk[range] {
                self.dirty.remove(page);
            }
        }
    }

    /// Like [`sync_snapshot`](Self::sync_snapshot), for a failed sync. Pages written after the
    /// snapshot remain dirty.
    fn fail_to_sync_snapshot(&mut self, Snapshot(pages): &Snapshot) {
        for (page, bytes) in pages {
            if self.cached[self.page(*page)] == **bytes && self.dirty.remove(page) {
                self.lost.insert(*page);
            }
        }
    }
}

/// The dirty pages of a file at the start of a background sync.
#[derive(Debug)]
struct Snapshot(Vec<(usize, Vec<u8>)>);

impl State {
    /// Counts one operation by `process`. Fails if the process has been killed.
    fn operation(&mut self, process: u64) -> io::Result<()> {
        self.check_alive(process)?;
        self.steps += 1;
        self.steps_left = self.steps_left.map(|left| left - 1);
        Ok(())
    }

    /// Returns an error if `process` has been killed. Does not count as an operation.
    fn check_alive(&self, process: u64) -> io::Result<()> {
        match process < self.oldest_alive || self.steps_left == Some(0) {
            true => Err(io::Error::other("the process was killed")),
            false => Ok(()),
        }
    }

    fn list(&self, directory: &str) -> Vec<String> {
        let prefix = match directory {
            "" => String::new(),
            _ => format!("{directory}/"),
        };
        let names = self.files.keys();
        let entries = names.filter_map(|name| name.strip_prefix(&prefix)?.split('/').next());
        let mut entries: Vec<_> = entries.map(str::to_owned).collect();
        entries.dedup();
        entries
    }

    fn replace(&mut self, name: &str, bytes: &[u8]) -> io::Result<()> {
        // The old and the new file both occupy space until the rename.
        self.allocate(bytes.len() as u64)?;
        let contents = Contents::synced(bytes.to_vec());
        let old = self.files.insert(name.into(), contents);
        self.release(old.map_or(0, |old| old.cached.len() as u64));
        Ok(())
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        let bytes = self.file(name)?.cached.len() as u64;
        self.files.remove(name);
        self.release(bytes);
        Ok(())
    }

    fn file(&mut self, name: &str) -> io::Result<&mut Contents> {
        Ok(self.files.get_mut(name).ok_or(io::ErrorKind::NotFound)?)
    }

    fn sync(&mut self, name: &str) -> io::Result<()> {
        let outcome = self.sync_outcome();
        let file = self.file(name)?;
        match outcome {
            Ok(()) => file.sync(),
            Err(_) => file.fail_to_sync(),
        }
        outcome
    }

    /// Returns the result that a sync would have now.
    fn sync_outcome(&self) -> io::Result<()> {
        match self.fail_syncs {
            true => Err(io::Error::other("simulated sync failure")),
            false => Ok(()),
        }
    }

    fn rewrite(&mut self, range: &UnsyncedRange) -> io::Result<()> {
        let file = self.file(&range.name)?;
        file.mark_dirty(0..1);
        file.mark_dirty(range.bytes.start as usize..range.bytes.end as usize);
        Ok(())
    }

    fn allocate(&mut self, bytes: u64) -> io::Result<()> {
        if self.fail_writes {
            return Err(io::Error::other("simulated write failure"));
        }
        match &mut self.free_bytes {
            Some(free) if *free < bytes => return Err(io::ErrorKind::StorageFull.into()),
            Some(free) => *free -= bytes,
            None => {}
        }
        Ok(())
    }

    fn release(&mut self, bytes: u64) {
        if let Some(free) = &mut self.free_bytes {
            *free += bytes;
        }
    }
}

impl Machine {
    /// Creates a machine with an empty data directory.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts a new process and returns its view of the disk.
    #[must_use]
    pub fn disk(&self) -> SimulatedDisk {
        SimulatedDisk::new(self.spawn())
    }

    /// Starts a new process and returns the storage for its [`ShardStore`](crate::ShardStore).
    #[must_use]
    pub fn shard_disk(&self) -> Arc<dyn Directory> {
        Arc::new(self.spawn())
    }

    fn spawn(&self) -> Process {
        let mut state = self.state();
        let id = state.next_process;
        state.next_process += 1;
        let machine = self.clone();
        Process { machine, id }
    }

    /// Kills all processes immediately. No written data is lost.
    pub fn kill(&self) {
        let mut state = self.state();
        state.oldest_alive = state.next_process;
        state.lock = None;
        state.steps_left = None;
    }

    /// Allows `steps` more operations in total (word writes, syncs, file creations, …), after which
    /// all processes act as killed. The caller then drops them and calls [`kill`](Self::kill) or
    /// [`power_failure`](Self::power_failure).
    pub fn kill_after(&self, steps: u64) {
        self.state().steps_left = Some(steps);
    }

    /// Cancels [`kill_after`](Self::kill_after).
    pub fn cancel_kill(&self) {
        self.state().steps_left = None;
    }

    /// Whether the steps granted by [`kill_after`](Self::kill_after) are used up.
    #[must_use]
    pub fn is_killed(&self) -> bool {
        self.state().steps_left == Some(0)
    }

    /// Returns the number of operations that processes have performed.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.state().steps
    }

    /// Simulates a power failure, which kills all processes and loses unsynced data. `keep`
    /// receives the file name and offset of each unsynced piece, and returns whether the piece
    /// reached the disk.
    pub fn power_failure(&self, granularity: Granularity, mut keep: impl FnMut(&str, u64) -> bool) {
        self.kill();
        let granule = granularity as usize;
        for (name, contents) in &mut self.state().files {
            for page in std::mem::take(&mut contents.lost) {
                let range = contents.page(page);
                contents.cached[range.clone()].copy_from_slice(&contents.on_disk[range]);
            }
            for page in std::mem::take(&mut contents.dirty) {
                let Range { start, end } = contents.page(page);
                for offset in (start..end).step_by(granule) {
                    let range = offset..(offset + granule).min(end);
                    let differs = contents.cached[range.clone()] != contents.on_disk[range.clone()];
                    if differs && keep(name, offset as u64) {
                        contents.on_disk[range.clone()].copy_from_slice(&contents.cached[range]);
                    } else if differs {
                        contents.cached[range.clone()].copy_from_slice(&contents.on_disk[range]);
                    }
                }
            }
        }
    }

    /// Sets the free disk space in bytes. `None` means unlimited.
    pub fn set_free_bytes(&self, bytes: Option<u64>) {
        self.state().free_bytes = bytes;
    }

    /// Sets whether syncs fail. Data that a failed sync should have written is lost in a power
    /// failure, even if later syncs succeed.
    pub fn fail_syncs(&self, fail: bool) {
        self.state().fail_syncs = fail;
    }

    /// Sets whether creating, extending or replacing a file fails.
    pub fn fail_writes(&self, fail: bool) {
        self.state().fail_writes = fail;
    }

    /// Sets the number of polls for which a background segment creation stays pending.
    pub fn set_create_polls(&self, polls: u32) {
        self.state().create_polls = polls;
    }

    /// Sets the number of polls for which a background sync stays pending.
    pub fn set_sync_polls(&self, polls: u32) {
        self.state().sync_polls = polls;
    }

    /// Sets the number of polls for which each background job stays pending.
    pub fn set_job_polls(&self, polls: u32) {
        self.state().job_polls = polls;
    }

    /// Returns the names of all files.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.state().files.keys().cloned().collect()
    }

    /// Returns the contents of a file as processes see them, or `None` if it does not exist.
    #[must_use]
    pub fn bytes(&self, name: &str) -> Option<Vec<u8>> {
        Some(self.state().files.get(name)?.cached.clone())
    }

    /// Creates or replaces a file with durable contents `bytes`.
    pub fn put(&self, name: &str, bytes: Vec<u8>) {
        let contents = Contents::synced(bytes);
        self.state().files.insert(name.into(), contents);
    }

    /// Removes a file.
    pub fn remove(&self, name: &str) {
        self.state().files.remove(name);
    }

    /// Flips one bit of a file, counted from its beginning, on disk and in the cache.
    ///
    /// # Panics
    /// If the file has no such bit.
    pub fn flip_bit(&self, name: &str, bit: u64) {
        let mut state = self.state();
        let contents = state.file(name).expect("the file exists");
        let (offset, mask) = ((bit / 8) as usize, 1 << (bit % 8));
        contents.cached[offset] ^= mask;
        contents.on_disk[offset] ^= mask;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic while the machine is locked")
    }
}
