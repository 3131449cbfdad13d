//! Lets the last accesses of a parallel region wait for the arrival of the other nodes.
//!
//! ```text
//!   primary's node   loses a page ········ fault ···· waits ····┌─► uses it ── joins
//!   other node       uses the page ···················· arrives ─┘ Supply
//! ```
//!
//! The node of the primary thread waits for all others at the *join* that ends a region. A page
//! that it shares with them in that region, and needs only just before the join, can therefore
//! arrive with their barrier messages. That saves a round trip, and does not take the page from a
//! node that has yet to use it. Examples are the variable of a reduction, and the page between two
//! threads' parts of an array. Such an access is called *final*.
//!
//! A *phase* is the interval between two barriers. A *position* in the program is
//! [derived](super::arrivals) from the call sites of the latest barriers. Times within a phase
//! exclude the waits for pages.
//!
//! **Invariant**: requests are deferred for a bounded time, because the threads of two nodes may be
//! waiting for each other instead of arriving.

use std::collections::BTreeMap;

use plurix_wire::mutant::{self, Mutant};

use super::serve::JOIN_PUSH_BYTES_MIN;
use super::timed_push::REFUSAL_PHASES;
use super::{Cache, Fault, NO_OPTIONAL_PAGES};
use crate::{Micros, Pages, Phase, Request};

/// An access is final if the threads join at most this long after it, and have computed at least
/// this many times as long before it. The measured time includes the handling of the fault.
const FINAL_WITHIN: Micros = 400;
const FINAL_RATIO_MIN: Micros = 3;
/// Bounds of the time for which a request is deferred, which grows with the time that the phase has
/// taken. A deferral saves only one round trip, so a long phase must not risk a long wait.
const DEFERRAL_MIN: Micros = 1000;
const DEFERRAL_MAX: Micros = 20_000;
/// A failure multiplies the next suspension of its access, and each success takes one part in
/// `SUSPENSION_DECAY` from it. Suspensions thus stay short unless more than 2 % of the attempts
/// fail. Checkpoints and other processes on the hosts cause fewer failures than that.
const SUSPENSION_MIN: Phase = 16;
const SUSPENSION_GROWTH: Phase = 4;
const SUSPENSION_DECAY: Phase = 32;
/// Maximum number of final accesses that are remembered, and of those that one phase can add.
const ACCESSES_MAX: usize = 1024;
const CANDIDATES_MAX: usize = 16;

/// The position at which a phase begins, and the address of a page.
type Key = (u64, u64);

#[derive(Debug, Default)]
struct FinalAccess {
    /// The time in its phase at which the access has last been final.
    time: Micros,
    /// The first phase in which the access counts as final again after a *failure*: it has not been
    /// final, or its deferral has timed out.
    suspended_until: Phase,
    /// Number of phases for which another failure suspends the access.
    next_suspension: Phase,
}

/// A fault on a page that another node has taken in the same phase.
#[derive(Debug)]
struct Candidate {
    key: Key,
    phase: Phase,
    time_in_phase: Micros,
    /// The [computing time](super::waits::Waits::computing_time) and the
    /// [useful time](super::thrashing::Thrashing::useful) at the fault.
    computing_time: Micros,
    useful_time: Micros,
}

#[derive(Debug, Default)]
pub(super) struct JoinWaits {
    accesses: BTreeMap<Key, FinalAccess>,
    candidates: Vec<Candidate>,
    /// The faults whose requests are deferred, and when that ends at the latest.
    deferred: Vec<Fault>,
    deadline: Micros,
    /// The latest phase in which a deferral has timed out.
    timed_out_in: Option<Phase>,
    /// The latest phase that all other nodes are known to have arrived at.
    others_arrived: Phase,
}

impl JoinWaits {
    /// Notes whether the fault of `candidate` has turned out to be a final access.
    fn record(&mut self, candidate: &Candidate, is_final: bool) {
        if is_final && !self.accesses.contains_key(&candidate.key) {
            if self.accesses.len() == ACCESSES_MAX {
                self.accesses.clear();
            }
            self.accesses.insert(candidate.key, FinalAccess::default());
        }
        let Some(access) = self.accesses.get_mut(&candidate.key) else {
            return;
        };
        if is_final {
            access.time = candidate.time_in_phase;
        }

        // Nothing has been tried during a suspension.
        if candidate.phase < access.suspended_until {
            return;
        }
        if is_final && self.timed_out_in != Some(candidate.phase) {
            access.next_suspension -= access.next_suspension.div_ceil(SUSPENSION_DECAY);
        } else {
            access.suspended_until = candidate.phase + access.next_suspension;
            access.next_suspension =
                (SUSPENSION_GROWTH * access.next_suspension).clamp(SUSPENSION_MIN, REFUSAL_PHASES);
        }
    }
}

