//! Predicts a program's running time on a cluster by replaying its trace through the real protocol
//! state machines in virtual time.
//!
//! ```text
//!   script ──► worker ─┬─► team: one Peer per station ─────┬──► network: message delays
//!                      └─► heap: Stations and the Leader ──┘
//! ```
//!
//! Every message is one that real stations would send, and has the size of its real frame. A
//! [`Network`] determines its delay. Each machine sends and receives one message at a time, so
//! requests queue at a hot spot.
//!
//! Each machine has one processor, unless the machines share a few ([`scheduler`]). Messages
//! preempt its worker for the times in [`costs`].
//!
//! A trace records borrows, not single loads and stores. A simulated worker therefore touches every
//! page of a borrowed range, in ascending order, even if the program uses only some. If a trace
//! does not record what has changed, every store changes all of its bytes. CPU cache behavior is
//! that of the recording, although partitioning the data over stations would improve it.

mod costs;
mod dirty_bytes;
mod heap;
mod layout;
mod network;
mod scheduler;
mod team;

use std::num::NonZeroUsize;

use plurix::team::Event;
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::script::{PAGE_BYTES, Script};
use layout::Layout;
pub use network::Network;
use network::SimNetwork;

/// One second in picoseconds, the unit of simulated time.
const SECOND: f64 = 1e12;
/// Maximum memory that a simulation may use, in bytes.
const BYTES_MAX: u64 = 8 << 30;

/// The consistency model to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Model {
    /// Weak consistency with home-based pages. Stores become visible at barriers, locks and flags.
    Weak,
    /// Sequential consistency. Each page has an owner, and only one station can write to it at a
    /// time.
    Sequential,
    /// Each phase is a transaction. The page server sends its changes to all holders of the pages.
    Transactional,
    /// Like [`Transactional`](Self::Transactional), but changes stay on the writing station until
    /// another one needs them.
    Invalidate,
}

impl Model {
    /// All models.
    pub const ALL: [Self; 4] = [
        Self::Weak,
        Self::Sequential,
        Self::Transactional,
        Self::Invalidate,
    ];

    /// Returns the name used on the command line and in tables.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Weak => "weak",
            Self::Sequential => "sequential",
            Self::Transactional => "transactional",
            Self::Invalidate => "invalidate",
        }
    }

    /// Returns the approximate size of one station's protocol state, in bytes.
    fn bytes_per_station(self, stations: u64, pages: u64) -> u64 {
        match self {
            Self::Weak => 64 * stations + 4 * pages,
            Self::Sequential => 64 * stations + 16 * pages,
            Self::Transactional | Self::Invalidate => 1500 * stations,
        }
    }
}

/// When and how a team with weak or sequential pages takes checkpoints.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct CheckpointPolicy {
    /// Minimum time between checkpoints, in seconds.
    pub interval: f64,
    /// Whether workers wait until the page server has received the whole checkpoint.
    pub is_blocking: bool,
}

/// The simulated cluster.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
pub struct Cluster {
    /// The network between the machines.
    pub network: Network,
    /// Number of processors that all machines share, as on an emulated network. With `None`, each
    /// machine has its own.
    pub processors: Option<NonZeroUsize>,
    /// The checkpoint policy, or `None` for no checkpoints. Transactional teams ignore it.
    pub checkpoints: Option<CheckpointPolicy>,
}

/// The predicted performance of a program under one model.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Speed {
    /// The consistency model.
    pub model: Model,
    /// The running time, in seconds.
    pub seconds: f64,
    /// The program's total compute time divided by its running time.
    pub speed_up: f64,
    /// Number of pages fetched from other stations or from the page server.
    pub pages: u64,
    /// Number of messages sent.
    pub messages: u64,
    /// Total size of the messages, in bytes.
    pub bytes: u64,
    /// Number of checkpoints taken.
    pub checkpoints: u64,
    /// Number of transaction retries.
    pub retries: u64,
}

impl Speed {
    /// Returns the result of a simulation that took `elapsed` picoseconds, with the message and
    /// byte counts of `network`. The other statistics are zero, for the caller to fill in.
    fn new<M>(model: Model, elapsed: u64, network: &SimNetwork<M>) -> Self {
        Self {
            model,
            seconds: elapsed.max(1) as f64 / SECOND,
            speed_up: 0.0,
            pages: 0,
            messages: network.messages.get(),
            bytes: network.bytes.get(),
            checkpoints: 0,
            retries: 0,
        }
    }
}

/// Returns the total compute time of all workers, in seconds.
#[must_use]
pub fn total_work(workers: &[Vec<Event>]) -> f64 {
    let seconds_of = |event: &Event| match *event {
        Event::Compute(microseconds) => microseconds as f64 / 1e6,
        _ => 0.0,
    };
    workers.iter().flatten().map(seconds_of).sum()
}

/// Replays each worker's trace on a station of its own. The result is deterministic. `on_phase_end`
/// is called after each phase.
///
/// # Errors
/// Returns [`Error::NotTransactional`] if the program needs another model, and [`Error::TooLarge`]
/// if the simulation needs too much memory. Other errors indicate a corrupt trace.
pub fn simulate(
    workers: &[Vec<Event>],
    model: Model,
    cluster: Cluster,
    on_phase_end: &dyn Fn(),
) -> Result<Speed, Error> {
    let (stations, layout) = (workers.len() as u64, Layout::of(workers)?);
    let bytes = stations.saturating_mul(model.bytes_per_station(stations, layout.pages.into()));
    if bytes > BYTES_MAX {
        let gibibytes = bytes >> 30;
        return Err(Error::TooLarge { gibibytes });
    }
    let scripts = workers.iter().map(|events| Script::new(events)).collect();
    let run = match model {
        Model::Weak | Model::Sequential => team::run,
        Model::Transactional | Model::Invalidate => heap::run,
    };
    let speed = run(scripts, &layout, model, cluster, on_phase_end)?;
    let speed_up = total_work(workers) / speed.seconds;
    Ok(Speed { speed_up, ..speed })
}

/// Returns the number of pages that the trace uses. Also checks that workers only release locks
/// that they hold, which the protocols assume.
fn validate_and_count_pages(workers: &[Vec<Event>]) -> Result<u32, Error> {
    let mut end = 1;
    for events in workers {
        let mut held = Vec::new();
        for event in events {
            match *event {
                Event::Read(at, bytes)
                | Event::Write(at, bytes)
                | Event::Prefetch(at, bytes)
                | Event::Region(at, bytes, _) => end = end.max(at.saturating_add(bytes)),
                Event::Changed { page, .. } => end = end.max(u64::from(page) * PAGE_BYTES + 1),
                Event::RacyAccess(at) => end = end.max(at.saturating_add(8)),
                Event::Lock(lock) => held.push(lock),
                Event::Unlock(lock) if held.extract_if(.., |it| *it == lock).count() == 0 => {
                    let error = "a worker releases a lock that it does not hold";
                    return Err(network::protocol_error(error));
                }
                _ => {}
            }
        }
    }
    // Limit the program to 2^28 pages, which leaves address space for aligning its regions.
    let (pages, gibibytes) = (end.div_ceil(PAGE_BYTES), end >> 30);
    match pages < 1 << 28 {
        true => Ok(pages as u32),
        false => Err(Error::TooLarge { gibibytes }),
    }
}

#[cfg(test)]
mod tests;
