//! Messages between a launcher and an agent: one line of JSON each. An empty line is a heartbeat.

use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use plurix::net::Address;
use serde::{Deserialize, Serialize};

use super::cpus::Cpu;
use super::doctor::{Check, Findings};
use super::keys::JobKeys;
use super::layout::{HostState, Layout};
use super::network::Endpoint;
use crate::run::kill_spec::MemberId;
use crate::threads::spawn;

const HEARTBEAT_PERIOD: Duration = Duration::from_millis(250);
/// Maximum number of messages queued for a peer that does not read. Further ones are dropped.
const QUEUE_MAX: usize = 4096;
/// Station number under which the agent of the first host joins the cluster as an observer.
const FIRST_AGENT: u32 = 1_000_000;

/// From a launcher to an agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Request {
    /// Acquire a lease on the data directory for the run with this id.
    Reserve { dir: OsString, run: u64 },
    /// Stop the current job, reserve a port, and list the replicas in the data directory.
    Prepare { dir: Option<OsString> },
    /// Test which addresses of these hosts can be reached.
    Reach {
        endpoints: Vec<Endpoint>,
        is_thorough: bool,
    },
    /// Run the checks of `plurix doctor`, including the connections to these hosts.
    Examine { endpoints: Vec<Endpoint> },
    /// Resume the test program of `plurix doctor` from a checkpoint of the host `origin`.
    Resume { origin: String, checkpoint: Vec<u8> },
    /// Run the job as host number `host`. For the job that already runs, this only updates
    /// [`Job::is_committed`].
    Start { job: Box<Job>, host: usize },
    /// Sent by a relay that has received a stop signal.
    Signal,
    /// Keep running after a stop signal, because the launcher takes the final checkpoint.
    Hold,
    /// Stop all processes, remove all temporary files, and exit.
    Stop,
}

/// From an agent to every attached launcher.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The first message on a connection. It carries the agent's job, if the job's cluster has
    /// fully started.
    Hello(Option<Box<Job>>),
    /// Confirms that the agent holds the requested lease.
    Reserved,
    /// A message about the holder for which the requested lease has to wait.
    Waiting(String),
    /// The error message for a data directory that another run is using.
    InUse(String),
    Prepared(HostInfo),
    /// The reachable addresses of each endpoint.
    Reached(Vec<Vec<IpAddr>>),
    Examined(Findings),
    Resumed(Check),
    /// Confirms that the agent runs the job and has set `Job::is_committed`.
    Committed,
    /// A line of a member's output.
    Line {
        member: MemberId,
        text: String,
    },
    Exited {
        member: MemberId,
        cause: String,
    },
    Notice(String),
    /// Peak resident memory of the host's largest station and of its page server.
    Memory {
        station_bytes: u64,
        server_bytes: u64,
    },
    /// The agent has applied a new layout of the job.
    Layout(Box<Layout>),
    /// Sent periodically, and whenever its contents change.
    Stations(Stations),
    /// The host has been drained: its processes have stopped, and the agent exits.
    Left,
    /// The host cannot run stations. Its page server, if any, continues.
    Retired(String),
    /// The host cannot run its part of the job, and the agent exits.
    Failed(String),
    /// A process on the host has received a stop signal. Unless it receives [`Request::Hold`], an
    /// agent that `is_leaving` exits after a checkpoint.
    Signaled {
        is_leaving: bool,
    },
    /// A launcher has requested [`Request::Stop`].
    Stopping,
    /// The error message of a page server whose final backup failed while the agent stopped it.
    BackupFailed(String),
}

/// The stations that an agent runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Stations {
    /// The revision of the layout that the agent has applied.
    pub(super) revision: u64,
    pub(super) numbers: Vec<u32>,
    /// Whether a station that the agent has stopped has not yet resumed its work elsewhere.
    pub(super) is_handing_over: bool,
}

/// What a job resumes from after one of its stations has been stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Recovery {
    /// The heap, to which its tasks or transactional phases commit.
    Heap,
    /// Its team's latest checkpoint.
    Checkpoint,
    /// The beginning, because its team takes no checkpoints.
    Restart,
}

/// A host's reply to `Prepare`: its network endpoint and its existing data.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct HostInfo {
    pub(super) endpoint: Endpoint,
    pub(super) cpu: Cpu,
    /// The most recent replica in the data directory.
    pub(super) replica: Option<Replica>,
    /// Names of the directories within the data directory that hold shards.
    pub(super) shard_dirs: Vec<String>,
}

/// A page server's directory from an earlier run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Replica {
    /// Name within the data directory.
    pub(super) name: String,
    /// Latest commit in its latest checkpoint, or 0.
    pub(super) commit: u64,
    pub(super) cluster: String,
    pub(super) has_shards: bool,
}

impl Replica {
    /// Fails if resuming from this replica would delete the checkpoints of another job.
    pub(super) fn check_same_job<'a>(
        &self,
        all: impl IntoIterator<Item = &'a Self>,
    ) -> anyhow::Result<()> {
        for other in all.into_iter().filter(|it| it.has_shards) {
            anyhow::ensure!(
                other.cluster == self.cluster,
                "{} and {} in --dir belong to different jobs; move one job's directories away",
                self.name,
                other.name
            );
        }
        Ok(())
    }
}

