//! Markov and stride prefetching, for misses that are predictable but not consecutive.
//!
//! 1. Repeated sequences, such as a tree traversal in every iteration: a miss prefetches the pages
//!    that followed it last time. See Joseph and Grunwald, "Prefetching using Markov predictors",
//!    ISCA 1997. This implementation keeps one successor per page.
//! 2. Constant strides, such as a column of an array or every other block of a row.

use plurix_prefetch::Detector;
use plurix_wire::PageNumber;
use rustc_hash::FxHashMap;

use crate::team::Settings;

/// Number of strides remembered, since a program may traverse both rows and columns.
const TRACKED_STRIDES: usize = 4;

/// Predicts a station's next misses from its earlier ones.
#[derive(Clone, Default)]
pub(in crate::team) struct MarkovPrefetcher {
    /// The miss that followed each page, and whether that prediction was wrong last time.
    successors: FxHashMap<PageNumber, (PageNumber, bool)>,
    /// The most recently missed or prefetched page.
    last: Option<PageNumber>,
    /// The current prefetch depth.
    count: u32,
    /// Finds strides among the recently missed or prefetched pages.
    detector: Detector,
    /// The most recent strides, each with its prefetch depth.
    strides: [(u32, u32); TRACKED_STRIDES],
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

impl MarkovPrefetcher {
    /// Records a miss and returns the pages to prefetch. The depth doubles after each correct
    /// prediction and resets after a wrong one. Nothing is prefetched if `miss.max_pages` is at
    /// most one.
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
        let stride = (miss.is_isolated && settings.max_stride_pages > 0)
            .then(|| self.detector.stride(page.0.into(), 0, 0))
            .flatten()
            // Negative strides wrap around.
            .map(|stride| stride as u32)
            .filter(|stride| allows_stride(PageNumber(page.0.wrapping_sub(*stride))));
        let was_predicted = self.last.map(|last| self.update_successor(last, page));
        let depth = match was_predicted {
            Some(true) => (2 * self.count).clamp(2, max_pages),
            Some(false) => 1,
            None => (self.count / 2).max(1),
        };
        self.count = depth.min(settings.max_markov_pages);
        let mut count = self.count;
        if let Some(stride) = stride {
            let window = self.grow_stride_window(stride, settings.max_stride_pages);
            count = count.max(window).min(max_pages);
        }
        if miss.is_isolated {
            self.detector.record_miss(page.0.into());
        }
        let mut ahead = Vec::with_capacity(count as usize);
        let mut last = page;
        while (ahead.len() as u32) < count {
            let learned = self.successors.get(&last).map(|(next, _)| *next);
            let by_stride = || stride.map(|stride| PageNumber(last.0.wrapping_add(stride)));
            let Some(next) = learned.filter(|_| self.count > 0).or_else(by_stride) else {
                break;
            };
            last = next;
            ahead.push(last);
        }
        if stride.is_some() {
            let last_two = &ahead[ahead.len().saturating_sub(2)..];
            for page in last_two {
                self.detector.record_miss(page.0.into());
            }
        }
        self.last = Some(last);
        ahead
    }

    /// Returns the prefetch depth for `stride`, which doubles each time the stride recurs.
    fn grow_stride_window(&mut self, stride: u32, max_pages: u32) -> u32 {
        let index = self.strides.iter().position(|(known, _)| *known == stride);
        let count = index.map_or(1, |index| self.strides[index].1);
        let count = (2 * count).min(max_pages);
        // Move the stride to the front.
        self.strides[..=index.unwrap_or(TRACKED_STRIDES - 1)].rotate_right(1);
        self.strides[0] = (stride, count);
        count
    }

    /// Ends the current miss sequence at a barrier.
    pub(in crate::team) fn end_sequence(&mut self) {
        self.last = None;
    }

    /// Returns whether `page` is the predicted successor of `last`. The prediction is replaced
    /// after two consecutive mispredictions.
    fn update_successor(&mut self, last: PageNumber, page: PageNumber) -> bool {
        let Some((next, was_mispredicted)) = self.successors.get_mut(&last) else {
            self.successors.insert(last, (page, false));
            return false;
        };
        let is_match = *next == page;
        if !is_match && *was_mispredicted {
            *next = page;
        }
        *was_mispredicted = !is_match;
        is_match
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of misses when the pages of `sequence` are accessed.
    fn misses(prefetcher: &mut MarkovPrefetcher, sequence: &[u32]) -> u32 {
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

    fn predict(prefetcher: &mut MarkovPrefetcher, page: PageNumber, max: u32) -> Vec<PageNumber> {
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
        assert!(misses(&mut MarkovPrefetcher::default(), &row) < 12);
        let back: Vec<u32> = row.iter().rev().copied().collect();
        assert!(misses(&mut MarkovPrefetcher::default(), &back) < 12);
        // A column scan interleaved with unrelated accesses.
        let crossed = (0..100).flat_map(|at| [5000 + 128 * at, scattered(at)]);
        let crossed: Vec<u32> = crossed.collect();
        assert!(misses(&mut MarkovPrefetcher::default(), &crossed) < 130);
    }

    #[test]
    fn repeated_miss_sequence_is_prefetched_in_growing_batches() {
        let mut prefetcher = MarkovPrefetcher::default();
        let sequence: Vec<u32> = (0..100).map(scattered).collect();
        let mut replay = |sequence: &[u32]| {
            let misses = misses(&mut prefetcher, sequence);
            prefetcher.end_sequence();
            misses
        };
        assert!(replay(&sequence) > 90);
        for _ in 0..5 {
            assert!(replay(&sequence) < 25);
        }
        let other: Vec<u32> = (200..220).map(scattered).collect();
        assert!(replay(&other) > 15);
    }

    #[test]
    fn limit_of_one_page_disables_prefetching() {
        let mut prefetcher = MarkovPrefetcher::default();
        for _ in 0..3 {
            for page in 0..5 {
                assert_eq!(predict(&mut prefetcher, PageNumber(page * 2), 1), []);
            }
        }
    }
}
