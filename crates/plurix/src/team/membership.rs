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
use plurix_wire::message::recovery_line::{LineRefusal, RecoveryLine};
use tracing::{info, warn};

use super::engine::{Bench, Core, Engine};
use super::form::{self, Door};
use super::keeper::{self, LineClient};
use super::record::{self, Formation};
use super::region::RegionRecord;
use super::run::{data_name, set_up};
use super::steps::{self, Steps};
use super::untyped::Untyped;
use super::watchdog::Watchdog;
use super::workers::Care;
use super::{TeamError, TeamOptions, common, logging};
use crate::error::{Error, ErrorKind, OrCorrupt as _, Result, is_of_station};
use crate::station::Station;

/// See the module's text.
pub(super) struct Membership<'t> {
    pub(super) team: &'t TeamOptions,
    pub(super) program: &'t dyn Untyped,
    pub(super) engine: &'t Arc<Engine>,
    pub(super) formation: Formation,
    /// How often the team has formed anew.
    pub(super) restarts: &'t mut u32,
    /// How workers use transactional regions, if there are some.
    pub(super) steps: Option<Arc<Steps>>,
    /// What they share if the station keeps a log.
    pub(super) bench: Option<Arc<Bench>>,
    door: &'t mut Door,
    service: Option<JoinHandle<()>>,
    /// Those that end with the formation.
    threads: Vec<JoinHandle<()>>,
    /// Dropping it stops the watchdog.
    watchdog: Option<Sender<()>>,
}

impl<'t> Membership<'t> {
    pub(super) fn new(
        (team, program): (&'t TeamOptions, &'t dyn Untyped),
        door: &'t mut Door,
        engine: &'t Arc<Engine>,
        formation: Formation,
        restarts: &'t mut u32,
    ) -> Self {
        Self {
            team,
            program,
            engine,
            formation,
            restarts,
            steps: None,
            bench: None,
            door,
            service: None,
            threads: Vec::new(),
            watchdog: None,
        }
    }

    /// The incarnation in which this station takes part.
    pub(super) fn incarnation(&self) -> Incarnation {
        self.door.incarnation
    }

    /// The workers of this station.
    pub(super) fn crew(&self) -> Range<usize> {
        self.formation.workers(self.team.workers_in_all())
    }

    /// Makes all ready for workers; returns the phase that the team goes on with.
    pub(super) fn begin(&mut self, station: &mut Station) -> Result<u64> {
        self.service = Some(self.spawn("plurix-team", Engine::serve)?);
        let phase = self.take_place(station)?;
        if self.engine.with(|core| core.peer.log().is_some()) {
            self.bench = Some(Arc::new(Bench::new(self.crew())));
        }
        Ok(phase)
    }

