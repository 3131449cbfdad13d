//! Additional cluster sessions in which a team's workers run transactions, and their counters. Each
//! session is a separate [`Station`] in the same process.

use std::sync::{Arc, Mutex, MutexGuard};

use plurix_net::Address;

use crate::error::Result;
use crate::session::{Interrupt, Options};
use crate::station::{Station, Statistics};
use crate::team::run::worker_threads::Supervisor;
use crate::team::statistics::costs::{Costs, LostTime};
use crate::team::statistics::region_counts::RegionTable;
use crate::team::{Counts, TeamError, TeamOptions};
use crate::threading::MutexExt as _;

/// The address and options with which worker sessions join the cluster.
pub(super) struct JoinConfig {
    address: Address,
    options: Options,
}

impl JoinConfig {
    pub(super) fn for_station(station: &Station, team: &TeamOptions) -> Result<Self> {
        let route = station.route.as_ref();
        let address = route.ok_or(TeamError::NoServerAddress)?.address();
        let mut options = station.shared.driver().options.clone();
        // Worker sessions have no station number, and do not count as workers of the cluster.
        options.station = None;
        options.observer = true;
        options.spin = team.spin;
        // The team is already running, so wait out an election or a slow handshake as long as a
        // reconnect would, instead of failing this station.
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
    /// Counters summed over all sessions.
    counts: Mutex<Counts>,
    /// Messages and bytes exchanged with the page server, summed over all sessions.
    traffic: Mutex<(u64, u64)>,
    regions: Mutex<RegionTable>,
}

/// The counters of a session when they were last added to those of all sessions.
pub(super) struct Reported {
    statistics: Statistics,
    traffic: (u64, u64),
}

impl Reported {
    pub(super) fn of(session: &Station) -> Self {
        Self {
            statistics: session.statistics(),
            traffic: session.traffic(),
        }
    }
}

#[derive(Default)]
struct OpenSessions {
    interrupts: Vec<Interrupt>,
    is_interrupted: bool,
}

impl WorkerSessions {
    pub(super) fn for_station(station: &Station, team: &TeamOptions) -> Result<Self> {
        Ok(Self {
            config: JoinConfig::for_station(station, team)?,
            joined: Mutex::default(),
            counts: Mutex::default(),
            traffic: Mutex::default(),
            regions: Mutex::default(),
        })
    }

    pub(super) fn join(self: &Arc<Self>) -> Result<Station> {
        let mut station = self.config.join()?;
        let all = Arc::clone(self);
        let observe = move |writes: &_| all.regions().record_commit(writes);
        station.write_hook = Some(Box::new(observe));
        let interrupt = station.interrupt_handle();
        let mut joined = self.joined.lock_unpoisoned();
        if joined.is_interrupted {
            interrupt.interrupt();
        }
        joined.interrupts.push(interrupt);
        Ok(station)
    }

    /// Interrupts all current and future sessions.
    pub(super) fn interrupt_all(&self) {
        let mut joined = self.joined.lock_unpoisoned();
        joined.is_interrupted = true;
        joined.interrupts.iter().for_each(Interrupt::interrupt);
    }

    /// Adds to the counters what `session` has done since it was `reported`, and updates
    /// `reported`.
    pub(super) fn add_statistics(&self, session: &Station, reported: &mut Reported) {
        let previous = std::mem::replace(reported, Reported::of(session));
        let mut traffic = self.traffic.lock_unpoisoned();
        traffic.0 += reported.traffic.0 - previous.traffic.0;
        traffic.1 += reported.traffic.1.saturating_sub(previous.traffic.1);
        let (now, before) = (reported.statistics, previous.statistics);
        let (commits, misses) = (now.commits - before.commits, now.misses - before.misses);
        let mut counts = self.counts.lock_unpoisoned();
        counts.faults += misses;
        counts.fetches += misses;
        counts.diffs += commits;
        counts.messages += commits + misses;
        counts.bytes += now.bytes - before.bytes;
        counts.restarts += now.restarts - before.restarts;
    }

    pub(super) fn costs(&self) -> Costs {
        Costs::new(*self.traffic.lock_unpoisoned(), LostTime::default(), 1)
    }

    pub(super) fn counts(&self) -> Counts {
        *self.counts.lock_unpoisoned()
    }

    pub(super) fn regions(&self) -> MutexGuard<'_, RegionTable> {
        self.regions.lock_unpoisoned()
    }
}

impl Supervisor for &WorkerSessions {
    fn abort(&mut self) {
        self.interrupt_all();
    }
}
