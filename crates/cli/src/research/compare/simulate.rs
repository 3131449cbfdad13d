//! The simulations of a comparison: predictions for many stations, and counterparts of the real
//! runs that validate them.

use std::path::Path;

use plurix_compare::{HOSTS, LOCAL, Plan, Program, Simulation, Study};
use plurix_netns::Link;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{load_json, processors, save_json};
use crate::output;
use crate::research::runner::Runner;

/// Number of checkpoints (and, below, of failures) in each estimate that is computed from a trace.
const CHECKPOINTS: u32 = 20;
const FAILURES: u32 = 100;
/// Network parameters that model stations on one machine: the raw round-trip time of a Unix socket
/// (docs/benchmarks.md) and its approximate bandwidth.
const LOCAL_NETWORK_ARGS: [&str; 2] = ["--round-trip=3us", "--bandwidth=2GiB"];
/// The round-trip time of an emulated network, which is spent in the kernel and in waking threads.
const EMULATED_ROUND_TRIP_ARG: &str = "--round-trip=60us";
/// Fraction of an Ethernet link's rate that TCP delivers in 1500-byte packets.
const TCP_EFFICIENCY: f64 = 1448.0 / 1514.0;

/// Simulates all cases of the plan that `estimates.json` lacks, and adds them to that file.
pub(super) fn simulate_all(
    runner: &Runner,
    plan: &Plan,
    out: &Path,
    progress: &mut dyn FnMut(u64, u64),
) -> anyhow::Result<()> {
    let file = out.join("estimates.json");
    let mut results: Vec<Simulation> = load_json(&file)?;
    let mut cases: Vec<_> = plan.studies.iter().flat_map(cases).collect();
    cases.sort_by_key(|(case, program)| (&program.name, &program.arguments, case.stations));
    // The cases with the same program and number of stations share a trace.
    let groups = cases.chunk_by(|(left, left_program), (right, right_program)| {
        left_program == right_program && left.stations == right.stations
    });
    let dir = plurix::TemporaryDir::new()?;
    let mut done = 0;
    let trace = dir.path().join("trace").to_string_lossy().into_owned();
    for group in groups {
        let mut is_recorded = false;
        for (case, program) in group {
            progress(done, cases.len() as u64);
            done += 1;
            if results.iter().any(|it| it.is_same_case(case)) {
                continue;
            }
            let recorded = if is_recorded {
                Ok(Value::Null)
            } else {
                record(runner, case, program, &trace)?
            };
            is_recorded = recorded.is_ok();
            let simulated = match recorded {
                Ok(_) => simulate(runner, case, &trace)?,
                Err(reason) => Err(reason),
            };
            match simulated {
                Ok(simulated) => {
                    results.push(simulated);
                    save_json(&file, &results)?;
                }
                Err(reason) => output::eprint_line(format_args!(
                    "cannot simulate {} with {} stations: {reason}",
                    case.program, case.stations
                )),
            }
        }
    }
    Ok(())
}

/// Records `program` in the file `trace`. The inner error is the message of a failed recording.
fn record(
    runner: &Runner,
    case: &Simulation,
    program: &Program,
    trace: &str,
) -> anyhow::Result<Result<Value, String>> {
    let mut command = runner.plurix();
    command.args(["trace", "record", "--json", "--out", trace, &program.name]);
    command.arg(format!("--workers={}", case.stations));
    runner.json(command.args(program.words()))
}

/// Simulates one case from its `trace`. Checkpoint strategies are estimated only for predictions.
fn simulate(
    runner: &Runner,
    case: &Simulation,
    trace: &str,
) -> anyhow::Result<Result<Simulation, String>> {
    let mut command = runner.plurix();
    command.args(["trace", "simulate", "--json", trace]);
    if let Some(network) = &case.network {
        command.args(network_arguments(network));
    }
    let speeds = json_field(runner.json(&mut command)?, "speeds");
    let mut estimates = Ok(Vec::new());
    if case.network.is_none() {
        let mut command = runner.plurix();
        command.args(["trace", "estimate", "--json", trace]);
        command.arg(format!("--checkpoints={CHECKPOINTS}"));
        command.arg(format!("--failures={FAILURES}"));
        estimates = json_field(runner.json(&mut command)?, "estimates");
    }
    Ok(speeds.and_then(|speeds| {
        Ok(Simulation {
            speeds,
            estimates: estimates?,
            ..case.clone()
        })
    }))
}

/// Returns the options of `plurix trace simulate` that describe real runs on `network`.
fn network_arguments(network: &str) -> Vec<String> {
    if network == HOSTS {
        return Vec::new();
    }
    let mut arguments = vec![format!("--shared-cpus={}", processors())];
    if let Ok(link) = network.parse::<Link>() {
        let bytes = TCP_EFFICIENCY * f64::from(link.megabits) * 1e6 / 8.0;
        arguments.push(format!("--bandwidth={bytes:.0}"));
        arguments.push(EMULATED_ROUND_TRIP_ARG.to_owned());
    } else if network == LOCAL {
        arguments.extend(LOCAL_NETWORK_ARGS.map(str::to_owned));
    }
    arguments
}

fn json_field<T: DeserializeOwned>(
    printed: Result<Value, String>,
    name: &str,
) -> Result<T, String> {
    serde_json::from_value(printed?[name].take()).map_err(|error| error.to_string())
}

/// Returns the cases to simulate for a study, with empty results, and each one's program.
fn cases(study: &Study) -> Vec<(Simulation, &Program)> {
    if study.simulated_stations.is_empty() {
        return Vec::new();
    }
    let mut clusters = Vec::from_iter(study.simulated_stations.iter().map(|it| (*it, None)));
    // The simulator has no model of a shared link.
    for network in study.networks.iter().filter(|it| !it.ends_with("-shared")) {
        let counts = study.stations.iter().flat_map(|it| u16::try_from(*it));
        clusters.extend(counts.filter(|it| *it > 1).map(|it| (it, Some(network))));
    }
    // Only built-in apps with a fixed size can be recorded as they run.
    let is_recordable = |it: &&Program| it.path.is_none() && it.size.is_none();
    let mut all = Vec::new();
    for program in study.programs.iter().filter(is_recordable) {
        all.extend(clusters.iter().map(|(stations, network)| {
            let case = Simulation {
                study: study.name.clone(),
                program: program.name.clone(),
                stations: *stations,
                network: network.cloned(),
                speeds: Vec::new(),
                estimates: Vec::new(),
            };
            (case, program)
        }));
    }
    all
}
