//! The page server: one thread that orders commits, serves pages and keeps the log.
//!
//! ```text
//!        +--> read what has arrived --> Leader --> append to the log ---+
//!        |                                                              |
//!   wait (spin, then sleep)      durable: one fsync for all of it  <----+
//!        |                                                              |
//!        +------- send to whom it concerns <----------------------------+
//! ```
//!
//! What the picture calls leader and log is the [`Core`], which the simulator drives, too; here are the
//! sockets, the clock and the waiting.
//!
//! One turn of the loop handles everything that has arrived. With durable commits the fsync in the
//! middle is the group commit: while it runs, further requests gather in the sockets. There is no
//! second thread, because waking one would cost more than most of what it could do.
//!
//! Without durable commits somebody may still want to know one durable. Then the store syncs in the
//! background, and wakes the loop when it has.
//!
//! Of several page servers one leads, and the others have the same log: see [`replicated`](core) for what that means
//! to the core, and `among`, `replica_links` and `snapshot_transfer` for their connections.

pub mod checkpoints;
pub mod core;
mod event_loop;
mod events;
mod monitor;
mod options;
mod peers;
mod read_only;
pub mod recovery;
mod replica_links;
mod replica_loop;
mod replica_startup;
mod snapshot_transfer;
mod snooper;
mod standalone;
mod temp_dir;
mod transfer_link;
mod witness;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_memory::HeapMemory;
use plurix_protocol::Time;
use plurix_protocol::leader::{CheckpointSettings, ReplayError as HistoryError, Settings};
use plurix_store::{
    AppendError, OpenError, RealDisk, Recovered, RecoveryBase, ReplayError, RestoreError, Store,
    UnreadablePage, boot_id,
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
use replica_loop::Replicated;
use standalone::Standalone;
pub use temp_dir::TemporaryDir;
pub use witness::Witness;

/// The heap's size unless another is asked for: address space, not memory.
const DEFAULT_HEAP_BYTES: u64 = 1 << 40;
/// A station maps its heap, and twice more for a team. So much address space must there be for each byte of
/// the heap, that other things have room beside it.
const ADDRESS_SPACE_FACTOR: u64 = 4;
/// Pages collected or loaded in one turn of the loop: some 20 µs of work, so that nobody waits for them.
const PAGES_PER_ITERATION: usize = 128;

/// Why a page server cannot start or go on.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServerError {
    /// The directory cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The heap cannot go back to a checkpoint; it is as it was.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The log cannot be read.
    #[error(transparent)]
    Replay(#[from] ReplayError),
    /// The log cannot be written.
    #[error(transparent)]
    Append(#[from] AppendError),
    /// A page of a checkpoint is not what was written.
    #[error("{0}; started again, the page server goes on from an older checkpoint and the log")]
    Unreadable(#[from] UnreadablePage),
    /// The checkpoint to start from cannot be used.
    #[error(transparent)]
    Base(#[from] HistoryError),
    /// It cannot listen.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The heap's size is no whole number of pages, or beyond the limit.
    #[error("a heap of {0} bytes cannot be; give a multiple of 4096 from 1 MiB to 16 TiB")]
    InvalidHeapSize(u64),
    /// Commits whose bytes stay with stations cannot be had with these options.
    #[error(
        "commits whose bytes stay with their stations need a single page server in memory mode, and checkpoints of pages"
    )]
    InvalidateUnsupported,
    /// What passes between stations cannot be heard.
    #[error("{context}: {source}")]
    Snooping {
        /// What was tried.
        context: String,
        /// What the system says.
        source: io::Error,
    },
    /// Pages would cross the network unenciphered, in a cluster that has keys or a secret.
    #[error(
        "stations that are snooped on send pages as they are, so that whoever is between them can read these; leave out the \
         keys and the secret, or allow plain connections"
    )]
    InsecureSnooping,
    /// Of several page servers, none has an address of this one.
    #[error(
        "none of the page servers named is this one; let it listen on its own address, as the others know it"
    )]
    OwnAddressUnknown,
    /// Another page server cannot belong to the same cluster.
    #[error("the page servers do not fit each other: {0}")]
    IncompatiblePeer(ConnectError),
    /// It would lead a heap beside the other page servers that have it.
    #[error(
        "this is the heap of one of several page servers, and the others may be in use; name them all, or say that \
         this one is alone because they are gone for good"
    )]
    ReplicatedHeap,
    /// It would found a second cluster.
    #[error(
        "the page server at {0} has a heap already, to which this one never belonged; start here with an empty \
         directory to get a copy of it"
    )]
    ConflictingHeap(String),
    /// Others can lead, and it cannot.
    #[error(
        "the disk has no room for the log, so another page server takes over; free some disk space"
    )]
    SteppedDown,
    /// It was asked to end before it had found its place among the others.
    #[error("ended before the other page servers were there")]
    Stopped,
    /// The system refuses something else.
    #[error("{context}: {source}")]
    System {
        /// What was tried.
        context: &'static str,
        /// What the system says.
        source: io::Error,
    },
}

