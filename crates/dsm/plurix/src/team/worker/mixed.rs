//! Transactional regions in a mixed team, which also has regions of other models.
//!
//! A phase of such a team cannot be retried, so it cannot be a heap transaction. Its transactional
//! regions are weak pages instead, and its atomic sections are serializable because each holds one
//! team-wide lock (single global lock atomicity; Menon et al., SPAA 2008).
//!
//! A section cannot deadlock on that lock: it gets only a shared reference to its worker, and every
//! operation that waits for another worker needs a mutable one.
//!
//! **Invariant:** no section is running at the end of a phase, and all effects of a section are in
//! the team's pages. A checkpoint therefore contains exactly the sections that precede its barrier,
//! and these regions need no recovery of their own.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Mutex;

use plurix_wire::message::PageRange;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::PageBackend;
use crate::error::Result;
use crate::team::TeamError;
use crate::threading::MutexExt as _;

/// The lock that every atomic section of a mixed team holds. It is always acquired last.
const SECTION_LOCK: u32 = u32::MAX;

/// The previous contents of the transactional pages that the running section has written.
type UndoLog = BTreeMap<PageNumber, Vec<u8>>;

/// The undo log of the atomic section that a worker of a mixed team is running, if any.
pub(crate) type CurrentSection = Mutex<Option<UndoLog>>;

impl PageBackend<'_> {
    /// Fails if the program may not use this lock number.
    pub(super) fn check_lock_number(&self, lock: u32) -> Result<()> {
        if lock == SECTION_LOCK && self.section.is_some() {
            return Err(TeamError::ReservedLock(lock).into());
        }
        Ok(())
    }

    /// Runs `body` as an atomic section. If it fails, its writes to transactional regions are
    /// undone before another section can see them.
    pub(super) fn atomic_section<R>(&self, body: impl FnOnce() -> Result<R>) -> Result<R> {
        let Some(section) = &self.section else {
            return body();
        };
        self.sync.lock(SECTION_LOCK)?;
        *section.lock_unpoisoned() = Some(UndoLog::new());
        let result = body();
        let undo_log = section.lock_unpoisoned().take().filter(|_| result.is_err());
        let undone = undo_log.iter().flatten().try_for_each(|(page, bytes)| {
            let page = self.write::<u8>(page.offset(), PAGE_BYTES);
            page.map(|mut page| page.copy_from_slice(bytes))
        });
        self.sync.unlock(SECTION_LOCK);
        undone.and(result)
    }

    /// Prepares an access to a transactional region that may write the pages `written`. Fails
    /// outside an atomic section.
    pub(super) fn open_transactional(&self, written: Option<PageRange>) -> Result<()> {
        let mut undo_log = self.section.as_ref().map(|log| log.lock_unpoisoned());
        let undo_log = undo_log.as_mut().and_then(|log| log.as_mut());
        let undo_log = undo_log.ok_or(TeamError::OutsideAtomicSection)?;
        for page in written.into_iter().flat_map(PageRange::pages) {
            if let Entry::Vacant(entry) = undo_log.entry(page) {
                entry.insert(self.read(page.offset(), PAGE_BYTES)?.to_vec());
            }
        }
        Ok(())
    }
}
