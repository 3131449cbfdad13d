//! Throughput of random counter increments by two station processes, with one or many transactions
//! in flight. The baseline is two processes that use Redis transactions. All processes use their
//! default wait mode.

use std::time::{Duration, Instant};

use anyhow::Result;
use plurix::{Station, Transaction};
use plurix_apps::bank::SplitMix64;
use serde::{Deserialize, Serialize};

use super::heap_layout;
use crate::measurement::{Measurement, Target, pair_rounds};
use crate::process::{Process, print_event};
use crate::redis;
use crate::roles::Role;
use crate::server::Server;
use crate::timing::Plan;
use crate::transport::Transport;

pub(super) const COUNTERS: u64 = 10_000;
pub(super) const INCREMENTS: &str = "increments of 10 000 random counters";
pub(super) const ASYNC_INCREMENTS: &str = "asynchronous counter increments";
const CLIENTS: u64 = 2;
/// The row's name, the transport, whether transactions are submitted asynchronously, and the
/// minimum throughput relative to Redis.
const VARIANTS: [(&str, Transport, bool, f64); 4] = [
    ("counters-shm", Transport::Shared, false, 3.0),
    ("counters-unix", Transport::Unix, false, 3.0),
    ("counters-async-shm", Transport::Shared, true, 20.0),
    ("counters-async-unix", Transport::Unix, true, 10.0),
];

pub(crate) fn run(plan: &Plan) -> Result<Vec<Measurement>> {
    let (mut servers, mut groups) = (Vec::new(), Vec::new());
    for (_, transport, submit, _) in VARIANTS {
        // Give each variant its own page server. Otherwise, the stations of the other variants
        // would receive every update to the counter pages that they cache.
        let directory = tempfile::tempdir()?;
        let server = Server::start(directory.path(), transport)?;
        let mut client = Client::station(&server.address);
        (client.transport, client.submit) = (transport, submit);
        groups.push(client.spawn(CLIENTS)?);
        servers.push((server, directory));
    }
    let directory = tempfile::tempdir()?;
    let redis = redis::Server::start(directory.path(), false)?;
    if let Some(redis) = &redis {
        for pipelined in [false, true] {
            let mut client = Client::redis(redis);
            client.pipelined = pipelined;
            groups.push(client.spawn(CLIENTS)?);
        }
    }
    let rates = measure_groups(&mut groups, plan)?;

    let compare = |name: &str, variant: usize, redis_group: usize, reads: &str| {
        let (_, transport, submit, _) = VARIANTS[variant];
        let workload = if submit { ASYNC_INCREMENTS } else { INCREMENTS };
        let transport = transport.description();
        let description = format!("{workload}, 2 station processes, {transport}");
        let Some(redis_rates) = rates.get(VARIANTS.len() + redis_group) else {
            return Measurement::new(name, description, "commits/s", rates[variant].clone());
        };
        let baseline = format!("Redis: {reads}, then MULTI+SET+EXEC, 2 processes");
        let rounds = pair_rounds(&rates[variant], redis_rates);
        Measurement::with_baseline(name, description, "commits/s", baseline, &rounds)
    };
    let mut measurements = Vec::new();
    for (variant, (name, .., min_ratio)) in VARIANTS.into_iter().enumerate() {
        let result = compare(name, variant, 0, "WATCH, GET");
        measurements.push(result.goal(Target::RatioAtLeast(min_ratio)));
    }
    if redis.is_some() {
        measurements.push(compare("counters-pipelined", 0, 1, "WATCH+GET"));
    }
    Ok(measurements)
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

/// Runs one round on all clients concurrently and returns their total increments per second.
fn measure_rate(clients: &mut [Process], plan: &Plan) -> Result<f64> {
    let round = plan.throughput_round;
    for client in &mut *clients {
        client.send_line(&round.as_millis().to_string())?;
    }
    let mut done = 0;
    for client in clients {
        done += client.read_event::<u64>()?;
    }
    Ok(done as f64 / round.as_secs_f64())
}

/// A helper process that increments random counters, as a station or in Redis.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Client {
    /// Address of the page server, or the socket of Redis.
    join: String,
    is_redis: bool,
    seed: u64,
    pub(super) counters: u64,
    /// Stations only: index of the first counter. Clients on separate pages do not receive each
    /// other's updates.
    pub(super) first: u64,
    /// Stations only: the transport to the page server.
    transport: Transport,
    /// Stations only: submit transactions without waiting for each commit.
    pub(super) submit: bool,
    /// Stations only: the station number to request.
    pub(super) station: Option<u32>,
    /// Redis only: use the minimum number of round trips.
    pipelined: bool,
    /// Redis only: wait for a replica to acknowledge each increment.
    pub(super) replicated: bool,
}

impl Client {
    pub(super) fn station(join: &impl ToString) -> Self {
        Self {
            join: join.to_string(),
            counters: COUNTERS,
            ..Self::default()
        }
    }

    pub(super) fn redis(server: &redis::Server) -> Self {
        Self {
            is_redis: true,
            ..Self::station(&server.socket)
        }
    }

    /// Spawns `count` clients that differ only in their random seed.
    pub(super) fn spawn(mut self, count: u64) -> Result<Vec<Process>> {
        let spawn = |seed| {
            self.seed = seed;
            Role::CounterClient(self.clone()).spawn_ready()
        };
        (1..=count).map(spawn).collect()
    }

    pub(crate) fn run(self) -> Result<()> {
        if self.is_redis {
            let increment = |client: &mut redis::Client, counter| {
                client.increment(counter, self.pipelined)?;
                if self.replicated {
                    client.wait_for_replica()?;
                }
                Ok(())
            };
            return self.run_rounds(redis::Client::connect(&self.join)?, increment, |_| Ok(()));
        }
        let mut options = self.transport.station_options();
        options.station = self.station;
        let mut station = Station::join(&self.join.parse()?, options)?;
        heap_layout::read_all(&mut station, self.first, self.counters)?;
        let increment = |station: &mut Station, counter| {
            let word = heap_layout::dense_word(self.first + counter);
            let body = move |tx: &mut Transaction<'_>| tx.get_mut(word).map(|word| *word += 1);
            if self.submit {
                // The `flush` at the end of the round reports any errors.
                drop(station.submit(body));
                return Ok(());
            }
            Ok(station.transaction(body)?)
        };
        self.run_rounds(station, increment, |station| Ok(station.flush()?))
    }

    /// Runs one round per line on stdin: increments counters for the given number of milliseconds,
    /// then prints the number of increments.
    fn run_rounds<C>(
        &self,
        mut connection: C,
        increment: impl Fn(&mut C, u64) -> Result<()>,
        finish: impl Fn(&mut C) -> Result<()>,
    ) -> Result<()> {
        let mut random = SplitMix64::new(self.seed);
        println!("ready");
        for line in std::io::stdin().lines() {
            let end = Instant::now() + Duration::from_millis(line?.parse()?);
            let mut done = 0u64;
            while Instant::now() < end {
                increment(&mut connection, random.next_below(self.counters))?;
                done += 1;
            }
            finish(&mut connection)?;
            print_event(&done);
        }
        Ok(())
    }
}
