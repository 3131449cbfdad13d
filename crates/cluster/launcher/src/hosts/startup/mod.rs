//! Brings up a job's cluster on the hosts, or attaches to the one that already runs there.
//!
//! ```text
//!   connect ──► a committed job may have a quorum ──────────────────────────────► attach
//!      └─► reserve --dir ──► prepare ──► choose addresses ──► start ──► all have joined ──► commit
//!                               ▲                               │ a host is lost: exclude it
//!                               └───────────────────────────────┘
//! ```
//!
//! A new cluster needs all its page servers, so losing a host before the commit starts over
//! without that host. To resume from a data directory, the most recent replica seeds a new
//! cluster. The hosts and their addresses may therefore differ from those of the earlier run.
//!
//! A *replica* is a page server's directory with the heap of an earlier run. A *shard store* is the
//! part of a page server that holds shards (pieces) of checkpoints. An *agent* runs the page server
//! and the *stations* (compute processes) of one host, and the host is *up* while its agent is
//! connected to the *launcher* (this process). An *excluded* host takes no part in the run.
//!
//! `run.poll` waits briefly for messages, stores each agent's reply in its host's `answer`, and
//! returns the time since the run's clock was started.

mod plan;
mod reachability;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use plurix::Status;

use super::connections::{Host, State};
use super::default_page_servers;
use crate::clock::format_duration;
use crate::cluster::{Cluster, is_connected};
use crate::directory_lease::WAIT_MAX;
use crate::error::{Result, bail, ensure};
use crate::event::{Event, Level};
use crate::job::{Job, Server, agent_number};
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

/// What to assume about the hosts that are not up, when looking for a running job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SilentHosts {
    MayRunJob,
    DoNotCount,
}

/// What a cluster still lacks before the launcher can use it.
enum Readiness<'a> {
    /// No leader has answered, or its status lacks a page server, agent or station.
    AwaitingMembers,
    /// The shard store of this page server does not report to the leader yet.
    AwaitingStore(&'a Server),
    Ready,
}

/// A host that has answered [`Request::Prepare`].
struct Prepared {
    /// The index among the connections.
    connection: usize,
    info: HostInfo,
}

/// The outcome of the connection tests. Hosts are indices into the list of [`Prepared`] hosts.
struct Addresses {
    /// The hosts of the voting page servers, each with an address that all hosts reach.
    voters: Vec<(usize, IpAddr)>,
    /// Every host, with the address that most hosts reach.
    all: Vec<(usize, IpAddr)>,
}

/// Brings up the job's cluster on the run's hosts, or attaches to the cluster that already runs
/// there. Returns the handle for connecting to its page servers.
pub(crate) fn start(run: &mut Run<'_>) -> Result<Cluster> {
    // The id under which this run reserves the data directory on each host.
    let lease_id = random();
    let mut startup = Startup { run, lease_id };
    startup.connect()?;
    // Assume that unreachable hosts still run the job, so that no second copy of it is started.
    if let Some(job) = find_running_job(&startup.run.remote.hosts, SilentHosts::MayRunJob) {
        return startup.attach(job);
    }
    // Without a majority of the hosts, `launch` fails and explains why.
    if startup.run.remote.is_majority_up() {
        startup.reserve()?;
    }
    // Each unsuccessful attempt excludes a host, so this loop ends.
    loop {
        if let Some(cluster) = startup.launch()? {
            return Ok(cluster);
        }
    }
}

struct Startup<'a, 'b> {
    run: &'a mut Run<'b>,
    /// The id of this run in its leases on the data directory.
    lease_id: u64,
}

