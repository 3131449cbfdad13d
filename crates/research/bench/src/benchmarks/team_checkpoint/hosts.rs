//! Checkpoint time of four stations on hosts with slow links: a page server on every host against
//! one central page server.
//!
//! Each host is a network namespace with a rate-limited link to a bridge. All hosts share this
//! machine's CPUs and disk. Checkpoints are blocking, so that workers do not starve the servers.

use std::time::Duration;

use anyhow::{Result, ensure};
use plurix::team::CheckpointPolicy;
use plurix_netns::{Lan, Link, Namespace};
use plurix_store::SHARDS_DIRECTORY;
use plurix_wire::CheckpointStrategy;

use super::Timeline;
use super::station::{Changes, CheckpointStation};
use crate::measurement::{Measurement, Target, pair_rounds};
use crate::page::SKIPPED;
use crate::process::Process;
use crate::roles::Role;
use crate::timing::Plan;
use crate::{disk, plurix_cli};

/// Number of hosts that run a station. One more host has none.
const STATIONS: usize = 4;
/// At 1 Gbit/s, the CPUs and the disk that all hosts share would be the bottleneck.
const LINK: Link = Link {
    megabits: 200,
    is_shared: false,
};
/// Number of initial checkpoints that are not measured, because they may precede the first report
/// of a shard store.
const WARM_UP_CHECKPOINTS: usize = 1;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let lan = match Lan::new(STATIONS + 1, Some(LINK)) {
        Ok(network) => network,
        Err(error) => {
            eprintln!("{SKIPPED}rate-limited network namespaces are unavailable: {error}");
            return Ok(Vec::new());
        }
    };
    let bytes = plan.heap_bytes();
    let measure = |servers: &[usize]| checkpoint_times(&lan.hosts, servers, bytes, plan.rounds);
    let distributed = measure(&[0, 1, 2, 3])?;
    let description = format!(
        "blocking checkpoint of {} MiB, 4 hosts with 200 Mbit/s links and a page server each, 2 \
         replicas, one disk",
        bytes >> 20
    );
    let compare = |name, baseline, host| {
        let rounds = pair_rounds(&distributed, &measure(&[host])?);
        let measurement = Measurement::with_baseline(name, &description, "ms", baseline, &rounds);
        anyhow::Ok(measurement.goal(Target::RatioAtMost(0.333)))
    };
    // Each link carries a quarter of the data. The link of the central page server carries all of
    // it, or three quarters if that server shares a host with a station.
    let shared = "one page server, on one of the hosts";
    let dedicated = "one page server, on a fifth host";
    Ok(vec![
        compare("team-checkpoint-hosts", shared, 0)?,
        compare("team-checkpoint-hosts-dedicated", dedicated, STATIONS)?,
    ])
}

/// Runs a team with a page server on each host in `servers`, of which the first is the leader.
/// Returns the time from the barrier until the commit for `rounds` checkpoints, in milliseconds.
fn checkpoint_times(
    hosts: &[Namespace],
    servers: &[usize],
    bytes: u64,
    rounds: usize,
) -> Result<Vec<f64>> {
    let (directory, plurix) = (tempfile::tempdir()?, plurix_cli::find_executable()?);
    let secret_file = directory.path().join("secret");
    plurix::private::create(&secret_file)?;
    std::fs::write(&secret_file, "the secret of a benchmark's private network")?;
    let address = |host: usize| format!("{}:7700", Lan::address(host));
    let data_directory = |host: usize| directory.path().join(host.to_string());
    let (leader, mut processes) = (address(servers[0]), Vec::new());
    for &host in servers {
        let mut command = hosts[host].command(&plurix);
        command.args(["page-server", "--json", "--insecure-plain"]);
        command.arg("--listen").arg(address(host));
        command.arg("--secret-file").arg(&secret_file);
        command.arg("--dir").arg(data_directory(host));
        if host != servers[0] {
            command.args(["--store-only", "--join", &leader]);
        }
        let mut server = Process::spawn(command)?;
        server.read_line()?;
        processes.push(server);
    }
    let policy = CheckpointPolicy::every(Duration::from_nanos(1));
    let policy = policy.strategy(CheckpointStrategy::Blocking);
    let spawn_station = |host: usize| {
        let role = Role::CheckpointStation(CheckpointStation {
            join: leader.clone(),
            secret_file: Some(secret_file.clone()),
            stations: STATIONS as u16,
            bytes,
            changes: Changes::All,
            policy: CheckpointPolicy::to_words(Some(policy)),
            is_observed: host == 0,
        });
        let helper = role.command()?;
        let mut command = hosts[host].command(helper.get_program());
        command.args(helper.get_args());
        Process::spawn(command)
    };
    let mut timeline = Timeline::new(spawn_station(0)?);
    let _others: Vec<_> = (1..STATIONS).map(spawn_station).collect::<Result<_>>()?;
    timeline.read_until(|it| it.checkpoints.len() == WARM_UP_CHECKPOINTS + rounds)?;
    for &host in servers {
        let shards = disk::list_files(&data_directory(host).join(SHARDS_DIRECTORY))?;
        ensure!(!shards.is_empty(), "host {host} has stored no shards");
    }
    let measured = timeline.checkpoints.iter().skip(WARM_UP_CHECKPOINTS);
    Ok(measured.map(|it| timeline.safe_ms(*it)).collect())
}
