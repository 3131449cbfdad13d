//! Runs the supervisors of all hosts against a model of processes and of the cluster, in virtual
//! time and with seeded faults. Each oracle returns the number of a violated [invariant](super).
//!
//! A *supervisor* is the state machine under test. It receives events from its host's *agent*,
//! which is simulated here, and answers with commands. A *member* is a station or a page server. A
//! *voter* is a page server in the Raft membership, and a *store-only* server is a spare that holds
//! only shards (pieces) of checkpoints. The *layout* assigns these roles to hosts. A *handover*
//! moves a running station to another host. A *local* job has a single host.

mod host_model;

use std::collections::BTreeMap;

use plurix::{ServerStatus, StationStatus, StoreStatus};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{Rng as _, SeedableRng};

use super::*;
use crate::config::Recovery;
use crate::job::{Server, agent_number};
use crate::member::EXIT_FATAL;

const SEEDS: u64 = 100;
const RESOLUTION: Duration = Duration::from_millis(100);
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
const STATIONS: usize = 5;

// The numbers of the invariants in the documentation of the parent module.
const ONE_PROCESS: u8 = 1;
const BOUNDED_RESTARTS: u8 = 2;
const NO_FALSE_KILLS: u8 = 3;
const CONVERGENCE: u8 = 4;
const LOSSLESS_HANDOVER: u8 = 5;
const STABLE_VOTERS: u8 = 6;
const ORDERED_SHUTDOWN: u8 = 7;
const BOUNDED_SHUTDOWN: u8 = 8;
const CONFIRMED_BACKUP: u8 = 9;

/// The faults that the simulation injects, starting with the mildest.
#[derive(Clone, Copy)]
enum Fault {
    HangProcess,
    KillProcess,
    PartitionHost,
    LoseHost,
    FailStationStarts,
    DrainHost,
}

const ALL_FAULTS: &[Fault] = &[
    Fault::HangProcess,
    Fault::KillProcess,
    Fault::PartitionHost,
    Fault::LoseHost,
    Fault::FailStationStarts,
    Fault::DrainHost,
];
const TRANSIENT_FAULTS: &[Fault] = &[Fault::HangProcess, Fault::KillProcess, Fault::PartitionHost];
const PROCESS_FAULTS: &[Fault] = &[Fault::HangProcess, Fault::KillProcess];

/// The error is the number of the violated invariant.
type Verdict = Result<(), u8>;

fn require(invariant: u8, holds: bool) -> Verdict {
    holds.then_some(()).ok_or(invariant)
}

#[derive(Debug, PartialEq)]
enum Process {
    Starting,
    Ready,
    Hung,
    Exiting(ExitCause),
}

#[derive(Default)]
struct Host {
    processes: BTreeMap<MemberId, Process>,
    /// The host is cut off from the cluster until this time.
    offline_until: Duration,
    /// When the cluster last received a message from the host.
    seen_at: Duration,
    /// Set if stations cannot start on this host. Counts their attempts.
    failed_starts: Option<usize>,
    poll_period: Option<Duration>,
    polled_at: Duration,
    /// A status that is on its way to the host.
    status: Option<Event>,
    tasks: Vec<Task>,
    /// Whether a checkpoint has committed that no handover has used yet.
    has_unused_checkpoint: bool,
    /// The members that were ready when they were asked to shut down.
    backed_up: BTreeSet<MemberId>,
    reported_no_backup: bool,
    is_retired: bool,
    is_stopping: bool,
    has_exited: bool,
}

/// A station's membership in the cluster.
struct Session {
    host: usize,
    /// When the station last responded.
    seen_at: Duration,
}

struct World {
    random: ChaCha8Rng,
    now: Duration,
    /// The job with the layout that the heap stores.
    job: Job,
    supervisors: Vec<Supervisor>,
    hosts: Vec<Host>,
    /// The hosts of the page servers in the Raft membership.
    voters: BTreeSet<usize>,
    /// The stations that the cluster lists.
    sessions: BTreeMap<MemberId, Session>,
}

