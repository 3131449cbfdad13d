//! A trace as bytes: a line of JSON, then for each worker what it did, compressed by DEFLATE in the form of zlib (RFC 1950).
//!
//! ```text
//!  {"plurix_trace":1,"bytes":…,"workers":[{"events":…,"length":…},…]}\n
//!  worker 0, `length` bytes ┐
//!  worker 1                 ├─ inflated: for each event a byte that says which, then numbers
//!  …                        ┘
//! ```
//!
//! Numbers have 7 bits in each byte, the lowest first, and a set eighth bit if more follow. Where memory begins is told as
//! the distance from the end of the memory before, doubled, and one less than its double if it goes back.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use plurix::team::Event;
use serde::{Deserialize, Serialize};

use super::player::PAGE_BYTES;
use crate::app::AppError;

/// All workers together work no longer, in microseconds: a hundred days. Simulations count twice as many in 64 bits.
const WORK_MAX: u128 = 100 * 24 * 60 * 60 * 1_000_000;

/// No trace has more events of one worker: what says so is damaged.
const EVENTS_MAX: u64 = 1 << 32;

/// What the workers of a program did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// Length of the memory that they share.
    pub bytes: u64,
    /// Of each page that a worker touched it is not known what was touched.
    pub is_by_page: bool,
    /// For each worker, in its order.
    pub workers: Vec<Vec<Event>>,
}

#[derive(Serialize, Deserialize)]
struct Head {
    plurix_trace: u32,
    bytes: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    by_page: bool,
    workers: Vec<Part>,
}

#[derive(Serialize, Deserialize)]
struct Part {
    events: u64,
    length: u64,
}

impl Trace {
    /// How many events there are.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.workers.iter().map(|events| events.len() as u64).sum()
    }

    /// The trace as a file has it.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let bodies: Vec<Vec<u8>> = self.workers.iter().map(|events| deflate(events)).collect();
        let parts = self.workers.iter().zip(&bodies).map(|(events, body)| Part {
            events: events.len() as u64,
            length: body.len() as u64,
        });
        let head = Head {
            plurix_trace: 1,
            bytes: self.bytes,
            by_page: self.is_by_page,
            workers: parts.collect(),
        };
        let mut encoded = serde_json::to_vec(&head).expect("numbers can be written");
        encoded.push(b'\n');
        bodies.iter().for_each(|body| encoded.extend(body));
        encoded
    }

    /// Reads what [`encode`](Self::encode) has made.
    ///
    /// # Errors
    /// [`AppError::Input`] if it is none, or not whole.
    pub fn decode(encoded: &[u8]) -> Result<Self, AppError> {
        let none =
            || AppError::Input("it is no trace of this version, or not a whole one".to_owned());
        let end = encoded
            .iter()
            .position(|byte| *byte == b'\n')
            .ok_or_else(none)?;
        let head: Head = serde_json::from_slice(&encoded[..end]).map_err(|_| none())?;
        let mut rest = &encoded[end + 1..];
        let mut workers = Vec::new();
        for part in &head.workers {
            let length = usize::try_from(part.length).map_err(|_| none())?;
            let (body, behind) = rest.split_at_checked(length).ok_or_else(none)?;
            rest = behind;
            workers.push(inflate(body, part.events).ok_or_else(none)?);
        }
        let is_whole = head.plurix_trace == 1 && rest.is_empty() && !workers.is_empty();
        let trace = Self {
            bytes: head.bytes,
            is_by_page: head.by_page,
            workers,
        };
        match is_whole && trace.is_possible() {
            true => Ok(trace),
            false => Err(none()),
        }
    }

    /// Whether all that is touched is there, all workers have the same phases, and their work is not endless.
    fn is_possible(&self) -> bool {
        let work = |event: &Event| match *event {
            Event::Work(microseconds) => u128::from(microseconds),
            _ => 0,
        };
        if self.workers.iter().flatten().map(work).sum::<u128>() > WORK_MAX {
            return false;
        }
        let is_there = |event: &Event| match *event {
            Event::Read(at, bytes) | Event::Write(at, bytes) => {
                let is_whole = |it: u64| !self.is_by_page || it.is_multiple_of(PAGE_BYTES as u64);
                let ends_within = at.checked_add(bytes).is_some_and(|end| end <= self.bytes);
                ends_within && is_whole(at) && is_whole(bytes)
            }
            Event::Race(at) => at.is_multiple_of(8) && at < self.bytes,
            _ => true,
        };
        let mut phases = self.workers.iter().map(|events| phases(events));
        let first = phases.next();
        let are_same = phases.all(|count| Some(count) == first);
        let ends = |events: &Vec<Event>| events.last() == Some(&Event::EndPhase);
        are_same && self.workers.iter().all(ends) && self.workers.iter().flatten().all(is_there)
    }

    /// How many phases there are.
    #[must_use]
    pub fn phases(&self) -> u64 {
        self.workers.first().map_or(0, |events| phases(events))
    }
}

