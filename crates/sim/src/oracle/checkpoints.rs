//! A checkpoint holds the heap as of its cut, byte for byte, and one that was taken on a disk that
//! does what it says can be used.
//!
//! Source: ARCHITECTURE.md, invariant 7, and docs/file-format.md, "Images".

use std::sync::Arc;

use plurix_store::{CheckpointError, RecoveryBase, StoredPages};
use plurix_wire::wal_record::Stamp;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::{CommitPoint, Model, Violation, demand};

const ORACLE: &str = "checkpoints";

/// Judges what a page server starts from: nothing may be passed over unless bits have flipped.
pub(crate) fn check_none_skipped(base: &RecoveryBase, has_bit_rot: bool) -> Result<(), Violation> {
    if let Some(skipped) = base.skipped.first() {
        demand!(
            has_bit_rot,
            "{:?} is passed over: {}",
            skipped.checkpoint,
            skipped.reason
        );
    }
    Ok(())
}

/// Judges the pages of a checkpoint against the log.
pub(crate) fn check_contents(
    model: &Model,
    position: Stamp,
    pages: u64,
    stored: &StoredPages,
) -> Result<(), Violation> {
    let at = CommitPoint::new(position.generation, position.number);
    for page in (0..pages as u32).map(PageNumber) {
        let expected = model.page(page, at);
        let found = match stored.read(page) {
            Ok(found) => found,
            // What decayed is noticed, and never taken for the heap.
            Err(_) => continue,
        };
        let found = found.unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        let differs = expected.iter().zip(found.iter()).position(|(a, b)| a != b);
        demand!(
            differs.is_none(),
            "the checkpoint cut at {at} has another {page} from byte {differs:?} on than the log"
        );
    }
    Ok(())
}

/// Judges why no checkpoint was taken, on a disk that `may_fail` or not.
pub(crate) fn check_failure(error: &CheckpointError, may_fail: bool) -> Result<(), Violation> {
    let is_full = matches!(error, CheckpointError::NoSpace { .. });
    demand!(
        is_full || may_fail,
        "no checkpoint was taken on a sound disk: {error}"
    );
    Ok(())
}