impl World {
    /// Creates a simulated job with three voting page servers, and a supervisor for each host. The
    /// `seed` selects one host or five, whether the job has a backup, and all later random choices.
    /// `mutant` is a deliberate bug to enable in the supervisors.
    fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        let host_count = if seed.is_multiple_of(4) { 1 } else { 5 };
        let mut job = Job::new(seed, vec![String::new(); host_count], Default::default());
        job.is_local = host_count == 1;
        // A job on several hosts begins fully started. A local supervisor performs the start-up.
        job.is_committed = host_count > 1;
        job.dir = Some("dir".into());
        job.voter_count = 3;
        job.settings.recovery = Recovery::Checkpoint;
        job.settings.failure_timeout = FAILURE_TIMEOUT;
        job.settings.backup = seed.is_multiple_of(3).then(Default::default);
        // The preferred host of each station.
        job.homes = (0..STATIONS).map(|it| it % host_count).collect();

        // A server's simulated address is its index. The hosts without a voter get a store-only
        // server.
        let voter = |index| {
            let (number, host, address) = (index as u32 + 1, index % host_count, index);
            Server::new(number, host, address, format!("server-{index}"))
        };
        job.servers = (0..3).map(voter).collect();
        (3..host_count).for_each(|host| job.add_store(host, host));

