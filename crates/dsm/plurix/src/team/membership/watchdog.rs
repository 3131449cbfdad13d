//! Drives a station's [`FailureDetector`], and reports what its team is waiting for.
//!
//! While the team forms, the station's own thread polls a [`Watchdog`]. Afterwards a dedicated
//! thread does, because the workers and the station's thread may all be blocked on a failed peer.

use std::net::{TcpStream, ToSocketAddrs};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use plurix_net::Address;
use plurix_protocol::Time;
use plurix_protocol::team::liveness::Verdict::{Excluded, Fenced, LinkStalled, PeerFailed};
use plurix_protocol::team::liveness::{FailureDetector, Participant, PeerAction, Verdict};
use plurix_wire::Rank;
use plurix_wire::message::introspection::{CheckpointTiming, TeamHealth};
use tracing::warn;

use crate::error::Result;
use crate::session::SessionWatch;
use crate::station::Station;
use crate::team::TeamError;
use crate::team::engine::Engine;
use crate::team::record::{self, Epoch};
use crate::team::statistics::wait_time::ns;
use crate::threading::spawn_named;

/// Interval between two checks of the membership. It adds to the recovery time.
const PERIOD: Duration = Duration::from_millis(20);
/// Interval between two checks of the engine's state. Each check takes the driver lock, which may
/// delay the workers.
const ENGINE_PERIOD: Duration = Duration::from_millis(100);
/// Time after which an incomplete team is reported.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// A checkpoint is overdue after two checkpoint intervals plus this time.
const OVERDUE_GRACE: Duration = Duration::from_secs(5);

/// A rank, and whether it answered a probe.
type ProbeResult = (Rank, bool);

/// Publishes the warnings of one team, and withdraws them when it is dropped.
pub(crate) struct Warnings {
    session: SessionWatch,
    team: String,
    /// Since when the team has been incomplete, as far as this station has checked.
    incomplete_since: Option<Instant>,
    /// Published with the next call of [`set`](Self::set).
    checkpoints: Option<CheckpointTiming>,
    current: TeamHealth,
}

impl Warnings {
    pub(crate) fn new(session: SessionWatch, team: &str) -> Self {
        Self {
            session,
            team: team.to_owned(),
            incomplete_since: None,
            checkpoints: None,
            current: TeamHealth::default(),
        }
    }

    /// Warns if ranks of the team have been vacant for several seconds.
    pub(crate) fn check_vacancies(&mut self, station: &mut Station, size: u16) -> Result<()> {
        let (missing, has_formed) = station.transaction(|tx| record::vacancies(tx, &self.team))?;
        let since = self.incomplete_since.unwrap_or_else(Instant::now);
        self.incomplete_since = (missing > 0).then_some(since);
        let is_long = missing > 0 && since.elapsed() > REPORT_AFTER;
        let warning = is_long.then(|| format!("waiting for {missing} of {size} stations to join"));
        // A team that has not formed cannot shrink, so its launcher need not wait for that.
        self.publish(warning, None, is_long || !has_formed);
        Ok(())
    }

    /// Replaces the warning. `overdue` is the age of the last checkpoint if the next one is
    /// overdue.
    pub(crate) fn set(&mut self, warning: Option<String>, overdue: Option<Duration>) {
        self.publish(warning, overdue, false);
    }

    fn publish(&mut self, warning: Option<String>, overdue: Option<Duration>, is_incomplete: bool) {
        let health = TeamHealth {
            warning: warning.map(|text| format!("team {}: {text}", self.team)),
            is_incomplete,
            checkpoint_overdue_ms: overdue.map_or(0, |age| age.as_millis() as u64),
            checkpoints: self.checkpoints,
            program: None,
        };
        if health == self.current {
            return;
        }
        if let Some(warning) = &health.warning
            && health.warning != self.current.warning
        {
            warn!(target: "plurix::team", "{warning}");
        }
        self.session.set_health(health.clone());
        self.current = health;
    }
}

impl Drop for Warnings {
    fn drop(&mut self) {
        self.checkpoints = None;
        self.set(None, None);
    }
}

