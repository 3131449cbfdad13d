//! A whole Plurix cluster in one thread: the real protocol, the real log on a simulated disk and
//! the real transaction memory, in virtual time, with faults, all of it decided by one seed. The
//! same seed gives the same run, to the last byte.
//!
//! ```text
//!   seed --> plan: sizes, limits, faults (swarm)
//!               |
//!               v
//!   world: queue of events in virtual time <----------- nemesis: what breaks
//!     | member: station, memory, script                        |
//!     |     or: the library, in a coroutine, with its program  |
//!     |     or: a part of a team, with its workers             |
//!     | network: ordered links with delay and loss <-----------+
//!     | server: leader, store, simulated disk <----------------+
//!     v
//!   oracles: what the log says is the truth --> the first violation ends the run
//! ```
//!
//! Several page servers are simulated in a world of their own (`servers/`), with programs that only write and read.
//!
//! A run is a function of its seed and of a [`Mask`], which [`shrink()`] makes as small as it can when
//! the run fails; [`record`] tells the story of one, in lines or as a [chart](RecordedRun::svg).
//!
//! To add a fault: a variant of `nemesis::Fault` and its stroke. To add an oracle: a file in
//! `oracle/` that names its source, and the place in the run where it looks. To see that an oracle
//! works: a [`Mutant`], a bug planted on purpose in the code under test.

mod chart;
mod clock;
mod event_queue;
mod history;
mod library;
mod mask;
mod message_summary;
mod named_enum;
mod nemesis;
mod network;
pub mod oracle;
mod panics;
mod plan;
mod program;
mod random;
mod recorded_run;
mod replicated;
mod rogue_client;
mod scale;
mod server;
mod shrink;
mod station_driver;
mod stats;
mod team;
mod trace;
mod workload;
mod world;

use plurix_wire::mutant;
pub use plurix_wire::mutant::Mutant;
use serde::Serialize;

pub use mask::{Mask, NumberSet, ParseNumberSetError};
pub use oracle::Violation;
pub use panics::install_quiet_panic_hook;
pub use random::Random;
pub use recorded_run::{RecordedRun, record, run_twice};
pub use scale::{Clock, ScaleMetrics, Traffic, measure_scale};
pub use shrink::{Progress, shrink};
pub use stats::{CoveragePoint, RunStats};
use trace::{Trace, TraceOptions};
use world::World;

/// What is simulated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Target {
    /// A page server and stations that run transactions.
    #[default]
    Cluster,
    /// A team of stations on weak memory.
    Team,
    /// Several page servers with one log.
    Servers,
}

impl Target {
    /// Where a planted bug can be found.
    #[must_use]
    pub fn for_mutant(mutant: Mutant) -> Self {
        match mutant.affects_teams() {
            true => Self::Team,
            false if mutant.affects_replication() => Self::Servers,
            false => Self::Cluster,
        }
    }
}

/// How to run a seed.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// What is simulated.
    pub target: Target,
    /// A bug to plant; only in a build with debug assertions.
    pub mutant: Option<Mutant>,
    /// What to leave out.
    pub mask: Mask,
    /// Judge what programs saw by the black-box check alone; every seed then collects a history.
    pub black_box_only: bool,
    /// If not zero, faults go on until the log has had so many commits, and the seed's mix is made
    /// fit for that: nobody pauses, links are quick, faults are rarer.
    pub commits: u64,
}

/// What became of one seed.
#[derive(Debug, Clone, Serialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// What was left out.
    pub mask: Mask,
    /// What went wrong, if anything did.
    pub failure: Option<Failure>,
    /// The hash of the whole trace: equal for two runs that were the same.
    pub trace_hash: String,
    /// Virtual time of the run, in nanoseconds.
    pub virtual_ns: u64,
    /// Fault strokes whose time came, masked out or not.
    pub fault_count: u64,
    /// Stations that there are, masked out or not.
    pub stations: usize,
    /// What happened, counted.
    pub stats: RunStats,
}

/// Why a run ended before its end.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
#[error("{oracle}: {message}")]
pub struct Failure {
    /// The oracle that noticed; `panic` if the code under test did.
    pub oracle: String,
    /// What it saw.
    pub message: String,
    /// Where the code panicked, if it did and [`install_quiet_panic_hook`] was called before.
    pub location: Option<String>,
}

impl Failure {
    /// Whether both are signs of the same bug, as far as anybody can tell from outside.
    #[must_use]
    pub fn is_same_bug(&self, other: &Self) -> bool {
        (&self.oracle, &self.location) == (&other.oracle, &other.location)
    }
}

impl From<Violation> for Failure {
    fn from(violation: Violation) -> Self {
        Self {
            oracle: violation.oracle.to_owned(),
            message: violation.what,
            location: None,
        }
    }
}

/// Runs one seed from its beginning to its end, or to the first violation. A panic in the code
/// under test is a violation like any other.
///
/// # Panics
/// If a bug is to be planted that this build does not have.
#[must_use]
pub fn run(seed: u64, options: &Options) -> Report {
    run_recording(seed, options, TraceOptions::default()).0
}

fn run_recording(seed: u64, options: &Options, recording: TraceOptions) -> (Report, Trace) {
    assert!(
        options.mutant.is_none() || mutant::AVAILABLE,
        "a release has no bug to plant"
    );
    #[cfg(debug_assertions)]
    let _enabled = options
        .mutant
        .map(|selected| mutant::enable(selected, seed));
    if options.target == Target::Servers {
        return replicated::run(seed, options, recording);
    }
    let mut world = World::new(seed, options, recording);
    let failure = end(panics::catch(|| world.run()));
    let report = Report {
        seed,
        mask: options.mask.clone(),
        failure,
        trace_hash: format!("{:016x}", world.trace.hash()),
        virtual_ns: world.now.0,
        fault_count: world.fault_count,
        stations: world.members.len(),
        stats: world.stats,
    };
    (report, world.trace)
}

/// What is wrong with how a run ended.
fn end(end: Result<Result<(), Violation>, Failure>) -> Option<Failure> {
    match end {
        Ok(Ok(())) => None,
        Ok(Err(violation)) => Some(violation.into()),
        Err(failure) => Some(failure),
    }
}