fn system_error(context: &'static str) -> impl FnOnce(io::Error) -> ServerError {
    move |source| ServerError::System { context, source }
}

/// What a page server found when it started.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct StartupInfo {
    /// The cluster.
    pub cluster: ClusterId,
    /// The leadership that begins.
    pub term: Term,
    /// The generation of the heap.
    pub generation: Generation,
    /// The newest commit.
    pub commit: CommitNumber,
    /// Size of the heap, in bytes.
    pub heap_bytes: u64,
    /// The system forbids to reserve the size that is usual.
    pub heap_size_reduced: bool,
    /// The checkpoint it started from.
    pub checkpoint: Option<Checkpoint>,
    /// Newer checkpoints that could not be used, and why.
    pub skipped_checkpoints: Vec<Skipped>,
    /// How long it took to read where the checkpoint's pages are.
    pub load_time: Duration,
    /// Records replayed.
    pub replayed_records: u64,
    /// How long reading the log took.
    pub replay_time: Duration,
    /// What a power cut left unfinished and was cut off.
    pub torn_tail: Option<String>,
    /// Answered commits are or may be missing: everybody starts afresh in a new generation.
    pub rolled_back: bool,
    /// The heap went back to a checkpoint, as it was told to.
    pub restored: bool,
    /// What was wrong with the heap here, which is now a copy of another page server's.
    pub repaired: Option<String>,
}

/// A page server that is ready to [`run`](Self::run).
pub struct PageServer {
    core: Core<RealDisk>,
    peers: Peers,
    startup_info: StartupInfo,
    spinner: Spinner,
    log_dir: PathBuf,
    events: EventReporter,
    monitor: Monitor,
    stop: Arc<StopHandle>,
    origin: Instant,
    /// If it is one of several.
    replicated: Option<Replicated>,
    /// If it is not.
    standalone: Option<Standalone>,
}

/// Ends a running page server in order, from another thread.
#[derive(Debug)]
pub struct StopHandle {
    /// The server's loop watches it as it does its sockets. The kernel orders what both do.
    wake: OwnedFd,
}

impl StopHandle {
    /// Asks the server to end: it marks its log clean, says so to its stations, and returns.
    pub fn stop(&self) {
        wake(&self.wake);
    }
}

fn wake(eventfd: &OwnedFd) {
    // Its counter cannot overflow here; who waits for it wakes either way.
    let _ = rustix::io::write(eventfd, &1u64.to_ne_bytes());
}

/// What wakes the server's loop from other threads.
struct Wakers {
    stop: OwnedFd,
    /// A sync in the background has ended.
    synced: Arc<OwnedFd>,
    /// Somebody asks how the server stands.
    status_requested: Arc<OwnedFd>,
    /// An attempt to reach another page server has ended.
    dialed: Arc<OwnedFd>,
}

impl Wakers {
    fn new() -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self {
            stop: eventfd(0, flags)?,
            synced: Arc::new(eventfd(0, flags)?),
            status_requested: Arc::new(eventfd(0, flags)?),
            dialed: Arc::new(eventfd(0, flags)?),
        })
    }
}

