//! Roles of the helper processes. A benchmark spawns this executable and passes it a role as JSON.

use std::io::{BufRead, Write};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use plurix::{
    CheckpointOptions, Compression, Durability, Options, PageServer, ServerOptions, Station,
    Transaction,
};
use plurix_apps::bank::SplitMix64;
use plurix_wire::PAGE_BYTES;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use crate::benchmarks::{heap_layout, recovery, team, team_checkpoint, team_vs_threads};
use crate::echo;
use crate::message_sizes::MessageSizes;
use crate::process::{ServerConfig, WaitMode};
use crate::redis;
use crate::server_events::{ReadyEvent, event_line};
use crate::timing::monotonic_ns;

/// A failure timeout that is longer than any pause in a benchmark.
const DEFAULT_FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
/// An interval that is longer than any benchmark.
pub(crate) const NEVER: Duration = Duration::from_secs(24 * 3600);

/// What a helper process runs. Helpers report to the benchmark by printing lines to stdout.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Role {
    /// A page server. Prints its address, and then each completed checkpoint.
    PageServer(PageServerRole),
    /// An echo server for fixed-size messages. Prints its address.
    Echo {
        listen: String,
        sizes: MessageSizes,
        wait_mode: WaitMode,
    },
    /// A station that increments random counters, in rounds whose duration it reads from stdin.
    CounterStation(CounterClient),
    /// A Redis client that increments random counters.
    RedisClient(CounterClient),
    /// A station that prints when it started, joined and completed its first commit.
    FirstCommit(FirstCommit),
    /// A station that prints its number and then blocks forever in a task, until it is killed.
    TaskVictim {
        /// Address of the page server.
        join: String,
    },
    /// The station that responds in a team microbenchmark, while the other station measures.
    TeamResponder(team::Responder),
    /// A team station that runs a whole program and prints the elapsed nanoseconds.
    ProgramMember(team_vs_threads::Member),
    /// A station of a team that takes checkpoints.
    CheckpointStation(team_checkpoint::CheckpointStation),
    /// A process that only prints its start time.
    Noop,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PageServerRole {
    pub(crate) dir: PathBuf,
    pub(crate) listen: String,
    pub(crate) config: ServerConfig,
    /// Addresses of all page servers in a replicated cluster. Empty for a standalone server.
    pub(crate) peers: Vec<String>,
    /// The address at which the other page servers reach this one.
    pub(crate) address: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct CounterClient {
    /// Address of the page server or Redis.
    pub(crate) join: String,
    pub(crate) counters: u64,
    /// Stations only: index of the first counter. Clients on separate pages do not receive each
    /// other's updates.
    pub(crate) first: u64,
    pub(crate) seed: u64,
    /// Redis only: use the minimum number of round trips.
    pub(crate) pipelined: bool,
    /// Redis only: wait for a replica to acknowledge each increment.
    pub(crate) replicated: bool,
    /// Stations only: disable the shared-memory transport.
    pub(crate) socket_only: bool,
    /// Stations only: submit transactions without waiting for each commit.
    pub(crate) submit: bool,
    /// Stations only: the station number to request.
    pub(crate) station: Option<u32>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FirstCommit {
    /// Address of the page server.
    pub(crate) join: String,
    /// Number of the station to replace.
    pub(crate) station: Option<u32>,
    /// If set, prints `ready` and waits for a line on stdin before joining.
    pub(crate) standby: bool,
}

impl FromStr for Role {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(text)
    }
}

impl Role {
    /// Runs the role to completion.
    pub(crate) fn run(self) -> Result<()> {
        // Do not outlive the benchmark process, even if it crashes.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        match self {
            Self::PageServer(role) => serve(role),
            Self::Echo {
                listen,
                sizes,
                wait_mode,
            } => echo::serve(&listen.parse()?, sizes, wait_mode),
            Self::CounterStation(client_config) => client_config.run_station(),
            Self::RedisClient(client_config) => client_config.run_redis_client(),
            Self::FirstCommit(first_commit) => first_commit.run(),
            Self::TaskVictim { join } => recovery::task_takeover::run_victim(&join.parse()?),
            Self::TeamResponder(responder) => responder.run(),
            Self::ProgramMember(member) => member.run(),
            Self::CheckpointStation(station) => station.run(),
            Self::Noop => {
                println!("{}", monotonic_ns());
                Ok(())
            }
        }
    }
}

