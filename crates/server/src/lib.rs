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
//! to the core, and `among`, `others` and `copy` for their connections.

mod alone;
mod among;
pub mod checkpoints;
mod copy;
pub mod core;
mod monitor;
mod notice;
mod options;
mod others;
mod peers;
pub mod recovery;
mod replicated;
mod snapshot;
mod snooper;
mod temporary;
mod transfer_link;
mod turn;
mod witness;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_memory::HeapMemory;
use plurix_protocol::Time;
use plurix_protocol::leader::{CheckpointSettings, ReplayError as HistoryError, Settings};
use plurix_store::{
    AppendError, Base, OpenError, RealDisk, Recovered, ReplayError, RestoreError, Store,
    UnreadablePage, boot_id,
};
pub use plurix_store::{Checkpoint, PassedOver};
pub use plurix_wire::CheckpointId;
use plurix_wire::{ClusterId, CommitNumber, Generation, Term};
use rustix::event::{EventfdFlags, eventfd};
use rustix::fd::OwnedFd;

use self::core::Core;
use alone::Alone;
pub use monitor::Monitor;
pub use notice::Notice;
use notice::Notices;
pub use options::{CheckpointOptions, RestorePoint, ServerOptions};
use peers::Peers;
use plurix_net::{Address, ConnectError, ListenError, Listener, Spinner};
use replicated::Among;
pub use temporary::TemporaryDir;
pub use witness::Witness;

/// The heap's size unless another is asked for: address space, not memory.
const HEAP_BYTES: u64 = 1 << 40;
/// A station maps its heap, and twice more for a team. So much address space must there be for each byte of
/// the heap, that other things have room beside it.
const ADDRESSES_PER_BYTE: u64 = 4;
/// Pages collected or loaded in one turn of the loop: some 20 µs of work, so that nobody waits for them.
const PAGES_A_TURN: usize = 128;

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
    HeapBytes(u64),
    /// Commits whose bytes stay with stations cannot be had with these options.
    #[error(
        "commits whose bytes stay with their stations need a single page server in memory mode, and checkpoints of pages"
    )]
    Coherence,
    /// What passes between stations cannot be heard.
    #[error("{how}: {source}")]
    Snooping {
        /// What was tried.
        how: String,
        /// What the system says.
        source: io::Error,
    },
    /// Pages would cross the network unenciphered, in a cluster that has keys or a secret.
    #[error(
        "stations that are snooped on send pages as they are, so that whoever is between them can read these; leave out the \
         keys and the secret, or allow plain connections"
    )]
    SnoopingInPlain,
    /// Of several page servers, none has an address of this one.
    #[error(
        "none of the page servers named is this one; let it listen on its own address, as the others know it"
    )]
    NotAmong,
    /// Another page server cannot belong to the same cluster.
    #[error("the page servers do not fit each other: {0}")]
    Server(ConnectError),
    /// It would lead a heap beside the other page servers that have it.
    #[error(
        "this is the heap of one of several page servers, and the others may be in use; name them all, or say that \
         this one is alone because they are gone for good"
    )]
    OneOfSeveral,
    /// It would found a second cluster.
    #[error(
        "the page server at {0} has a heap already, to which this one never belonged; start here with an empty \
         directory to get a copy of it"
    )]
    SecondHeap(String),
    /// Others can lead, and it cannot.
    #[error(
        "the disk has no room for the log, so another page server takes over; free some disk space"
    )]
    GivesWay,
    /// It was asked to end before it had found its place among the others.
    #[error("ended before the other page servers were there")]
    Stopped,
    /// The system refuses something else.
    #[error("{doing}: {source}")]
    System {
        /// What was tried.
        doing: &'static str,
        /// What the system says.
        source: io::Error,
    },
}

fn system(doing: &'static str) -> impl FnOnce(io::Error) -> ServerError {
    move |source| ServerError::System { doing, source }
}

