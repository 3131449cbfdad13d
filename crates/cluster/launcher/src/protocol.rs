//! Messages between a launcher and an agent: one line of JSON each. An empty line is a heartbeat.

use std::ffi::OsString;
use std::io::{self, Write};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::doctor::{Check, Findings};
use crate::error::{Result, ensure};
use crate::hosts::addresses::Endpoint;
use crate::job::mixed_cpus::Cpu;
use crate::job::{Job, Layout};
use crate::member::{Alert, Failure, Fault, MemberId, Report};
use crate::threads::{Sink, spawn};

const HEARTBEAT_PERIOD: Duration = Duration::from_millis(250);
/// Maximum number of messages queued for a peer that does not read. Further ones are dropped.
const QUEUE_MAX: usize = 4096;

/// From a launcher to an agent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Request {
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
    /// After the stop, delete everything that the heap does not need as of this commit.
    Shrink(u64),
    /// Stop all processes, remove all temporary files, and exit.
    Stop,
    /// Like `Stop`, but without grace periods.
    Kill,
    /// Inject a fault into the member process with this id.
    Inject(i32, Fault),
}

/// From an agent to every attached launcher.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Reply {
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
    Member(MemberId, Report),
    Alert(MemberId, Alert),
    Notice(String),
    Warning(String),
    /// Peak resident memory of a member, in bytes.
    Memory(MemberId, u64),
    /// The agent has applied a new layout of the job.
    Layout(Box<Layout>),
    /// Sent after `Hello`, and whenever its contents change.
    Stations(StationList),
    /// All processes have exited, after a request or because the host has been drained.
    Stopped,
    /// The host cannot run stations. Its page server, if any, continues.
    Retired(Failure),
    /// The host cannot run its part of the job, and the agent exits.
    Failed(Failure),
    /// A process on the host has received a stop signal. Unless it receives [`Request::Hold`], an
    /// agent that `is_leaving` exits after a checkpoint.
    Signaled {
        is_leaving: bool,
    },
    /// A launcher has requested [`Request::Stop`].
    Stopping,
    /// A page server's final backup has failed.
    BackupFailed(Failure),
}

/// The stations that an agent runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StationList {
    /// The revision of the layout that the agent has applied.
    pub(crate) revision: u64,
    pub(crate) numbers: Vec<u32>,
    /// Whether a station that the agent has stopped has not yet resumed its work elsewhere.
    pub(crate) is_handing_over: bool,
}

/// A host's reply to `Prepare`: its network endpoint and its existing data.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct HostInfo {
    pub(crate) endpoint: Endpoint,
    pub(crate) cpu: Cpu,
    /// The most recent replica in the data directory.
    pub(crate) replica: Option<Replica>,
    /// Names of the directories within the data directory that hold shards.
    pub(crate) shard_dirs: Vec<String>,
}

/// A page server's directory from an earlier run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Replica {
    /// Name within the data directory.
    pub(crate) name: String,
    /// Latest commit in its latest checkpoint, or 0.
    pub(crate) commit: u64,
    pub(crate) cluster: String,
    pub(crate) has_shards: bool,
}

impl Replica {
    /// Fails if one of `all` replicas (page server directories in the data directory) has
    /// checkpoint shards of another cluster than this replica's. Resuming from this replica would
    /// delete those shards, which belong to another job.
    pub(crate) fn check_same_job<'a>(&self, all: impl IntoIterator<Item = &'a Self>) -> Result<()> {
        for other in all.into_iter().filter(|it| it.has_shards) {
            ensure!(
                other.cluster == self.cluster,
                Directory: "{} and {} in --dir belong to different jobs; move one job's \
                 directories away",
                self.name,
                other.name
            );
        }
        Ok(())
    }
}

/// Starts a thread that writes messages to `output` as lines of JSON, and an empty line as a
/// heartbeat when there are none. The thread ends when the returned sink is dropped or `output`
/// fails, and the returned receiver then disconnects.
///
/// The sink never blocks: if the peer does not read and the queue is full, it drops messages.
pub(crate) fn spawn_writer<M: Serialize + Send + 'static>(
    mut output: impl Write + Send + 'static,
) -> io::Result<(Sink<M>, Receiver<()>)> {
    let (running, ended) = sync_channel(0);
    let (sender, queue) = sync_channel::<M>(QUEUE_MAX);
    spawn("plurix-writer", move || {
        // Nothing is sent on this channel. Dropping it announces the end of the thread.
        let _running = running;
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
    Ok((Arc::new(move |it| drop(sender.try_send(it))), ended))
}
