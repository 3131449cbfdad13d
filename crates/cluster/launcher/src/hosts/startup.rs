//! Brings up a job's cluster on the hosts, or attaches to the one that already runs there.
//!
//! ```text
//!   connect ──► a committed job may have a quorum ──────────────────────────────► attach
//!      └─► prepare ──► choose addresses ──► start ──► all have joined ──► commit
//!             ▲                               │ a host is lost: exclude it
//!             └───────────────────────────────┘
//! ```
//!
//! A new cluster needs all its page servers, so losing a host before the commit starts over
//! without that host. To resume from a data directory, the most recent replica seeds a new
//! cluster. The hosts and their addresses may therefore differ from those of the earlier run.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use plurix::Status;

use super::connections::{Host, State};
use super::default_page_servers;
use super::network::{Endpoint, choose, misses, reach};
use crate::clock::format_duration;
use crate::cluster::{Cluster, is_connected};
use crate::error::{Result, bail, ensure};
use crate::event::{Event, Level};
use crate::job::keys::JobKeys;
use crate::job::stores::Candidate;
use crate::job::{Job, Server, agent_number};
use crate::lease::WAIT_MAX;
use crate::protocol::{HostInfo, Reply, Request};
use crate::random;
use crate::run::Run;

/// Once most hosts have answered, a remote shell that is silent for this long is left out.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(10);
/// Deadline for a host to connect while most hosts have not answered yet, and for an agent's answer
/// to a request.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);
/// Deadline for a cluster to form, unless a heap of unknown size has to be copied.
const FORM_TIMEOUT: Duration = Duration::from_secs(60);
/// A cluster with a long failure timeout gets this many of them instead of [`FORM_TIMEOUT`].
const FORM_FAILURE_TIMEOUTS: u32 = 10;
/// Time after which the launcher prints which hosts have not answered yet.
const REPORT_AFTER: Duration = Duration::from_secs(3);
const STATUS_PERIOD: Duration = Duration::from_millis(25);

/// The outcome of the connection tests. Hosts are indices into the list of their [`HostInfo`].
struct Addresses {
    /// The hosts of the voting page servers, each with an address that all hosts reach.
    voters: Vec<(usize, IpAddr)>,
    /// Every host, with the address that most hosts reach.
    all: Vec<(usize, IpAddr)>,
}

/// Starts or attaches to the job.
pub(crate) fn start(run: &mut Run<'_>) -> Result<Cluster> {
    let lease = random();
    let mut startup = Startup { run, lease };
    startup.connect()?;
    if let Some(job) = startup.running_job(|host| host.state != State::Up) {
        return startup.attach(job);
    }
    if startup.has_majority() {
        startup.reserve()?;
    }
    // Each unsuccessful attempt excludes a host, so this loop ends.
    loop {
        if let Some(connection) = startup.launch()? {
            return Ok(connection);
        }
    }
}

struct Startup<'a, 'b> {
    run: &'a mut Run<'b>,
    /// The id of this run in its leases on the data directory.
    lease: u64,
}

impl Startup<'_, '_> {
    fn up(&self) -> Vec<usize> {
        let hosts = &self.run.remote.hosts;
        let is_up = |index: &usize| hosts[*index].state == State::Up;
        (0..hosts.len()).filter(is_up).collect()
    }

    fn has_majority(&self) -> bool {
        2 * self.up().len() > self.run.remote.hosts.len()
    }

    fn names(&self, indices: &[usize]) -> Vec<String> {
        let name = |index: &usize| self.run.remote.hosts[*index].name.clone();
        indices.iter().map(name).collect()
    }

    /// Waits until every host has answered or failed, or until a running job has been found.
    fn connect(&mut self) -> Result<()> {
        let mut is_reported = false;
        loop {
            let now = self.run.poll(Duration::MAX)?;
            let timeout = match self.has_majority() {
                true => STRAGGLER_TIMEOUT,
                false => ANSWER_TIMEOUT,
            };
            let hosts = self.run.remote.hosts.iter();
            let awaited = hosts.filter(|it| it.state == State::Connecting);
            let awaited = awaited.filter(|it| now - it.last_seen < timeout);
            let awaited: Vec<_> = awaited.map(|it| it.name.as_str()).collect();
            if awaited.is_empty() || self.running_job(|_| false).is_some() {
                return Ok(());
            }
            if now > REPORT_AFTER && !std::mem::replace(&mut is_reported, true) {
                let awaited = awaited.join(", ");
                let text = format_args!("waiting for plurix to start on {awaited}");
                self.run.view.print(Level::Failures, text);
            }
        }
    }

