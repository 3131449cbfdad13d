//! Classifies the position where replay stopped, and truncates the WAL there.
//!
//! | same boot, or clean shutdown | valid records after the position | result |
//! |---|---|---|
//! | yes, and the position holds no completed record | none | end of the log |
//! | yes, in all other cases | | damage |
//! | no | one shows that a missing commit was synced | damage |
//! | no | none shows that | torn tail: truncate |
//!
//! Within one boot, a record's first word is written after the rest, so a record is either intact
//! or was never completed. A power failure may lose any word that was not synced.

use crate::disk::{Disk, SegmentFile};
use crate::error::StoreError;
use crate::replay::{Damage, LogReader, Stop};
use crate::segment::{self, SEAL_OFFSET, Seal};
use crate::wal::LogEnd;

/// Classifies the position at which `reader` stopped, and returns the torn tail if there is one.
/// `nothing_lost` means that no power failure can have lost unsynced records.
pub(crate) fn classify_tail(
    reader: &mut LogReader<'_>,
    stop: Stop,
    nothing_lost: bool,
) -> Result<Option<Damage>, StoreError> {
    let damage = match stop {
        Stop::Limit => return Ok(None),
        Stop::Damaged(damage) if nothing_lost => return Err(reader.error(damage)),
        Stop::Damaged(damage) => Some(damage),
        Stop::End => None,
    };
    let synced_beyond = reader.scan_past_end()?;
    let mut damage = match damage {
        Some(damage) => damage,
        None if synced_beyond.is_none() => return Ok(None),
        None => reader.damage_at_end("a record is missing, but later records exist"),
    };
    if let Some(synced) = synced_beyond.filter(|&synced| synced > reader.end.last.number) {
        damage.reason += &format!("; commits up to {synced} were on disk");
        return Err(reader.error(damage));
    }
    if nothing_lost {
        return Err(reader.error(damage));
    }
    Ok(Some(damage))
}

/// Truncates the WAL at `end` and returns the last segment, open for appending.
///
/// Zeroes the rest of that segment, whose current contents are `segment`, and removes later
/// segments up to `newest`. `hit_limit` means that replay stopped at its record limit, so valid
/// records follow `end`.
///
/// The order of operations is crash-safe. Once the last segment is truncated and unsealed, replay
/// ignores later segments. They are removed latest first, so the sequence never has a gap.
pub(crate) fn truncate<D: Disk>(
    disk: &mut D,
    end: &LogEnd,
    segment: &[u8],
    newest: u64,
    same_boot: bool,
    hit_limit: bool,
) -> Result<D::File, StoreError> {
    let (directory, name) = (disk.directory(), segment::name(end.index));
    let failed = |operation, error| directory.file_error(operation, &name, error);
    let sealed = segment::seal(segment, end.index) != Seal::Open;
    let opened = disk.open(&name, end.bytes, end.offset, !same_boot);
    let mut file = opened.map_err(|error| failed("open", error))?;
    let mut changed = zero_tail(&mut file, segment, end.offset as usize);
    // Clear the seal, which marks the segment as full. After a reboot, do so even if it appears
    // clear, because an earlier recovery may have cleared it and then failed to sync.
    if sealed || (!same_boot && newest > end.index) {
        file.publish(SEAL_OFFSET as u64, 0);
        changed = true;
    }
    // Sync the zeroed tail if it may have held valid records, so that they cannot reappear after a
    // power failure. Otherwise it held only an incomplete record, which replay never accepts.
    if changed && (!same_boot || newest > end.index || hit_limit) {
        file.sync().map_err(|error| failed("sync", error))?;
    }
    for index in (end.index + 1..=newest).rev() {
        directory.remove(&segment::name(index))?;
    }
    Ok(file)
}

/// Zeroes all nonzero blocks from offset `from`. Returns whether any block was changed.
fn zero_tail(file: &mut impl SegmentFile, segment: &[u8], from: usize) -> bool {
    const BLOCK_BYTES: usize = 4096;
    const ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    let mut changed = false;
    let mut offset = from;
    while offset < segment.len() {
        let block_end = (offset + 1).next_multiple_of(BLOCK_BYTES);
        let end = block_end.min(segment.len());
        let length = end - offset;
        if segment[offset..end] != ZEROS[..length] {
            file.write(offset as u64, &ZEROS[..length]);
            changed = true;
        }
        offset = end;
    }
    changed
}