impl Cache {
    /// Notes that all other nodes have arrived at `phase`.
    pub fn set_others_arrived(&mut self, phase: Phase) {
        self.join_waits.others_arrived = phase;
    }

    /// Ends any deferral if another node faults on a page that this one has written. That node may
    /// be waiting for a thread here, for example because the page has a lock.
    pub(super) fn end_deferral_if_awaited(&mut self, request: Request) {
        let is_deferring = !self.join_waits.deferred.is_empty();
        if is_deferring
            && !request.is_prediction()
            && self.blocks.of(request.pages).writable & request.pages.mask != 0
        {
            self.join_waits.deadline = 0;
        }
    }

    /// Records `fault` if it may be a final access, and returns whether it is predicted to be one.
    pub(super) fn observe_final_access(&mut self, fault: Fault, now: Micros) -> bool {
        let page = Pages::at(fault.address);
        let phase = self.phase;
        let lost = self.blocks.of(page).history.lost_in(phase, fault.access);
        if lost & page.mask == 0 || self.arrived_phase != Some(phase) {
            return false;
        }
        let Some(position) = self.arrivals.position(phase) else {
            return false;
        };

        let key = (position, page.start());
        let time_in_phase = self.time_in_phase(now);
        self.thrashing.on_interruption(now);
        let candidates = &mut self.join_waits.candidates;
        if candidates.len() < CANDIDATES_MAX && candidates.iter().all(|it| it.key != key) {
            candidates.push(Candidate {
                key,
                phase,
                time_in_phase,
                computing_time: self.waits.computing_time(now),
                useful_time: self.thrashing.useful(),
            });
        }

        let access = self.join_waits.accesses.get(&key);
        let is_expected =
            access.is_some_and(|it| it.suspended_until <= phase && time_in_phase >= it.time / 2);
        is_expected && !self.has_large_push_at_join()
    }

    /// Returns whether this node sends many pages when it joins. That transfer should overlap with
    /// those of the other nodes instead of following them.
    fn has_large_push_at_join(&self) -> bool {
        let next_fork = self.phase + 2;
        self.early_requests.bytes_for_others(next_fork, self.id) >= JOIN_PUSH_BYTES_MIN
    }

    /// Lets the thread of a final `fault` wait without a request. Returns `false` if the caller
    /// must request the page, because no arrival is outstanding or a time slice could prevent it.
    pub(super) fn try_to_defer_request(&mut self, fault: Fault, now: Micros) -> bool {
        if self.join_waits.others_arrived > self.phase || self.thrashing.slice().is_some() {
            return false;
        }
        if self.join_waits.deferred.is_empty() {
            let duration = DEFERRAL_MIN + 2 * self.time_in_phase(now);
            self.join_waits.deadline = now + duration.min(DEFERRAL_MAX);
        }
        self.join_waits.deferred.push(fault);
        true
    }

    /// Makes the deferred requests whose pages have not come with the other nodes' arrival, or not
    /// in time. Returns when to call this again.
    pub(super) fn advance_join_waits(&mut self, now: Micros) -> Option<Micros> {
        self.learn_final_accesses(now);

        let join_waits = &mut self.join_waits;
        let is_waiting = |fault: &Fault| self.waits.by_thread.get(&fault.thread) == Some(fault);
        join_waits.deferred.retain(is_waiting);
        if join_waits.deferred.is_empty() {
            return None;
        }
        if join_waits.others_arrived <= self.phase {
            // A deliberate bug that only mutation tests enable.
            if mutant::triggers(Mutant::DeferUntilArrival) {
                return None;
            }
            if now < join_waits.deadline {
                return Some(join_waits.deadline);
            }
            join_waits.timed_out_in = Some(self.phase);
        }

        for fault in std::mem::take(&mut join_waits.deferred) {
            let page = Pages::at(fault.address);
            if self.blocks.of(page).on_their_way(self.phase) & page.mask == 0 {
                let access = self.access_to_fetch(fault);
                self.request(page, access.into(), NO_OPTIONAL_PAGES);
            }
        }
        None
    }