impl Startup<'_, '_> {
    /// Waits until the agent on every host has answered, failed or timed out, or until the answers
    /// show a running job.
    fn connect(&mut self) -> Result<()> {
        let mut is_reported = false;
        loop {
            let now = self.run.poll(Duration::MAX)?;
            let awaited = self.hosts_still_connecting(now);
            if awaited.is_empty() {
                return Ok(());
            }
            // Attaching to a running job does not need the remaining hosts.
            if find_running_job(&self.run.remote.hosts, SilentHosts::DoNotCount).is_some() {
                return Ok(());
            }

            // The clock started just before the connections were opened, so `now` is the wait.
            if now > REPORT_AFTER && !is_reported {
                is_reported = true;
                let names = awaited.join(", ");
                let text = format_args!("waiting for plurix to start on {names}");
                self.run.view.print(Level::Failures, text);
            }
        }
    }

    /// Returns the names of the hosts that are connecting and have not timed out. Slow hosts get
    /// less time once a majority is up, because the job can start without them.
    fn hosts_still_connecting(&self, now: Duration) -> Vec<&str> {
        let timeout = if self.run.remote.is_majority_up() {
            STRAGGLER_TIMEOUT
        } else {
            ANSWER_TIMEOUT
        };
        let hosts = self.run.remote.hosts.iter();
        let connecting = hosts.filter(|it| it.state == State::Connecting);
        let not_timed_out = connecting.filter(|it| now - it.last_seen < timeout);
        not_timed_out.map(|it| it.name.as_str()).collect()
    }

    /// Becomes the launcher of a `job` that an earlier `plurix run` has started, and waits until
    /// its cluster has a leader. Warns about options that cannot be applied, and about unreachable
    /// hosts.
    fn attach(&mut self, job: Job) -> Result<Cluster> {
        let hosts = job.hosts.join(",");
        let listed = &self.run.remote.config.names;
        // The command must list the job's original hosts, and may omit added or drained ones.
        let mut original_hosts = job.hosts[..job.initial_hosts].iter();
        ensure!(
            original_hosts.all(|it| listed.contains(it) || job.is_drained(it)),
            Hosts: "a job with this --dir is running on {hosts}; list all these hosts to attach to \
             it"
        );
        self.run.remote.has_attached = true;
        let text = format_args!("attaching to the job that is running on {hosts}");
        self.run.view.print(Level::Warnings, text);
        self.warn_of_differences(&job);

        self.run.remote.job = Some(job.clone());
        // A host that has lost the job, for example in a reboot, starts its part again.
        for index in self.run.remote.hosts_up() {
            self.run.remote.send_job(index);
        }
        // Also use the hosts that were added to the job, and stop using those that were removed.
        self.run.remote.follow_layout();

        // Only a leader sends a status, so accept any. The result is `None` only if a required host
        // is lost, and attaching requires no particular host.
        let required_hosts = [];
        let cluster = self.await_cluster(&job, &required_hosts, |_| true)?;
        Ok(cluster.expect("no host is required"))
    }

    /// Warns if this command's options differ from those of the running `job`, and about each
    /// listed host that cannot be reached.
    fn warn_of_differences(&self, job: &Job) {
        let running = &job.settings;
        let wanted = &self.run.config.settings;
        let running_stations = job.homes.len();
        if running_stations != self.run.config.stations as usize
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
    }

    /// Has the agent on each host that is up acquire a [`Lease`](crate::directory_lease::Lease),
    /// which reserves the data directory for this run. The launcher cannot do so itself, because it
    /// may not see the directory. Fails if another run uses it, and excludes hosts that do not
    /// answer in time.
    fn reserve(&mut self) -> Result<()> {
        let Some(dir) = self.run.remote.dir.clone() else {
            // Without `--dir`, there is nothing to reserve.
            return Ok(());
        };
        let recipients = self.run.remote.send_all(&Request::Reserve {
            dir: dir.into(),
            run: self.lease_id,
        });
        let started_at = self.run.remote.clock.now();

        // The agents' messages about other runs that still hold the directory.
        let mut wait_messages = BTreeSet::new();
        loop {
            let waited = self.run.poll(Duration::MAX)? - started_at;
            for &index in &recipients {
                self.handle_reservation_answer(index, &mut wait_messages)?;
            }

            let is_awaited = |index: &usize| self.run.remote.hosts[*index].is_awaited();
            // An agent that waits for another run to release the directory needs more time.
            let timeout = if wait_messages.is_empty() {
                ANSWER_TIMEOUT
            } else {
                ANSWER_TIMEOUT + WAIT_MAX
            };
            if !recipients.iter().any(is_awaited) || waited > timeout {
                break;
            }
        }
        self.run
            .remote
            .exclude_unanswered("its agent could not reserve --dir in time");
        Ok(())
    }

