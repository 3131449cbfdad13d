//! Three replicated page servers.
//!
//! - Latency of a quorum commit, against the two raw round trips that it needs.
//! - Commit throughput, against a standalone server and Redis.
//! - Failover time when the leader is killed or stopped.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use plurix::net::Address;
use plurix::{Options, RaftRole, Station};
use plurix_apps::bank::SplitMix64;
use plurix_wire::CheckpointStrategy;

use super::counters::{COUNTERS, measure_groups, spawn_clients};
use super::heap_layout::word_at;
use super::recovery::{STOP, commit_across_failures, wait_for_commits};
use crate::echo::EchoBaseline;
use crate::measurement::{Measurement, Target, pair_rounds};
use crate::process::{
    Affinity, CheckpointConfig, Process, Server, ServerConfig, Transport, WaitMode,
};
use crate::roles::{CounterClient, PageServerRole, Role};
use crate::timing::{Latencies, Plan, monotonic_ns, ms_between};
use crate::{link_emulator, message_sizes, redis};

const SERVERS: usize = 3;
/// One-way latency of the emulated link.
const WAN_DELAY: Duration = Duration::from_millis(1);
const STATIONS: u64 = 2;
/// Number of client processes in the throughput benchmark.
const CLIENTS: u64 = 16;
/// Number of pages that each station writes to.
const PAGES: u64 = 64;
/// Limit on the number of failover rounds, because each one is slow.
const MAX_FAILURES: usize = 11;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let wan_cluster = Cluster::start(&directory.path().join("wan"), SERVERS, Some(WAN_DELAY))?;
    let wan_measurement = wan_latency(plan, &wan_cluster)?;
    drop(wan_cluster);
    let mut cluster = Cluster::start(directory.path(), SERVERS, None)?;
    let mut measurements = vec![latency(plan, directory.path(), &cluster)?, wan_measurement];
    measurements.extend(throughput(plan, directory.path(), &cluster)?);
    measurements.extend(leader_failover(plan, &mut cluster)?);
    Ok(measurements)
}

/// Returns the configuration for all page servers, including the standalone baseline.
fn server_config() -> ServerConfig {
    let checkpoints = CheckpointConfig {
        interval: Some(Duration::from_secs(1)),
        ..CheckpointConfig::on_shutdown(CheckpointStrategy::NonBlocking)
    };
    checkpoints.into()
}

/// The processes of one or more page servers.
struct Cluster {
    roles: Vec<Role>,
    addresses: Vec<String>,
    servers: Vec<Option<Process>>,
}

impl Cluster {
    /// Starts `count` page servers. If `delay` is set, each is reached through its own emulated
    /// link.
    fn start(directory: &Path, count: usize, delay: Option<Duration>) -> Result<Self> {
        let name = |index| format!("server-{index}");
        // The listen address and the advertised address of each server.
        let endpoints = |index| -> Result<(String, String)> {
            let Some(delay) = delay else {
                let socket = directory.join(name(index)).join("socket");
                let address = format!("unix:{}", socket.display());
                return Ok((address.clone(), address));
            };
            let listen = link_emulator::free_address()?;
            let proxy = link_emulator::start(listen, delay)?;
            Ok((listen.to_string(), proxy.to_string()))
        };
        let endpoints: Vec<_> = (0..count).map(endpoints).collect::<Result<_>>()?;
        let (listen, addresses): (Vec<_>, Vec<_>) = endpoints.into_iter().unzip();
        let config = server_config();
        let role = |index: usize| PageServerRole {
            dir: directory.join(name(index)),
            listen: listen[index].clone(),
            config,
            peers: match count {
                1 => Vec::new(),
                _ => addresses.clone(),
            },
            address: Some(addresses[index].clone()),
        };
        let roles: Vec<_> = (0..count).map(role).map(Role::PageServer).collect();
        let start = |role| Process::spawn_role(role, Affinity::Any);
        let mut servers: Vec<_> = roles.iter().map(start).collect::<Result<_>>()?;
        // A server only reports that it is ready after all servers have started.
        for server in &mut servers {
            server.read_line()?;
        }
        Ok(Self {
            roles,
            addresses,
            servers: servers.into_iter().map(Some).collect(),
        })
    }

