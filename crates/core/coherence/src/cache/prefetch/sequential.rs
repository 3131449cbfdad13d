//! Predicts faults on consecutive pages, in either direction.

use plurix_prefetch::{Detector, Stream};

use crate::{Access, BLOCK_BYTES, PAGE_BYTES};

const BLOCK_PAGES: u32 = (BLOCK_BYTES / PAGE_BYTES) as u32;
/// Maximum number of pages that one fault requests.
const WINDOW_MAX: u32 = 512;
/// Maximum growth of the window per fault, in pages. It limits how far a sweep overshoots into the
/// data of other nodes.
const GROWTH_MAX: u32 = 32;
/// Number of tracked streams. Each thread of a node may sweep over several arrays.
pub(super) const STREAMS: usize = 64;

/// The sweeps over consecutive pages, for reading and for writing.
#[derive(Debug, Default)]
pub(super) struct Prefetcher([Detector<STREAMS>; 2]);

impl Prefetcher {
    /// Returns the pages to fetch for a fault at `address`. The node already has `gap` pages in
    /// front of that address, so a sweep may have passed them without a fault.
    pub(super) fn on_fault(&mut self, address: u64, access: Access, gap: u32) -> Stream {
        let (detector, first) = (&mut self.0[access as usize], (address / PAGE_BYTES) as i64);
        let request = detector.repeat(first, BLOCK_PAGES).unwrap_or_else(|| {
            let ends = (0..=i64::from(gap)).map(|it| first - it);
            let continued = ends.map(|end| (end, detector.stream(end, 0)));
            let mut continued = continued.filter_map(|(end, it)| Some((end, it?.0)));
            // A single miss is no evidence that the thread has passed a gap.
            let is_near =
                |(end, it): &(i64, Stream)| *end == first || it.stride * i64::from(it.window) > 1;
            let (end, stride, window) = match continued.find(is_near) {
                Some((end, stream)) => {
                    let limit = WINDOW_MAX.min(stream.window + GROWTH_MAX);
                    (end, stream.stride, stream.next_window(limit))
                }
                None if detector.stride(first, 0, 0) == Some(-1) => (first, -1, 2),
                None => (first, 1, 1),
            };
            let request = Stream {
                first,
                stride,
                window,
            };
            detector.record_request(end, 0, request);
            request
        });
        detector.record_miss(first);
        request
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `pages` with an empty cache. Returns the numbers of faults and of fetched pages.
    fn sweep(prefetcher: &mut Prefetcher, pages: impl Iterator<Item = u64>) -> (usize, usize) {
        let (mut cached, mut faults) = (std::collections::BTreeSet::new(), 0);
        for address in pages.map(|it| it * PAGE_BYTES) {
            if !cached.contains(&address) {
                faults += 1;
                let pages = prefetcher.on_fault(address, Access::Read, 0).positions();
                cached.extend(pages.map(|it| it as u64 * PAGE_BYTES));
            }
        }
        (faults, cached.len())
    }

    #[test]
    fn a_sweep_in_either_direction_causes_few_faults() {
        let pages = 6400..12800;
        assert!(sweep(&mut Prefetcher::default(), pages.clone()).0 < 50);
        assert!(sweep(&mut Prefetcher::default(), pages.rev()).0 < 50);
    }

    #[test]
    fn interleaved_sweeps_cause_few_faults() {
        let pages = (0..1000).flat_map(|page| (0..32).map(move |it| it * 6400 + page));
        assert!(sweep(&mut Prefetcher::default(), pages).0 < 32 * 20);
    }

    #[test]
    fn a_repeated_boundary_row_is_fetched_with_one_fault() {
        let mut prefetcher = Prefetcher::default();
        assert_eq!(sweep(&mut prefetcher, 70..77), (3, 7));
        assert_eq!(sweep(&mut prefetcher, 70..77), (1, 7));
    }
}
