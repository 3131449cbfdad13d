//! Runs the supervisors of all hosts against a model of processes and of the cluster, in virtual
//! time and with seeded faults. Each oracle returns the number of a violated [invariant](super).

use std::collections::BTreeMap;

use plurix::{ServerStatus, StationStatus, StoreStatus};
use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};

use super::*;
use crate::config::Recovery;
use crate::job::{Server, agent_number};
use crate::member::EXIT_FATAL;

const SEEDS: u64 = 100;
const RESOLUTION: Duration = Duration::from_millis(100);
const FAILURE_TIMEOUT: Duration = Duration::from_secs(1);
const STATIONS: usize = 5;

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
    period: Option<Duration>,
    polled_at: Duration,
    /// A status that is on its way to the host.
    status: Option<Event>,
    tasks: Vec<Task>,
    /// Whether a checkpoint has committed that no handover has used yet.
    is_saved: bool,
    /// The members that were ready when they were asked to shut down.
    backed_up: BTreeSet<MemberId>,
    has_failed_backup: bool,
    is_retired: bool,
    is_stopping: bool,
    has_exited: bool,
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
    /// The host of each station that the cluster lists, and when it last responded.
    sessions: BTreeMap<MemberId, (usize, Duration)>,
}

impl World {
    fn new(seed: u64, mutant: Option<Mutant>) -> Self {
        let count = if seed.is_multiple_of(4) { 1 } else { 5 };
        let mut job = Job::new(seed, vec![String::new(); count], Default::default());
        job.is_local = count == 1;
        job.is_committed = count > 1;
        job.dir = Some("dir".into());
        job.voter_count = 3;
        job.settings.recovery = Recovery::Checkpoint;
        job.settings.failure_timeout = FAILURE_TIMEOUT;
        job.settings.backup = seed.is_multiple_of(3).then(Default::default);
        job.homes = (0..STATIONS).map(|it| it % count).collect();
        let voter = |it| Server::new(it as u32 + 1, it % count, it, format!("server-{it}"));
        job.servers = (0..3).map(voter).collect();
        (3..count).for_each(|host| job.add_store(host, host));
        let mut supervisors = Vec::from_iter((0..count).map(|it| Supervisor::new(job.clone(), it)));
        supervisors.iter_mut().for_each(|it| it.cx.mutant = mutant);
        Self {
            random: ChaCha8Rng::seed_from_u64(seed),
            now: Duration::ZERO,
            supervisors,
            hosts: (0..count).map(|_| Host::default()).collect(),
            voters: job.servers.iter().map(|it| it.host).collect(),
            sessions: BTreeMap::new(),
            job,
        }
    }

    fn below(&mut self, limit: usize) -> usize {
        self.random.next_u32() as usize % limit
    }

    fn is_present(&self, host: usize) -> bool {
        self.now - self.hosts[host].seen_at <= FAILURE_TIMEOUT
    }

    fn has_agent(&self, host: usize) -> bool {
        self.is_present(host) && !self.hosts[host].is_retired
    }

    fn status(&self) -> Status {
        let mut status = Status::default();
        let agents = (0..self.hosts.len()).filter(|it| self.has_agent(*it));
        let agents = agents.map(|it| (agent_number(it), true, true));
        let stations = self.sessions.iter().map(|(member, (host, _))| {
            let is_connected = self.hosts[*host].processes.contains_key(member);
            (member.number(), false, is_connected)
        });
        for (station, observer, connected) in agents.chain(stations) {
            status.stations.push(StationStatus {
                station,
                observer,
                connected,
                ..Default::default()
            });
        }
        for address in self.voters.iter().map(ToString::to_string) {
            status.servers.push(ServerStatus {
                address,
                ..Default::default()
            });
        }
        for host in (0..self.hosts.len()).filter(|it| self.is_present(*it)) {
            status.shards.stores.push(StoreStatus {
                address: host.to_string(),
                ..Default::default()
            });
        }
        status
    }

    /// Passes an event to a supervisor, and checks and executes its commands.
    fn deliver(&mut self, index: usize, event: Event) -> Verdict {
        let was_saved = self.hosts[index].is_saved;
        let host = &mut self.hosts[index];
        for command in self.supervisors[index].handle(self.now, event) {
            match command {
                Command::Start(member) => {
                    let previous = host.processes.insert(member, Process::Starting);
                    require(1, previous.is_none())?;
                    require(7, !host.is_stopping)?;
                }
                Command::ShutDown(member) => {
                    let has_station = host.processes.keys().any(|it| !it.is_server());
                    require(7, !member.is_server() || !has_station)?;
                    require(5, host.is_stopping || was_saved)?;
                    host.is_saved = false;
                    let process = host.processes.get_mut(&member).unwrap();
                    let is_ready = *process == Process::Ready;
                    host.backed_up.extend(is_ready.then_some(member));
                    if is_ready || *process == Process::Starting {
                        *process = Process::Exiting(ExitCause::Code(0));
                    }
                }
                Command::Kill(member) => {
                    let exiting = Process::Exiting(ExitCause::Killed);
                    let killed = host.processes.insert(member, exiting);
                    let is_listed = self.sessions.get(&member).is_some_and(|it| it.0 == index);
                    let is_working = is_listed && killed == Some(Process::Ready);
                    require(3, !is_working || host.failed_starts.is_some())?;
                }
                Command::PollStatus(period) => host.period = Some(period),
                Command::Run(task) => host.tasks.push(task),
                Command::Reply(Reply::Retired(_)) => host.is_retired = true,
                Command::Reply(Reply::BackupFailed(_)) => host.has_failed_backup = true,
                Command::Reply(_) => {}
                Command::Exit => host.has_exited = true,
            }
        }
        Ok(())
    }

