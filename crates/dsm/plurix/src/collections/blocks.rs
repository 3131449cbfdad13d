//! Allocation of collection nodes in whole cache lines. Two nodes never share a cache line, so
//! writes to different nodes never conflict.

use crate::error::{OrCorrupt as _, Result};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

pub(super) const LINE_BYTES: usize = 64;

#[plain]
#[repr(C, align(64))]
struct CacheLine([u8; LINE_BYTES]);

/// Allocates `bytes` bytes with unspecified contents, rounded up to whole cache lines.
pub(super) fn allocate(tx: &mut Transaction<'_>, bytes: usize) -> Result<u64> {
    let lines = tx.alloc_slice_uninit::<CacheLine>(bytes.div_ceil(LINE_BYTES))?;
    Ok(lines.offset())
}

/// Allocates `bytes` zeroed bytes, rounded up to whole cache lines.
pub(super) fn allocate_zeroed(tx: &mut Transaction<'_>, bytes: usize) -> Result<u64> {
    let lines = tx.alloc_slice::<CacheLine>(bytes.div_ceil(LINE_BYTES))?;
    Ok(lines.offset())
}

/// Frees a block of `bytes` bytes. `what` names the collection in corruption errors.
pub(super) fn free(
    tx: &mut Transaction<'_>,
    offset: u64,
    bytes: usize,
    what: &'static str,
) -> Result<()> {
    let lines = bytes.div_ceil(LINE_BYTES) as u64;
    tx.free(Ptr::<[CacheLine]>::slice_at(offset, lines))
        .or_corrupt(what)
}

/// Upper bound on the number of blocks of `bytes` bytes in the heap. A traversal that visits more
/// has found a cycle.
pub(super) fn blocks_max(tx: &Transaction<'_>, bytes: usize) -> u64 {
    tx.pages.len() / bytes as u64 + 1
}
