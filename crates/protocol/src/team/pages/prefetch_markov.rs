//! Pages that are missed in an order that can be foretold, though they do not lie side by side.
//!
//! 1. In the same order again and again, as a program does in each of its steps that goes through a tree: what followed a
//!    page last time is asked for with it. After Joseph and Grunwald, "Prefetching using Markov predictors", ISCA 1997,
//!    with one successor for each page.
//! 2. At equal distances, as in a column of an array, or in every other block of a row. After Chen and Baer, "Effective
//!    hardware-based data prefetching for high-performance processors", IEEE Transactions on Computers 44(5), 1995, but
//!    by the last pages in place of the instruction, which is not known here.

use std::fmt;

use plurix_wire::PageNumber;
use rustc_hash::FxHashMap;

/// Most pages that are asked for with one.
const MAX_PREFETCH: u32 = 64;
/// Most of them at equal distances: nobody knows where a row ends.
const MAX_STRIDE_PREFETCH: u32 = 32;
/// Distances are looked for among so many pages: other ways may cross this one.
const HISTORY_LEN: usize = 8;
/// So many distances are remembered: a program that goes through rows may go through columns as well.
const TRACKED_STRIDES: usize = 4;

/// One station's way through its misses. It prints nothing, as [`SequentialPrefetcher`](super::streams::SequentialPrefetcher) do not.
#[derive(Clone, Default)]
pub(super) struct MarkovPrefetcher {
    /// What was missed behind each page, and whether it was something else the last time.
    successors: FxHashMap<PageNumber, (PageNumber, bool)>,
    /// The last one that was missed, or asked for because of that.
    last: Option<PageNumber>,
    /// How many were asked for with it.
    count: u32,
    /// The last ones on the way, missed or asked for: a ring.
    recent: [Option<PageNumber>; HISTORY_LEN],
    oldest: usize,
    /// The last distances, and how many pages were asked for at each.
    strides: [(u32, u32); TRACKED_STRIDES],
}

/// What is known of a page that is missed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Miss {
    pub(super) page: PageNumber,
    /// Most pages to ask for with it.
    pub(super) max_pages: u32,
    /// It is no part of a walk from page to page, for which others care.
    pub(super) is_isolated: bool,
}

impl MarkovPrefetcher {
    /// A page is missed; returns those to ask for with it: more each time that the way is as foretold, and none if it was
    /// another one, or if no more than one page shall be asked for at a time. Distances count only where `strides` says so
    /// of the page before.
    pub(super) fn predict(
        &mut self,
        miss: Miss,
        allows_stride: impl FnOnce(PageNumber) -> bool,
    ) -> Vec<PageNumber> {
        let Miss {
            page, max_pages, ..
        } = miss;
        if max_pages <= 1 {
            return Vec::new();
        }
        let stride = match miss.is_isolated {
            true => self.detect_stride(page).filter(|stride| {
                let before = page.0.wrapping_sub(*stride);
                allows_stride(PageNumber(before))
            }),
            false => None,
        };
        let was_predicted = self.last.map(|last| self.update_successor(last, page));
        self.count = match was_predicted {
            Some(true) => (2 * self.count).clamp(2, MAX_PREFETCH.min(max_pages)),
            Some(false) => 1,
            None => (self.count / 2).max(1),
        };
        let count = match stride {
            Some(stride) => self
                .grow_stride_window(stride)
                .max(self.count)
                .min(max_pages),
            None => self.count,
        };
        if miss.is_isolated {
            self.record(page);
        }
        let mut ahead = Vec::with_capacity(count as usize);
        let mut last = page;
        while (ahead.len() as u32) < count {
            let learned = self.successors.get(&last).map(|(next, _)| *next);
            let by_stride = || stride.map(|stride| PageNumber(last.0.wrapping_add(stride)));
            let Some(next) = learned.or_else(by_stride) else {
                break;
            };
            last = next;
            ahead.push(last);
        }
        if stride.is_some() {
            let last_two = &ahead[ahead.len().saturating_sub(2)..];
            last_two.iter().for_each(|page| self.record(*page));
        }
        self.last = Some(last);
        ahead
    }

    /// The distance at which the last pages came, if this one continues them; it wraps around where they descend.
    fn detect_stride(&self, page: PageNumber) -> Option<u32> {
        let newest_first = (1..=HISTORY_LEN)
            .map(|age| self.recent[(self.oldest + HISTORY_LEN - age) % HISTORY_LEN]);
        newest_first.flatten().find_map(|before| {
            let stride = page.0.wrapping_sub(before.0);
            let first = PageNumber(before.0.wrapping_sub(stride));
            (stride != 0 && self.recent.contains(&Some(first))).then_some(stride)
        })
    }

    /// How many pages to ask for at a distance: more each time that it is the same.
    fn grow_stride_window(&mut self, stride: u32) -> u32 {
        let index = self.strides.iter().position(|(known, _)| *known == stride);
        let count = index.map_or(1, |index| self.strides[index].1);
        let count = (2 * count).min(MAX_STRIDE_PREFETCH);
        // The newest first.
        self.strides[..=index.unwrap_or(TRACKED_STRIDES - 1)].rotate_right(1);
        self.strides[0] = (stride, count);
        count
    }

    fn record(&mut self, page: PageNumber) {
        self.recent[self.oldest] = Some(page);
        self.oldest = (self.oldest + 1) % HISTORY_LEN;
    }

    /// A way ends at a barrier: what is missed next begins another one.
    pub(super) fn end_sequence(&mut self) {
        self.last = None;
    }

    /// Whether `page` was behind `last` before as well. What is otherwise once is not learned yet.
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

impl fmt::Debug for MarkovPrefetcher {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many pages of a way are missed.
    fn misses(prefetcher: &mut MarkovPrefetcher, sequence: &[u32]) -> u32 {
        let (mut misses, mut cached) = (0, Vec::new());
        for page in sequence.iter().copied().map(PageNumber) {
            if !cached.contains(&page) {
                misses += 1;
                cached.extend(prefetcher.predict(isolated_miss(page, 256), |_| true));
            }
        }
        misses
    }

    /// Pages of which no three lie at equal distances one after the other.
    fn scattered(at: u32) -> u32 {
        at * at * 13 % 10_007
    }

    fn isolated_miss(page: PageNumber, max_pages: u32) -> Miss {
        Miss {
            page,
            max_pages,
            is_isolated: true,
        }
    }

    #[test]
    fn strided_misses_are_prefetched_in_growing_batches() {
        let row: Vec<u32> = (0..100).map(|at| 1000 + 2 * at).collect();
        assert!(misses(&mut MarkovPrefetcher::default(), &row) < 12);
        let back: Vec<u32> = row.iter().rev().copied().collect();
        assert!(misses(&mut MarkovPrefetcher::default(), &back) < 12);
        // A column, and something else with each of its pages.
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
                assert_eq!(
                    prefetcher.predict(isolated_miss(PageNumber(page * 2), 1), |_| true),
                    []
                );
            }
        }
    }
}
