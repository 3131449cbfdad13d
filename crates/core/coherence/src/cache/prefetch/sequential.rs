//! Predicts faults on consecutive pages, in either direction.
//!
//! A *sweep* is a series of such faults (*misses*). The `Detector` remembers the recent misses, and
//! each sweep's latest request as a `Stream`: `window` page numbers from `first` on, `stride`
//! apart.

use plurix_prefetch::{Detector, Stream};

use crate::{Access, BLOCK_BYTES, ByAccess, PAGE_BYTES, Pages};

/// Number of tracked sweeps. Each thread of a node may sweep over several arrays.
const STREAMS: usize = 64;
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
    /// Records a fault at `address`, and appends the pages to fetch for it to `wanted`, whose
    /// entries each cover one 64-page block.
    ///
    /// The node already has the `cached_below` pages directly below that address, so an ascending
    /// sweep may have passed them without a fault.
    pub(crate) fn add_predictions(
        &mut self,
        wanted: &mut Vec<Pages>,
        address: u64,
        access: Access,
        cached_below: u32,
    ) {
        // A descending sweep can reach negative page numbers, which the conversion drops.
        let sweep = self.on_fault(address, access, cached_below);
        for page_number in sweep.positions().flat_map(u64::try_from) {
            let page = Pages::at(page_number * PAGE_BYTES);
            match wanted.last_mut() {
                Some(last) if last.block == page.block => last.mask |= page.mask,
                _ => wanted.push(page),
            }
        }
    }

    /// Records a fault, and returns the consecutive page numbers to fetch for it.
    fn on_fault(&mut self, address: u64, access: Access, cached_below: u32) -> Stream {
        let detector = &mut self.0[access];
        let page = (address / PAGE_BYTES) as i64;

        // If an earlier sweep has started at this page, assume that it repeats, and request up to
        // 64 of its pages together. Otherwise, the fault continues a known sweep or starts one.
        let request = detector
            .repeat(page, BLOCK_PAGES)
            .or_else(|| continue_sweep(detector, page, cached_below))
            .unwrap_or_else(|| start_sweep(detector, page));

        // `start_sweep` recognizes a descending sweep from the recent misses.
        detector.record_miss(page);
        request
    }
}

/// Returns the pages to fetch for a miss on page number `page`, and records them in `detector`, if
/// the miss continues a known sweep over consecutive pages. The request's size (its `window`)
/// doubles each time, within the limits `GROWTH_MAX` and `WINDOW_MAX`.
fn continue_sweep(
    detector: &mut Detector<STREAMS>,
    page: i64,
    cached_below: u32,
) -> Option<Stream> {
    let (sweep, expected_page) = find_sweep(detector, page, cached_below)?;
    let window_max = WINDOW_MAX.min(sweep.window + GROWTH_MAX);
    let request = Stream {
        first: page,
        stride: sweep.stride,
        window: sweep.next_window(window_max),
    };
    // The detector finds the request to replace by the page at which it has expected the miss.
    detector.record_request(expected_page, request);
    Some(request)
}

/// Returns the latest request of the sweep that a miss on page number `page` continues, and the
/// page at which that sweep has expected its next miss. That is `page` itself, or one of the
/// `cached_below` pages directly below it, which the sweep has passed without a miss.
fn find_sweep(detector: &Detector<STREAMS>, page: i64, cached_below: u32) -> Option<(Stream, i64)> {
    for skipped in 0..=i64::from(cached_below) {
        let expected_page = page - skipped;
        let Some((sweep, _was_continued)) = detector.stream(expected_page) else {
            continue;
        };

        // Only an ascending sweep can have skipped the pages below. It must have requested more
        // than one page, because a single earlier miss is no evidence of a sweep.
        let may_have_skipped = sweep.stride > 0 && sweep.window > 1;
        if skipped == 0 || may_have_skipped {
            return Some((sweep, expected_page));
        }
    }
    None
}

/// Returns the pages to fetch for a miss on page number `page` that continues no known sweep over
/// memory, and records them in `detector` as the start of a new sweep.
///
/// If the two pages above have recently missed, the sweep descends, and the page below is fetched
/// too. Any other miss fetches only its own page.
fn start_sweep(detector: &mut Detector<STREAMS>, page: i64) -> Stream {
    let is_descending = detector.stride(page) == Some(-1);
    let request = Stream {
        first: page,
        stride: if is_descending { -1 } else { 1 },
        window: if is_descending { 2 } else { 1 },
    };
    detector.record_request(page, request);
    request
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
