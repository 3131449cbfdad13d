//! Configuration of a page server.

use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use plurix_net::{Address, Credentials};
use plurix_wire::{
    CheckpointId, CheckpointStrategy, Coherence, Compression, Durability, PAGE_BYTES, Snooping,
    StationCheckpoints,
};

use super::ServerError;

/// The checkpoint to which a heap is rolled back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The latest checkpoint.
    Latest,
    /// The checkpoint with this id.
    Checkpoint(CheckpointId),
}

impl RestorePoint {
    pub(super) fn id(self) -> Option<CheckpointId> {
        match self {
            Self::Latest => None,
            Self::Checkpoint(id) => Some(id),
        }
    }
}

/// Configuration of a page server: its directory, addresses and limits.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ServerOptions {
    /// Directory for the WAL, the checkpoints and the shards. It is created if it does not exist.
    pub dir: PathBuf,
    /// Addresses to listen on.
    pub listen: Vec<Address>,
    /// Addresses of all page servers of a replicated cluster, including this one. Empty for a
    /// standalone server.
    pub servers: Vec<Address>,
    /// This server's entry in `servers`, if it cannot be derived from `listen`, for example because
    /// connections to it are forwarded.
    pub address: Option<Address>,
    /// Opens a formerly replicated heap as a standalone one. The other page servers must be
    /// permanently gone.
    pub force_standalone: bool,
    /// Credentials that this server presents and requires. Without keys or a secret, it is not
    /// reachable from other hosts.
    pub credentials: Credentials,
    /// The durability that an acknowledged commit is guaranteed to have.
    pub durability: Durability,
    /// Whether commits send their data to the page server or leave it on the station.
    ///
    /// [`Coherence::Invalidate`] requires a standalone page server in memory mode, and a checkpoint
    /// strategy that collects pages.
    pub coherence: Coherence,
    /// When stations write back their dirty pages under `Coherence::Invalidate`. Default:
    /// `StationCheckpoints::Induced`.
    pub station_checkpoints: Option<StationCheckpoints>,
    /// How the server snoops on pages that the stations of a team exchange. Snooped pages need not
    /// be uploaded for a team checkpoint.
    ///
    /// Requires a cluster without keys and without a secret, or [`Credentials::insecure_plain`].
    pub snooping: Snooping,
    /// The network interface for [`Snooping::Capture`], or `None` for all interfaces.
    pub snooped_interface: Option<String>,
    /// Maximum memory for the shard store's cache of snooped pages, in bytes.
    /// Default: 256 MiB.
    pub snooped_bytes: usize,
    /// Number of page servers that store each shard of a team checkpoint, on different hosts if
    /// possible. Fewer are used while fewer are running. The leader's value applies. Default: 2.
    pub replicas: u8,
    /// Size of the heap, in bytes. If `None`, an existing heap keeps its size and a new one gets 1
    /// TiB.
    pub heap_bytes: Option<u64>,
    /// Maximum size of the before- and after-images that are retained to serve older snapshots, in
    /// bytes. Default: 64 MiB.
    pub version_store_bytes: usize,
    /// Maximum time for which a station may hold the commit token, which defers the commits of all
    /// other stations. A station requests it when its transaction keeps aborting. Default: 1 s.
    pub token_lease_max: Duration,
    /// Maximum size of the updates queued for a slow station before they are coalesced, in bytes.
    /// Default: 4 MiB.
    pub backlog_bytes: usize,
    /// A station that sends nothing for this long is declared failed. Default: 2 s.
    pub failure_timeout: Duration,
    /// Followers elect a new leader after the leader has sent nothing for this long. A follower
    /// uses the leader's value if that is longer. Default: 600 ms.
    pub election_timeout: Duration,
    /// How long the event loop busy-polls its connections before it sleeps. Default: 50 µs.
    pub spin: Duration,
    /// Size of a WAL segment, in bytes. Default: 64 MiB.
    pub segment_bytes: u64,
    /// Whether the directory is discarded if the host fails, so that its files need no syncs. A
    /// sync can stall other writers of the same disk. Default: `false`.
    pub is_temporary: bool,
    /// Checkpoint to roll back to at startup. All later commits are discarded, and stations of the
    /// previous generation fail with `RolledBack`.
    pub restore: Option<RestorePoint>,
    /// When and how checkpoints are taken. If `None`, the heap is persisted only in the WAL.
    pub checkpoint: Option<CheckpointOptions>,
    /// Number of checkpoints to retain, at least two. Default: 4.
    pub keep_checkpoints: usize,
    /// Compression of the pages in checkpoint files and shards.
    pub compression: Compression,
    /// Maximum memory for cached pages, in bytes. Pages modified since the last checkpoint do not
    /// count. Default: unlimited.
    pub cache_bytes: u64,
    /// Whether to load the pages of the latest checkpoint in the background after startup, instead
    /// of only on demand.
    pub preload: bool,
}

