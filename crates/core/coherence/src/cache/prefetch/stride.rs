//! Predicts faults at a constant distance, as when a thread walks down a column of a matrix.

use plurix_prefetch::{Detector, Stream};

use super::prefetch::STREAMS;
use crate::{Access, PAGE_BYTES};

/// Maximum difference between two strides that count as equal, in bytes.
const TOLERANCE: u64 = 256;
/// Maximum number of pages that one fault prefetches.
const DEPTH_MAX: u32 = 32;

/// The recent faults and the streams, for reading and for writing.
#[derive(Debug, Default)]
pub(super) struct Strides([Detector<STREAMS>; 2]);

impl Strides {
    /// Returns the addresses to prefetch after a fault at `address`.
    pub(super) fn on_fault(
        &mut self,
        address: u64,
        access: Access,
    ) -> impl Iterator<Item = u64> + use<> {
        let (detector, address) = (&mut self.0[access as usize], address as i64);
        let (stride, window) = match detector.stream(address, PAGE_BYTES - 1) {
            Some((stream, _)) => (stream.stride, stream.next_window(DEPTH_MAX)),
            None => detector
                .stride(address, TOLERANCE, PAGE_BYTES + TOLERANCE)
                .map_or((0, 0), |it| (it, 2)),
        };
        if window == 0 {
            detector.record_miss(address);
        } else {
            let request = Stream {
                first: address + stride,
                stride,
                window,
            };
            detector.record_request(address, PAGE_BYTES - 1, request);
        }
        (1..=i64::from(window)).filter_map(move |it| u64::try_from(address + it * stride).ok())
    }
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
