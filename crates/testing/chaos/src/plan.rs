//! The fault schedule, which is a pure function of the seed. Each seed selects a subset of the
//! fault kinds and their frequencies (Groce et al., "Swarm testing", ISSTA 2012), so that some runs
//! concentrate on one kind.

use std::fmt;
use std::time::Duration;

use plurix_sim::Random;

/// How a worker connects to the page server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// A Unix socket and shared memory.
    SharedMemory,
    /// A Unix socket without shared memory.
    Unix,
    /// TCP, through a proxy or link that can inject faults.
    Tcp,
}

/// The parameters of a run that are derived from the seed.
#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    /// Whether nodes run in separate network namespaces.
    pub(crate) networks: bool,
    /// Number of page servers.
    pub(crate) servers: usize,
    pub(crate) durability: &'static str,
    /// The page server's checkpoint options.
    pub(crate) checkpoints: Vec<String>,
    /// The page server removes a station that is silent for longer than this.
    pub(crate) failure_timeout: Duration,
    /// Transport of each worker.
    pub(crate) workers: Vec<Transport>,
    /// The enabled fault kinds. A kind is repeated in proportion to its probability.
    kinds: Vec<FaultKind>,
    /// Mean time between faults, in milliseconds.
    mean_interval_ms: u64,
}

/// A fault with its target and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    /// Injection time, relative to the start of the round.
    pub(crate) at: Duration,
    pub(crate) kind: FaultKind,
    pub(crate) node: Node,
    /// The affected traffic, if the kind of fault has a direction.
    pub(crate) direction: Direction,
    /// Time until the fault is repaired.
    pub(crate) duration: Duration,
}

/// A process of the cluster, or the network namespace in which it runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    Worker(usize),
    Server(usize),
}

/// Direction of the affected traffic, relative to the worker or node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Outbound,
    Inbound,
    Both,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// `kill -9` of a page server, followed by a restart.
    KillServer,
    /// `kill -9` of a worker, followed by a restart.
    KillWorker,
    /// SIGSTOP of a page server.
    FreezeServer,
    /// SIGSTOP of a worker.
    FreezeWorker,
    /// Closes both ends of a worker's connection.
    Disconnect,
    /// Delays a worker's traffic until the fault ends.
    Stall,
    /// Drops a worker's traffic, then closes the connection.
    BlackHole,
    /// Takes a node's link down.
    LinkDown,
    /// Drops all packets on a node's link in one direction.
    OneWay,
    /// Adds delay and packet loss to a node's link.
    LossyLink,
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Worker(index) => write!(f, "worker-{}", index + 1),
            Self::Server(index) => write!(f, "page-server-{}", index + 1),
        }
    }
}

impl Scenario {
    /// Derives a scenario from `seed`.
    pub(crate) fn from_seed(seed: u64, servers: usize, networks: bool) -> Self {
        use FaultKind::*;
        use Transport::{SharedMemory, Tcp, Unix};
        let mut random = Random::from_stream(seed, 0);
        let count = random.within(3..6) as usize;
        let transport = |index| {
            let drawn = random.pick(&[SharedMemory, Tcp, Unix]);
            // The first two workers default to shared memory and TCP, the most important
            // transports.
            match [SharedMemory, Tcp].get(index).copied().unwrap_or(drawn) {
                // Workers and replicas use the same server addresses, so either all use TCP or none
                // does.
                _ if servers > 1 && networks => Tcp,
                Tcp if servers > 1 => Unix,
                transport => transport,
            }
        };
        let transports = (0..count).map(transport).collect();
        let process_faults = [KillServer, KillWorker, FreezeServer, FreezeWorker];
        let network_faults = match networks {
            true => [LinkDown, OneWay, LossyLink],
            // These faults have no target if no worker uses TCP.
            false => [Disconnect, Stall, BlackHole],
        };
        let mut kinds = Vec::new();
        for kind in process_faults.into_iter().chain(network_faults) {
            kinds.extend((0..random.pick(&[0, 1, 1, 2, 4])).map(|_| kind));
        }
        if kinds.is_empty() {
            kinds.push(KillServer);
        }
        Self {
            seed,
            networks,
            servers,
            durability: if random.chance(30) {
                "durable"
            } else {
                "memory"
            },
            checkpoints: checkpoint_options(&mut Random::from_stream(seed, 2), servers),
            failure_timeout: Duration::from_millis(random.pick(&[300, 600, 1500])),
            workers: transports,
            kinds,
            mean_interval_ms: random.pick(&[150, 400, 1000]),
        }
    }