    /// Returns a running job whose page servers have a quorum. The quorum counts the hosts that
    /// report the job, the hosts that this run does not list, and those that satisfy `may_run`.
    fn running_job(&self, may_run: impl Fn(&Host) -> bool) -> Option<Job> {
        let hosts = &self.run.remote.hosts;
        let mut found = hosts.iter().filter_map(|host| host.running_job.as_deref());
        let job = found.find(|job| {
            job.has_quorum(|name| {
                hosts.iter().find(|it| it.name == name).is_none_or(|host| {
                    host.running_job.as_ref().is_some_and(|it| it.id == job.id) || may_run(host)
                })
            })
        });
        job.cloned()
    }

    fn attach(&mut self, job: Job) -> Result<Cluster> {
        let (hosts, listed) = (job.hosts.join(","), &self.run.remote.config.names);
        ensure!(
            (job.hosts[..job.initial_hosts].iter())
                .all(|it| listed.contains(it) || job.is_drained(it)),
            Hosts: "a job with this --dir is running on {hosts}; list all these hosts to attach to \
             it"
        );
        self.run.remote.has_attached = true;
        let text = format_args!("attaching to the job that is running on {hosts}");
        self.run.view.print(Level::Warnings, text);
        let (running, wanted) = (&job.settings, &self.run.config.settings);
        if job.homes.len() != self.run.config.stations as usize
            || running.server_arguments != wanted.server_arguments
            || running.backup != wanted.backup
        {
            let text = "the running job keeps the options that it was started with";
            self.run.view.warning(text);
        }
        let hosts = self.run.remote.hosts.iter();
        for host in hosts.filter(|it| it.state == State::Closed) {
            let text = format_args!("cannot reach host {}: {}", host.name, host.problem);
            self.run.view.warning(text);
        }

        self.run.remote.job = Some(job.clone());
        for index in self.up() {
            self.run.remote.send_job(index);
        }
        self.run.remote.follow_layout();
        let connection = self.await_cluster(&job, &[], |_| true)?;
        Ok(connection.expect("no host is required"))
    }

    /// Reserves the data directory on all hosts that are up, and excludes the others. Each agent
    /// acquires a [`Lease`](crate::lease::Lease), because the launcher may not see the directory.
    fn reserve(&mut self) -> Result<()> {
        let Some(dir) = self.run.remote.dir.clone() else {
            return Ok(());
        };
        let (dir, run) = (dir.into(), self.lease);
        let recipients = self.send_all(&Request::Reserve { dir, run });
        let (started_at, mut reported) = (self.run.remote.clock.now(), BTreeSet::new());
        let mut is_complete = false;
        while !is_complete {
            let waited = self.run.poll(Duration::MAX)? - started_at;
            for index in &recipients {
                let answer = &mut self.run.remote.hosts[*index].answer;
                match answer.take_if(|it| !matches!(it, Reply::Reserved)) {
                    Some(Reply::InUse(error)) => bail!(Directory: "{error}"),
                    Some(Reply::Waiting(text)) if reported.insert(text.clone()) => {
                        self.run.view.print(Level::Warnings, text);
                    }
                    _ => {}
                }
            }
            let is_awaited = |index: &usize| self.run.remote.hosts[*index].is_awaited();
            is_complete = !recipients.iter().any(is_awaited)
                || waited > ANSWER_TIMEOUT + WAIT_MAX * u32::from(!reported.is_empty());
        }
        self.exclude_awaited("its agent could not reserve --dir in time");
        Ok(())
    }

