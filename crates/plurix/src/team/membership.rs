//! A station's part in its team, for as long as the same workers run there: it lays the program's data out, and has threads that
//! serve the others and keep recovery lines. With a log that outlasts the loss of other stations.
//!
//! ```text
//!   begin ──► lay_out ──► workers run ──────────────────────────────────────────────► end
//!                           │ a station is lost, and they are suspended     ▲
//!                           └─► form anew ──► lay_out ──► play the history ─┘
//! ```

use std::ops::Range;
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use plurix_protocol::team::Consistency;
use plurix_wire::Incarnation;
use plurix_wire::message::team_checkpoint::{TeamCheckpoint, TeamCheckpointError};
use tracing::{info, warn};

use super::atomic_section::{self, TransactionalRegions};
use super::checkpoint_client::{self, CheckpointConnector};
use super::engine::{Core, Engine, ParkedWorkers};
use super::join::{self, Endpoint};
use super::record::{self, Epoch};
use super::region::RegionRecord;
use super::run::{data_name, set_up};
use super::type_erasure::ErasedProgram;
use super::watchdog::Watchdog;
use super::worker_threads::Supervisor;
use super::{TeamError, TeamOptions, host_memory, message_logging};
use crate::error::{Error, ErrorKind, OrCorrupt as _, Result, is_station_error};
use crate::station::Station;

/// See the module's text.
pub(super) struct Membership<'t> {
    pub(super) team: &'t TeamOptions,
    pub(super) program: &'t dyn ErasedProgram,
    pub(super) engine: &'t Arc<Engine>,
    pub(super) epoch: Epoch,
    /// How often the team has formed anew.
    pub(super) restarts: &'t mut u32,
    /// How workers use transactional regions, if there are some.
    pub(super) tx_regions: Option<Arc<TransactionalRegions>>,
    /// What they share if the station keeps a log.
    pub(super) parked: Option<Arc<ParkedWorkers>>,
    endpoint: &'t mut Endpoint,
    service: Option<JoinHandle<()>>,
    /// Those that end with the formation.
    threads: Vec<JoinHandle<()>>,
    /// Dropping it stops the watchdog.
    watchdog: Option<Sender<()>>,
}

