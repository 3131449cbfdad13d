//! Time from killing a busy station to the first commit of its replacement, which takes over the
//! station number. The replacement is either a new process or a standby process.

use std::time::Duration;

use anyhow::{Context, Result};

use crate::benchmarks::station_startup::{PROCESS_START_BASELINE, process_start_ms};
use crate::measurement::{Measurement, Target};
use crate::process::{Affinity, Process, Server, ServerConfig};
use crate::roles::{CounterClient, FirstCommit, Role};
use crate::timing::{Plan, monotonic_ns, ms_between};

const VICTIM_STATION: u32 = 1;
/// Round duration for the victim, long enough that it is still committing when it is killed.
const WORK_MS: &str = "600000";
/// Time that the victim runs before it is killed.
const KILL_AFTER: Duration = Duration::from_millis(5);

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let server = Server::start(directory.path(), ServerConfig::default())?;
    let address = server.address.to_string();
    let (mut spawned, mut standby) = (Vec::new(), Vec::new());
    for _ in 0..plan.process_starts {
        let baseline = process_start_ms()?;
        spawned.push((replace_station(&address, false)?, baseline));
        standby.push((replace_station(&address, true)?, baseline));
    }
    let measurement = |name, replacement, rounds: &[(f64, f64)]| {
        let description = format!("from killing a station to the first commit of {replacement}");
        Measurement::with_baseline(name, description, "ms", PROCESS_START_BASELINE, rounds)
    };
    let crash = measurement("station-crash", "a new process, p50", &spawned);
    let standby = measurement("station-crash-standby", "a standby process", &standby);
    Ok(vec![crash.target(Target::ValueAtMost(10.0)), standby])
}

/// Kills a busy station and returns the milliseconds until its replacement's first commit.
fn replace_station(address: &str, use_standby: bool) -> Result<f64> {
    let station = Some(VICTIM_STATION);
    let mut victim = Process::spawn_ready(&Role::CounterStation(CounterClient {
        join: address.to_owned(),
        counters: 1000,
        seed: 1,
        station,
        ..CounterClient::default()
    }))?;
    victim.send_line(WORK_MS)?;
    let replacement = Role::FirstCommit(FirstCommit {
        join: address.to_owned(),
        station,
        standby: use_standby,
    });
    let standby = use_standby.then(|| Process::spawn_ready(&replacement));
    let standby = standby.transpose()?;
    std::thread::sleep(KILL_AFTER);
    let killed = monotonic_ns();
    victim.kill()?;
    let mut process = match standby {
        Some(mut process) => {
            process.send_line("join")?;
            process
        }
        None => Process::spawn_role(&replacement, Affinity::Any)?,
    };
    let output = process.read_line()?;
    let committed = output.split_whitespace().last();
    let committed = committed.context("the station printed no timestamps")?;
    process.shutdown()?;
    Ok(ms_between(killed, committed.parse()?))
}
