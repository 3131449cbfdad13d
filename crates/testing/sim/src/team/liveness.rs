//! Drives the protocol's failure detection in the seeds with silent faults.
//!
//! In the other seeds, the simulator ends an epoch at the moment of a failure. Here each station
//! leaves on its own, as in the library, and only because of something that it can observe: a
//! verdict of its `FailureDetector`, a closed link, or a rejection by the page server. The next
//! epoch starts when every station has left or crashed.
//!
//! ```text
//!   tick ──► session's ClusterView ─┬─► FailureDetector ──► heartbeat, probe, or leave the team
//!                                   └─► ConnectionMonitor ──► ping, or reconnect
//! ```

use plurix_protocol::team::liveness::{
    ClusterView, ConnectionAction, ConnectionMonitor, FailureDetector, Participant, PeerAction,
    Verdict,
};
use plurix_protocol::{Span, Time};
use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::team_checkpoint::TeamCheckpointRequest;
use plurix_wire::message::{IncarnationTag, ToLeader};
use plurix_wire::{Generation, Rank};

use super::checkpoints::TEAM;
use crate::event_queue::{Event, TeamTimer};
use crate::network::{Endpoints, Side};
use crate::oracle::Result;
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;

const TICKS_PER_TIMEOUT: u64 = 8;

/// One station's failure detection for one membership epoch.
#[derive(Debug)]
pub(super) struct Detection {
    /// The incarnation with which the station entered the team. Its session may have a newer one.
    pub(super) tag: IncarnationTag,
    detector: FailureDetector,
    monitor: Option<ConnectionMonitor>,
    /// When this station's tick first found that the cluster had removed a member of the team. Only
    /// the detection oracle uses this time.
    removal: Option<Time>,
}

impl World {
    /// Returns whether stations must detect failures on their own.
    pub(crate) fn has_silent_faults(&self) -> bool {
        self.plan.team.silent.is_some()
    }

    fn detection(&mut self, station: usize) -> Option<&mut Detection> {
        self.team.epoch.stations[station].detection.as_mut()
    }

    /// Returns whether `station` has left the current epoch or crashed.
    pub(super) fn has_left_team(&self, station: usize) -> bool {
        self.team.epoch.stations[station].has_left
    }

    fn clock_of(&self, station: usize) -> Time {
        self.members[station].clock.read(self.now)
    }

    fn cluster_view(&self, station: usize) -> ClusterView {
        let process = self.members[station].process.as_ref();
        let view = process.map(|it| it.station.cluster_view(self.clock_of(station)));
        view.unwrap_or_default()
    }

    /// Returns whether the session of every station lists all stations as members. The library
    /// reaches this state in the transaction that reads the team's record.
    pub(super) fn sessions_know_each_other(&self) -> bool {
        let stations = 0..self.members.len();
        let views: Vec<_> = stations.map(|it| self.cluster_view(it)).collect();
        let is_known = |incarnation| views.iter().all(|view| view.members.contains(&incarnation));
        views.iter().all(|it| it.incarnation.is_some_and(is_known))
    }

    /// Starts the failure detectors of a new team, each station on a host of its own.
    pub(super) fn start_detectors(&mut self) {
        if !self.has_silent_faults() {
            return;
        }
        let timeout = self.plan.leader.failure_timeout;
        let tags = Vec::from_iter((0..self.members.len()).map(|it| self.session_tag(it)));
        let participant = |(host, tag): (u16, &IncarnationTag)| Participant {
            incarnation: tag.incarnation,
            host,
        };
        let participants: Vec<_> = (0..).zip(&tags).map(participant).collect();
        for (station, tag) in tags.into_iter().enumerate() {
            let (now, rank) = (self.clock_of(station), Rank(station as u16));
            self.team.epoch.stations[station].detection = Some(Detection {
                tag,
                detector: FailureDetector::new(now, timeout, rank, &participants),
                monitor: None,
                removal: None,
            });
            self.schedule_watch(station);
        }
        self.schedule_silent_fault();
    }

    fn schedule_watch(&mut self, station: usize) {
        let period = Span(self.plan.leader.failure_timeout.0 / TICKS_PER_TIMEOUT);
        self.schedule_team_timer(station, period, TeamTimer::FailureDetector);
    }

    fn schedule_silent_fault(&mut self) {
        if let Some(plan) = &self.plan.team.silent
            && let Some((delay, _)) = plan.faults.last()
        {
            let event = Event::SilentFault(self.team.epoch.number);
            self.queue.push(self.now + *delay, event);
        }
    }

