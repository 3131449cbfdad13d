//! Which misses continue earlier ones, so that more is asked for at once: by each worker, in each
//! array that it walks through.

use std::fmt;

use plurix_wire::PageNumber;
use plurix_wire::message::PageRange;

/// So many walks are told apart.
const MAX_STREAMS: usize = 16;

/// Whoever has stored to about so many pages one after the other will go on.
pub(super) const MIN_STREAM_PAGES: u32 = 4;

/// Where some walks have come to. That prints nothing: where nothing is read ahead, as in models, which compare stations
/// by what they print, it makes no difference.
#[derive(Clone, Default)]
pub(super) struct SequentialPrefetcher {
    streams: [Stream; MAX_STREAMS],
    /// The next to be forgotten.
    oldest: usize,
}

#[derive(Clone, Copy, Default)]
struct Stream {
    /// The page behind the last one asked for.
    next: PageNumber,
    /// How many were asked for last.
    count: u32,
    /// It has gone on from one page to the next, and to the next.
    is_confirmed: bool,
}

impl SequentialPrefetcher {
    /// How many pages to ask for from `page` on: one, or twice as many as last time if this is where
    /// that ended. Two pages side by side are no walk yet: whoever goes through every other block of a row may find
    /// the first one of the next row beside the last one of this.
    pub(super) fn window(&self, page: PageNumber, max_pages: u32) -> u32 {
        let stream = self.streams.iter().find(|stream| stream.continues(page));
        stream
            .filter(|stream| stream.is_confirmed)
            .map_or(1, |stream| (2 * stream.count).min(max_pages))
            .max(1)
    }

    /// These pages have been asked for.
    pub(super) fn record_request(&mut self, range: PageRange) {
        let continued = self.streams.iter().position(|s| s.continues(range.first));
        let at = continued.unwrap_or(self.oldest);
        if continued.is_none() {
            self.oldest = (self.oldest + 1) % MAX_STREAMS;
        }
        self.streams[at] = Stream {
            next: PageNumber(range.first.0.saturating_add(range.count)),
            count: range.count,
            is_confirmed: continued.is_some(),
        };
    }
}

impl fmt::Debug for SequentialPrefetcher {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

impl Stream {
    fn continues(self, page: PageNumber) -> bool {
        self.count > 0 && self.next == page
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
        assert_eq!(
            [request(10), request(11), request(12), request(14)],
            [1, 1, 2, 4]
        );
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
