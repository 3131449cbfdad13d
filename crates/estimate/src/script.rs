//! What one worker did, cut into actions: memory is touched a page at a time, and the worker's own work is spread over that.

use std::ops::Range;

use plurix::team::Event;

const LINE_BYTES: u64 = plurix_wire::LINE_BYTES as u64;
/// Memory is touched by pages, so that others can do something meanwhile, and a checkpoint be taken.
pub(crate) const PAGE_BYTES: u64 = plurix_wire::PAGE_BYTES as u64;
/// Picoseconds, in which all times are.
pub(crate) const MICROSECOND: u64 = 1_000_000;
/// What a line of memory takes if nothing is known.
const LINE: u64 = 1000;

/// Memory that a worker touches, in one page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Access {
    pub(crate) range: Range<u64>,
    pub(crate) writes: bool,
}

impl Access {
    /// The aligned word with this byte.
    pub(crate) fn word(at: u64, writes: bool) -> Self {
        let range = at & !7..(at & !7) + 8;
        Self { range, writes }
    }
}

/// What a worker does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Action {
    /// It touches memory, and then works for so long.
    Touch(Access, u64),
    /// It works for so long.
    Work(u64),
    /// Any event but those of slices and of work.
    Other(Event),
}

/// What a worker's own work takes. It is known from one thing that it did with others to the next, and spread there over the memory
/// that it touched.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// For each line of memory.
    line: u64,
    /// For all of that part, if it touched none.
    alone: u64,
}

/// Of each part of a worker's events.
pub(crate) fn paces(events: &[Event]) -> Vec<Pace> {
    let (mut paces, mut lines) = (Vec::new(), 0);
    for event in events {
        match *event {
            Event::Read(at, bytes) | Event::Write(at, bytes) => {
                lines += lines_of(&(at..at + bytes))
            }
            Event::Work(microseconds) => {
                let work = microseconds * MICROSECOND;
                let (line, alone) = work.checked_div(lines).map_or((0, work), |line| (line, 0));
                paces.push(Pace { line, alone });
                lines = 0;
            }
            _ => {}
        }
    }
    if paces.is_empty() {
        paces.push(Pace {
            line: LINE,
            alone: 0,
        });
    }
    paces
}

/// Lines of memory in which some bytes are.
fn lines_of(bytes: &Range<u64>) -> u64 {
    bytes.end.div_ceil(LINE_BYTES) - bytes.start / LINE_BYTES
}

/// The actions that a worker has yet to do. A copy is a place to go back to.
#[derive(Debug, Clone)]
pub(crate) struct Script<'e> {
    events: &'e [Event],
    /// Bytes that are touched of the first of them.
    done: u64,
    paces: &'e [Pace],
}

impl<'e> Script<'e> {
    pub(crate) fn new(events: &'e [Event], paces: &'e [Pace]) -> Self {
        Self {
            events,
            done: 0,
            paces,
        }
    }

    pub(crate) fn is_over(&self) -> bool {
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
                let first = at + self.done;
                let range = first..(first + 1).next_multiple_of(PAGE_BYTES).min(at + bytes);
                self.done = (range.end - at) % bytes;
                let work = lines_of(&range) * self.paces.first().map_or(0, |pace| pace.line);
                let writes = matches!(event, Event::Write(..));
                Action::Touch(Access { range, writes }, work)
            }
            Event::Work(_) => {
                Action::Work(self.paces.split_off_first().map_or(0, |pace| pace.alone))
            }
            other => Action::Other(other),
        };
        if self.done == 0 {
            self.events = rest;
        }
        Some(action)
    }
}
