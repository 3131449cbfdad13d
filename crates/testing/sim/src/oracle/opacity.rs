//! Opacity: every transaction attempt, even one that aborts, sees the heap as of exactly one
//! commit.
//!
//! Source: Guerraoui and Kapałka, "On the correctness of transactional memory", PPoPP 2008.

use std::ops::Range;

use plurix_memory::HeapMemory;
use plurix_wire::{CACHE_LINE_BYTES, CacheLineNumber, PageNumber};

use super::{Attempt, CommitPoint, Model, Result, fail, require};

const ORACLE: &str = "opacity";
const LINE: u64 = CACHE_LINE_BYTES as u64;

/// Checks the bytes `seen` that an attempt has just read from `range`. Both have the same length.
pub fn check_read(model: &Model, attempt: &Attempt, range: Range<u64>, seen: &[u8]) -> Result<()> {
    if attempt.is_rolled_back {
        return Ok(());
    }
    let mut line = None;
    for (offset, byte) in range.zip(seen) {
        if offset.is_multiple_of(LINE) {
            line = None;
        }
        let (number, within) = (CacheLineNumber(offset / LINE), (offset % LINE) as usize);
        let bytes = line.get_or_insert_with(|| model.cache_line(number, attempt.at));
        let own = attempt.writes.get(&offset).copied();
        let expected = own.unwrap_or(bytes[within]);
        require!(
            *byte == expected,
            "offset {offset:#x} (page {}) is {byte} in an attempt at {}, but the log has \
             {expected}",
            PageNumber::containing(offset),
            attempt.at
        );
    }
    Ok(())
}

/// Checks all pages of a station's memory, which must not contain uncommitted writes.
pub(crate) fn check_memory(model: &Model, memory: &HeapMemory, at: CommitPoint) -> Result<()> {
    for page in memory.present_pages() {
        let expected = model.page(page, at);
        let found = memory.page_bytes(page).expect("present");
        if let Some(byte) = super::first_difference(&found[..], &expected[..]) {
            fail!("page {page} differs from the log's at {at}, first at byte {byte}");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::testing::{assert_violation, at, model};
    use super::*;
    use plurix_wire::PAGE_BYTES;

    #[test]
    fn reads_must_match_snapshot_or_own_writes() {
        let model = model(&[(0, 1), (0, 2)]);
        let attempt = Attempt {
            at: at(0, 1),
            writes: [(4, 9)].into(),
            ..Attempt::default()
        };
        let own = [1, 1, 1, 1, 9, 1, 1, 1];
        assert_eq!(check_read(&model, &attempt, 0..8, &own), Ok(()));
        assert_eq!(check_read(&model, &attempt, 8..16, &[0; 8]), Ok(()));
        assert_violation(check_read(&model, &attempt, 0..8, &[1; 8]), "offset 0x4");
        assert_violation(check_read(&model, &attempt, 0..4, &[2; 4]), "offset 0x0");
    }

    #[test]
    fn detects_page_that_differs_from_snapshot() {
        let model = model(&[(0, 1), (0, 2)]);
        let heap = HeapMemory::emulated(PAGE_BYTES as u64).expect("a small heap");
        let mut bytes = [0; PAGE_BYTES];
        bytes[..8].fill(1);
        heap.install(PageNumber(0), &bytes);
        assert_eq!(check_memory(&model, &heap, at(0, 1)), Ok(()));
        assert_violation(check_memory(&model, &heap, at(0, 2)), "first at byte 0");
    }
}