/// Runs a page server until stdin is closed.
fn serve(role: PageServerRole) -> Result<()> {
    let (started_at_ns, config) = (monotonic_ns(), role.config);
    let mut options = ServerOptions::new(role.dir, role.listen.parse()?);
    for peer in role.peers {
        options.servers.push(peer.parse()?);
    }
    options.address = role.address.as_deref().map(str::parse).transpose()?;
    // Benchmarks pause servers and stations, which must not count as a failure.
    options.failure_timeout = config.failure_timeout.unwrap_or(DEFAULT_FAILURE_TIMEOUT);
    options.checkpoint = config.checkpoints.map(|checkpoints| {
        let mut options = CheckpointOptions::new(checkpoints.strategy);
        options.interval = checkpoints.interval.unwrap_or(NEVER);
        let pages = checkpoints.changed_pages;
        options.changed_bytes = pages.map_or(u64::MAX, |pages| pages * PAGE_BYTES as u64);
        options
    });
    let compression = config.checkpoints.map(|it| it.compression);
    options.compression = compression.unwrap_or(Compression::None);
    options.preload = config.preload;
    options.spin = config.spin.unwrap_or(options.spin);
    if config.durable {
        options.durability = Durability::Durable;
    }
    let mut server = PageServer::open(options)?;
    let address = server.addresses().pop();
    let address = address.context("the page server has no listen address")?;
    let ready = ReadyEvent::new(address.to_string(), started_at_ns, server.startup_info());
    println!("{}", serde_json::to_string(&ready)?);
    server.on_event(|event| match event_line(&event) {
        Ok(line) => line.iter().for_each(|line| println!("{line}")),
        Err(error) => {
            eprintln!("error: {error}");
            std::process::exit(1);
        }
    });
    let stop = server.stop_handle();
    // Shut the server down cleanly when the parent process closes stdin.
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        stop.stop();
    });
    Ok(server.run()?)
}

impl CounterClient {
    fn run_station(self) -> Result<()> {
        let mut options = Options::default();
        options.shm_transport = !self.socket_only;
        options.station = self.station;
        let mut station = Station::join(&self.join.parse()?, options)?;
        heap_layout::read_all(&mut station, self.first, self.counters)?;
        let mut random = SplitMix64::new(self.seed);
        let increment = |station: &mut Station| {
            let counter = heap_layout::dense_word(self.first + random.next_below(self.counters));
            let body = move |tx: &mut Transaction<'_>| {
                *tx.get_mut(counter)? += 1;
                Ok(())
            };
            if self.submit {
                // Discard the result of `submit`, because the `flush` at the end of the round
                // reports any errors.
                drop(station.submit(body));
                Ok(())
            } else {
                Ok(station.transaction(body)?)
            }
        };
        Self::run_rounds(&mut station, increment, |station| Ok(station.flush()?))
    }

    fn run_redis_client(self) -> Result<()> {
        let mut client = redis::Client::connect(&self.join.parse()?)?;
        let mut random = SplitMix64::new(self.seed);
        let increment = |client: &mut redis::Client| {
            client.increment(random.next_below(self.counters), self.pipelined)?;
            match self.replicated {
                true => client.wait_for_replica(),
                false => Ok(()),
            }
        };
        Self::run_rounds(&mut client, increment, |_| Ok(()))
    }

    /// Runs one round per line on stdin: increments counters for the given number of milliseconds,
    /// then prints the number of increments.
    fn run_rounds<C>(
        client: &mut C,
        mut increment: impl FnMut(&mut C) -> Result<()>,
        mut finish: impl FnMut(&mut C) -> Result<()>,
    ) -> Result<()> {
        println!("ready");
        for line in std::io::stdin().lock().lines() {
            let end = Instant::now() + Duration::from_millis(line?.parse()?);
            let mut done = 0u64;
            while Instant::now() < end {
                increment(client)?;
                done += 1;
            }
            finish(client)?;
            println!("{done}");
        }
        Ok(())
    }
}

impl FirstCommit {
    fn run(self) -> Result<()> {
        if self.standby {
            println!("ready");
            std::io::stdin().lock().read_line(&mut String::new())?;
        }
        let started = monotonic_ns();
        let mut options = Options::default();
        options.station = self.station;
        let mut station = Station::join(&self.join.parse()?, options)?;
        let joined = monotonic_ns();
        heap_layout::increment(&mut station, heap_layout::dense_word(0))?;
        let committed = monotonic_ns();
        println!("{started} {joined} {committed}");
        std::io::stdout().flush()?;
        Ok(())
    }
}