    /// Handles the latest answer of host number `index` to `Request::Reserve`. Fails if another run
    /// uses the directory. If the agent is still waiting for the directory, prints its message
    /// unless it is already in `printed`, and adds it there.
    fn handle_reservation_answer(
        &mut self,
        index: usize,
        printed: &mut BTreeSet<String>,
    ) -> Result<()> {
        // A host is awaited while its `answer` is empty, so only the confirmation may stay there.
        let answer = &mut self.run.remote.hosts[index].answer;
        if matches!(answer, Some(Reply::Reserved)) {
            return Ok(());
        }
        match answer.take() {
            Some(Reply::InUse(error)) => bail!(Directory: "{error}"),
            Some(Reply::Waiting(text)) if !printed.contains(&text) => {
                printed.insert(text.clone());
                self.run.view.print(Level::Warnings, text);
            }
            _ => {}
        }
        Ok(())
    }

    /// Makes one attempt to start a new cluster on the hosts that are up: surveys them, chooses the
    /// page servers, starts all processes, and waits until they have joined. Returns `None` if a
    /// host was lost meanwhile, in which case the caller tries again without it.
    fn launch(&mut self) -> Result<Option<Cluster>> {
        self.exclude_lost()?;
        self.fit_page_servers_to_hosts()?;
        // This launcher starts the job, so it must also stop the job when the run ends.
        self.run.remote.may_stop_job = true;
        let Some(prepared) = self.prepare()? else {
            return Ok(None);
        };
        // For each host number in the job, the host's index among the connections.
        let job_hosts = self.run.remote.hosts_up();
        let Some(addresses) = self.choose_servers(&prepared)? else {
            return Ok(None);
        };
        let job = self.plan(&job_hosts, &prepared, &addresses)?;

        for (host, connection) in job_hosts.iter().enumerate() {
            let job = Box::new(job.clone());
            self.run.remote.hosts[*connection].send(Request::Start { job, host });
        }
        let is_complete = |status: &Status| have_all_joined(&job, status);
        let Some(cluster) = self.await_cluster(&job, &job_hosts, is_complete)? else {
            self.fail_if_seed_lost(&job, &job_hosts)?;
            return Ok(None);
        };
        self.commit(job, &job_hosts)?;
        Ok(Some(cluster))
    }

    /// Has each host that is up reserve a port for a page server, and describe the data that
    /// earlier runs have left on it. Returns the answers with the most recent heap replica first,
    /// or `None` if a host was lost.
    fn prepare(&mut self) -> Result<Option<Vec<Prepared>>> {
        let dir = self.run.remote.dir.clone().map(OsString::from);
        let recipients = self.run.remote.send_all(&Request::Prepare { dir });
        let Some(answers) = self.collect_answers(&recipients)? else {
            return Ok(None);
        };
        let prepared = answers.into_iter().filter_map(|answer| match answer {
            (connection, Reply::Prepared(info)) => Some(Prepared { connection, info }),
            _ => None,
        });
        let mut prepared = Vec::from_iter(prepared);
        // Earlier hosts are preferred as page servers, so the job resumes from a recent replica.
        // `commit` is the number of a replica's latest checkpointed transaction.
        prepared.sort_by_key(|host| Reverse(host.info.replica.as_ref().map(|it| it.commit)));
        Ok(Some(prepared))
    }

