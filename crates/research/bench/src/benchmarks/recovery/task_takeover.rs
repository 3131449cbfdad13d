//! Time until another station restarts the task of a station that hangs.

use std::time::Duration;

use anyhow::{Context, Result};
use plurix::net::Address;
use plurix::task::{Done, Task, TaskContext};
use plurix::{Options, Station};

use crate::measurement::{Measurement, Target};
use crate::roles::Role;
use crate::server::{Server, ServerConfig};
use crate::timing::{Plan, monotonic_ns, ms_between, repeat};

/// Time after which the page server removes a silent station.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(300);
/// Limit on the number of rounds, because each one is slow.
const MAX_ROUNDS: usize = 11;

/// A task that blocks forever on the station given as its argument, and completes immediately on
/// any other.
struct BlockOnVictim;

impl Task for BlockOnVictim {
    const NAME: &'static str = "block";
    type Argument = u32;
    /// The monotonic time at which the task ran, in nanoseconds.
    type Output = u64;

    fn run(context: TaskContext<'_, Self>, victim: u32) -> plurix::Result<Done<Self>> {
        if context.station() == victim {
            println!("blocked");
            loop {
                std::thread::park();
            }
        }
        let now = monotonic_ns();
        context.complete(|_| Ok(now))
    }
}

/// Joins the cluster, prints the station number, and executes [`BlockOnVictim`] tasks.
pub(crate) fn run_victim(address: &Address) -> Result<()> {
    let mut station = Station::join(address, Options::default())?;
    station.register::<BlockOnVictim>();
    println!("{}", station.number());
    Ok(station.serve(|_| Ok(false))?)
}

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let config = ServerConfig {
        failure_timeout: Some(FAILURE_TIMEOUT),
        ..ServerConfig::default()
    };
    let server = Server::start(directory.path(), config)?;
    let mut station = server.join()?;
    station.register::<BlockOnVictim>();
    let rounds = repeat(plan.rounds.min(MAX_ROUNDS), || {
        let mut victim = Role::TaskVictim(server.address.to_string()).spawn()?;
        let number: u32 = victim.read_event()?;
        let spawned = station.transaction(|tx| tx.spawn::<BlockOnVictim>(number))?;
        victim.read_line()?;
        let stopped_at_ns = monotonic_ns();
        victim.pause()?;
        station.wait_all()?;
        let ran_at_ns = station.transaction(|tx| tx.take_result(spawned))?;
        let ran_at_ns = ran_at_ns.context("the completed task has no result")?;
        let timeout_ms = FAILURE_TIMEOUT.as_secs_f64() * 1e3;
        Ok((ms_between(stopped_at_ns, ran_at_ns), timeout_ms))
    })?;
    let description = "from SIGSTOP of a station until its task restarts on another";
    let (name, baseline) = ("task-takeover-hang", "failure timeout");
    let result = Measurement::with_baseline(name, description, "ms", baseline, &rounds);
    Ok(vec![result.goal(Target::ExcessAtMost(20.0))])
}
