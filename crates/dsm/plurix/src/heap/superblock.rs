//! The superblock, which marks the heap as initialized and records its format.

use plurix_wire::PAGE_BYTES;

use super::Allocator;
use super::layout::{Geometry, SUPERBLOCK};
use crate::error::{ErrorKind, Result, corrupt_if};
use crate::plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

const MAGIC: u64 = u64::from_le_bytes(*b"PLURIXHP");
/// Format version. Increment it whenever the meaning of the heap's metadata changes.
const FORMAT: u64 = 1;

const SUPERBLOCK_PTR: Ptr<Superblock> = Ptr::at(SUPERBLOCK);

#[plain]
#[derive(PartialEq, Eq)]
struct Superblock {
    magic: u64,
    format: u64,
    /// Size of the heap, in bytes.
    heap_bytes: u64,
    /// The first allocatable page.
    first_page: u64,
}

/// Checks the heap's format, and initializes the heap if it is new. If two stations initialize it
/// concurrently, one commits, and the other restarts and finds it initialized.
pub(crate) fn open(tx: &mut Transaction<'_>) -> Result<()> {
    let heap_bytes = tx.pages.len();
    let geometry = Geometry::of(heap_bytes);
    let expected = Superblock {
        magic: MAGIC,
        format: FORMAT,
        heap_bytes,
        first_page: geometry.first,
    };
    let superblock = *tx.get(SUPERBLOCK_PTR)?;
    if superblock == expected {
        return Ok(());
    }
    if superblock.magic != 0 {
        // A wrong magic is reported as format 0, which no release has used.
        let has_magic = superblock.magic == MAGIC;
        let found = if has_magic { superblock.format } else { 0 };
        corrupt_if(found == FORMAT, "superblock")?;
        let expected = FORMAT;
        return Err(ErrorKind::HeapFormat { found, expected }.into());
    }
    if geometry.pages() == 0 {
        let bytes = (geometry.first + 1) * PAGE_BYTES as u64;
        return Err(ErrorKind::OutOfMemory { bytes }.into());
    }
    *tx.get_mut(SUPERBLOCK_PTR)? = expected;
    Allocator::new(tx).init_free_lists()
}
