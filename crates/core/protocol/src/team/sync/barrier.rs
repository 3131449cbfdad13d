//! The station's side of a barrier. It notifies the coordinator when all local workers have
//! arrived, and is released when all stations have.

use plurix_wire::message::peer::{Arrive, Release, ToCoordinator};
use plurix_wire::message::team_checkpoint::BarrierKind;
use plurix_wire::mutant::{self, Mutant};

use super::{DeferredMessage, Determinants, NoticeLog, Peer, notices, tree};
use crate::team::{COORDINATOR, Command, Error, View, ensure};

/// The data that each rank contributed to a barrier.
pub type Contributions = Vec<Option<Vec<u8>>>;

/// The station's progress through the barrier that ends the current interval.
#[derive(Debug, Clone, Default)]
pub(super) struct Barrier {
    state: BarrierState,
    /// The coordinator's release message, held until all diffs from other stations have arrived.
    release: Option<Release>,
    /// The contributions of the last barrier that opened.
    contributions: Contributions,
}

#[derive(Debug, Clone, PartialEq, Default)]
enum BarrierState {
    /// The local workers are computing.
    #[default]
    Running,
    /// All local workers have arrived. This message is sent once the outstanding requests complete.
    Draining(Arrive),
    /// The arrival has been sent to the coordinator.
    Arrived,
}

impl<V: View> Peer<V> {
    /// Reports that all local workers have reached the barrier, with an optional `contribution` for
    /// the other stations. All stations must pass the same `kind`, except that they may differ in
    /// requesting a checkpoint. The barrier has opened when [`interval`](Self::interval) increases.
    /// A request for a checkpoint is ignored while message logs are being replayed.
    ///
    /// # Panics
    /// If the station is already at the barrier.
    pub fn arrive(
        &mut self,
        contribution: Option<Vec<u8>>,
        kind: BarrierKind,
    ) -> Result<(), Error> {
        self.mark_rewritten();
        let kind = match kind {
            BarrierKind::Checkpoint(_) if self.is_repeating_interval() => BarrierKind::PhaseEnd,
            kind => kind,
        };
        let state = &mut self.sync.barrier.state;
        assert!(*state == BarrierState::Running, "already at the barrier");
        *state = BarrierState::Draining(Arrive {
            interval: self.context.interval,
            kind,
            contribution,
            ..Arrive::default()
        });
        self.context.is_at_barrier = true;
        self.end_hold_window();
        self.try_arrive();
        self.drain_loopback()
    }

    /// Sends the arrival once no requests are in flight, so that every reply is in the same
    /// interval as its request. Pending flag updates are sent first, because they belong to the
    /// checkpoint.
    pub(super) fn try_arrive(&mut self) {
        if !matches!(self.sync.barrier.state, BarrierState::Draining(_)) {
            return;
        }
        let mut deferred = self.sync.deferred.iter();
        let is_setting_flag = deferred.any(|it| matches!(it, DeferredMessage::SetFlag(..)));
        let mut is_quiescent = true;
        self.each_protocol(|it| is_quiescent &= it.quiesce());
        if !is_quiescent || is_setting_flag && !mutant::triggers(Mutant::LateFlag) {
            return;
        }
        self.send_determinants();
        let state = &mut self.sync.barrier.state;
        if let BarrierState::Draining(mut arrive) = std::mem::replace(state, BarrierState::Arrived)
        {
            self.each_protocol(|it| it.arrive(&mut arrive));
            let written = &mut arrive.weak.write_notices;
            self.sync.unreleased.clone_from(written);
            written.extend(self.sync.notices.written_by(self.context.rank));
            if written.len() > self.sync.unreleased.len() {
                *written = notices::union(std::mem::take(written));
            }
            self.send_arrival(arrive);
        }
    }

    fn send_arrival(&mut self, arrive: Arrive) {
        let (rank, mut arrivals) = (self.context.rank, Vec::new());
        let is_ordered = std::mem::take(&mut self.context.has_requested);
        if is_ordered && !mutant::triggers(Mutant::OvertakingArrival) {
            (self.context).send(COORDINATOR, ToCoordinator::Arrive(arrive));
        } else {
            arrivals.push((rank, arrive));
        }
        self.context.send(rank, ToCoordinator::Arrivals(arrivals));
    }

    /// Returns the contributions of the last barrier, indexed by rank.
    #[must_use]
    pub fn contributions(&self) -> &Contributions {
        &self.sync.barrier.contributions
    }

    /// Handles the coordinator's message that all stations have arrived.
    pub(super) fn on_barrier_release(&mut self, release: Release) -> Result<(), Error> {
        let barrier = &mut self.sync.barrier;
        let is_waiting = barrier.state == BarrierState::Arrived && barrier.release.is_none();
        let is_expected = is_waiting && release.interval == self.context.interval;
        ensure(is_expected, COORDINATOR, "unexpected barrier release")?;
        let (rank, is_checkpoint) = (self.context.rank, release.checkpoint.is_some());
        let mut has_released_others = rank == COORDINATOR;
        for child in tree::children(rank, self.context.size).filter(|_| release.is_relayed) {
            self.context.send(child, tree::release_for(child, &release));
            has_released_others = true;
        }
        barrier.release = Some(release);
        if is_checkpoint && has_released_others {
            self.context.commands.push_back(Command::OpenBarrier);
            return Ok(());
        }
        self.try_pass()
    }

    /// Opens the barrier on a station that has released others, in response to
    /// [`Command::OpenBarrier`].
    pub fn open_barrier(&mut self) -> Result<(), Error> {
        self.try_pass()?;
        self.drain_loopback()
    }

    /// Passes the barrier if it has been released and all expected diffs have arrived.
    pub(super) fn try_pass(&mut self) -> Result<(), Error> {
        let Some(mut release) = self.sync.barrier.release.take() else {
            return Ok(());
        };
        if !self.all_protocols(|it| it.can_pass(&release)) && !mutant::triggers(Mutant::OpenEarly) {
            self.sync.barrier.release = Some(release);
            return Ok(());
        }
        self.try_each_protocol(|it| it.pass(&release))?;
        self.sync.barrier.contributions = std::mem::take(&mut release.contributions);
        self.sync.determinants = Determinants::default();
        (self.sync.notices, self.sync.unreleased) = (NoticeLog::default(), Vec::new());
        self.log_barrier();
        self.sync.barrier.state = BarrierState::Running;
        self.context.is_at_barrier = false;
        if let Some(checkpoint) = release.checkpoint {
            self.begin_checkpoint(checkpoint);
        }
        self.context.interval = self.context.interval.next();
        self.try_each_protocol(|it| it.begin_interval(&release))?;
        for (from, message) in std::mem::take(&mut self.early_messages) {
            self.dispatch(from, message)?;
        }
        Ok(())
    }
}
