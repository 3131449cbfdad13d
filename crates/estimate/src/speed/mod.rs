//! How fast a recorded program is on many machines: the state machines of Plurix play it, in virtual time.
//!
//! ```text
//!   script ──► worker ──► team: a Peer at each station ─────────────┬──► network: what messages take
//!                     └─► heap: Stations, and the Leader ───────────┘
//! ```
//!
//! Each message is one that real stations would send, and as long as its frame. What that takes follows from a [`Network`]: a
//! machine sends one message after the other, and receives them so. So whoever all others want something of makes them wait in line.
//!
//! Left out is what state machines do not decide. A station answers others at once, as if by a processor of its own, and the
//! protocol's own work is that for a message and for its bytes. A trace has no values, so each store changes all of its bytes. The
//! memory of a processor, which is better used if each station has a part of the data, is as it was for the recording.

mod dirty_bytes;
mod heap;
mod network;
mod team;

use std::ops::Range;

use plurix::team::Event;
use plurix_wire::{Coherence, Consistency, PageNumber};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::script::{Access, PAGE_BYTES, Script, work_rates};
pub use network::Network;
use network::SimNetwork;

/// In picoseconds, in which the network counts.
const SECOND: f64 = 1e12;
/// Memory that a simulation may take.
const BYTES_MAX: u64 = 8 << 30;

/// What stations see of each other's stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Model {
    /// From barrier to barrier, and with locks and flags. Pages have homes.
    Weak,
    /// At once. Pages have owners, and one station alone can store to a page.
    Sequential,
    /// When a phase has ended, which is a transaction. The page server sends its changes to all who have the pages.
    Transactional,
    /// The same, but changes stay with their station until somebody needs them.
    Invalidate,
}

impl Model {
    /// All of them.
    pub const ALL: [Self; 4] = [
        Self::Weak,
        Self::Sequential,
        Self::Transactional,
        Self::Invalidate,
    ];

    /// Its name in commands and tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Weak => "weak",
            Self::Sequential => "sequential",
            Self::Transactional => "transactional",
            Self::Invalidate => "invalidate",
        }
    }

    /// About what each of so many stations knows of the others and of so many pages, in bytes.
    fn bytes_per_station(self, stations: u64, pages: u64) -> u64 {
        match self {
            Self::Weak => 64 * stations + 4 * pages,
            Self::Sequential => 64 * stations + 16 * pages,
            Self::Transactional | Self::Invalidate => 400 * stations,
        }
    }
}

/// Recovery lines of a team on weak or sequential pages.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CheckpointPolicy {
    /// From one to the next at least, in seconds.
    pub interval: f64,
    /// Workers wait until the page server has all of one.
    pub is_blocking: bool,
}

/// Where a program runs.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Cluster {
    /// What is between its machines.
    pub network: Network,
    /// When lines are taken. Transactional teams have none.
    pub checkpoints: Option<CheckpointPolicy>,
}

/// How fast a program would be.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Speed {
    /// On which memory.
    pub model: Model,
    /// How long it would run, in seconds.
    pub seconds: f64,
    /// How many times as fast that is as its work on one station.
    pub speed_up: f64,
    /// Pages that came from another station, or from the page server.
    pub pages: u64,
    /// Messages.
    pub messages: u64,
    /// Bytes in them.
    pub bytes: u64,
    /// Recovery lines that were taken.
    pub checkpoints: u64,
    /// Transactions that ran again.
    pub retries: u64,
}

/// What was counted.
struct Counters {
    /// In picoseconds.
    elapsed: u64,
    pages: u64,
    messages: u64,
    bytes: u64,
    checkpoints: u64,
    retries: u64,
}

impl Counters {
    fn new<M>(elapsed: u64, network: &SimNetwork<M>) -> Self {
        let (messages, bytes) = (network.messages.get(), network.bytes.get());
        Self {
            elapsed,
            pages: 0,
            messages,
            bytes,
            checkpoints: 0,
            retries: 0,
        }
    }
}

