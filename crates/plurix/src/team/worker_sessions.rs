//! More stations of a process, by which the workers of a team run transactions, and what these have done.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plurix_net::Address;
use plurix_wire::{PageNumber, WriteSet};

use super::region_counts::RegionTable;
use super::worker_threads::Supervisor;
use super::{Counts, RegionCounts, TeamError, TeamOptions};
use crate::error::Result;
use crate::session::{Interrupt, Options};
use crate::station::{Station, Statistics, WriteHook};

/// How more stations of this process join.
pub(super) struct JoinConfig {
    address: Address,
    options: Options,
}

impl JoinConfig {
    /// As `station` has.
    pub(super) fn for_station(station: &Station, team: &TeamOptions) -> Result<Self> {
        let address = station
            .route
            .as_ref()
            .ok_or(TeamError::NoServerAddress)?
            .address();
        let mut options = station.shared.driver().options().clone();
        // None has its number, and the cluster has no more workers by that.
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

/// The stations that workers have joined with, which end together.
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

/// What the workers' stations have done.
#[derive(Default)]
pub(super) struct SessionCounters {
    restarts: AtomicU64,
    commits: AtomicU64,
    misses: AtomicU64,
    bytes: AtomicU64,
    regions: Mutex<RegionTable>,
}

impl WorkerSessions {
    /// Those of the workers at `station`, whose team has these regions.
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

    /// Joins with one more.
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

    /// Ends all that the workers do or wait for.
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
    /// Adds what a station has done since it had done what is in `before`.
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

    /// A transaction has waited for these pages.
    pub(super) fn record_misses(&self, pages: &[(PageNumber, Duration)]) {
        if !pages.is_empty() {
            let mut regions = self.table();
            pages
                .iter()
                .for_each(|(page, time)| regions.record_load(*page, *time));
        }
    }

    /// A transaction is about to commit this.
    pub(super) fn record_writes(&self, writes: &WriteSet) {
        self.table().record_commit(writes);
    }

    /// What was done for each region.
    pub(super) fn regions(&self) -> Vec<RegionCounts> {
        self.table().counts(&[])
    }

    fn table(&self) -> MutexGuard<'_, RegionTable> {
        self.regions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The same in a team's words.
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
