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
    /// Number of page servers.
    pub(crate) servers: usize,
    pub(crate) durable: bool,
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

/// A fault with its injection time, relative to the start of its round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScheduledFault {
    pub(crate) at: Duration,
    pub(crate) fault: Fault,
    /// Time until the fault is repaired.
    pub(crate) duration: Duration,
}

/// A fault and its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// `kill -9` of a page server, followed by a restart.
    KillServer(usize),
    /// `kill -9` of a worker, followed by a restart.
    KillWorker(usize),
    /// SIGSTOP of a page server.
    FreezeServer(usize),
    /// SIGSTOP of a worker.
    FreezeWorker(usize),
    /// Closes both ends of a worker's connection.
    Disconnect(usize),
    /// Delays a worker's traffic until the fault ends.
    Stall(usize, Direction),
    /// Drops a worker's traffic, then closes the connection.
    BlackHole(usize, Direction),
    /// Takes a node's link down.
    LinkDown(Node),
    /// Drops all packets on a node's link in one direction.
    OneWay(Node, Direction),
    /// Adds delay and packet loss to a node's link.
    LossyLink(Node),
}

/// A network namespace, identified by the process that runs in it.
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

/// A [`Fault`] without its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FaultKind {
    KillServer,
    KillWorker,
    FreezeServer,
    FreezeWorker,
    Disconnect,
    Stall,
    BlackHole,
    LinkDown,
    OneWay,
    LossyLink,
}

impl Fault {
    /// Name of the fault kind in the summary.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::KillServer(_) => "kill -9 page server",
            Self::KillWorker(_) => "kill -9 worker",
            Self::FreezeServer(_) => "SIGSTOP page server",
            Self::FreezeWorker(_) => "SIGSTOP worker",
            Self::Disconnect(_) => "closed connection",
            Self::Stall(..) => "stalled connection",
            Self::BlackHole(..) => "black hole",
            Self::LinkDown(_) => "link down",
            Self::OneWay(..) => "one-way partition",
            Self::LossyLink(_) => "slow and lossy link",
        }
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, millis) = (self.at.as_secs_f64(), self.duration.as_millis());
        write!(f, "{at:7.3} s  {:?} for {millis} ms", self.fault)
    }
}

impl Scenario {
    /// Derives a scenario from `seed`. `networks` selects network namespaces, and `workers`
    /// overrides the random number of workers.
    pub(crate) fn from_seed(
        seed: u64,
        servers: usize,
        networks: bool,
        workers: Option<usize>,
    ) -> Self {
        use FaultKind::*;
        use Transport::{SharedMemory, Tcp, Unix};
        let mut random = Random::from_stream(seed, 0);
        let count = workers.unwrap_or(random.within(3..6) as usize);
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
            servers,
            durable: random.chance(30),
            checkpoints: checkpoint_options(&mut Random::from_stream(seed, 2), servers),
            failure_timeout: Duration::from_millis(random.pick(&[300, 600, 1500])),
            workers: transports,
            kinds,
            mean_interval_ms: random.pick(&[150, 400, 1000]),
        }
    }

    /// Returns the faults of a round that lasts `length`, sorted by time.
    pub(crate) fn schedule(&self, seed: u64, round: u64, length: Duration) -> Vec<ScheduledFault> {
        let mut random = Random::from_stream(seed, 1 << 32 | round);
        let mut faults = Vec::new();
        let mut at = Duration::ZERO;
        loop {
            at += Duration::from_millis(random.within(20..2 * self.mean_interval_ms));
            if at >= length {
                return faults;
            }
            let kind = random.pick(&self.kinds);
            let duration = self.duration(kind, &mut random);
            if let Some(fault) = self.pick_target(kind, &mut random) {
                faults.push(ScheduledFault {
                    at,
                    fault,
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
    fn pick_target(&self, kind: FaultKind, random: &mut Random) -> Option<Fault> {
        let any_worker = random.below(self.workers.len() as u64) as usize;
        let remote: Vec<usize> = self.tcp_workers().collect();
        let tcp_worker = (!remote.is_empty()).then(|| random.pick(&remote));
        let server = random.below(self.servers as u64) as usize;
        let node = || match self.servers > 1 && server.is_multiple_of(2) {
            true => Some(Node::Server(server)),
            false => tcp_worker.map(Node::Worker),
        };
        let direction = random.pick(&[Direction::Outbound, Direction::Inbound, Direction::Both]);
        let one_way = random.pick(&[Direction::Outbound, Direction::Inbound]);
        Some(match kind {
            FaultKind::KillServer => Fault::KillServer(server),
            FaultKind::KillWorker => Fault::KillWorker(any_worker),
            FaultKind::FreezeServer => Fault::FreezeServer(server),
            FaultKind::FreezeWorker => Fault::FreezeWorker(any_worker),
            FaultKind::Disconnect => Fault::Disconnect(tcp_worker?),
            FaultKind::Stall => Fault::Stall(tcp_worker?, direction),
            FaultKind::BlackHole => Fault::BlackHole(tcp_worker?, direction),
            FaultKind::LinkDown => Fault::LinkDown(node()?),
            FaultKind::OneWay => Fault::OneWay(node()?, one_way),
            FaultKind::LossyLink => Fault::LossyLink(node()?),
        })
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
    use super::*;

    #[test]
    fn schedule_is_deterministic() {
        let plan = |seed, round| {
            let scenario = Scenario::from_seed(seed, 1, false, None);
            scenario.schedule(seed, round, Duration::from_secs(30))
        };
        assert_eq!(plan(7, 0), plan(7, 0));
        assert_ne!(plan(7, 0), plan(7, 1));
        assert_ne!(plan(7, 0), plan(8, 0));
    }

    #[test]
    fn faults_are_sorted_and_have_valid_targets() {
        for seed in 0..200 {
            let (networks, servers) = (seed % 2 == 0, if seed % 3 == 0 { 3 } else { 1 });
            let scenario = Scenario::from_seed(seed, servers, networks, None);
            let faults = scenario.schedule(seed, 0, Duration::from_secs(20));
            assert!(faults.is_sorted_by_key(|scheduled| scheduled.at));
            let uses_tcp = |index: usize| scenario.workers[index] == Transport::Tcp;
            let exists = |node| match node {
                Node::Worker(index) => uses_tcp(index),
                Node::Server(index) => index < servers && servers > 1,
            };
            for scheduled in faults {
                match scheduled.fault {
                    Fault::Disconnect(it) | Fault::Stall(it, _) | Fault::BlackHole(it, _) => {
                        assert!(!networks && uses_tcp(it));
                    }
                    Fault::LinkDown(it) | Fault::OneWay(it, _) | Fault::LossyLink(it) => {
                        assert!(networks && exists(it));
                    }
                    _ => {}
                }
            }
        }
    }
}