fn phases(events: &[Event]) -> u64 {
    let ends = events.iter().filter(|event| **event == Event::EndPhase);
    ends.count() as u64
}

fn deflate(events: &[Event]) -> Vec<u8> {
    let mut plain = Vec::new();
    let mut last = 0;
    for event in events {
        let (kind, numbers): (u8, [Option<u64>; 2]) = match *event {
            Event::Read(at, bytes) => (0, [Some(distance(&mut last, at, bytes)), Some(bytes)]),
            Event::Write(at, bytes) => (1, [Some(distance(&mut last, at, bytes)), Some(bytes)]),
            Event::Race(at) => (2, [Some(distance(&mut last, at, 0)), None]),
            Event::Meet => (3, [None; 2]),
            Event::EndPhase => (4, [None; 2]),
            Event::Lock(lock) => (5, [Some(lock.into()), None]),
            Event::Unlock(lock) => (6, [Some(lock.into()), None]),
            Event::Raise(flag, value) => (7, [Some(flag.into()), Some(value)]),
            Event::Await(flag, least) => (8, [Some(flag.into()), Some(least)]),
            Event::Count(counter, value) => (9, [Some(counter.into()), Some(value)]),
            Event::Work(microseconds) => (10, [Some(microseconds), None]),
        };
        plain.push(kind);
        numbers
            .into_iter()
            .flatten()
            .for_each(|number| put(&mut plain, number));
    }
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    let written = encoder.write_all(&plain).and_then(|()| encoder.finish());
    written.expect("a vector takes everything")
}

fn inflate(body: &[u8], count: u64) -> Option<Vec<Event>> {
    let mut plain = Vec::new();
    // An event has at most 21 bytes.
    let most = 21 * count.min(EVENTS_MAX);
    let mut decoder = ZlibDecoder::new(body).take(most + 1);
    decoder.read_to_end(&mut plain).ok()?;
    let mut rest = &plain[..];
    let mut events = Vec::new();
    let mut last = 0;
    while let Some((kind, behind)) = rest.split_first() {
        rest = behind;
        let mut next = || take(&mut rest);
        events.push(match kind {
            0 | 1 => {
                let (at, bytes) = (go(last, next()?), next()?);
                last = at.wrapping_add(bytes);
                match kind {
                    0 => Event::Read(at, bytes),
                    _ => Event::Write(at, bytes),
                }
            }
            2 => {
                last = go(last, next()?);
                Event::Race(last)
            }
            3 => Event::Meet,
            4 => Event::EndPhase,
            5 => Event::Lock(next()?.try_into().ok()?),
            6 => Event::Unlock(next()?.try_into().ok()?),
            7 => Event::Raise(next()?.try_into().ok()?, next()?),
            8 => Event::Await(next()?.try_into().ok()?, next()?),
            9 => Event::Count(next()?.try_into().ok()?, next()?),
            10 => Event::Work(next()?),
            _ => return None,
        });
    }
    (events.len() as u64 == count).then_some(events)
}

/// From the end of the memory before to `at`; goes on behind `bytes`.
fn distance(last: &mut u64, at: u64, bytes: u64) -> u64 {
    let way = at.wrapping_sub(*last) as i64;
    *last = at + bytes;
    ((way << 1) ^ (way >> 63)) as u64
}

fn go(last: u64, way: u64) -> u64 {
    let back = 0_u64.wrapping_sub(way & 1);
    last.wrapping_add((way >> 1) ^ back)
}

fn put(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn trace() -> Trace {
        let one = vec![
            Event::Write(4096, 800),
            Event::Read(8, 100),
            Event::Race(4088),
            Event::Work(300),
            Event::Meet,
            Event::Lock(7),
            Event::Unlock(7),
            Event::Raise(1, u64::MAX),
            Event::EndPhase,
            Event::Count(3, 1),
            Event::EndPhase,
        ];
        let other = vec![Event::Await(1, 9), Event::EndPhase, Event::EndPhase];
        Trace {
            is_by_page: false,
            bytes: 8192,
            workers: vec![one, other],
        }
    }

    #[test]
    fn a_trace_is_read_back_and_no_part_of_it() {
        let trace = trace();
        let encoded = trace.encode();
        assert_eq!(Trace::decode(&encoded).expect("it is whole"), trace);
        assert_eq!((trace.events(), trace.phases()), (14, 2));
        for length in 0..encoded.len() {
            assert!(Trace::decode(&encoded[..length]).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn what_no_program_can_have_done_is_refused() {
        let mut beyond = trace();
        beyond.workers[0][1] = Event::Read(8000, 193);
        let mut fewer_phases = trace();
        fewer_phases.workers[1].remove(1);
        let mut endless = trace();
        endless.workers[0][3] = Event::Work(u64::MAX);
        for wrong in [beyond, fewer_phases, endless] {
            assert!(Trace::decode(&wrong.encode()).is_err(), "{wrong:?}");
        }
    }
}
