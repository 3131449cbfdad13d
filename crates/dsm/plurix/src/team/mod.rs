//! Teams: SPMD programs that run on several stations and access distributed shared memory with
//! ordinary loads and stores.
//!
//! A [`Program`] keeps its data in [`Region`]s, which [`Setup`] allocates in the heap once, in a
//! transaction. All workers then run a sequence of phases separated by barriers, and writes made in
//! one phase are visible to every worker in the next. Regions are mapped into each station's
//! process: a page is fetched on first access, and pages that no other station has cached are
//! accessed at native speed.
//!
//! Most programs call [`launch()`] from `main` and are started with `plurix run`. [`run()`] is for
//! programs that manage their own stations:
//!
//! ```
//! use plurix::team::{Phase, Program, Region, Setup, TeamOptions, Worker};
//! use plurix::{Cluster, Result};
//!
//! /// Sums the numbers below `len`.
//! struct Totals {
//!     len: usize,
//! }
//!
//! impl Program for Totals {
//!     type Data = Region<u64>;
//!     type Output = u64;
//!
//!     fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u64>> {
//!         setup.region(self.len)
//!     }
//!
//!     fn phase(&self, worker: &mut Worker<'_>, data: &Region<u64>, n: u64) -> Result<Phase<u64>> {
//!         let range = worker.chunk(self.len);
//!         if n == 0 {
//!             let mut numbers = worker.write(*data, range.clone())?;
//!             numbers.iter_mut().zip(range).for_each(|(number, i)| *number = i as u64);
//!             return Ok(Phase::Continue);
//!         }
//!         // Each worker sums its own chunk, and `reduce` combines the partial sums.
//!         let sum = worker.read(*data, range)?.iter().sum();
//!         Ok(Phase::Done(worker.reduce(sum, |a: u64, b| a + b)?))
//!     }
//! }
//!
//! let cluster = Cluster::local(0)?;
//! let options = TeamOptions::new("sum").workers(2);
//! let program = Totals { len: 10_000 };
//! let done = plurix::team::run(cluster.address(), Default::default(), &options, &program)?;
//! assert_eq!(done.outputs, [49_995_000, 49_995_000]);
//! # Ok::<_, plurix::Error>(())
//! ```
//!
//! Programs must be free of data races. If two workers access the same byte between two barriers,
//! one of them writes it, and no lock orders the accesses, the value read is unspecified. Races
//! between workers of the same station are detected.
//!
//! A system call that is passed a region's slice may fail with `EFAULT`. Copy the data of files and
//! sockets through a private buffer, with [`Worker::read_into`] and [`Worker::write_from`].

mod engine;
#[doc(hidden)]
pub mod job;
mod launch;
mod membership;
mod record;
mod recovery;
mod region;
mod run;
mod statistics;
mod threads;
mod transactional;
mod worker;

use std::time::Duration;

pub use plurix_memory::{Cell, Mechanism, Number};
use plurix_net::Address;
pub use plurix_protocol::Span;
pub use plurix_protocol::team::{Consistency, InvalidSetting, Placement, Settings};
use plurix_wire::message::peer::TEAM_SIZE_MAX;
use plurix_wire::{HEAP_BYTES_MAX, PAGE_BYTES};

pub use crate::checkpoint::{CheckpointPolicy, Schedule, request_checkpoint};
pub use crate::error::TeamError;
use crate::error::{ErrorKind, Result};
use crate::plain::Plain;
use crate::ptr::Ptr;
pub use crate::station::recovery::Recovery;
use crate::transaction::Transaction;
pub use engine::Counts;
pub use launch::{Finished, launch, warn};
use record::REGIONS_MAX;
pub use record::lifecycle::remove;
use region::RegionRecord;
pub use region::{Region, RegionOptions};
pub use run::{Report, run};
pub use statistics::costs::Costs;
pub use statistics::region_counts::RegionCounts;
pub use statistics::{
    RegionStatistics, StationSample, StationStatistics, TeamStatistics, names, statistics,
};
pub use threads::run_on_threads;
pub use threads::trace::{Event, TraceSink, run_traced};
pub use worker::{DeferredWrite, ExternalState, LockGuard, Registry, Worker};

