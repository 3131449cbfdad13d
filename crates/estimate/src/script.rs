//! What one worker did, cut into actions: memory is touched a page at a time, and the worker's own work is spread over that.

use std::ops::Range;

use plurix::team::Event;

const CACHE_LINE_BYTES: u64 = plurix_wire::CACHE_LINE_BYTES as u64;
/// Memory is touched by pages, so that others can do something meanwhile, and a checkpoint be taken.
pub(crate) const PAGE_BYTES: u64 = plurix_wire::PAGE_BYTES as u64;
/// Picoseconds, in which all times are.
pub(crate) const MICROSECOND: u64 = 1_000_000;
/// What a line of memory takes if nothing is known.
const DEFAULT_CACHE_LINE_TIME: u64 = 1000;

/// Memory that a worker touches, in one page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) range: Range<u64>,
    pub(crate) is_write: bool,
}

impl Access {
    /// The aligned word with this byte.
    pub(crate) fn word(at: u64, is_write: bool) -> Self {
        let range = at & !7..(at & !7) + 8;
        Self { range, is_write }
    }
}

/// What a worker does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// It touches memory, and then works for so long.
    Access(Access, u64),
    /// It works for so long.
    Work(u64),
    /// Any event but those of slices and of work.
    Other(Event),
}

/// What a worker's own work takes. It is known from one thing that it did with others to the next, and spread there over the memory
/// that it touched.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkRate {
    /// For each line of memory.
    per_cache_line: u64,
    /// For all of that part, if it touched none.
    without_access: u64,
}

/// Of each part of a worker's events.
pub(crate) fn work_rates(events: &[Event]) -> Vec<WorkRate> {
    let (mut rates, mut cache_lines) = (Vec::new(), 0);
    for event in events {
        match *event {
            Event::Read(at, bytes) | Event::Write(at, bytes) => {
                cache_lines += cache_lines_in(&(at..at + bytes))
            }
            Event::Compute(microseconds) => {
                let work = microseconds * MICROSECOND;
                let (per_cache_line, without_access) = work
                    .checked_div(cache_lines)
                    .map_or((0, work), |per_cache_line| (per_cache_line, 0));
                rates.push(WorkRate {
                    per_cache_line,
                    without_access,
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

/// Lines of memory in which some bytes are.
fn cache_lines_in(bytes: &Range<u64>) -> u64 {
    bytes.end.div_ceil(CACHE_LINE_BYTES) - bytes.start / CACHE_LINE_BYTES
}

/// The actions that a worker has yet to do. A copy is a place to go back to.
#[derive(Debug, Clone)]
pub(crate) struct Script<'e> {
    events: &'e [Event],
    /// Bytes that are touched of the first of them.
    offset: u64,
    rates: &'e [WorkRate],
}

impl<'e> Script<'e> {
    pub(crate) fn new(events: &'e [Event], rates: &'e [WorkRate]) -> Self {
        Self {
            events,
            offset: 0,
            rates,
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
        let action = match event {
            Event::Read(_, 0) | Event::Write(_, 0) => Action::Work(0),
            Event::Read(at, bytes) | Event::Write(at, bytes) => {
                let first = at + self.offset;
                let range = first..(first + 1).next_multiple_of(PAGE_BYTES).min(at + bytes);
                self.offset = (range.end - at) % bytes;
                let work = cache_lines_in(&range)
                    * self.rates.first().map_or(0, |rate| rate.per_cache_line);
                let is_write = matches!(event, Event::Write(..));
                Action::Access(Access { range, is_write }, work)
            }
            Event::Compute(_) => Action::Work(
                self.rates
                    .split_off_first()
                    .map_or(0, |rate| rate.without_access),
            ),
            other => Action::Other(other),
        };
        if self.offset == 0 {
            self.events = rest;
        }
        Some(action)
    }
}
