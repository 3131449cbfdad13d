//! Three replicated page servers.
//!
//! - Latency of a quorum commit, against the two raw round trips that it needs.
//! - Commit throughput, against a standalone server and Redis.
//! - Failover time when the leader is killed or stopped.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use plurix::net::Address;
use plurix::{Options, RaftRole, Station};
use plurix_apps::bank::SplitMix64;
use plurix_wire::CheckpointStrategy;

use super::counters::{ASYNC_INCREMENTS, COUNTERS, Client, INCREMENTS, measure_groups};
use super::heap_layout::word_at;
use super::recovery::outage_ms;
use crate::echo::Echo;
use crate::measurement::{Measurement, Target, pair_rounds};
use crate::process::Process;
use crate::roles::Role;
use crate::server::{Server, ServerConfig, ServerRole};
use crate::timing::{Plan, median_latency_us, monotonic_ns, repeat};
use crate::transport::{Transport, WaitMode};
use crate::{link_emulator, message_sizes, redis};

const SERVERS: usize = 3;
/// One-way latency of the emulated link.
const WAN_DELAY: Duration = Duration::from_millis(1);
/// Number of client processes in the throughput benchmark.
const CLIENTS: u64 = 16;
/// Number of pages that each station writes to.
const PAGES: u64 = 64;
/// Limit on the number of failover rounds, because each one is slow.
const MAX_FAILURES: usize = 11;

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let wan_measurement = wan_latency(plan)?;
    let mut cluster = Cluster::start(directory.path(), None)?;
    let mut measurements = vec![latency(plan, &cluster)?, wan_measurement];
    measurements.extend(throughput(plan, &cluster)?);
    measurements.extend(leader_failover(plan, &mut cluster)?);
    Ok(measurements)
}

/// Returns the configuration for all page servers, including the standalone baseline.
fn server_config() -> ServerConfig {
    ServerConfig {
        interval: Some(Duration::from_secs(1)),
        ..CheckpointStrategy::NonBlocking.into()
    }
}

/// The processes of the replicated page servers.
struct Cluster {
    roles: Vec<Role>,
    addresses: Vec<String>,
    servers: Vec<Process>,
}

