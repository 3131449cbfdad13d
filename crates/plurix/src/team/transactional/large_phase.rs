//! A phase that changes more than one commit can hold.
//!
//! ```text
//!   the phase has run ── its changes, in parts, into the journal ──► one commit: it has happened, if all that it has
//!                                                                       │        read is as it was
//!   the next one ◄── all parts written ◄── part by part, each by a commit ◄┘
//! ```
//!
//! Whoever takes over a worker whose station dies on the way writes the parts that are left. Others who read the same
//! bytes in the same phase may see some of them: only a phase that one commit can hold is seen as a whole.

use plurix_wire::message::COMMIT_BYTES_MAX;
use plurix_wire::{PageBytes, Sections, WriteSet};

use super::local::LocalWorkers;
use super::progress::{EntryKey, JournalKind};
use crate::error::Result;
use crate::ptr::Ptr;
use crate::station::Station;
use crate::team::TeamError;

/// A part has about so many bytes.
const CHUNK_BYTES: usize = 8 << 20;

/// Whether changes had better not be one commit.
pub(super) fn is_large(changes: &WriteSet) -> bool {
    // Half of what it can hold leaves room for all that it says beside.
    changes.as_bytes().len() > COMMIT_BYTES_MAX / 2
}

/// The changes of whole pages, in parts.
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

/// Writes what is left of the changes of a phase that has happened, if there is one, and ends it by that.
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
                    // The bytes beside them are read, so that those of others stay.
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
