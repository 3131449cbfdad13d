//! Message delivery between the stations of a team, and the wake-ups of workers that result from
//! it.

use plurix_memory::View;
use plurix_protocol::team::{Command, Error, Peer};
use plurix_protocol::{Span, Time};
use plurix_wire::message::peer::{
    FromCoordinator, LockMessage, SequentialMessage, ToPeer, WeakMessage,
};
use plurix_wire::{Rank, frame};

use super::oracle::rejections::{ORACLE, expect_accepted};
use super::worker::State;
use crate::event_queue::TeamTimer;
use crate::network::Side;
use crate::oracle::{Result, fail, require};
use crate::stats::CoveragePoint;
use crate::world::World;

/// Delay until a woken worker runs, in nanoseconds.
const WAKE_NS: std::ops::Range<u64> = 100..3_000;

/// Returns the coverage point that station `from` reaches by sending `message`, if any.
fn coverage_of(from: usize, message: &ToPeer) -> Option<CoveragePoint> {
    Some(match message {
        ToPeer::FromCoordinator(FromCoordinator::Release(it)) if !it.weak.migrations.is_empty() => {
            CoveragePoint::HomeMigrated
        }
        ToPeer::Lock(LockMessage::Revoke(..), _) => CoveragePoint::LockRevoked,
        ToPeer::Lock(LockMessage::Grant(it), _) if it.successor.is_some() => {
            CoveragePoint::HoldWindowEnded
        }
        ToPeer::Lock(LockMessage::Grant(_), notices) if !notices.pages.is_empty() => {
            CoveragePoint::GrantWithWriteNotices
        }
        ToPeer::Weak(WeakMessage::Diffs(_)) => CoveragePoint::DiffsSent,
        ToPeer::Weak(WeakMessage::Fetch { subscription, .. }) if subscription.pushes > 0 => {
            CoveragePoint::PageSubscribed
        }
        ToPeer::Sequential(SequentialMessage::Request(it))
            if usize::from(it.requester.0) != from =>
        {
            CoveragePoint::RequestForwarded
        }
        ToPeer::Sequential(SequentialMessage::Grant(_)) => CoveragePoint::OwnerChanged,
        ToPeer::Sequential(SequentialMessage::Invalidate { .. }) => CoveragePoint::CopyInvalidated,
        _ => return None,
    })
}

impl World {
    pub(super) fn schedule_step(&mut self, worker: usize, span: Span) {
        let station = self.team.epoch.workers[worker].station;
        self.schedule_team_timer(station, span, TeamTimer::Step(worker));
    }

    pub(super) fn wake_worker(&mut self, worker: usize) {
        let span = Span(self.team.timing.within(WAKE_NS));
        self.schedule_step(worker, span);
    }

    /// Wakes all blocked workers of `station`, so that they retry their steps.
    pub(crate) fn wake_workers(&mut self, station: usize) {
        for worker in 0..self.team.epoch.workers.len() {
            let it = &mut self.team.epoch.workers[worker];
            if it.station == station && it.state == State::Blocked {
                it.state = State::Runnable;
                self.wake_worker(worker);
            }
        }
    }

    /// Returns the protocol state machine (`Peer`) of `station`, after advancing its clock.
    pub(super) fn peer(&mut self, station: usize) -> &mut Peer<View> {
        self.team.epoch.oracles.coherence.touch(station);
        let peer = &mut self.team.epoch.stations[station].peer;
        peer.tick(self.now)
            .expect("a station accepts its own messages");
        peer
    }

    /// Handles the timeout of a station's `Peer`, which then answers the remote requests that it
    /// had deferred.
    pub(crate) fn on_peer_timeout(&mut self, station: usize) -> Result<()> {
        self.stats.cover(CoveragePoint::RequestDeferred);
        self.team.epoch.stations[station].next_timeout = None;
        self.peer(station);
        self.flush_peer(station)
    }

    /// Schedules a timer for the next timeout of a station's `Peer`, unless an earlier one is
    /// pending.
    fn schedule_peer_timeout(&mut self, station: usize) {
        let local = &mut self.team.epoch.stations[station];
        let due = local.peer.next_timeout();
        if due < Time(u64::MAX) && local.next_timeout.is_none_or(|before| due < before) {
            local.next_timeout = Some(due);
            self.schedule_team_timer(station, due.since(self.now), TeamTimer::ServeDeferred);
        }
    }

    /// Executes the pending commands of a station's `Peer`, and releases the station's workers if
    /// their barrier has opened.
    pub(super) fn flush_peer(&mut self, station: usize) -> Result<()> {
        while let Some(command) = self.team.epoch.stations[station].peer.poll() {
            match command {
                Command::Send(to, message) => {
                    if let Some(point) = coverage_of(station, &message) {
                        self.stats.cover(point);
                    }
                    self.send_with_datagrams([station, to.0.into()], message);
                }
                Command::OpenBarrier => {
                    let opened = self.team.epoch.stations[station].peer.open_barrier();
                    let context = format_args!("station {station} cannot open a barrier");
                    expect_accepted(opened, context)?;
                }
                Command::AbandonCheckpoint(barrier) => self.abandon_upload(station, barrier),
                Command::Load(range) => self.load_from_checkpoint(station, range),
                Command::Checkpoint {
                    barrier,
                    sync_state,
                    ..
                } => self.begin_team_checkpoint(station, barrier, sync_state),
            }
        }
        self.schedule_peer_timeout(station);
        let epoch = &mut self.team.epoch;
        epoch.oracles.coherence.touch(station);
        let local = &mut epoch.stations[station];
        if let Some(failure) = local.peer.view_mut().take_failure() {
            fail!(in "memory", "the view failed: {failure:?}");
        }
        if local.checkpointing.blocked_interval.is_some() {
            return Ok(());
        }
        let interval = epoch.start.phase + local.peer.interval().0 as usize;
        match epoch.workers.iter().find(|it| it.station == station) {
            Some(worker) if worker.interval < interval && worker.state != State::Done => {
                self.open_barrier(station, interval - 1)
            }
            _ => Ok(()),
        }
    }

