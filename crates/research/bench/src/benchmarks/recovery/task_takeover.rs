//! Time until another station restarts the task of a station that hangs or crashes.

use std::time::Duration;

use anyhow::{Context, Result};
use plurix::net::Address;
use plurix::task::{Done, Task, TaskContext};
use plurix::{Options, Station};

use crate::measurement::{Measurement, Target};
use crate::process::{Affinity, Process, Server, ServerConfig};
use crate::roles::Role;
use crate::timing::{Plan, monotonic_ns, ms_between};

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
    let (mut hung, mut crashed) = (Vec::new(), Vec::new());
    let timeout_ms = FAILURE_TIMEOUT.as_secs_f64() * 1e3;
    for _ in 0..plan.rounds.min(MAX_ROUNDS) {
        let hang_ms = takeover_ms(&server, &mut station, Failure::Hang)?;
        hung.push((hang_ms, timeout_ms));
        crashed.push(takeover_ms(&server, &mut station, Failure::Crash)?);
    }
    let description = "from SIGSTOP of a station until its task restarts on another";
    let (name, baseline) = ("task-takeover-hang", "failure timeout");
    let hang = Measurement::with_baseline(name, description, "ms", baseline, &hung);
    let description = "from SIGKILL of a station until its task restarts on another";
    Ok(vec![
        hang.target(Target::ExcessAtMost(20.0)),
        Measurement::new("task-takeover-crash", description, "ms", crashed),
    ])
}

#[derive(Debug, Clone, Copy)]
enum Failure {
    /// The process is stopped, and its connection stays open.
    Hang,
    Crash,
}

/// Injects `failure` into a new station and returns the milliseconds until its task runs on
/// `station`.
fn takeover_ms(server: &Server, station: &mut Station, failure: Failure) -> Result<f64> {
    let join = server.address.to_string();
    let mut victim = Process::spawn_role(&Role::TaskVictim { join }, Affinity::Any)?;
    let number: u32 = victim.read_line()?.parse()?;
    let spawned = station.transaction(|tx| tx.spawn::<BlockOnVictim>(number))?;
    victim.read_line()?;
    let failed = monotonic_ns();
    match failure {
        Failure::Hang => victim.pause()?,
        Failure::Crash => victim.kill()?,
    }
    station.wait_all()?;
    let ran = station.transaction(|tx| tx.take_result(spawned))?;
    let ran = ran.context("the completed task has no result")?;
    Ok(ms_between(failed, ran))
}
