//! Lets the program's threads write without a request, under a lazy lease.
//!
//! A *grant* covers the bytes of one file that are new or already saved. It is a cache of the
//! change set, so it can be evicted at any time, and issuing it needs no sync. A thread notes its
//! writes in the grant's [slot], from which they are recorded periodically, or after a kill.

use std::ops::Range;
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::time::Duration;

use super::Recorder;
use crate::log::grant_table::{Slot, SlotGuard};
use crate::log::record::Event;
use crate::{Error, FileId, GrantTable, Result, Stat, lock, slot};

/// Maximum time to wait for a thread's write. The thread may itself be waiting for the caller.
const LOCK_TIMEOUT: Duration = Duration::from_micros(500);
pub(super) const RANGES_MAX: usize = (slot::WORDS - slot::RANGES) / 2;

fn ranges(grant: Slot<'_>) -> impl Iterator<Item = Range<u64>> {
    (slot::RANGES..slot::WORDS)
        .step_by(2)
        .map(move |it| grant.get(it)..grant.get(it + 1))
}

fn key(grant: Slot<'_>) -> [u64; 2] {
    [grant.get(slot::KEY), grant.get(slot::KEY + 1)]
}

impl Recorder {
    /// Returns the table of grants. A thread that follows its rules may write without a request.
    pub fn grant_table(&self) -> &std::sync::Arc<GrantTable> {
        &self.journal.table
    }

    /// Returns whether a thread has used the grant of file `id` since its changes were recorded.
    pub(super) fn has_unrecorded_changes(&self, id: FileId) -> bool {
        let mut slots = GrantTable::candidates(id).map(|it| self.journal.table.slot(it));
        slots.any(|it| key(it) == id.key() && it.get(slot::USE) != 0)
    }

