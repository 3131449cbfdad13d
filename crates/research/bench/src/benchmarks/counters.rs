//! Throughput of random counter increments by two station processes, with one or many transactions
//! in flight. The baseline is two processes that use Redis transactions. All processes use their
//! default wait mode.

use anyhow::Result;

use crate::measurement::{Measurement, Target, format_number, pair_rounds};
use crate::process::{Process, Server, Transport};
use crate::redis;
use crate::roles::{CounterClient, Role};
use crate::timing::Plan;

pub(super) const COUNTERS: u64 = 10_000;
const CLIENTS: u64 = 2;
const DESCRIPTION: &str = "increments of 10 000 random counters, 2 station processes";
const ASYNC_DESCRIPTION: &str = "asynchronous counter increments, 2 station processes";
/// Transport, whether transactions are submitted asynchronously, and the minimum throughput
/// relative to Redis.
const VARIANTS: [(Transport, bool, f64); 4] = [
    (Transport::Shared, false, 3.0),
    (Transport::Unix, false, 3.0),
    (Transport::Shared, true, 20.0),
    (Transport::Unix, true, 10.0),
];

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let directory = tempfile::tempdir()?;
    let (mut servers, mut groups) = (Vec::new(), Vec::new());
    for (transport, submit, _) in VARIANTS {
        // Give each variant its own page server. Otherwise, the stations of the other variants
        // would receive every update to the counter pages that they cache.
        let server_dir = directory.path().join(groups.len().to_string());
        std::fs::create_dir(&server_dir)?;
        let server = Server::start(&server_dir, transport)?;
        let client_config = CounterClient {
            join: server.address.to_string(),
            socket_only: transport == Transport::Unix,
            submit,
            ..CounterClient::default()
        };
        groups.push(spawn_clients(Role::CounterStation, CLIENTS, client_config)?);
        servers.push(server);
    }
    let redis = redis::Server::start(directory.path())?;
    if let Some(redis) = &redis {
        for pipelined in [false, true] {
            let client_config = CounterClient {
                join: format!("unix:{}", redis.socket.display()),
                pipelined,
                ..CounterClient::default()
            };
            groups.push(spawn_clients(Role::RedisClient, CLIENTS, client_config)?);
        }
    }
    let rates = measure_groups(&mut groups, plan)?;
    let (plurix_rates, redis_rates) = rates.split_at(VARIANTS.len());
    Ok(measurements(plurix_rates, redis_rates))
}

/// Builds the results. `redis_rates` holds the rates with three and with two round trips per
/// increment, and is empty if Redis is not installed.
fn measurements(plurix_rates: &[Vec<f64>], redis_rates: &[Vec<f64>]) -> Vec<Measurement> {
    let compare = |name, description, plurix_rates: &[f64], redis_rates: &[f64], baseline: &str| {
        let rounds = pair_rounds(plurix_rates, redis_rates);
        let measurement =
            Measurement::with_baseline(name, description, "commits/s", baseline, &rounds);
        let latency_us = format_number(CLIENTS as f64 * 1e6 / measurement.value.median);
        measurement.note(format!("{latency_us} µs per increment on each station"))
    };
    let mut measurements = Vec::new();
    for ((transport, submit, min_ratio), plurix_rates) in VARIANTS.into_iter().zip(plurix_rates) {
        let (suffix, workload) = match submit {
            true => ("-async", ASYNC_DESCRIPTION),
            false => ("", DESCRIPTION),
        };
        let name = format!("counters{suffix}-{}", transport.name());
        let description = format!("{workload}, {}", transport.description());
        let baseline = "Redis: WATCH, GET, then MULTI+SET+EXEC, 2 processes";
        let measurement = match redis_rates.first() {
            Some(redis_rates) => compare(name, description, plurix_rates, redis_rates, baseline),
            None => Measurement::new(name, description, "commits/s", plurix_rates.clone()),
        };
        measurements.push(measurement.target(Target::RatioAtLeast(min_ratio)));
    }
    if let Some(redis_rates) = redis_rates.get(1) {
        let name = "counters-pipelined".to_owned();
        let description = format!("{DESCRIPTION}, {}", Transport::Shared.description());
        let baseline = "Redis: WATCH+GET, then MULTI+SET+EXEC, 2 processes";
        let result = compare(name, description, &plurix_rates[0], redis_rates, baseline);
        measurements.push(result);
    }
    measurements
}

/// Returns the increments per second of each client group in each round, after one warm-up round.
pub(super) fn measure_groups(groups: &mut [Vec<Process>], plan: &Plan) -> Result<Vec<Vec<f64>>> {
    let mut rates = vec![Vec::new(); groups.len()];
    for round in 0..=plan.throughput_rounds {
        for (rates, group) in rates.iter_mut().zip(&mut *groups) {
            let rate = measure_rate(group, plan)?;
            if round > 0 {
                rates.push(rate);
            }
        }
    }
    Ok(rates)
}

/// Spawns `count` clients that differ only in their random seed.
pub(super) fn spawn_clients(
    role: fn(CounterClient) -> Role,
    count: u64,
    mut config: CounterClient,
) -> Result<Vec<Process>> {
    let spawn = |seed| {
        (config.seed, config.counters) = (seed, COUNTERS);
        Process::spawn_ready(&role(config.clone()))
    };
    (1..=count).map(spawn).collect()
}

/// Runs one round on all clients concurrently and returns their total increments per second.
fn measure_rate(clients: &mut [Process], plan: &Plan) -> Result<f64> {
    let round = plan.throughput_round;
    for client in &mut *clients {
        client.send_line(&round.as_millis().to_string())?;
    }
    let mut done = 0;
    for client in clients {
        done += client.read_line()?.parse::<u64>()?;
    }
    Ok(done as f64 / round.as_secs_f64())
}
