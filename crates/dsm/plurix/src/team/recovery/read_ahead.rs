//! Reads a checkpoint ahead of the workers that load it sequentially.
//!
//! The page protocols request a range only when a worker needs it, because the first station to
//! access a page becomes its home. The disk, the network and the worker would therefore take turns.
//! A checkpoint never changes, so its next pages can be read and buffered without such an effect.
//!
//! ```text
//!   predicted ──► in flight ── arrives ──► buffered ── requested ──► installed
//!                     └─────── requested ──► awaited like any other load
//! ```
//!
//! **Invariant**: each page of a load is returned from the buffer, is in flight, or is read again.

use std::collections::VecDeque;

use plurix_prefetch::{Detector, Stream};
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::team_manifest::{page_count, subtract};

/// Number of pages to read ahead of each stream, which keeps four connections to a store busy.
const WINDOW_PAGES: u32 = 8 * SERVED_PAGES_MAX;
/// Maximum number of pages that are buffered, and of those that are in flight.
const PAGES_MAX: u64 = 16 * WINDOW_PAGES as u64;

/// The pages of a checkpoint that have been read, or are being read, without a request.
#[derive(Debug, Default)]
pub(super) struct ReadAhead {
    streams: Detector,
    /// Ascending and disjoint.
    in_flight: Vec<PageRange>,
    /// Disjoint, and in the order of arrival.
    buffered: VecDeque<Pages>,
}

/// How a load is served. The pages that are in neither field are in flight.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) buffered: Vec<Pages>,
    pub(super) to_read: Vec<PageRange>,
}

impl ReadAhead {
    /// Removes the ascending `ranges` of a load from the buffer and from the pages in flight.
    pub(super) fn take(&mut self, ranges: &[PageRange]) -> Plan {
        let to_read = self.unknown(ranges);
        self.in_flight = subtract(&self.in_flight, ranges);
        let mut buffered = Vec::new();
        for pages in std::mem::take(&mut self.buffered) {
            let rest = subtract(&[pages.range], ranges);
            let taken = subtract(&[pages.range], &rest);
            buffered.extend(taken.into_iter().map(|it| pages.slice(it)));
            self.buffered
                .extend(rest.into_iter().map(|it| pages.slice(it)));
        }
        Plan { buffered, to_read }
    }

    /// Records a load of `range`. If it continues a stream that has reached the largest size of a
    /// load, returns the following pages within `region`.
    pub(super) fn predict(&mut self, range: PageRange, region: PageRange) -> Option<PageRange> {
        let request = Stream::sequential(range.first.0, range.count);
        let is_stream = self.streams.stream(request.first).is_some();
        self.streams.record_request(request.first, request);
        if !is_stream || range.count < SERVED_PAGES_MAX {
            return None;
        }
        let end = region.end().min(range.end() + u64::from(WINDOW_PAGES));
        PageRange::between(range.end(), end)
    }

    /// Returns the parts of the ascending, predicted `ranges` that the caller must start to read.
    pub(super) fn start(&mut self, ranges: &[PageRange]) -> Vec<PageRange> {
        if page_count(&self.in_flight) >= PAGES_MAX {
            return Vec::new();
        }
        let unknown = self.unknown(ranges);
        self.in_flight.extend(&unknown);
        self.in_flight.sort_unstable_by_key(|it| it.first);
        let chunks = unknown.into_iter().map(|it| it.chunks(SERVED_PAGES_MAX));
        chunks.flatten().collect()
    }

    /// Buffers those of the arrived `pages` that have been read ahead and not requested since.
    pub(super) fn on_arrival(&mut self, pages: &Pages) {
        let parts = self.in_flight.iter();
        let parts = parts.filter_map(|it| it.intersection(pages.range));
        self.buffered.extend(parts.map(|it| pages.slice(it)));
        self.in_flight = subtract(&self.in_flight, &[pages.range]);

        // The oldest pages are most likely those beyond the end of a stream.
        let mut count: u64 = self
            .buffered
            .iter()
            .map(|it| u64::from(it.range.count))
            .sum();
        while count > PAGES_MAX
            && let Some(oldest) = self.buffered.pop_front()
        {
            count -= u64::from(oldest.range.count);
        }
    }

    pub(super) fn has_buffered_pages(&self) -> bool {
        !self.buffered.is_empty()
    }

    pub(super) fn release_buffer(&mut self) {
        self.buffered.clear();
    }

    /// Returns the parts of the ascending `ranges` that are neither buffered nor in flight.
    fn unknown(&self, ranges: &[PageRange]) -> Vec<PageRange> {
        let mut known = Vec::from_iter(self.buffered.iter().map(|it| it.range));
        known.extend(&self.in_flight);
        known.sort_unstable_by_key(|it| it.first);
        subtract(ranges, &known)
    }
}

#[cfg(test)]
mod tests {
    use plurix_wire::PageNumber;

    use super::*;

    const CHUNK: u32 = SERVED_PAGES_MAX;

    fn range(first: u32, count: u32) -> PageRange {
        PageRange::new(PageNumber(first), count)
    }

    fn zeros(range: PageRange) -> Pages {
        let bytes = Default::default();
        Pages { range, bytes }
    }

    #[test]
    fn only_a_full_stream_is_predicted_and_only_within_its_region() {
        let (mut ahead, region) = (ReadAhead::default(), range(0, 4 * CHUNK));
        assert_eq!(ahead.predict(range(0, CHUNK), region), None);
        let predicted = ahead.predict(range(CHUNK, CHUNK), region);
        assert_eq!(predicted, Some(range(2 * CHUNK, 2 * CHUNK)));
        assert_eq!(ahead.predict(range(2 * CHUNK, 1), region), None);
    }

    #[test]
    fn each_page_of_a_load_has_exactly_one_source() {
        let mut ahead = ReadAhead::default();
        assert_eq!(ahead.start(&[range(10, 20)]), [range(10, 20)]);
        assert_eq!(ahead.start(&[range(10, 20)]), []);
        ahead.on_arrival(&zeros(range(0, 20)));

        let plan = ahead.take(&[range(15, 20)]);
        assert_eq!(plan.buffered, [zeros(range(15, 5))]);
        assert_eq!(plan.to_read, [range(30, 5)]);
        // The protocol awaits these pages now, so they are not buffered.
        ahead.on_arrival(&zeros(range(20, 10)));
        let plan = ahead.take(&[range(0, 30)]);
        assert_eq!(plan.buffered, [zeros(range(10, 5))]);
        assert_eq!(plan.to_read, [range(0, 10), range(15, 15)]);
    }

    #[test]
    fn an_evicted_page_is_read_again() {
        let mut ahead = ReadAhead::default();
        for first in (0..=PAGES_MAX as u32).step_by(CHUNK as usize) {
            ahead.start(&[range(first, CHUNK)]);
            ahead.on_arrival(&zeros(range(first, CHUNK)));
        }
        assert_eq!(
            ahead.take(&[range(0, 2 * CHUNK)]).to_read,
            [range(0, CHUNK)]
        );
    }
}
