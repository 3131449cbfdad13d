//! Predicts faults on consecutive pages, in either direction.

use plurix_prefetch::{Detector, Stream};

use super::STREAMS;
use crate::{Access, BLOCK_BYTES, ByAccess, PAGE_BYTES};

const BLOCK_PAGES: u32 = (BLOCK_BYTES / PAGE_BYTES) as u32;
/// Maximum number of pages that one fault requests.
const WINDOW_MAX: u32 = 512;
/// Maximum growth of the window per fault, in pages. It limits how far a sweep overshoots into the
/// data of other nodes.
const GROWTH_MAX: u32 = 32;

/// The sweeps over consecutive pages, for reading and for writing.
#[derive(Debug, Default)]
pub(crate) struct Sequential(ByAccess<Detector<STREAMS>>);

impl Sequential {
    /// Records a fault at `address`, and returns the consecutive page numbers to fetch for it.
    ///
    /// The node already has the `gap` pages directly below that address, so an ascending sweep may
    /// have passed them without a fault.
    pub(crate) fn on_fault(&mut self, address: u64, access: Access, gap: u32) -> Stream {
        let detector = &mut self.0[access];
        let page = (address / PAGE_BYTES) as i64;

        // If an earlier sweep has started at this page, assume that it repeats, and request up to
        // 64 of its pages together.
        let request = match detector.repeat(page, BLOCK_PAGES) {
            Some(repeated) => repeated,
            None => continue_or_start(detector, page, gap),
        };
        detector.record_miss(page);
        request
    }
}

/// Returns the pages to fetch for a miss on page number `page`, and records them in `detector`.
///
/// If the miss continues a known sweep over consecutive pages, the number of fetched pages (the
/// window) grows. The sweep may have ended up to `gap` pages earlier, because those pages are
/// cached and cause no miss. Otherwise, a new sweep starts with a small window.
fn continue_or_start(detector: &mut Detector<STREAMS>, page: i64, gap: u32) -> Stream {
    // The detector's tolerance: page numbers must match exactly.
    const EXACT: u64 = 0;
    let request = |stride, window| Stream {
        first: page,
        stride,
        window,
    };
    for end in (page - i64::from(gap)..=page).rev() {
        let Some((sweep, _)) = detector.stream(end, EXACT) else {
            continue;
        };
        // Only an established ascending sweep may bridge a gap. A single earlier miss is no
        // evidence that the thread has passed the cached pages.
        let is_established_ascent = sweep.stride * i64::from(sweep.window) > 1;
        if end == page || is_established_ascent {
            let window = sweep.next_window(WINDOW_MAX.min(sweep.window + GROWTH_MAX));
            let continued = request(sweep.stride, window);
            detector.record_request(end, EXACT, continued);
            return continued;
        }
    }

    // A sweep descends if the two pages above have recently missed. Its first request then includes
    // the page below. Any other miss fetches only its own page.
    let longest_ignored_stride = 0;
    let is_descending = detector.stride(page, EXACT, longest_ignored_stride) == Some(-1);
    let started = if is_descending {
        request(-1, 2)
    } else {
        request(1, 1)
    };
    detector.record_request(page, EXACT, started);
    started
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `pages` with an empty cache. Returns the numbers of faults and of fetched pages.
    fn sweep(prefetcher: &mut Sequential, pages: impl Iterator<Item = u64>) -> (usize, usize) {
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
        assert!(sweep(&mut Sequential::default(), pages.clone()).0 < 50);
        assert!(sweep(&mut Sequential::default(), pages.rev()).0 < 50);
    }

    #[test]
    fn interleaved_sweeps_cause_few_faults() {
        let pages = (0..1000).flat_map(|page| (0..32).map(move |it| it * 6400 + page));
        assert!(sweep(&mut Sequential::default(), pages).0 < 32 * 20);
    }

    #[test]
    fn a_repeated_boundary_row_is_fetched_with_one_fault() {
        let mut prefetcher = Sequential::default();
        assert_eq!(sweep(&mut prefetcher, 70..77), (3, 7));
        assert_eq!(sweep(&mut prefetcher, 70..77), (1, 7));
    }
}