    fn address(&self) -> Result<Address> {
        Ok(self.addresses.join(",").parse()?)
    }

    fn join(&self) -> Result<Station> {
        Ok(Station::join(&self.address()?, Options::default())?)
    }

    /// Returns the index of the current leader.
    fn leader(&self) -> Result<usize> {
        let status = plurix::status(&self.address()?, None)?;
        let leader = status.servers.iter().find(|it| it.role == RaftRole::Leader);
        let leader = leader.context("the cluster has no leader")?;
        let found = self.addresses.iter().position(|it| *it == leader.address);
        found.context("the leader has an unknown address")
    }
}

fn write(station: &mut Station, random: &mut SplitMix64, base: u64) -> plurix::Result<()> {
    let page = base + random.next_below(PAGES);
    let value = random.next_u64();
    station.transaction(|tx| tx.get_mut(word_at(page, 0)).map(|word| *word = value))
}

/// Measures the commit latency of one station against two raw round trips of the same size.
fn latency(plan: &Plan, directory: &Path, cluster: &Cluster) -> Result<Measurement> {
    let sizes = message_sizes::commit()?;
    let wait_mode = WaitMode::Spinning;
    let mut baseline =
        EchoBaseline::start(directory, Transport::Unix, wait_mode, sizes, Affinity::Any)?;
    baseline.process.pause()?;
    let mut station = cluster.join()?;
    let mut random = SplitMix64::new(1);
    let leader = cluster.servers[cluster.leader()?].as_ref();
    let leader = leader.context("the leader's process is not running")?;
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        let operation = || write(&mut station, &mut random, 0);
        let (measured, raw) = baseline.measure_round(leader, plan, operation)?;
        rounds.push((measured.p50(), 2.0 * raw.p50()));
    }
    let description = "commit on 2 of 3 page servers, all on this machine, p50";
    let baseline = format!("2 × {}", Transport::Unix.describe_round_trip(sizes));
    let measurement =
        Measurement::with_baseline("replicated-commit", description, "µs", baseline, &rounds);
    Ok(measurement.target(Target::RatioAtMost(1.3)))
}

/// Measures the commit latency of one station over emulated links with added delay.
fn wan_latency(plan: &Plan, cluster: &Cluster) -> Result<Measurement> {
    let sizes = message_sizes::commit()?;
    let mut baseline = EchoBaseline::start_remote(sizes, WAN_DELAY)?;
    let mut station = cluster.join()?;
    let mut random = SplitMix64::new(2);
    let mut rounds = Vec::new();
    for _ in 0..plan.rounds {
        // The emulated delay dominates here, so the page servers and the echo server do not compete
        // for CPUs and need not be paused while the other is measured.
        let operation = || write(&mut station, &mut random, 0);
        let measured = Latencies::measure(plan.warm_up(), plan.round_trips, operation)?;
        let raw = baseline.measure_raw(plan)?;
        rounds.push((measured.p50() / 1e3, 2.0 * raw.p50() / 1e3));
    }
    let description = "commit on 2 of 3 page servers, 2 ms round-trip time, p50";
    let baseline = format!("2 × {}", Transport::Tcp.describe_round_trip(sizes));
    let name = "replicated-commit-wan";
    let measurement = Measurement::with_baseline(name, description, "ms", baseline, &rounds);
    Ok(measurement.target(Target::RatioAtMost(1.3)))
}

