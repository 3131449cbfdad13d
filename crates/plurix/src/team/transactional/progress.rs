//! What the heap holds of a transactional team beside its regions: how far each worker is, and what workers did
//! with each other in the middle of a phase.

use plurix_wire::Incarnation;

use crate::collections::{HeapMap, HeapVec};
use crate::error::{OrCorrupt as _, Result};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// Where all of it is.
#[plain]
pub(super) struct ProgressTable {
    /// By worker.
    pub(super) slots: Ptr<[WorkerSlot]>,
    section_results: Ptr<[Journal]>,
    contributions: Ptr<[Journal]>,
    changes: Ptr<[Journal]>,
    pub(super) flags: HeapMap<u32, u64>,
    pub(super) counters: HeapMap<u32, u64>,
    /// One more than the rank of a station that has given the team up; else zero.
    pub(super) aborted_by: Ptr<u64>,
}

/// How far a worker is, in a line of its own: each phase's transaction writes it.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
pub(super) struct WorkerSlot {
    /// The life of the station that it runs at.
    pub(super) incarnation: u64,
    /// So many phases have happened.
    pub(super) phases: u64,
    /// One more than the phase with whose end it has come to that of the program; else zero. That one, which
    /// changes nothing, runs again if its station is lost before it has left its results.
    pub(super) last: u64,
    /// One more than a phase that has happened, while what it changes is still being written; else zero.
    pub(super) large_phase: u64,
    /// So many parts of that are written.
    pub(super) chunks_applied: u64,
    unused: [u64; 3],
}

/// What a worker had from others in the phase that it is in, in this order; or what it brought them. A phase that
/// runs again finds it here.
#[plain]
#[repr(C, align(64))]
struct Journal {
    /// Of which phase it is.
    phase: u64,
    entries: HeapVec<Ptr<[u8]>>,
    unused: [u64; 6],
}

/// Which of a worker's journals.
#[derive(Debug, Clone, Copy)]
pub(super) enum JournalKind {
    /// The results of steps.
    SectionResults,
    /// What it brought to meetings.
    Contributions,
    /// What a phase changes that is too long for one commit, in parts.
    Changes,
}

/// Which entry of a journal.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryKey {
    pub(super) kind: JournalKind,
    pub(super) worker: usize,
    pub(super) phase: u64,
    pub(super) index: u64,
}

impl ProgressTable {
    /// One for so many workers, who have yet to begin.
    pub(super) fn create(tx: &mut Transaction<'_>, workers: usize) -> Result<Self> {
        Ok(Self {
            slots: tx.alloc_slice(workers)?,
            section_results: tx.alloc_slice(workers)?,
            contributions: tx.alloc_slice(workers)?,
            changes: tx.alloc_slice(workers)?,
            flags: HeapMap::create(tx)?,
            counters: HeapMap::create(tx)?,
            aborted_by: tx.alloc(0)?,
        })
    }

    /// Frees everything that the progress table points to.
    pub(super) fn destroy(self, tx: &mut Transaction<'_>) -> Result<()> {
        // A worker that outlived its station finds that it was replaced.
        self.assign(tx, 0..self.slots.len(), Incarnation(0))?;
        tx.free(self.slots)?;
        for journals in [self.section_results, self.contributions, self.changes] {
            for Journal { entries, .. } in tx.get(journals)?.to_vec() {
                if !entries.is_null() {
                    for entry in entries.to_vec(tx)? {
                        tx.free(entry)?;
                    }
                    entries.destroy(tx)?;
                }
            }
            tx.free(journals)?;
        }
        self.flags.destroy(tx)?;
        self.counters.destroy(tx)?;
        tx.free(self.aborted_by)
    }

    /// Where the seat of a worker is.
    pub(super) fn slot(&self, worker: usize) -> Result<Ptr<WorkerSlot>> {
        self.slots.get(worker).or_corrupt("team")
    }

    /// Has these workers run at the station of this life from now on.
    pub(super) fn assign(
        &self,
        tx: &mut Transaction<'_>,
        workers: impl Iterator<Item = usize>,
        incarnation: Incarnation,
    ) -> Result<()> {
        for worker in workers {
            tx.get_mut(self.slot(worker)?)?.incarnation = incarnation.0;
        }
        Ok(())
    }

    fn journal(&self, entry: EntryKey) -> Result<Ptr<Journal>> {
        let journals = match entry.kind {
            JournalKind::SectionResults => self.section_results,
            JournalKind::Contributions => self.contributions,
            JournalKind::Changes => self.changes,
        };
        journals.get(entry.worker).or_corrupt("team")
    }

    /// An entry, if it was made.
    pub(super) fn find<'t>(
        &self,
        tx: &'t Transaction<'_>,
        entry: EntryKey,
    ) -> Result<Option<&'t [u8]>> {
        let journal = tx.get(self.journal(entry)?)?;
        if journal.phase != entry.phase || journal.entries.is_null() {
            return Ok(None);
        }
        let bytes = journal.entries.get(tx, entry.index)?;
        bytes.map(|bytes| tx.get(*bytes)).transpose()
    }

    /// Makes the next entry of a journal. Those of phases before go: all workers have left them behind. So do all
    /// others when the first one is made again.
    pub(super) fn append(
        &self,
        tx: &mut Transaction<'_>,
        entry: EntryKey,
        bytes: &[u8],
    ) -> Result<()> {
        let ptr = self.journal(entry)?;
        let mut journal = *tx.get(ptr)?;
        if journal.entries.is_null() || journal.phase != entry.phase || entry.index == 0 {
            if journal.entries.is_null() {
                journal.entries = HeapVec::create(tx)?;
            }
            for old in journal.entries.to_vec(tx)? {
                tx.free(old)?;
            }
            journal.entries.clear(tx)?;
            journal.phase = entry.phase;
            *tx.get_mut(ptr)? = journal;
        }
        // A block has a byte at least.
        let bytes = if bytes.is_empty() { &[0] } else { bytes };
        let block = tx.alloc_slice_from(bytes)?;
        journal.entries.push(tx, block)?;
        Ok(())
    }
}