    /// Injects the next planned fault, unless the epoch that it was scheduled for has ended.
    pub(crate) fn next_silent_fault(&mut self, epoch: u64) -> Result<()> {
        let plan = self.plan.team.silent.as_mut();
        let plan = plan.filter(|_| epoch == self.team.epoch.number);
        let Some((_, fault)) = plan.and_then(|it| it.faults.pop()) else {
            return Ok(());
        };
        self.schedule_silent_fault();
        self.on_fault_due(fault)
    }

    /// Ticks a station's failure detector and connection monitor, and carries out their actions.
    pub(crate) fn tick_detectors(&mut self, station: usize) -> Result<()> {
        self.check_liveness(station)?;
        let (now, view) = (self.clock_of(station), self.cluster_view(station));
        let Some(detection) = self.detection(station) else {
            return Ok(());
        };
        let monitor = detection.monitor.as_mut();
        let action = monitor.and_then(|it| it.tick(now, &view));
        if let Some(verdict) = detection.detector.tick(now, &view) {
            return self.act_on_verdict(station, verdict);
        }
        while let Some(action) = self.detection(station).and_then(|it| it.detector.poll()) {
            match action {
                PeerAction::Heartbeat(to) => {
                    self.send_to_peer([station, to.0.into()], &ToPeer::Heartbeat);
                }
                PeerAction::Probe(to) => self.probe(station, to),
            }
        }
        let connection = self.team.epoch.stations[station].checkpointing.connection;
        match (action, connection) {
            (Some(ConnectionAction::Ping), Some(connection)) => {
                let ping = self.team_checkpoint_request(station, TeamCheckpointRequest::Ping);
                self.send(connection, Side::Server, &ping);
            }
            (Some(ConnectionAction::Reconnect), Some(connection)) => {
                self.stats
                    .cover(CoveragePoint::CheckpointConnectionReplaced);
                self.close(connection, Side::Client, true);
                self.on_checkpoint_connection_closed(connection, station);
            }
            _ => {}
        }
        self.schedule_watch(station);
        Ok(())
    }

    /// Tells the failure detector of `station` whether the host of `rank` is reachable. A host's
    /// kernel answers the probe even if its process is paused.
    fn probe(&mut self, station: usize, rank: Rank) {
        let peer = usize::from(rank.0);
        let is_partitioned = self.network.partitioned_until([station, peer]) > Some(self.now);
        let is_reachable = !is_partitioned && !self.team.epoch.stations[peer].has_crashed;
        if let Some(detection) = self.detection(station) {
            detection.detector.probed(rank, is_reachable);
        }
    }

    fn act_on_verdict(&mut self, station: usize, verdict: Verdict) -> Result<()> {
        self.stats.cover(match verdict {
            Verdict::PeerFailed(_) => CoveragePoint::PeerDeclaredFailed,
            Verdict::Fenced => CoveragePoint::StationFenced,
            Verdict::LinkStalled(_) => CoveragePoint::LinkStalled,
            Verdict::Excluded(_) => CoveragePoint::StationExcluded,
        });
        self.leave_team(station, &format!("{verdict:?}"))?;
        if let Verdict::Excluded(rank) = verdict {
            let has_crashed = self.team.epoch.stations[usize::from(rank.0)].has_crashed;
            let was_partitioned = !has_crashed || self.team.epoch.was_partitioned;
            let liveness = &mut self.team.liveness;
            liveness.station_is_excluded(station, was_partitioned)?;
            liveness.failure(self.now);
            self.network.move_host(station);
            self.stop_member(station)?;
        }
        Ok(())
    }

    /// Makes `station` leave the team because of a failure that it has observed.
    pub(crate) fn leave_team(&mut self, station: usize, reason: &str) -> Result<()> {
        if self.team.epoch.has_ended || self.has_left_team(station) {
            return Ok(());
        }
        let lane = Lane::Station(station);
        self.note_at(lane, format_args!("leaves the team: {reason}"));
        // A session may outlive a power failure of the page server. Its team learns of the new
        // generation only with its next checkpoint request, so a late departure is not an error.
        let generation = self.detection(station).map(|it| it.tag.generation);
        let is_outdated = generation != self.status().map(|it| Generation(it.generation));
        if is_outdated || self.network.has_permanent_partition() {
            self.team.liveness.failure(self.now);
        }
        if self.faults_enabled() {
            let liveness = &self.team.liveness;
            liveness.station_leaves(self.now, station, reason)?;
        }
        self.disconnect_from_team(station);
        Ok(())
    }