/// Measures the commit throughput of many stations against a standalone page server and Redis with
/// a replica.
fn throughput(plan: &Plan, directory: &Path, cluster: &Cluster) -> Result<Vec<Measurement>> {
    let single = directory.join("single");
    std::fs::create_dir(&single)?;
    let standalone = Server::start(&single, server_config())?;
    let redis = redis::Server::start_replicated(directory)?;
    let clients = |role, address: &Address, submit| {
        let config = CounterClient {
            join: address.to_string(),
            first: if submit { 2 * COUNTERS } else { 0 },
            replicated: true,
            submit,
            ..CounterClient::default()
        };
        spawn_clients(role, CLIENTS, config)
    };
    let station: fn(CounterClient) -> Role = Role::CounterStation;
    let mut groups = vec![
        clients(station, &cluster.address()?, false)?,
        clients(station, &cluster.address()?, true)?,
        clients(station, &standalone.address, false)?,
    ];
    if let Some([primary, _]) = &redis {
        let address = Address::Unix(primary.socket.clone());
        groups.push(clients(Role::RedisClient, &address, false)?);
    }
    let rates = measure_groups(&mut groups, plan)?;
    let (waiting, submitting, standalone) = (&rates[0], &rates[1], &rates[2]);
    let compare = |name, workload, rates: &[f64], baseline, baseline_rates: &[f64]| {
        let description = format!("{workload}, 16 station processes, three page servers");
        let rounds = pair_rounds(rates, baseline_rates);
        Measurement::with_baseline(name, description, "commits/s", baseline, &rounds)
    };
    let workload = "increments of 10 000 random counters";
    let (name, baseline) = ("replicated-counters", "standalone page server");
    let first = compare(name, workload, waiting, baseline, standalone);
    let mut measurements = vec![first.target(Target::RatioAtLeast(0.5))];
    if let Some(redis) = rates.get(3) {
        // The comparisons with Redis have no performance target, because Redis does not use a
        // quorum: each increment waits for the only replica.
        let baseline = "Redis with a replica: WATCH, GET, MULTI+SET+EXEC, then WAIT 1";
        let name = "replicated-redis";
        measurements.push(compare(name, workload, waiting, baseline, redis));
        let (name, workload) = ("replicated-redis-async", "asynchronous counter increments");
        measurements.push(compare(name, workload, submitting, baseline, redis));
    }
    Ok(measurements)
}

/// How the leader fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LeaderFailure {
    Killed,
    Stopped,
}

fn leader_failover(plan: &Plan, cluster: &mut Cluster) -> Result<Vec<Measurement>> {
    let address = cluster.address()?;
    let failed_at = AtomicU64::new(0);
    thread::scope(|scope| {
        let mut receivers = Vec::new();
        for seed in 1..=STATIONS {
            let (sender, receiver) = channel();
            receivers.push(receiver);
            let (address, failed_at) = (&address, &failed_at);
            scope.spawn(move || {
                let mut station = Station::join(address, Options::default())?;
                let mut random = SplitMix64::new(seed);
                let commit = || write(&mut station, &mut random, PAGES * seed);
                commit_across_failures(failed_at, &sender, commit)
            });
        }
        let results = [LeaderFailure::Killed, LeaderFailure::Stopped]
            .into_iter()
            .map(|failure| measure_failover(plan, cluster, failure, &failed_at, &receivers))
            .collect();
        // Stop the station threads even if a measurement failed, because the scope waits for them.
        failed_at.store(STOP, Ordering::Release);
        results
    })
}

fn measure_failover(
    plan: &Plan,
    cluster: &mut Cluster,
    failure: LeaderFailure,
    failed_at: &AtomicU64,
    receivers: &[Receiver<u64>],
) -> Result<Measurement> {
    let mut times = Vec::new();
    for _ in 0..plan.pairs.min(MAX_FAILURES) {
        // Let all followers catch up.
        thread::sleep(Duration::from_millis(1500));
        let index = cluster.leader()?;
        let leader = cluster.servers[index].take();
        let leader = leader.context("the leader is not running")?;
        let failure_time = monotonic_ns();
        match failure {
            LeaderFailure::Killed => leader.kill()?,
            LeaderFailure::Stopped => {
                leader.pause()?;
                cluster.servers[index] = Some(leader);
            }
        }
        failed_at.store(failure_time, Ordering::Release);
        times.push(ms_between(failure_time, wait_for_commits(receivers)?));
        match &cluster.servers[index] {
            Some(stopped) => stopped.resume()?,
            None => cluster.servers[index] = Some(Process::spawn_ready(&cluster.roles[index])?),
        }
    }
    let (name, how, max_ms) = match failure {
        LeaderFailure::Killed => ("leader-killed", "killed", 100.0),
        LeaderFailure::Stopped => ("leader-stopped", "stopped (like a network failure)", 1000.0),
    };
    let description = format!("leader of three is {how}: time until two stations commit again");
    let measurement = Measurement::new(name, description, "ms", times);
    Ok(measurement.target(Target::ValueAtMost(max_ms)))
}