/// An SPMD program. All state that outlives a phase must be in the heap, or be registered as
/// [`ExternalState`].
pub trait Program: Sync {
    /// The data that [`setup`](Self::setup) stores in the heap for the workers, such as regions,
    /// pointers and sizes.
    type Data: Plain;
    /// The result of each worker.
    type Output: Send;

    /// Allocates the program's data. Setup takes effect once per team, but it runs in a transaction
    /// and may be retried.
    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Self::Data>;

    /// Creates a worker's [`ExternalState`] from the contents of the regions. It runs before the
    /// worker's first phase, when the regions are zero, and again after each rollback. Either all
    /// workers of a team register state, or none does, which is the default. If they do, no phase
    /// starts until all of them have returned.
    fn restore(&self, _worker: &Worker<'_>, _data: &Self::Data) -> Result<Registry> {
        Ok(Registry::new())
    }

    /// Runs one phase of one worker. All workers must reach the same barriers and return
    /// [`Phase::Done`] in the same phase.
    fn phase(
        &self,
        worker: &mut Worker<'_>,
        data: &Self::Data,
        phase: u64,
    ) -> Result<Phase<Self::Output>>;
}

/// The result of a phase: whether the program continues or has finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase<T> {
    /// Run the next phase.
    Continue,
    /// The program has finished, and this is the worker's output.
    Done(T),
}

/// Allocates a program's data, either in the heap or, without a cluster, in process-local memory.
pub struct Setup<'a, 's> {
    heap: Option<&'a mut Transaction<'s>>,
    workers: usize,
    /// Overrides the consistency model of every region.
    consistency: Option<Consistency>,
    /// Overrides the block size of every region.
    block_size: Option<usize>,
    regions: Vec<RegionRecord>,
    /// Number of pages allocated so far when there is no heap. Page 0 is reserved.
    pages: u64,
    /// The heap block that holds the program's data, once it is allocated.
    data: Option<record::lifecycle::Block>,
}

impl<'a, 's> Setup<'a, 's> {
    fn new(tx: &'a mut Transaction<'s>, team: &TeamOptions) -> Self {
        Self {
            heap: Some(tx),
            consistency: team.consistency,
            block_size: team.block_size,
            ..Self::without_heap(team.total_workers())
        }
    }

    /// Creates the setup for a program that runs on local threads.
    fn without_heap(workers: usize) -> Self {
        Self {
            heap: None,
            workers,
            consistency: None,
            block_size: None,
            regions: Vec::new(),
            pages: 1,
            data: None,
        }
    }

    /// Returns the bytes of memory that the regions need when there is no heap.
    fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Returns the total number of workers in the team.
    #[must_use]
    pub fn workers(&self) -> usize {
        self.workers
    }

    /// Allocates a zero-initialized region of `len` elements.
    pub fn region<T: Plain>(&mut self, len: usize) -> Result<Region<T>> {
        self.region_with(len, &RegionOptions::default())
    }

    /// Allocates a zero-initialized region of `len` elements with the given options.
    ///
    /// # Errors
    /// [`TeamError::InvalidBlockSize`] or [`TeamError::EmptyStripe`] if the options are invalid;
    /// otherwise as [`region`](Self::region).
    pub fn region_with<T: Plain>(
        &mut self,
        len: usize,
        options: &RegionOptions,
    ) -> Result<Region<T>> {
        let options = options
            .consistency(self.consistency.unwrap_or(options.consistency))
            .block_size(self.block_size.unwrap_or(options.block_size));
        options.validate()?;
        if self.regions.len() == REGIONS_MAX {
            return Err(TeamError::TooManyRegions(REGIONS_MAX).into());
        }
        let bytes = (len as u64).checked_mul(size_of::<T>() as u64);
        let bytes = bytes.filter(|bytes| *bytes < HEAP_BYTES_MAX);
        let bytes = bytes.ok_or(ErrorKind::OutOfMemory { bytes: u64::MAX })?;
        // Allocate at least two pages, so that the allocator returns whole pages.
        let pages = bytes.div_ceil(PAGE_BYTES as u64).max(2);
        let offset = match &mut self.heap {
            Some(tx) => tx.alloc_slice::<[u8; PAGE_BYTES]>(pages as usize)?.offset(),
            None => self.bytes(),
        };
        self.pages += pages;
        let record = RegionRecord::new(offset, pages, &options);
        self.regions.push(record);
        Ok(Region::at(offset, len, options.consistency))
    }
}

