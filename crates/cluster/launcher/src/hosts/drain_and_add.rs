//! Connects to a running job, to drain a host, add one, or monitor the job.
//!
//! The commands obtain the job and its keys from an agent, as a launcher does, and then store new
//! layouts in the heap. The agents do the rest, so no launcher has to be attached.
//!
//! ```text
//!   drain: drain the store ─► promote a voter ─► Draining ─► stations move ─► shards are copied
//!              ─► remove the voter ─► Drained ─► the agent exits
//!   add:   choose an address ─► Active ─► start the agent ─► assign homes ─► stations move
//! ```
//!
//! The *layout* is the job's list of hosts, page servers and *homes* (the preferred host of each
//! station). A *voter* is a page server that replicates the heap with Raft. Each page server has a
//! *store* for *shards*, which are pieces of checkpoints. A *store-only* server does not vote.
//!
//! The *heap* is the job's replicated memory, and a *station* is a compute process. An *agent* runs
//! the page server and the stations of one host. `Job::update` changes the layout in the heap, and
//! gives it the next *revision*. `Admin::wait` calls a closure with each new status of the cluster.
//! The closure describes what is still awaited, or returns `None` to end the wait.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use plurix::Status;

use super::Hosts;
use super::addresses::{Search, reach};
use super::connections::{Connections, Host, State};
use crate::admin::{Admin, MembershipChange, Report};
use crate::cluster::{Cluster, is_connected};
use crate::config::Recovery;
use crate::error::{Result, bail, ensure};
use crate::job::placement::{Availability, place, rehome};
use crate::job::{HostState, Job, Server, agent_number};
use crate::protocol::{Reply, Request};

/// Deadline for an agent's answer, and for any sign of life while it starts.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// Index, among the connections, of the host that is drained or added.
const TARGET_CONNECTION: usize = 0;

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

/// Connects to the agents on `hosts`, and calls `action` with the job that the last host runs in
/// the data directory `dir`. Disconnects afterwards, and leaves the job running.
fn with_job<T>(
    hosts: &[&str],
    dir: &Path,
    ssh: Option<String>,
    action: impl FnOnce(&mut Connections, Job) -> Result<T>,
) -> Result<T> {
    let hosts = Hosts::of_running_job(hosts, ssh)?;
    // A host counts as lost after two failure timeouts of silence, so pass half of the limit.
    let mut remote = Connections::new(hosts, Some(dir), ANSWER_TIMEOUT / 2)?;
    remote.connect()?;
    let result = find_job(&mut remote).and_then(|job| action(&mut remote, job));
    remote.disconnect();
    result
}

struct Resize<'a> {
    remote: &'a mut Connections,
    job: Job,
    admin: Admin,
}

