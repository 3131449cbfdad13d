//! The page server: a single-threaded event loop that orders commits, serves pages and writes the
//! write-ahead log (WAL).
//!
//! ```text
//!        +--> receive requests --> Leader --> append to the WAL ---------+
//!        |                                                               |
//!   wait (spin, then sleep)      durable mode: one fsync per batch  <----+
//!        |                                                               |
//!        +------- send replies and updates <-----------------------------+
//! ```
//!
//! The leader and the WAL form the [`Core`], which the simulator also drives. The rest of this
//! crate adds sockets, the clock and waiting.
//!
//! Each loop iteration handles all requests that have arrived. In durable mode, its single fsync
//! acts as a group commit: further requests accumulate in the sockets while it runs. The commit
//! path has no second thread, because waking one would cost more than most of the work that it
//! could take over.
//!
//! In memory mode, a station can still request that a commit become durable. The store then syncs
//! in the background and wakes the loop when it has finished.
//!
//! The pages of team checkpoints bypass this loop and the WAL; see [`shards`]. A [`StoreServer`]
//! stores only those.
//!
//! In a replicated cluster, one page server leads and the followers replicate its WAL. See [`core`]
//! for the state machine, and `replica` for the communication between page servers.

pub mod checkpoints;
pub mod core;
mod event_loop;
mod events;
mod final_backup;
mod monitor;
mod options;
mod peers;
pub mod recovery;
mod replica;
pub mod shards;
mod snooper;
mod standalone;
mod store_only;
mod temp_dir;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use plurix_memory::HeapMemory;
use plurix_protocol::leader::{self, CheckpointSettings, Settings};
use plurix_protocol::{Span, Time};
use plurix_store::{
    AppendError, RealDisk, Recovered, RecoveryBase, Store, StoreError, UnreadablePage, boot_id,
};
pub use plurix_store::{Checkpoint, Skipped};
pub use plurix_wire::CheckpointId;
use plurix_wire::{ClusterId, CommitNumber, Generation, Term};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fd::OwnedFd;

use self::core::Core;
use events::EventReporter;
pub use events::ServerEvent;
pub use monitor::Monitor;
pub use options::{CheckpointOptions, RestorePoint, ServerOptions};
use peers::Peers;
use plurix_net::{Address, ConnectError, ListenError, Listener, Spinner};
use replica::Replicated;
use shards::{RemoteShards, ShardService};
pub use store_only::StoreServer;
pub use temp_dir::TemporaryDir;

/// Default heap size. It reserves address space, not memory.
const DEFAULT_HEAP_BYTES: u64 = 1 << 40;
/// Bytes of address space required per byte of heap. A station maps the heap once, twice more if it
/// belongs to a team, and needs some space for everything else.
const ADDRESS_SPACE_FACTOR: u64 = 4;
/// Maximum number of pages collected for a checkpoint, or preloaded, in one loop iteration. This is
/// about 20 µs of work, which does not noticeably delay requests.
const PAGES_PER_ITERATION: usize = 128;
/// Maximum number of concurrent stations.
const STATIONS_MAX: u32 = 1024;

