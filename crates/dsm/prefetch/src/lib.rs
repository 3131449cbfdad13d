//! Detection of sequential and strided access, for the prefetchers of transactions, teams and
//! distributed threads.
//!
//! A miss either continues a known stream, whose window then doubles, or is compared with the
//! recent misses to find a new stride. See Chen and Baer, "Effective hardware-based data
//! prefetching for high-performance processors", IEEE Transactions on Computers 44(5), 1995. The
//! faulting instruction is unknown here, so streams are distinguished by their positions.
//!
//! A *position* is a page number or a byte address, as the caller chooses. The caller also decides
//! which of the predicted positions to request.

use std::collections::VecDeque;

/// Number of streams that are tracked concurrently.
const STREAMS: usize = 16;
/// Number of recent misses that are searched for a stride, since other access patterns may be
/// interleaved with it.
const HISTORY: usize = 8;

/// The latest request of a sequence of equally spaced accesses.
#[derive(Debug, Clone, Copy, Default, Hash)]
pub struct Stream {
    /// The first requested position.
    pub first: i64,
    /// The distance between two positions.
    pub stride: i64,
    /// Number of requested positions.
    pub window: u32,
}

impl Stream {
    /// Describes a request for `window` consecutive pages.
    #[inline]
    pub fn sequential(first: u32, window: u32) -> Self {
        Self {
            first: first.into(),
            stride: 1,
            window,
        }
    }

    /// Returns the first position that has not been requested.
    #[inline]
    pub fn end(self) -> i64 {
        self.first + self.stride * i64::from(self.window)
    }

    /// Returns whether a miss at `position` is at most `tolerance` away from the stream's end.
    #[inline]
    pub fn is_continued_by(self, position: i64, tolerance: u64) -> bool {
        self.window > 0 && self.end().abs_diff(position) <= tolerance
    }

    /// Returns the size of the next request: twice the latest, but at most `window_max`.
    #[inline]
    pub fn next_window(self, window_max: u32) -> u32 {
        self.window.saturating_mul(2).min(window_max)
    }
}

/// The streams and the recent misses of one cache.
#[derive(Debug, Clone, Default)]
pub struct Detector {
    /// Each stream, and whether it has been continued at least once.
    streams: [(Stream, bool); STREAMS],
    /// Index of the stream to replace next.
    oldest: usize,
    /// The recent misses, latest first.
    misses: VecDeque<i64>,
}

impl Detector {
    /// Returns the stream that a miss at `position` [continues](Stream::is_continued_by), and
    /// whether that stream has been continued before.
    pub fn stream(&self, position: i64, tolerance: u64) -> Option<(Stream, bool)> {
        self.index(position, tolerance).map(|at| self.streams[at])
    }

    /// Records the request for a miss at `position`. The request replaces the stream that the miss
    /// continues, or else the oldest stream.
    pub fn record_request(&mut self, position: i64, tolerance: u64, request: Stream) {
        let continued = self.index(position, tolerance);
        self.streams[continued.unwrap_or(self.oldest)] = (request, continued.is_some());
        if continued.is_none() {
            self.oldest = (self.oldest + 1) % STREAMS;
        }
    }

    /// Records a miss that may start a stride.
    pub fn record_miss(&mut self, position: i64) {
        self.misses.truncate(HISTORY - 1);
        self.misses.push_front(position);
    }

    /// Returns the stride if `position` and two recent misses are equally spaced, within
    /// `tolerance`. Strides that are not longer than `ignored` are skipped.
    pub fn stride(&self, position: i64, tolerance: u64, ignored: u64) -> Option<i64> {
        let was_missed = |at: i64| self.misses.iter().any(|it| it.abs_diff(at) <= tolerance);
        let mut strides = self.misses.iter().map(|previous| position - previous);
        strides.find(|it| it.unsigned_abs() > ignored && was_missed(position - 2 * it))
    }

    fn index(&self, position: i64, tolerance: u64) -> Option<usize> {
        let mut streams = self.streams.iter();
        streams.position(|(it, _)| it.is_continued_by(position, tolerance))
    }
}
