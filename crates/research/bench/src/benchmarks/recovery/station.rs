//! Time until a new station process has committed, in an idle cluster and as the replacement of a
//! busy station that is killed.

use std::time::Duration;

use anyhow::Result;
use plurix::{Options, Station};
use serde::{Deserialize, Serialize};

use crate::benchmarks::{counters, heap_layout};
use crate::measurement::{Measurement, Target};
use crate::process::print_event;
use crate::roles::Role;
use crate::server::{Server, ServerConfig};
use crate::timing::{Plan, monotonic_ns, ms_between, repeat};

/// Description of the baseline that [`process_start_ms`] measures.
pub(super) const PROCESS_START: &str = "process startup, from spawn to main";
/// Round duration for the victim, long enough that it is still committing when it is killed.
const WORK_MS: &str = "600000";
/// Time that the victim runs before it is killed.
const KILL_AFTER: Duration = Duration::from_millis(5);

pub(crate) fn startup(plan: &Plan) -> Result<Vec<Measurement>> {
    let description = "station process, from spawn to its first commit, shared memory, p50";
    measure(plan, "station-startup", description, 5.0, |join| {
        let station = None;
        run_helper(
            monotonic_ns(),
            &Role::FirstCommit(FirstCommit { join, station }),
        )
    })
}

pub(crate) fn crash(plan: &Plan) -> Result<Vec<Measurement>> {
    let description = "from killing a station to the first commit of a new process, p50";
    measure(plan, "station-crash", description, 10.0, |join| {
        let (mut victim, station) = (counters::Client::station(&join), Some(1));
        (victim.counters, victim.station) = (1000, station);
        let mut victim = victim.spawn(1)?.remove(0);
        victim.send_line(WORK_MS)?;
        std::thread::sleep(KILL_AFTER);
        let killed_at_ns = monotonic_ns();
        victim.kill();
        run_helper(
            killed_at_ns,
            &Role::FirstCommit(FirstCommit { join, station }),
        )
    })
}

/// Compares `round`, which receives the page server's address, with the start of a process.
fn measure(
    plan: &Plan,
    name: &str,
    description: &str,
    max_ms: f64,
    round: impl Fn(String) -> Result<f64>,
) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), ServerConfig::default())?;
    let rounds = repeat(plan.process_starts, || {
        let baseline = process_start_ms()?;
        Ok((round(server.address.to_string())?, baseline))
    })?;
    let result = Measurement::with_baseline(name, description, "ms", PROCESS_START, &rounds);
    Ok(vec![result.goal(Target::ValueAtMost(max_ms))])
}

/// Returns the time from spawning this executable until its `main` runs, in milliseconds.
pub(super) fn process_start_ms() -> Result<f64> {
    run_helper(monotonic_ns(), &Role::Noop)
}

/// Runs a helper to completion. Returns the milliseconds from `from_ns` to the time that it prints.
fn run_helper(from_ns: u64, role: &Role) -> Result<f64> {
    let mut helper = role.spawn()?;
    helper.shutdown()?;
    Ok(ms_between(from_ns, helper.read_event()?))
}

/// A helper process that commits once and prints the time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FirstCommit {
    /// Address of the page server.
    join: String,
    /// Number of the station to replace.
    station: Option<u32>,
}

impl FirstCommit {
    pub(crate) fn run(self) -> Result<()> {
        let mut options = Options::default();
        options.station = self.station;
        let mut station = Station::join(&self.join.parse()?, options)?;
        heap_layout::increment(&mut station, heap_layout::dense_word(0))?;
        print_event(&monotonic_ns());
        Ok(())
    }
}
