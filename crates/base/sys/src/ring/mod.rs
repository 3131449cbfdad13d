//! A pair of single-producer, single-consumer byte rings in shared memory. Two processes on one
//! host use them to exchange data without system calls. One process, the *creator*, allocates the
//! memory, and the other, the *opener*, maps it.
//!
//! ```text
//!  0         4 KiB                  260 KiB                516 KiB
//! +---------+----------------------+----------------------+
//! | control | creator to opener    | opener to creator    |
//! +---------+----------------------+----------------------+
//!
//!  a ring:    tail (counts bytes pulled)     head (counts bytes pushed)
//!             v                              v
//!  ···········###############################············   positions are counts modulo the length
//! ```
//!
//! Only a ring's writer advances its head, and only its reader advances its tail (Lamport,
//! *Specifying concurrent program modules*, 1983). Either side may block on an external primitive,
//! such as a socket. It first calls [`prepare_to_sleep`](Rings::prepare_to_sleep). The other side
//! calls [`should_wake`](Rings::should_wake) after a push or pull, and sends a wake-up if needed.
//! Each side stores its own state, issues a sequentially consistent fence, and then loads the other
//! side's state, so at least one of them observes the other (as in Dekker's algorithm).
//!
//! # Safety against a malicious peer
//!
//! The peer can write anything to the shared memory at any time, so no shared value is read twice.
//! Each side keeps its own positions in private memory. It loads the peer's position once,
//! atomically, and rejects it if the distance exceeds the ring size. Data is copied out before it
//! is inspected, and is never referenced in place. The creator seals the size of the memfd, and the
//! opener rejects an unsealed one, so no access can go out of bounds or fault.
//!
//! Well-behaved sides never access the same byte concurrently. Release and acquire on the head
//! order the writer's copy before the reader's, and the tail orders the reader's copy before the
//! writer's next one. A misbehaving peer can only corrupt the bytes that are copied.

#[cfg(test)]
mod blocking_endpoint;
#[cfg(test)]
#[cfg(loom)]
mod models;
#[cfg(not(loom))]
mod shared;
#[cfg(loom)]
#[path = "loom_shared.rs"]
mod shared;
#[cfg(test)]
#[cfg(not(loom))]
mod tests;

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;

use crate::scheduler::current_cpu;
use shared::{RING_BYTES, Shared, Word};

/// One endpoint of a bidirectional pair of shared-memory rings.
pub struct Rings {
    shared: Shared,
    outgoing: Ring,
    incoming: Ring,
    /// The control word in which this side publishes its [`WakeOn`] condition, or `AWAKE`.
    own_wake_state: Word,
    peer_wake_state: Word,
    /// The control word in which this side publishes the CPU that it runs on.
    own_cpu: Word,
    peer_cpu: Word,
    /// Bytes pushed so far.
    pushed: u64,
    /// Cached copy of the outgoing ring's tail. It is only refreshed when the ring appears full.
    pulled_by_peer: u64,
    /// Bytes pulled so far.
    pulled: u64,
}

/// The location of one ring's head, tail and data in the shared memory.
#[derive(Clone, Copy)]
struct Ring {
    head: Word,
    tail: Word,
    bytes: usize,
}

impl Ring {
    const fn new(index: usize) -> Self {
        Self {
            head: Word::new(2 * index),
            tail: Word::new(2 * index + 1),
            bytes: index * RING_BYTES,
        }
    }
}

/// The condition on which a sleeping endpoint must be woken.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WakeOn {
    /// Wake only for input that the peer pushes as urgent, and not for input that can wait.
    Urgent = 1,
    /// Wake for any input.
    Input = 2,
    /// Wake for any input, or for free space in the outgoing ring.
    InputOrSpace = 3,
}

/// Wake state of an endpoint that is not sleeping.
const AWAKE: u64 = 0;

/// Value of a CPU word while the endpoint's CPU is unknown.
const UNKNOWN_CPU: u64 = 0;

