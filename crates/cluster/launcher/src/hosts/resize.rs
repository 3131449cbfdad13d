//! Connects to a running job, to drain a host, add one, or monitor the job.
//!
//! The commands obtain the job and its keys from an agent, as a launcher does, and then store new
//! layouts in the heap. The agents do the rest, so no launcher has to be attached.
//!
//! ```text
//!   drain: close the store ─► promote a voter ─► Draining ─► stations move ─► shards are copied
//!              ─► remove the voter ─► Drained ─► the agent exits
//!   add:   choose an address ─► Active ─► start the agent ─► assign homes ─► stations move
//! ```

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use plurix::Status;

use super::Hosts;
use super::addresses::{choose, reach};
use super::connections::{Connections, Host, State};
use crate::admin::{Admin, MembershipChange, Report};
use crate::cluster::{Cluster, is_connected};
use crate::config::Recovery;
use crate::error::{Result, bail, ensure};
use crate::job::placement::{place, rehome};
use crate::job::{HostState, Job, Server, agent_number};
use crate::protocol::{Reply, Request, StationList};

/// Deadline for an agent's answer, and for any sign of life while it starts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Index, among the connections, of the host that is drained or added.
const SUBJECT: usize = 0;

/// How a job is reached, and how a change to it is awaited.
#[derive(Debug)]
pub struct Options {
    /// The remote shell, if it is not `ssh`.
    pub ssh: Option<String>,
    /// Maximum time to wait for each stage.
    pub timeout: Duration,
    /// Prints a line for the user.
    pub print: fn(String),
}

/// Moves everything off `host`, and stops its agent.
pub fn drain(host: &str, dir: &Path, options: &Options) -> Result<Report> {
    Resize::run(&[host], dir, options, |it| it.drain(host))
}

/// Adds `host` to the job that is running on `via`, and moves stations to it.
pub fn add(host: &str, via: &str, dir: &Path, options: &Options) -> Result<Report> {
    Resize::run(&[host, via], dir, options, |it| it.add(host))
}

/// Returns the page servers and the credentials of the job that is running on `via`.
pub fn locate(via: &str, dir: &Path, ssh: Option<String>) -> Result<Cluster> {
    with_job(&[via], dir, ssh, |_, job| job.cluster())
}

/// Connects to `hosts`, the last of which must run the job, and calls `action`.
fn with_job<T>(
    hosts: &[&str],
    dir: &Path,
    ssh: Option<String>,
    action: impl FnOnce(&mut Connections, Job) -> Result<T>,
) -> Result<T> {
    let hosts = Hosts::of_running_job(hosts, ssh)?;
    let mut remote = Connections::new(hosts, Some(dir), ANSWER_TIMEOUT / 2)?;
    remote.connect()?;
    let result = find_job(&mut remote).and_then(|job| action(&mut remote, job));
    let has_backup = false;
    remote.shut_down(has_backup, |_, _| {});
    result
}

struct Resize<'a> {
    remote: &'a mut Connections,
    job: Job,
    admin: Admin,
}