/// Failure detection for one membership epoch of a team.
pub(crate) struct Watchdog {
    detector: FailureDetector,
    warnings: Warnings,
    rank: Rank,
    addresses: Vec<Address>,
    origin: Instant,
    probes: (Sender<ProbeResult>, Receiver<ProbeResult>),
    /// Ranks to which a heartbeat is due.
    heartbeats: Vec<Rank>,
}

impl Watchdog {
    pub(crate) fn new(session: SessionWatch, team: &str, epoch: &Epoch) -> Self {
        let mut hosts: Vec<&str> = epoch.addresses.iter().map(Address::host).collect();
        hosts.sort_unstable();
        hosts.dedup();
        let stations = epoch.incarnations.iter().zip(&epoch.addresses);
        let participants = stations.map(|(incarnation, address)| Participant {
            incarnation: *incarnation,
            host: hosts.partition_point(|host| *host < address.host()) as u16,
        });
        let participants: Vec<_> = participants.collect();
        let rank = Rank(epoch.rank);
        Self {
            detector: FailureDetector::new(Time(0), session.failure_timeout(), rank, &participants),
            warnings: Warnings::new(session, team),
            rank,
            addresses: epoch.addresses.clone(),
            origin: Instant::now(),
            probes: channel(),
            heartbeats: Vec::new(),
        }
    }

    /// Checks the peers while the team connects. The ranks in `connected` need no probe.
    ///
    /// # Errors
    /// [`TeamError::Excluded`] or [`TeamError::Fenced`] if this station must leave the team.
    pub(crate) fn check_connecting(&mut self, connected: &[Rank]) -> Result<(), TeamError> {
        let now = self.now();
        for rank in connected {
            self.detector.on_received(now, *rank);
        }
        let verdict = self.tick();
        self.heartbeats.clear();
        self.warnings.set(self.partition(), None);
        match verdict {
            Some(verdict @ (Excluded(_) | Fenced)) => Err(self.error(verdict)),
            // Ignore verdicts about peers: the caller detects a failed peer from the team's record
            // in the heap, and has its own timeout.
            _ => Ok(()),
        }
    }

    /// Watches the team of `engine` until it fails, or until the sender of `stop` is dropped.
    pub(crate) fn run(mut self, engine: &Engine, stop: &Receiver<()>) {
        let mut received = vec![0; self.addresses.len()];
        let mut checkpoints = CheckpointClock::default();
        let mut engine_due = Instant::now();
        let period = super::mesh::scale_period(PERIOD, self.addresses.len()).min(ENGINE_PERIOD);
        while stop.recv_timeout(period) == Err(RecvTimeoutError::Timeout) {
            if Instant::now() >= engine_due || !self.heartbeats.is_empty() {
                engine_due = Instant::now() + ENGINE_PERIOD;
                self.forget_departed(engine);
                self.exchange_heartbeats(engine, &mut received);
                let mut overdue = None;
                if self.rank == Rank(0) {
                    overdue = checkpoints.overdue(engine);
                    self.warnings.checkpoints =
                        engine.with(|core| core.checkpoints.timing(core.peer.dirty_pages()));
                }
                let (warning, age) = overdue.unzip();
                self.warnings.set(self.partition().or(warning), age);
            }
            match self.tick() {
                None => {}
                // A peer that has just left the team normally has not failed, so only stop
                // monitoring it.
                Some(PeerFailed(rank) | LinkStalled(rank) | Excluded(rank))
                    if engine.with(|core| core.peer.has_left(rank)) =>
                {
                    self.detector.forget(rank)
                }
                Some(verdict) => return engine.report_failure(self.error(verdict)),
            }
        }
    }

    /// Stops monitoring the peers that have left the team, whose silence is harmless.
    fn forget_departed(&mut self, engine: &Engine) {
        engine.with(|core| {
            let ranks = (0..self.addresses.len() as u16).map(Rank);
            for rank in ranks.filter(|rank| core.peer.has_left(*rank)) {
                self.detector.forget(rank);
            }
        });
    }