    /// After a failed attempt to start `job`, fails if the host of its seed was lost. The seed
    /// is the replica from which the job resumes, so a retry without it could silently discard the
    /// job's progress. `job_hosts` maps the job's hosts to their indices among the connections.
    fn fail_if_seed_lost(&self, job: &Job, job_hosts: &[usize]) -> Result<()> {
        for seed in job.servers.iter().filter(|it| it.is_seed) {
            let Host {
                name,
                problem,
                state,
                ..
            } = &self.run.remote.hosts[job_hosts[seed.host]];
            ensure!(*state == State::Up, Directory: "cannot resume on host {name}: {problem}");
        }
        Ok(())
    }

    /// Marks `job` as committed (fully started), sends it to the agents on the `job_hosts`, and
    /// waits for their confirmation. Work must not begin earlier, because a later launcher can
    /// attach only to a committed job.
    fn commit(&mut self, mut job: Job, job_hosts: &[usize]) -> Result<()> {
        job.is_committed = true;
        let servers = Vec::from_iter(job.servers.iter().map(|it| job.hosts[it.host].as_str()));
        let text = format!(
            "started {} stations on {}; page servers on {}",
            job.homes.len(),
            job.hosts.join(","),
            servers.join(",")
        );

        // `send_job` sends `remote.job`. `await_answers` waits for each host without an `answer`.
        self.run.remote.job = Some(job);
        for &index in job_hosts {
            self.run.remote.hosts[index].answer = None;
            self.run.remote.send_job(index);
        }
        self.await_answers()?;
        self.run.view.print(Level::Progress, text);
        Ok(())
    }