/// An error that prevents a page server from starting or continuing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The heap could not be opened, rolled back or recovered.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The WAL could not be written.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A page in a checkpoint file is corrupt or unreadable.
    #[error("{0}; restart the page server to recover from an older checkpoint and the WAL")]
    Unreadable(#[from] UnreadablePage),
    /// The leader state in the checkpoint to recover from is invalid.
    #[error(transparent)]
    Base(#[from] leader::ReplayError),
    /// The checkpoint for the final backup could not be written.
    #[error(
        "the final checkpoint could not be written, so the backup lacks the latest commits; check \
         the disk, and start the page server again to back them up"
    )]
    FinalCheckpointFailed,
    /// The checkpoint for the final backup timed out while waiting for other page servers.
    #[error(
        "the final checkpoint timed out waiting for a quorum, so the backup may lack the latest \
         commits; start the page servers again, and stop them with 'plurix cluster shutdown'"
    )]
    FinalCheckpointStalled,
    /// A listen address could not be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The options are invalid, or do not match the directory or the other page servers.
    #[error("{0}")]
    Refused(String),
    /// This server could not be identified in the list of page server addresses.
    #[error(
        "cannot identify this server in the list of page servers; make it listen on the address \
         under which it is listed"
    )]
    OwnAddressUnknown,
    /// Another page server is incompatible with this one, for example in credentials or version.
    #[error("incompatible page server: {0}")]
    IncompatiblePeer(ConnectError),
    /// A heap that belongs to a replicated cluster was opened by a standalone page server.
    #[error(
        "this heap belongs to a replicated cluster whose other page servers may still be running; \
         list all of them, or run standalone if they are permanently gone"
    )]
    ReplicatedHeap,
    /// This leader's disk is full, and a quorum of up-to-date followers can take over.
    #[error(
        "no disk space left for the WAL, so another page server takes over; free some disk space"
    )]
    SteppedDown,
    /// The server was stopped before it had joined the replicated cluster.
    #[error("stopped while waiting for the other page servers")]
    Stopped,
    /// Another operating system call failed.
    #[error("{context}: {source}")]
    System {
        /// The operation that failed.
        context: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl ServerError {
    /// Reports that `dir` holds the identity of the page server at another address.
    fn other_member(dir: &Path, address: &str) -> Self {
        Self::Refused(format!(
            "{} is the directory of the page server at {address}, or a copy of it; start this \
             server with its own directory, or with an empty one to receive a snapshot",
            dir.display()
        ))
    }

    fn wrong_cluster(dir: &Path, stored: ClusterId, joined: ClusterId) -> Self {
        Self::Refused(format!(
            "{} holds data of cluster {stored}, but the other page servers belong to cluster \
             {joined}; join the right cluster, or choose an empty directory",
            dir.display()
        ))
    }
}

fn system_error(context: &str) -> impl Fn(io::Error) -> ServerError {
    move |source| ServerError::System {
        context: context.to_owned(),
        source,
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a thread called `name`.
fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name(name.to_owned()).spawn(run)
}

/// The state that a page server recovered at startup.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct StartupInfo {
    /// Id of the cluster.
    pub cluster: ClusterId,
    /// The current term.
    pub term: Term,
    /// The generation of the heap.
    pub generation: Generation,
    /// Number of the latest commit.
    pub commit: CommitNumber,
    /// Size of the heap, in bytes.
    pub heap_bytes: u64,
    /// Whether the heap is smaller than the default because the address space is limited.
    pub heap_size_reduced: bool,
    /// The checkpoint from which the server recovered, if any.
    pub checkpoint: Option<Checkpoint>,
    /// Newer checkpoints that were unusable, each with the reason.
    pub skipped_checkpoints: Vec<Skipped>,
    /// Number of WAL records replayed.
    pub replayed_records: u64,
    /// Time taken to replay the WAL.
    pub replay_time: Duration,
    /// Description of the incomplete WAL tail that was truncated after a power failure, if any.
    pub torn_tail: Option<String>,
    /// Whether acknowledged commits may have been lost. If so, all stations start over in a new
    /// generation.
    pub rolled_back: bool,
    /// Whether the heap was rolled back as requested by [`ServerOptions::restore`].
    pub restored: bool,
    /// Description of the corruption, if the local heap was replaced by a snapshot from another
    /// page server.
    pub repaired: Option<String>,
}

/// A page server that is ready to [`run`](Self::run).
pub struct PageServer {
    /// Declared before `core`, so that it stops before the directory is unlocked.
    shards: ShardService,
    core: Core<RealDisk>,
    peers: Peers,
    startup_info: StartupInfo,
    spinner: Spinner,
    /// Whether the latest wait for events was long.
    is_idle: bool,
    /// When the event loop must poll all sockets again.
    epoll_at: Time,
    memory_release: plurix_sys::PeriodicRelease,
    log_dir: PathBuf,
    events: EventReporter,
    monitor: Monitor,
    stop: Arc<StopHandle>,
    origin: Instant,
    /// Present if this server is part of a replicated cluster.
    replicated: Option<Replicated>,
    /// The options with which the heap is reopened after a rollback or a leader change.
    options: ServerOptions,
    /// Signaled when a background sync has finished.
    synced: Arc<OwnedFd>,
    final_backup: Option<final_backup::FinalBackup>,
}

/// Shuts down a running page server gracefully from another thread.
#[derive(Debug)]
pub struct StopHandle {
    /// An eventfd that the event loop polls with its sockets. The kernel synchronizes access to it.
    wake: OwnedFd,
}

impl StopHandle {
    /// Requests a shutdown. The server marks its WAL as clean, notifies its stations, and returns
    /// from `run`.
    pub fn stop(&self) {
        wake(&self.wake);
    }
}

fn wake(eventfd: &OwnedFd) {
    // The counter cannot overflow in practice, and the waiting thread would wake up even if it did.
    let _ = rustix::io::write(eventfd, &1u64.to_ne_bytes());
}

/// The eventfds through which other threads wake the event loop.
struct Wakers {
    stop: OwnedFd,
    /// Signaled when a background sync has finished.
    synced: Arc<OwnedFd>,
    /// Signaled when a [`Monitor`] requests the status.
    status_requested: Arc<OwnedFd>,
    /// Signaled when an attempt to connect to another page server has finished.
    dialed: Arc<OwnedFd>,
}

impl Wakers {
    fn new() -> Result<Self, ServerError> {
        let create = || {
            let created = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK);
            created.map_err(|errno| system_error("cannot create an eventfd")(errno.into()))
        };
        Ok(Self {
            stop: create()?,
            synced: Arc::new(create()?),
            status_requested: Arc::new(create()?),
            dialed: Arc::new(create()?),
        })
    }
}

