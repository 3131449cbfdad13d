//! Prefetching along constant strides, such as a column of an array, and of short runs of pages
//! that are missed in every iteration, such as the boundary row of a grid.

use plurix_prefetch::{Detector, Stream};
use plurix_wire::PageNumber;

use crate::team::Settings;

/// Number of strides remembered, since a program may traverse both rows and columns.
const TRACKED_STRIDES: usize = 4;

/// Predicts a station's next misses from its earlier ones.
#[derive(Clone, Default)]
pub(in crate::team) struct StridePrefetcher {
    /// Finds strides among the recently missed or prefetched pages.
    detector: Detector,
    /// The most recent strides, each with its prefetch depth.
    strides: [(i64, u32); TRACKED_STRIDES],
}

/// A page miss, as input to the prefetcher.
#[derive(Debug, Clone, Copy)]
pub(in crate::team) struct Miss {
    pub(in crate::team) page: PageNumber,
    /// Maximum number of pages to prefetch.
    pub(in crate::team) max_pages: u32,
    /// Whether the miss is outside all streams of the sequential prefetcher.
    pub(in crate::team) is_isolated: bool,
}

impl StridePrefetcher {
    /// Records a miss and returns the pages to prefetch. Nothing is prefetched if `miss.max_pages`
    /// is at most one.
    ///
    /// A stride is used only if `allows_stride` accepts the page one stride before the miss.
    pub(in crate::team) fn predict(
        &mut self,
        miss: Miss,
        settings: &Settings,
        allows_stride: impl FnOnce(PageNumber) -> bool,
    ) -> Vec<PageNumber> {
        let (page, max_pages) = (miss.page, miss.max_pages);
        if max_pages <= 1 {
            return Vec::new();
        }
        let position = i64::from(page.0);
        let stride = (miss.is_isolated && settings.max_stride_pages > 0)
            .then(|| self.detector.stride(position))
            .flatten()
            .filter(|stride| allows_stride(PageNumber(page.0.wrapping_sub(*stride as u32))));
        if miss.is_isolated {
            self.detector.record_miss(position);
        }
        let mut request = Stream::sequential(page.0, 1);
        let repeated_max = settings.max_repeated_pages.min(max_pages);
        match self.detector.repeat(position, repeated_max) {
            Some(repeated) => request = repeated,
            None => self.detector.record_request(position, request),
        }
        if let Some(stride) = stride.filter(|_| request.window == 1) {
            let depth = self.grow_stride_window(stride, settings.max_stride_pages);
            (request.stride, request.window) = (stride, 1 + depth.min(max_pages));
            // The next miss forms a stride with the last two requested pages.
            self.detector.record_miss(request.end() - 2 * stride);
            self.detector.record_miss(request.end() - stride);
        }
        let ahead = request.positions().skip(1);
        ahead.flat_map(u32::try_from).map(PageNumber).collect()
    }

    /// Returns the prefetch depth for `stride`, which doubles each time the stride recurs.
    fn grow_stride_window(&mut self, stride: i64, max_pages: u32) -> u32 {
        let index = self.strides.iter().position(|(known, _)| *known == stride);
        let count = index.map_or(1, |index| self.strides[index].1);
        let count = (2 * count).min(max_pages);
        // Move the stride to the front.
        self.strides[..=index.unwrap_or(TRACKED_STRIDES - 1)].rotate_right(1);
        self.strides[0] = (stride, count);
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of misses when the pages of `sequence` are accessed.
    fn misses(prefetcher: &mut StridePrefetcher, sequence: &[u32]) -> u32 {
        let (mut misses, mut cached) = (0, Vec::new());
        for page in sequence.iter().copied().map(PageNumber) {
            if !cached.contains(&page) {
                misses += 1;
                cached.extend(predict(prefetcher, page, 256));
            }
        }
        misses
    }

    /// Generates page numbers in which no three consecutive ones are equally spaced.
    fn scattered(at: u32) -> u32 {
        at * at * 13 % 10_007
    }

    fn predict(prefetcher: &mut StridePrefetcher, page: PageNumber, max: u32) -> Vec<PageNumber> {
        let miss = Miss {
            page,
            max_pages: max,
            is_isolated: true,
        };
        prefetcher.predict(miss, &Settings::default(), |_| true)
    }

    #[test]
    fn strided_misses_are_prefetched_in_growing_batches() {
        let row: Vec<u32> = (0..100).map(|at| 1000 + 2 * at).collect();
        assert!(misses(&mut StridePrefetcher::default(), &row) < 12);
        let back: Vec<u32> = row.iter().rev().copied().collect();
        assert!(misses(&mut StridePrefetcher::default(), &back) < 12);
        // A column scan interleaved with unrelated accesses.
        let crossed = (0..100).flat_map(|at| [5000 + 128 * at, scattered(at)]);
        let crossed: Vec<u32> = crossed.collect();
        assert!(misses(&mut StridePrefetcher::default(), &crossed) < 130);
    }

    #[test]
    fn repeated_run_of_pages_causes_one_miss() {
        let mut prefetcher = StridePrefetcher::default();
        assert_eq!(misses(&mut prefetcher, &[70, 71]), 2);
        assert_eq!(misses(&mut prefetcher, &[70, 71]), 1);
    }

    #[test]
    fn limit_of_one_page_disables_prefetching() {
        let mut prefetcher = StridePrefetcher::default();
        for _ in 0..3 {
            for page in 0..5 {
                assert_eq!(predict(&mut prefetcher, PageNumber(page * 2), 1), []);
            }
        }
    }
}