impl PageServer {
    /// Opens the directory, replays the log, begins a term and listens.
    ///
    /// # Errors
    /// [`ServerError`]; what was on disk is as it was.
    pub fn open(options: ServerOptions) -> Result<Self, ServerError> {
        Self::open_with(options, || {})
    }

    /// As [`open`](Self::open), which takes long if there is much to read. It calls `on_ready` when it has:
    /// until then the process may end at any moment, and nothing is missing.
    pub fn open_with(options: ServerOptions, on_ready: impl FnOnce()) -> Result<Self, ServerError> {
        options.validate()?;
        let credentials = options.credentials.clone();
        for address in &options.listen {
            Listener::check_credentials(address, &credentials)?;
        }
        let wakers = Wakers::new().map_err(system_error("cannot make an eventfd"))?;
        if !options.servers.is_empty() {
            return Self::open_replicated(options, wakers, on_ready);
        }
        let is_restored = options.restore.is_some();
        let mut standalone = Standalone::new(options.clone(), Arc::clone(&wakers.synced));
        let OpenedHeap {
            mut core,
            recovered,
            base,
            heap_bytes,
            heap_size_reduced,
            load_time,
            replay_time,
        } = standalone.recover()?;
        standalone.clear_restore_point();
        // An imported heap has a generation of its own, though none of its commits is missing.
        let rolled_back = recovered.new_generation.is_some() && core.store().had_leader();
        on_ready();
        let term = core.start_term(Time(0))?;
        if options.preload {
            core.start_preloading();
        }
        let startup_info = StartupInfo {
            cluster: core.store().cluster(),
            term,
            generation: core.leader().generation(),
            commit: core.leader().last_commit(),
            heap_bytes,
            heap_size_reduced,
            checkpoint: base.checkpoint,
            skipped_checkpoints: base.skipped,
            load_time,
            replayed_records: recovered.records,
            replay_time: replay_time.saturating_sub(load_time),
            torn_tail: recovered.torn.map(|torn| torn.to_string()),
            rolled_back,
            restored: is_restored,
            repaired: None,
        };
        let peers = Peers::listen(&options, core.store().cluster(), &wakers)?;
        let stop = Arc::new(StopHandle { wake: wakers.stop });
        let log_dir = options.dir.join("log");
        let origin = Instant::now();
        let mut server = Self {
            core,
            peers,
            startup_info,
            spinner: Spinner::new(options.spin, origin).for_server(),
            log_dir,
            events: EventReporter::default(),
            monitor: Monitor::new(wakers.status_requested),
            stop,
            origin,
            replicated: None,
            standalone: Some(standalone),
        };
        server.process_outputs(Time(0))?;
        Ok(server)
    }

    /// Whether this page server writes the log: it is the only one, or leads the others.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.core.is_leader()
    }

    /// Which of the addresses of several page servers is this machine's.
    ///
    /// # Errors
    /// [`ServerError::OwnAddressUnknown`] if none is, or more than one.
    pub fn own_address(servers: &[Address]) -> Result<Address, ServerError> {
        replica_startup::address_of_this_host(servers)
    }

    /// What was found at the start.
    #[must_use]
    pub fn startup_info(&self) -> &StartupInfo {
        &self.startup_info
    }

    /// Where it listens; a port that was left to the system is known now.
    #[must_use]
    pub fn addresses(&self) -> Vec<Address> {
        self.peers.addresses()
    }

    /// Calls `callback` with what a person should know, on the thread that [`run`](Self::run)s.
    pub fn on_event(&mut self, callback: impl FnMut(ServerEvent) + Send + 'static) {
        self.events.set_callback(callback);
    }

    /// A handle by which other threads ask how it stands.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// A handle that ends it.
    #[must_use]
    pub fn stop_handle(&self) -> Arc<StopHandle> {
        Arc::clone(&self.stop)
    }
}

impl std::fmt::Debug for PageServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PageServer")
            .field("started", &self.startup_info)
            .field("addresses", &self.addresses())
            .finish_non_exhaustive()
    }
}