impl PageServer {
    /// Opens the heap directory, replays the WAL, starts a new term and binds the listen addresses.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if any of these steps fails. The data on disk is unchanged.
    pub fn open(options: ServerOptions) -> Result<Self, ServerError> {
        Self::open_with(options, || {})
    }

    /// Like [`open`](Self::open), but calls `on_ready` when recovery has finished.
    ///
    /// Recovery can take a long time. Until `on_ready` is called, the process can be killed at any
    /// point without losing data.
    pub fn open_with(
        mut options: ServerOptions,
        on_ready: impl FnOnce(),
    ) -> Result<Self, ServerError> {
        options.validate()?;
        for address in &options.listen {
            Listener::check_credentials(address, &options.credentials)?;
        }
        let wakers = Wakers::new()?;
        if !options.servers.is_empty() {
            return Self::open_replicated(options, wakers, on_ready);
        }
        let (mut core, mut info) = standalone::recover(&options, &wakers.synced)?;
        // Clear the restore point, so that reopening the heap does not repeat the rollback.
        info.restored = options.restore.take().is_some();
        on_ready();
        info.term = core.start_term(Time(0))?;
        (info.generation, info.commit) = (core.leader().generation(), core.leader().last_commit());
        if options.preload {
            core.start_preloading();
        }
        let peers = Peers::listen(&options, info.cluster, &wakers)?;
        let (address, origin) = (String::new(), Instant::now());
        let mut server = Self::new((core, info), peers, address, options, wakers, origin)?;
        server.process_outputs(Time(0))?;
        Ok(server)
    }

    /// Assembles a standalone server whose clock starts at `origin`, and starts its shard store,
    /// which other processes reach at `address`.
    fn new(
        (core, startup_info): OpenedHeap,
        peers: Peers,
        address: String,
        options: ServerOptions,
        wakers: Wakers,
        origin: Instant,
    ) -> Result<Self, ServerError> {
        let remote = RemoteShards::for_peers(&options, startup_info.cluster, &peers);
        Ok(Self {
            shards: ShardService::start(&options, &remote, address, peers.snoop_cache())?,
            core,
            peers,
            startup_info,
            spinner: Spinner::new(options.spin, origin).for_server(),
            is_idle: false,
            epoll_at: Time(0),
            memory_release: plurix_sys::PeriodicRelease::default(),
            log_dir: options.dir.join("log"),
            events: EventReporter::default(),
            monitor: Monitor::new(wakers.status_requested),
            stop: Arc::new(StopHandle { wake: wakers.stop }),
            origin,
            replicated: None,
            options,
            synced: wakers.synced,
            final_backup: None,
        })
    }

    /// Returns whether this page server is standalone or the leader of a replicated cluster.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.core.is_leader()
    }

    /// Returns the address in `servers` that belongs to this host.
    ///
    /// # Errors
    /// Returns [`ServerError::OwnAddressUnknown`] unless exactly one address does.
    pub fn own_address(servers: &[Address]) -> Result<Address, ServerError> {
        replica::address_of_this_host(servers)
    }

    /// Returns the state that was recovered at startup.
    #[must_use]
    pub fn startup_info(&self) -> &StartupInfo {
        &self.startup_info
    }

    /// Returns the bound listen addresses, including ports that the operating system assigned.
    #[must_use]
    pub fn addresses(&self) -> Vec<Address> {
        self.peers.addresses()
    }

    /// Sets the callback for events of interest to an operator. It is called on the thread that
    /// calls [`run`](Self::run).
    pub fn on_event(&mut self, callback: impl FnMut(ServerEvent) + Send + 'static) {
        self.events.callback = Some(Box::new(callback));
    }

    /// Returns a handle through which other threads can query the server's status.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// Returns a handle through which other threads can stop the server.
    #[must_use]
    pub fn stop_handle(&self) -> Arc<StopHandle> {
        Arc::clone(&self.stop)
    }
}

