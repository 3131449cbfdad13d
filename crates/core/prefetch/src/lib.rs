//! Detection of sequential and strided access, for the prefetchers of transactions, teams and
//! distributed threads.
//!
//! A miss either continues a known stream, whose window then doubles, or is compared with the
//! recent misses to find a new stride. See Chen and Baer, "Effective hardware-based data
//! prefetching for high-performance processors", IEEE Transactions on Computers 44(5), 1995. The
//! faulting instruction is unknown here, so streams are distinguished by their positions. An
//! iterative program repeats its streams, so a miss at the start of one predicts its length.
//!
//! A *position* is a page number. The caller decides which of the predicted positions to request.

use std::collections::VecDeque;

/// Number of recent misses that are searched for a stride, since other access patterns may be
/// interleaved with it.
const STRIDE_HISTORY: usize = 8;
/// A prefetched position causes no miss, so its use cannot be observed. After this many
/// repetitions, the length of a stream is therefore learned again.
const REPETITIONS_MAX: u32 = 16;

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

    /// Returns the requested positions.
    pub fn positions(self) -> impl Iterator<Item = i64> {
        (0..i64::from(self.window)).map(move |it| self.first + it * self.stride)
    }

    /// Returns whether a miss at `position` is at the stream's end.
    #[inline]
    pub fn is_continued_by(self, position: i64) -> bool {
        self.window > 0 && self.end() == position
    }

    /// Returns the size of the next request: twice the latest, but at most `window_max`.
    #[inline]
    pub fn next_window(self, window_max: u32) -> u32 {
        self.window.saturating_mul(2).min(window_max)
    }
}

#[derive(Debug, Clone, Copy)]
struct TrackedStream {
    latest: Stream,
    /// The first position of the stream's first request.
    origin: i64,
    is_continued: bool,
    repetitions: u32,
}

/// The streams and the recent misses of one cache. At most `STREAMS` streams are tracked.
#[derive(Debug, Clone, Default)]
pub struct Detector<const STREAMS: usize = 16> {
    /// The streams, most recently used first.
    streams: VecDeque<TrackedStream>,
    /// The recent misses, latest first.
    misses: VecDeque<i64>,
}

impl<const STREAMS: usize> Detector<STREAMS> {
    /// Returns the stream that a miss at `position` [continues](Stream::is_continued_by), and
    /// whether that stream has been continued before.
    pub fn stream(&self, position: i64) -> Option<(Stream, bool)> {
        let stream = self.streams[self.index(position)?];
        Some((stream.latest, stream.is_continued))
    }

    /// Records the request for a miss at `position`. The request replaces the stream that the miss
    /// continues, or else the least recently used stream.
    pub fn record_request(&mut self, position: i64, request: Stream) {
        let at = self.index(position);
        let continued = at.and_then(|at| self.streams.remove(at));
        self.streams.truncate(STREAMS - 1);
        self.streams.push_front(TrackedStream {
            latest: request,
            origin: continued.map_or(request.first, |it| it.origin),
            is_continued: continued.is_some(),
            repetitions: continued.map_or(0, |it| it.repetitions),
        });
    }

    /// If a stream started at `position` and none ends there, records and returns one request for
    /// all positions of that stream, but at most `window_max`.
    pub fn repeat(&mut self, position: i64, window_max: u32) -> Option<Stream> {
        if self.index(position).is_some() {
            return None;
        }
        let mut streams = self.streams.iter();
        let at = streams.position(|it| it.latest.window > 0 && it.origin == position)?;
        let mut stream = self.streams.remove(at)?;
        stream.repetitions += 1;
        if stream.repetitions >= REPETITIONS_MAX {
            return None;
        }
        let length = (stream.latest.end() - position) / stream.latest.stride;
        stream.latest.first = position;
        stream.latest.window = length.min(window_max.into()).max(1) as u32;
        self.streams.push_front(stream);
        Some(stream.latest)
    }

    /// Records a miss that may start a stride.
    pub fn record_miss(&mut self, position: i64) {
        self.misses.truncate(STRIDE_HISTORY - 1);
        self.misses.push_front(position);
    }

    /// Returns the stride if `position` and two recent misses are equally spaced.
    pub fn stride(&self, position: i64) -> Option<i64> {
        let mut strides = self.misses.iter().map(|previous| position - previous);
        strides.find(|it| *it != 0 && self.misses.contains(&(position - 2 * it)))
    }

    fn index(&self, position: i64) -> Option<usize> {
        let mut streams = self.streams.iter();
        streams.position(|it| it.latest.is_continued_by(position))
    }
}
