//! A station's membership in a team, which lasts as long as the station runs the same workers. It
//! initializes the regions and owns the background threads. With message logging, it survives the
//! failure of other stations.
//!
//! ```text
//!   start ──► init_regions ──► workers run ─────────────────────────────────────────► finish
//!                                │ a peer fails, and the workers are suspended   ▲
//!                                └─► new epoch ──► init_regions ──► log replay ──┘
//! ```

pub(super) mod join;
pub(super) mod mesh;
pub(super) mod watchdog;
pub(super) mod worker_endpoint;

use std::ops::Range;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Instant;

use plurix_checkpoint::CheckpointConnector;
use plurix_protocol::team::Consistency;
use tracing::{info, warn};

use super::engine::{Engine, ParkedWorkers};
use super::record::{self, Epoch};
use super::recovery::checkpoint_thread::CheckpointDriver;
use super::recovery::message_logging;
use super::region::{RegionRecord, any_region_is};
use super::run::type_erasure::ErasedProgram;
use super::run::worker_threads::Supervisor;
use super::run::{data_name, set_up};
use super::statistics::recovery_timer::RecoveryTimer;
use super::{TeamError, TeamOptions};
use crate::checkpoint::request;
use crate::error::{
    Error, OrCorrupt as _, Result, corrupt_if, is_checkpoint_unavailable, is_station_error,
};
use crate::station::Station;
use crate::threading::spawn_named;
use join::Endpoint;
use watchdog::Watchdog;

/// The state and background threads of one station in a team.
pub(super) struct Membership<'t> {
    pub(super) team: &'t TeamOptions,
    pub(super) program: &'t dyn ErasedProgram,
    pub(super) engine: &'t Arc<Engine>,
    pub(super) epoch: Epoch,
    /// Number of times that the team has re-formed.
    pub(super) restarts: &'t mut u32,
    pub(super) timer: &'t RecoveryTimer,
    /// Set if the team has transactional regions.
    pub(super) is_mixed: bool,
    /// State that the workers share if message logging is enabled.
    pub(super) parked: Option<Arc<ParkedWorkers>>,
    pub(super) endpoint: &'t mut Endpoint,
    service: Option<JoinHandle<()>>,
    /// Threads that stop at the end of the current epoch.
    threads: Vec<JoinHandle<()>>,
    /// Dropping it stops the watchdog.
    watchdog: Option<Sender<()>>,
}

/// Where a team resumes in a new epoch.
#[derive(Clone, Copy)]
struct Start {
    /// The first phase to run.
    phase: u64,
    /// The highest [`RecoveryTimer::frontier`] of the stations.
    frontier: u64,
}