    /// Advances one process. Starts and exits take a random time.
    fn run_process(&mut self, index: usize, member: MemberId) -> Verdict {
        let holder = self.sessions.get(&member).map(|it| it.0);
        let is_taken =
            holder.is_some_and(|it| it != index && self.hosts[it].processes.contains_key(&member));
        let is_slow = self.below(2) == 0;
        let host = &mut self.hosts[index];
        let is_online = host.offline_until <= self.now;
        match (&host.processes[&member], &mut host.failed_starts) {
            (Process::Ready, _) if is_online && holder == Some(index) => {
                self.sessions.insert(member, (index, self.now));
            }
            _ if is_slow => {}
            (Process::Starting, count) if !member.is_server() && (count.is_some() || is_taken) => {
                *count = count.map(|it| it + 1);
                require(2, *count <= Some(5 * STATIONS))?;
                host.processes
                    .insert(member, Process::Exiting(ExitCause::Code(1)));
            }
            (Process::Starting, _) if is_online => {
                host.processes.insert(member, Process::Ready);
                if !member.is_server() {
                    self.sessions.insert(member, (index, self.now));
                }
                self.deliver(index, Event::Ready(member))?;
            }
            (Process::Exiting(cause), _) => {
                let event = Event::Exited(member, cause.clone(), String::new());
                host.processes.remove(&member);
                self.deliver(index, event)?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Completes a task, which sometimes fails.
    fn run_task(&mut self, index: usize, task: Task) -> Verdict {
        let mut is_ok = self.below(4) > 0;
        if let Task::Voters(action) = task {
            is_ok &= voters::next_action(&self.job, index, &self.status()) == Some(action);
        }
        match task {
            Task::Checkpoint => self.hosts[index].is_saved = is_ok,
            Task::Voters(Action::Invite(host)) if is_ok => _ = self.voters.insert(host),
            Task::Voters(Action::Remove(host)) if is_ok => _ = self.voters.remove(&host),
            Task::Voters(Action::Replace(lost)) if is_ok => {
                let absence = self.now - self.hosts[lost].seen_at;
                require(6, absence >= 3 * FAILURE_TIMEOUT)?;
                self.job.replace_voter(lost, index);
                self.job.revision += 1;
            }
            _ => {}
        }
        self.deliver(index, Event::Finished(task, is_ok))
    }

    /// Exchanges messages between a host and the cluster. Each is delayed by a random time.
    fn communicate(&mut self, index: usize) -> Verdict {
        if !self.is_present(index) {
            self.deliver(index, Event::Session(None))?;
        }
        let choice = self.below(4);
        let host = &mut self.hosts[index];
        if host.offline_until > self.now {
            return Ok(());
        }
        host.seen_at = self.now;
        if choice == 0 {
            self.deliver(index, Event::Session(Some(self.sessions.len())))?;
            self.deliver(index, Event::Layout(Box::new(self.job.layout())))?;
        } else if choice == 1
            && let Some(task) = host.tasks.pop()
        {
            self.run_task(index, task)?;
        } else if let Some(status) = host.status.take() {
            self.deliver(index, status)?;
        } else if host
            .period
            .is_some_and(|it| self.now >= host.polled_at + it)
        {
            host.polled_at = self.now;
            self.hosts[index].status = Some(Event::Status(self.now, Box::new(self.status())));
        }
        Ok(())
    }

    fn run_for(&mut self, time: Duration) -> Verdict {
        let end = self.now + time;
        while self.now < end {
            self.now += RESOLUTION;
            self.sessions
                .retain(|_, it| self.now - it.1 <= FAILURE_TIMEOUT);
            for index in 0..self.hosts.len() {
                for member in Vec::from_iter(self.hosts[index].processes.keys().copied()) {
                    self.run_process(index, member)?;
                }
                self.communicate(index)?;
                if self.supervisors[index].deadline() <= self.now {
                    let processes = self.hosts[index].processes.iter();
                    let hung = processes.filter(|it| *it.1 == Process::Hung);
                    self.deliver(index, Event::Tick(hung.map(|it| *it.0).collect()))?;
                }
            }
        }
        Ok(())
    }

    /// Injects one of the first `kinds` of fault. The first two hit a process, and the last three
    /// make a host unusable.
    fn inject(&mut self, kinds: usize) {
        let kinds = if self.job.is_local { 2 } else { kinds };
        let [kind, index, size] = [kinds, self.hosts.len(), 60].map(|it| self.below(it));
        let host = &mut self.hosts[index];
        let victim = size % host.processes.len().max(1);
        match (kind, host.processes.values_mut().nth(victim)) {
            (0, Some(process @ (Process::Starting | Process::Ready))) => *process = Process::Hung,
            (1, Some(process)) => *process = Process::Exiting(ExitCause::Killed),
            (2, _) => {
                host.offline_until = host.offline_until.max(self.now + RESOLUTION * size as u32)
            }
            (3, _) => host.offline_until = Duration::MAX,
            (4, _) => host.failed_starts = Some(0),
            (5, _) => {
                self.job.states[index] = HostState::Draining;
                self.job.revision += 1;
            }
            _ => {}
        }
    }

    fn check_convergence(&self) -> Verdict {
        let present = Vec::from_iter((0..self.hosts.len()).filter(|it| self.is_present(*it)));
        for member in self.job.stations().map(MemberId::Station) {
            let find = |it: &usize| {
                let process = self.hosts[*it].processes.get(&member)?;
                Some((process, self.job.states[*it]))
            };
            let found = Vec::from_iter(present.iter().filter_map(find));
            require(4, found == [(&Process::Ready, HostState::Active)])?;
        }
        let is_active = |it: &&Server| self.job.states[it.host] == HostState::Active;
        for voter in self.job.servers.iter().filter(is_active) {
            let process = self.hosts[voter.host].processes.get(&voter.member);
            require(6, present.contains(&voter.host))?;
            require(6, process == Some(&Process::Ready))?;
            require(6, self.voters.contains(&voter.host))?;
        }
        let has_left = |it: &Server| !self.voters.contains(&it.host);
        require(6, self.job.servers.len() == 3)?;
        require(6, self.job.stores.iter().all(has_left))
    }

    fn run(mut self) -> Verdict {
        self.run_for(2 * FAILURE_TIMEOUT)?;
        // There are two spare hosts, so only two faults may be permanent.
        for kinds in [3, 6, 3, 3, 6, 3, 3, 3, 3, 3] {
            self.inject(kinds);
            let pause = RESOLUTION * self.below(20) as u32;
            self.run_for(pause)?;
        }
        self.run_for(30 * FAILURE_TIMEOUT)?;
        self.check_convergence()?;
        let Server { host, member, .. } = self.job.servers[0];
        let exit = Process::Exiting(match self.below(3) {
            0 => ExitCause::Killed,
            1 => ExitCause::OutOfMemory(String::new()),
            _ => ExitCause::Code(EXIT_FATAL.into()),
        });
        let voter = self.hosts[host].processes.entry(member);
        voter.and_modify(|it| *it = exit);
        self.run_for(RESOLUTION)?;
        for index in 0..self.hosts.len() {
            self.inject(2);
            self.hosts[index].is_stopping = true;
            self.deliver(index, Event::Stop)?;
        }
        self.run_for(STATION_GRACE + SERVER_GRACE + 4 * FAILURE_TIMEOUT)?;
        if self.job.settings.backup.is_some() {
            self.now += BACKUP_GRACE;
            self.run_for(4 * FAILURE_TIMEOUT)?;
            for Server { host, member, .. } in &self.job.servers {
                let host = &self.hosts[*host];
                require(9, host.has_failed_backup || host.backed_up.contains(member))?;
            }
        }
        let is_clean = |host: &Host| host.has_exited && host.processes.is_empty();
        require(8, self.hosts.iter().all(is_clean))
    }
}

#[test]
fn the_invariants_hold_under_random_faults() {
    for seed in 0..SEEDS {
        assert_eq!(World::new(seed, None).run(), Ok(()), "seed {seed}");
    }
}

#[test]
fn each_invariant_catches_its_mutant() {
    for (invariant, mutant) in [
        (1, Mutant::StartBeforeExit),
        (2, Mutant::ForgetFailures),
        (3, Mutant::TrustStaleStatus),
        (4, Mutant::NoTakeover),
        (5, Mutant::MoveWithoutCheckpoint),
        (6, Mutant::ReplaceVoterEarly),
        (7, Mutant::StopServersFirst),
        (8, Mutant::WaitForever),
        (9, Mutant::AssumeBackup),
    ] {
        let is_caught = |seed| World::new(seed, Some(mutant)).run() == Err(invariant);
        assert!((0..SEEDS).any(is_caught), "{mutant:?} survives");
    }
}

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
        let mut host = World::new(3, None).supervisors.remove(0);
        let member = MemberId::Server(1);
        let mut handle = |event| host.handle(host.cx.now + Duration::from_secs(3), event);
        for cause in causes {
            assert!(matches!(handle(Event::Committed)[0], Command::Start(_)));
            is_ready.then(|| handle(Event::Ready(member)));
            handle(Event::Exited(member, cause.clone(), String::new()));
        }
        assert_eq!(host.phase, Phase::Failed);
        let first = host.handle(host.cx.now, Event::Stop).remove(0);
        assert!(matches!(first, Command::Reply(Reply::BackupFailed(_))));
    }
}