    /// Ends the grant of a reserved file, and records its writes. Other threads wait for the
    /// returned slot instead of making requests of their own.
    pub(super) fn revoke(&self, id: FileId) -> Result<Option<SlotGuard<'_>>> {
        let mut slots = GrantTable::candidates(id).map(|it| self.journal.table.slot(it));
        let Some(grant) = slots.find(|it| key(*it) == id.key()) else {
            return Ok(None);
        };
        grant
            .word(slot::FLAGS)
            .fetch_and(!slot::IS_ENABLED, Relaxed);
        let guard = grant.lock(LOCK_TIMEOUT).ok_or(Error::Busy)?;
        // A grant without unrecorded writes can be evicted at any time.
        if key(grant) != id.key() {
            return Ok(None);
        }
        self.record_writes(&guard)?;
        Ok(Some(guard))
    }

    /// Grants `writable` ranges of a reserved file with the [`slot::FLAGS`] in `flags`. `previous`
    /// is the result of [`revoke`](Self::revoke).
    pub(super) fn grant(
        &self,
        previous: Option<SlotGuard<'_>>,
        stat: &Stat,
        flags: u64,
        writable: &[Range<u64>],
    ) -> Result<()> {
        let Some(guard) =
            previous.map_or_else(|| self.allocate_slot(stat.id), |it| Ok(Some(it)))?
        else {
            return Ok(());
        };
        let (grant, [inode, device]) = (guard.0, stat.id.key());
        // The size reveals any change to an empty file.
        let modified = match stat.version.size {
            0 => 0,
            _ => stat.version.modified as u64,
        };
        for (word, value) in [
            (slot::KEY, inode),
            (slot::KEY + 1, device),
            (slot::BIRTH, stat.id.to_words()[2]),
            (slot::SIZE, stat.version.size),
            (slot::NEXT_SIZE, stat.version.size),
            (slot::MODIFIED, modified),
            (slot::HEAD_LENGTH, 0),
            (slot::WRITTEN, u64::MAX),
            (slot::WRITTEN + 1, 0),
        ] {
            grant.set(word, value);
        }
        let bounds = writable
            .iter()
            .flat_map(|it| [it.start, it.end])
            .chain(std::iter::repeat(0));
        (slot::RANGES..slot::WORDS)
            .zip(bounds)
            .for_each(|(word, value)| grant.set(word, value));
        grant.set(slot::FLAGS, flags | slot::IS_ENABLED);
        Ok(())
    }

    /// Returns a slot for file `id`, preferably one whose grant is not in use.
    fn allocate_slot(&self, id: FileId) -> Result<Option<SlotGuard<'_>>> {
        let table = &self.journal.table;
        let value = |index: &usize| {
            let grant = table.slot(*index);
            (
                grant.get(slot::USE) != 0,
                grant.get(slot::FLAGS) & slot::IS_ENABLED != 0,
                crate::arch::cycles().wrapping_mul(slot::HASH),
            )
        };
        let index = GrantTable::candidates(id)
            .min_by_key(value)
            .unwrap_or_default();
        let Some(guard) = table.slot(index).lock(Duration::ZERO) else {
            return Ok(None);
        };
        if guard.0.get(slot::USE) != 0 {
            let Some(_reservation) = self.try_reserve(guard.0.file()) else {
                return Ok(None);
            };
            self.settle(&guard)?;
        }
        table.mark_occupied(index);
        Ok(Some(guard))
    }

    /// Moves the writes of a grant to the log, and reports them to the inventory.
    fn record_writes(&self, guard: &SlotGuard<'_>) -> Result<()> {
        let (grant, id) = (guard.0, guard.0.file());
        for event in grant.events() {
            self.record_event(id, event);
        }
        // A copy announces more bytes than it writes.
        let end = grant.get(slot::WRITTEN + 1).min(grant.get(slot::NEXT_SIZE));
        let written = grant.get(slot::WRITTEN)..end;
        let mut state = self.state();
        for range in ranges(grant).map(|it| it.start.max(written.start)..it.end.min(written.end)) {
            if !range.is_empty() {
                state.on_written(id, range, grant.get(slot::FLAGS) & slot::APPENDS != 0);
            }
        }
        let unconfirmed = state.unconfirmed.remove(&id);
        drop(state);
        if let Some(file) = unconfirmed {
            grant
                .word(slot::FLAGS)
                .fetch_and(!slot::IS_ENABLED, Relaxed);
            self.confirm_writes(&file)?;
        }
        grant.set(slot::USE, 0);
        grant.set(slot::WRITTEN, u64::MAX);
        grant.set(slot::WRITTEN + 1, 0);
        Ok(())
    }

    /// Records the writes of a grant together with the version that they have led to. The next
    /// write checks that version.
    fn settle(&self, guard: &SlotGuard<'_>) -> Result<()> {
        let (grant, id) = (guard.0, guard.0.file());
        self.record_writes(guard)?;
        if grant.get(slot::MODIFIED) != 0 {
            return Ok(());
        }
        let state = self.state();
        let location = state
            .changes
            .find(id)
            .and_then(|it| state.changes.location(it));
        drop(state);
        match location
            .and_then(|it| self.root.stat(&it).ok()?)
            .filter(|it| it.id == id)
        {
            Some(stat) => {
                self.verify(&stat);
                if self.state().neighbors.is_contended(id) {
                    grant.set(slot::FLAGS, 0);
                }
                grant.set(slot::MODIFIED, stat.version.modified as u64);
            }
            // Another file could reuse the inode.
            None => grant.set(slot::FLAGS, 0),
        }
        Ok(())
    }

    /// Records the progress of all grants, and settles those that have become idle. Returns whether
    /// any is in use.
    pub(super) fn collect_grants(&self) -> Result<bool> {
        let mut is_any_used = false;
        for grant in self
            .journal
            .table
            .occupied()
            .filter(|it| it.get(slot::LOCK) != 0 || it.get(slot::USE) != 0)
        {
            is_any_used = true;
            let id = grant.file();
            let Some(_reservation) = self.try_reserve(id).filter(|_| grant.file() == id) else {
                continue;
            };
            match grant
                .word(slot::USE)
                .compare_exchange(slot::USED, slot::SEEN, AcqRel, Relaxed)
            {
                Ok(_) if grant.get(slot::FLAGS) & slot::IS_UNTRACKED == 0 => {
                    self.record_event(id, Event::Changing(grant.change()));
                    let unconfirmed = self.state().unconfirmed.get(&id).cloned();
                    unconfirmed.map_or(Ok(()), |it| self.confirm_writes(&it))?;
                }
                Err(slot::SEEN) => grant
                    .lock(Duration::ZERO)
                    .map_or(Ok(()), |it| self.settle(&it))?,
                Ok(_) | Err(_) => {}
            }
        }
        Ok(is_any_used)
    }

    /// Ends all grants of a job that is paused or has ended.
    ///
    /// # Errors
    /// [`Error::Busy`] if a thread is writing.
    pub fn revoke_grants(&self) -> Result<()> {
        let _collecting = lock(&self.collecting);
        for grant in self.journal.table.occupied() {
            let guard = grant.lock(LOCK_TIMEOUT).ok_or(Error::Busy)?;
            if grant.get(slot::USE) != 0 {
                self.settle(&guard)?;
            }
            grant.set(slot::FLAGS, 0);
            grant.set(slot::KEY, 0);
        }
        self.journal.table.clear_occupied();
        self.state().unconfirmed.clear();
        Ok(())
    }
}