/// Everything that is needed to run a job on any of its hosts, or to attach to it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) id: u64,
    /// Set once all page servers vote and all members have joined. Only then does the cluster
    /// tolerate the loss of a host, so an uncommitted job is never attached to.
    pub(super) is_committed: bool,
    /// Number of changes to the job's [`Layout`] so far.
    pub(super) revision: u64,
    pub(super) hosts: Vec<String>,
    /// The state of each of the `hosts`.
    pub(super) states: Vec<HostState>,
    /// Number of hosts that the job was started with. The others were added later.
    pub(super) initial_hosts: usize,
    /// Number of voting page servers that the job was started with, and keeps if it has the hosts.
    pub(super) voter_count: usize,
    pub(super) recovery: Recovery,
    /// The voting page servers, and the former ones of drained hosts.
    pub(super) servers: Vec<Server>,
    /// The store-only page servers. A host has at most one page server of either kind.
    pub(super) stores: Vec<Server>,
    /// The host on which each station runs while that host is alive.
    pub(super) homes: Vec<usize>,
    pub(super) dir: Option<OsString>,
    /// The id of the run in its leases on `dir`.
    pub(super) lease: u64,
    pub(super) station_arguments: Vec<OsString>,
    pub(super) failure_timeout: Duration,
    pub(super) keys: JobKeys,
}

/// A page server of a job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Server {
    pub(super) member: MemberId,
    pub(super) host: usize,
    pub(super) address: SocketAddr,
    /// Name of its directory within the data directory.
    pub(super) name: String,
    /// Set if the job was resumed from this server's replica.
    pub(super) is_seed: bool,
    /// The directories of earlier launches whose shards are moved into this server's directory.
    pub(super) inherited: Vec<String>,
    pub(super) arguments: Vec<OsString>,
}

impl Job {
    pub(super) fn host_index(&self, name: &str) -> Option<usize> {
        self.hosts.iter().position(|it| it == name)
    }

    /// Returns whether the host `name` has been drained.
    pub(super) fn is_drained(&self, name: &str) -> bool {
        let host = self.host_index(name);
        host.is_some_and(|host| self.states[host] == HostState::Drained)
    }

    /// Returns, for each host, whether it is active and `is_alive`, so that it can run stations.
    pub(super) fn usable_hosts(&self, is_alive: impl Fn(usize) -> bool) -> Vec<bool> {
        let states = self.states.iter().enumerate();
        let usable = states.map(|(host, state)| *state == HostState::Active && is_alive(host));
        usable.collect()
    }

    /// Iterates over the voting page servers of the hosts that have not been drained.
    pub(super) fn voters(&self) -> impl Iterator<Item = &Server> {
        let servers = self.servers.iter();
        servers.filter(|it| self.states[it.host] != HostState::Drained)
    }

    /// Iterates over the voting and the store-only page servers.
    pub(super) fn all_servers(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().chain(&self.stores)
    }

    /// Returns the voting or store-only page server on `host`.
    pub(super) fn server_on(&self, host: usize) -> Option<&Server> {
        self.all_servers().find(|it| it.host == host)
    }

    /// The addresses of the voting page servers.
    pub(super) fn address(&self) -> Address {
        match self.servers.as_slice() {
            [only] => only.address.into(),
            all => Address::Any(all.iter().map(|it| it.address.into()).collect()),
        }
    }

    /// Returns whether a quorum of the page servers is on hosts for whose name `counts` returns
    /// `true`.
    pub(super) fn has_quorum(&self, counts: impl Fn(&str) -> bool) -> bool {
        let counted = self.voters().filter(|it| counts(&self.hosts[it.host]));
        2 * counted.count() > self.voters().count()
    }
}

/// Returns the station number of the agent on `host`. Agents join the cluster so that its failure
/// detector monitors hosts as well as stations.
pub(super) fn agent_number(host: usize) -> u32 {
    FIRST_AGENT + host as u32
}

/// Starts a thread that writes messages and heartbeats until the sender is dropped or `output`
/// fails. A peer that does not read therefore never blocks the caller.
pub(super) fn spawn_writer<M: Serialize + Send + 'static>(
    mut output: impl Write + Send + 'static,
) -> io::Result<SyncSender<M>> {
    let (sender, queue) = sync_channel(QUEUE_MAX);
    spawn("plurix-writer", move || {
        loop {
            let mut line = match queue.recv_timeout(HEARTBEAT_PERIOD) {
                Ok(message) => serde_json::to_vec(&message).expect("all map keys are strings"),
                Err(RecvTimeoutError::Timeout) => Vec::new(),
                Err(RecvTimeoutError::Disconnected) => return,
            };
            line.push(b'\n');
            if output.write_all(&line).is_err() {
                return;
            }
        }
    })?;
    Ok(sender)
}
