//! Teams: one program on all stations at once, which computes on weakly consistent memory by plain
//! loads and stores, from barrier to barrier.
//!
//! A [`Program`] leaves its data in the heap: [`Setup`] allocates [`Region`]s, once, by a transaction. Then
//! all workers of all stations run phase after phase; what one writes in a phase, all others see in the
//! next. The memory is that of each worker's own process: a page is fetched when it is first touched, and
//! what no other station has a copy of is read and written at the machine's own speed.
//!
//! Most programs call [`launch()`] from `main` and are started with `plurix run`. [`run()`] is for
//! programs that manage their own stations:
//!
//! ```
//! use plurix::team::{Program, Region, Setup, TeamOptions, Phase, Worker};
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
//!     fn phase(&self, worker: &mut Worker<'_>, numbers: &Region<u64>, phase: u64) -> Result<Phase<u64>> {
//!         let part = worker.part(self.len);
//!         if phase == 0 {
//!             let mut mine = worker.write(*numbers, part.clone())?;
//!             mine.iter_mut().zip(part).for_each(|(number, at)| *number = at as u64);
//!             return Ok(Phase::Continue);
//!         }
//!         // Periodic looks at what its neighbour has written.
//!         let other = worker.part(self.len);
//!         let sum = worker.read(*numbers, other)?.iter().sum();
//!         Ok(Phase::Done(worker.reduce(sum, |a: u64, b| a + b)?))
//!     }
//! }
//!
//! let cluster = Cluster::local(0)?;
//! let options = TeamOptions::new("sum").workers(2);
//! let done = plurix::team::run(cluster.address(), Default::default(), &options, &Totals { len: 10_000 })?;
//! assert_eq!(done.outputs, [49_995_000, 49_995_000]);
//! # Ok::<_, plurix::Error>(())
//! ```
//!
//! Between two barriers, two workers must not touch the same byte if one of them writes it, unless a lock
//! orders them: then it is not defined what is read. Within one station that is checked.

mod atomic_section;
mod checkpoint;
mod checkpoint_client;
mod datagram_transport;
mod discard;
mod engine;
mod fingerprint;
mod host_memory;
#[doc(hidden)]
pub mod job;
mod join;
mod launch;
mod lifecycle;
mod membership;
mod mesh;
mod message_logging;
mod monitor;
mod poller;
mod record;
mod region;
mod region_counts;
mod reporter;
mod run;
mod statistics;
mod threads;
mod trace;
mod transactional;
mod type_erasure;
mod wait_time;
mod watchdog;
mod worker;
mod worker_sessions;
mod worker_threads;

use std::time::Duration;

pub use plurix_memory::{Cell, FixedAddresses, LockWord, Mechanism, Number};
use plurix_net::Address;
use plurix_protocol::team::Settings;
pub use plurix_protocol::team::{Consistency, Placement};
use plurix_wire::{HEAP_BYTES_MAX, PAGE_BYTES};

pub use crate::error::TeamError;
use crate::error::{ErrorKind, Result};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;
pub use checkpoint::CheckpointPolicy;
pub use engine::Counts;
pub use launch::{Finished, launch};
pub use lifecycle::remove;
use record::REGIONS_MAX;
use region::RegionRecord;
pub use region::{Region, RegionOptions};
pub use region_counts::RegionCounts;
pub use run::{Report, run};
pub use statistics::{
    RegionStatistics, StationSample, StationStatistics, TeamStatistics, names, statistics,
};
pub use threads::run_on_threads;
pub use trace::{Event, TraceSink, run_traced};
pub use worker::{LockGuard, Worker};

/// An SPMD program: all of its state that outlives a phase is in the heap.
pub trait Program: Sync {
    /// What setup leaves in the heap for the workers: regions, pointers, sizes.
    type Data: Plain;
    /// What each worker returns at the end.
    type Output: Send;

    /// Allocates what the program needs; runs once for a team, and maybe several times before it
    /// happens, as any transaction.
    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Self::Data>;

    /// What one worker does between two barriers. All workers must come to the same barriers, and to
    /// the end in the same phase.
    fn phase(
        &self,
        worker: &mut Worker<'_>,
        data: &Self::Data,
        phase: u64,
    ) -> Result<Phase<Self::Output>>;
}

/// What follows a phase.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase<T> {
    /// The next one.
    Continue,
    /// Nothing: this is the result.
    Done(T),
}