impl Resize<'_> {
    /// Connects to `hosts`, the last of which must run the job, and calls `change`.
    fn run(
        hosts: &[&str],
        dir: &Path,
        options: &Options,
        change: impl FnOnce(&mut Resize<'_>) -> Result<Report>,
    ) -> Result<Report> {
        with_job(hosts, dir, options.ssh.clone(), |remote, job| {
            let admin = Admin::join(job.cluster()?, options)?;
            change(&mut Resize { remote, job, admin })
        })
    }

    /// Takes the host `name` through the stages of the module's diagram. After an interruption,
    /// another call repeats them safely.
    fn drain(&mut self, name: &str) -> Result<Report> {
        let Some(host) = self.job.host_index(name) else {
            bail!(Refused: "the job lacks the host {name}");
        };
        let status = self.admin.status()?;
        check_drain(&self.job, host, &status)?;
        let moved = await_reply(self.remote, SUBJECT, |it| it.stations.clone())?.numbers;
        let server = self.job.server_on(host).map(Server::endpoint);
        if let Some(server) = &server {
            self.admin.close_store(&server.to_string())?;
        }
        // Promotion restarts a store, so it must not overlap with the team's recovery.
        self.job.update(&mut self.admin.station, |job| {
            let is_spare = |other| other != host && is_connected(&status, agent_number(other));
            job.promote_store(Some(host), is_spare);
            Ok(())
        })?;
        self.await_servers(Some(host))?;
        let status = self.admin.status()?;
        self.job.update(&mut self.admin.station, |job| {
            check_drain(job, host, &status)?;
            job.states[host] = HostState::Draining;
            Ok(())
        })?;
        self.await_stations(&[])?;
        if let Some(server) = server {
            // Moving a station has already taken a checkpoint.
            if moved.is_empty() {
                self.admin.await_checkpoint()?;
            }
            self.admin.await_shards(&server.to_string())?;
            self.admin.remove_voter(&server)?;
        }
        self.job.update(&mut self.admin.station, |job| {
            ensure!(
                job.states[host] != HostState::Active,
                Refused: "plurix add-host has cancelled the draining of host {name}"
            );
            job.states[host] = HostState::Drained;
            Ok(())
        })?;
        let has_left = |it: &mut Host| it.has_left.then_some(());
        await_reply(self.remote, SUBJECT, has_left)?;
        self.admin.report(name, Some(moved))
    }

    /// Starts an agent on the host `name`, and gives it a page server and its share of the
    /// stations.
    fn add(&mut self, name: &str) -> Result<Report> {
        check_movable(&self.job)?;
        let running = &self.remote.hosts[SUBJECT].running_job;
        ensure!(
            running.as_ref().is_none_or(|it| it.id == self.job.id),
            Refused: "host {name} runs another job with this --dir; stop that job first"
        );
        let is_new = |job: &Job| {
            let host = job.host_index(name);
            host.is_none_or(|host| job.states[host] == HostState::Drained)
        };
        let address = if is_new(&self.job) {
            Some(self.choose_address(name)?)
        } else {
            None
        };
        let host = self.job.update(&mut self.admin.station, |job| {
            ensure!(
                is_new(job) == address.is_some(),
                Refused: "another command has added or drained host {name} meanwhile; try again"
            );
            Ok(job.activate(name, address))
        })?;
        let job = Box::new(self.job.clone());
        self.remote.hosts[SUBJECT].send(Request::Start { job, host });
        let remote = &mut *self.remote;
        self.admin.wait(|_, status| {
            poll(remote)?;
            let is_pending = !is_connected(status, agent_number(host));
            Ok(is_pending.then(|| format!("the agent on host {name} to join the cluster")))
        })?;
        let status = self.admin.status()?;
        let placed = self.job.update(&mut self.admin.station, |job| {
            let mut usable = job.usable_hosts(|it| is_connected(&status, agent_number(it)));
            usable[host] = true;
            rehome(&mut job.homes, &usable, host);
            Ok(place(&job.homes, &usable))
        })?;
        self.await_servers(None)?;
        let moved = (1..).zip(placed).filter(|(_, it)| *it == host);
        let moved: Vec<_> = moved.map(|(number, _)| number).collect();
        self.await_stations(&moved)?;
        self.admin.report(name, Some(moved))
    }

    /// Reserves a port on the new host, at an address that the job's host and this machine reach.
    fn choose_address(&mut self, name: &str) -> Result<SocketAddr> {
        let Reply::Prepared(info) = self.ask(SUBJECT, Request::Prepare { dir: None })? else {
            bail!(Hosts: "the agent on host {name} sent an unexpected reply");
        };
        let via = self.remote.hosts.len() - 1;
        let port = info.endpoint.port;
        let endpoints = [info.endpoint];
        let request = Request::Reach {
            endpoints: endpoints.to_vec(),
            is_thorough: false,
        };
        let Reply::Reached(reached) = self.ask(via, request)? else {
            bail!(Hosts: "the agent on the --via host sent an unexpected reply");
        };
        match choose(&endpoints, &reach(&endpoints, false)?, &[&reached], 1)[..] {
            [(_, address)] if reached[0].contains(&address) => Ok(SocketAddr::new(address, port)),
            _ => bail!(
                Hosts: "host {} and this machine cannot both connect to host {name} on TCP port \
                 {port} of {:?}; check its firewall",
                self.remote.hosts[via].name,
                endpoints[0].addresses
            ),
        }
    }

    fn ask(&mut self, index: usize, request: Request) -> Result<Reply> {
        self.remote.hosts[index].answer = None;
        self.remote.hosts[index].send(request);
        await_reply(self.remote, index, |it| it.answer.take())
    }

    /// Invites the new voters, and waits until the page servers of the live hosts vote and store
    /// shards. The page server on the host `leaving` is not awaited.
    fn await_servers(&mut self, leaving: Option<usize>) -> Result<()> {
        let remote = &mut *self.remote;
        let job = &self.job;
        self.admin.wait(|admin, status| {
            poll(remote)?;
            let is_awaited = |server: &&Server| {
                Some(server.host) != leaving
                    && job.states[server.host] == HostState::Active
                    && is_connected(status, agent_number(server.host))
            };
            for voter in job.servers.iter().filter(is_awaited) {
                if !voter.votes(status) {
                    if !voter.is_member(status) {
                        // After a failure, the next iteration repeats the request.
                        let _ = admin
                            .cluster
                            .change_servers(&voter.endpoint(), MembershipChange::Add);
                    }
                    let name = &job.hosts[voter.host];
                    return Ok(Some(format!("the page server on host {name} to vote")));
                }
            }
            let is_missing = |server: &&Server| !server.stores_shards(status);
            let missing = job.all_servers().filter(is_awaited).find(is_missing);
            Ok(missing.map(|it| format!("the shard store on host {}", job.hosts[it.host])))
        })
    }

    /// Waits until the host runs the stations `expected`, or none if that is empty and the host is
    /// being drained, and until all stations have joined again.
    fn await_stations(&mut self, expected: &[u32]) -> Result<()> {
        let remote = &mut *self.remote;
        let job = &self.job;
        let stage = match job.settings.recovery {
            Recovery::Checkpoint => "the next checkpoint, after which the stations move",
            _ => "the stations to move",
        };
        self.admin.wait(|_, status| {
            poll(remote)?;
            let host = &remote.hosts[SUBJECT];
            let is_active = job.host_index(&host.name).map(|it| job.states[it]);
            let is_active = is_active == Some(HostState::Active);
            let is_final = |reported: &StationList| {
                let has_all = expected.iter().all(|it| reported.numbers.contains(it));
                let has_none = reported.numbers.is_empty() && !reported.is_handing_over;
                reported.revision >= job.revision && has_all && (is_active || has_none)
            };
            let is_done = host.stations.as_ref().is_some_and(is_final)
                && job.stations().all(|it| is_connected(status, it));
            Ok((!is_done).then(|| stage.to_owned()))
        })
    }
}

