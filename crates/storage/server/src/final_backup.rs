//! Delays the shutdown of a page server for its final backup, and for those of other page servers.
//! A backup reads shards from other stores, which are reachable only while their servers run.
//!
//! ```text
//!   stop ─► announce to the leader ─► checkpoint ─► back up ─► wait for other backups ─► shut down
//! ```

use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::{Duration, Instant};

use plurix_protocol::ConnectionId;
use plurix_wire::CommitNumber;
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::{ToLeader, ToStation};

use crate::event_loop::LoopAction;
use crate::peers::Peers;
use crate::shards::{RemoteShards, ShardReader};
use crate::{PageServer, ServerError, StopHandle, spawn, system_error};

/// Maximum time for which the final checkpoint may wait for other processes, such as a quorum. The
/// time that the local disk takes is not limited.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Time that other page servers, which are stopped concurrently, get to announce their backups.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_secs(2);
/// Maximum wait for the final backups of other page servers.
const OTHER_BACKUPS_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Whether the final checkpoint has completed.
type CheckpointResult = Result<(), ServerError>;

pub(crate) type FinalBackup = Box<dyn FnOnce(CheckpointResult) + Send>;

impl PageServer {
    /// Returns the source from which a backup of this server's checkpoints reads their shards.
    #[must_use]
    pub fn shard_reader(&self) -> ShardReader {
        ShardReader::new(&self.options.dir, Some(self.remote_shards()))
    }

    /// Sets a callback that runs on another thread during a graceful shutdown, after a final
    /// checkpoint and while the shard stores are still reachable. It is not called if this server
    /// is standalone and has the only shard store. Its argument is an error if the latest
    /// checkpoint lacks commits that were made before the shutdown.
    pub fn on_final_backup(
        &mut self,
        callback: impl FnOnce(Result<(), ServerError>) + Send + 'static,
    ) {
        self.final_backup = Some(Box::new(callback));
    }

    fn remote_shards(&self) -> RemoteShards {
        RemoteShards::for_peers(&self.options, self.startup_info.cluster, &self.peers)
    }

    /// Runs the event loop until the final backups are complete. `requester` is the connection that
    /// has asked the whole cluster to shut down, if any.
    pub(crate) fn run_final_backup(
        mut self,
        requester: Option<ConnectionId>,
    ) -> Result<Self, ServerError> {
        let Some(back_up) = self.final_backup.take() else {
            return Ok(self);
        };
        if self.replicated.is_none() && self.status(self.now()).shards.stores.len() <= 1 {
            return Ok(self);
        }
        if let Some(connection) = requester {
            if let Some(replicated) = &self.replicated {
                (replicated.links).broadcast(&mut self.peers, &ToServer::ShutDown);
            }
            // Reply now, because the backup may take longer than the requester waits.
            self.peers.send(connection, &ToStation::Stopping);
        }
        let (remote, (sender, checkpointed)) = (self.remote_shards(), channel());
        let run = move || coordinate(&remote, &checkpointed, back_up);
        let thread = spawn("plurix-stop", run).map_err(system_error("cannot start a thread"))?;
        let mut checkpoint = Some(FinalCheckpoint {
            commit: self.core.leader().last_commit(),
            is_started: false,
            progressed_at: Instant::now(),
        });
        let mut events = Vec::new();
        while !thread.is_finished() {
            if let Some(pending) = &mut checkpoint
                && let Some(result) = self.poll_backup_checkpoint(pending)?
            {
                // The send fails only if the thread has panicked.
                let _ = sender.send(result);
                checkpoint = None;
            }
            ignore_stop(&self.stop, &mut self.peers);
            if let LoopAction::Restart(snapshot_source) = self.run_iteration(&mut events)? {
                self = self.restart(snapshot_source)?;
                // The restart has dropped the running checkpoint and any uncommitted records.
                if let Some(pending) = &mut checkpoint {
                    pending.commit = pending.commit.min(self.core.leader().last_commit());
                    (pending.is_started, pending.progressed_at) = (false, Instant::now());
                }
            }
        }
        Ok(self)
    }

    /// Starts the final checkpoint if necessary, and returns its result once that is known.
    fn poll_backup_checkpoint(
        &mut self,
        pending: &mut FinalCheckpoint,
    ) -> Result<Option<CheckpointResult>, ServerError> {
        pending.is_started = pending.is_started || self.core.start_backup_checkpoint(self.now());
        self.process_outputs(self.now())?;
        let store = self.core.store();
        let latest = store.checkpoints().last().map(|it| it.stamp.number);
        if latest.unwrap_or_default() >= pending.commit || self.options.checkpoint.is_none() {
            return Ok(Some(Ok(())));
        }
        if store.is_checkpointing() && self.core.is_checkpoint_committed() {
            pending.progressed_at = Instant::now();
        }
        let error = if pending.is_started && !store.is_checkpointing() {
            ServerError::FinalCheckpointFailed
        } else if pending.progressed_at.elapsed() > STALL_TIMEOUT {
            ServerError::FinalCheckpointStalled
        } else {
            return Ok(None);
        };
        Ok(Some(Err(error)))
    }
}

/// The state of the checkpoint for a final backup.
struct FinalCheckpoint {
    /// The last commit that the checkpoint must include.
    commit: CommitNumber,
    is_started: bool,
    /// The last time at which a checkpoint was waiting only for the local disk.
    progressed_at: Instant,
}

/// Discards the pending requests to stop, so that an event loop can continue.
pub(crate) fn ignore_stop(stop: &StopHandle, peers: &mut Peers) {
    // The read fails if there is no request.
    let _ = rustix::io::read(&stop.wake, &mut [0; 8]);
    peers.stopped = false;
}

/// Announces the final backup, runs it once `checkpointed` has a result, and waits for the other
/// announced backups.
fn coordinate(
    remote: &RemoteShards,
    checkpointed: &Receiver<CheckpointResult>,
    back_up: FinalBackup,
) {
    let (since, mut leader) = (Instant::now(), None);
    // Without a leader nothing can be announced, and the backup fails if it needs other stores.
    if remote.request(&mut leader, &ToLeader::Status).is_ok()
        && let Some(connection) = &mut leader
    {
        let _ = connection.send(&ToLeader::AnnounceFinalBackup);
    }
    // The channel is closed without a result if the event loop fails.
    let result = checkpointed.recv();
    back_up(result.unwrap_or(Err(ServerError::FinalCheckpointFailed)));
    drop(leader);
    await_final_backups(remote, since);
}

/// Waits until no final backup needs the shard store or the vote of a server that has been stopping
/// `since`. Returns early if there is no leader, because a leader that backs up stays until the
/// end.
pub(crate) fn await_final_backups(remote: &RemoteShards, since: Instant) {
    let mut leader = None;
    let finished = Instant::now();
    while let Ok(ToStation::Status(status)) = remote.request(&mut leader, &ToLeader::Status)
        && let has_shards = status.shards.stores.iter().any(|store| store.shards > 0)
        && (status.shards.final_backups > 0 || has_shards && since.elapsed() < ANNOUNCEMENT_DELAY)
        && finished.elapsed() < OTHER_BACKUPS_TIMEOUT
    {
        thread::sleep(POLL_PERIOD);
    }
}
