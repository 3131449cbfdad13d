//! Sequential prefetcher. Detects streams of misses on consecutive pages, such as a worker scanning
//! an array, and grows the request size for each stream.

use plurix_prefetch::{Detector, Stream};
use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;

use crate::team::Settings;

/// The positions of the most recent streams.
#[derive(Clone, Default)]
pub(in crate::team) struct SequentialPrefetcher(Detector);

impl SequentialPrefetcher {
    /// Returns the [window](Self::window) for a stream of loads.
    pub(in crate::team) fn read_window(&self, page: PageNumber, settings: &Settings) -> u32 {
        self.window(page, settings.read_ahead.min(settings.max_stream_pages))
    }

    /// Returns the [window](Self::window) for a stream of stores.
    pub(in crate::team) fn write_window(&self, page: PageNumber, settings: &Settings) -> u32 {
        let max_pages = settings.max_write_ahead.min(settings.max_stream_pages);
        self.window(page, max_pages)
    }

    /// Returns the number of pages to request from `page` on: twice the previous request if `page`
    /// continues a confirmed stream, otherwise one.
    ///
    /// Two adjacent misses are not enough to prefetch, because a scan of every other block may end
    /// one row next to where it starts the following row.
    fn window(&self, page: PageNumber, max_pages: u32) -> u32 {
        match self.0.stream(page.0.into()) {
            Some((stream, true)) => stream.next_window(max_pages).max(1),
            _ => 1,
        }
    }

    /// Records that `range` was requested.
    pub(in crate::team) fn record_request(&mut self, range: PageRange) {
        let request = Stream::sequential(range.first.0, range.count);
        self.0.record_request(request.first, request);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_doubles_independently_for_each_stream() {
        let mut prefetcher = SequentialPrefetcher::default();
        let mut request = |first| {
            let first = PageNumber(first);
            let count = prefetcher.window(first, 8);
            prefetcher.record_request(PageRange::new(first, count));
            count
        };
        assert_eq!([10, 11, 12, 14].map(&mut request), [1, 1, 2, 4]);
        assert_eq!([request(500), request(501), request(502)], [1, 1, 2]);
        assert_eq!([request(18), request(26)], [8, 8]);
        assert_eq!([request(504), request(900)], [4, 1]);
    }

    #[test]
    fn strided_access_is_not_a_stream_even_across_rows() {
        let mut prefetcher = SequentialPrefetcher::default();
        let rows = (0..10).flat_map(|row| (0..32).map(move |at| 64 * row + 2 * at + row % 2));
        for page in rows.map(PageNumber) {
            let count = prefetcher.window(page, 8);
            assert_eq!(count, 1, "{page}");
            prefetcher.record_request(PageRange::new(page, count));
        }
    }
}