/// Waits for all agents to start, and returns the job that the last one runs.
fn find_job(remote: &mut Connections) -> Result<Job> {
    for index in 0..remote.hosts.len() {
        await_reply(remote, index, |it| (it.state == State::Up).then_some(()))?;
    }
    let dir = remote.dir.as_deref().unwrap_or(Path::new("")).display();
    let host = &remote.hosts[remote.hosts.len() - 1];
    match &host.running_job {
        Some(job) => Ok(*job.clone()),
        None => bail!(
            Refused: "host {} does not run a job with --dir {dir}; name the host and the directory \
             as in the 'plurix run' command",
            host.name
        ),
    }
}

/// Waits until `take` returns what the agent on host number `index` has sent.
fn await_reply<T>(
    remote: &mut Connections,
    index: usize,
    mut take: impl FnMut(&mut Host) -> Option<T>,
) -> Result<T> {
    let mut deadline = remote.clock.now() + ANSWER_TIMEOUT;
    loop {
        let polled = poll(remote);
        let host = &mut remote.hosts[index];
        if let Some(taken) = take(host) {
            return Ok(taken);
        }
        polled?;
        // Copying the executable may take long.
        if host.state == State::Connecting {
            deadline = host.last_seen + ANSWER_TIMEOUT;
        }
        let name = &host.name;
        ensure!(
            remote.clock.now() < deadline,
            Hosts: "the agent on host {name} does not answer"
        );
        remote.poll(Duration::MAX)?;
    }
}

/// Handles the agents' messages, and fails if a connection is lost.
fn poll(remote: &mut Connections) -> Result<()> {
    remote.poll(Duration::ZERO)?;
    remote.pending.clear();
    let mut hosts = remote.hosts.iter();
    match hosts.find(|it| !matches!(it.state, State::Up | State::Connecting)) {
        Some(host) => bail!(Hosts: "cannot reach host {}: {}", host.name, host.problem),
        None => Ok(()),
    }
}

/// Fails if moving a station would lose the job's work.
fn check_movable(job: &Job) -> Result<()> {
    ensure!(
        job.settings.recovery != Recovery::Restart,
        Refused: "the job takes no checkpoints, so moving a station would restart it from the \
         beginning; run it with checkpoints enabled"
    );
    Ok(())
}

/// Fails unless the job can continue without `host`.
fn check_drain(job: &Job, host: usize, status: &Status) -> Result<()> {
    check_movable(job)?;
    let name = &job.hosts[host];
    let usable = job.usable_hosts(|it| it != host && is_connected(status, agent_number(it)));
    ensure!(
        usable.contains(&true),
        Refused: "cannot drain {name}, which is the job's last usable host; run 'plurix add-host' \
         first"
    );
    let can_replace = |it: &Server| usable[it.host];
    ensure!(
        job.voters().any(|it| it.host != host)
            || (job.voter_count > 1 && job.stores.iter().any(can_replace)),
        Refused: "cannot drain {name}, which runs the only page server with the heap; stop the job \
         with SIGTERM, and resume it on other hosts that can access its --dir"
    );
    Ok(())
}
