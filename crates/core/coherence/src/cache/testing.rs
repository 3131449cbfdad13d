//! Two nodes with one thread each and the process's memory, for tests of the predictors.

use std::convert::Infallible;
use std::ops::Range;

use super::arrivals::JOIN_SITE;
use super::{Cache, Fault, Frames, Invalidation, NodeState};
use crate::{Access, BLOCK_BYTES, Contents, MEMORY, Message, Micros, Pages, Phase};

/// The only mapping.
pub(super) const ARRAY: Range<u64> = 0..32 * BLOCK_BYTES;

/// Maximum number of faults for one access.
const FAULTS_MAX: u64 = 10;

/// Memory that is always zero.
#[derive(Default)]
pub(super) struct Zeros {
    pub(super) evicted_bytes: usize,
}

impl Frames for Zeros {
    type Error = Infallible;

    fn install(&mut self, _: Range<u64>, _: &[u8], _: Access) -> Result<(), Infallible> {
        Ok(())
    }

    fn protect(&mut self, _: Pages, _: Access) -> Result<(), Infallible> {
        Ok(())
    }

    fn read(&mut self, pages: Pages) -> Result<Contents, Infallible> {
        Ok(Contents::with_zeros(pages, pages.mask, Vec::new()))
    }

    fn evict(&mut self, pages: Pages) -> Result<(), Infallible> {
        self.evicted_bytes += pages.bytes();
        Ok(())
    }

    fn mapping(&self, _: u64) -> Range<u64> {
        ARRAY
    }
}

/// Three caches whose messages take no time.
pub(super) struct Cluster {
    pub(super) caches: [Cache; 3],
    frames: Zeros,
    pub(super) phase: Phase,
    /// The call site of the next arrivals.
    pub(super) site: u64,
    /// Number of requests and invalidations that have not been made in advance.
    pub(super) round_trips: u64,
    now: Micros,
}

impl Cluster {
    pub(super) fn new() -> Self {
        Self {
            caches: [0, 1, MEMORY].map(|id| Cache::new(id, Invalidation::Immediate)),
            frames: Zeros::default(),
            phase: 0,
            site: 1,
            round_trips: 0,
            now: 0,
        }
    }

    /// Delivers messages until there are no more. Returns the earliest deadline of a cache.
    fn settle(&mut self) -> Option<Micros> {
        loop {
            let (mut messages, mut deadlines) = (Vec::new(), Vec::new());
            for cache in &mut self.caches {
                let Ok(deadline) =
                    cache.advance(&mut self.frames, self.now, NodeState::Idle, usize::MAX);
                deadlines.extend(deadline);
                while let Some((receiver, message)) = cache.poll() {
                    messages.push((cache.id, receiver, message));
                }
            }
            if messages.is_empty() {
                return deadlines.into_iter().min();
            }
            for (sender, receiver, message) in messages {
                if let Message::Request(request) | Message::Invalidate(request) = message {
                    self.round_trips += u64::from(!request.is_prediction());
                }
                let cache = self.caches.iter_mut().find(|it| it.id == receiver).unwrap();
                let Ok(()) = cache.receive(&mut self.frames, sender, message, self.now);
            }
        }
    }

    /// Makes `node` arrive at the next barrier, unless it has.
    pub(super) fn arrive(&mut self, node: usize) {
        let (cache, next) = (&mut self.caches[node], self.phase + 1);
        if cache.arrived_phase != Some(next) {
            cache.on_arrival(next, self.site);
            self.settle();
        }
    }

    /// Makes both nodes pass a barrier.
    pub(super) fn pass_barrier(&mut self) {
        self.arrive(0);
        self.arrive(1);
        self.phase += 1;
        for cache in &mut self.caches[..2] {
            let Ok(()) = cache.on_release(&mut self.frames, self.phase);
        }
        self.settle();
    }

    /// Makes node 1 complete a parallel region, after which it waits for the next fork.
    pub(super) fn complete_region(&mut self) {
        let fork = self.phase + 2;
        self.caches[1].on_arrival(fork, self.site);
        self.settle();
        self.caches[0].set_others_arrived(fork);
        self.settle();
    }

    /// Makes node 0 join node 1, which must have [completed](Self::complete_region) the region.
    /// Serial code follows, until the next [barrier](Self::pass_barrier).
    pub(super) fn join(&mut self) {
        self.phase += 1;
        self.caches[0].on_arrival(self.phase, JOIN_SITE);
        let Ok(()) = self.caches[0].on_release(&mut self.frames, self.phase);
        self.settle();
    }

    /// Lets `duration` pass, in which the caches run only at their deadlines.
    pub(super) fn compute(&mut self, duration: Micros) {
        let end = self.now + duration;
        while let Some(deadline) = self.settle().filter(|it| *it <= end) {
            self.now = deadline;
        }
        self.now = end;
    }

    /// Makes the thread of `node` access `address`. Returns the number of faults.
    pub(super) fn access(&mut self, node: usize, address: u64, access: Access) -> u64 {
        let mut faults = 0;
        while !self.caches[node].is_mapped(address, access) {
            self.begin_access(node, address, access);
            faults += 1;
            assert!(faults < FAULTS_MAX, "the access makes no progress");
        }
        faults
    }

    /// Makes the thread of `node` fault on `address`, unless that is mapped. Returns whether the
    /// thread still waits after all messages have been delivered.
    pub(super) fn begin_access(&mut self, node: usize, address: u64, access: Access) -> bool {
        let fault = Fault {
            thread: 1,
            address,
            access,
        };
        let Ok(()) = self.caches[node].on_fault(&mut self.frames, fault, self.now);
        self.settle();
        self.caches[node].is_waiting(fault.thread)
    }
}