        let mut supervisors =
            Vec::from_iter((0..host_count).map(|it| Supervisor::new(job.clone(), it)));
        supervisors.iter_mut().for_each(|it| it.cx.mutant = mutant);
        Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            now: Duration::ZERO,
            supervisors,
            hosts: (0..host_count).map(|_| Host::default()).collect(),
            voters: job.servers.iter().map(|it| it.host).collect(),
            sessions: BTreeMap::new(),
            job,
        }
    }

    fn random_below(&mut self, limit: usize) -> usize {
        self.random.next_u32() as usize % limit
    }

    fn is_reachable(&self, host: usize) -> bool {
        self.now - self.hosts[host].seen_at <= FAILURE_TIMEOUT
    }

    fn has_agent(&self, host: usize) -> bool {
        self.is_reachable(host) && !self.hosts[host].is_retired
    }

    /// Builds the status that the simulated cluster's leader would report now: the agents and
    /// stations that are members, the Raft voters, and the shard stores of the reachable hosts.
    fn status(&self) -> Status {
        let mut status = Status::default();
        let agents = (0..self.hosts.len()).filter(|it| self.has_agent(*it));
        for host in agents {
            status.stations.push(StationStatus {
                station: agent_number(host),
                observer: true,
                connected: true,
                ..Default::default()
            });
        }
        for (member, session) in &self.sessions {
            status.stations.push(StationStatus {
                station: member.number(),
                observer: false,
                connected: self.hosts[session.host].processes.contains_key(member),
                ..Default::default()
            });
        }
        for address in self.voters.iter().map(ToString::to_string) {
            status.servers.push(ServerStatus {
                address,
                ..Default::default()
            });
        }
        for host in (0..self.hosts.len()).filter(|it| self.is_reachable(*it)) {
            status.shards.stores.push(StoreStatus {
                address: host.to_string(),
                ..Default::default()
            });
        }
        status
    }

    /// Advances the simulation by `time`, in steps of `RESOLUTION`. Each step expires the sessions
    /// of silent stations, and runs each host's processes, network and supervisor timer. Fails with
    /// the first violated invariant.
    fn run_for(&mut self, time: Duration) -> Verdict {
        let end = self.now + time;
        while self.now < end {
            self.now += RESOLUTION;
            self.sessions
                .retain(|_, session| self.now - session.seen_at <= FAILURE_TIMEOUT);
            for index in 0..self.hosts.len() {
                for member in Vec::from_iter(self.hosts[index].processes.keys().copied()) {
                    self.run_process(index, member)?;
                }
                self.communicate(index)?;
                if self.supervisors[index].deadline() <= self.now {
                    let processes = self.hosts[index].processes.iter();
                    let hung = processes.filter(|(_, process)| **process == Process::Hung);
                    let hung = hung.map(|(member, _)| *member).collect();
                    self.deliver(index, Event::Tick(hung))?;
                }
            }
        }
        Ok(())
    }

    /// Injects a random one of `faults` on a random host. A local job gets only faults of
    /// processes, because it cannot lose its single host.
    fn inject(&mut self, faults: &[Fault]) {
        let faults = if self.job.is_local {
            PROCESS_FAULTS
        } else {
            faults
        };
        let fault = faults[self.random_below(faults.len())];
        let index = self.random_below(self.hosts.len());
        // One random number selects the affected process, or the length of a partition.
        let random = self.random_below(60);
        let partition_length = RESOLUTION * random as u32;
        let host = &mut self.hosts[index];
        let victim = random % host.processes.len().max(1);
        match (fault, host.processes.values_mut().nth(victim)) {
            (Fault::HangProcess, Some(process @ (Process::Starting | Process::Ready))) => {
                *process = Process::Hung
            }
            (Fault::KillProcess, Some(process)) => *process = Process::Exiting(ExitCause::Killed),
            (Fault::PartitionHost, _) => {
                host.offline_until = host.offline_until.max(self.now + partition_length)
            }
            (Fault::LoseHost, _) => host.offline_until = Duration::MAX,
            (Fault::FailStationStarts, _) => host.failed_starts = Some(0),
            // The user removes the host from the job, so its stations must be handed over.
            (Fault::DrainHost, _) => {
                self.job.states[index] = HostState::Draining;
                self.job.revision += 1;
            }
            _ => {}
        }
    }

    /// Checks that the simulated job has recovered after the faults have ceased: each station is
    /// ready on exactly one reachable, active host, and the job has three voters that match the
    /// Raft membership. Fails with the violated invariant.
    fn check_convergence(&self) -> Verdict {
        let reachable = Vec::from_iter((0..self.hosts.len()).filter(|it| self.is_reachable(*it)));
        for member in self.job.stations().map(MemberId::Station) {
            let instance_on = |host: &usize| {
                let process = self.hosts[*host].processes.get(&member)?;
                Some((process, self.job.states[*host]))
            };
            let instances = Vec::from_iter(reachable.iter().filter_map(instance_on));
            require(
                CONVERGENCE,
                instances == [(&Process::Ready, HostState::Active)],
            )?;
        }

        let is_active = |it: &&Server| self.job.states[it.host] == HostState::Active;
        for voter in self.job.servers.iter().filter(is_active) {
            let process = self.hosts[voter.host].processes.get(&voter.member);
            require(STABLE_VOTERS, reachable.contains(&voter.host))?;
            require(STABLE_VOTERS, process == Some(&Process::Ready))?;
            require(STABLE_VOTERS, self.voters.contains(&voter.host))?;
        }
        let is_non_voter = |it: &Server| !self.voters.contains(&it.host);
        require(STABLE_VOTERS, self.job.servers.len() == 3)?;
        require(STABLE_VOTERS, self.job.stores.iter().all(is_non_voter))
    }

    /// Runs one scenario: injects random faults into a running job, checks that the job recovers,
    /// and then shuts it down under further faults. Fails with the first violated invariant.
    fn run(mut self) -> Verdict {
        // Let the job start.
        self.run_for(2 * FAILURE_TIMEOUT)?;
        // There are two spare hosts, so only two faults may be permanent.
        for round in 0..10 {
            let may_be_permanent = matches!(round, 1 | 4);
            self.inject(if may_be_permanent {
                ALL_FAULTS
            } else {
                TRANSIENT_FAULTS
            });
            let pause = RESOLUTION * self.random_below(20) as u32;
            self.run_for(pause)?;
        }
        // Let the job recover.
        self.run_for(30 * FAILURE_TIMEOUT)?;
        self.check_convergence()?;
        self.check_shutdown()
    }

    /// Shuts the simulated job down while its processes crash or hang. Checks that all hosts exit
    /// in time, and that no final backup is missing without a report.
    fn check_shutdown(&mut self) -> Verdict {
        // Let a voter fail just before the shutdown, so that it may miss its final backup.
        let Server { host, member, .. } = self.job.servers[0];
        let exit = Process::Exiting(match self.random_below(3) {
            0 => ExitCause::Killed,
            1 => ExitCause::OutOfMemory(String::new()),
            _ => ExitCause::Code(EXIT_FATAL.into()),
        });
        let voter = self.hosts[host].processes.entry(member);
        voter.and_modify(|it| *it = exit);
        self.run_for(RESOLUTION)?;
        for index in 0..self.hosts.len() {
            self.inject(PROCESS_FAULTS);
            self.hosts[index].is_stopping = true;
            self.deliver(index, Event::Stop)?;
        }
        self.run_for(STATION_GRACE + SERVER_GRACE + 4 * FAILURE_TIMEOUT)?;

        // Each voter must have written its final backup, or have been reported as missing it.
        if self.job.settings.backup.is_some() {
            // Skip the long grace period, after which a hung page server is killed.
            self.now += BACKUP_GRACE;
            self.run_for(4 * FAILURE_TIMEOUT)?;
            for Server { host, member, .. } in &self.job.servers {
                let host = &self.hosts[*host];
                require(
                    CONFIRMED_BACKUP,
                    host.reported_no_backup || host.backed_up.contains(member),
                )?;
            }
        }
        let is_clean = |host: &Host| host.has_exited && host.processes.is_empty();
        require(BOUNDED_SHUTDOWN, self.hosts.iter().all(is_clean))
    }
}