fn leader_settings(options: &ServerOptions, heap_bytes: u64) -> Settings {
    let mut settings = Settings::new(heap_bytes, options.durability);
    settings.version_store_bytes_max = options.version_store_bytes;
    settings.coherence = options.coherence;
    settings.station_checkpoints = options.station_checkpoints.unwrap_or_default();
    settings.snooping = options.snooping;
    settings.replicas = options.replicas.max(1);
    settings.token_lease_max = span(options.token_lease_max);
    settings.backlog_bytes_max = options.backlog_bytes;
    settings.stations_max = STATIONS_MAX;
    settings.failure_timeout = span(options.failure_timeout);
    if !options.servers.is_empty() {
        settings.election_timeout = span(options.election_timeout);
    }
    settings.resume_timeout = span(options.failure_timeout);
    settings.checkpoint = options.checkpoint.map(|checkpoint| CheckpointSettings {
        strategy: checkpoint.strategy,
        interval: span(checkpoint.interval),
        changed_bytes: checkpoint.changed_bytes,
    });
    let pages = options.cache_bytes / plurix_wire::PAGE_BYTES as u64;
    settings.resident_pages_max = usize::try_from(pages).unwrap_or(usize::MAX);
    settings
}

fn span(duration: Duration) -> Span {
    Span(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX))
}

/// A recovered core, with the results and timings of its recovery.
type OpenedHeap = (Core<RealDisk>, StartupInfo);

impl StartupInfo {
    /// Describes a recovery that began at `started` and has just finished. No term has started yet.
    fn new(
        core: &Core<RealDisk>,
        base: RecoveryBase,
        recovered: Recovered,
        (heap_bytes, heap_size_reduced): (u64, bool),
        started: Instant,
        load_time: Duration,
    ) -> Self {
        // A new generation implies possibly lost commits only if the store has had a leader. A
        // freshly imported heap starts a new generation too, but has lost nothing.
        let may_have_lost = recovered.new_generation.is_some() && core.store().had_leader();
        Self {
            cluster: core.store().cluster(),
            term: Term(0),
            generation: recovered.last.generation,
            commit: recovered.last.number,
            heap_bytes,
            heap_size_reduced,
            checkpoint: base.checkpoint,
            skipped_checkpoints: base.skipped,
            replayed_records: recovered.records,
            replay_time: started.elapsed().saturating_sub(load_time),
            torn_tail: recovered.torn.map(|torn| {
                let (file, at, reason) = (torn.file.display(), torn.offset, torn.reason);
                format!("the log was truncated in {file} at byte {at}: {reason}")
            }),
            rolled_back: may_have_lost && core.replica().is_none(),
            restored: false,
            repaired: None,
        }
    }
}

/// Opens or creates the store. Returns it with the heap size, and whether that size had to be
/// reduced below the default.
///
/// If `options` has no heap size, the size on disk or the default is used. A new heap gets the id
/// `cluster`, or a random one. `synced` is signaled whenever a background sync finishes.
fn open_store(
    options: &ServerOptions,
    synced: &Arc<OwnedFd>,
    cluster: Option<ClusterId>,
) -> Result<(Store<RealDisk>, u64, bool), ServerError> {
    let cluster = cluster.map_or_else(checkpoints::random_cluster_id, Ok);
    let cluster = cluster.map_err(system_error("cannot generate a cluster id"))?;
    let boot = boot_id().map_err(system_error("cannot read the boot id"))?;
    let open = |heap_bytes| {
        let store_options = plurix_store::Options::new(heap_bytes, cluster, boot);
        let mut store_options = store_options.with_segment_size(options.segment_bytes);
        store_options.keep_checkpoints = options.keep_checkpoints;
        store_options.compression = options.compression;
        store_options.durability = options.durability;
        store_options.is_replicated = !options.servers.is_empty();
        let synced = Arc::clone(synced);
        let disk = RealDisk::new(&options.dir).temporary(options.is_temporary);
        Store::create_or_open(disk.on_done(move || wake(&synced)), store_options)
    };
    if let Some(bytes) = options.heap_bytes {
        return Ok((open(bytes)?, bytes, false));
    }
    // Stations must map the heap, so limit it to the address space that this process can reserve.
    let addresses = HeapMemory::reserve(ADDRESS_SPACE_FACTOR * DEFAULT_HEAP_BYTES);
    let bytes = addresses.map_or(DEFAULT_HEAP_BYTES, |it| it.len() / ADDRESS_SPACE_FACTOR);
    let bytes = bytes.next_multiple_of(plurix_wire::PAGE_BYTES as u64);
    match open(bytes) {
        Err(StoreError::HeapSizeMismatch { existing, .. }) => {
            Ok((open(existing)?, existing, false))
        }
        opened => Ok((opened?, bytes, bytes < DEFAULT_HEAP_BYTES)),
    }
}
