//! Status reports of a page server, for operators and monitoring tools.

use super::introspection::StationStats;
use serde::{Deserialize, Serialize};

/// The cluster status as reported by the leader.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct Status {
    /// The cluster id, in hexadecimal.
    pub cluster: String,
    /// The current term.
    pub term: u64,
    /// The current heap generation.
    pub generation: u32,
    /// The latest commit number.
    pub commit: u64,
    /// The latest commit that survives a power failure of the page server.
    pub durable: u64,
    /// The durability mode: `memory` or `durable`.
    pub durability: String,
    /// Size of the heap, in bytes.
    pub heap_bytes: u64,
    /// Number of pages that have ever been written.
    pub pages: u64,
    /// Number of commits in this term.
    pub commits: u64,
    /// Number of transactions rejected in this term because of a conflict.
    pub conflicts: u64,
    /// Number of transactions rejected in this term because the WAL was full.
    pub log_full: u64,
    /// Number of pages served in this term.
    pub fetches: u64,
    /// The commit at which this generation began, if the heap was ever rolled back.
    pub rollback_point: u64,
    /// Lower bound on the number of commits lost in the last rollback: the most that any station is
    /// known to have seen beyond the rollback point.
    pub lost_commits: u64,
    /// The latest checkpoint on disk, if there is one.
    pub checkpoint: Option<CheckpointStatus>,
    /// Number of pages in the page server's memory.
    pub cached_pages: u64,
    /// Size of the WAL on disk, in bytes.
    pub log_bytes: u64,
    /// Milliseconds since this term began.
    pub uptime_ms: u64,
    /// The stations that are members of the cluster.
    pub stations: Vec<StationStatus>,
    /// All page servers, if the cluster is replicated.
    pub servers: Vec<ServerStatus>,
    /// The shards of the teams' latest checkpoints, and the stores that hold them.
    pub shards: ShardStatus,
}

/// The leader's view of the shards that make up the latest checkpoint of each team.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct ShardStatus {
    /// The configured number of copies of each shard.
    pub replicas: u8,
    /// Number of shards.
    pub count: u64,
    /// Number of pages that the shards provide.
    pub pages: u64,
    /// The lowest number of reachable copies of any shard, or `None` if there are no shards.
    pub min_copies: Option<u64>,
    /// Number of shards that are waiting to be copied to another store.
    pub copying: u64,
    /// Number of shards that no reachable store holds.
    pub unavailable: u64,
    /// Number of stopping page servers whose final backup may still read shards from other stores.
    pub final_backups: u64,
    /// The shard stores that currently report to the leader.
    pub stores: Vec<StoreStatus>,
}

/// The leader's view of one shard store.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct StoreStatus {
    /// The store's address. Empty for the store of a standalone leader.
    pub address: String,
    /// The id of the store's host.
    pub host: u64,
    /// Number of intact shard files, including those of older checkpoints.
    pub shards: u64,
    /// Total size of the intact shard files, in bytes.
    pub bytes: u64,
    /// Number of the store's shards that must be copied elsewhere before it can be removed. Only a
    /// draining store's shards are copied for that purpose.
    pub needed: u64,
    /// Whether the store's disk is full, or its last write has failed.
    pub is_unwritable: bool,
    /// Whether the store is being drained.
    pub is_draining: bool,
}

/// The leader's view of one page server in a replicated cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct ServerStatus {
    /// The server's id.
    pub id: u64,
    /// The address at which other servers connect to this server.
    pub address: String,
    /// The server's role.
    pub role: RaftRole,
    /// Replication lag: the number of log records that the server may lack. Only the leader reports
    /// it.
    pub lag: Option<u64>,
    /// The server's latest checkpoint, if known.
    pub checkpoint: Option<CheckpointStatus>,
    /// Why the leader refused the latest request to remove this member, if it did.
    pub removal_refused: Option<String>,
}

/// The role of a page server in a [`ServerStatus`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    /// The current leader.
    Leader,
    /// A follower that votes.
    Voter,
    /// Receives the log but does not vote.
    Learner,
    /// Votes only in the new configuration of a membership change.
    Joining,
    /// Votes only in the old configuration of a membership change.
    Leaving,
    /// A member that is not connected to the reporting server.
    Unreachable,
    /// Expected to join, but not a member yet.
    #[default]
    Invited,
}

impl std::fmt::Display for RaftRole {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.serialize(f)
    }
}

/// The leader's view of one station.
#[derive(Debug, Clone, PartialEq, Hash, Default, Serialize, Deserialize)]
pub struct StationStatus {
    /// The station's id.
    pub station: u32,
    /// The station's incarnation.
    pub incarnation: u64,
    /// Whether the station is an observer, which runs no tasks.
    pub observer: bool,
    /// Whether the station is currently connected.
    pub connected: bool,
    /// Number of commits by this incarnation in this term.
    pub commits: u64,
    /// Number of conflicts of this incarnation in this term.
    pub conflicts: u64,
    /// Number of pages that the station caches.
    pub pages: u64,
    /// Number of bytes queued for sending to the station.
    pub backlog_bytes: u64,
    /// Number of pages served to the station in this term.
    pub fetches: u64,
    /// The transport in use: `ring`, `unix` or `tcp`. Empty while the station is disconnected.
    pub transport: String,
    /// Bytes received from the station on the current connection.
    pub bytes_in: u64,
    /// Bytes sent to the station on the current connection.
    pub bytes_out: u64,
    /// The statistics that the station last reported, if any.
    pub stats: Option<Box<StationStats>>,
}

/// Metadata of a heap checkpoint on the page server's disk.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct CheckpointStatus {
    /// The checkpoint's id.
    pub id: u32,
    /// The heap generation that the checkpoint belongs to.
    pub generation: u32,
    /// The term of the latest commit in the checkpoint.
    pub term: u64,
    /// The latest commit in the checkpoint.
    pub commit: u64,
    /// Name of the checkpoint strategy that was used.
    pub strategy: String,
    /// Completion time, in milliseconds since the Unix epoch.
    pub taken_at_ms: u64,
    /// Time from the start of the checkpoint to its completion, in microseconds.
    pub duration_us: u64,
    /// Number of heap pages in the checkpoint, including those stored in earlier checkpoint files.
    pub pages: u64,
    /// Number of pages written because they were modified.
    pub changed: u64,
    /// Number of pages copied from older checkpoint files so that those files can be deleted.
    pub compacted: u64,
    /// Percentage of the modified pages that the page server did not have to request from a
    /// station. In invalidate mode, these are the pages that needed no recall. Otherwise, they are
    /// the pages of team checkpoints that it had snooped. `None` if there was nothing to measure.
    pub snooped_percent: Option<u8>,
    /// Size of the file written for this checkpoint, in bytes.
    pub bytes: u64,
    /// Number of checkpoint files that make up the checkpoint.
    pub files: u64,
}