    /// Sends the heartbeats that are due, and reports to the detector which links have received
    /// bytes.
    fn exchange_heartbeats(&mut self, engine: &Engine, received: &mut [u64]) {
        if self.heartbeats.is_empty() {
            return;
        }
        // Heartbeats become due on all links between hosts at the same time, so `ranks` covers
        // every link that the detector monitors.
        let ranks = std::mem::take(&mut self.heartbeats);
        for (rank, total) in engine.send_heartbeats(&ranks) {
            if std::mem::replace(&mut received[usize::from(rank.0)], total) != total {
                self.detector.on_received(self.now(), rank);
            }
        }
    }

    fn tick(&mut self) -> Option<Verdict> {
        for (rank, is_reachable) in self.probes.1.try_iter() {
            self.detector.probed(rank, is_reachable);
        }
        let view = self.warnings.session.view();
        let verdict = self.detector.tick(self.now(), &view);
        while let Some(action) = self.detector.poll() {
            match action {
                PeerAction::Heartbeat(rank) => self.heartbeats.push(rank),
                PeerAction::Probe(rank) => self.probe(rank),
            }
        }
        verdict
    }

    /// Starts a probe. It runs in its own thread, because it blocks if the peer's host is down.
    fn probe(&self, rank: Rank) {
        let (address, results) = (self.address(rank).to_string(), self.probes.0.clone());
        let timeout = Duration::from_nanos(self.warnings.session.failure_timeout().0 / 2);
        let probe = move || {
            let mut sockets = address.to_socket_addrs().into_iter().flatten();
            let is_reachable = sockets.any(|it| TcpStream::connect_timeout(&it, timeout).is_ok());
            // The team may have ended in the meantime.
            let _ = results.send((rank, is_reachable));
        };
        // If the thread cannot start, the detector eventually reports the link as stalled.
        let _ = spawn_named("plurix-probe", probe);
    }

    /// Describes the partition that this station has noticed, if there is one.
    fn partition(&self) -> Option<String> {
        let peer = self.address(self.detector.unreachable()?).host();
        let own = self.address(self.rank).host();
        Some(format!(
            "host {own} cannot reach host {peer}, although both reach the page server; one of \
             them will be excluded"
        ))
    }

    fn error(&self, verdict: Verdict) -> TeamError {
        let lost = |rank, reason: &str| TeamError::PeerFailed {
            rank,
            reason: reason.into(),
        };
        match verdict {
            PeerFailed(rank) => lost(rank, "the cluster has declared it failed"),
            LinkStalled(rank) => lost(rank, "its connection has stopped delivering data"),
            Fenced => TeamError::Fenced,
            Excluded(rank) => TeamError::Excluded {
                host: self.address(self.rank).host().into(),
                peer: self.address(rank).host().into(),
            },
        }
    }

    fn address(&self, rank: Rank) -> &Address {
        &self.addresses[usize::from(rank.0)]
    }

    fn now(&self) -> Time {
        Time(ns(self.origin.elapsed()))
    }
}

/// Measures the running time since the team's last complete checkpoint.
#[derive(Default)]
struct CheckpointClock {
    taken: u64,
    age: Duration,
    checked: Option<Instant>,
}

impl CheckpointClock {
    /// If a checkpoint is overdue, returns the reason and the age of the last one.
    fn overdue(&mut self, engine: &Engine) -> Option<(String, Duration)> {
        let elapsed = self.checked.replace(Instant::now()).map(|at| at.elapsed());
        // A longer gap between two checks means that the process was suspended. That time does not
        // count, because no work was done in it.
        self.age += elapsed.filter(|it| *it < OVERDUE_GRACE).unwrap_or_default();
        engine.with(|core| {
            if std::mem::replace(&mut self.taken, core.checkpoints.taken) != self.taken {
                self.age = Duration::ZERO;
            }
            let interval = core.checkpoints.interval(core.peer.dirty_pages())?;
            let limit = interval.saturating_mul(2).saturating_add(OVERDUE_GRACE);
            let reason = (self.age > limit).then(|| core.checkpoints.overdue_reason())?;
            Some((format!("a checkpoint is overdue: {reason}"), self.age))
        })
    }
}