/// How a program lays out its data: by a transaction, or in memory of this process alone.
pub struct Setup<'a, 's> {
    heap: Option<&'a mut Transaction<'s>>,
    /// How many workers the team has.
    workers: usize,
    /// That of all regions, whatever the program says.
    consistency: Option<Consistency>,
    /// Their unit, likewise.
    block_size: Option<usize>,
    regions: Vec<RegionRecord>,
    /// Pages that regions take without a heap; the first one is nobody's.
    pages: u64,
    /// Bit `n` is set if region `n` was adopted.
    adopted: u64,
    /// The heap block that holds the program's data, once it is allocated.
    data: Option<lifecycle::Block>,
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

    /// That of threads of one process.
    fn without_heap(workers: usize) -> Self {
        Self {
            heap: None,
            workers,
            consistency: None,
            block_size: None,
            regions: Vec::new(),
            pages: 1,
            adopted: 0,
            data: None,
        }
    }

    /// Memory that the regions take without a heap.
    fn bytes(&self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// How many workers the team has.
    #[must_use]
    pub fn workers(&self) -> usize {
        self.workers
    }

    /// A region of `len` zeros.
    pub fn region<T: Plain>(&mut self, len: usize) -> Result<Region<T>> {
        self.region_with(len, &RegionOptions::default())
    }

    /// A region of `len` zeros that behaves as the options say.
    ///
    /// # Errors
    /// As [`region`](Self::region); [`TeamError::InvalidRegion`] for options that make no sense.
    pub fn region_with<T: Plain>(
        &mut self,
        len: usize,
        options: &RegionOptions,
    ) -> Result<Region<T>> {
        let options = self.effective_options(options)?;
        let bytes = (len as u64).checked_mul(size_of::<T>() as u64);
        let bytes = bytes.filter(|bytes| *bytes < HEAP_BYTES_MAX);
        let bytes = bytes.ok_or(ErrorKind::OutOfMemory { bytes: u64::MAX })?;
        // Two pages at least, so that it is a run of pages and no part of one.
        let pages = bytes.div_ceil(PAGE_BYTES as u64).max(2);
        let offset = match &mut self.heap {
            Some(tx) => tx.alloc_slice::<[u8; PAGE_BYTES]>(pages as usize)?.offset(),
            None => self.bytes(),
        };
        self.pages += pages;
        self.regions
            .push(RegionRecord::new(offset, pages, &options));
        Ok(Region::at(offset, len, options.consistency))
    }

    /// The options that one more region gets, if there may be one.
    fn effective_options(&self, options: &RegionOptions) -> Result<RegionOptions> {
        let options = options
            .consistency(self.consistency.unwrap_or(options.consistency))
            .block_size(self.block_size.unwrap_or(options.block_size));
        if !options.is_valid() {
            return Err(TeamError::InvalidRegion.into());
        }
        if self.regions.len() == REGIONS_MAX {
            return Err(TeamError::TooManyRegions(REGIONS_MAX).into());
        }
        Ok(options)
    }

    /// A region of memory that was allocated before, all of it zeros, and that no transaction changes any more. So a
    /// program can know where its regions are before its team has come together.
    ///
    /// # Errors
    /// As [`region_with`](Self::region_with).
    pub fn adopt(
        &mut self,
        memory: Ptr<[[u8; PAGE_BYTES]]>,
        options: &RegionOptions,
    ) -> Result<()> {
        if memory.is_empty() {
            return Err(TeamError::InvalidRegion.into());
        }
        let options = self.effective_options(options)?;
        let region = RegionRecord::new(memory.offset(), memory.len() as u64, &options);
        self.adopted |= 1 << self.regions.len();
        self.regions.push(region);
        Ok(())
    }

    /// The transaction, for whatever else shall lie in the heap.
    ///
    /// # Errors
    /// [`TeamError::NoHeap`] if there is none, as the program [runs by threads](run_on_threads) alone.
    pub fn transaction(&mut self) -> Result<&mut Transaction<'s>> {
        let tx = self.heap.as_deref_mut();
        tx.ok_or_else(|| TeamError::NoHeap.into())
    }
}