    /// Returns the faults of a round that lasts `length`, sorted by time.
    pub(crate) fn schedule(&self, round: u64, length: Duration) -> Vec<Fault> {
        let mut random = Random::from_stream(self.seed, 1 << 32 | round);
        let mut faults = Vec::new();
        let mut at = Duration::ZERO;
        loop {
            at += Duration::from_millis(random.within(20..2 * self.mean_interval_ms));
            if at >= length {
                return faults;
            }
            let kind = random.pick(&self.kinds);
            let duration = self.duration(kind, &mut random);
            if let Some((node, direction)) = self.pick_target(kind, &mut random) {
                faults.push(Fault {
                    at,
                    kind,
                    node,
                    direction,
                    duration,
                });
            }
        }
    }

    /// Returns the indices of the workers that use TCP.
    pub(crate) fn tcp_workers(&self) -> impl Iterator<Item = usize> {
        (0..self.workers.len()).filter(|index| self.workers[*index] == Transport::Tcp)
    }

    /// Draws a fault duration, which may be shorter or longer than the failure timeout.
    fn duration(&self, kind: FaultKind, random: &mut Random) -> Duration {
        let failure_timeout = self.failure_timeout.as_millis() as u64;
        let ms = match kind {
            // Downtime before the process is restarted.
            FaultKind::KillServer | FaultKind::KillWorker => random.within(0..failure_timeout),
            FaultKind::Disconnect => random.pick(&[0, 0, failure_timeout / 2]),
            _ if random.chance(50) => random.within(10..failure_timeout),
            _ => random.within(failure_timeout..3 * failure_timeout),
        };
        Duration::from_millis(ms)
    }

    /// Picks a random target for a fault of `kind`. Returns `None` if there is no suitable target.
    fn pick_target(&self, kind: FaultKind, random: &mut Random) -> Option<(Node, Direction)> {
        use FaultKind::*;
        let worker = random.index(self.workers.len());
        let tcp_worker = random.pick_any(&Vec::from_iter(self.tcp_workers()));
        let server = random.index(self.servers);
        let is_replica = self.networks && self.servers > 1 && server.is_multiple_of(2);
        let node = match kind {
            KillWorker | FreezeWorker => Some(Node::Worker(worker)),
            KillServer | FreezeServer => Some(Node::Server(server)),
            _ if is_replica => Some(Node::Server(server)),
            _ => tcp_worker.map(Node::Worker),
        };
        let direction = random.pick(&[Direction::Outbound, Direction::Inbound, Direction::Both]);
        let one_way = random.pick(&[Direction::Outbound, Direction::Inbound]);
        Some((node?, if kind == OneWay { one_way } else { direction }))
    }
}

/// Draws checkpoint options. Most intervals are so short that a fault hits a checkpoint in
/// progress.
fn checkpoint_options(random: &mut Random, servers: usize) -> Vec<String> {
    let strategy = random.pick(&["nonblocking", "nonblocking", "blocking", "log", "none"]);
    // Replicas need checkpoints to catch up lagging followers, and do not support blocking ones.
    let strategy = match strategy {
        "none" | "blocking" if servers > 1 => "nonblocking",
        strategy => strategy,
    };
    let interval = random.pick(&["20ms", "100ms", "1s", "1MiB"]);
    let compress = random.pick(&["none", "lz4", "zstd"]);
    let mut options = vec![
        format!("--checkpoint={strategy}"),
        format!("--compress={compress}"),
    ];
    options.extend((strategy != "none").then(|| format!("--checkpoint-interval={interval}")));
    let cache = random.pick(&[None, Some("128KiB"), Some("1MiB")]);
    options.extend(cache.map(|bytes| format!("--cache-bytes={bytes}")));
    options
}

#[cfg(test)]
mod tests {
    use super::FaultKind::{BlackHole, Disconnect, LinkDown, LossyLink, OneWay, Stall};
    use super::*;

    #[test]
    fn schedule_is_deterministic() {
        let plan = |seed, round| {
            let scenario = Scenario::from_seed(seed, 1, false);
            scenario.schedule(round, Duration::from_secs(30))
        };
        assert_eq!(plan(7, 0), plan(7, 0));
        assert_ne!(plan(7, 0), plan(7, 1));
        assert_ne!(plan(7, 0), plan(8, 0));
    }

    #[test]
    fn faults_are_sorted_and_have_valid_targets() {
        for seed in 0..200 {
            let (networks, servers) = (seed % 2 == 0, if seed % 3 == 0 { 3 } else { 1 });
            let scenario = Scenario::from_seed(seed, servers, networks);
            let faults = scenario.schedule(0, Duration::from_secs(20));
            assert!(faults.is_sorted_by_key(|scheduled| scheduled.at));
            for Fault { kind, node, .. } in faults {
                let has_link = match node {
                    Node::Worker(index) => scenario.workers[index] == Transport::Tcp,
                    Node::Server(index) => networks && index < servers && servers > 1,
                };
                match kind {
                    Disconnect | Stall | BlackHole => assert!(!networks && has_link),
                    LinkDown | OneWay | LossyLink => assert!(networks && has_link),
                    _ => {}
                }
            }
        }
    }
}
