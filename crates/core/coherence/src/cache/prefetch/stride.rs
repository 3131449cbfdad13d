//! Predicts faults at a constant distance, as when a thread walks down a column of a matrix.
//!
//! The `Detector` remembers the recent faults (*misses*), and the latest request for each known
//! pattern as a `Stream`: `window` addresses from `first` on, `stride` bytes apart.

use plurix_prefetch::{Detector, Stream};

use super::STREAMS;
use crate::{Access, ByAccess, PAGE_BYTES};

/// Maximum difference between two strides that count as equal, in bytes.
const TOLERANCE: u64 = 256;
/// Maximum number of pages that one fault prefetches.
const DEPTH_MAX: u32 = 32;
/// Number of addresses that a new stream prefetches.
const INITIAL_WINDOW: u32 = 2;
/// A fault continues a stream if it is at most this many bytes from the stream's next address.
const SAME_PAGE: u64 = PAGE_BYTES - 1;
/// Strides of up to about a page are left to the sequential prefetcher.
const LONGEST_IGNORED_STRIDE: u64 = PAGE_BYTES + TOLERANCE;

/// The recent faults and the streams, for reading and for writing.
#[derive(Debug, Default)]
pub(crate) struct Strides(ByAccess<Detector<STREAMS>>);

impl Strides {
    /// Records a fault at `address`, and returns the addresses to prefetch if the faults have a
    /// constant distance (the stride), as in a walk down a column of a matrix.
    ///
    /// Three equally spaced faults start a *stream*. The number of prefetched addresses (its
    /// window) doubles with each fault that continues the stream.
    pub(crate) fn on_fault(
        &mut self,
        address: u64,
        access: Access,
    ) -> impl Iterator<Item = u64> + use<> {
        let detector = &mut self.0[access];
        let address = address as i64;
        let request = if let Some(stream) = predict(detector, address) {
            // This replaces the stream that the fault has continued, or else adds a stream.
            detector.record_request(address, SAME_PAGE, stream);
            stream
        } else {
            // Prefetch nothing, but keep the fault as a candidate for a new stride.
            detector.record_miss(address);
            Stream::default()
        };

        // A descending stream can reach negative addresses, which are dropped.
        request.positions().filter_map(|it| u64::try_from(it).ok())
    }
}

/// Returns the addresses to prefetch if a fault at `address` continues a known stream, or starts a
/// new one together with two recent faults.
fn predict(detector: &Detector<STREAMS>, address: i64) -> Option<Stream> {
    let (stride, window) = match detector.stream(address, SAME_PAGE) {
        Some((known, _was_continued)) => (known.stride, known.next_window(DEPTH_MAX)),
        None => {
            let new_stride = detector.stride(address, TOLERANCE, LONGEST_IGNORED_STRIDE)?;
            (new_stride, INITIAL_WINDOW)
        }
    };
    Some(Stream {
        first: address + stride,
        stride,
        window,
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
