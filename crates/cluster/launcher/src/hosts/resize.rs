//! Connects to a running job, to drain a host, add one, or monitor the job.
//!
//! The commands obtain the job and its keys from an agent, as a launcher does, and then store new
//! [layouts](super::layout) in the heap. The agents do the rest, so no launcher has to be attached.
//!
//! ```text
//!   drain: close the store ─► promote a voter ─► Draining ─► stations move ─► shards are copied
//!              ─► remove the voter ─► Drained ─► the agent exits
//!   add:   choose an address ─► Active ─► start the agent ─► assign homes ─► stations move
//! ```

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use plurix::Status;
use plurix::net::{Address, Credentials};

use super::connections::{Connections, Host, State};
use super::layout::HostState;
use super::network::{choose, reach};
use super::options::Hosts;
use super::placement::{place, rehome};
use super::protocol::{Job, Recovery, Reply, Request, Server, agent_number};
use crate::drain::{Admin, CommonArgs, Report};
use crate::run::kill_spec::MemberId;

/// Deadline for an agent's answer, and for any sign of life while it starts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_PERIOD: Duration = Duration::from_millis(10);
/// Index, among the connections, of the host that is drained or added.
const SUBJECT: usize = 0;

/// Moves everything off `host`, and stops its agent.
pub(crate) fn drain(host: &str, dir: &Path, options: &CommonArgs) -> anyhow::Result<Report> {
    Resize::run(&[host], dir, options, |it| it.drain(host))
}

/// Adds `host` to the job that is running on `via`, and moves stations to it.
pub(crate) fn add(
    host: &str,
    via: &str,
    dir: &Path,
    options: &CommonArgs,
) -> anyhow::Result<Report> {
    Resize::run(&[host, via], dir, options, |it| it.add(host))
}

/// Returns the page servers and the credentials of the job that is running on `via`.
pub(crate) fn locate(
    via: &str,
    dir: &Path,
    ssh: Option<String>,
) -> anyhow::Result<(Address, Credentials)> {
    with_job(&[via], dir, ssh, |_, job| {
        Ok((job.address(), job.keys.credentials()?))
    })
}