/// Configuration of a team and its stations.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TeamOptions {
    /// The name that identifies the team in the heap.
    pub name: String,
    /// Number of stations. An unfinished run can be resumed with another number once no live
    /// station is inside it. The run keeps its workers, and spreads them over the new stations.
    pub stations: u16,
    /// Number of workers per station when the run starts.
    pub workers: u16,
    /// Total number of workers, which need not be a multiple of [`stations`](Self::stations). If
    /// `None`, the default, a new run has `stations * workers`, and a resumed run keeps its number.
    pub total_workers: Option<usize>,
    /// The address on which this station accepts connections from its peers. If `None`, an address
    /// that all peers can reach is chosen.
    pub listen: Option<Address>,
    /// The mechanism that intercepts page faults. If `None`, the best available one is used.
    pub mechanism: Option<Mechanism>,
    /// How long a waiting worker busy-polls the connections before it sleeps. Default: 2 ms.
    pub spin: Duration,
    /// Maximum time to wait for all stations to join the team. Default: 30 s.
    pub join_timeout: Duration,
    /// Connect stations on the same host through shared-memory rings instead of sockets. Default:
    /// on.
    pub shm_transport: bool,
    /// Tuning parameters of the page and lock protocols, with a switch for each heuristic. A
    /// transactional team does not use these protocols.
    pub tuning: Settings,
    /// Overrides the consistency model of every region.
    pub consistency: Option<Consistency>,
    /// Overrides the [block size](RegionOptions::block_size) of every region, in bytes.
    pub block_size: Option<usize>,
    /// When to take checkpoints. After a station failure the team resumes from its latest
    /// checkpoint, or from the beginning if it has none. Default: no checkpoints.
    pub checkpoints: Option<CheckpointPolicy>,
    /// Ranges of heap offsets within regions whose contents each checkpoint also commits to the
    /// heap, where transactions can read them. These pages pass through the leader and its log, so
    /// keep them few. Default: none.
    pub published: Vec<std::ops::Range<u64>>,
    /// Enables message logging, with this maximum log size per station in bytes. Each station logs
    /// its workers' stores and the order of lock and counter operations since the last checkpoint.
    /// When a station fails, the surviving workers pause and only the replacement station
    /// recomputes.
    ///
    /// Logging supports weak and sequential regions, and requires phases that are deterministic
    /// given the same inputs. A mutably borrowed slice is logged as written in its entirety, so no
    /// other worker may write to it during the borrow. Surviving workers still roll back to a phase
    /// in which they made a racy access (cells, `publish` or `refresh`) or in which the log
    /// overflowed. Cannot be combined with [`shrink_on_failure`](Self::shrink_on_failure).
    pub message_logging: Option<u64>,
    /// Exit the process if its workers have not stopped this long after a station failure, so that
    /// a supervisor can restart it. After a failure, workers continue on invalid memory until the
    /// end of their phase, which they may never reach. Use this only if the process does nothing
    /// but run the station. Default: wait indefinitely.
    pub exit_after_failure: Option<Duration>,
    /// If set, the surviving stations take over the workers of a failed station and continue
    /// immediately. By default they wait for a replacement station.
    pub shrink_on_failure: bool,
    /// Called with the cause when the team fails, before workers continue on invalid memory. It
    /// runs on the thread that detects the failure, and may exit the process.
    pub on_failure: Option<fn(&TeamError)>,
    /// A heap location to which the team periodically writes its number of completed phases, for
    /// monitoring. The number decreases when the team rolls back to a checkpoint.
    pub progress: Option<Ptr<u64>>,
    /// Identifies the program and its input, and must be the same on all stations. An unfinished
    /// run with another fingerprint is not resumed: see [`TeamError::FingerprintMismatch`].
    ///
    /// If `None`, the default, a run is identified by the executable's contents, its command-line
    /// arguments and the program's type. Use [`fingerprint_of`](Self::fingerprint_of) if the input
    /// comes from elsewhere, or if a replacement station has other arguments.
    pub fingerprint: Option<u64>,
    /// Print a notice to standard error when this station resumes an unfinished run. Default: on.
    pub announce_resume: bool,
    /// Keep the team in the heap after it has finished, until [`remove`] is called. A station that
    /// arrives late then gets [`TeamError::Finished`]. By default the last station to leave removes
    /// the team, and a station that arrives later starts a new run.
    pub retain: bool,
    /// Let the contents of the regions be lost as soon as any station has finished. In invalidate
    /// mode, a transactional team then does not send its remaining pages to the page server.
    /// Default: off.
    pub discard_regions: bool,
    /// Called while this station waits for others. It does nothing unless the stations are tasks.
    pub(crate) check_tasks: CheckTasks,
}