/// Returns the current thread's CPU number plus one, or `UNKNOWN_CPU`.
fn encoded_cpu() -> u64 {
    // Loom requires deterministic models, but the kernel may migrate the thread at any time.
    if cfg!(loom) {
        return 1;
    }
    current_cpu().map_or(UNKNOWN_CPU, |cpu| u64::from(cpu) + 1)
}

impl Rings {
    /// Creates empty rings. Returns this endpoint, and the descriptor that the peer passes to
    /// [`open`](Self::open).
    pub fn create() -> io::Result<(Self, OwnedFd)> {
        let (shared, descriptor) = Shared::create()?;
        Ok((Self::new(shared, 0), descriptor))
    }

    /// Opens the second endpoint of rings from [`create`](Self::create). Only one process may do
    /// so.
    pub fn open(descriptor: &OwnedFd) -> io::Result<Self> {
        Ok(Self::new(Shared::open(descriptor)?, 1))
    }

    fn new(shared: Shared, side: usize) -> Self {
        Self {
            shared,
            outgoing: Ring::new(side),
            incoming: Ring::new(1 - side),
            own_wake_state: Word::new(4 + side),
            peer_wake_state: Word::new(5 - side),
            own_cpu: Word::new(6 + side),
            peer_cpu: Word::new(7 - side),
            pushed: 0,
            pulled_by_peer: 0,
            pulled: 0,
        }
    }

    /// Returns whether there is data to [`pull`](Self::pull). Polling an idle ring is very cheap.
    #[inline]
    #[must_use]
    pub fn has_input(&self) -> bool {
        self.shared.word(self.incoming.head).load(Ordering::Acquire) != self.pulled
    }

    /// Returns whether the outgoing ring has free space for a [`push`](Self::push).
    #[must_use]
    pub fn has_space(&self) -> bool {
        let pulled = self.shared.word(self.outgoing.tail).load(Ordering::Acquire);
        self.pushed.wrapping_sub(pulled) < RING_BYTES as u64
    }

