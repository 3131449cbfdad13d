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
    /// Returns the addresses of the pages to fetch for a fault at `address`. `is_new_block` is set
    /// if the node has never had a page of that block.
    pub(super) fn on_fault(
        &mut self,
        address: u64,
        access: Access,
        is_new_block: bool,
    ) -> impl Iterator<Item = u64> + use<> {
        let (detector, first) = (&mut self.0[access as usize], (address / PAGE_BYTES) as i64);
        let request = detector.repeat(first, BLOCK_PAGES).unwrap_or_else(|| {
            // A first sweep receives the rest of a block as optional pages, so its latest request
            // may end anywhere in the preceding block.
            let has_gap = is_new_block && address % BLOCK_BYTES < PAGE_BYTES;
            let tolerance = if has_gap { BLOCK_PAGES / 2 } else { 0 };
            let end = first - i64::from(tolerance);
            let (stride, window) = match detector.stream(end, tolerance.into()) {
                Some((stream, _)) => {
                    let limit = WINDOW_MAX.min(stream.window + GROWTH_MAX);
                    (stream.stride, stream.next_window(limit))
                }
                None if detector.stride(first, 0, 0) == Some(-1) => (-1, 2),
                None => (1, 1),
            };
            let request = Stream {
                first,
                stride,
                window,
            };
            detector.record_request(end, tolerance.into(), request);
            request
        });
        detector.record_miss(first);
        let pages = request.positions().flat_map(u64::try_from);
        pages.map(|page| page * PAGE_BYTES)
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
                cached.extend(prefetcher.on_fault(address, Access::Read, false));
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
