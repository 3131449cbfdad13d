//! The trace file format: one line of JSON, followed by one zlib stream (RFC 1950) of events per
//! worker.
//!
//! ```text
//!  {"plurix_trace":3,"bytes":…,"workers":[{"events":…,"length":…},…]}\n
//!  worker 0, `length` bytes ┐
//!  worker 1                 ├─ decompressed: per event, a tag byte followed by its operands
//!  …                        ┘
//! ```
//!
//! Operands are LEB128 varints. An address is stored as the zigzag-encoded distance from the end of
//! the previous access.

use std::io::{Read, Write};

use flate2::Compression;
use flate2::read::ZlibDecoder;
use flate2::write::ZlibEncoder;
use plurix::team::Event;
use serde::{Deserialize, Serialize};

use crate::PAGE_BYTES;

/// The version of the format.
const VERSION: u32 = 3;

/// Maximum total compute time of all workers: 100 days, in microseconds. The simulator must be able
/// to represent twice this time in 64 bits.
const MAX_WORK_MICROS: u128 = 100 * 24 * 60 * 60 * 1_000_000;

/// Maximum number of events per worker. A header that declares more is considered corrupt.
const MAX_EVENTS: u64 = 1 << 32;

/// The recorded memory accesses and synchronization events of a program's workers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trace {
    /// Size of the shared memory in bytes.
    pub bytes: u64,
    /// Whether accesses were recorded per page, so that the exact bytes are unknown.
    pub is_page_granular: bool,
    /// The events of each worker, in program order.
    pub workers: Vec<Vec<Event>>,
}

/// The data is not a complete trace in a supported version of the format.
#[derive(Debug, thiserror::Error)]
#[error("invalid or truncated trace, or unsupported version")]
pub struct InvalidTrace;

#[derive(Serialize, Deserialize)]
struct Header {
    plurix_trace: u32,
    bytes: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    by_page: bool,
    workers: Vec<WorkerHeader>,
}

#[derive(Serialize, Deserialize)]
struct WorkerHeader {
    events: u64,
    length: u64,
}

impl Trace {
    /// Returns the total number of events.
    #[must_use]
    pub fn events(&self) -> u64 {
        self.workers.iter().map(|events| events.len() as u64).sum()
    }

    /// Serializes the trace in the file format.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let bodies: Vec<Vec<u8>> = self.workers.iter().map(|events| deflate(events)).collect();
        let headers = self.workers.iter().zip(&bodies);
        let headers = headers.map(|(events, body)| WorkerHeader {
            events: events.len() as u64,
            length: body.len() as u64,
        });
        let header = Header {
            plurix_trace: VERSION,
            bytes: self.bytes,
            by_page: self.is_page_granular,
            workers: headers.collect(),
        };
        let mut encoded =
            serde_json::to_vec(&header).expect("the header contains only numbers and flags");
        encoded.push(b'\n');
        bodies.iter().for_each(|body| encoded.extend(body));
        encoded
    }

    /// Parses the output of [`encode`](Self::encode).
    pub fn decode(encoded: &[u8]) -> Result<Self, InvalidTrace> {
        let trace = Self::parse(encoded).filter(Self::is_valid);
        trace.ok_or(InvalidTrace)
    }

    fn parse(encoded: &[u8]) -> Option<Self> {
        let end = encoded.iter().position(|byte| *byte == b'\n')?;
        let header: Header = serde_json::from_slice(&encoded[..end]).ok()?;
        let mut rest = &encoded[end + 1..];
        let mut workers = Vec::new();
        for worker in &header.workers {
            let body = rest.split_off(..usize::try_from(worker.length).ok()?)?;
            workers.push(inflate(body, worker.events)?);
        }
        let is_complete = header.plurix_trace == VERSION && rest.is_empty() && !workers.is_empty();
        is_complete.then_some(Self {
            bytes: header.bytes,
            is_page_granular: header.by_page,
            workers,
        })
    }

    /// Returns whether all accesses are in bounds, all workers have the same number of phases, and
    /// the total compute time is within its limit.
    fn is_valid(&self) -> bool {
        let work = |event: &Event| match *event {
            Event::Compute(microseconds) => u128::from(microseconds),
            _ => 0,
        };
        if self.workers.iter().flatten().map(work).sum::<u128>() > MAX_WORK_MICROS {
            return false;
        }
        let fits = |offset: u64, bytes| {
            offset
                .checked_add(bytes)
                .is_some_and(|end| end <= self.bytes)
        };
        let is_aligned = |it: u64| !self.is_page_granular || it.is_multiple_of(PAGE_BYTES as u64);
        let is_in_bounds = |event: &Event| match *event {
            Event::Read(offset, bytes) | Event::Write(offset, bytes) => {
                fits(offset, bytes) && is_aligned(offset) && is_aligned(bytes)
            }
            Event::RacyAccess(offset) => offset.is_multiple_of(8) && offset < self.bytes,
            Event::Prefetch(offset, bytes) | Event::Region(offset, bytes, _) => fits(offset, bytes),
            Event::Changed { page, .. } => u64::from(page) < self.bytes / PAGE_BYTES as u64,
            _ => true,
        };
        self.workers.iter().all(|events| {
            phases(events) == self.phases()
                && events.last() == Some(&Event::EndPhase)
                && events.iter().all(is_in_bounds)
        })
    }

    /// Returns the number of phases.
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
    let mut raw = Vec::new();
    let mut last = 0;
    for event in events {
        let mut delta = |offset, bytes| encode_delta(&mut last, offset, bytes);
        let (kind, operands): (u8, &[u64]) = match *event {
            Event::Read(offset, bytes) => (0, &[delta(offset, bytes), bytes]),
            Event::Write(offset, bytes) => (1, &[delta(offset, bytes), bytes]),
            Event::RacyAccess(offset) => (2, &[delta(offset, 0)]),
            Event::Barrier => (3, &[]),
            Event::EndPhase => (4, &[]),
            Event::Lock(lock) => (5, &[lock.into()]),
            Event::Unlock(lock) => (6, &[lock.into()]),
            Event::SetFlag(flag, value) => (7, &[flag.into(), value]),
            Event::WaitFlag(flag, min) => (8, &[flag.into(), min]),
            Event::FetchAdd(counter, value) => (9, &[counter.into(), value]),
            Event::Compute(microseconds) => (10, &[microseconds]),
            Event::Region(offset, bytes, block) => (11, &[offset, bytes, block.into()]),
            Event::Prefetch(offset, bytes) => (12, &[offset, bytes]),
            Event::Prefault => (13, &[]),
            Event::Changed {
                page,
                cache_lines,
                bytes,
            } => (14, &[page.into(), cache_lines, bytes.into()]),
            Event::Overwrite => (15, &[]),
        };
        raw.push(kind);
        operands.iter().for_each(|it| write_varint(&mut raw, *it));
    }
    let mut encoder = ZlibEncoder::new(Vec::new(), Compression::default());
    let written = encoder.write_all(&raw).and_then(|()| encoder.finish());
    written.expect("writing to a Vec cannot fail")
}