impl<'t> Membership<'t> {
    pub(super) fn new(
        (team, program, timer): (&'t TeamOptions, &'t dyn ErasedProgram, &'t RecoveryTimer),
        endpoint: &'t mut Endpoint,
        engine: &'t Arc<Engine>,
        epoch: Epoch,
        restarts: &'t mut u32,
    ) -> Self {
        Self {
            team,
            program,
            engine,
            epoch,
            restarts,
            timer,
            is_mixed: false,
            parked: None,
            endpoint,
            service: None,
            threads: Vec::new(),
            watchdog: None,
        }
    }

    /// Returns the indices of the workers that run on this station.
    pub(super) fn local_workers(&self) -> Range<usize> {
        self.epoch.workers(self.team.total_workers())
    }

    /// Prepares the station for its workers. Returns the phase at which the team resumes.
    pub(super) fn start(&mut self, station: &mut Station) -> Result<u64> {
        let formed = Instant::now();
        self.service = Some(self.spawn("plurix-team", Engine::serve)?);
        let Start { phase, frontier } = self.start_epoch(station)?;
        self.timer.start(formed, phase, frontier);
        if self.engine.with(|core| core.peer.message_log().is_some()) {
            self.parked = Some(Arc::new(ParkedWorkers::new(self.local_workers())));
        }
        Ok(phase)
    }

    /// Shuts down after the workers have stopped or failed to start. `error` is the cause, if any.
    pub(super) fn finish(mut self, error: Option<&Error>) {
        let is_supervised = self.team.exit_after_failure.is_some();
        match error {
            // Leave without aborting the team, so that the peers treat this station as failed and
            // re-form the team.
            Some(it) if is_recoverable(it) || is_station_error(it.kind()) => self.engine.abandon(),
            // A supervised team is stopped or retried as a whole. Aborting it would make the peers
            // record their work as failed.
            Some(it) if is_checkpoint_unavailable(it) && is_supervised => self.engine.abandon(),
            Some(error) => {
                let reason = error.team().cloned();
                self.engine.abort(reason.unwrap_or(TeamError::WorkerFailed));
            }
            None => {}
        }
        self.engine.shutdown();
        self.threads.extend(self.service.take());
        self.stop_epoch_threads();
    }

    fn spawn(
        &self,
        name: &str,
        run: impl FnOnce(&Engine) + Send + 'static,
    ) -> Result<JoinHandle<()>> {
        let engine = Arc::clone(self.engine);
        spawn_named(name, move || run(&engine))
    }

    fn stop_epoch_threads(&mut self) {
        self.watchdog = None;
        self.engine.with(|core| core.checkpoints.mailbox.close());
        for thread in self.threads.drain(..) {
            // If the thread panicked, the panic has already been printed.
            let _ = thread.join();
        }
    }

    fn start_epoch(&mut self, station: &mut Station) -> Result<Start> {
        let (team, epoch) = (self.team, &self.epoch);
        let (rank, size) = (epoch.rank, epoch.size());
        info!(target: "plurix::team", team = team.name, rank, size, "team formed");
        let watchdog = Watchdog::new(station.watch_session(), &team.name, epoch);
        let (stop, stopped) = channel();
        self.watchdog = Some(stop);
        let watch = move |engine: &Engine| watchdog.run(engine, &stopped);
        self.threads.push(self.spawn("plurix-watchdog", watch)?);
        let connector = join::checkpoint_connector(station, epoch, team);
        if let Some(connector) = connector.clone() {
            let mailbox = self.engine.with(|core| core.checkpoints.mailbox.clone());
            let run_client =
                move |engine: &Engine| CheckpointDriver::new(engine, mailbox, &connector).run();
            self.threads.push(self.spawn("plurix-ckpt", run_client)?);
        }
        let (start, regions) = self.init_regions(station, connector.as_ref())?;
        self.is_mixed = any_region_is(&regions, Consistency::Transactional);
        let workers = self.local_workers();
        message_logging::exchange_determinants(self.engine, start.phase, size, workers)?;
        Ok(start)
    }

    /// Runs the program's setup if necessary, and registers the regions and the checkpoint to
    /// restore with the protocol. Returns where the team resumes, and the regions.
    fn init_regions(
        &self,
        station: &mut Station,
        connector: Option<&CheckpointConnector>,
    ) -> Result<(Start, Vec<RegionRecord>)> {
        let (team, program, engine, epoch) = (self.team, self.program, self.engine, &self.epoch);
        let name = &team.name;
        // Every station contributes its frontier. Rank 0 appends the checkpoint.
        let mut bytes = self.timer.frontier().to_le_bytes().to_vec();
        if epoch.rank == 0 {
            // Only rank 0 asks the page server for the latest checkpoint, so that all stations use
            // the same one even if the page server fails in between.
            if let Some(connector) = connector {
                let (epoch, found) = connector.get_latest()?;
                bytes.extend_from_slice(&epoch.to_le_bytes());
                if let Some(found) = found {
                    bytes.extend_from_slice(&found.number.0.to_le_bytes());
                    bytes.extend_from_slice(&found.state);
                }
            }
            let regions = station.transaction(|tx| record::regions(tx, name))?;
            if regions.is_some() {
                engine.with(|core| core.checkpoints.scheduler.on_restart());
            }
            set_up(station, team, program, &|_| Ok(()))?;
        }
        let contributions = engine.station_barrier(Some(bytes))?;
        let parts = (contributions.iter().flatten()).filter_map(|bytes| bytes.split_first_chunk());
        let (frontiers, checkpoints): (Vec<&[u8; 8]>, Vec<&[u8]>) = parts.unzip();
        let frontiers = frontiers.into_iter().copied().map(u64::from_le_bytes);
        let frontier = frontiers.max().unwrap_or(0);
        station.latest()?;
        let regions = station.transaction(|tx| {
            let regions = record::regions(tx, name)?;
            program.load_data(tx, &data_name(name))?;
            regions.or_corrupt("team")
        })?;
        let phase = engine.with(|core| core.resume_from_checkpoint(&checkpoints.concat()))?;
        let are_disjoint = engine.with(|core| {
            regions.iter().all(|region| {
                core.regions.add(region.range());
                core.peer.add_region(region.to_protocol())
            })
        });
        corrupt_if(!are_disjoint, "team")?;
        Ok((Start { phase, frontier }, regions))
    }

    /// Re-forms the team while the local workers are suspended, and starts replaying their logs.
    fn rejoin(&mut self, station: &mut Station, reason: &TeamError) -> Result<()> {
        warn!(target: "plurix::team", team = self.team.name, error = %reason, "re-forming the team; local workers are suspended");
        *self.restarts += 1;
        self.stop_epoch_threads();
        let (resources, epoch) = join::connect(station, self.team, self.endpoint)?;
        // The station was declared failed and now has another rank, so its log does not apply.
        if epoch.rank != self.epoch.rank {
            return Err(TeamError::ReplayIncomplete.into());
        }
        self.epoch = epoch;
        self.engine.begin_epoch(resources)?;
        self.start_epoch(station)?;
        let local_workers = self.local_workers();
        let replay = move |engine: &Engine| message_logging::replay(engine, &local_workers);
        self.threads.push(self.spawn("plurix-replay", replay)?);
        Ok(())
    }
}

impl Supervisor for Membership<'_> {
    fn on_start(&mut self, waker: Weak<Sender<()>>) {
        if let Some(parked) = &self.parked {
            self.engine.enable_suspension(parked, waker);
        }
    }

    fn on_wakeup(&mut self, station: &mut Station) -> Result<()> {
        while let Some(reason) = self.engine.suspension_cause() {
            let rejoined = self.rejoin(station, &reason);
            match rejoined.as_ref().err().and_then(Error::team) {
                // Another station failed during recovery, so retry.
                Some(TeamError::PeerFailed { .. }) => {}
                _ => rejoined?,
            }
        }
        Ok(())
    }

    fn poll(&mut self, station: &mut Station) -> Result<()> {
        if self.epoch.rank == 0 && self.team.checkpoints.is_some() {
            let number = station.transaction(|tx| request::latest(tx))?;
            self.engine
                .with(|core| core.checkpoints.scheduler.on_request(number));
        }
        Ok(())
    }

    fn abort(&mut self) {
        self.engine.abandon();
    }
}

/// Returns whether the team can recover from `error` by starting a new epoch.
pub(super) fn is_recoverable(error: &Error) -> bool {
    error.team().is_some_and(TeamError::is_recoverable)
}
