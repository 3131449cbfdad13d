//! Keeps a node within the memory of its host, by moving pages to the nodes that have room.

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
    pub(super) of_nodes: Vec<u64>,
    /// The next measurement is due at this time, or once the node has installed this many bytes.
    due_at: Micros,
    due_bytes: u64,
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

    /// Measures the memory if that is due, and evicts pages from the `cache` of node `id` if it is
    /// short. The node has `installed` this many bytes so far. Returns when to call this again.
    pub(super) fn check(
        &mut self,
        cache: &mut Cache,
        id: NodeId,
        installed: u64,
        now: Micros,
    ) -> Result<Micros> {
        if now < self.due_at && installed < self.due_bytes {
            return Ok(self.due_at);
        }
        self.available = available_memory();
        let deficit = RESERVE_BYTES.saturating_sub(self.available);
        let period = if deficit > 0 {
            SHORT_PERIOD
        } else {
            measurement_period(self.available)
        };
        self.due_at = now + period;
        self.due_bytes = installed + STEP_BYTES.max(self.available / 16);

        if deficit <= RESERVE_BYTES / 2 {
            self.exhausted_at = None;
        } else if now > *self.exhausted_at.get_or_insert(now) + EXHAUSTION_TIMEOUT {
            return Err(too_small());
        }
        if deficit > 0 {
            self.evict(cache, id, deficit + STEP_BYTES, now);
        }
        Ok(self.due_at)
    }

    /// Starts to evict `bytes` from the `cache` of node `id`, unless an eviction is in progress.
    fn evict(&mut self, cache: &mut Cache, id: NodeId, bytes: u64, now: Micros) {
        let resident = cache.resident_bytes();
        if resident > self.eviction_goal && now <= self.eviction_deadline {
            return;
        }
        let target = self.reserve_elsewhere(id, bytes);
        let shed = cache.shed(bytes as usize, target) as u64;
        // The threads allocate meanwhile, so half of the pages suffice.
        self.eviction_goal = resident.saturating_sub(shed / 2);
        self.eviction_deadline = now + EVICTION_TIMEOUT;
    }

    /// Returns the node other than `id` that has the most room, and deducts `bytes` from that room.
    fn reserve_elsewhere(&mut self, id: NodeId, bytes: u64) -> Option<NodeId> {
        let others = (0..)
            .zip(&mut self.of_nodes)
            .filter(|(node, _)| *node != id);
        let (node, available) = others.max_by_key(|(_, available)| **available)?;
        if *available <= RESERVE_BYTES + STEP_BYTES {
            return None;
        }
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
