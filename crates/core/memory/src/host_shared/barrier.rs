//! Centralized barrier with all-gather for workers in host-shared memory. Each worker contributes a
//! small payload and receives the payloads of all workers.
//!
//! ```text
//!   write payload ──► increment count ── not last ──► spin, then sleep until released ──┐
//!                           └── last ──► release the barrier ───────────────────────────┴──► gather
//! ```
//!
//! Payload slots are double-buffered. This suffices because no worker can reach the barrier after
//! next until all workers have read the current payloads. See Hensgen, Finkel and Manber, "Two
//! algorithms for barrier synchronization", International Journal of Parallel Programming 17(1),
//! 1988.

use std::num::NonZero;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};
use std::thread::available_parallelism;
use std::time::{Duration, Instant};

use super::{BARRIER_OFFSET, HostMemory, futex_wait, futex_wake};

/// Maximum number of workers at a shared-memory barrier.
const WORKERS_MAX: usize = 1024;
const WORD: usize = size_of::<u64>();
/// Size of a worker's slot in words: one header word, followed by the payload.
const SLOT_WORDS: usize = 16;
const PAYLOAD_BYTES_MAX: usize = (SLOT_WORDS - 1) * WORD;
/// Size of the cache line that holds the barrier's three control words.
const CONTROL_BYTES: usize = 64;
pub(super) const BYTES: usize = CONTROL_BYTES + 2 * WORKERS_MAX * SLOT_WORDS * WORD;

/// Number of spin iterations between two reads of the clock.
const SPINS_PER_CLOCK_CHECK: u32 = 200;
/// Time to spin before sleeping. It is about the cost of a sleep and wake-up, so waiting costs at
/// most twice the optimum. A spinning worker does not yield, because another thread might then keep
/// the CPU for milliseconds.
const SPIN_DURATION: Duration = Duration::from_micros(50);
/// Interval at which a sleeping worker checks for cancellation.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A worker's arrival at the barrier.
#[derive(Debug, Clone, Copy)]
pub struct Arrival<'b> {
    /// Index of the arriving worker.
    pub worker: usize,
    /// Total number of workers.
    pub count: usize,
    /// The kind of barrier, which must be the same for all workers.
    pub kind: u16,
    /// Makes the barrier return [`BarrierResult::Fallback`] to all workers.
    pub needs_fallback: bool,
    /// The worker's payload.
    pub bytes: &'b [u8],
}

/// The result of a shared-memory barrier.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BarrierResult {
    /// The payloads of all workers, concatenated in worker order.
    Gathered(Vec<u8>),
    /// The workers must use another barrier implementation, because one of them requested it or the
    /// payloads do not fit.
    Fallback,
    /// The workers passed different barrier kinds or payload lengths.
    Mismatch,
    /// The caller canceled the wait.
    Canceled,
}

impl HostMemory {
    /// Blocks until `arrival.count` workers have arrived, polling `is_canceled` periodically. Each
    /// worker must call this once per barrier, with the same `count`.
    pub fn barrier(
        &self,
        arrival: &Arrival<'_>,
        is_canceled: impl FnMut() -> bool,
    ) -> BarrierResult {
        let Arrival { worker, count, .. } = *arrival;
        if count > WORKERS_MAX || worker >= count {
            return BarrierResult::Fallback;
        }
        let [arrived, generation, sleeping]: &[AtomicU32; 3] = self
            .words(BARRIER_OFFSET, 3)
            .try_into()
            .expect("the slice has three words");
        let round = generation.load(Ordering::Acquire);
        self.write_payload(round, arrival);
        if arrived.fetch_add(1, Ordering::AcqRel) + 1 == count as u32 {
            arrived.store(0, Ordering::Relaxed);
            generation.store(round.wrapping_add(1), Ordering::Release);
            fence(Ordering::SeqCst);
            if sleeping.load(Ordering::Relaxed) > 0 {
                futex_wake(generation, u32::MAX >> 1);
            }
        } else if !wait_for_change(
            generation,
            round,
            sleeping,
            spin_duration(count),
            is_canceled,
        ) {
            return BarrierResult::Canceled;
        }
        self.gather(round, arrival)
    }

    /// Returns the payload slot of `worker` for barrier number `round`. Consecutive barriers
    /// alternate between two sets of slots.
    fn slot(&self, round: u32, worker: usize) -> &[AtomicU64] {
        let index = round as usize % 2 * WORKERS_MAX + worker;
        let at = BARRIER_OFFSET + CONTROL_BYTES + index * SLOT_WORDS * WORD;
        self.words(at, SLOT_WORDS)
    }

    fn write_payload(&self, round: u32, arrival: &Arrival<'_>) {
        let slot = self.slot(round, arrival.worker);
        slot[0].store(header(arrival), Ordering::Relaxed);
        if arrival.bytes.len() <= PAYLOAD_BYTES_MAX {
            for (word, bytes) in slot[1..].iter().zip(arrival.bytes.chunks(WORD)) {
                let mut padded = [0; WORD];
                padded[..bytes.len()].copy_from_slice(bytes);
                word.store(u64::from_le_bytes(padded), Ordering::Relaxed);
            }
        }
    }

