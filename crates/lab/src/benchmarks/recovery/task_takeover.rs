//! A station that runs an activity falls silent, or dies; another station notices and runs the
//! activity again.

use std::time::Duration;

use anyhow::{Context, Result};
use plurix::net::Address;
use plurix::task::{Done, Task, TaskContext};
use plurix::{Options, Station};

use crate::measurement::{Measurement, Target};
use crate::process::{Affinity, Process, Server, ServerConfig};
use crate::roles::Role;
use crate::timing::{Plan, monotonic_ns, ms_between};

/// The page server drops a station that is silent for longer.
const FAILURE_TIMEOUT: Duration = Duration::from_millis(300);
/// Rounds are long, so a few will do.
const MAX_ROUNDS: usize = 11;

/// Never ends on the station whose number it is given; returns at once on any other.
struct BlockOnVictim;

impl Task for BlockOnVictim {
    const NAME: &'static str = "sit";
    type Argument = u32;
    /// When it ran.
    type Output = u64;

    fn run(context: TaskContext<'_, Self>, victim: u32) -> plurix::Result<Done<Self>> {
        if context.station() == victim {
            println!("sits");
            loop {
                std::thread::park();
            }
        }
        let now = monotonic_ns();
        context.complete(|_| Ok(now))
    }
}

/// Joins, says its number, and runs such activities.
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
    let mut station = Station::join(&server.address, Options::default())?;
    station.register::<BlockOnVictim>();
    let (mut hung, mut crashed) = (Vec::new(), Vec::new());
    let timeout_ms = FAILURE_TIMEOUT.as_secs_f64() * 1e3;
    for _ in 0..plan.rounds.min(MAX_ROUNDS) {
        hung.push((
            takeover_ms(&server, &mut station, Failure::Hang)?,
            timeout_ms,
        ));
        crashed.push(takeover_ms(&server, &mut station, Failure::Crash)?);
    }
    let description = "from SIGSTOP of a station to its activity's run on another";
    let hang =
        Measurement::with_baseline("silence", description, "ms", "the timeout as set", &hung);
    let description = "from SIGKILL of a station to its activity's run on another";
    Ok(vec![
        hang.target(Target::ExcessAtMost(20.0)),
        Measurement::new("station-death-work", description, "ms", crashed),
    ])
}

#[derive(Debug, Clone, Copy)]
enum Failure {
    /// It is stopped, and its connection stays open.
    Hang,
    Crash,
}

/// Milliseconds from the failure of a station until its activity runs on `station`.
fn takeover_ms(server: &Server, station: &mut Station, failure: Failure) -> Result<f64> {
    let join = server.address.to_string();
    let mut victim = Process::spawn_role(&Role::TaskVictim { join }, Affinity::Any)?;
    let number: u32 = victim.read_line()?.parse()?;
    let spawned = station.transaction(|tx| tx.spawn::<BlockOnVictim>(number))?;
    victim.read_line()?;
    let failed = monotonic_ns();
    let mut stopped = None;
    match failure {
        Failure::Hang => {
            victim.pause()?;
            stopped = Some(victim);
        }
        Failure::Crash => victim.kill()?,
    }
    station.wait_all()?;
    drop(stopped);
    let ran = station.transaction(|tx| tx.take_result(spawned))?;
    let ran = ran.context("an activity that was waited for has a result")?;
    Ok(ms_between(failed, ran))
}