impl ServerOptions {
    /// Returns the default options for a page server that stores its heap in `dir` and listens on
    /// `listen`.
    #[must_use]
    pub fn new(dir: impl Into<PathBuf>, listen: Address) -> Self {
        Self {
            dir: dir.into(),
            listen: vec![listen],
            servers: Vec::new(),
            address: None,
            force_standalone: false,
            credentials: Credentials::default(),
            durability: Durability::default(),
            coherence: Coherence::default(),
            station_checkpoints: None,
            snooping: Snooping::Off,
            snooped_interface: None,
            snooped_bytes: 256 << 20,
            replicas: 2,
            heap_bytes: None,
            version_store_bytes: 64 << 20,
            token_lease_max: Duration::from_secs(1),
            backlog_bytes: 4 << 20,
            failure_timeout: Duration::from_secs(2),
            election_timeout: Duration::from_millis(600),
            spin: Duration::from_micros(50),
            segment_bytes: 64 << 20,
            is_temporary: false,
            restore: None,
            checkpoint: None,
            keep_checkpoints: 4,
            compression: Compression::None,
            cache_bytes: u64::MAX,
            preload: false,
        }
    }

    /// Returns the range of valid heap sizes in bytes. A size must also be a multiple of 4096.
    #[must_use]
    pub fn heap_bytes_range() -> RangeInclusive<u64> {
        1 << 20..=plurix_wire::HEAP_BYTES_MAX
    }

    /// Returns the range of valid WAL segment sizes in bytes. A size must also be a multiple of
    /// 4096.
    #[must_use]
    pub fn segment_bytes_range() -> RangeInclusive<u64> {
        plurix_store::Options::segment_bytes_range()
    }

    /// Rejects invalid options and unsupported combinations. Opening a page server does this too.
    ///
    /// # Errors
    /// [`ServerError::Refused`], with the command-line spelling of the options.
    pub fn validate(&self) -> Result<(), ServerError> {
        if let Some(bytes) = self.heap_bytes
            && (!bytes.is_multiple_of(PAGE_BYTES as u64)
                || !Self::heap_bytes_range().contains(&bytes))
        {
            return Err(ServerError::Refused(format!(
                "invalid heap size of {bytes} bytes: expected a multiple of 4096 from 1 MiB to \
                 16 TiB"
            )));
        }
        let is_authenticated = self.credentials.keys.is_some() || self.credentials.secret.is_some();
        let is_protected = is_authenticated && !self.credentials.insecure_plain;
        let invalidates = self.coherence == Coherence::Invalidate;
        let strategy = self.checkpoint.map(|checkpoint| checkpoint.strategy);
        let message = if self.snooping != Snooping::Off && is_protected {
            "--snoop sends pages unencrypted, but the cluster has --keys or a secret; remove those, \
             or add --insecure-plain"
        } else if self.station_checkpoints.is_some() && !invalidates {
            "--station-checkpoints requires --coherence invalidate, because stations otherwise \
             hold no dirty pages"
        } else if invalidates && !self.servers.is_empty() {
            "--coherence invalidate requires one page server (--page-servers, --peers), because \
             followers would receive only checkpoints"
        } else if invalidates && self.durability != Durability::Memory {
            "--coherence invalidate requires --durability memory, because a commit is durable only \
             once it is in a checkpoint"
        } else if invalidates && !strategy.is_some_and(CheckpointStrategy::collects_pages) {
            "--coherence invalidate requires --checkpoint nonblocking or blocking, because the \
             write-ahead log holds no page data"
        } else if self.servers.len() > 1 && strategy.is_none() {
            "--checkpoint none requires one page server (--page-servers, --peers), because a \
             rejoining page server needs a checkpoint from its peers"
        } else if self.servers.len() > 1 && strategy == Some(CheckpointStrategy::Blocking) {
            "--checkpoint blocking requires one page server (--page-servers, --peers), because \
             commits cannot wait for the disks of all replicas"
        } else if !self.servers.is_empty() && self.restore.is_some() {
            "--restore requires one page server (--page-servers, --peers); restore on one of them \
             first, with --force-new-cluster instead of --peers"
        } else {
            return Ok(());
        };
        Err(ServerError::Refused(message.into()))
    }
}

/// When and how checkpoints are taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointOptions {
    /// How pages are collected.
    pub strategy: CheckpointStrategy,
    /// Time between two checkpoints.
    pub interval: Duration,
    /// Total size of modified pages, in bytes, that triggers a checkpoint before the interval has
    /// elapsed.
    pub changed_bytes: u64,
}

impl CheckpointOptions {
    /// Returns options for a checkpoint every second, or whenever 1 GiB of pages has been modified.
    #[must_use]
    pub fn new(strategy: CheckpointStrategy) -> Self {
        Self {
            strategy,
            interval: Duration::from_secs(1),
            changed_bytes: 1 << 30,
        }
    }
}
