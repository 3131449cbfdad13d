//! More stations of a process, by which the workers of a team run transactions, and what these have done.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use plurix_net::Address;
use plurix_wire::{PageNumber, WriteSet};

use super::region_counts::RegionTable;
use super::workers::Care;
use super::{Counts, RegionCounts, TeamError, TeamOptions};
use crate::error::Result;
use crate::session::{Interrupt, Options};
use crate::station::{SeesWrites, Station, Statistics};

/// How more stations of this process join.
pub(super) struct Joining {
    address: Address,
    options: Options,
}

impl Joining {
    /// As `station` has.
    pub(super) fn like(station: &Station, team: &TeamOptions) -> Result<Self> {
        let address = station.reached.as_ref().ok_or(TeamError::NoWay)?.address();
        let mut options = station.shared.driver().options().clone();
        // None has its number, and the cluster has no more workers by that.
        options.station = None;
        options.observer = true;
        options.spin = team.spin;
        // The team is running, so an election or a slow handshake must not end this station.
        options.join_timeout = options.patience;
        Ok(Self { address, options })
    }

    pub(super) fn join(&self) -> Result<Station> {
        Station::join(&self.address, self.options.clone())
    }
}

/// The stations that workers have joined with, which end together.
pub(super) struct Stations {
    joining: Joining,
    joined: Mutex<Joined>,
    pub(super) tally: Tally,
}

#[derive(Default)]
struct Joined {
    interrupts: Vec<Interrupt>,
    has_ended: bool,
}

/// What the workers' stations have done.
#[derive(Default)]
pub(super) struct Tally {
    restarts: AtomicU64,
    commits: AtomicU64,
    misses: AtomicU64,
    bytes: AtomicU64,
    regions: Mutex<RegionTable>,
}

impl Stations {
    /// Those of the workers at `station`, whose team has these regions.
    pub(super) fn like(
        station: &Station,
        team: &TeamOptions,
        regions: RegionTable,
    ) -> Result<Self> {
        Ok(Self {
            joining: Joining::like(station, team)?,
            joined: Mutex::default(),
            tally: Tally {
                regions: Mutex::new(regions),
                ..Tally::default()
            },
        })
    }

    /// Joins with one more.
    pub(super) fn join(self: &Arc<Self>) -> Result<Station> {
        let mut station = self.joining.join()?;
        let all = Arc::clone(self);
        let see = move |writes: &_| all.tally.wrote(writes);
        station.sees_writes = Some(SeesWrites(Box::new(see)));
        let interrupt = station.interrupt_handle();
        let mut joined = self.joined();
        if joined.has_ended {
            interrupt.interrupt();
        }
        joined.interrupts.push(interrupt);
        Ok(station)
    }

    /// Ends all that the workers do or wait for.
    pub(super) fn end(&self) {
        let mut joined = self.joined();
        joined.has_ended = true;
        joined.interrupts.iter().for_each(Interrupt::interrupt);
    }

    fn joined(&self) -> MutexGuard<'_, Joined> {
        self.joined.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Care for &Stations {
    fn give_up(&mut self) {
        self.end();
    }
}

impl Tally {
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
    pub(super) fn missed(&self, pages: &[(PageNumber, Duration)]) {
        if !pages.is_empty() {
            let mut regions = self.table();
            pages
                .iter()
                .for_each(|(page, time)| regions.load(*page, *time));
        }
    }

    /// A transaction is about to commit this.
    pub(super) fn wrote(&self, writes: &WriteSet) {
        self.table().commit(writes);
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
            changes: commits,
            restarts,
            ..Counts::default()
        }
    }
}
