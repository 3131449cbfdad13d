//! Keeps a node within the memory of its host, by moving pages to the nodes that have room.

use plurix_coherence::{Micros, NodeId};
use plurix_sys::cgroup::available_memory;

use super::Node;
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
    /// When the next measurement is due, and the node's received bytes by then.
    due: (Micros, u64),
    /// The resident bytes at which the current eviction ends, and its deadline.
    eviction: (u64, Micros),
    exhausted_at: Option<Micros>,
}

impl Capacity {
    /// Returns whether the threads must wait for memory.
    pub(super) fn is_exhausted(&self) -> bool {
        self.exhausted_at.is_some()
    }
}

impl Node {
    /// Evicts pages if necessary, and returns when to call this again.
    pub(super) fn check_capacity(&mut self, now: Micros) -> Result<Micros> {
        let it = &mut self.capacity;
        if now < it.due.0 && self.shadow.installed < it.due.1 {
            return Ok(it.due.0);
        }
        it.available = available_memory();
        let deficit = RESERVE_BYTES.saturating_sub(it.available);
        let step = STEP_BYTES.max(it.available / 16);
        let period = [measurement_period(it.available), SHORT_PERIOD][usize::from(deficit > 0)];
        it.due = (now + period, self.shadow.installed + step);
        it.exhausted_at = (deficit > RESERVE_BYTES / 2).then(|| it.exhausted_at.unwrap_or(now));
        if it
            .exhausted_at
            .is_some_and(|it| now > it + EXHAUSTION_TIMEOUT)
        {
            return Err(too_small());
        }
        let resident = (deficit > 0).then(|| self.cache.resident_bytes());
        if let Some(resident) =
            resident.filter(|bytes| *bytes <= it.eviction.0 || now > it.eviction.1)
        {
            let bytes = deficit + STEP_BYTES;
            let others = (0..).zip(&mut it.of_nodes).filter(|it| it.0 != self.id);
            let target: Option<(NodeId, _)> = others.max_by_key(|it| *it.1);
            let target = target.filter(|it| *it.1 > RESERVE_BYTES + STEP_BYTES);
            let target = target.map(|(node, available)| {
                *available = available.saturating_sub(bytes);
                node
            });
            let shed = self.cache.shed(bytes as usize, target) as u64;
            // The threads allocate meanwhile, so half of the pages suffice.
            it.eviction = (resident.saturating_sub(shed / 2), now + EVICTION_TIMEOUT);
        }
        Ok(it.due.0)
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
