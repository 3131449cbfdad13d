//! What can be set of a page server.

use std::path::PathBuf;
use std::time::Duration;

use plurix_net::{Address, Credentials};
use plurix_wire::{
    CheckpointId, CheckpointStrategy, Coherence, Compression, Durability, Snooping,
    StationCheckpoints,
};

use super::ServerError;

/// Which checkpoint a heap goes back to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePoint {
    /// The newest.
    Latest,
    /// This one.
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

/// Directory, addresses and bounds of a page server.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ServerOptions {
    /// Where it keeps its log; made if it is not there.
    pub dir: PathBuf,
    /// Where it listens.
    pub listen: Vec<Address>,
    /// All page servers of the cluster, this one included, if there are several: each has the heap, and one of them
    /// leads.
    pub servers: Vec<Address>,
    /// Which of them it is, if that cannot be told from where it listens: what is said to that address is passed on to it.
    pub address: Option<Address>,
    /// The other page servers that this heap once had are gone for good: this one goes on without them.
    pub force_standalone: bool,
    /// What it shows to others, and wants to be shown. Without keys or a secret, nobody on another machine
    /// can reach it.
    pub credentials: Credentials,
    /// What an answer promises.
    pub durability: Durability,
    /// Where the bytes that commits change are. [`Coherence::Invalidate`] is for a single page server in memory mode that
    /// takes checkpoints, and not of the log.
    pub coherence: Coherence,
    /// When stations hand over what they keep of them.
    pub station_checkpoints: StationCheckpoints,
    /// How it hears what stations of a team send each other: what it has heard, no recovery line brings. It is for clusters
    /// without keys and without a secret, or with [`Credentials::insecure_plain`].
    pub snooping: Snooping,
    /// The interface where [`Snooping::Capture`] listens; all of the machine if `None`.
    pub snooped_interface: Option<String>,
    /// Memory for pages that were heard and are in no line, in bytes.
    pub snooped_bytes: usize,
    /// Size of the heap, in bytes; that on disk, or 1 TiB, if `None`.
    pub heap_bytes: Option<u64>,
    /// Bytes of before- and after-images kept to serve older snapshots.
    pub version_store_bytes: usize,
    /// Commits wait at most this long for a station that took the token, because others were faster
    /// than its transaction again and again.
    pub token_lease_max: Duration,
    /// Bytes a slow station may be behind before its changes are merged.
    pub backlog_bytes: usize,
    /// Most stations at a time.
    pub stations_max: u32,
    /// A station that sends nothing for this long is declared failed. Default: 2 s.
    pub failure_timeout: Duration,
    /// Followers elect a new leader after the leader has sent nothing for this long. A follower
    /// uses the leader's value if that is longer. Default: 600 ms.
    pub election_timeout: Duration,
    /// Changes that nobody waits for are held back this long, to be sent together.
    pub stream_delay: Duration,
    /// The loop asks its sockets this long before it sleeps.
    pub spin: Duration,
    /// Bytes of a log segment.
    pub segment_bytes: u64,
    /// The heap goes back to this checkpoint first: what was committed since is gone, and stations of before answer
    /// `RolledBack`.
    pub restore: Option<RestorePoint>,
    /// When and how checkpoints are taken; if `None`, the log alone keeps the heap.
    pub checkpoint: Option<CheckpointOptions>,
    /// Checkpoints that are kept; two at least.
    pub keep_checkpoints: usize,
    /// How pages are stored in checkpoints.
    pub compression: Compression,
    /// Memory for pages, in bytes, beyond those that changed since the last checkpoint.
    pub cache_bytes: u64,
    /// Pages are loaded from the newest checkpoint after the start, while stations work, and not only
    /// when they are asked for.
    pub preload: bool,
}

impl ServerOptions {
    /// The defaults for a page server that keeps its log in `dir` and listens on `listen`.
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
            station_checkpoints: StationCheckpoints::default(),
            snooping: Snooping::Off,
            snooped_interface: None,
            snooped_bytes: 256 << 20,
            heap_bytes: None,
            version_store_bytes: 64 << 20,
            token_lease_max: Duration::from_secs(1),
            backlog_bytes: 4 << 20,
            stations_max: 1024,
            failure_timeout: Duration::from_secs(2),
            election_timeout: Duration::from_millis(600),
            stream_delay: Duration::from_micros(300),
            spin: Duration::from_micros(50),
            segment_bytes: 64 << 20,
            restore: None,
            checkpoint: None,
            keep_checkpoints: 4,
            compression: Compression::None,
            cache_bytes: u64::MAX,
            preload: false,
        }
    }

    /// Whether what is asked for can be had together.
    pub(super) fn validate(&self) -> Result<(), ServerError> {
        let is_authenticated = self.credentials.keys.is_some() || self.credentials.secret.is_some();
        if self.snooping != Snooping::Off && is_authenticated && !self.credentials.insecure_plain {
            return Err(ServerError::InsecureSnooping);
        }
        let strategy = self.checkpoint.map(|checkpoint| checkpoint.strategy);
        let can_roll_back = self.servers.is_empty()
            && self.durability == Durability::Memory
            && strategy.is_some_and(CheckpointStrategy::collects_pages);
        match self.coherence {
            Coherence::Invalidate if !can_roll_back => Err(ServerError::InvalidateUnsupported),
            _ => Ok(()),
        }
    }
}

/// When checkpoints are taken, and how.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CheckpointOptions {
    /// How pages are collected.
    pub strategy: CheckpointStrategy,
    /// From one checkpoint to the next.
    pub interval: Duration,
    /// A checkpoint is also due when pages of so many bytes have changed.
    pub changed_bytes: u64,
}

impl CheckpointOptions {
    /// Checkpoints of this strategy, every second or when 1 GiB has changed.
    #[must_use]
    pub fn new(strategy: CheckpointStrategy) -> Self {
        Self {
            strategy,
            interval: Duration::from_secs(1),
            changed_bytes: 1 << 30,
        }
    }
}