    fn gather(&self, round: u32, arrival: &Arrival<'_>) -> BarrierResult {
        let own_header = header(arrival);
        let headers =
            || (0..arrival.count).map(|at| self.slot(round, at)[0].load(Ordering::Relaxed));
        if headers().any(|header| header & FALLBACK_FLAG != 0) {
            return BarrierResult::Fallback;
        }
        if headers().any(|header| header != own_header) {
            return BarrierResult::Mismatch;
        }
        let length = arrival.bytes.len();
        let mut all = Vec::with_capacity(length * arrival.count);
        for worker in 0..arrival.count {
            let words = self.slot(round, worker)[1..].iter();
            for (word, at) in words.zip((0..length).step_by(WORD)) {
                let bytes = word.load(Ordering::Relaxed).to_le_bytes();
                all.extend_from_slice(&bytes[..WORD.min(length - at)]);
            }
        }
        BarrierResult::Gathered(all)
    }
}

const FALLBACK_FLAG: u64 = 1 << 63;

/// Encodes the slot header: the kind and payload length, which must match across workers, or the
/// fallback flag.
fn header(arrival: &Arrival<'_>) -> u64 {
    let length = arrival.bytes.len();
    let needs_fallback = arrival.needs_fallback || length > PAYLOAD_BYTES_MAX;
    match needs_fallback {
        true => FALLBACK_FLAG,
        false => (length as u64) << 16 | u64::from(arrival.kind),
    }
}

/// Returns how long to spin before sleeping. It is zero if there are more workers than CPUs,
/// because spinning would delay the workers that have not arrived.
fn spin_duration(count: usize) -> Duration {
    static PROCESSORS: OnceLock<usize> = OnceLock::new();
    let processors = PROCESSORS.get_or_init(|| available_parallelism().map_or(1, NonZero::get));
    match count <= *processors {
        true => SPIN_DURATION,
        false => Duration::ZERO,
    }
}

/// Waits until `word` differs from `known`. Returns `false` if the wait was canceled first.
fn wait_for_change(
    word: &AtomicU32,
    known: u32,
    sleeping: &AtomicU32,
    spin: Duration,
    mut is_canceled: impl FnMut() -> bool,
) -> bool {
    let has_changed = || word.load(Ordering::Acquire) != known;
    let start = Instant::now();
    loop {
        for _ in 0..SPINS_PER_CLOCK_CHECK {
            if has_changed() {
                return true;
            }
            std::hint::spin_loop();
        }
        if start.elapsed() >= spin {
            break;
        }
    }
    while !has_changed() {
        sleeping.fetch_add(1, Ordering::SeqCst);
        futex_wait(word, known, CANCEL_CHECK_INTERVAL);
        sleeping.fetch_sub(1, Ordering::Relaxed);
        if !has_changed() && is_canceled() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn barrier(memory: &HostMemory, worker: usize, kind: u16, bytes: &[u8]) -> BarrierResult {
        let arrival = Arrival {
            worker,
            count: 3,
            kind,
            needs_fallback: false,
            bytes,
        };
        memory.barrier(&arrival, || false)
    }

    #[test]
    fn every_worker_receives_all_payloads() {
        let memory = HostMemory::emulated(0).unwrap();
        let rounds = if cfg!(miri) { 5 } else { 5_000 };
        let work = |worker: usize| {
            for round in 0..rounds {
                let own = |worker: usize| [worker as u8; 9].map(|byte| byte + round as u8 % 100);
                let all = [own(0), own(1), own(2)].concat();
                let result = barrier(&memory, worker, 1, &own(worker));
                assert_eq!(result, BarrierResult::Gathered(all));
            }
        };
        std::thread::scope(|scope| {
            (0..3).for_each(|worker| drop(scope.spawn(move || work(worker))));
        });
    }

    #[test]
    fn mismatched_or_oversized_arrivals_are_detected() {
        let memory = HostMemory::emulated(0).unwrap();
        for (arrivals, expected) in [
            ([(1, 0), (1, 0), (2, 0)], BarrierResult::Mismatch),
            ([(1, 8), (1, 8), (1, 0)], BarrierResult::Mismatch),
            ([(1, 8), (1, 8), (1, 500)], BarrierResult::Fallback),
        ] {
            std::thread::scope(|scope| {
                for (worker, (kind, length)) in arrivals.into_iter().enumerate() {
                    let (memory, expected) = (&memory, &expected);
                    let arrive = move || barrier(memory, worker, kind, &vec![0; length]);
                    scope.spawn(move || assert_eq!(arrive(), *expected));
                }
            });
        }
    }

    #[test]
    fn barrier_wait_can_be_canceled() {
        let memory = HostMemory::emulated(0).unwrap();
        let arrival = Arrival {
            worker: 0,
            count: 2,
            kind: 0,
            needs_fallback: false,
            bytes: &[],
        };
        assert_eq!(memory.barrier(&arrival, || true), BarrierResult::Canceled);
    }
}
