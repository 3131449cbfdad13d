//! Hands a page over in the middle of a phase, if one node uses it early and another one late.
//!
//! ```text
//!   owner       uses the page ······ delay ······ Supply ─┐
//!   requester   loses it at the barrier ── Request ──►    └─►  uses it without a fault
//! ```
//!
//! Each static loop has such pages: the last elements of one thread share a page with the first
//! elements of the next. A push at the barrier would come too early for the late use. The
//! [rule](super::update_push) for that use therefore has a [delay](crate::Request::delay), which is
//! at most half of the time at which the page was needed.
//!
//! A *phase* is the interval between two barriers of the program. Times within a phase exclude the
//! waits for pages, which would differ between iterations.
//!
//! **Invariant**: no thread waits for a timed request, because the owner may drop it.

use std::collections::BTreeMap;

use super::Cache;
use crate::{Micros, Pages, Phase};

/// A shorter delay leaves too little time for the owner's use, or for the transfer.
pub(super) const DELAY_MIN: Micros = 128;
/// A node that has handed a page over too early keeps it for up to this many phases.
pub(super) const REFUSAL_PHASES: Phase = 1024;
/// A handover also comes too early if another process has delayed the thread. Each one that does
/// adds this penalty, and each handover subtracts one, so that rare ones do not reach the limit.
const PENALTY: u8 = 4;
const PENALTY_LIMIT: u8 = 10;

#[derive(Debug, Default)]
pub(super) struct TimedPushes {
    /// The phase to which `began_at` and `handed_over` refer.
    phase: Phase,
    /// The [computing time](super::waits::Waits::computing_time) at which the phase has begun.
    began_at: Micros,
    /// The pages that this node has handed over.
    handed_over: Vec<Pages>,
    /// The penalties that are not zero, by the address of the page.
    penalties: BTreeMap<u64, u8>,
}

impl TimedPushes {
    fn on_handover(&mut self, pages: Pages) {
        self.handed_over.push(pages);
        for address in pages.addresses() {
            if let Some(penalty @ 2..) = self.penalties.remove(&address) {
                self.penalties.insert(address, penalty - 1);
            }
        }
    }

    /// Notes that a thread needs `page` in `phase`. Returns whether this node has too often handed
    /// the page over before such a use.
    fn on_use(&mut self, page: Pages, phase: Phase) -> bool {
        if self.phase != phase || self.handed_over.iter().all(|it| it.overlap(page) == 0) {
            return false;
        }
        let penalty = self.penalties.entry(page.start()).or_default();
        *penalty = (*penalty + PENALTY).min(PENALTY_LIMIT);
        *penalty == PENALTY_LIMIT
    }
}

impl Cache {
    /// Returns for how long the threads have computed in the current phase.
    pub(super) fn time_in_phase(&mut self, now: Micros) -> Micros {
        let time = self.waits.computing_time(now);
        if self.timed_pushes.phase != self.phase {
            self.timed_pushes.phase = self.phase;
            self.timed_pushes.began_at = time;
            self.timed_pushes.handed_over.clear();
        }
        time.saturating_sub(self.timed_pushes.began_at)
    }

    /// Returns the delay with which to push a page that a thread needs `now`, or zero if a timed
    /// push is unsuitable. It is a power of two, so that similar pages travel in one message.
    pub(super) fn delay_for_fault(&mut self, now: Micros) -> Micros {
        let latest = self.time_in_phase(now) / 2;
        if latest < DELAY_MIN || self.arrivals.is_serial(self.phase) || self.has_many_faults() {
            return 0;
        }
        1 << latest.ilog2()
    }

    /// Stops timed pushes of `page` for a while, if threads often need it later in that phase.
    pub(super) fn check_handover(&mut self, page: Pages) {
        if self.timed_pushes.on_use(page, self.phase) {
            let block = self.blocks.of(page);
            block
                .used_throughout
                .insert(self.phase / REFUSAL_PHASES, page.mask);
        }
    }