    pub(super) fn send_to_peer(&mut self, [from, to]: [usize; 2], message: &ToPeer) {
        let (pair, side) = match to < from {
            true => ([to, from], Side::Server),
            false => ([from, to], Side::Client),
        };
        self.send(self.team.epoch.connections[&pair], side, message);
    }

    /// Handles a frame that station `to` receives from station `from`.
    pub(crate) fn on_peer_frame(&mut self, from: usize, to: usize, bytes: &[u8]) -> Result<()> {
        self.team.last_active = self.now;
        let context = format_args!("station {to} cannot decode a frame from {from}");
        let message: ToPeer = expect_accepted(frame::decode(bytes), context)?;
        self.record_peer_traffic(from, to);
        if self.has_left_team(to) {
            return Ok(());
        }
        let messages = self.reassemble([from, to], message)?;
        let mut messages = messages.into_iter();
        messages.try_for_each(|message| self.handle_peer_message(from, to, message))
    }

    fn handle_peer_message(&mut self, from: usize, to: usize, message: ToPeer) -> Result<()> {
        let station = &mut self.team.epoch.stations[to];
        match message {
            _ if message.interval() <= Some(station.peer.interval()) => {}
            ToPeer::Weak(WeakMessage::Fetch { .. }) => {
                self.stats.cover(CoveragePoint::FetchBeforeRelease)
            }
            ToPeer::Weak(WeakMessage::Pages { .. }) => {
                self.stats.cover(CoveragePoint::PushBeforeRelease)
            }
            _ => {}
        }
        if station.knows_abort {
            return Ok(());
        }
        let result = self.peer(to).handle(Rank(from as u16), message);
        if let (Err(Error::Aborted(aborter)), Some(expected)) =
            (&result, self.team.epoch.aborted_by)
        {
            let is_right = usize::from(aborter.0) == expected;
            require!(
                is_right,
                "station {to} wrongly blames {aborter} for the abort"
            );
            self.on_abort_received(to);
            return Ok(());
        }
        let context = format_args!("station {to} rejected a message from {from}");
        expect_accepted(result, context)?;
        self.flush_peer(to)?;
        self.wake_workers(to);
        self.check_coherence()
    }

    pub(super) fn on_abort_received(&mut self, station: usize) {
        let stations = &mut self.team.epoch.stations;
        stations[station].knows_abort = true;
        if stations.iter().all(|station| station.knows_abort) {
            self.fail_team();
        }
    }

    fn open_barrier(&mut self, station: usize, interval: usize) -> Result<()> {
        let text = format_args!("station {station} leaves the barrier of interval {interval}");
        self.note(text);
        let epoch = &self.team.epoch;
        let gathered = epoch.stations[station].peer.contributions();
        let contributions = &self.team.scripts.contributions[interval];
        let barriers = &epoch.oracles.barriers;
        barriers.left(station, interval, contributions, gathered)?;
        if self.blocks_on_checkpoint(station, self.is_last(interval)) {
            self.checkpointing(station).blocked_interval = Some(interval);
            return Ok(());
        }
        self.leave_barrier(station, interval)
    }

    fn is_last(&self, interval: usize) -> bool {
        interval + 1 == self.team.scripts.contributions.len()
    }

    /// Resumes the workers of `station` after the barrier that ends `interval`.
    pub(super) fn leave_barrier(&mut self, station: usize, interval: usize) -> Result<()> {
        let is_last = self.is_last(interval);
        for worker in 0..self.team.epoch.workers.len() {
            if self.team.epoch.workers[worker].station != station {
                continue;
            }
            let is_logged = self.team.epoch.is_logged;
            let it = &mut self.team.epoch.workers[worker];
            if is_last {
                it.state = State::Done;
            } else {
                it.next_interval(is_logged);
                match self.plan.team.silent.as_ref().map(|it| it.phase) {
                    Some(phase @ Span(1..)) => {
                        let span = self.team.timing.around(phase);
                        self.schedule_step(worker, span);
                    }
                    _ => self.wake_worker(worker),
                }
            }
        }
        if is_last {
            self.team.epoch.stations[station].peer.leave();
            return self.flush_peer(station);
        }
        Ok(())
    }

    pub(super) fn check_coherence(&mut self) -> Result<()> {
        let epoch = &mut self.team.epoch;
        let peers = Vec::from_iter(epoch.stations.iter().map(|station| &station.peer));
        (epoch.oracles.coherence).check(&self.plan.team.regions, &peers)
    }
}
