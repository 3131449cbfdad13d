//! What this program plays when a benchmark starts it again as another process. It is told in JSON.

use std::io::{BufRead, Write};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use plurix::{
    CheckpointOptions, Compression, Durability, Options, PageServer, ServerOptions, Station, Stop,
    Transaction,
};
use plurix_apps::bank::SplitMix64;
use plurix_wire::PAGE_BYTES;
use rustix::process::{Signal, set_parent_process_death_signal};
use serde::{Deserialize, Serialize};

use crate::benchmarks::{cells, lines, programs, recovery, team};
use crate::echo;
use crate::etcd;
use crate::frames::Sizes;
use crate::process::{ServerKind, Waiting};
use crate::redis;
use crate::rounds::monotonic_ns;
use crate::server_events::{Ready, event_line};

/// Longer than any pause of a measurement.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Longer than any measurement.
const NEVER: Duration = Duration::from_secs(24 * 3600);

/// The roles. Each says a line when it is ready.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Role {
    /// A page server; says its address, and each checkpoint that it takes.
    Serve {
        dir: PathBuf,
        listen: String,
        kind: ServerKind,
        /// All page servers, if there are several.
        #[serde(default)]
        peers: Vec<String>,
        /// Where they reach it.
        #[serde(default)]
        address: Option<String>,
    },
    /// A server that answers fixed messages with others; says its address.
    Echo {
        listen: String,
        sizes: Sizes,
        waiting: Waiting,
    },
    /// A station that increments random counters for as long as it is told.
    Increments(Counting),
    /// A client of Redis that does the same.
    RedisIncrements(Counting),
    /// A client of etcd that does the same.
    EtcdIncrements(Counting),
    /// A station that says when it began, when it had joined and when its commit was answered.
    FirstCommit(FirstCommit),
    /// A station that runs activities, of which those for it never end; says its number.
    Sit {
        /// The page server.
        join: String,
    },
    /// A station of a team, of which the other one takes the times.
    TeamAsked(team::Asked),
    /// A station of a team that runs a whole program; says how many nanoseconds that took.
    ProgramMember(programs::Member),
    /// A station of a team that takes recovery lines.
    LineStation(lines::LineStation),
    /// A process that only says when it began.
    Nothing,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Counting {
    /// Where a page server is, or Redis, or etcd.
    pub(crate) join: String,
    pub(crate) counters: u64,
    /// A station: the first of them. Who holds other pages is not sent what is written here.
    pub(crate) first: u64,
    pub(crate) seed: u64,
    /// Redis: with as few round trips as can be.
    pub(crate) pipelined: bool,
    /// Redis: until a replica has it, too.
    pub(crate) replicated: bool,
    /// A station: without shared memory.
    pub(crate) socket_alone: bool,
    /// A station: with many transactions in flight.
    pub(crate) submit: bool,
    /// A station: its number.
    pub(crate) station: Option<u32>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FirstCommit {
    /// The page server.
    pub(crate) join: String,
    /// Whose place it takes.
    pub(crate) station: Option<u32>,
    /// Says a line, and joins when it is told.
    pub(crate) standby: bool,
}

impl FromStr for Role {
    type Err = serde_json::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        serde_json::from_str(text)
    }
}

impl Role {
    /// Plays the role to its end.
    pub(crate) fn play(self) -> Result<()> {
        // Whatever happens to the measurement, nothing of it stays behind.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        match self {
            Self::Serve {
                dir,
                listen,
                kind,
                peers,
                address,
            } => serve(dir, &listen, kind, &peers, address.as_deref()),
            Self::Echo {
                listen,
                sizes,
                waiting,
            } => echo::serve(&listen.parse()?, sizes, waiting),
            Self::Increments(counting) => counting.run_station(),
            Self::RedisIncrements(counting) => counting.run_redis_client(),
            Self::EtcdIncrements(counting) => counting.run_etcd_client(),
            Self::FirstCommit(first_commit) => first_commit.run(),
            Self::Sit { join } => recovery::silence::sit(&join.parse()?),
            Self::TeamAsked(asked) => asked.play(),
            Self::ProgramMember(member) => member.play(),
            Self::LineStation(station) => station.play(),
            Self::Nothing => {
                println!("{}", monotonic_ns());
                Ok(())
            }
        }
    }
}

