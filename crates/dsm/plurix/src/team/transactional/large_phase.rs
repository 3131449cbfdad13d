//! Phases whose writes exceed the commit size limit.
//!
//! ```text
//!   run the phase ──► journal its writes in chunks ──► one commit validates the read set
//!                                                         │
//!   next phase ◄── apply each chunk in its own commit ◄───┘
//! ```
//!
//! If the worker's station fails while the chunks are being applied, its replacement applies the
//! rest. A large phase is not isolated: workers that read the same bytes in the same phase may see
//! only some of its writes.

use plurix_wire::message::COMMIT_BYTES_MAX;
use plurix_wire::{PageBytes, Sections, WriteSet};

use super::local::LocalWorkers;
use super::progress::{EntryKey, JournalKind};
use crate::error::Result;
use crate::ptr::Ptr;
use crate::station::Station;
use crate::team::TeamError;

/// Approximate size of a journal chunk, in bytes.
const CHUNK_BYTES: usize = 8 << 20;

pub(super) fn is_large(changes: &WriteSet) -> bool {
    // Half of the limit leaves space for the rest of the commit request.
    changes.as_bytes().len() > COMMIT_BYTES_MAX / 2
}

/// Splits `changes` into chunks at page boundaries.
pub(super) fn chunks(changes: &WriteSet) -> impl Iterator<Item = &[u8]> {
    let mut rest = &changes.as_bytes()[..];
    std::iter::from_fn(move || {
        let mut end = 0;
        for section in Sections::new_unchecked(rest) {
            end += section.encoded().len();
            if end >= CHUNK_BYTES {
                break;
            }
        }
        let (chunk, tail) = rest.split_at(end);
        rest = tail;
        (!chunk.is_empty()).then_some(chunk)
    })
}

/// Applies the remaining chunks of the worker's committed large phase, if there is one, and then
/// marks the phase as complete.
pub(super) fn apply_journal(
    station: &mut Station,
    local: &LocalWorkers,
    worker: usize,
) -> Result<()> {
    let slot_ptr = local.table.slot(worker)?;
    let mut has_more = true;
    while has_more {
        has_more = station.transaction(|tx| {
            let mut slot = *tx.get(slot_ptr)?;
            if slot.incarnation != local.incarnation.0 {
                return Err(TeamError::Fenced.into());
            }
            let Some(phase) = slot.large_phase.checked_sub(1) else {
                return Ok(false);
            };
            let entry = EntryKey {
                kind: JournalKind::Changes,
                worker,
                phase,
                index: slot.chunks_applied,
            };
            let chunk = local.table.find(tx, entry)?.map(<[u8]>::to_vec);
            match &chunk {
                Some(chunk) => {
                    // Read-modify-write each page, which preserves other workers' writes to it.
                    for section in Sections::new_unchecked(chunk) {
                        let page = Ptr::<PageBytes>::at(section.page().offset());
                        section.apply(tx.get_mut(page)?);
                    }
                    slot.chunks_applied += 1;
                }
                None => (slot.phases, slot.large_phase, slot.chunks_applied) = (phase + 1, 0, 0),
            }
            *tx.get_mut(slot_ptr)? = slot;
            Ok(chunk.is_some())
        })?;
    }
    Ok(())
}
