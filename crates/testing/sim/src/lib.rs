//! Deterministic simulation testing of a whole Plurix cluster in one thread.
//!
//! The simulator runs the real protocol, the real write-ahead log (on a simulated disk) and the
//! real transactional memory in virtual time, and injects faults. One seed determines the entire
//! run, byte for byte.
//!
//! ```text
//!   seed --> plan: sizes, limits, faults (swarm testing)
//!               |
//!               v
//!   world: event queue in virtual time <----------------- nemesis: fault injection
//!     | member: station, memory, script                        |
//!     |     or: the library and its program, in a coroutine    |
//!     |     or: a team station with its workers                |
//!     | network: ordered links with delay and loss <-----------+
//!     | server: leader, store, simulated disk <----------------+
//!     v
//!   oracles: check against the log --> the first violation ends the run
//! ```
//!
//! Replicated page servers have a separate simulation (`replicated/`), whose clients only read and
//! write. So do the distributed threads of unmodified programs (`threads/`).
//!
//! A run is a function of its seed and a [`Mask`]. When a run fails, [`shrink()`] uses the mask to
//! minimize it. [`record`] captures the events of a run.
//!
//! To add a fault, add a variant to `nemesis::Fault` and the code that injects it. To add an
//! oracle, add a file in `oracle/` that cites the source of its property, and call it from the run.
//! To test an oracle, add a [`Mutant`], a deliberate bug in the code under test.

mod clock;
mod event_queue;
mod history;
mod library;
mod mask;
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
mod server;
mod shrink;
mod station_driver;
mod stats;
mod team;
mod threads;
mod trace;
mod workload;
mod world;

pub use plurix_wire::mutant::Mutant;
use plurix_wire::mutant::{self, Subsystem};

pub use mask::{Mask, NumberSet, ParseNumberSetError};
pub use oracle::Violation;
pub use panics::install_quiet_panic_hook;
pub use random::Random;
pub use recorded_run::{RecordedRun, record, run_twice};
pub use shrink::shrink;
pub use stats::{CoveragePoint, RunStats};
use trace::{Trace, TraceOptions};
use world::World;

/// The system to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Target {
    /// One page server, and stations that run transactions.
    #[default]
    Cluster,
    /// A team of stations that share weakly consistent memory.
    Team,
    /// Several page servers with a replicated log.
    Servers,
    /// The threads of an unmodified process, distributed over several nodes.
    Threads,
}

impl Target {
    /// Returns the target whose simulation can detect `mutant`.
    #[must_use]
    pub fn for_mutant(mutant: Mutant) -> Self {
        match mutant.subsystem() {
            Subsystem::Transactions | Subsystem::InvalidateMode => Self::Cluster,
            Subsystem::Replication => Self::Servers,
            Subsystem::Teams => Self::Team,
            Subsystem::Threads => Self::Threads,
        }
    }
}

/// Options for running a seed.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The system to simulate.
    pub target: Target,
    /// A deliberate bug to enable. Requires a build with debug assertions.
    pub mutant: Option<Mutant>,
    /// The parts of the run to omit.
    pub mask: Mask,
    /// Use only the black-box checker to check what programs observed. Every seed then collects a
    /// history.
    pub black_box_only: bool,
    /// If nonzero, faults continue until this many commits have been logged. The plan is then tuned
    /// for a long run: no pauses, fast links and less frequent faults.
    pub commits: u64,
}

/// The result of running one seed.
#[derive(Debug, Clone)]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// The parts of the run that were omitted.
    pub mask: Mask,
    /// The failure that ended the run, if any.
    pub failure: Option<Failure>,
    /// Hash of the whole trace. Identical runs have equal hashes.
    pub trace_hash: String,
    /// Duration of the run in virtual nanoseconds.
    pub virtual_ns: u64,
    /// Number of faults that became due, including those that the mask omitted.
    pub fault_count: u64,
    /// Number of stations, including those that the mask omitted.
    pub stations: usize,
    /// Event and coverage counters.
    pub stats: RunStats,
}

/// The reason why a run failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{oracle}: {message}")]
pub struct Failure {
    /// Name of the oracle that detected the failure, or `panic` if the code under test panicked.
    pub oracle: String,
    /// Description of the failure.
    pub message: String,
    /// Source location of the panic, if there was one and [`install_quiet_panic_hook`] had been
    /// called.
    pub location: Option<String>,
}

impl Failure {
    /// Returns whether both failures appear to have the same cause: same oracle, same panic
    /// location.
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

/// Runs one seed to completion or to the first violation. A panic in the code under test is
/// reported as a failure.
///
/// # Panics
/// If `options` enables a mutant in a build without debug assertions.
#[must_use]
pub fn run(seed: u64, options: &Options) -> Report {
    run_recording(seed, options, TraceOptions::default()).0
}

fn run_recording(seed: u64, options: &Options, recording: TraceOptions) -> (Report, Trace) {
    assert!(
        options.mutant.is_none() || mutant::AVAILABLE,
        "mutants require a build with debug assertions"
    );
    #[cfg(debug_assertions)]
    let _enabled = options.mutant.map(|it| mutant::enable(it, seed));
    match options.target {
        Target::Servers => return replicated::run(seed, options, recording),
        Target::Threads => return threads::run(seed, options, recording),
        Target::Cluster | Target::Team => {}
    }
    let mut world = World::new(seed, options, recording);
    let failure = panics::catch(|| world.run());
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
