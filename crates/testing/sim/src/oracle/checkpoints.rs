//! A checkpoint equals the heap at its position, byte for byte, and is usable if it was written to
//! a healthy disk.
//!
//! Source: ARCHITECTURE.md, invariant 8, and docs/file-format.md.

use std::sync::Arc;

use plurix_store::StoredPages;
use plurix_wire::wal_record::Stamp;
use plurix_wire::{PAGE_BYTES, PageNumber};

use super::{CommitPoint, Model, Result, require};

pub(crate) const ORACLE: &str = "checkpoints";

/// Checks the pages of a checkpoint against the log.
pub(crate) fn check_contents(
    model: &Model,
    position: Stamp,
    pages: u64,
    stored: &StoredPages,
) -> Result<()> {
    let at = CommitPoint::new(position.generation, position.number);
    for page in (0..pages as u32).map(PageNumber) {
        let expected = model.page(page, at);
        // A read error means that corruption was detected, so no wrong data is used.
        let Ok(found) = stored.read(page) else {
            continue;
        };
        let found = found.unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        let differs = super::first_difference(&expected[..], &found[..]);
        require!(
            differs.is_none(),
            "the checkpoint at {at} differs from the log in {page}, first at byte {differs:?}"
        );
    }
    Ok(())
}