    /// Appends as much of `parts` as fits, and publishes it to the peer with a single head update.
    /// Returns the number of bytes written.
    pub fn push<'a>(&mut self, parts: impl IntoIterator<Item = &'a [u8]>) -> io::Result<usize> {
        let begin = self.pushed;
        let mut end = begin;
        for part in parts {
            if self.free_space(end) < part.len() {
                let pulled = self.shared.word(self.outgoing.tail).load(Ordering::Acquire);
                distance(end, pulled)?;
                self.pulled_by_peer = pulled;
            }
            let taken = part.len().min(self.free_space(end));
            self.copy_in(end, &part[..taken]);
            end += taken as u64;
            if taken < part.len() {
                break;
            }
        }
        if end > begin {
            self.pushed = end;
            let word = self.shared.word(self.outgoing.head);
            word.store(end, Ordering::Release);
            self.publish_cpu();
        }
        Ok((end - begin) as usize)
    }

    /// Reads as much available data as fits into `buffer`. Returns the number of bytes read.
    pub fn pull(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let head = self.shared.word(self.incoming.head).load(Ordering::Acquire);
        let count = distance(head, self.pulled)?.min(buffer.len());
        if count > 0 {
            self.copy_out(self.pulled, &mut buffer[..count]);
            self.pulled += count as u64;
            let word = self.shared.word(self.incoming.tail);
            word.store(self.pulled, Ordering::Release);
        }
        Ok(count)
    }

    /// Announces that this endpoint is about to sleep until `wake_on` holds. Returns `false` if the
    /// condition already holds, in which case the caller must not sleep. Call
    /// [`mark_awake`](Self::mark_awake) after sleeping.
    pub fn prepare_to_sleep(&self, wake_on: WakeOn) -> bool {
        let word = self.shared.word(self.own_wake_state);
        word.store(wake_on as u64, Ordering::Relaxed);
        self.shared.fence();
        let may_sleep = !(self.has_input() || wake_on == WakeOn::InputOrSpace && self.has_space());
        if !may_sleep {
            self.mark_awake();
        }
        may_sleep
    }

    /// Marks this endpoint as awake. A wake-up from the peer may still be in flight.
    pub fn mark_awake(&self) {
        let word = self.shared.word(self.own_wake_state);
        word.store(AWAKE, Ordering::Relaxed);
    }

    /// Returns whether the peer is asleep and must be woken for `event`. Pass [`WakeOn::Urgent`]
    /// after a push, [`WakeOn::Input`] after a push that is not urgent, and
    /// [`WakeOn::InputOrSpace`] after a pull. Returns `true` only once per sleep.
    #[must_use]
    pub fn should_wake(&self, event: WakeOn) -> bool {
        self.shared.fence();
        let state = self.shared.word(self.peer_wake_state);
        let should_wake = state.load(Ordering::Relaxed) >= event as u64;
        if should_wake {
            // The peer may have woken and gone to sleep again since the load, in which case this
            // overwrites its new state. That is safe, because the caller wakes the peer afterward
            // and spurious wake-ups are harmless.
            state.store(AWAKE, Ordering::Relaxed);
        }
        should_wake
    }

    /// Publishes the current thread's CPU to the peer after a push.
    fn publish_cpu(&self) {
        let (word, cpu) = (self.shared.word(self.own_cpu), encoded_cpu());
        // The CPU rarely changes, and a redundant store would invalidate the peer's cached copy.
        if word.load(Ordering::Relaxed) != cpu {
            word.store(cpu, Ordering::Relaxed);
        }
    }

    /// Returns whether the peer's last push ran on the current thread's CPU, in which case the two
    /// cannot run in parallel. Returns `None` if either CPU is unknown.
    #[must_use]
    pub fn peer_shares_cpu(&self) -> Option<bool> {
        let peer_cpu = self.shared.word(self.peer_cpu);
        let (peer_cpu, cpu) = (peer_cpu.load(Ordering::Relaxed), encoded_cpu());
        (peer_cpu != UNKNOWN_CPU && cpu != UNKNOWN_CPU).then_some(peer_cpu == cpu)
    }

    /// Returns the free bytes in the outgoing ring after position `end`, based on the cached tail.
    fn free_space(&self, end: u64) -> usize {
        RING_BYTES - end.wrapping_sub(self.pulled_by_peer) as usize
    }

    /// Copies `bytes` into the outgoing ring. The caller must have checked that the space is free.
    #[inline]
    fn copy_in(&self, position: u64, bytes: &[u8]) {
        let at = position as usize % RING_BYTES;
        let (first, second) = bytes.split_at(bytes.len().min(RING_BYTES - at));
        self.shared.store(self.outgoing.bytes + at, first);
        self.shared.store(self.outgoing.bytes, second);
    }

    /// Copies bytes out of the incoming ring. The caller must have checked that they are available.
    #[inline]
    fn copy_out(&self, position: u64, buffer: &mut [u8]) {
        let at = position as usize % RING_BYTES;
        let length = buffer.len().min(RING_BYTES - at);
        let (first, second) = buffer.split_at_mut(length);
        self.shared.load(self.incoming.bytes + at, first);
        self.shared.load(self.incoming.bytes, second);
    }
}

impl std::fmt::Debug for Rings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Rings")
            .field("pushed", &self.pushed)
            .field("pulled", &self.pulled)
            .finish_non_exhaustive()
    }
}

/// Returns `head - tail`, or an error if that exceeds the ring size.
fn distance(head: u64, tail: u64) -> io::Result<usize> {
    let distance = head.wrapping_sub(tail);
    if distance > RING_BYTES as u64 {
        let reason = "the peer corrupted the shared-memory ring buffer";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(distance as usize)
}