/// Connects to `hosts`, the last of which must run the job, and calls `action`.
fn with_job<T>(
    hosts: &[&str],
    dir: &Path,
    ssh: Option<String>,
    action: impl FnOnce(&mut Connections, Job) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let hosts = Hosts::of_running_job(hosts, ssh, dir)?;
    let mut remote = Connections::connect(hosts, ANSWER_TIMEOUT / 2)?;
    let result = find_job(&mut remote).and_then(|job| action(&mut remote, job));
    let has_backup = false;
    remote.shut_down(has_backup, || false);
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
        options: &CommonArgs,
        change: impl FnOnce(&mut Resize<'_>) -> anyhow::Result<Report>,
    ) -> anyhow::Result<Report> {
        with_job(hosts, dir, options.ssh.clone(), |remote, job| {
            let admin = Admin::join(&job.address(), job.keys.credentials()?, options.timeout)?;
            change(&mut Resize { remote, job, admin })
        })
    }

    fn drain(&mut self, name: &str) -> anyhow::Result<Report> {
        let host = self
            .job
            .host_index(name)
            .context("the job lacks the host")?;
        let status = self.admin.status()?;
        check_drain(&self.job, host, &status)?;
        let moved = await_reply(self.remote, SUBJECT, |it| it.stations.clone())?.numbers;
        let server = self.job.server_on(host).map(|it| it.address);
        if let Some(server) = server {
            self.admin.close_store(&server.to_string())?;
        }
        // Promotion restarts a store, so it must not overlap with the team's recovery.
        self.job.update(&mut self.admin.station, |job| {
            let is_spare = |other| other != host && is_connected(&status, agent_number(other));
            job.promote_store(Some(host), is_spare);
            Ok(())
        })?;
        self.await_servers(host, false)?;
        let status = self.admin.status()?;
        self.job.update(&mut self.admin.station, |job| {
            check_drain(job, host, &status)?;
            job.states[host] = HostState::Draining;
            Ok(())
        })?;
        self.await_stations(&[])?;
        if let Some(server) = server {
            if moved.is_empty() {
                self.admin.await_checkpoint()?;
            }
            self.admin.await_shards(&server.to_string())?;
            self.admin.remove_voter(&server.into())?;
        }
        self.job.update(&mut self.admin.station, |job| {
            ensure!(
                job.states[host] != HostState::Active,
                "plurix add-host has cancelled the draining of host {name}"
            );
            job.states[host] = HostState::Drained;
            Ok(())
        })?;
        let has_left = |it: &mut Host| it.has_left.then_some(());
        await_reply(self.remote, SUBJECT, has_left)?;
        self.admin.report(name, Some(moved))
    }

    fn add(&mut self, name: &str) -> anyhow::Result<Report> {
        check_movable(&self.job)?;
        let running = &self.remote.hosts[SUBJECT].running_job;
        ensure!(
            running.as_ref().is_none_or(|it| it.id == self.job.id),
            "host {name} runs another job with this --dir; stop that job first"
        );
        let is_new = |job: &Job| {
            let host = job.host_index(name);
            host.is_none_or(|host| job.states[host] == HostState::Drained)
        };
        let address = match is_new(&self.job) {
            true => Some(self.choose_address(name)?),
            false => None,
        };
        let host = self.job.update(&mut self.admin.station, |job| {
            ensure!(
                is_new(job) == address.is_some(),
                "another command has added or drained host {name} meanwhile; try again"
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
        self.await_servers(host, true)?;
        let moved = (1..).zip(placed).filter(|(_, it)| *it == host);
        let moved: Vec<_> = moved.map(|(number, _)| number).collect();
        self.await_stations(&moved)?;
        self.admin.report(name, Some(moved))
    }

    /// Reserves a port on the new host, at an address that the job's host and this machine reach.
    fn choose_address(&mut self, name: &str) -> anyhow::Result<SocketAddr> {
        let Reply::Prepared(info) = self.ask(SUBJECT, Request::Prepare { dir: None })? else {
            bail!("the agent on host {name} sent an unexpected reply");
        };
        let (via, port) = (self.remote.hosts.len() - 1, info.endpoint.port);
        let endpoints = [info.endpoint];
        let request = Request::Reach {
            endpoints: endpoints.to_vec(),
            is_thorough: false,
        };
        let Reply::Reached(reached) = self.ask(via, request)? else {
            bail!("the agent on the --via host sent an unexpected reply");
        };
        match choose(&endpoints, &reach(&endpoints, false)?, &[&reached], 1)[..] {
            [(_, address)] if reached[0].contains(&address) => Ok(SocketAddr::new(address, port)),
            _ => bail!(
                "host {} and this machine cannot both connect to host {name} on TCP port {port} \
                 of {:?}; check its firewall",
                self.remote.hosts[via].name,
                endpoints[0].addresses
            ),
        }
    }

    fn ask(&mut self, index: usize, request: Request) -> anyhow::Result<Reply> {
        self.remote.hosts[index].answer = None;
        self.remote.hosts[index].send(request);
        await_reply(self.remote, index, |it| it.answer.take())
    }

    /// Invites the new voters, and waits until the page servers of the live hosts vote and store
    /// shards. The page server on `host` is awaited only if `includes_host` is set.
    fn await_servers(&mut self, host: usize, includes_host: bool) -> anyhow::Result<()> {
        let (remote, job) = (&mut *self.remote, &self.job);
        self.admin.wait(|admin, status| {
            poll(remote)?;
            let is_awaited = |server: &&Server| {
                (includes_host || server.host != host)
                    && server.member != MemberId::Server(0)
                    && job.states[server.host] == HostState::Active
                    && is_connected(status, agent_number(server.host))
            };
            for voter in job.servers.iter().filter(is_awaited) {
                let address = voter.address.to_string();
                let member = status.servers.iter().find(|it| it.address == address);
                if member.is_none() {
                    let (leader, keys) = (&admin.address, &admin.credentials);
                    // After a failure, the next iteration repeats the request.
                    let _ = plurix::change_servers(leader, keys, &voter.address.into(), true);
                }
                if !member.is_some_and(|it| matches!(it.role.as_str(), "leader" | "voter")) {
                    let name = &job.hosts[voter.host];
                    return Ok(Some(format!("the page server on host {name} to vote")));
                }
            }
            let is_missing = |server: &&Server| {
                let address = server.address.to_string();
                !status.shards.stores.iter().any(|it| it.address == address)
            };
            let missing = job.all_servers().filter(is_awaited).find(is_missing);
            Ok(missing.map(|it| format!("the shard store on host {}", job.hosts[it.host])))
        })
    }

    /// Waits until the host runs the stations `expected`, or none if that is empty and the host is
    /// being drained, and until all stations have joined again.
    fn await_stations(&mut self, expected: &[u32]) -> anyhow::Result<()> {
        let (remote, job) = (&mut *self.remote, &self.job);
        let stage = match job.recovery {
            Recovery::Checkpoint => "the next checkpoint, after which the stations move",
            _ => "the stations to move",
        };
        self.admin.wait(|_, status| {
            poll(remote)?;
            let host = &remote.hosts[SUBJECT];
            let is_active = job.host_index(&host.name).map(|it| job.states[it]);
            let is_active = is_active == Some(HostState::Active);
            let is_done = host.stations.as_ref().is_some_and(|it| {
                it.revision >= job.revision
                    && expected.iter().all(|number| it.numbers.contains(number))
                    && (is_active || (it.numbers.is_empty() && !it.is_handing_over))
            });
            let is_complete = (1..=job.homes.len() as u32).all(|it| is_connected(status, it));
            Ok((!is_done || !is_complete).then(|| stage.to_owned()))
        })
    }
}

impl Job {
    /// Makes `name` an active host, and returns its index. If it has an `address`, it gets a new
    /// page server there, which votes if the job lacks a voter.
    fn activate(&mut self, name: &str, address: Option<SocketAddr>) -> usize {
        let host = self.host_index(name).unwrap_or(self.hosts.len());
        if host == self.hosts.len() {
            self.hosts.push(name.to_owned());
        }
        self.states.resize(self.hosts.len(), HostState::Active);
        self.states[host] = HostState::Active;
        if let Some(address) = address {
            let mut arguments = self.servers[0].arguments.clone();
            arguments.retain(|it| !it.as_encoded_bytes().starts_with(b"--backup-"));
            self.stores.retain(|it| it.host != host);
            self.add_store(host, address, &arguments);
            self.promote_store(None, |other| other == host);
            // Remove the host's former voter last, because it may be the model for the new one.
            (self.servers).retain(|it| it.host != host || it.address == address);
        }
        host
    }

    /// Turns the store-only page server of an active host that satisfies `is_spare` into a voter,
    /// if the job would lack a voter without the host `leaving`.
    pub(super) fn promote_store(
        &mut self,
        leaving: Option<usize>,
        is_spare: impl Fn(usize) -> bool,
    ) {
        let is_active = |it: &Server| self.states[it.host] == HostState::Active;
        let is_replaced = |it: &Server| self.stores.iter().any(|store| store.host == it.host);
        let stays = |it: &&Server| is_active(it) && !is_replaced(it) && Some(it.host) != leaving;
        let is_needed = self.servers.iter().filter(stays).count() < self.voter_count;
        let spare = (self.stores.iter()).position(|it| is_active(it) && is_spare(it.host));
        let Some(spare) = spare.filter(|_| is_needed) else {
            return;
        };
        let store = self.stores.remove(spare);
        let (MemberId::Server(number) | MemberId::Station(number)) = store.member;
        // Each voter backs up to a subdirectory that is named after its number.
        let renumber = |argument: &OsString| {
            let backup = argument
                .to_str()
                .filter(|it| it.starts_with("--backup-to="));
            match backup.and_then(|it| it.rsplit_once('/')) {
                Some((parent, _)) => format!("{parent}/server-{number}").into(),
                None => argument.clone(),
            }
        };
        self.servers.push(Server {
            name: store.name.replacen("store", "server", 1),
            arguments: self.servers[0].arguments.iter().map(renumber).collect(),
            inherited: vec![store.name.clone()],
            ..store
        });
    }
}

/// Waits for all agents to start, and returns the job that the last one runs.
fn find_job(remote: &mut Connections) -> anyhow::Result<Job> {
    for index in 0..remote.hosts.len() {
        await_reply(remote, index, |it| (it.state == State::Up).then_some(()))?;
    }
    let dir = remote.dir().unwrap_or(Path::new("")).display();
    let host = remote.hosts.last().context("no host is given")?;
    host.running_job.as_deref().cloned().with_context(|| {
        format!(
            "host {} does not run a job with --dir {dir}; name the host and the directory as in \
             the 'plurix run' command",
            host.name
        )
    })
}

/// Waits until `take` returns what the agent on host number `index` has sent.
fn await_reply<T>(
    remote: &mut Connections,
    index: usize,
    mut take: impl FnMut(&mut Host) -> Option<T>,
) -> anyhow::Result<T> {
    let mut deadline = remote.clock.now() + ANSWER_TIMEOUT;
    loop {
        let polled = remote.poll(POLL_PERIOD).and_then(|_| poll(remote));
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
            "the agent on host {name} does not answer"
        );
    }
}

/// Handles the agents' messages, and fails if a connection is lost.
fn poll(remote: &mut Connections) -> anyhow::Result<()> {
    remote.poll(Duration::ZERO)?;
    let mut hosts = remote.hosts.iter();
    match hosts.find(|it| !matches!(it.state, State::Up | State::Connecting)) {
        Some(host) => bail!("cannot reach host {}: {}", host.name, host.problem),
        None => Ok(()),
    }
}

fn check_movable(job: &Job) -> anyhow::Result<()> {
    ensure!(
        job.recovery != Recovery::Restart,
        "the job takes no checkpoints, so moving a station would restart it from the beginning; \
         run it without --checkpoint none"
    );
    Ok(())
}

/// Fails unless the job can continue without `host`.
fn check_drain(job: &Job, host: usize, status: &Status) -> anyhow::Result<()> {
    check_movable(job)?;
    let name = &job.hosts[host];
    let usable = job.usable_hosts(|it| it != host && is_connected(status, agent_number(it)));
    ensure!(
        usable.contains(&true),
        "cannot drain {name}, which is the job's last usable host; run 'plurix add-host' first"
    );
    let can_replace = |it: &Server| usable[it.host];
    ensure!(
        job.voters().any(|it| it.host != host)
            || (job.voter_count > 1 && job.stores.iter().any(can_replace)),
        "cannot drain {name}, which runs the only page server with the heap; stop the job with \
         SIGTERM, and resume it on other hosts that can access its --dir"
    );
    Ok(())
}

fn is_connected(status: &Status, number: u32) -> bool {
    let mut stations = status.stations.iter();
    stations.any(|it| it.station == number && it.connected)
}
