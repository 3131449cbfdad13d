//! `loom` replacement for the rings' shared memory. Loom tracks every access to each word and byte,
//! and reports data races that real hardware could expose. A [`Flaw`] injects a memory ordering bug
//! into one side, to show that the models can fail.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use loom::cell::UnsafeCell;
use loom::sync::atomic::{AtomicU64, fence};

/// A tiny ring size, so that the models quickly fill the ring and wrap around.
pub(super) const RING_BYTES: usize = 2;
/// Number of control words: a head, a tail, a wake state and a CPU word for each side.
const WORDS: usize = 8;

/// One side's handle to the modeled memory.
pub(super) struct Shared {
    memory: Arc<Memory>,
    flaw: Option<Flaw>,
}

/// A memory ordering bug to inject into one side.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Flaw {
    /// Stores use relaxed instead of release ordering.
    RelaxedStores,
    /// Loads use relaxed instead of acquire ordering.
    RelaxedLoads,
    /// The store-load fence of the sleep protocol is omitted.
    NoFence,
}

struct Memory {
    words: [AtomicU64; WORDS],
    bytes: [Byte; 2 * RING_BYTES],
}

struct Byte(UnsafeCell<u8>);

// SAFETY: loom aborts the model before the second of two unordered accesses to a cell.
unsafe impl Sync for Byte {}

#[derive(Clone, Copy)]
pub(super) struct Word(usize);

impl Word {
    pub(super) const fn new(index: usize) -> Self {
        assert!(index < WORDS);
        Self(index)
    }
}

impl Shared {
    /// Always fails, because a model has no other process to share memory with.
    pub(super) fn create() -> io::Result<(Self, OwnedFd)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Always fails, because a model has no other process to share memory with.
    pub(super) fn open(_descriptor: &OwnedFd) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Creates both sides, each with its optional flaw.
    #[cfg(test)]
    pub(super) fn pair(flaws: [Option<Flaw>; 2]) -> (Self, Self) {
        let memory = Arc::new(Memory {
            words: std::array::from_fn(|_| AtomicU64::new(0)),
            bytes: std::array::from_fn(|_| Byte(UnsafeCell::new(0))),
        });
        let side = |flaw| Self {
            memory: Arc::clone(&memory),
            flaw,
        };
        (side(flaws[0]), side(flaws[1]))
    }

    pub(super) fn word(&self, word: Word) -> Access<'_> {
        Access {
            word: &self.memory.words[word.0],
            flaw: self.flaw,
        }
    }

    pub(super) fn fence(&self) {
        if self.flaw != Some(Flaw::NoFence) {
            fence(Ordering::SeqCst);
        }
    }

    pub(super) fn store(&self, at: usize, bytes: &[u8]) {
        for (cell, byte) in self.memory.bytes[at..][..bytes.len()].iter().zip(bytes) {
            // SAFETY: the pointer is valid in this closure, and loom checked for concurrent access.
            cell.0.with_mut(|cell| unsafe { *cell = *byte });
        }
    }

    pub(super) fn load(&self, at: usize, buffer: &mut [u8]) {
        let length = buffer.len();
        for (cell, byte) in self.memory.bytes[at..][..length].iter().zip(buffer) {
            // SAFETY: the pointer is valid in this closure, and loom checked for concurrent writes.
            *byte = cell.0.with(|cell| unsafe { *cell });
        }
    }
}

/// A control word whose accesses are weakened according to the side's flaw.
pub(super) struct Access<'a> {
    word: &'a AtomicU64,
    flaw: Option<Flaw>,
}

impl Access<'_> {
    pub(super) fn load(&self, ordering: Ordering) -> u64 {
        self.word.load(self.weakened(Flaw::RelaxedLoads, ordering))
    }

    pub(super) fn store(&self, value: u64, ordering: Ordering) {
        self.word
            .store(value, self.weakened(Flaw::RelaxedStores, ordering));
    }

    fn weakened(&self, flaw: Flaw, ordering: Ordering) -> Ordering {
        if self.flaw == Some(flaw) {
            Ordering::Relaxed
        } else {
            ordering
        }
    }
}
