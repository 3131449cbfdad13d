//! Which faults strike when: a function of the seed alone. Each seed draws which faults it has and
//! how often (Groce et al., "Swarm testing", ISSTA 2012), so that some runs see a lot of one kind.

use std::fmt;
use std::time::Duration;

use plurix_sim::Random;

/// How a worker is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    /// A Unix socket and shared memory.
    SharedMemory,
    /// A Unix socket alone.
    Unix,
    /// TCP, through something that can be broken.
    Tcp,
}

/// What the seed decides about a whole run.
#[derive(Debug, Clone)]
pub(crate) struct Scenario {
    /// How many page servers there are.
    pub(crate) servers: usize,
    pub(crate) durable: bool,
    /// How the page server takes checkpoints: its options.
    pub(crate) checkpoints: Vec<String>,
    /// The page server gives up whoever is silent for longer.
    pub(crate) failure_timeout: Duration,
    /// How each worker is connected.
    pub(crate) workers: Vec<Transport>,
    /// The kinds of fault that there are, often in proportion to how often they stand here.
    kinds: Vec<FaultKind>,
    /// The mean time between two faults, in milliseconds.
    mean_interval_ms: u64,
}

/// A fault, and when it strikes, after the beginning of its round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScheduledFault {
    pub(crate) at: Duration,
    pub(crate) fault: Fault,
    /// How long it lasts.
    pub(crate) duration: Duration,
}

/// What breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    /// `kill -9` of a page server, which is started again.
    KillServer(usize),
    /// `kill -9` of a worker, which is started again.
    KillWorker(usize),
    /// SIGSTOP of a page server.
    FreezeServer(usize),
    /// SIGSTOP of a worker.
    FreezeWorker(usize),
    /// A worker's connection is closed under both ends.
    Disconnect(usize),
    /// What is sent arrives only when this is over.
    Stall(usize, Direction),
    /// What is sent is lost, and then the connection.
    BlackHole(usize, Direction),
    /// A machine's link to all others is down.
    LinkDown(Node),
    /// It loses every packet in one direction.
    OneWay(Node, Direction),
    /// It is slow and loses some packets.
    LossyLink(Node),
}

/// A machine with a network of its own, by who runs there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    Worker(usize),
    Server(usize),
}

/// Which way what is sent is hindered, as seen by a worker or by a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    Outbound,
    Inbound,
    Both,
}

/// The faults, without whom they strike.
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
    /// The kind of fault, for the summary.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::KillServer(_) => "kill -9 page server",
            Self::KillWorker(_) => "kill -9 worker",
            Self::FreezeServer(_) => "SIGSTOP page server",
            Self::FreezeWorker(_) => "SIGSTOP worker",
            Self::Disconnect(_) => "cut connection",
            Self::Stall(..) => "stall connection",
            Self::BlackHole(..) => "black hole",
            Self::LinkDown(_) => "link down",
            Self::OneWay(..) => "one-way partition",
            Self::LossyLink(_) => "slow and lossy link",
        }
    }
}

impl fmt::Display for ScheduledFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            at,
            fault,
            duration,
        } = self;
        let at = at.as_secs_f64();
        write!(f, "{at:7.3} s  {fault:?} for {} ms", duration.as_millis())
    }
}