    /// Tries to start a new cluster on the hosts that are up. Returns `None` if one was lost.
    fn launch(&mut self) -> Result<Option<Cluster>> {
        self.exclude_lost()?;
        self.run.remote.is_owner = true;
        let dir = self.run.remote.dir.clone().map(OsString::from);
        let recipients = self.send_all(&Request::Prepare { dir });
        let Some(answers) = self.collect(&recipients)? else {
            return Ok(None);
        };
        let infos = answers.into_iter().filter_map(|answer| match answer {
            (index, Reply::Prepared(info)) => Some((index, info)),
            _ => None,
        });
        let mut infos: Vec<_> = infos.collect();
        // Hosts with recent replicas are the first candidates for page servers.
        infos.sort_by_key(|(_, info)| Reverse(info.replica.as_ref().map(|it| it.commit)));
        let up = self.up();
        let Some(chosen) = self.choose_servers(&infos)? else {
            return Ok(None);
        };
        let mut job = self.plan(&up, &infos, &chosen)?;
        for (host, index) in up.iter().enumerate() {
            let job = Box::new(job.clone());
            self.run.remote.hosts[*index].send(Request::Start { job, host });
        }
        let connection = self.await_cluster(&job, &up, |status| is_complete(&job, status))?;
        if connection.is_none() {
            // Fail instead of retrying if the host with the replica to resume from was excluded. A
            // retry without that replica could silently discard the job's progress.
            for seed in job.servers.iter().filter(|it| it.is_seed) {
                let host = &self.run.remote.hosts[up[seed.host]];
                let (name, problem) = (&host.name, &host.problem);
                let has_failed = host.state == State::Excluded;
                ensure!(!has_failed, Directory: "cannot resume on host {name}: {problem}");
            }
            return Ok(None);
        }
        job.is_committed = true;
        let servers = job.servers.iter().map(|it| job.hosts[it.host].as_str());
        let servers = servers.collect::<Vec<_>>().join(",");
        let (stations, hosts) = (job.homes.len(), job.hosts.join(","));
        self.run.remote.job = Some(job);
        for index in up {
            self.run.remote.hosts[index].answer = None;
            self.run.remote.send_job(index);
        }
        // Wait until the agents confirm that the job is marked as fully started (`is_committed`).
        // Work must not begin earlier, because a later launcher can attach only to such a job.
        self.await_answers()?;
        let text =
            format_args!("started {stations} stations on {hosts}; page servers on {servers}");
        self.run.view.print(Level::Progress, text);
        Ok(connection)
    }

    /// Excludes the hosts that are not up, and fails unless most hosts remain. Requiring a majority
    /// keeps a partitioned launcher from starting a second copy of a running job.
    fn exclude_lost(&mut self) -> Result<()> {
        let hosts = &self.run.remote.hosts;
        let lost = hosts.iter().filter(|it| it.state != State::Up);
        let lost = lost.map(|host| format!("host {}: {}", host.name, host.problem));
        let lost: Vec<_> = lost.collect();
        let (up, all) = (self.up().len(), hosts.len());
        ensure!(
            self.has_majority(),
            Hosts: "only {up} of {all} hosts are usable, but more than half are needed: {}",
            lost.join("; ")
        );
        for host in &mut self.run.remote.hosts {
            if host.state != State::Up {
                host.exclude(host.problem.clone());
                let event = Event::HostExcluded(host.name.clone(), host.problem.clone());
                self.run.view.emit(Instant::now(), event);
            }
        }
        if self.run.config.may_run_standalone {
            self.run.config.page_servers = default_page_servers(up);
        }
        let servers = self.run.config.page_servers as usize;
        ensure!(
            servers <= up,
            Hosts: "--page-servers {servers} needs {servers} hosts, but only {up} are usable"
        );
        Ok(())
    }

    /// Sends a request to all hosts that are up, and returns those hosts.
    fn send_all(&mut self, request: &Request) -> Vec<usize> {
        let up = self.up();
        for index in &up {
            let host = &mut self.run.remote.hosts[*index];
            host.answer = None;
            host.send(request.clone());
        }
        up
    }

    /// Waits for the answers of `recipients`. Returns `None` if one of them was lost.
    fn collect(&mut self, recipients: &[usize]) -> Result<Option<Vec<(usize, Reply)>>> {
        self.await_answers()?;
        let answer = |index: &usize| {
            let host = &mut self.run.remote.hosts[*index];
            let answer = host.answer.take().filter(|_| host.state == State::Up);
            Some((*index, answer?))
        };
        Ok(recipients.iter().map(answer).collect())
    }

    /// Waits until each host that is up has answered, and excludes those that do not.
    fn await_answers(&mut self) -> Result<()> {
        let deadline = self.run.remote.clock.now() + ANSWER_TIMEOUT;
        while self.run.remote.hosts.iter().any(Host::is_awaited) {
            if self.run.poll(Duration::MAX)? > deadline {
                let timeout = format_duration(ANSWER_TIMEOUT);
                self.exclude_awaited(&format!("its agent did not answer within {timeout}"));
            }
        }
        Ok(())
    }

