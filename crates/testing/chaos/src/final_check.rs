//! Final verification of the heap by a newly joined station.

use anyhow::{Result, ensure};
use plurix::{HeapReport, Ptr, Station};
use plurix_wire::PAGE_BYTES;

use crate::checker::Checker;
use crate::tables::{SLOTS, Tables};
use crate::workload::{expected_result, is_intact};

/// Compares every modified page with the result of replaying the WAL. Returns the page count.
pub(crate) fn compare_with_wal(station: &mut Station, checker: &Checker) -> Result<u64> {
    let mut compared = 0;
    for (page, expected) in checker.pages() {
        // Offset 0 is the null pointer, so the first byte of the heap is skipped.
        let start = page.offset().max(1);
        let skipped = (start - page.offset()) as usize;
        let bytes = Ptr::<[u8]>::slice_at(start, (PAGE_BYTES - skipped) as u64);
        let mismatch = station.transaction(|tx| {
            let found = tx.get(bytes)?.iter().zip(&expected[skipped..]);
            Ok(found.enumerate().find_map(|(at, (found, expected))| {
                (found != expected).then_some((at + skipped, *found, *expected))
            }))
        })?;
        ensure!(
            mismatch.is_none(),
            "convergence: page {page} on a new station differs from the WAL; (byte, found, \
             expected): {mismatch:?}"
        );
        compared += 1;
    }
    Ok(compared)
}

/// Verifies and frees all task results and blocks, then checks that heap usage equals `before`.
pub(crate) fn free_and_check_leaks(
    station: &mut Station,
    tables: &Tables,
    checker: &Checker,
    before: &HeapReport,
) -> Result<()> {
    for task in checker.spawned() {
        let (runs, result) = station.transaction(|tx| {
            let runs = *tx.get(tables.runs.get(task as usize).unwrap_or_default())?;
            let result = *tx.get(tables.results.get(task as usize).unwrap_or_default())?;
            Ok((runs, tx.take_result(result)?))
        })?;
        ensure!(
            (runs, result) == (1, Some(expected_result(task))),
            "tasks: task {task} ran {runs} times and returned {result:?}"
        );
    }
    let blocks = station.transaction(|tx| Ok(tx.get(tables.slots)?.to_vec()))?;
    let mut ranges = Vec::new();
    for (slot, block) in (0..SLOTS).zip(blocks).filter(|(_, block)| !block.is_null()) {
        let is_intact = station.transaction(|tx| Ok(is_intact(tx.get(block)?)))?;
        ensure!(is_intact, "allocator: {block:?} in slot {slot} is corrupt");
        ranges.push((block.offset(), block.offset() + block.len() as u64 * 8));
        station.transaction(|tx| tx.free(block))?;
    }
    ranges.sort_unstable();
    let overlap = ranges.windows(2).find(|pair| pair[0].1 > pair[1].0);
    ensure!(overlap.is_none(), "allocator: blocks overlap: {overlap:x?}");
    let (before, after) = (&before.usage, station.check_heap()?.usage);
    ensure!(
        (after.blocks, after.allocated_bytes) == (before.blocks, before.allocated_bytes),
        "allocator: usage is {after:?} after cleanup, but was {before:?} before the workers started"
    );
    Ok(())
}