impl<'t> Membership<'t> {
    pub(super) fn new(
        (team, program): (&'t TeamOptions, &'t dyn ErasedProgram),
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
            tx_regions: None,
            parked: None,
            endpoint,
            service: None,
            threads: Vec::new(),
            watchdog: None,
        }
    }

    /// The incarnation in which this station takes part.
    pub(super) fn incarnation(&self) -> Incarnation {
        self.endpoint.incarnation
    }

    /// The workers of this station.
    pub(super) fn local_workers(&self) -> Range<usize> {
        self.epoch.workers(self.team.total_workers())
    }

    /// Makes all ready for workers; returns the phase that the team goes on with.
    pub(super) fn start(&mut self, station: &mut Station) -> Result<u64> {
        self.service = Some(self.spawn("plurix-team", Engine::serve)?);
        let phase = self.start_epoch(station)?;
        if self.engine.with(|core| core.peer.message_log().is_some()) {
            self.parked = Some(Arc::new(ParkedWorkers::new(self.local_workers())));
        }
        Ok(phase)
    }

    /// The workers have ended, or never began; perhaps for an `error`.
    pub(super) fn finish(mut self, error: Option<&Error>) {
        match error.map(|error| (error.kind(), is_recoverable(error))) {
            // Others find this one lost, and form another team with it.
            Some((kind, is_recoverable)) if is_recoverable || is_station_error(kind) => {
                self.engine.abandon()
            }
            Some((ErrorKind::Team(reason), _)) => self.engine.abort((**reason).clone()),
            Some(_) => self.engine.abort(TeamError::WorkerFailed),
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
        let thread = std::thread::Builder::new().name(name.to_owned());
        let spawned = thread.spawn(move || run(&engine));
        Ok(spawned.map_err(ErrorKind::system)?)
    }

    fn stop_epoch_threads(&mut self) {
        self.watchdog = None;
        self.engine.with(|core| core.checkpoints.mailbox().close());
        for thread in self.threads.drain(..) {
            // A panic there has been printed; there is nothing to add.
            let _ = thread.join();
        }
    }

    /// Takes this station's place in a formation; returns the phase that it goes on with.
    fn start_epoch(&mut self, station: &mut Station) -> Result<u64> {
        let (team, epoch) = (self.team, &self.epoch);
        let (rank, size) = (epoch.rank, epoch.size());
        info!(target: "plurix::team", team = team.name, rank, size, "the team has formed");
        let watchdog = Watchdog::new(station.watch_session(), &team.name, epoch);
        let (stop, stopped) = channel();
        self.watchdog = Some(stop);
        let watch = move |engine: &Engine| watchdog.run(engine, &stopped);
        self.threads.push(self.spawn("plurix-watchdog", watch)?);
        let connector = join::checkpoint_connector(station, epoch, team);
        if let Some(connector) = connector.clone() {
            let mailbox = self.engine.with(|core| core.checkpoints.mailbox().clone());
            let run_client = move |engine: &Engine| {
                checkpoint_client::CheckpointDriver::new(engine, mailbox, &connector).run()
            };
            self.threads.push(self.spawn("plurix-lines", run_client)?);
        }
        let (phase, regions) = self.init_regions(station, connector.as_ref())?;
        let is_transactional =
            |region: &RegionRecord| region.consistency() == Consistency::Transactional;
        let is_transactional = regions.iter().any(is_transactional);
        if is_transactional {
            // Transactions cannot be played again.
            self.engine.with(|core| core.peer.take_message_log());
            if rank == 0 {
                atomic_section::roll_back(station, team, &self.epoch, phase)?;
            }
        }
        message_logging::exchange_determinants(self.engine, phase, size, self.local_workers())?;
        if is_transactional {
            station.latest()?;
            self.tx_regions = Some(Arc::new(TransactionalRegions::new(
                station,
                team,
                &self.epoch,
                &regions,
            )?));
        }
        Ok(phase)
    }

    /// Lays the program's data out, unless that was done, and tells the protocol of its regions, and of the
    /// recovery line that they begin as. Returns the phase behind that, and the regions.
    fn init_regions(
        &self,
        station: &mut Station,
        connector: Option<&CheckpointConnector>,
    ) -> Result<(u64, Vec<RegionRecord>)> {
        let Self {
            team,
            program,
            engine,
            ..
        } = *self;
        let epoch = &self.epoch;
        let name = &team.name;
        let mut checkpoint = None;
        if epoch.rank == 0 {
            // All go on from the line that the first one is told of, whatever becomes of the page server.
            if let Some((epoch, found)) = connector.map(latest_checkpoint).transpose()? {
                let mut bytes = epoch.to_le_bytes().to_vec();
                if let Some(found) = found {
                    bytes.extend_from_slice(&found.number.0.to_le_bytes());
                    bytes.extend_from_slice(&found.state);
                }
                checkpoint = Some(bytes);
            }
            set_up(station, team, program, &|_| Ok(()))?;
        }
        engine.station_barrier(checkpoint)?;
        station.latest()?;
        let regions = station.transaction(|tx| {
            let regions = record::regions(tx, name)?;
            program.load_data(tx, &data_name(name))?;
            regions.or_corrupt("team")
        })?;
        let phase = engine.with(Core::resume_from_checkpoint)?;
        host_memory::negotiate(engine, epoch, team, &regions)?;
        engine.with(|core| {
            let disjoint = regions.iter().all(|region| {
                core.regions.add(region.range());
                let region = region.to_protocol();
                region.is_none_or(|region| core.peer.add_region(region))
            });
            match disjoint {
                true => Ok(()),
                false => Err(Error::from(ErrorKind::Corrupt { what: "team" })),
            }
        })?;
        Ok((phase, regions))
    }

    /// Forms the team anew beneath suspended workers, and has their history played.
    fn rejoin(&mut self, station: &mut Station, reason: &TeamError) -> Result<()> {
        warn!(target: "plurix::team", team = self.team.name, error = %reason, "the team forms anew; the workers here stay");
        *self.restarts += 1;
        self.stop_epoch_threads();
        let (resources, epoch) = join::connect(station, self.team, self.endpoint)?;
        // Others have taken it for dead, and it has another place now.
        if epoch.rank != self.epoch.rank {
            return Err(TeamError::ReplayIncomplete.into());
        }
        self.epoch = epoch;
        self.engine.begin_epoch(resources)?;
        self.start_epoch(station)?;
        let local_workers = self.local_workers();
        let replay = move |engine: &Engine| message_logging::replay(engine, &local_workers);
        self.threads.push(self.spawn("plurix-history", replay)?);
        Ok(())
    }
}

impl Supervisor for Membership<'_> {
    fn on_start(&mut self, waker: Weak<Sender<()>>) {
        // Workers that spread go to other stations, which their threads cannot.
        if let Some(parked) = self
            .parked
            .as_ref()
            .filter(|_| !self.team.shrink_on_failure)
        {
            self.engine.enable_suspension(parked, waker);
        }
    }

    fn on_wakeup(&mut self, station: &mut Station) -> Result<()> {
        while let Some(reason) = self.engine.suspension_cause() {
            let rejoined = self.rejoin(station, &reason);
            match rejoined.as_ref().map_err(Error::kind) {
                // One more was lost.
                Err(ErrorKind::Team(reason))
                    if matches!(**reason, TeamError::PeerFailed { .. }) => {}
                _ => rejoined?,
            }
        }
        Ok(())
    }

    fn abort(&mut self) {
        self.engine.abandon();
        self.tx_regions
            .iter()
            .for_each(|tx_regions| tx_regions.sessions.interrupt_all());
    }
}

/// Whether a station was lost, or something else that the next formation can do without.
pub(super) fn is_recoverable(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Team(reason) if reason.is_recoverable())
}

/// What the page server calls the team that begins, and the line that it goes on from. To meet again would
/// not bring back one that was forgotten.
fn latest_checkpoint(
    connector: &CheckpointConnector,
) -> std::result::Result<(u64, Option<TeamCheckpoint>), TeamError> {
    connector.get_latest().map_err(|error| match error {
        TeamError::CheckpointLost(TeamCheckpointError::BaseMismatch(checkpoint)) => {
            TeamError::CheckpointExpired(checkpoint)
        }
        error => error,
    })
}
