//! Keeps a node within the memory of its host, by moving pages to the nodes that have room.
//!
//! A *node* runs some of the program's threads, and its `cache` holds their pages. The *reserve* is
//! the memory that the node leaves free (`RESERVE_BYTES`).

use plurix_coherence::{Cache, Micros, NodeId};
use plurix_sys::cgroup::available_memory;

use crate::distributed::{REPORT_PERIOD_MAX, REPORT_PERIOD_MIN};
use crate::error::{Error, Result};

/// The memory that a node leaves to everything else on its host. With half of it left, the node's
/// threads get no more pages.
pub(in crate::distributed) const RESERVE_BYTES: u64 = 128 << 20;
/// Number of bytes that are evicted together, and that can arrive between two measurements.
const STEP_BYTES: u64 = 8 << 20;
/// Interval between two measurements while memory is short.
const SHORT_PERIOD: Micros = 2000;
/// Upper bound of the rate at which the processes of a host allocate memory.
const BYTES_PER_MICROSECOND: u64 = 32_000;
/// Time after which evictions that have not finished are given up on.
const EVICTION_TIMEOUT: Micros = 100_000;
/// Time without room after which the program cannot continue.
const EXHAUSTION_TIMEOUT: Micros = 10_000_000;

#[derive(Debug, Default)]
pub(super) struct Capacity {
    /// The available memory of this host, as last measured, and that of each node's host.
    pub(super) available: u64,
    pub(super) available_by_node: Vec<u64>,
    /// The next measurement is due at this time, or once the node has installed this many bytes.
    next_measurement_at: Micros,
    next_measurement_bytes: u64,
    /// The resident bytes at which the current eviction ends, and its deadline.
    eviction_goal: u64,
    eviction_deadline: Micros,
    /// Since when less than half of the reserve is left.
    exhausted_at: Option<Micros>,
}

impl Capacity {
    /// Returns whether the threads must wait for memory.
    pub(super) fn is_exhausted(&self) -> bool {
        self.exhausted_at.is_some()
    }

    /// Keeps `RESERVE_BYTES` of this host's memory free. Measures the available memory, and evicts
    /// pages from the `cache` of node `id` if there is less. Returns when to call this again.
    ///
    /// A measurement is due after some time, or once enough pages have arrived. `installed` is the
    /// total size of those pages so far. Fails if less than half of the reserve has been free for
    /// `EXHAUSTION_TIMEOUT`.
    pub(super) fn measure_and_evict(
        &mut self,
        cache: &mut Cache,
        id: NodeId,
        installed: u64,
        now: Micros,
    ) -> Result<Micros> {
        if now < self.next_measurement_at && installed < self.next_measurement_bytes {
            return Ok(self.next_measurement_at);
        }

        self.available = available_memory();
        self.schedule_next_measurement(installed, now);
        self.track_exhaustion(now)?;

        let deficit = self.deficit();
        if deficit > 0 {
            // Evict somewhat more than necessary, so that the next page does not cause another
            // eviction.
            self.evict(cache, id, deficit + STEP_BYTES, now);
        }
        Ok(self.next_measurement_at)
    }

    /// Returns by how many bytes the available memory falls short of the reserve.
    fn deficit(&self) -> u64 {
        RESERVE_BYTES.saturating_sub(self.available)
    }

    /// Sets when to measure again. The less memory is left, the sooner that is, and the fewer bytes
    /// may arrive until then, beyond those `installed` so far.
    fn schedule_next_measurement(&mut self, installed: u64, now: Micros) {
        let period = if self.deficit() > 0 {
            SHORT_PERIOD
        } else {
            measurement_period(self.available)
        };
        self.next_measurement_at = now + period;

        let allowed_growth = STEP_BYTES.max(self.available / 16);
        self.next_measurement_bytes = installed + allowed_growth;
    }

    /// Marks the memory as exhausted while less than half of the reserve is left. The node then
    /// handles no page faults, so that it stops growing. Fails after `EXHAUSTION_TIMEOUT` of that.
    fn track_exhaustion(&mut self, now: Micros) -> Result<()> {
        let has_half_of_reserve = self.deficit() <= RESERVE_BYTES / 2;
        if has_half_of_reserve {
            self.exhausted_at = None;
            return Ok(());
        }
        let exhausted_at = *self.exhausted_at.get_or_insert(now);
        if now > exhausted_at + EXHAUSTION_TIMEOUT {
            return Err(too_small());
        }
        Ok(())
    }

    /// Starts to evict `bytes` of pages from the `cache` of node `id`, because its host is short of
    /// memory. Does nothing while the previous eviction is in progress, which is until the cache
    /// has shrunk to `eviction_goal`, or a timeout has passed.
    fn evict(&mut self, cache: &mut Cache, id: NodeId, bytes: u64, now: Micros) {
        let resident = cache.resident_bytes();
        let is_still_evicting = resident > self.eviction_goal && now <= self.eviction_deadline;
        if is_still_evicting {
            return;
        }

        // A page of which no other node has a copy moves to `target`, or stays if that is `None`.
        // `shed` only starts the eviction, and returns the number of bytes that will leave.
        let target = self.claim_room_on_other_node(id, bytes);
        let leaving = cache.shed(bytes as usize, target) as u64;

        // The threads fetch new pages meanwhile, so the cache may never shrink by the full amount.
        // The eviction counts as finished at half of it.
        self.eviction_goal = resident.saturating_sub(leaving / 2);
        self.eviction_deadline = now + EVICTION_TIMEOUT;
    }

    /// Chooses the node to which node `id` evicts `bytes` of pages: the other node with the most
    /// available memory, from which `bytes` are then deducted. Returns `None` if no other node has
    /// more than `STEP_BYTES` beyond its reserve.
    fn claim_room_on_other_node(&mut self, id: NodeId, bytes: u64) -> Option<NodeId> {
        let others = (0..)
            .zip(&mut self.available_by_node)
            .filter(|(node, _)| *node != id);
        let (node, available) = others.max_by_key(|(_, available)| **available)?;
        if *available <= RESERVE_BYTES + STEP_BYTES {
            return None;
        }

        // Deduct the pages now, so that further evictions before the next report account for them.
        *available = available.saturating_sub(bytes);
        Some(node)
    }
}

/// Returns how soon a host with `available` bytes must be measured again. A measurement reads
/// several files, which takes time from the program.
pub(in crate::distributed) fn measurement_period(available: u64) -> Micros {
    (available / BYTES_PER_MICROSECOND).clamp(REPORT_PERIOD_MIN, REPORT_PERIOD_MAX)
}

/// Returns the error for a program that does not fit into the memory of its stations.
pub(in crate::distributed) fn too_small() -> Error {
    let text = "the program needs more memory than its stations have together; resume the job with \
                more or larger hosts";
    Error::Incompatible(text.to_owned())
}
