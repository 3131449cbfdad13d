//! What the workers of a station have done since the newest recovery line. By that they need not go back when another station is
//! lost: they wait where they are, also in the middle of a phase, until the lost one's successor has caught up.
//!
//! ```text
//!   worker ──wish──► step: the protocol does it ──► history: what it stored, and when it let others see that
//!                                                   orders:  who got which lock, and what counters were
//!
//!   a station is lost ──suspend──► the curtain closes all memory to the workers, who wait at their next touch
//!   the next team ──orders, resume──► begins at the line ──► the history is played behind the curtain ──► it lifts
//!                                                            the successor alone computes
//! ```
//!
//! This is message logging where the sender keeps the log (Johnson and Zwaenepoel, "Sender-based message logging", FTCS 1987): a
//! successor receives what its predecessor had received, as all others offer the same, and in the same order. It rests on the
//! same assumption: a worker that begins a phase with the same memory, and receives the same, does the same again.
//!
//! Where workers race, as for cells, no order says what they have seen. A station that knows of that, or whose log has no room,
//! has a *spoilt* phase. Its workers cannot stay; they begin anew with that phase, as if they were their own successors.
//!
//! **Invariants**
//! 1. Workers stay only if their station has all that they did since the line, and all receipts that this may rest on.
//! 2. Of the orders that any two living stations know, one begins with the other.
//! 3. A worker that stays finds its memory closed until all workers of its station are where they were.

mod curtain;
mod event;
mod history;
mod orders;
mod steps;

use std::ops::Range;

use plurix_wire::canary::{self, Canary};
use plurix_wire::message::peer::Orders;

use super::{Peer, View};
pub(super) use curtain::Curtain;
pub use event::{Answer, Event, Lent};
pub use history::Log;
use history::Place;
pub use steps::Step;
use steps::Worker;

/// A log at work in one team.
#[derive(Debug, Clone)]
pub(super) struct Logging {
    log: Log,
    /// Where this team is,
    place: Place,
    /// and how far earlier ones had come: with so many receipts there.
    horizon: (Place, usize),
    /// The number of the station's first worker.
    first: usize,
    workers: Vec<Worker>,
    /// Nothing was forgotten that the present workers rest on.
    may_stay: bool,
}

impl Logging {
    /// The next team has seen nothing of the workers: so its first barriers, which are of stations alone, are none of theirs.
    pub(super) fn leave_team(&mut self) {
        self.workers.iter_mut().for_each(Worker::leave_team);
    }
}

/// What a driver does between two teams.
impl<V: View> Peer<V> {
    /// Keeps this log from now on: to be said before any page is touched. Workers do all that they do with others by
    /// [`wish`](Self::wish) then.
    pub fn keep_log(&mut self, log: Log) {
        self.context.view.watch();
        self.logging = Some(Box::new(Logging {
            log,
            place: Place::default(),
            horizon: (Place::default(), 0),
            first: 0,
            workers: Vec::new(),
            may_stay: false,
        }));
    }

    /// The log, if it keeps one.
    #[must_use]
    pub fn log(&self) -> Option<&Log> {
        self.logging.as_ref().map(|logging| &logging.log)
    }

    /// Gives the log away, for a station whose workers begin anew.
    pub fn take_log(&mut self) -> Option<Log> {
        self.logging.take().map(|logging| logging.log)
    }

    /// There is a recovery line before this phase.
    pub fn forget_before(&mut self, line: u64) {
        if let Some(logging) = &mut self.logging {
            logging.log.forget_before(line.min(logging.place.phase));
        }
    }

    /// The team has ended. Returns whether the workers here can stay where they are; then all memory is closed to them, and the
    /// station goes on by [`renew`](Self::renew). `lent` is asked what each of them has been lent, once it can store no more.
    pub fn suspend(&mut self, mut lent: impl FnMut(usize) -> Lent) -> bool {
        let is_suspended = self.is_suspended();
        let Some(logging) = &self.logging else {
            return false;
        };
        // Who waits for the history has not begun yet, and has nothing to stay for.
        let have_begun = is_suspended || !logging.is_any_behind();
        if !(logging.may_stay && have_begun && logging.log.is_whole()) {
            return false;
        }
        if !is_suspended {
            let crew = logging.first..logging.first + logging.workers.len();
            self.context.view.draw();
            for worker in crew.filter(|_| !canary::strikes(Canary::ForgetLastStores)) {
                self.log_stores(worker, &mut lent(worker));
            }
        }
        self.log().is_some_and(Log::is_whole)
    }

    /// Whether memory is closed to the workers. They make no wish meanwhile; the driver takes their [steps](Self::step).
    #[must_use]
    pub fn is_suspended(&self) -> bool {
        self.context.view.is_drawn()
    }

    /// What this station brings to a team that goes on with phase `line`, in `most` bytes of memory; nothing if it keeps no log, or
    /// if no order is to be followed.
    pub fn orders(&mut self, line: u64, most: u64) -> Option<Orders> {
        let logging = self.logging.as_mut()?;
        logging.may_stay &= logging.log.trim(line, most);
        logging.log.orders()
    }

    /// The team goes on with phase `line`, and this station with the workers of `crew`. `brought` has the [orders](Self::orders) of
    /// all stations, unless one has brought none. Returns `false` if suspended workers cannot stay after all.
    ///
    /// No worker of the team may take a step before all stations have come here: else one that has not would know other orders.
    pub fn resume(&mut self, line: u64, crew: Range<usize>, brought: Option<Vec<Orders>>) -> bool {
        let is_suspended = self.is_suspended();
        let Some(logging) = &mut self.logging else {
            return true;
        };
        let merged = brought.and_then(orders::merge);
        logging.may_stay = !is_suspended || logging.may_stay && merged.is_some();
        if !is_suspended {
            logging.log.keep_ended_phases(&crew);
            logging.first = crew.start;
            logging.workers = vec![Worker::default(); crew.len()];
        }
        logging.horizon = logging.log.resume(line, merged);
        logging.place = Place::first_of(line);
        logging.may_stay
    }
}