impl Cluster {
    /// Starts the page servers. If `delay` is set, each is reached through its own emulated link.
    fn start(directory: &Path, delay: Option<Duration>) -> Result<Self> {
        let dir = |index: usize| directory.join(format!("server-{index}"));
        // The listen address and the advertised address of each server.
        let endpoints = |index| -> Result<(String, String)> {
            let Some(delay) = delay else {
                let address = Transport::Unix.listen_address(&dir(index));
                return Ok((address.clone(), address));
            };
            let listen = link_emulator::free_address()?;
            let proxy = link_emulator::start(listen, delay)?;
            Ok((listen.to_string(), proxy.to_string()))
        };
        let (listen, addresses): (Vec<_>, Vec<_>) =
            (0..SERVERS).map(endpoints).collect::<Result<_>>()?;
        let role = |index: usize| ServerRole {
            dir: dir(index),
            listen: listen[index].clone(),
            config: server_config(),
            peers: addresses.clone(),
            address: Some(addresses[index].clone()),
        };
        let roles: Vec<_> = (0..SERVERS).map(role).map(Role::PageServer).collect();
        let mut servers: Vec<_> = roles.iter().map(Role::spawn).collect::<Result<_>>()?;
        // A server only reports that it is ready after all servers have started.
        for server in &mut servers {
            server.read_line()?;
        }
        Ok(Self {
            roles,
            addresses,
            servers,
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

/// Overwrites a random page in the range with the given `index`.
fn write(station: &mut Station, index: u64, random: &mut SplitMix64) -> plurix::Result<()> {
    let page = index * PAGES + random.next_below(PAGES);
    let value = random.next_u64();
    station.transaction(|tx| tx.get_mut(word_at(page, 0)).map(|word| *word = value))
}

/// Measures the commit latency of one station against two raw round trips of the same size.
fn latency(plan: &Plan, cluster: &Cluster) -> Result<Measurement> {
    let sizes = message_sizes::commit()?;
    let mut echo = Echo::start(Transport::Unix, WaitMode::Spinning, sizes)?;
    let (mut station, mut random) = (cluster.join()?, SplitMix64::new(1));
    let leader = &cluster.servers[cluster.leader()?];
    let rounds = repeat(plan.rounds, || {
        let (measured, raw) = echo.compare(leader, plan, || write(&mut station, 0, &mut random))?;
        Ok((measured, 2.0 * raw))
    })?;
    let description = "commit on 2 of 3 page servers, all on this machine, p50";
    let (name, baseline) = ("replicated-commit", format!("2 × {}", echo.description));
    let result = Measurement::with_baseline(name, description, "µs", baseline, &rounds);
    Ok(result.goal(Target::RatioAtMost(1.3)))
}

/// Measures the commit latency of one station over emulated links with added delay.
fn wan_latency(plan: &Plan) -> Result<Measurement> {
    let directory = tempfile::tempdir()?;
    let cluster = Cluster::start(directory.path(), Some(WAN_DELAY))?;
    let mut echo = Echo::start_remote(message_sizes::commit()?, WAN_DELAY)?;
    let (mut station, mut random) = (cluster.join()?, SplitMix64::new(2));
    let rounds = repeat(plan.rounds, || {
        // The emulated delay dominates here, so the page servers do not compete with the echo
        // server for CPUs and need not be paused.
        let measured = median_latency_us(plan.round_trips, || write(&mut station, 0, &mut random))?;
        Ok((measured / 1e3, 2.0 * echo.round_trip_us(plan)? / 1e3))
    })?;
    let description = "commit on 2 of 3 page servers, 2 ms round-trip time, p50";
    let (name, baseline) = ("replicated-commit-wan", format!("2 × {}", echo.description));
    let result = Measurement::with_baseline(name, description, "ms", baseline, &rounds);
    Ok(result.goal(Target::RatioAtMost(1.3)))
}

/// Measures the commit throughput of many stations against a standalone page server and Redis with
/// a replica.
fn throughput(plan: &Plan, cluster: &Cluster) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let standalone = Server::start(directory.path(), server_config())?;
    let redis = redis::Server::start(directory.path(), true)?;
    let mut submitting = Client::station(&cluster.address()?);
    (submitting.submit, submitting.first) = (true, 2 * COUNTERS);
    let mut groups = vec![
        Client::station(&cluster.address()?).spawn(CLIENTS)?,
        submitting.spawn(CLIENTS)?,
        Client::station(&standalone.address).spawn(CLIENTS)?,
    ];
    if let Some(redis) = &redis {
        let mut client = Client::redis(redis);
        client.replicated = true;
        groups.push(client.spawn(CLIENTS)?);
    }
    let rates = measure_groups(&mut groups, plan)?;
    let (waiting, submitting, standalone) = (&rates[0], &rates[1], &rates[2]);
    let compare = |name, workload, rates: &[f64], baseline, baseline_rates: &[f64]| {
        let description = format!("{workload}, 16 station processes, three page servers");
        let rounds = pair_rounds(rates, baseline_rates);
        Measurement::with_baseline(name, description, "commits/s", baseline, &rounds)
    };
    let name = "replicated-counters";
    let baseline = "standalone page server";
    let first = compare(name, INCREMENTS, waiting, baseline, standalone);
    let mut measurements = vec![first.goal(Target::RatioAtLeast(0.5))];
    if let Some(redis) = rates.get(3) {
        // The comparisons with Redis have no performance target, because Redis does not use a
        // quorum: each increment waits for the only replica.
        let baseline = "Redis with a replica: WATCH, GET, MULTI+SET+EXEC, then WAIT 1";
        let name = "replicated-redis";
        measurements.push(compare(name, INCREMENTS, waiting, baseline, redis));
        let name = "replicated-redis-async";
        measurements.push(compare(name, ASYNC_INCREMENTS, submitting, baseline, redis));
    }
    Ok(measurements)
}

/// Measures the time until two stations commit again after the leader is killed, and after it is
/// stopped.
fn leader_failover(plan: &Plan, cluster: &mut Cluster) -> Result<Vec<Measurement>> {
    let mut stations = [cluster.join()?, cluster.join()?];
    let mut measure = |name, how, is_killed, max_ms| {
        let times = repeat(plan.pairs.min(MAX_FAILURES), || {
            let mut leader = 0;
            let time = outage_ms(&mut stations, write, || {
                // Let all followers catch up.
                std::thread::sleep(Duration::from_millis(1500));
                leader = cluster.leader()?;
                let failed_at_ns = monotonic_ns();
                if is_killed {
                    cluster.servers[leader].kill();
                } else {
                    cluster.servers[leader].pause()?;
                }
                Ok(failed_at_ns)
            })?;
            if is_killed {
                cluster.servers[leader] = cluster.roles[leader].spawn_ready()?;
            } else {
                cluster.servers[leader].resume()?;
            }
            Ok(time)
        })?;
        let description = format!("leader of three is {how}: time until two stations commit again");
        let result = Measurement::new(name, description, "ms", times);
        anyhow::Ok(result.goal(Target::ValueAtMost(max_ms)))
    };
    let stopped = "stopped (like a network failure)";
    Ok(vec![
        measure("leader-killed", "killed", true, 100.0)?,
        measure("leader-stopped", stopped, false, 1000.0)?,
    ])
}