/// Fails if a team of `stations` stations can never be complete, because one of its tasks has
/// failed.
pub(crate) type CheckTasks = fn(tx: &Transaction<'_>, stations: u16) -> Result<()>;

impl TeamOptions {
    /// Creates the options for a team with one station and one worker.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            stations: 1,
            workers: 1,
            total_workers: None,
            listen: None,
            mechanism: None,
            spin: Duration::from_millis(2),
            join_timeout: Duration::from_secs(30),
            shm_transport: true,
            tuning: Settings::default(),
            consistency: None,
            block_size: None,
            checkpoints: None,
            published: Vec::new(),
            message_logging: None,
            exit_after_failure: None,
            shrink_on_failure: false,
            on_failure: None,
            progress: None,
            fingerprint: None,
            announce_resume: true,
            retain: false,
            discard_regions: false,
            check_tasks: |_, _| Ok(()),
        }
    }

    /// Rejects invalid values and unsupported combinations. Running a team does this too.
    ///
    /// # Errors
    /// [`TeamError::InvalidSize`], [`TeamError::InvalidSetting`] or
    /// [`TeamError::IncompatibleOptions`].
    pub fn validate(&self) -> Result<(), TeamError> {
        let has_workers = self.workers > 0 && self.total_workers() > 0;
        if self.stations == 0 || self.stations > TEAM_SIZE_MAX || !has_workers {
            return Err(TeamError::InvalidSize);
        }
        self.tuning.validate().map_err(TeamError::InvalidSetting)?;
        let is_transactional = self.consistency == Some(Consistency::Transactional);
        let is_logging = self.message_logging.is_some();
        let strategy = self.checkpoints.map(|policy| policy.strategy);
        let message = if is_transactional && is_logging {
            "--message-logging cannot be combined with --model transactional, in which surviving \
             stations never roll back; remove one of them"
        } else if is_transactional && self.block_size.is_some() {
            "--block-size cannot be combined with --model transactional, which fetches single \
             pages; remove one of them"
        } else if is_transactional && strategy.is_some() {
            "team checkpoints (--team-checkpoint-interval, or --checkpoint-interval of submit) \
             cannot be combined with --model transactional, which commits every phase"
        } else if strategy.is_some_and(|strategy| !strategy.collects_pages()) {
            "--checkpoint log requires --model transactional, because other models do not write \
             to the write-ahead log; use nonblocking or blocking"
        } else if is_logging && self.shrink_on_failure {
            "--message-logging cannot be combined with --on-failure shrink, which restarts the \
             surviving workers; remove one of them"
        } else {
            return Ok(());
        };
        Err(TeamError::IncompatibleOptions(message))
    }

    fn total_workers(&self) -> usize {
        let uniform = usize::from(self.stations) * usize::from(self.workers);
        self.total_workers.unwrap_or(uniform)
    }

    /// Sets the [`fingerprint`](Self::fingerprint) to a hash of the `Debug` output of `input`,
    /// which is usually the program itself.
    #[must_use]
    pub fn fingerprint_of(mut self, input: &impl std::fmt::Debug) -> Self {
        self.fingerprint = Some(record::fingerprint::of_value(input));
        self
    }

    /// Sets the number of stations.
    #[must_use]
    pub fn stations(mut self, stations: u16) -> Self {
        self.stations = stations;
        self
    }

    /// Sets the number of workers per station.
    #[must_use]
    pub fn workers(mut self, workers: u16) -> Self {
        self.workers = workers;
        self
    }
}