fn inflate(body: &[u8], count: u64) -> Option<Vec<Event>> {
    let mut raw = Vec::new();
    // An encoded event is at most 26 bytes long.
    let max_bytes = 26 * count.min(MAX_EVENTS);
    let mut decoder = ZlibDecoder::new(body).take(max_bytes + 1);
    decoder.read_to_end(&mut raw).ok()?;
    let mut rest = &raw[..];
    let mut events = Vec::new();
    let mut last = 0;
    while let Some(kind) = rest.split_off_first() {
        let mut next = || read_varint(&mut rest);
        events.push(match kind {
            0 | 1 => {
                let (offset, bytes) = (apply_delta(last, next()?), next()?);
                last = offset.wrapping_add(bytes);
                match kind {
                    0 => Event::Read(offset, bytes),
                    _ => Event::Write(offset, bytes),
                }
            }
            2 => {
                last = apply_delta(last, next()?);
                Event::RacyAccess(last)
            }
            3 => Event::Barrier,
            4 => Event::EndPhase,
            5 => Event::Lock(next()?.try_into().ok()?),
            6 => Event::Unlock(next()?.try_into().ok()?),
            7 => Event::SetFlag(next()?.try_into().ok()?, next()?),
            8 => Event::WaitFlag(next()?.try_into().ok()?, next()?),
            9 => Event::FetchAdd(next()?.try_into().ok()?, next()?),
            10 => Event::Compute(next()?),
            11 => Event::Region(next()?, next()?, next()?.try_into().ok()?),
            12 => Event::Prefetch(next()?, next()?),
            13 => Event::Prefault,
            14 => Event::Changed {
                page: next()?.try_into().ok()?,
                cache_lines: next()?,
                bytes: next()?.try_into().ok()?,
            },
            15 => Event::Overwrite,
            _ => return None,
        });
    }
    (events.len() as u64 == count).then_some(events)
}

/// Returns the zigzag-encoded distance from `last` to `offset`, and advances `last` to the end of
/// the access.
fn encode_delta(last: &mut u64, offset: u64, bytes: u64) -> u64 {
    let delta = offset.wrapping_sub(*last) as i64;
    *last = offset + bytes;
    ((delta << 1) ^ (delta >> 63)) as u64
}

fn apply_delta(last: u64, delta: u64) -> u64 {
    let sign = 0_u64.wrapping_sub(delta & 1);
    last.wrapping_add((delta >> 1) ^ sign)
}

fn write_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = bytes.split_off_first()?;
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
            Event::RacyAccess(4088),
            Event::Compute(300),
            Event::Barrier,
            Event::Lock(7),
            Event::Unlock(7),
            Event::SetFlag(1, u64::MAX),
            Event::EndPhase,
            Event::FetchAdd(3, 1),
            Event::Region(4096, 4096, 4096),
            Event::Prefetch(0, 9),
            Event::Prefault,
            Event::Overwrite,
            Event::Changed {
                page: 1,
                cache_lines: u64::MAX,
                bytes: 4100,
            },
            Event::EndPhase,
        ];
        let other = vec![Event::WaitFlag(1, 9), Event::EndPhase, Event::EndPhase];
        Trace {
            is_page_granular: false,
            bytes: 8192,
            workers: vec![one, other],
        }
    }

    #[test]
    fn trace_round_trips_and_truncation_is_detected() {
        let trace = trace();
        let encoded = trace.encode();
        assert_eq!(Trace::decode(&encoded).unwrap(), trace);
        assert_eq!((trace.events(), trace.phases()), (19, 2));
        for length in 0..encoded.len() {
            assert!(Trace::decode(&encoded[..length]).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn inconsistent_traces_are_rejected() {
        let mut beyond = trace();
        beyond.workers[0][1] = Event::Read(8000, 193);
        let mut fewer_phases = trace();
        fewer_phases.workers[1].remove(1);
        let mut endless = trace();
        endless.workers[0][3] = Event::Compute(u64::MAX);
        for invalid in [beyond, fewer_phases, endless] {
            assert!(Trace::decode(&invalid.encode()).is_err(), "{invalid:?}");
        }
    }
}
