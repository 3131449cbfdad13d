//! The progress table of a transactional team. It is stored in the heap, and holds each worker's
//! progress and the journals of its synchronization within the current phase.

use plurix_wire::Incarnation;

use crate::collections::{HeapMap, HeapVec};
use crate::error::{OrCorrupt as _, Result};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// The root of a transactional team's state in the heap.
#[plain]
pub(super) struct ProgressTable {
    /// The progress of each worker.
    pub(super) slots: Ptr<[WorkerSlot]>,
    section_results: Ptr<[Journal]>,
    contributions: Ptr<[Journal]>,
    changes: Ptr<[Journal]>,
    pub(super) flags: HeapMap<u32, u64>,
    pub(super) counters: HeapMap<u32, u64>,
    /// The rank of a station that has aborted the team, plus one. Zero if none has.
    pub(super) aborted_by: Ptr<u64>,
}

/// The progress of one worker. It has its own cache line, because every phase's transaction writes
/// it.
#[plain]
#[derive(Default)]
#[repr(C, align(64))]
pub(super) struct WorkerSlot {
    /// The incarnation of the station that runs the worker.
    pub(super) incarnation: u64,
    /// Number of committed phases.
    pub(super) phases: u64,
    /// The worker's final phase plus one, or zero if it has not finished. The final phase is
    /// read-only, and runs again if the station fails before it has stored its results.
    pub(super) last: u64,
    /// The number of a committed phase whose journaled writes are still being applied, plus one.
    /// Zero if there is none.
    pub(super) large_phase: u64,
    /// Number of journal chunks of the large phase that have been applied.
    pub(super) chunks_applied: u64,
    unused: [u64; 3],
}

/// An ordered record of one worker's operations in its current phase. If the phase is retried, it
/// reads the results of those operations from the journal instead of repeating them.
#[plain]
#[repr(C, align(64))]
struct Journal {
    /// The phase to which the entries belong.
    phase: u64,
    entries: HeapVec<Ptr<[u8]>>,
    unused: [u64; 6],
}

#[derive(Debug, Clone, Copy)]
pub(super) enum JournalKind {
    /// The results of atomic sections and counter operations.
    SectionResults,
    /// The worker's contributions to barriers.
    Contributions,
    /// The writes of a phase that is too large for one commit, in chunks.
    Changes,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct EntryKey {
    pub(super) kind: JournalKind,
    pub(super) worker: usize,
    pub(super) phase: u64,
    pub(super) index: u64,
}

impl ProgressTable {
    /// Creates the table for `workers` workers that have not started yet.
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
        // Clear the assignments, so that a worker that is still running fails as fenced.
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

    pub(super) fn slot(&self, worker: usize) -> Result<Ptr<WorkerSlot>> {
        self.slots.get(worker).or_corrupt("team")
    }

    /// Assigns `workers` to the station with this incarnation.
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

    /// Returns the contents of a journal entry, if it exists.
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

    /// Appends an entry to a journal. The journal is cleared first if it belongs to an earlier
    /// phase, which all workers have completed, or if entry 0 is written again.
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
        // Heap blocks cannot be empty.
        let bytes = if bytes.is_empty() { &[0] } else { bytes };
        let block = tx.alloc_slice_from(bytes)?;
        journal.entries.push(tx, block)?;
        Ok(())
    }
}
