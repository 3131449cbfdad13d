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
//! minimize it.
//!
//! To add a fault, add a variant to `nemesis::Fault` and the code that injects it. To add an
//! oracle, add a file in `oracle/` that cites the source of its property, and call it from the run.
//! To test an oracle, add a [`Mutant`], a deliberate bug in the code under test.

mod clock;
mod event_queue;
mod grouped_enum;
mod history;
mod library;
mod mask;
mod nemesis;
mod network;
pub mod oracle;
mod panics;
mod plan;
mod program;
mod random;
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

pub use mask::Mask;
pub use nemesis::Fault;
pub use oracle::Violation;
pub use panics::install_quiet_panic_hook;
pub use random::Random;
pub use shrink::shrink;
pub use stats::{CoveragePoint, RunStats};
pub use trace::Trace;

/// The system to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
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
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Options {
    /// The system to simulate.
    #[arg(value_enum, default_value_t)]
    pub target: Target,
    /// Enable this mutant (a deliberate bug). Requires a build with debug assertions.
    #[arg(long, value_name = "NAME", value_parser = parse_mutant)]
    pub mutant: Option<Mutant>,
    /// Inject faults into a cluster until N commits have been logged. The plan is then tuned for a
    /// long run: no pauses, fast links and less frequent faults.
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub commits: u64,
    /// Print every event. A failing run is then not shrunk.
    #[arg(long)]
    pub trace: bool,
    /// Number of most recent events to retain in the report.
    #[arg(skip)]
    pub retained_events: usize,
    /// Use only the black-box checker to check what programs observed. Every seed then collects a
    /// history.
    #[arg(skip)]
    pub black_box_only: bool,
    /// The parts of the run to omit.
    #[command(flatten)]
    pub mask: Mask,
}

/// Parses the name of a mutant. Fails in a build without mutants.
pub fn parse_mutant(name: &str) -> Result<Mutant, String> {
    if !mutant::AVAILABLE {
        return Err("mutants require a build with debug assertions".to_owned());
    }
    Mutant::from_name(name).ok_or_else(|| {
        let names: Vec<_> = Mutant::ALL.iter().map(|mutant| mutant.name()).collect();
        format!("unknown mutant; expected one of {}", names.join(", "))
    })
}

/// The result of running one seed.
#[derive(Default)]
pub struct Report {
    /// The violation or panic that ended the run, if any.
    pub failure: Option<Violation>,
    /// The hash and the most recent events of the run.
    pub trace: Trace,
    /// Number of stations, including those that the mask omitted.
    pub stations: usize,
    /// Event and coverage counters.
    pub stats: RunStats,
}

/// Runs one seed to completion or to the first violation. A panic in the code under test is
/// reported as a failure.
///
/// # Panics
/// If `options` enables a mutant in a build without debug assertions.
#[must_use]
pub fn run(seed: u64, options: &Options) -> Report {
    let is_supported = options.mutant.is_none() || mutant::AVAILABLE;
    assert!(is_supported, "mutants require debug assertions");
    #[cfg(debug_assertions)]
    let _enabled = options.mutant.map(|it| mutant::enable(it, seed));
    match options.target {
        Target::Cluster | Target::Team => world::run(seed, options),
        Target::Servers => replicated::run(seed, options),
        Target::Threads => threads::run(seed, options),
    }
}

/// Runs one seed twice. If the traces differ, reports a `determinism` failure.
#[must_use]
pub fn run_twice(seed: u64, options: &Options) -> Report {
    let mut report = run(seed, options);
    if report.trace.hash() != run(seed, options).trace.hash() {
        let what = "two runs differ; compare their output with --trace to find the first event";
        report.failure = Some(Violation::new("determinism", what));
    }
    report
}