impl Scenario {
    /// The shape of a seed with so many page servers; `networks` tells whether its machines have networks of their
    /// own, and `workers` how many there are, if the seed shall not decide.
    pub(crate) fn from_seed(
        seed: u64,
        servers: usize,
        networks: bool,
        workers: Option<usize>,
    ) -> Self {
        let mut random = Random::from_stream(seed, 0);
        let count = random.within(3..6) as usize;
        let count = workers.unwrap_or(count);
        let mut transports: Vec<_> = (0..count)
            .map(|_| random.pick(&[Transport::SharedMemory, Transport::Tcp, Transport::Unix]))
            .collect();
        // Each run has the two that matter most.
        for (transport, fixed) in transports
            .iter_mut()
            .zip([Transport::SharedMemory, Transport::Tcp])
        {
            *transport = fixed;
        }
        if servers > 1 {
            // Page servers find each other as workers find them: all of them by networks, or nobody.
            let local = |transport: &Transport| match transport {
                Transport::Tcp => Transport::Unix,
                local => *local,
            };
            transports = match networks {
                true => vec![Transport::Tcp; count],
                false => transports.iter().map(local).collect(),
            };
        }
        let mut all = vec![
            FaultKind::KillServer,
            FaultKind::KillWorker,
            FaultKind::FreezeServer,
            FaultKind::FreezeWorker,
        ];
        all.extend(if networks {
            [FaultKind::LinkDown, FaultKind::OneWay, FaultKind::LossyLink]
        } else {
            // Where nobody uses TCP these strike nobody.
            [
                FaultKind::Disconnect,
                FaultKind::Stall,
                FaultKind::BlackHole,
            ]
        });
        let mut kinds = Vec::new();
        for kind in all {
            kinds.extend((0..random.pick(&[0, 1, 1, 2, 4])).map(|_| kind));
        }
        if kinds.is_empty() {
            kinds.push(FaultKind::KillServer);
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

    /// The strikes of a round that takes `length`, in order.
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

    /// Shorter and longer than what is taken for death.
    fn duration(&self, kind: FaultKind, random: &mut Random) -> Duration {
        let failure_timeout = self.failure_timeout.as_millis() as u64;
        let ms = match kind {
            // How long nobody is there before the next process is started.
            FaultKind::KillServer | FaultKind::KillWorker => random.within(0..failure_timeout),
            FaultKind::Disconnect => random.pick(&[0, 0, failure_timeout / 2]),
            _ if random.chance(50) => random.within(10..failure_timeout),
            _ => random.within(failure_timeout..3 * failure_timeout),
        };
        Duration::from_millis(ms)
    }

    /// The fault of a kind that strikes somebody it can strike, if there is anybody.
    fn pick_target(&self, kind: FaultKind, random: &mut Random) -> Option<Fault> {
        let any_worker = random.below(self.workers.len() as u64) as usize;
        let remote: Vec<usize> = (0..self.workers.len())
            .filter(|index| self.workers[*index] == Transport::Tcp)
            .collect();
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

/// Checkpoints of any kind, mostly so often that one is under way whenever something happens.
fn checkpoint_options(random: &mut Random, servers: usize) -> Vec<String> {
    let strategy = random.pick(&["nonblocking", "nonblocking", "blocking", "log", "none"]);
    // Of several page servers each needs some, for those that fall behind, and nobody waits for the disks of all.
    let strategy = match strategy {
        "none" | "blocking" if servers > 1 => "nonblocking",
        strategy => strategy,
    };
    let interval = random.pick(&["20ms", "100ms", "1s", "1MiB"]);
    let compress = random.pick(&["none", "lz4", "zstd"]);
    let mut options = vec![
        format!("--checkpoint={strategy}"),
        format!("--every={interval}"),
        format!("--compress={compress}"),
    ];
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
            for scheduled in faults {
                let (remote, needs_namespaces) = match scheduled.fault {
                    Fault::Disconnect(index)
                    | Fault::Stall(index, _)
                    | Fault::BlackHole(index, _) => (Some(index), Some(false)),
                    Fault::LinkDown(at) | Fault::OneWay(at, _) | Fault::LossyLink(at) => match at {
                        Node::Worker(index) => (Some(index), Some(true)),
                        Node::Server(index) => {
                            assert!(index < scenario.servers && scenario.servers > 1);
                            (None, Some(true))
                        }
                    },
                    _ => (None, None),
                };
                assert!(
                    needs_namespaces.is_none_or(|needs_namespaces| needs_namespaces == networks)
                );
                assert!(remote.is_none_or(|index| scenario.workers[index] == Transport::Tcp));
            }
        }
    }
}