    /// Excludes the hosts that are not up from the run, and fails unless more than half of all
    /// hosts remain. Requiring a majority keeps a partitioned launcher from starting a second copy
    /// of a running job.
    fn exclude_lost(&mut self) -> Result<()> {
        let hosts = &self.run.remote.hosts;
        let lost = hosts.iter().filter(|it| it.state != State::Up);
        let lost = lost.map(|host| format!("host {}: {}", host.name, host.problem));
        let lost: Vec<_> = lost.collect();
        let up = self.run.remote.hosts_up().len();
        let all = hosts.len();
        ensure!(
            self.run.remote.is_majority_up(),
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
        Ok(())
    }

    /// Fails unless a host is up for each voting page server. If permitted, first falls back to one
    /// page server when too few hosts are left for replication.
    fn fit_page_servers_to_hosts(&mut self) -> Result<()> {
        let up = self.run.remote.hosts_up().len();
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

    /// Waits for the answers of the hosts with the indices `recipients`, and takes each answer with
    /// its host's index. Returns `None` if a host was lost or has not answered in time.
    fn collect_answers(&mut self, recipients: &[usize]) -> Result<Option<Vec<(usize, Reply)>>> {
        self.await_answers()?;
        let answer = |index: &usize| {
            let host = &mut self.run.remote.hosts[*index];
            let answer = host.answer.take()?;
            if host.state != State::Up {
                return None;
            }
            Some((*index, answer))
        };
        Ok(recipients.iter().map(answer).collect())
    }

    /// Waits until each host that is up has answered, and excludes those that do not.
    fn await_answers(&mut self) -> Result<()> {
        let deadline = self.run.remote.clock.now() + ANSWER_TIMEOUT;
        while self.run.remote.hosts.iter().any(Host::is_awaited) {
            if self.run.poll(Duration::MAX)? > deadline {
                // An excluded host is no longer awaited, so this ends the loop.
                let timeout = format_duration(ANSWER_TIMEOUT);
                self.run
                    .remote
                    .exclude_unanswered(&format!("its agent did not answer within {timeout}"));
            }
        }
        Ok(())
    }

    /// Waits until the leader's status satisfies `has_members` and, for a new cluster, until all
    /// shard stores report to the leader. Returns the cluster, or `None` if one of the `required`
    /// hosts is lost. Warns periodically about what is missing, and fails after a timeout.
    fn await_cluster(
        &mut self,
        job: &Job,
        required: &[usize],
        has_members: impl Fn(&Status) -> bool,
    ) -> Result<Option<Cluster>> {
        let cluster = job.cluster()?;
        let started_at = self.run.remote.clock.now();
        // Until it is dropped, the probe's thread requests the leader's status. `run.poll` stores
        // the latest one in the run's stall detector, which also times the warnings.
        let probe = self.run.probe(&cluster)?;
        probe.poll_every(STATUS_PERIOD);
        // Forget the status of an earlier attempt.
        self.run.stall.reset(started_at);

        let timeout = FORM_TIMEOUT.max(job.settings.failure_timeout * FORM_FAILURE_TIMEOUTS);
        // Copying a resumed heap to the other page servers can take any time, so in that case the
        // deadline is set only once all members have joined.
        let is_copying_heap = job.is_resumed && !job.is_committed;
        let mut deadline = (!is_copying_heap).then_some(started_at + timeout);
        loop {
            let now = self.run.poll(Duration::MAX)?;
            let hosts = &self.run.remote.hosts;
            let stall = &mut self.run.stall;
            if required.iter().any(|it| hosts[*it].state != State::Up) {
                return Ok(None);
            }

            let awaited = match readiness(job, stall.latest_status(), &has_members) {
                Readiness::AwaitingMembers => "waiting for all page servers and agents".to_owned(),
                Readiness::AwaitingStore(server) => {
                    deadline.get_or_insert(now + timeout);
                    format!("waiting for the shard store on {}", job.hosts[server.host])
                }
                Readiness::Ready => {
                    // Do not count the cluster's startup as a stall of the program.
                    stall.reset(now);
                    return Ok(Some(cluster));
                }
            };

            // `fault` describes a missing leader or station, which is the more specific reason.
            let reason = stall.fault(now).unwrap_or(awaited);
            if stall.take_due_stall(now).is_some() {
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

/// Returns a job that one of the `hosts` reports as running, if a quorum of its page servers may
/// be alive. A page server counts if its host reports the job, if this run does not list its
/// host and so cannot know, or if its host is not up and `silent` is `MayRunJob`.
fn find_running_job(hosts: &[Host], silent: SilentHosts) -> Option<Job> {
    let may_be_alive = |job: &Job, name: &str| {
        let Some(host) = hosts.iter().find(|it| it.name == name) else {
            return true;
        };
        let reports_job = host.running_job.as_ref().is_some_and(|it| it.id == job.id);
        reports_job || (silent == SilentHosts::MayRunJob && host.state != State::Up)
    };
    let mut reported = hosts.iter().filter_map(|host| host.running_job.as_deref());
    let job = reported.find(|job| job.has_quorum(|name| may_be_alive(job, name)));
    job.cloned()
}

/// Determines from the leader's latest `status` what the cluster of `job` still lacks.
fn readiness<'a>(
    job: &'a Job,
    status: Option<&Status>,
    has_members: impl Fn(&Status) -> bool,
) -> Readiness<'a> {
    let Some(status) = status.filter(|&it| has_members(it)) else {
        return Readiness::AwaitingMembers;
    };
    if job.is_committed {
        // The job is already running, and this launcher only attaches to it.
        return Readiness::Ready;
    }
    // A resumed program would consider the shards of a store that has not reported to be lost.
    match job.all_servers().find(|it| !it.stores_shards(status)) {
        Some(server) => Readiness::AwaitingStore(server),
        None => Readiness::Ready,
    }
}

/// Whether all page servers vote, and all agents and stations have joined.
fn have_all_joined(job: &Job, status: &Status) -> bool {
    let mut members = job.stations().chain((0..job.hosts.len()).map(agent_number));
    job.servers.iter().all(|it| it.votes(status)) && members.all(|it| is_connected(status, it))
}
