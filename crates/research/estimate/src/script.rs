//! Converts a worker's trace into a sequence of actions. Accesses are split at page boundaries, and
//! the recorded compute time is distributed over them.

use std::ops::Range;
use std::rc::Rc;

use plurix::team::Event;

const CACHE_LINE_BYTES: u64 = plurix_wire::CACHE_LINE_BYTES as u64;
/// Page size in bytes. Accesses are split at page boundaries, so that other workers and checkpoints
/// can interleave with a large access.
pub(crate) const PAGE_BYTES: u64 = plurix_wire::PAGE_BYTES as u64;
/// One microsecond in picoseconds, the unit of all simulated times.
pub(crate) const MICROSECOND: u64 = 1_000_000;
/// Compute time per cache line if the trace has no timing, in picoseconds.
const DEFAULT_CACHE_LINE_TIME: u64 = 1000;

/// A memory access.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) range: Range<u64>,
    pub(crate) is_write: bool,
    /// Whether a write replaces the bytes without reading them.
    pub(crate) is_blind: bool,
}

impl Access {
    /// Returns an access to the aligned 8-byte word that contains the address `at`.
    pub(crate) fn word(at: u64, is_write: bool) -> Self {
        let range = at & !7..(at & !7) + 8;
        Self {
            range,
            is_write,
            is_blind: false,
        }
    }
}

/// One action of a worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// Access memory within one page, then compute for this many picoseconds.
    Access(Access, u64),
    /// Compute for this many picoseconds.
    Work(u64),
    /// Borrow a range of memory. The accesses to its pages follow.
    Borrow {
        access: Access,
        /// Whether the program asks for all pages before it accesses any.
        prefault: bool,
    },
    /// Any event except reads, writes and work.
    Other(Event),
}

/// The compute time of one trace segment. The trace records it between synchronization events, and
/// it is distributed evenly over the cache lines accessed in between.
#[derive(Debug, Clone, Copy)]
struct WorkRate {
    /// Picoseconds per accessed cache line.
    per_cache_line: u64,
    /// Picoseconds for the whole segment, if it accesses no memory.
    without_access: u64,
}

/// Returns the compute time per accessed cache line for each segment of a worker's trace. A segment
/// ends at an `Event::Compute`.
fn work_rates(events: &[Event]) -> Vec<WorkRate> {
    let (mut rates, mut cache_lines) = (Vec::new(), 0);
    for event in events {
        match *event {
            Event::Read(at, bytes) | Event::Write(at, bytes) => {
                cache_lines += cache_lines_in(&(at..at + bytes))
            }
            Event::Compute(microseconds) => {
                let work = microseconds * MICROSECOND;
                rates.push(WorkRate {
                    per_cache_line: work.checked_div(cache_lines).unwrap_or(0),
                    without_access: if cache_lines == 0 { work } else { 0 },
                });
                cache_lines = 0;
            }
            _ => {}
        }
    }
    if rates.is_empty() {
        rates.push(WorkRate {
            per_cache_line: DEFAULT_CACHE_LINE_TIME,
            without_access: 0,
        });
    }
    rates
}

/// Returns the number of cache lines that a byte range overlaps.
fn cache_lines_in(bytes: &Range<u64>) -> u64 {
    bytes.end.div_ceil(CACHE_LINE_BYTES) - bytes.start / CACHE_LINE_BYTES
}

/// An iterator over a worker's remaining actions. A clone serves as a position to retry from.
#[derive(Debug, Clone)]
pub(crate) struct Script<'e> {
    events: &'e [Event],
    /// Bytes of the first event that have already been accessed.
    offset: u64,
    /// Set if the first event's [`Action::Borrow`] has been returned.
    has_borrowed: bool,
    /// Set if the first event follows an [`Event::Overwrite`].
    is_blind: bool,
    rates: Rc<[WorkRate]>,
    /// Index in `rates` of the current trace segment.
    segment: usize,
}

impl<'e> Script<'e> {
    pub(crate) fn new(events: &'e [Event]) -> Self {
        Self {
            events,
            offset: 0,
            has_borrowed: false,
            is_blind: false,
            rates: work_rates(events).into(),
            segment: 0,
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.events.is_empty()
    }
}

impl Iterator for Script<'_> {
    type Item = Action;

    fn next(&mut self) -> Option<Action> {
        let (&event, rest) = self.events.split_first()?;
        let rate = self.rates.get(self.segment);
        let is_write = matches!(event, Event::Write(..));
        let is_blind = is_write && self.is_blind;
        let access = |range| Access {
            range,
            is_write,
            is_blind,
        };
        let action = match event {
            Event::Read(_, 0) | Event::Write(_, 0) => Action::Work(0),
            Event::Read(at, bytes) | Event::Write(at, bytes) if !self.has_borrowed => {
                self.has_borrowed = true;
                return Some(Action::Borrow {
                    access: access(at..at + bytes),
                    prefault: rest.first() == Some(&Event::Prefault),
                });
            }
            Event::Region(..) | Event::Prefault | Event::Overwrite => Action::Work(0),
            Event::Read(at, bytes) | Event::Write(at, bytes) => {
                let first = at + self.offset;
                let range = first..(first + 1).next_multiple_of(PAGE_BYTES).min(at + bytes);
                self.offset = (range.end - at) % bytes;
                let work = cache_lines_in(&range) * rate.map_or(0, |rate| rate.per_cache_line);
                Action::Access(access(range), work)
            }
            Event::Compute(_) => {
                self.segment += 1;
                Action::Work(rate.map_or(0, |rate| rate.without_access))
            }
            other => Action::Other(other),
        };
        if self.offset == 0 {
            (self.events, self.has_borrowed) = (rest, false);
            self.is_blind = event == Event::Overwrite;
        }
        Some(action)
    }
}
