//! Messages between a launcher and an agent: one line of JSON each. An empty line is a heartbeat.

use std::ffi::OsString;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use plurix::net::Address;
use serde::{Deserialize, Serialize};

use super::keys::JobKeys;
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
    /// Stop the current job, reserve a port, and list the replicas in the data directory.
    Prepare { dir: Option<OsString> },
    /// Test which addresses of these hosts can be reached.
    Reach {
        endpoints: Vec<Endpoint>,
        is_thorough: bool,
    },
    /// Run the job as host number `host`. For the job that already runs, this only updates
    /// [`Job::is_committed`].
    Start { job: Box<Job>, host: usize },
    /// Stop all processes, remove all temporary files, and exit.
    Stop,
}

/// From an agent to every attached launcher.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Reply {
    /// The first message on a connection. It carries the agent's job, if the job's cluster has
    /// fully started.
    Hello(Option<Box<Job>>),
    Prepared(HostInfo),
    /// The reachable addresses of each endpoint.
    Reached(Vec<Vec<IpAddr>>),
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
    /// The host cannot run stations. Its page server, if any, continues.
    Retired(String),
    /// The host cannot run its part of the job, and the agent exits.
    Failed(String),
    /// A launcher has requested [`Request::Stop`].
    Stopping,
    /// The error message of a page server whose final backup failed while the agent stopped it.
    BackupFailed(String),
}

/// A host's reply to `Prepare`: its network endpoint and its existing data.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct HostInfo {
    pub(super) endpoint: Endpoint,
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
}

/// Everything that is needed to run a job on any of its hosts, or to attach to it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Job {
    pub(super) id: u64,
    /// Set once all page servers vote and all members have joined. Only then does the cluster
    /// tolerate the loss of a host, so an uncommitted job is never attached to.
    pub(super) is_committed: bool,
    pub(super) hosts: Vec<String>,
    /// The voting page servers.
    pub(super) servers: Vec<Server>,
    /// The store-only page servers. A host has at most one page server of either kind.
    pub(super) stores: Vec<Server>,
    /// The host on which each station runs while that host is alive.
    pub(super) homes: Vec<usize>,
    pub(super) dir: Option<OsString>,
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
    /// Set if the directory holds the replica from which the job resumes.
    pub(super) is_seed: bool,
    /// The directories of earlier launches whose shards are moved into this server's directory.
    pub(super) inherited: Vec<String>,
    pub(super) arguments: Vec<OsString>,
}

impl Job {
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
        let servers = self.servers.iter();
        let counted = servers.filter(|it| counts(&self.hosts[it.host])).count();
        2 * counted > self.servers.len()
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