    fn exclude_awaited(&mut self, problem: &str) {
        let hosts = self.run.remote.hosts.iter_mut();
        for host in hosts.filter(|it| it.is_awaited()) {
            host.exclude(problem.to_owned());
        }
    }

    /// Tests the connections between the hosts, and chooses the voting page servers.
    /// Returns `None` if a host was lost, or was excluded because a connection test failed.
    fn choose_servers(&mut self, infos: &[(usize, HostInfo)]) -> Result<Option<Addresses>> {
        let count = self.run.config.page_servers as usize;
        let endpoints = infos.iter().map(|(_, it)| it.endpoint.clone());
        let endpoints: Vec<Endpoint> = endpoints.collect();
        let mut problems = Vec::new();
        for is_thorough in [false, true] {
            let recipients = self.send_all(&Request::Reach {
                endpoints: endpoints.clone(),
                is_thorough,
            });
            let own = reach(&endpoints, is_thorough)?;
            let Some(answers) = self.collect(&recipients)? else {
                return Ok(None);
            };
            let reached = answers.iter().filter_map(|answer| match answer {
                (index, Reply::Reached(reached)) => Some((*index, reached.as_slice())),
                _ => None,
            });
            let (indices, reached): (Vec<_>, Vec<_>) = reached.unzip();
            let chosen = choose(&endpoints, &own, &reached, count);
            let describe = |candidate: usize, addresses: &[IpAddr]| {
                let (index, info) = &infos[candidate];
                let (name, port) = (&self.run.remote.hosts[*index].name, info.endpoint.port);
                format!("cannot connect to host {name} on TCP port {port} of {addresses:?}")
            };
            problems.clear();
            if chosen.len() < count {
                for (at, endpoint) in endpoints.iter().enumerate() {
                    let problem = format!("this machine {}", describe(at, &endpoint.addresses));
                    problems.extend(own[at].is_empty().then_some((infos[at].0, problem)));
                }
                continue;
            }
            for (index, reached) in indices.into_iter().zip(&reached) {
                let missed = chosen.iter().find(|(at, it)| !reached[*at].contains(it));
                problems.extend(missed.map(|(at, it)| (index, describe(*at, &[*it]))));
            }
            if problems.is_empty() {
                let best = |(at, endpoint): (usize, &Endpoint)| {
                    let addresses = endpoint.addresses.iter();
                    Some((at, *addresses.min_by_key(|it| misses(&reached, at, it))?))
                };
                let all = endpoints.iter().enumerate().filter_map(best).collect();
                return Ok(Some(Addresses {
                    voters: chosen,
                    all,
                }));
            }
        }
        for (index, problem) in problems {
            self.run.remote.hosts[index].exclude(problem);
        }
        Ok(None)
    }

