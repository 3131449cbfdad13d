//! Applies the steps of a transaction script to a station's memory.

use std::ops::Range;

use plurix_memory::AccessError;

use crate::oracle::{Attempt, Result};
use crate::station_driver::Process;
use crate::workload::{REGISTER_BYTES, Step, fill};

/// Executes one step and passes the bytes that it read to `check`.
pub(super) fn perform(
    process: &mut Process,
    step: &Step,
    value: [u8; 8],
    mut check: impl FnMut(&Attempt, Range<u64>, &[u8]) -> Result<()>,
) -> Result<Result<()>, AccessError> {
    let heap = &mut process.memory;
    let attempt = &mut process.program.attempt;
    let (offset, old, new) = match *step {
        Step::Read(ref range) => {
            let length = (range.end - range.start) as usize;
            let seen = heap.read_slice::<u8>(range.start, length)?;
            let checked = check(attempt, range.clone(), seen);
            attempt.reads.push(range.clone());
            return Ok(checked);
        }
        Step::BlindWrite(ref range) => {
            let bytes = fill(value, (range.end - range.start) as usize);
            heap.overwrite(range.start, &bytes)?;
            attempt.writes.extend(range.clone().zip(bytes));
            return Ok(Ok(()));
        }
        Step::Think(_) | Step::CheckTotal => return Ok(Ok(())),
        Step::AddToTotal(offset) => {
            let slice = heap.read_slice::<u8>(offset, REGISTER_BYTES as usize)?;
            let seen: [u8; 8] = slice.try_into().expect("a register was read");
            process.program.total = process.program.total.wrapping_add(i64::from_le_bytes(seen));
            (offset, seen, None)
        }
        Step::Add(offset, amount) => {
            let cell = heap.open::<[u8; 8]>(offset)?;
            let new = i64::from_le_bytes(*cell).wrapping_add(amount).to_le_bytes();
            (offset, std::mem::replace(cell, new), Some(new))
        }
        Step::Modify(offset) => {
            let cell = heap.open::<[u8; 8]>(offset)?;
            (offset, std::mem::replace(cell, value), Some(value))
        }
        Step::SilentStore(offset) => {
            let cell = heap.open::<[u8; 8]>(offset)?;
            let old = *cell;
            cell.copy_from_slice(&old);
            (offset, old, Some(old))
        }
        Step::WriteAndRestore(offset) => {
            let cell = heap.open::<[u8; 8]>(offset)?;
            let old = std::mem::replace(cell, value);
            *cell = old;
            (offset, old, Some(old))
        }
    };
    let range = offset..offset + REGISTER_BYTES;
    let checked = check(attempt, range.clone(), &old);
    attempt.reads.push(range.clone());
    attempt.writes.extend(range.zip(new.into_iter().flatten()));
    Ok(checked)
}
