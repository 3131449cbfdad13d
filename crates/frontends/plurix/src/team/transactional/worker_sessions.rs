//! Additional cluster sessions in which a team's workers run transactions, and their counters. Each
//! session is a separate [`Station`] in the same process.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plurix_net::Address;
use plurix_wire::{PageNumber, WriteSet};

use crate::error::Result;
use crate::session::{Interrupt, Options};
use crate::station::{Station, Statistics, WriteHook};
use crate::team::run::worker_threads::Supervisor;
use crate::team::statistics::region_counts::RegionTable;
use crate::team::{Counts, RegionCounts, TeamError, TeamOptions};

/// The address and options with which worker sessions join the cluster.
pub(super) struct JoinConfig {
    address: Address,
    options: Options,
}

impl JoinConfig {
    /// Derives the configuration from that of `station`.
    pub(super) fn for_station(station: &Station, team: &TeamOptions) -> Result<Self> {
        let address = station
            .route
            .as_ref()
            .ok_or(TeamError::NoServerAddress)?
            .address();
        let mut options = station.shared.driver().options().clone();
        // Worker sessions have no station number, and do not count as workers of the cluster.
        options.station = None;
        options.observer = true;
        options.spin = team.spin;
        // The team is running, so an election or a slow handshake must not end this station.
        options.join_timeout = options.connect_timeout;
        Ok(Self { address, options })
    }

    pub(super) fn join(&self) -> Result<Station> {
        Station::join(&self.address, self.options.clone())
    }
}

/// The sessions of a station's workers, which can be interrupted together.
pub(super) struct WorkerSessions {
    config: JoinConfig,
    joined: Mutex<OpenSessions>,
    pub(super) counters: SessionCounters,
}

#[derive(Default)]
struct OpenSessions {
    interrupts: Vec<Interrupt>,
    is_interrupted: bool,
}

/// Counters summed over all worker sessions.
#[derive(Default)]
pub(super) struct SessionCounters {
    restarts: AtomicU64,
    commits: AtomicU64,
    misses: AtomicU64,
    bytes: AtomicU64,
    regions: Mutex<RegionTable>,
}

impl WorkerSessions {
    /// Creates an empty set of sessions for the workers of `station`.
    pub(super) fn for_station(
        station: &Station,
        team: &TeamOptions,
        regions: RegionTable,
    ) -> Result<Self> {
        Ok(Self {
            config: JoinConfig::for_station(station, team)?,
            joined: Mutex::default(),
            counters: SessionCounters {
                regions: Mutex::new(regions),
                ..SessionCounters::default()
            },
        })
    }

    /// Opens a new session.
    pub(super) fn join(self: &Arc<Self>) -> Result<Station> {
        let mut station = self.config.join()?;
        let all = Arc::clone(self);
        let observe = move |writes: &_| all.counters.record_writes(writes);
        station.write_hook = Some(WriteHook(Box::new(observe)));
        let interrupt = station.interrupt_handle();
        let mut joined = self.joined();
        if joined.is_interrupted {
            interrupt.interrupt();
        }
        joined.interrupts.push(interrupt);
        Ok(station)
    }

    /// Interrupts all current and future sessions.
    pub(super) fn interrupt_all(&self) {
        let mut joined = self.joined();
        joined.is_interrupted = true;
        joined.interrupts.iter().for_each(Interrupt::interrupt);
    }

    fn joined(&self) -> MutexGuard<'_, OpenSessions> {
        self.joined.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Supervisor for &WorkerSessions {
    fn abort(&mut self) {
        self.interrupt_all();
    }
}

impl SessionCounters {
    /// Adds the difference between two readings of a session's statistics, and updates `before`.
    pub(super) fn add(&self, before: &mut Statistics, now: Statistics) {
        let add = |sum: &AtomicU64, before: u64, now: u64| {
            sum.fetch_add(now - before, Ordering::Relaxed);
        };
        add(&self.restarts, before.restarts, now.restarts);
        add(&self.commits, before.commits, now.commits);
        add(&self.misses, before.misses, now.misses);
        add(&self.bytes, before.bytes, now.bytes);
        *before = now;
    }

    /// Records a transaction's cache misses and their durations.
    pub(super) fn record_misses(&self, pages: &[(PageNumber, Duration)]) {
        if !pages.is_empty() {
            let mut regions = self.table();
            pages
                .iter()
                .for_each(|(page, time)| regions.record_load(*page, *time));
        }
    }

    /// Records the write set of a transaction that is about to commit.
    pub(super) fn record_writes(&self, writes: &WriteSet) {
        self.table().record_commit(writes);
    }

    /// Returns the counters of each region.
    pub(super) fn regions(&self) -> Vec<RegionCounts> {
        self.table().counts(&[])
    }

    fn table(&self) -> MutexGuard<'_, RegionTable> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the counters in the form of team protocol counters.
    pub(super) fn counts(&self) -> Counts {
        let [restarts, commits, misses, bytes] =
            [&self.restarts, &self.commits, &self.misses, &self.bytes]
                .map(|sum| sum.load(Ordering::Relaxed));
        Counts {
            faults: misses,
            messages: commits + misses,
            bytes,
            fetches: misses,
            diffs: commits,
            restarts,
            ..Counts::default()
        }
    }
}