/// Is a page server until its standard input is closed.
fn serve(
    dir: PathBuf,
    listen: &str,
    kind: ServerKind,
    peers: &[String],
    address: Option<&str>,
) -> Result<()> {
    let began_at_ns = monotonic_ns();
    let mut options = ServerOptions::new(dir, listen.parse()?);
    for peer in peers {
        options.servers.push(peer.parse()?);
    }
    options.address = address.map(str::parse).transpose()?;
    // A measurement may stop server or stations for a while.
    options.failure_timeout = kind.silence.unwrap_or(SILENCE_MAX);
    options.checkpoint = kind.checkpoints.map(|wished| {
        let mut options = CheckpointOptions::new(wished.strategy);
        options.every = wished.every.unwrap_or(NEVER);
        let bytes = wished.changed_pages.map(|pages| pages * PAGE_BYTES as u64);
        options.changed_bytes = bytes.unwrap_or(u64::MAX);
        options
    });
    options.compression = kind.checkpoints.map_or(Compression::None, |it| it.compress);
    options.preload = kind.preloads;
    options.spin = kind.spin.unwrap_or(options.spin);
    if kind.durable {
        options.durability = Durability::Durable;
    }
    let mut server = PageServer::open(options)?;
    let address = server.addresses().pop().context("a server listens")?;
    let ready = Ready::new(address.to_string(), began_at_ns, server.started());
    println!("{}", serde_json::to_string(&ready)?);
    server.on_notice(|notice| match event_line(&notice) {
        Ok(line) => line.iter().for_each(|line| println!("{line}")),
        Err(error) => {
            eprintln!("error: {error}");
            std::process::exit(1);
        }
    });
    stop_with_input(server.stop_handle());
    Ok(server.run()?)
}

/// Ends the server in order once whoever started it closes its input.
fn stop_with_input(stop: Arc<Stop>) {
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        stop.stop();
    });
}

impl Counting {
    fn run_station(self) -> Result<()> {
        let mut options = Options::default();
        options.shared_memory = !self.socket_alone;
        options.station = self.station;
        let mut station = Station::join(&self.join.parse()?, options)?;
        cells::read_all(&mut station, self.first, self.counters)?;
        let mut random = SplitMix64::new(self.seed);
        let increment = |station: &mut Station| {
            let counter = cells::dense(self.first + random.below(self.counters));
            let body = move |tx: &mut Transaction<'_>| {
                *tx.get_mut(counter)? += 1;
                Ok(())
            };
            if self.submit {
                // An error is told by the flush.
                drop(station.submit(body));
                Ok(())
            } else {
                Ok(station.transaction(body)?)
            }
        };
        self.take_orders(&mut station, increment, |station| Ok(station.flush()?))
    }

    fn run_redis_client(self) -> Result<()> {
        let mut client = redis::Client::connect(&self.join.parse()?)?;
        let mut random = SplitMix64::new(self.seed);
        let increment = |client: &mut redis::Client| {
            client.increment(random.below(self.counters), self.pipelined)?;
            match self.replicated {
                true => client.wait_for_replica(),
                false => Ok(()),
            }
        };
        self.take_orders(&mut client, increment, |_| Ok(()))
    }

    fn run_etcd_client(self) -> Result<()> {
        let mut client = etcd::Client::connect(&self.join)?;
        let mut random = SplitMix64::new(self.seed);
        let increment = |client: &mut etcd::Client| client.increment(random.below(self.counters));
        self.take_orders(&mut client, increment, |_| Ok(()))
    }

    /// For each number of milliseconds that is read, increments for so long, and says how often.
    fn take_orders<C>(
        &self,
        client: &mut C,
        mut increment: impl FnMut(&mut C) -> Result<()>,
        mut finish: impl FnMut(&mut C) -> Result<()>,
    ) -> Result<()> {
        println!("ready");
        for order in std::io::stdin().lock().lines() {
            let end = Instant::now() + Duration::from_millis(order?.parse()?);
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
        let began = monotonic_ns();
        let mut options = Options::default();
        options.station = self.station;
        let mut station = Station::join(&self.join.parse()?, options)?;
        let joined = monotonic_ns();
        station.transaction(|tx| {
            *tx.get_mut(cells::dense(0))? += 1;
            Ok(())
        })?;
        let committed = monotonic_ns();
        println!("{began} {joined} {committed}");
        std::io::stdout().flush()?;
        Ok(())
    }
}
