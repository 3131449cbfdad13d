//! Barriers: a station says when all of its workers have come, and hears when those of all others have.

use plurix_wire::message::peer::{Arrive, Release, ToCoordinator};
use plurix_wire::message::team_checkpoint::BarrierKind;
use plurix_wire::mutant::{self, Mutant};

use super::{DeferredMessage, Determinants, Peer, Synchronizer};
use crate::team::pages::{PageProtocol as _, ReleaseProtocol as _};
use crate::team::{COORDINATOR, Command, Error, View};

/// What each rank brought to a barrier.
pub type Contributions = Vec<Option<Vec<u8>>>;

/// Where the station stands at the barrier that ends its interval.
#[derive(Debug, Clone, Default)]
pub(super) struct Barrier {
    state: BarrierState,
    /// It opens when all has come that others released.
    release: Option<Release>,
    /// What was brought to the last one that opened.
    contributions: Contributions,
}

#[derive(Debug, Clone, PartialEq, Default)]
enum BarrierState {
    /// Its workers compute.
    #[default]
    Running,
    /// They are there, and something that was asked for has not come yet; then this is said.
    Draining(Arrive),
    /// The coordinator has been told.
    Arrived,
}

impl<V: View> Peer<V> {
    /// All workers of this station have come to the barrier, with something for the others perhaps.
    /// All stations say of which kind it is, and say the same but for whether it shall be a cut.
    /// It has opened when [`interval`](Self::interval) has grown.
    ///
    /// # Panics
    /// If the station is at the barrier already.
    pub fn arrive(
        &mut self,
        contribution: Option<Vec<u8>>,
        kind: BarrierKind,
    ) -> Result<(), Error> {
        let state = &mut self.sync.barrier.state;
        assert!(*state == BarrierState::Running, "a station arrives once");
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

    /// Arrives, once nothing that was asked for is under way: so no reply is of another interval than
    /// its question. Flags that were raised are so at the coordinator before: they belong to the cut.
    pub(super) fn try_arrive(&mut self) {
        let Synchronizer {
            barrier, deferred, ..
        } = &self.sync;
        let is_draining = matches!(barrier.state, BarrierState::Draining(_));
        let is_setting_flag = deferred
            .iter()
            .any(|deferred| matches!(deferred, DeferredMessage::SetFlag(..)));
        if !is_draining {
            return;
        }
        let quiescent = [self.weak().quiesce(), self.sequential().quiesce()];
        if quiescent != [true; 2] || is_setting_flag && !mutant::triggers(Mutant::LateFlag) {
            return;
        }
        self.send_determinants();
        let weak = self.weak().arrive();
        let state = &mut self.sync.barrier.state;
        if let BarrierState::Draining(arrive) = std::mem::replace(state, BarrierState::Arrived) {
            let arrive = ToCoordinator::Arrive(Arrive { weak, ..arrive });
            self.context.send(COORDINATOR, arrive);
        }
    }

    /// What was brought to the last barrier, by rank.
    #[must_use]
    pub fn contributions(&self) -> &Contributions {
        &self.sync.barrier.contributions
    }

    /// All have come.
    pub(super) fn on_barrier_release(&mut self, on_barrier_release: Release) -> Result<(), Error> {
        let barrier = &mut self.sync.barrier;
        let is_expected = barrier.state == BarrierState::Arrived && barrier.release.is_none();
        if !is_expected || on_barrier_release.interval != self.context.interval {
            return Err(Error::Violation(COORDINATOR, "a release out of order"));
        }
        let is_checkpoint = on_barrier_release.checkpoint.is_some();
        barrier.release = Some(on_barrier_release);
        if is_checkpoint && self.context.rank == COORDINATOR {
            self.context.commands.push_back(Command::OpenBarrier);
            return Ok(());
        }
        self.try_pass()
    }

    /// Opens the barrier that this station has opened for the others.
    pub fn open_barrier(&mut self) -> Result<(), Error> {
        self.try_pass()?;
        self.drain_loopback()
    }

    /// Passes the barrier if nothing is under way any more.
    pub(super) fn try_pass(&mut self) -> Result<(), Error> {
        let Some(release) = self.sync.barrier.release.take() else {
            return Ok(());
        };
        if !self.weak().can_pass(&release.weak) && !mutant::triggers(Mutant::OpenEarly) {
            self.sync.barrier.release = Some(release);
            return Ok(());
        }
        self.weak().pass(&release.weak)?;
        self.sequential().apply_invalidations();
        self.sync.barrier.contributions = release.contributions;
        self.sync.determinants = Determinants::default();
        self.log_barrier();
        self.sync.barrier.state = BarrierState::Running;
        self.context.is_at_barrier = false;
        if let Some(checkpoint) = release.checkpoint {
            self.begin_checkpoint(checkpoint);
        }
        self.context.interval = self.context.interval.next();
        self.weak().begin_interval(&release.weak)?;
        for (from, message) in std::mem::take(&mut self.early_messages) {
            self.dispatch(from, message)?;
        }
        Ok(())
    }
}