    /// Handles the end of a station's process. In seeds without silent faults, all other stations
    /// learn of the crash immediately, which ends the epoch.
    pub(crate) fn on_station_crashed(&mut self, station: usize) {
        if !self.has_silent_faults() {
            return self.end_team();
        }
        if !self.team.epoch.has_ended {
            self.team.epoch.stations[station].has_crashed = true;
            self.disconnect_from_team(station);
        }
    }

    fn disconnect_from_team(&mut self, station: usize) {
        let epoch = &mut self.team.epoch;
        if std::mem::replace(&mut epoch.stations[station].has_left, true) {
            return;
        }
        let links = epoch.connections.iter().filter_map(|(pair, connection)| {
            let side = [Side::Server, Side::Client][pair.iter().position(|it| *it == station)?];
            Some((*connection, side))
        });
        let mut open: Vec<_> = links.collect();
        let checkpoint_connection = epoch.stations[station].checkpointing.connection.take();
        open.extend(checkpoint_connection.map(|connection| (connection, Side::Client)));
        for (connection, side) in open {
            self.close(connection, side, false);
        }
        self.close_store_links(station, false);
        if self.team.epoch.stations.iter().all(|it| it.has_left) {
            self.end_team();
        }
    }

    /// Notifies the failure detector of station `to` that bytes from `from` have arrived.
    pub(super) fn record_peer_traffic(&mut self, from: usize, to: usize) {
        let now = self.clock_of(to);
        if let Some(detection) = self.detection(to) {
            detection.detector.on_received(now, Rank(from as u16));
        }
    }

    /// Starts or stops monitoring the connection of a station's checkpoint client.
    pub(super) fn monitor_connection(&mut self, station: usize, is_open: bool) {
        if !self.has_silent_faults() {
            return;
        }
        let (now, term) = (self.clock_of(station), self.cluster_view(station).term);
        let timeout = self.plan.leader.failure_timeout;
        if let Some(detection) = self.detection(station) {
            detection.monitor = is_open.then(|| ConnectionMonitor::new(now, timeout, term));
        }
    }

    /// Notifies the connection monitor that bytes from the page server have arrived.
    pub(super) fn record_server_traffic(&mut self, station: usize) {
        let now = self.clock_of(station);
        if let Some(monitor) = self.detection(station).and_then(|it| it.monitor.as_mut()) {
            monitor.progressed(now);
        }
    }

    /// Whether the leader counts this incarnation as a member; `None` while there is no leader.
    pub(super) fn is_member(&self, tag: IncarnationTag) -> Option<bool> {
        let status = self.status()?;
        let mut stations = status.stations.iter();
        Some(stations.any(|it| it.incarnation == tag.incarnation.0))
    }

    /// If the cluster has removed a station that is paused or isolated, a spare host takes over.
    /// The old host returns at `until`, unaware of its removal, and tries to form the team again.
    pub(crate) fn replace_station(&mut self, station: usize, until: Time) {
        let tag = self.session_tag(station);
        if self.faults_enabled() && self.is_member(tag) == Some(false) {
            self.crash_host(station);
            self.team.liveness.failure(self.now);
            self.queue.push(until, Event::Zombie(station, tag));
        }
    }

    /// Makes a removed station request the latest checkpoint, as if it formed a new team. The page
    /// server must refuse, or it would reject all further checkpoints of the real team.
    pub(crate) fn zombie_returns(&mut self, station: usize, tag: IncarnationTag) {
        if self.is_member(tag) == Some(false) {
            let connection = self.network.connect(Endpoints::TeamCheckpoint(station));
            let request = ToLeader::TeamCheckpoint(tag, TeamCheckpointRequest::GetLatest(TEAM));
            self.send(connection, Side::Server, &request);
        }
    }

    /// Checks the time bounds for a station that is still in its team.
    fn check_liveness(&mut self, station: usize) -> Result<()> {
        if !self.faults_enabled() {
            // Skip the time bounds if the shrinking mask has ended fault injection early, because
            // earlier faults may still delay some events.
            return Ok(());
        }
        let stations = &self.team.epoch.stations;
        let mut detections = stations.iter().filter_map(|it| it.detection.as_ref());
        let has_lost_one = detections.any(|detection| self.is_member(detection.tag) == Some(false));
        let (now, checkpoint) = (self.now, stations[station].checkpointing.running_since());
        let removal = self.detection(station).filter(|_| has_lost_one);
        if let Some(removal) = removal.map(|detection| *detection.removal.get_or_insert(now)) {
            self.team.liveness.station_waits(now, station, removal)?;
        }
        checkpoint.map_or(Ok(()), |start| {
            self.team.liveness.checkpoint_runs(now, start)
        })
    }
}