/// What a page server found when it started.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Started {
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
    pub heap_is_smaller: bool,
    /// The checkpoint it started from.
    pub checkpoint: Option<Checkpoint>,
    /// Newer checkpoints that could not be used, and why.
    pub passed_over: Vec<PassedOver>,
    /// How long it took to read where the checkpoint's pages are.
    pub loaded: Duration,
    /// Records replayed.
    pub records: u64,
    /// How long reading the log took.
    pub replay: Duration,
    /// What a power cut left unfinished and was cut off.
    pub torn: Option<String>,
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
    started: Started,
    spinner: Spinner,
    log: PathBuf,
    notices: Notices,
    monitor: Monitor,
    stop: Arc<Stop>,
    origin: Instant,
    /// If it is one of several.
    among: Option<Among>,
    /// If it is not.
    alone: Option<Alone>,
}

/// Ends a running page server in order, from another thread.
#[derive(Debug)]
pub struct Stop {
    /// The server's loop watches it as it does its sockets. The kernel orders what both do.
    wake: OwnedFd,
}

impl Stop {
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
struct Wakes {
    stop: OwnedFd,
    /// A sync in the background has ended.
    synced: Arc<OwnedFd>,
    /// Somebody asks how the server stands.
    asked: Arc<OwnedFd>,
    /// An attempt to reach another page server has ended.
    dialed: Arc<OwnedFd>,
}

impl Wakes {
    fn new() -> io::Result<Self> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self {
            stop: eventfd(0, flags)?,
            synced: Arc::new(eventfd(0, flags)?),
            asked: Arc::new(eventfd(0, flags)?),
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

    /// As [`open`](Self::open), which takes long if there is much to read. It calls `begins` when it has:
    /// until then the process may end at any moment, and nothing is missing.
    pub fn open_with(options: ServerOptions, begins: impl FnOnce()) -> Result<Self, ServerError> {
        options.check()?;
        let credentials = options.credentials.clone();
        for address in &options.listen {
            Listener::check(address, &credentials)?;
        }
        let wakes = Wakes::new().map_err(system("cannot make an eventfd"))?;
        if !options.servers.is_empty() {
            return Self::open_among(options, wakes, begins);
        }
        let is_restored = options.restore.is_some();
        let mut alone = Alone::new(options.clone(), Arc::clone(&wakes.synced));
        let Begun {
            mut core,
            recovered,
            base,
            heap_bytes,
            heap_is_smaller,
            loaded,
            replay,
        } = alone.begin()?;
        alone.has_begun();
        // An imported heap has a generation of its own, though none of its commits is missing.
        let rolled_back = recovered.new_generation.is_some() && core.store().was_led();
        begins();
        let term = core.lead(Time(0))?;
        if options.preload {
            core.begin_preloading();
        }
        let started = Started {
            cluster: core.store().cluster(),
            term,
            generation: core.leader().generation(),
            commit: core.leader().number(),
            heap_bytes,
            heap_is_smaller,
            checkpoint: base.checkpoint,
            passed_over: base.passed_over,
            loaded,
            records: recovered.records,
            replay: replay.saturating_sub(loaded),
            torn: recovered.torn.map(|torn| torn.to_string()),
            rolled_back,
            restored: is_restored,
            repaired: None,
        };
        let peers = Peers::listen(&options, core.store().cluster(), &wakes)?;
        let stop = Arc::new(Stop { wake: wakes.stop });
        let log = options.dir.join("log");
        let origin = Instant::now();
        let mut server = Self {
            core,
            peers,
            started,
            spinner: Spinner::new(options.spin, origin).of_server(),
            log,
            notices: Notices::default(),
            monitor: Monitor::new(wakes.asked),
            stop,
            origin,
            among: None,
            alone: Some(alone),
        };
        server.carry_out(Time(0))?;
        Ok(server)
    }

    /// Whether this page server writes the log: it is the only one, or leads the others.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.core.leads()
    }

    /// Which of the addresses of several page servers is this machine's.
    ///
    /// # Errors
    /// [`ServerError::NotAmong`] if none is, or more than one.
    pub fn own_address(servers: &[Address]) -> Result<Address, ServerError> {
        among::address_of_this_host(servers)
    }

