//! Barriers: a station says when all of its workers have come, and hears when those of all others have.

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::peer::{Arrive, Release, ToCoordinator};
use plurix_wire::message::recovery_line::Boundary;

use super::{Owed, Peer, Receipts, Synchronisation};
use crate::team::pages::{PageProtocol as _, ReleaseProtocol as _};
use crate::team::{COORDINATOR, Command, Error, View};

/// What each rank brought to a barrier.
pub type Brought = Vec<Option<Vec<u8>>>;

/// Where the station stands at the barrier that ends its interval.
#[derive(Debug, Clone, Default)]
pub(super) struct Barrier {
    place: Place,
    /// It opens when all has come that others released.
    release: Option<Release>,
    /// What was brought to the last one that opened.
    brought: Brought,
}

#[derive(Debug, Clone, PartialEq, Default)]
enum Place {
    /// Its workers compute.
    #[default]
    Away,
    /// They are there, and something that was asked for has not come yet; then this is said.
    Coming(Arrive),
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
    pub fn arrive(&mut self, brings: Option<Vec<u8>>, boundary: Boundary) -> Result<(), Error> {
        let place = &mut self.synchronisation.barrier.place;
        assert!(*place == Place::Away, "a station arrives once");
        *place = Place::Coming(Arrive {
            interval: self.context.interval,
            boundary,
            brings,
            ..Arrive::default()
        });
        self.context.rests = true;
        self.end_turn();
        self.try_arrive();
        self.settle()
    }

    /// Arrives, once nothing that was asked for is under way: so no reply is of another interval than
    /// its question. Flags that were raised are so at the coordinator before: they belong to the cut.
    pub(super) fn try_arrive(&mut self) {
        let Synchronisation { barrier, owed, .. } = &self.synchronisation;
        let is_coming = matches!(barrier.place, Place::Coming(_));
        let is_raising = owed.iter().any(|owed| matches!(owed, Owed::Raise(..)));
        if !is_coming {
            return;
        }
        let rests = [self.weak().rests(), self.sequential().rests()];
        if rests != [true; 2] || is_raising && !canary::strikes(Canary::LateFlag) {
            return;
        }
        self.tell_receipts();
        let weak = self.weak().arrive();
        let place = &mut self.synchronisation.barrier.place;
        if let Place::Coming(arrive) = std::mem::replace(place, Place::Arrived) {
            let arrive = ToCoordinator::Arrive(Arrive { weak, ..arrive });
            self.context.tell(COORDINATOR, arrive);
        }
    }

    /// What was brought to the last barrier, by rank.
    #[must_use]
    pub fn brought(&self) -> &Brought {
        &self.synchronisation.barrier.brought
    }

    /// All have come.
    pub(super) fn release(&mut self, release: Release) -> Result<(), Error> {
        let barrier = &mut self.synchronisation.barrier;
        let is_due = barrier.place == Place::Arrived && barrier.release.is_none();
        if !is_due || release.interval != self.context.interval {
            return Err(Error::Violation(COORDINATOR, "a release out of order"));
        }
        let is_cut = release.cut.is_some();
        barrier.release = Some(release);
        if is_cut && self.context.rank == COORDINATOR {
            self.context.out.push_back(Command::Open);
            return Ok(());
        }
        self.try_pass()
    }

    /// Opens the barrier that this station has opened for the others.
    pub fn open_barrier(&mut self) -> Result<(), Error> {
        self.try_pass()?;
        self.settle()
    }

    /// Passes the barrier if nothing is under way any more.
    pub(super) fn try_pass(&mut self) -> Result<(), Error> {
        let Some(release) = self.synchronisation.barrier.release.take() else {
            return Ok(());
        };
        if !self.weak().may_pass(&release.weak) && !canary::strikes(Canary::OpenEarly) {
            self.synchronisation.barrier.release = Some(release);
            return Ok(());
        }
        self.weak().pass(&release.weak)?;
        self.sequential().see_stores();
        self.synchronisation.barrier.brought = release.brought;
        self.synchronisation.receipts = Receipts::default();
        self.log_barrier();
        self.synchronisation.barrier.place = Place::Away;
        self.context.rests = false;
        if let Some(cut) = release.cut {
            self.cut(cut);
        }
        self.context.interval = self.context.interval.next();
        self.weak().begin(&release.weak)?;
        for (from, message) in std::mem::take(&mut self.early) {
            self.take(from, message)?;
        }
        Ok(())
    }
}