    /// The workers have ended, or never began; perhaps for an `error`.
    pub(super) fn end(mut self, error: Option<&Error>) {
        match error.map(|error| (error.kind(), is_loss(error))) {
            // Others find this one lost, and form another team with it.
            Some((kind, is_loss)) if is_loss || is_of_station(kind) => self.engine.abandon(),
            Some((ErrorKind::Team(why), _)) => self.engine.give_up((**why).clone()),
            Some(_) => self.engine.give_up(TeamError::WorkerFailed),
            None => {}
        }
        self.engine.end();
        self.threads.extend(self.service.take());
        self.end_threads();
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

    fn end_threads(&mut self) {
        self.watchdog = None;
        self.engine.with(|core| core.lines.mailbox().end());
        for thread in self.threads.drain(..) {
            // A panic there has been printed; there is nothing to add.
            let _ = thread.join();
        }
    }

    /// Takes this station's place in a formation; returns the phase that it goes on with.
    fn take_place(&mut self, station: &mut Station) -> Result<u64> {
        let (team, formation) = (self.team, &self.formation);
        let (rank, size) = (formation.rank, formation.size());
        info!(target: "plurix::team", team = team.name, rank, size, "the team has formed");
        let watchdog = Watchdog::new(station.watch_session(), &team.name, formation);
        let (stop, stopped) = channel();
        self.watchdog = Some(stop);
        let watch = move |engine: &Engine| watchdog.run(engine, &stopped);
        self.threads.push(self.spawn("plurix-watchdog", watch)?);
        let client = form::line_client(station, formation, team);
        if let Some(client) = client.clone() {
            let mailbox = self.engine.with(|core| core.lines.mailbox().clone());
            let keep = move |engine: &Engine| keeper::Driver::new(engine, mailbox, &client).run();
            self.threads.push(self.spawn("plurix-lines", keep)?);
        }
        let (phase, regions) = self.lay_out(station, client.as_ref())?;
        let has_steps = |region: &RegionRecord| region.consistency() == Consistency::Transactional;
        let has_steps = regions.iter().any(has_steps);
        if has_steps {
            // Transactions cannot be played again.
            self.engine.with(|core| core.peer.take_log());
            if rank == 0 {
                steps::go_back(station, team, &self.formation, phase)?;
            }
        }
        logging::agree(self.engine, phase, size, self.crew())?;
        if has_steps {
            station.latest()?;
            self.steps = Some(Arc::new(Steps::new(
                station,
                team,
                &self.formation,
                &regions,
            )?));
        }
        Ok(phase)
    }

    /// Lays the program's data out, unless that was done, and tells the protocol of its regions, and of the
    /// recovery line that they begin as. Returns the phase behind that, and the regions.
    fn lay_out(
        &self,
        station: &mut Station,
        client: Option<&LineClient>,
    ) -> Result<(u64, Vec<RegionRecord>)> {
        let Self {
            team,
            program,
            engine,
            ..
        } = *self;
        let formation = &self.formation;
        let name = &team.name;
        let mut line = None;
        if formation.rank == 0 {
            // All go on from the line that the first one is told of, whatever becomes of the page server.
            if let Some((formation, found)) = client.map(ask).transpose()? {
                let mut bytes = formation.to_le_bytes().to_vec();
                if let Some(found) = found {
                    bytes.extend_from_slice(&found.number.0.to_le_bytes());
                    bytes.extend_from_slice(&found.state);
                }
                line = Some(bytes);
            }
            set_up(station, team, program, &|_| Ok(()))?;
        }
        engine.meet(line)?;
        station.latest()?;
        let regions = station.transaction(|tx| {
            let regions = record::regions(tx, name)?;
            program.find_data(tx, &data_name(name))?;
            regions.or_corrupt("team")
        })?;
        let phase = engine.with(Core::go_on_from_line)?;
        common::agree(engine, formation, team, &regions)?;
        engine.with(|core| {
            let apart = regions.iter().all(|region| {
                core.regions.add(region.run());
                let region = region.protocol();
                region.is_none_or(|region| core.peer.add_region(region))
            });
            match apart {
                true => Ok(()),
                false => Err(Error::from(ErrorKind::Corrupt { what: "team" })),
            }
        })?;
        Ok((phase, regions))
    }

    /// Forms the team anew beneath suspended workers, and has their history played.
    fn come_back(&mut self, station: &mut Station, why: &TeamError) -> Result<()> {
        warn!(target: "plurix::team", team = self.team.name, error = %why, "the team forms anew; the workers here stay");
        *self.restarts += 1;
        self.end_threads();
        let (ties, formation) = form::connect(station, self.team, self.door)?;
        // Others have taken it for dead, and it has another place now.
        if formation.rank != self.formation.rank {
            return Err(TeamError::ShortLog.into());
        }
        self.formation = formation;
        self.engine.renew(ties)?;
        self.take_place(station)?;
        let crew = self.crew();
        let play = move |engine: &Engine| logging::play_history(engine, &crew);
        self.threads.push(self.spawn("plurix-history", play)?);
        Ok(())
    }
}

impl Care for Membership<'_> {
    fn begin(&mut self, bell: Weak<Sender<()>>) {
        // Workers that spread go to other stations, which their threads cannot.
        if let Some(bench) = self.bench.as_ref().filter(|_| !self.team.spread) {
            self.engine.let_stay(bench, bell);
        }
    }

    fn attend(&mut self, station: &mut Station) -> Result<()> {
        while let Some(why) = self.engine.suspension() {
            let back = self.come_back(station, &why);
            match back.as_ref().map_err(Error::kind) {
                // One more was lost.
                Err(ErrorKind::Team(why)) if matches!(**why, TeamError::Lost { .. }) => {}
                _ => back?,
            }
        }
        Ok(())
    }

    fn give_up(&mut self) {
        self.engine.abandon();
        self.steps.iter().for_each(|steps| steps.stations.end());
    }
}

/// Whether a station was lost, or something else that the next formation can do without.
pub(super) fn is_loss(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Team(why) if why.is_loss())
}

/// What the page server calls the team that begins, and the line that it goes on from. To meet again would
/// not bring back one that was forgotten.
fn ask(client: &LineClient) -> std::result::Result<(u64, Option<RecoveryLine>), TeamError> {
    client.ask().map_err(|error| match error {
        TeamError::LineLost(LineRefusal::OtherLine(line)) => TeamError::LineForgotten(line),
        error => error,
    })
}