/// The page of an access, and its bytes there.
fn page_and_range(access: &Access) -> (PageNumber, Range<usize>) {
    let page = PageNumber((access.range.start / PAGE_BYTES) as u32);
    let at = |offset: u64| (offset - page.offset()) as usize;
    (page, at(access.range.start)..at(access.range.end))
}

/// What the program's own work takes, in seconds, if one station does all of it.
#[must_use]
pub fn total_work(workers: &[Vec<Event>]) -> f64 {
    let seconds_of = |event: &Event| match *event {
        Event::Compute(microseconds) => microseconds as f64 / 1e6,
        _ => 0.0,
    };
    workers.iter().flatten().map(seconds_of).sum()
}

/// Plays what each worker did on a station of its own. The same gives the same figures. `on_phase_end` is called each time that a phase has
/// ended.
///
/// # Errors
/// [`Error::NotTransactional`] if the program needs another model, [`Error::TooLarge`]; the others are of a damaged trace.
pub fn simulate(
    workers: &[Vec<Event>],
    model: Model,
    cluster: Cluster,
    on_phase_end: &dyn Fn(),
) -> Result<Speed, Error> {
    let (stations, pages) = (workers.len() as u64, validate_and_count_pages(workers)?);
    let bytes = stations.saturating_mul(model.bytes_per_station(stations, pages.into()));
    if bytes > BYTES_MAX {
        return Err(Error::TooLarge {
            gibibytes: bytes >> 30,
        });
    }
    let rates: Vec<_> = workers.iter().map(|events| work_rates(events)).collect();
    let scripts = workers.iter().zip(&rates);
    let scripts = scripts
        .map(|(events, rates)| Script::new(events, rates))
        .collect();
    let counters = match model {
        Model::Weak => team::run(scripts, pages, Consistency::Weak, cluster, on_phase_end),
        Model::Sequential => team::run(
            scripts,
            pages,
            Consistency::Sequential,
            cluster,
            on_phase_end,
        ),
        Model::Transactional => heap::run(
            scripts,
            pages,
            Coherence::Update,
            cluster.network,
            on_phase_end,
        ),
        Model::Invalidate => heap::run(
            scripts,
            pages,
            Coherence::Invalidate,
            cluster.network,
            on_phase_end,
        ),
    };
    let Counters {
        elapsed,
        pages,
        messages,
        bytes,
        checkpoints,
        retries,
    } = counters?;
    let seconds = elapsed.max(1) as f64 / SECOND;
    let speed_up = total_work(workers) / seconds;
    Ok(Speed {
        model,
        seconds,
        speed_up,
        pages,
        messages,
        bytes,
        checkpoints,
        retries,
    })
}

/// How many pages the workers need. Looks as well at what protocols take for granted: that who gives a lock back has it.
fn validate_and_count_pages(workers: &[Vec<Event>]) -> Result<u32, Error> {
    let mut end = 1;
    for events in workers {
        let mut held = Vec::new();
        for event in events {
            match *event {
                Event::Read(at, bytes) | Event::Write(at, bytes) => {
                    end = end.max(at.saturating_add(bytes))
                }
                Event::RacyAccess(at) => end = end.max(at.saturating_add(8)),
                Event::Lock(lock) => held.push(lock),
                Event::Unlock(lock) if held.extract_if(.., |it| *it == lock).count() == 0 => {
                    return Err(network::protocol_error(
                        "a worker gives a lock back that it does not have",
                    ));
                }
                _ => {}
            }
        }
    }
    // The desk of a transactional team lies behind them.
    let pages = u32::try_from(end.div_ceil(PAGE_BYTES))
        .ok()
        .filter(|pages| *pages < 1 << 28);
    pages.ok_or(Error::TooLarge {
        gibibytes: end >> 30,
    })
}

#[cfg(test)]
mod tests;