/// Who makes up a team, and how its stations work.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct TeamOptions {
    /// Its name in the heap.
    pub name: String,
    /// How many stations it has.
    pub stations: u16,
    /// Workers at each station.
    pub workers: u16,
    /// Where this station listens for the others; if `None`, where all of them can reach it.
    pub listen: Option<Address>,
    /// How page faults are noticed; the best way that works here if `None`.
    pub mechanism: Option<Mechanism>,
    /// Whoever waits asks its connections for so long before it sleeps.
    pub spin: Duration,
    /// The team must be complete after so long.
    pub join_timeout: Duration,
    /// On one host, stations speak through memory that both map, rather than over sockets.
    pub shm_transport: bool,
    /// Stations that are all on one host have the same memory: what one stores, the others find at once, and no page is sent.
    /// Where a region is [sequential](Consistency::Sequential), or stations [log](Self::message_logging), they do not.
    pub share_host_memory: bool,
    /// Most pages that are asked for ahead when they are touched one after the other.
    pub read_ahead: u32,
    /// What workers see of each other's stores to all regions, whatever the program says of each.
    pub consistency: Option<Consistency>,
    /// The [unit](RegionOptions::block_size) of all regions, likewise.
    pub block_size: Option<usize>,
    /// When recovery lines are taken, from which the team goes on if it loses a station; with none it
    /// begins again.
    pub checkpoints: Option<CheckpointPolicy>,
    /// Stations keep what their workers have stored since the newest line, and in which order all have had locks and counters: so
    /// many bytes at most. When another one is lost, their workers wait where they are, and only its successor computes again.
    ///
    /// For weak and sequential regions, and programs whose phases do the same when they receive the same. All of a slice that is
    /// lent to be changed counts as stored, so no other worker may write there meanwhile. Workers go back after all to a phase in
    /// which they have raced, by cells or by publishing and refreshing, or for which the log had no room. Where they
    /// [spread](Self::shrink_on_failure), those that remain at their station begin their present phase anew.
    pub message_logging: Option<u64>,
    /// When a station is lost, workers of the others run on with whatever is in memory until their phase ends, which
    /// that may keep from ending. After so long this process ends, so that whoever watches it starts another one; by
    /// default it waits. For processes that are a station and nothing else.
    pub exit_after_failure: Option<Duration>,
    /// When a station is lost, the others take its workers over and go on at once. Else they wait until
    /// another one has taken its place.
    pub shrink_on_failure: bool,
    /// The addresses at which this process finds regions, for programs that touch them by themselves; if `None`, the
    /// kernel chooses.
    pub addresses: Option<FixedAddresses>,
    /// Is told why the team cannot go on, by whichever thread notices it, before workers run on with whatever is in
    /// memory. For processes that rather end than do that.
    pub on_failure: Option<fn(&TeamError)>,
    /// Where the heap shall say, now and then, how many phases the team has run, for whoever watches it.
    /// A team that goes back to a recovery line counts from there again.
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
    /// arrives late then gets [`TeamError::Finished`]. By default the last station to leave removes the
    /// team, and a station that arrives later starts a new run.
    pub retain: bool,
}

impl TeamOptions {
    /// A team of one station with one worker.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            stations: 1,
            workers: 1,
            listen: None,
            mechanism: None,
            spin: Duration::from_millis(2),
            join_timeout: Duration::from_secs(30),
            shm_transport: true,
            share_host_memory: false,
            read_ahead: Settings::default().read_ahead,
            consistency: None,
            block_size: None,
            checkpoints: None,
            message_logging: None,
            exit_after_failure: None,
            shrink_on_failure: false,
            addresses: None,
            on_failure: None,
            progress: None,
            fingerprint: None,
            announce_resume: true,
            retain: false,
        }
    }

    /// How many workers all stations have together.
    fn total_workers(&self) -> usize {
        usize::from(self.stations) * usize::from(self.workers)
    }

    /// Sets the [`fingerprint`](Self::fingerprint) to a hash of the `Debug` output of `input`,
    /// which is usually the program itself.
    #[must_use]
    pub fn fingerprint_of(mut self, input: &impl std::fmt::Debug) -> Self {
        self.fingerprint = Some(fingerprint::of_value(input));
        self
    }

    /// With so many stations.
    #[must_use]
    pub fn stations(mut self, stations: u16) -> Self {
        self.stations = stations;
        self
    }

    /// With so many workers at each of them.
    #[must_use]
    pub fn workers(mut self, workers: u16) -> Self {
        self.workers = workers;
        self
    }
}