#[test]
fn the_invariants_hold_under_random_faults() {
    for seed in 0..SEEDS {
        assert_eq!(World::new(seed, None).run(), Ok(()), "seed {seed}");
    }
}

/// Checks the simulation itself: each mutant (a deliberate bug in the supervisor) must violate its
/// invariant for at least one seed.
#[test]
fn each_invariant_catches_its_mutant() {
    for (invariant, mutant) in [
        (ONE_PROCESS, Mutant::StartBeforeExit),
        (BOUNDED_RESTARTS, Mutant::ForgetFailures),
        (NO_FALSE_KILLS, Mutant::TrustStaleStatus),
        (CONVERGENCE, Mutant::NoTakeover),
        (LOSSLESS_HANDOVER, Mutant::MoveWithoutCheckpoint),
        (STABLE_VOTERS, Mutant::ReplaceVoterEarly),
        (ORDERED_SHUTDOWN, Mutant::StopServersFirst),
        (BOUNDED_SHUTDOWN, Mutant::WaitForever),
        (CONFIRMED_BACKUP, Mutant::AssumeBackup),
    ] {
        let is_caught = |seed| World::new(seed, Some(mutant)).run() == Err(invariant);
        assert!((0..SEEDS).any(is_caught), "{mutant:?} survives");
    }
}

/// A page server that fails every few seconds must not be restarted forever. Each case lists
/// whether the server becomes ready before it fails, and its successive exits. The last exit
/// reaches a limit: three for a lack of memory, five for errors, and one for a fatal error.
#[test]
fn a_page_server_that_keeps_failing_slowly_is_given_up() {
    let oom = ExitCause::OutOfMemory(String::new());
    let error = ExitCause::Code(1);
    for (is_ready, causes) in [
        (true, vec![&oom, &error, &oom, &error, &oom]),
        (true, vec![&ExitCause::Code(EXIT_FATAL.into())]),
        (false, vec![&error; 5]),
        (true, vec![&error; 5]),
        (true, vec![&ExitCause::Code(101); 5]),
        (true, vec![&ExitCause::Signal(6); 5]),
    ] {
        // Seed 3 selects a job on several hosts with a backup.
        let mut supervisor = World::new(3, None).supervisors.remove(0);
        let member = MemberId::Server(1);
        // Events are 3 s apart, so each process runs for several seconds before it fails.
        let step = Duration::from_secs(3);
        let mut handle = |event| supervisor.handle(supervisor.cx.now + step, event);
        for cause in causes {
            // Any event makes the supervisor start the server, because its restart delay has
            // passed.
            assert!(matches!(handle(Event::Committed)[0], Command::Start(_)));
            if is_ready {
                handle(Event::Ready(member));
            }
            handle(Event::Exited(member, cause.clone(), String::new()));
        }
        assert_eq!(supervisor.phase, Phase::Failed);

        // The server is down, so a shutdown must report that its final backup is missing.
        let first = supervisor.handle(supervisor.cx.now, Event::Stop).remove(0);
        assert!(matches!(first, Command::Reply(Reply::BackupFailed(_))));
    }
}
