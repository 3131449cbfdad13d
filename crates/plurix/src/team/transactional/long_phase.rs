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

use super::crew::Crew;
use super::desk::{Entry, Kind};
use crate::error::Result;
use crate::ptr::Ptr;
use crate::station::Station;
use crate::team::TeamError;

/// A part has about so many bytes.
const PART_BYTES: usize = 8 << 20;

/// Whether changes had better not be one commit.
pub(super) fn is_long(changes: &WriteSet) -> bool {
    // Half of what it can hold leaves room for all that it says beside.
    changes.as_bytes().len() > COMMIT_BYTES_MAX / 2
}

/// The changes of whole pages, in parts.
pub(super) fn parts(changes: &WriteSet) -> impl Iterator<Item = &[u8]> {
    let mut rest = &changes.as_bytes()[..];
    std::iter::from_fn(move || {
        let mut end = 0;
        for section in Sections::of(rest) {
            end += section.encoded().len();
            if end >= PART_BYTES {
                break;
            }
        }
        let (part, behind) = rest.split_at(end);
        rest = behind;
        (!part.is_empty()).then_some(part)
    })
}

/// Writes what is left of the changes of a phase that has happened, if there is one, and ends it by that.
pub(super) fn write_changes(station: &mut Station, crew: &Crew, worker: usize) -> Result<()> {
    let place = crew.desk.seat(worker)?;
    let mut goes_on = true;
    while goes_on {
        goes_on = station.transaction(|tx| {
            let mut seat = *tx.get(place)?;
            if seat.life != crew.life.0 {
                return Err(TeamError::Fenced.into());
            }
            let Some(phase) = seat.long.checked_sub(1) else {
                return Ok(false);
            };
            let entry = Entry {
                kind: Kind::Changes,
                worker,
                phase,
                index: seat.written,
            };
            let part = crew.desk.find(tx, entry)?.map(<[u8]>::to_vec);
            match &part {
                Some(part) => {
                    // The bytes beside them are read, so that those of others stay.
                    for section in Sections::of(part) {
                        let page = Ptr::<PageBytes>::at(section.page().offset());
                        section.apply(tx.get_mut(page)?);
                    }
                    seat.written += 1;
                }
                None => (seat.phases, seat.long, seat.written) = (phase + 1, 0, 0),
            }
            *tx.get_mut(place)? = seat;
            Ok(part.is_some())
        })?;
    }
    Ok(())
}