fn leader_settings(options: &ServerOptions, heap_bytes: u64) -> Settings {
    let mut settings = Settings::new(heap_bytes, options.durability);
    settings.version_store_bytes_max = options.version_store_bytes;
    settings.coherence = options.coherence;
    settings.station_checkpoints = options.station_checkpoints;
    settings.snooping = options.snooping;
    settings.snooped_pages_max = options.snooped_bytes / plurix_wire::PAGE_BYTES;
    settings.token_lease_max = options.token_lease_max.into_span();
    settings.backlog_bytes_max = options.backlog_bytes;
    settings.stations_max = options.stations_max;
    settings.failure_timeout = options.failure_timeout.into_span();
    if !options.servers.is_empty() {
        settings.election_timeout = options.election_timeout.into_span();
    }
    settings.resume_timeout = options.failure_timeout.into_span();
    settings.stream_delay = options.stream_delay.into_span();
    settings.checkpoint = options.checkpoint.map(|checkpoint| CheckpointSettings {
        strategy: checkpoint.strategy,
        interval: checkpoint.interval.into_span(),
        changed_bytes: checkpoint.changed_bytes,
    });
    let pages = options.cache_bytes / plurix_wire::PAGE_BYTES as u64;
    settings.resident_pages_max = usize::try_from(pages).unwrap_or(usize::MAX);
    settings
}

trait IntoSpan {
    fn into_span(self) -> plurix_protocol::Span;
}

impl IntoSpan for Duration {
    fn into_span(self) -> plurix_protocol::Span {
        plurix_protocol::Span(u64::try_from(self.as_nanos()).unwrap_or(u64::MAX))
    }
}

/// A store that was opened, and the core on it.
struct OpenedHeap {
    core: Core<RealDisk>,
    recovered: Recovered,
    base: RecoveryBase,
    heap_bytes: u64,
    heap_size_reduced: bool,
    load_time: Duration,
    replay_time: Duration,
}

/// Opens the store; a heap whose size is not asked for has that on disk, or the usual one, and a new one is of
/// `cluster`, if one is given.
/// Whoever listens to `synced` is woken when a sync in the background has ended.
fn open_store(
    options: &ServerOptions,
    synced: &Arc<OwnedFd>,
    cluster: Option<ClusterId>,
) -> Result<(Store<RealDisk>, u64, bool), ServerError> {
    if let Some(bytes) = options.heap_bytes
        && (!bytes.is_multiple_of(plurix_wire::PAGE_BYTES as u64)
            || !(1 << 20..=plurix_wire::HEAP_BYTES_MAX).contains(&bytes))
    {
        return Err(ServerError::InvalidHeapSize(bytes));
    }
    let cluster = cluster.map_or_else(checkpoints::random_cluster_id, Ok);
    let cluster = cluster.map_err(system_error("cannot draw a cluster id"))?;
    let boot = boot_id().map_err(system_error("cannot read the boot id"))?;
    let open = |heap_bytes| {
        let store_options = plurix_store::Options::new(heap_bytes, cluster, boot);
        let mut store_options = store_options.with_segment_size(options.segment_bytes);
        store_options.keep_checkpoints = options.keep_checkpoints;
        store_options.compression = options.compression;
        store_options.durability = options.durability;
        store_options.is_replicated = !options.servers.is_empty();
        let synced = Arc::clone(synced);
        let disk = RealDisk::new(&options.dir).on_done(move || wake(&synced));
        Store::create_or_open(disk, store_options)
    };
    if let Some(bytes) = options.heap_bytes {
        return Ok((open(bytes)?, bytes, false));
    }
    // Stations must map the heap, so it is no larger than what can be mapped here.
    let addresses = HeapMemory::reserve(ADDRESS_SPACE_FACTOR * DEFAULT_HEAP_BYTES);
    let bytes = addresses.map_or(DEFAULT_HEAP_BYTES, |memory| {
        memory.len() / ADDRESS_SPACE_FACTOR
    });
    let bytes = bytes.next_multiple_of(plurix_wire::PAGE_BYTES as u64);
    match open(bytes) {
        Err(OpenError::HeapSizeMismatch { existing, .. }) => Ok((open(existing)?, existing, false)),
        opened => Ok((opened?, bytes, bytes < DEFAULT_HEAP_BYTES)),
    }
}