    /// Evaluates the faults of the phase that the threads have just completed, if they have.
    fn learn_final_accesses(&mut self, now: Micros) {
        let join_waits = &mut self.join_waits;
        let is_running = |it: &Candidate| self.arrived_phase == Some(it.phase);
        if join_waits.candidates.first().is_none_or(is_running) {
            return;
        }
        for candidate in std::mem::take(&mut join_waits.candidates) {
            // The first clock includes the handling of messages, and the second one includes the
            // work of other threads during the wait.
            let computing =
                (self.waits.computing_time(now)).saturating_sub(candidate.computing_time);
            let useful = self.thrashing.useful() - candidate.useful_time;
            let limit = FINAL_WITHIN.min(candidate.time_in_phase / FINAL_RATIO_MIN);
            let is_join = self.arrivals.is_serial(candidate.phase + 1);
            join_waits.record(&candidate, is_join && computing.min(useful) <= limit);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Access::{Read, Write};
    use crate::cache::testing::Cluster;

    const PAGE: u64 = 0;
    const REGIONS: u64 = 200;
    const COMPUTING: Micros = 1000;
    /// The checks of the rules cause a few round trips.
    const CHECK_ROUND_TRIPS: u64 = 10;

    /// Runs a parallel `region` with arguments in `PAGE` many times. Returns the number of round
    /// trips after the nodes have learned its pattern.
    fn round_trips_of(mut region: impl FnMut(&mut Cluster)) -> u64 {
        let mut cluster = Cluster::new();
        for number in 0..2 * REGIONS {
            if number == REGIONS {
                cluster.round_trips = 0;
            }
            cluster.access(0, PAGE, Write);
            cluster.pass_barrier();
            cluster.access(0, PAGE, Read);
            cluster.access(1, PAGE, Read);
            region(&mut cluster);
            cluster.join();
        }
        cluster.round_trips
    }

    #[test]
    fn a_reduction_needs_no_round_trip_in_any_order() {
        for is_primary_first in [true, false] {
            let round_trips = round_trips_of(|cluster| {
                cluster.compute(COMPUTING);
                let has_added = is_primary_first && !cluster.begin_access(0, PAGE, Write);
                cluster.access(1, PAGE, Write);
                cluster.complete_region();
                if !has_added {
                    cluster.access(0, PAGE, Write);
                }
            });
            assert!(round_trips < CHECK_ROUND_TRIPS, "{round_trips} round trips");
        }
    }

    #[test]
    fn an_access_with_much_work_after_it_does_not_wait() {
        round_trips_of(|cluster| {
            cluster.compute(COMPUTING);
            assert!(!cluster.begin_access(0, PAGE, Write));
            cluster.compute(COMPUTING);
            cluster.complete_region();
        });
    }

    #[test]
    fn an_access_that_another_node_awaits_is_rarely_deferred() {
        let mut deferrals = 0;
        round_trips_of(|cluster| {
            cluster.compute(COMPUTING);
            if cluster.begin_access(0, PAGE, Write) {
                deferrals += 1;
                cluster.compute(DEFERRAL_MIN + 2 * COMPUTING);
            }
            assert!(cluster.caches[0].is_mapped(PAGE, Write));
            cluster.access(1, PAGE, Read);
            cluster.complete_region();
        });
        assert!((1..10).contains(&deferrals), "{deferrals} deferrals");
    }

    #[test]
    fn a_deferral_is_short_even_in_a_long_region() {
        const MINUTE: Micros = 60_000_000;
        let mut deferrals = 0;
        round_trips_of(|cluster| {
            cluster.compute(MINUTE);
            if cluster.begin_access(0, PAGE, Write) {
                deferrals += 1;
                cluster.compute(DEFERRAL_MAX);
            }
            assert!(cluster.caches[0].is_mapped(PAGE, Write));
            cluster.access(1, PAGE, Read);
            cluster.complete_region();
        });
        assert!(deferrals > 0);
    }

    #[test]
    fn a_fault_on_a_lock_of_the_waiting_node_ends_the_deferral() {
        const LOCK: u64 = 8 * crate::BLOCK_BYTES;
        let mut deferrals = 0;
        round_trips_of(|cluster| {
            cluster.access(0, LOCK, Write);
            cluster.compute(COMPUTING);
            deferrals += u64::from(cluster.begin_access(0, PAGE, Write));
            cluster.access(1, LOCK, Write);
            // A rule would replace that fault with a request in advance.
            cluster.caches[1].unlearn_phase();
            assert!(cluster.caches[0].is_mapped(PAGE, Write));
            cluster.complete_region();
        });
        assert!(deferrals > 0);
    }
}
