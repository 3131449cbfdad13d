//! Decides what the place is where a replay stopped, and makes the log end there.
//!
//! | the kernel lost nothing since (same boot, or ended in order) | whole records behind | verdict |
//! |---|---|---|
//! | yes, and nothing was completed at the end | none | the end |
//! | yes, otherwise | | damage |
//! | no | one knows a missing commit to have been on disk | damage |
//! | no | none that does | torn: cut off here |
//!
//! On the same boot every first word was stored after the rest of its record, so that a record is
//! whole or was never completed; a power cut may have lost any word that was not synced.

use plurix_wire::Term;

use crate::disk::{Disk, SegmentFile};
use crate::error::ReplayError;
use crate::replay::{LogReader, Stop, TornTail};
use crate::segment::{self, SEAL_OFFSET, Seal};
use crate::wal::LogEnd;

/// What the end of the log is known to be.
pub(crate) struct TailState {
    pub(crate) torn: Option<TornTail>,
    pub(crate) ended_clean: bool,
}

/// Judges where `reader` stopped; `term` is the last leadership's.
pub(crate) fn classify_tail(
    reader: &mut LogReader<'_>,
    stop: Stop,
    same_boot: bool,
    term: Term,
) -> Result<TailState, ReplayError> {
    let ended_clean = reader.ended_clean(term);
    let nothing_lost = same_boot || ended_clean;
    if stop == Stop::Limit {
        return Ok(TailState {
            torn: None,
            ended_clean: false,
        });
    }
    let synced_beyond = match stop {
        Stop::Damaged {
            index,
            offset,
            ref reason,
        } if nothing_lost => {
            return Err(reader.damaged(index, offset as usize, reason.as_str()));
        }
        _ => reader.scan_past_end()?,
    };
    let (index, offset, reason) = match stop {
        Stop::Damaged {
            index,
            offset,
            reason,
        } => (index, offset, reason),
        Stop::End if synced_beyond.is_none() => {
            return Ok(TailState {
                torn: None,
                ended_clean,
            });
        }
        Stop::End | Stop::Limit => (
            reader.end.index,
            reader.end.offset,
            "nothing is there, but the log goes on behind".into(),
        ),
    };
    if let Some(synced) = synced_beyond.filter(|&synced| synced > reader.end.last.number) {
        let reason = format!("{reason}; commits up to {synced} were on disk");
        return Err(reader.damaged(index, offset as usize, reason));
    }
    if nothing_lost {
        return Err(reader.damaged(index, offset as usize, reason));
    }
    let file = reader.directory.path(&segment::name(index));
    Ok(TailState {
        torn: Some(TornTail {
            file,
            offset,
            reason,
        }),
        ended_clean,
    })
}

/// Clears what stands behind the end, where the last segment has the bytes `segment`, removes later segments
/// up to the `newest` one, and returns the last one, open. If the log `hit_limit`, there are whole records behind.
///
/// The order bears a crash at any moment: once the last segment ends at `offset` and is not sealed, the
/// segments behind it say nothing, and they go from the newest down, so that none is ever missing
/// between two others.
pub(crate) fn truncate<D: Disk>(
    disk: &mut D,
    end: &LogEnd,
    segment: &[u8],
    newest: u64,
    same_boot: bool,
    hit_limit: bool,
) -> Result<D::File, ReplayError> {
    let (directory, name) = (disk.directory(), segment::name(end.index));
    let failed = |operation, error| directory.file_error(operation, &name, error);
    let sealed = segment::seal(segment, end.index) != Seal::Open;
    let opened = disk.open(&name, end.bytes, end.offset, !same_boot);
    let mut file = opened.map_err(|error| failed("open", error))?;
    let mut changed = zero_tail(&mut file, segment, end.offset as usize);
    // An earlier recovery may have unsealed it, and failed to bring that on disk.
    if sealed || (!same_boot && newest > end.index) {
        file.publish(SEAL_OFFSET as u64, 0);
        changed = true;
    }
    // On the same boot only a record that was never completed is cleared, and its remains cannot
    // be taken for a whole one; otherwise they may hold whole records of old.
    if changed && (!same_boot || newest > end.index || hit_limit) {
        file.sync().map_err(|error| failed("sync", error))?;
    }
    for index in (end.index + 1..=newest).rev() {
        directory.remove(&segment::name(index))?;
    }
    Ok(file)
}

/// Clears the blocks behind `from` that are not zero; returns whether there were any.
fn zero_tail(file: &mut impl SegmentFile, segment: &[u8], from: usize) -> bool {
    const BLOCK_BYTES: usize = 4096;
    const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let mut changed = false;
    let mut offset = from;
    while offset < segment.len() {
        let end = (offset + 1)
            .next_multiple_of(BLOCK_BYTES)
            .min(segment.len());
        let length = end - offset;
        if segment[offset..end] != ZEROS[..length] {
            file.write(offset as u64, &ZEROS[..length]);
            changed = true;
        }
        offset = end;
    }
    changed
}
