//! Predicts faults at a constant distance, as when a thread walks down a column of a matrix.

use std::collections::VecDeque;

use crate::{Access, PAGE_BYTES};

/// Number of recent faults and of streams that are remembered.
const HISTORY: usize = 8;
/// Maximum difference between two strides that count as equal, in bytes.
const TOLERANCE: u64 = 256;
/// Maximum number of pages that one fault prefetches.
const DEPTH_MAX: i64 = 32;

#[derive(Debug, Clone, Copy)]
struct Stream {
    /// The first address that has not been prefetched.
    next: i64,
    stride: i64,
    depth: i64,
}

/// The recent faults and the streams, for reading and for writing.
#[derive(Debug, Default)]
pub(super) struct Strides([(VecDeque<i64>, VecDeque<Stream>); 2]);

impl Strides {
    /// Returns the addresses to prefetch after a fault at `address`.
    pub(super) fn on_fault(
        &mut self,
        address: u64,
        access: Access,
    ) -> impl Iterator<Item = u64> + use<> {
        let ((faults, streams), address) = (&mut self.0[access as usize], address as i64);
        let continued = streams
            .iter()
            .position(|it| it.next.abs_diff(address) < PAGE_BYTES);
        let (stride, depth) = match continued.and_then(|it| streams.remove(it)) {
            Some(stream) => (stream.stride, (2 * stream.depth).min(DEPTH_MAX)),
            None => find_stride(faults, address).map_or((0, 0), |it| (it, 2)),
        };
        if depth == 0 {
            faults.push_front(address);
            faults.truncate(HISTORY);
        } else {
            let next = address + (depth + 1) * stride;
            streams.push_front(Stream {
                next,
                stride,
                depth,
            });
            streams.truncate(HISTORY);
        }
        (1..=depth).filter_map(move |it| u64::try_from(address + it * stride).ok())
    }
}

/// Returns the stride, of more than a page, with which two earlier `faults` lead to `address`.
fn find_stride(faults: &VecDeque<i64>, address: i64) -> Option<i64> {
    faults.iter().enumerate().find_map(|(age, previous)| {
        let stride = address - previous;
        let mut older = faults.iter().skip(age + 1);
        let is_repeated = older.any(|it| (previous - it).abs_diff(stride) <= TOLERANCE);
        (is_repeated && stride.unsigned_abs() > PAGE_BYTES + TOLERANCE).then_some(stride)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn two_interleaved_columns_cause_few_faults() {
        let (mut strides, mut cached, mut faults) = (Strides::default(), BTreeSet::new(), 0);
        for address in (0..1000).flat_map(|row| [row * 16_000, (1 << 32) - row * 70_008]) {
            if cached.insert(address / PAGE_BYTES) {
                faults += 1;
                cached.extend(
                    strides
                        .on_fault(address, Access::Read)
                        .map(|it| it / PAGE_BYTES),
                );
            }
        }
        assert!(faults < 100, "{faults}");
        assert!(cached.len() <= 2000 + 2 * DEPTH_MAX as usize);
    }
}