    /// Queues the timed requests whose delay has passed, or whose phase the threads have completed.
    /// Returns when the next one is due, unless a thread waits for a page.
    pub(super) fn queue_timed_requests(&mut self, now: Micros) -> Option<Micros> {
        let time = self.time_in_phase(now);
        let has_completed_phase = self.arrived_phase != Some(self.phase);
        let passed = if has_completed_phase {
            Micros::MAX
        } else {
            time
        };

        let period = self.phase / REFUSAL_PHASES;
        let refused = |pages| self.blocks.of(pages).used_throughout.get(period);
        for request in self.early_requests.take_timed(self.phase, passed, refused) {
            self.timed_pushes.on_handover(request.pages);
            self.queue.push(request);
        }
        let delay = self.early_requests.shortest_delay(self.phase)?;

        // The time stands still while a thread waits, and the end of that wait is a message.
        (self.waiting_threads() == 0).then(|| now + delay - time)
    }
}

#[cfg(test)]
mod tests {
    use crate::Access::{Read, Write};
    use crate::cache::testing::Cluster;

    const PAGE: u64 = 0;
    const PHASES: u64 = 100;
    /// The checks of the rules cause a few faults.
    const CHECK_FAULTS: u64 = 10;

    /// Returns the sum of the faults that `phase` counts, after the nodes have learned its pattern.
    fn faults_of(phase: impl Fn(&mut Cluster) -> u64) -> u64 {
        let mut cluster = Cluster::new();
        let faults = std::iter::repeat_with(|| {
            cluster.pass_barrier();
            phase(&mut cluster)
        });
        let faults = Vec::from_iter(faults.take(2 * PHASES as usize));
        faults[PHASES as usize..].iter().sum()
    }

    #[test]
    fn a_page_between_two_parts_of_a_loop_moves_without_faults() {
        let faults = faults_of(|cluster| {
            let early = cluster.access(1, PAGE, Write);
            cluster.compute(1000);
            early + cluster.access(0, PAGE, Write)
        });
        assert!(faults < CHECK_FAULTS, "{faults} faults");
    }

    #[test]
    fn an_occasional_delay_of_the_owner_does_not_end_the_pushes() {
        const DELAYED_ONE_IN: u64 = 20;
        let faults = faults_of(|cluster| {
            if cluster.phase.is_multiple_of(DELAYED_ONE_IN) {
                cluster.compute(600);
            }
            let early = cluster.access(1, PAGE, Write);
            cluster.compute(1000);
            early + cluster.access(0, PAGE, Write)
        });
        let limit = 4 * PHASES / DELAYED_ONE_IN + CHECK_FAULTS;
        assert!(faults < limit, "{faults} faults");
    }

    #[test]
    fn a_reduction_costs_each_node_one_fault_in_any_order() {
        for order in [[0, 1], [1, 0]] {
            let faults = faults_of(|cluster| {
                let mut faults = cluster.access(0, PAGE, Read) + cluster.access(1, PAGE, Read);
                cluster.compute(1000);
                for node in order {
                    // A compare-and-swap loop loads the variable first.
                    faults += cluster.access(node, PAGE, Read) + cluster.access(node, PAGE, Write);
                    cluster.compute(10);
                }
                // Serial code then stores the next region's arguments in the same page.
                cluster.site = 2;
                cluster.pass_barrier();
                cluster.site = 1;
                faults + cluster.access(0, PAGE, Write)
            });
            assert!(faults < 2 * PHASES + CHECK_FAULTS, "{faults} faults");
        }
    }

    #[test]
    fn a_page_that_both_nodes_need_in_a_short_phase_follows_the_first_arrival() {
        let faults = faults_of(|cluster| {
            let early = cluster.access(0, PAGE, Read);
            cluster.site = 2;
            cluster.arrive(0);
            let late = cluster.access(1, PAGE, Write);
            cluster.pass_barrier();
            cluster.site = 1;
            early + late + cluster.access(0, PAGE, Write)
        });
        assert!(faults < CHECK_FAULTS, "{faults} faults");
    }

    #[test]
    fn a_node_keeps_a_page_that_it_uses_throughout() {
        let faults = faults_of(|cluster| {
            let mut faults = 0;
            for _ in 0..10 {
                faults += cluster.access(1, PAGE, Write);
                cluster.compute(100);
            }
            cluster.access(0, PAGE, Write);
            faults
        });
        assert!(faults < CHECK_FAULTS, "{faults} faults");
    }
}