    /// What was found at the start.
    #[must_use]
    pub fn started(&self) -> &Started {
        &self.started
    }

    /// Where it listens; a port that was left to the system is known now.
    #[must_use]
    pub fn addresses(&self) -> Vec<Address> {
        self.peers.addresses()
    }

    /// Calls `tell` with what a person should know, on the thread that [`run`](Self::run)s.
    pub fn on_notice(&mut self, tell: impl FnMut(Notice) + Send + 'static) {
        self.notices.set(tell);
    }

    /// A handle by which other threads ask how it stands.
    #[must_use]
    pub fn monitor(&self) -> Monitor {
        self.monitor.clone()
    }

    /// A handle that ends it.
    #[must_use]
    pub fn stop_handle(&self) -> Arc<Stop> {
        Arc::clone(&self.stop)
    }
}

impl std::fmt::Debug for PageServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PageServer")
            .field("started", &self.started)
            .field("addresses", &self.addresses())
            .finish_non_exhaustive()
    }
}

fn settings(options: &ServerOptions, heap_bytes: u64) -> Settings {
    let mut settings = Settings::new(heap_bytes, options.durability);
    settings.history_bytes_max = options.history_bytes;
    settings.coherence = options.coherence;
    settings.station_checkpoints = options.station_checkpoints;
    settings.snooping = options.snooping;
    settings.overheard_pages_max = options.snooped_bytes / plurix_wire::PAGE_BYTES;
    settings.token_max = options.token_max.into_span();
    settings.backlog_bytes_max = options.backlog_bytes;
    settings.stations_max = options.stations_max;
    settings.silence_max = options.failure_timeout.into_span();
    if !options.servers.is_empty() {
        settings.election_timeout = options.election_timeout.into_span();
    }
    settings.resume_max = options.failure_timeout.into_span();
    settings.stream_delay = options.stream_delay.into_span();
    settings.checkpoint = options.checkpoint.map(|checkpoint| CheckpointSettings {
        strategy: checkpoint.strategy,
        every: checkpoint.every.into_span(),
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
struct Begun {
    core: Core<RealDisk>,
    recovered: Recovered,
    base: Base,
    heap_bytes: u64,
    heap_is_smaller: bool,
    loaded: Duration,
    replay: Duration,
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
        return Err(ServerError::HeapBytes(bytes));
    }
    let cluster = cluster.map_or_else(checkpoints::draw, Ok);
    let cluster = cluster.map_err(system("cannot draw a cluster id"))?;
    let boot = boot_id().map_err(system("cannot read the boot id"))?;
    let open = |heap_bytes| {
        let wished = plurix_store::Options::new(heap_bytes, cluster, boot);
        let mut wished = wished.with_segments(options.segment_bytes);
        wished.checkpoints_kept = options.checkpoints_kept;
        wished.compression = options.compression;
        wished.durability = options.durability;
        wished.is_replicated = !options.servers.is_empty();
        let synced = Arc::clone(synced);
        let disk = RealDisk::new(&options.dir).on_done(move || wake(&synced));
        Store::create_or_open(disk, wished)
    };
    if let Some(bytes) = options.heap_bytes {
        return Ok((open(bytes)?, bytes, false));
    }
    // Stations must map the heap, so it is no larger than what can be mapped here.
    let addresses = HeapMemory::reserve(ADDRESSES_PER_BYTE * HEAP_BYTES);
    let bytes = addresses.map_or(HEAP_BYTES, |memory| memory.len() / ADDRESSES_PER_BYTE);
    let bytes = bytes.next_multiple_of(plurix_wire::PAGE_BYTES as u64);
    match open(bytes) {
        Err(OpenError::HeapBytes { existing, .. }) => Ok((open(existing)?, existing, false)),
        opened => Ok((opened?, bytes, bytes < HEAP_BYTES)),
    }
}