impl Resize<'_> {
    /// Connects to the agents on `hosts`, the last of which must run the job in `dir`, and joins
    /// that job's cluster. Then calls `change`, which drains or adds the first host.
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

    /// Removes the host `name` from the running job without losing work: replaces its Raft voter,
    /// moves its stations and checkpoint shards to other hosts, and waits until its agent has
    /// exited. The agents do the work, in response to the layouts that this stores in the heap.
    /// After an interruption, another call repeats the stages safely.
    fn drain(&mut self, name: &str) -> Result<Report> {
        let Some(host) = self.job.host_index(name) else {
            bail!(Refused: "the job lacks the host {name}");
        };
        let status = self.admin.status()?;
        check_drain(&self.job, host, &status)?;
        // `TARGET_CONNECTION` leads to the host `name`. Note its stations before any of them moves.
        let stations_to_move =
            await_value(self.remote, TARGET_CONNECTION, |it| it.stations.clone())?.numbers;
        let server = self.job.server_on(host).map(Server::endpoint);

        // Make the host's store refuse new shards.
        if let Some(server) = &server {
            self.admin.begin_draining(&server.to_string())?;
        }
        // A promotion restarts a page server, so complete it before the stations move and recover.
        self.promote_replacement_voter(host, &status)?;
        self.move_stations_off(host)?;

        // Wait until other stores have copied the host's shards, and remove its server from Raft.
        if let Some(server) = server {
            // A checkpoint in progress may still write shards to the host, so wait for a new one.
            // Stations move only after a new checkpoint, so this is needed only if none has moved.
            if stations_to_move.is_empty() {
                self.admin.await_checkpoint()?;
            }
            self.admin.await_shards(&server.to_string())?;
            self.admin.remove_voter(&server)?;
        }

        self.stop_drained_agent(host, name)?;
        self.admin.report(name, Some(stations_to_move))
    }

    /// If the host `leaving` runs a Raft voter, promotes a store-only page server to replace it, on
    /// another host whose agent `status` shows as connected. Waits until the new voter votes.
    fn promote_replacement_voter(&mut self, leaving: usize, status: &Status) -> Result<()> {
        self.job.update(&mut self.admin.station, |job| {
            let is_spare = |other| other != leaving && is_connected(status, agent_number(other));
            job.promote_store_if_needed(Some(leaving), is_spare);
            Ok(())
        })?;
        self.await_servers(Some(leaving))
    }

    /// Marks `host` as draining in the heap, which makes its agent hand its stations over to other
    /// hosts, and waits until they have moved.
    fn move_stations_off(&mut self, host: usize) -> Result<()> {
        let status = self.admin.status()?;
        self.job.update(&mut self.admin.station, |job| {
            // Check again, because another command may have changed the job meanwhile.
            check_drain(job, host, &status)?;
            job.states[host] = HostState::Draining;
            Ok(())
        })?;
        // For a draining host, this waits until the host runs no station.
        let expected_on_host = [];
        self.await_stations(&expected_on_host)
    }

    /// Marks host number `host`, called `name`, as drained in the heap, which makes its agent exit.
    /// Waits until the agent has stopped its processes.
    fn stop_drained_agent(&mut self, host: usize, name: &str) -> Result<()> {
        self.job.update(&mut self.admin.station, |job| {
            ensure!(
                job.states[host] != HostState::Active,
                Refused: "plurix add-host has cancelled the draining of host {name}"
            );
            job.states[host] = HostState::Drained;
            Ok(())
        })?;
        await_host(self.remote, TARGET_CONNECTION, |it| it.has_stopped)
    }

    /// Adds the host `name` to the running job: gives it a page server, starts its agent, and moves
    /// its share of the stations to it. For a host that is being drained, this cancels the drain.
    fn add(&mut self, name: &str) -> Result<Report> {
        check_movable(&self.job)?;
        let running = &self.remote.hosts[TARGET_CONNECTION].running_job;
        ensure!(
            running.as_ref().is_none_or(|it| it.id == self.job.id),
            Refused: "host {name} runs another job with this --dir; stop that job first"
        );

        let host = self.activate_host(name)?;
        self.start_agent(host, name)?;
        let moved_stations = self.move_stations_to(host)?;
        self.admin.report(name, Some(moved_stations))
    }

    /// Records the host `name` as an active host of the job in the heap, and returns its index. A
    /// new or drained host also gets a page server. A host that is still draining keeps its own.
    fn activate_host(&mut self, name: &str) -> Result<usize> {
        let needs_server = |job: &Job| {
            let host = job.host_index(name);
            host.is_none_or(|host| job.states[host] == HostState::Drained)
        };
        let address = if needs_server(&self.job) {
            Some(self.choose_address(name)?)
        } else {
            None
        };
        self.job.update(&mut self.admin.station, |job| {
            // This `job` has the latest layout, which may differ from the one checked above.
            ensure!(
                needs_server(job) == address.is_some(),
                Refused: "another command has added or drained host {name} meanwhile; try again"
            );
            Ok(job.activate(name, address))
        })
    }

    /// Sends the job to the agent on the added host `name`, which is the job's host number `host`,
    /// and waits until that agent has joined the cluster.
    fn start_agent(&mut self, host: usize, name: &str) -> Result<()> {
        let job = Box::new(self.job.clone());
        self.remote.hosts[TARGET_CONNECTION].send(Request::Start { job, host });
        let remote = &mut *self.remote;
        self.admin.wait(|_, status| {
            poll_connections(remote)?;
            let is_pending = !is_connected(status, agent_number(host));
            Ok(is_pending.then(|| format!("the agent on host {name} to join the cluster")))
        })
    }

    /// Assigns the added `host` its share of the stations in the heap, which makes their current
    /// agents hand them over. Waits until the page servers, including the host's new one, are
    /// ready and the stations have moved. Returns the numbers of the stations on `host`.
    fn move_stations_to(&mut self, host: usize) -> Result<Vec<u32>> {
        let status = self.admin.status()?;
        let station_hosts = self.job.update(&mut self.admin.station, |job| {
            let mut hosts = job.availability(|it| is_connected(&status, agent_number(it)));
            // The added host's agent has just joined, so count it whatever `status` shows.
            hosts[host] = Availability::Usable;
            // Make `host` the home of some stations of the most loaded hosts.
            rehome(&mut job.homes, &hosts, host);
            // The host on which each station will run: its home, unless that is not usable.
            Ok(place(&job.homes, &hosts))
        })?;
        self.await_servers(None)?;

        // Stations are numbered from 1.
        let numbered = (1..).zip(station_hosts);
        let on_host = numbered.filter(|(_, station_host)| *station_host == host);
        let numbers: Vec<u32> = on_host.map(|(number, _)| number).collect();
        self.await_stations(&numbers)?;
        Ok(numbers)
    }

    /// Chooses the address of the page server on the new host `name`. Has that host reserve a port,
    /// and picks one of its IP addresses that both this machine and the `--via` host, which already
    /// runs the job, can connect to.
    fn choose_address(&mut self, name: &str) -> Result<SocketAddr> {
        // `TARGET_CONNECTION` leads to the new host. Its reply has the *endpoint*: the reserved
        // port, with all of the host's IP addresses.
        let Reply::Prepared(info) = self.ask(TARGET_CONNECTION, Request::Prepare { dir: None })?
        else {
            bail!(Hosts: "the agent on host {name} sent an unexpected reply");
        };

        // Test the addresses from the `--via` host, which is the last connection, and from here.
        // Each result lists the reachable addresses per endpoint, so it has only the entry 0.
        let via = self.remote.hosts.len() - 1;
        let port = info.endpoint.port;
        let endpoints = [info.endpoint];
        let request = Request::Reach {
            endpoints: endpoints.to_vec(),
            is_thorough: false,
        };
        let Reply::Reached(reached_from_via) = self.ask(via, request)? else {
            bail!(Hosts: "the agent on the --via host sent an unexpected reply");
        };
        let reached_from_here = reach(&endpoints, Search::Quick)?;

        let is_reached_by_both =
            |ip: &&IpAddr| reached_from_here[0].contains(ip) && reached_from_via[0].contains(ip);
        match endpoints[0].addresses.iter().find(is_reached_by_both) {
            Some(ip) => Ok(SocketAddr::new(*ip, port)),
            None => bail!(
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
        await_value(self.remote, index, |it| it.answer.take())
    }

    /// Waits until the page servers of the job's live hosts have taken up their roles: each voter
    /// votes in Raft, and each server's shard store reports to the leader. Asks the leader to add
    /// the voters that are not members yet. The server on the host `leaving` is not awaited.
    fn await_servers(&mut self, leaving: Option<usize>) -> Result<()> {
        let remote = &mut *self.remote;
        let job = &self.job;
        self.admin.wait(|admin, status| {
            poll_connections(remote)?;
            let is_awaited = |server: &&Server| {
                Some(server.host) != leaving
                    && job.states[server.host] == HostState::Active
                    && is_connected(status, agent_number(server.host))
            };

            // `job.servers` lists only the voters. A new voter is a member before it votes.
            let mut voters = job.servers.iter().filter(is_awaited);
            if let Some(pending) = voters.find(|it| !it.votes(status)) {
                if !pending.is_member(status) {
                    // After a failure, the next status leads to the same request.
                    let _ = admin
                        .cluster
                        .change_servers(&pending.endpoint(), MembershipChange::Add);
                }
                let name = &job.hosts[pending.host];
                return Ok(Some(format!("the page server on host {name} to vote")));
            }

            // Both voters and store-only servers have a shard store.
            let is_missing = |server: &&Server| !server.stores_shards(status);
            let missing = job.all_servers().filter(is_awaited).find(is_missing);
            Ok(missing.map(|it| format!("the shard store on host {}", job.hosts[it.host])))
        })
    }

    /// Waits until the stations have moved to or from the host that is being added or drained. An
    /// added host must run all `expected` stations. A draining host must run no station, and has an
    /// empty `expected`. In addition, all of the job's stations must be connected to the cluster.
    fn await_stations(&mut self, expected: &[u32]) -> Result<()> {
        let remote = &mut *self.remote;
        let job = &self.job;
        // The user is shown this text while the wait lasts.
        let awaited = match job.settings.recovery {
            Recovery::Checkpoint => "the next checkpoint, after which the stations move",
            _ => "the stations to move",
        };
        self.admin.wait(|_, status| {
            poll_connections(remote)?;
            let is_done = has_final_stations(&remote.hosts[TARGET_CONNECTION], job, expected)
                && job.stations().all(|it| is_connected(status, it));
            Ok((!is_done).then(|| awaited.to_owned()))
        })
    }
}

/// Whether the agent on `host` reports that its stations have moved. If `job` lists the host as
/// active, it has been added and must run all `expected` stations. Otherwise it must run none.
fn has_final_stations(host: &Host, job: &Job, expected: &[u32]) -> bool {
    let Some(reported) = &host.stations else {
        return false;
    };
    if reported.revision < job.revision {
        // The agent has not applied the layout with this command's change yet.
        return false;
    }
    let state = job.host_index(&host.name).map(|it| job.states[it]);
    if state == Some(HostState::Active) {
        return expected.iter().all(|it| reported.numbers.contains(it));
    }
    // A handover lasts until the station has resumed its work on another host.
    let is_vacated = reported.numbers.is_empty() && !reported.is_handing_over;
    // Stations are expected only if another command has begun to drain the added host.
    is_vacated && expected.is_empty()
}

/// Waits until the agents on all `remote` hosts have answered, and returns the job that the last
/// host runs. Callers list the host that is known to be in the job last.
fn find_job(remote: &mut Connections) -> Result<Job> {
    for index in 0..remote.hosts.len() {
        await_host(remote, index, |it| it.state == State::Up)?;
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

/// Waits until host number `index` meets the `condition`. Fails like [`await_value`].
fn await_host(remote: &mut Connections, index: usize, condition: fn(&Host) -> bool) -> Result<()> {
    await_value(
        remote,
        index,
        |host| if condition(host) { Some(()) } else { None },
    )
}

/// Polls the connections until `take` can extract a value from the state of host number `index`,
/// and returns that value. Fails if a connection is lost, or if the host does not answer in time.
fn await_value<T>(
    remote: &mut Connections,
    index: usize,
    mut take: impl FnMut(&mut Host) -> Option<T>,
) -> Result<T> {
    let mut deadline = remote.clock.now() + ANSWER_TIMEOUT;
    loop {
        // Report an error only after `take`, because an agent may answer and then exit.
        let polled = poll_connections(remote);
        let host = &mut remote.hosts[index];
        if let Some(taken) = take(host) {
            return Ok(taken);
        }
        polled?;
        // Connecting may include copying the executable, which can take long. Extend the deadline
        // as long as the host shows signs of life.
        if host.state == State::Connecting {
            deadline = host.last_seen + ANSWER_TIMEOUT;
        }
        let name = &host.name;
        ensure!(
            remote.clock.now() < deadline,
            Hosts: "the agent on host {name} does not answer"
        );
        // Block until the next message, or the next periodic wake-up.
        remote.poll(Duration::MAX)?;
    }
}

/// Handles the agents' messages, and fails if a connection is lost.
fn poll_connections(remote: &mut Connections) -> Result<()> {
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

/// Fails unless the job can continue without host number `host`: its stations must be able to move
/// to another usable host, and another page server must be able to keep the heap.
fn check_drain(job: &Job, host: usize, status: &Status) -> Result<()> {
    check_movable(job)?;
    let name = &job.hosts[host];
    let hosts = job.availability(|it| it != host && is_connected(status, agent_number(it)));
    ensure!(
        hosts.contains(&Availability::Usable),
        Refused: "cannot drain {name}, which is the job's last usable host; run 'plurix add-host' \
         first"
    );

    // The heap needs another voter, or a spare: a store-only server that can become a voter.
    let is_on_usable_host = |it: &Server| hosts[it.host] == Availability::Usable;
    let has_other_voter = job.voters().any(|it| it.host != host);
    // A job that was started with a single voter is not replicated, and cannot promote a spare.
    let has_spare = job.voter_count > 1 && job.stores.iter().any(is_on_usable_host);
    ensure!(
        has_other_voter || has_spare,
        Refused: "cannot drain {name}, which runs the only page server with the heap; stop the job \
         with SIGTERM, and resume it on other hosts that can access its --dir"
    );
    Ok(())
}