    /// Builds the job for the hosts `up`, with page servers at the addresses that were `found`.
    fn plan(&self, up: &[usize], infos: &[(usize, HostInfo)], found: &Addresses) -> Result<Job> {
        let (id, chosen) = (random(), &found.voters);
        let position = |index: &usize| up.iter().position(|it| it == index);
        let replica = |at: usize| infos[at].1.replica.as_ref();
        let seed = chosen.iter().map(|(at, _)| *at).min();
        let seed = seed.and_then(|at| Some((at, replica(at)?)));
        if let Some((at, replica)) = seed {
            replica.check_same_job(infos.iter().flat_map(|(_, it)| &it.replica))?;
            let (host, name) = (&self.run.remote.hosts[infos[at].0].name, &replica.name);
            let text = format_args!("resuming from the heap {name} in --dir on host {host}");
            self.run.view.print(Level::Warnings, text);
        } else if replica(0).is_some() {
            let host = self.names(&[infos[0].0]).concat();
            bail!(
                Directory: "cannot resume: host {host} has the heap, but not all hosts can connect \
                 to it; check its firewall, or copy --dir to a host that all others can reach"
            );
        } else if let Some((index, _)) = infos.iter().find(|(_, it)| !it.shard_dirs.is_empty()) {
            // The leader of a new cluster would order the deletion of these shards.
            let host = &self.run.remote.hosts[*index].name;
            bail!(
                Directory: "cannot resume: --dir on host {host} holds checkpoint shards, but no \
                 host has their heap; add a host that ran a voting page server, or use a new \
                 --dir"
            );
        }
        let config = &self.run.config;
        let mut job = Job::new(id, self.names(up), config.settings.clone());
        for (number, (at, address)) in (1..).zip(chosen) {
            let (index, info) = &infos[*at];
            let seed = seed.filter(|(seed, _)| seed == at);
            let fresh = format!("server-{number}-{:08x}", id as u32);
            let name = seed.map_or(fresh, |(_, replica)| replica.name.clone());
            let number = if chosen.len() == 1 { 0 } else { number };
            let host = position(index).expect("only hosts that are up were surveyed");
            let address = SocketAddr::new(*address, info.endpoint.port);
            job.servers.push(Server {
                is_seed: seed.is_some(),
                ..Server::new(number, host, address, name)
            });
        }
        let slots = self.run.remote.config.slots.iter().filter_map(position);
        job.homes = slots.cycle().take(config.stations as usize).collect();
        let candidates = found.all.iter().filter_map(|(at, address)| {
            let (index, info) = &infos[*at];
            Some(Candidate {
                host: position(index)?,
                address: SocketAddr::new(*address, info.endpoint.port),
                shard_dirs: &info.shard_dirs,
            })
        });
        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_by_key(|it| it.host);
        let addresses = infos.iter().flat_map(|(_, it)| &it.endpoint.addresses);
        let addresses: BTreeSet<_> = addresses.map(ToString::to_string).collect();
        job.keys = JobKeys::generate(addresses.into_iter().collect())?;
        job.dir = self.run.remote.dir.clone().map(OsString::from);
        (job.voter_count, job.is_resumed, job.lease) = (chosen.len(), seed.is_some(), self.lease);
        let cpu = |index: &usize| Some(&infos.iter().find(|it| it.0 == *index)?.1.cpu);
        if config.is_unmodified
            && seed.is_none()
            && let Some(text) =
                job.start_on_portable_cpu(&Vec::from_iter(up.iter().filter_map(cpu)))
        {
            self.run.view.warning(text);
        }
        let count = config.shard_servers.map_or(up.len(), |it| it as usize);
        job.plan_stores(&candidates, count);
        Ok(job)
    }

    /// Waits until the cluster's status satisfies `is_ready`. Returns `None` if one of the
    /// `required` hosts is lost.
    fn await_cluster(
        &mut self,
        job: &Job,
        required: &[usize],
        is_ready: impl Fn(&Status) -> bool,
    ) -> Result<Option<Cluster>> {
        let (cluster, started_at) = (job.cluster()?, self.run.remote.clock.now());
        let probe = self.run.probe(&cluster)?;
        probe.poll_every(STATUS_PERIOD);
        self.run.stall.reset(started_at);
        let timeout = FORM_TIMEOUT.max(job.settings.failure_timeout * FORM_FAILURE_TIMEOUTS);
        let is_copying = job.is_resumed && !job.is_committed;
        let mut deadline = (!is_copying).then_some(started_at + timeout);
        loop {
            let now = self.run.poll(Duration::MAX)?;
            let (hosts, stall) = (&self.run.remote.hosts, &mut self.run.stall);
            if required.iter().any(|it| hosts[*it].state != State::Up) {
                return Ok(None);
            }
            let mut reason = "waiting for all page servers and agents".to_owned();
            if let Some((_, status)) = stall.status.as_ref().filter(|it| is_ready(&it.1)) {
                // A resumed team would consider the shards of a late store lost.
                let is_missing = |it: &&Server| !job.is_committed && !it.stores_shards(status);
                let Some(server) = job.all_servers().find(is_missing) else {
                    stall.reset(now);
                    return Ok(Some(cluster));
                };
                deadline.get_or_insert(now + timeout);
                reason = format!("waiting for the shard store on {}", job.hosts[server.host]);
            }
            let reason = stall.fault(now).unwrap_or(reason);
            if stall.check(now, 0).is_some() {
                let text = format_args!("the cluster is not ready: {reason}");
                self.run.view.warning(text);
            }
            if deadline.is_some_and(|it| now > it) {
                let timeout = format_duration(timeout);
                bail!(Timeout: "the cluster was not ready after {timeout}: {reason}");
            }
        }
    }
}

/// Whether all page servers vote, and all agents and stations have joined.
fn is_complete(job: &Job, status: &Status) -> bool {
    let mut members = job.stations().chain((0..job.hosts.len()).map(agent_number));
    job.servers.iter().all(|it| it.votes(status)) && members.all(|it| is_connected(status, it))
}
