//! The shared memory of a ring pair: atomic control words and the data area. This module contains
//! all unsafe code of the rings, and is replaced in `loom` builds.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering, fence};

use crate::mapping::Mapping;

/// Capacity of one ring in bytes. It is smaller under Miri to keep tests fast.
pub(super) const RING_BYTES: usize = if cfg!(miri) { 4 << 10 } else { 256 << 10 };
/// Size of the control page that precedes the ring data.
const CONTROL_BYTES: usize = 4096;
/// Total size of the shared mapping.
pub(super) const BYTES: usize = CONTROL_BYTES + 2 * RING_BYTES;
/// Distance between control words in bytes. It avoids false sharing on CPUs that prefetch cache
/// lines in pairs.
const WORD_STRIDE: usize = 128;

/// One side's mapping of the shared memory, always [`BYTES`] long.
pub(super) struct Shared(Mapping);

/// Byte offset of a word in the control page, bounds-checked on construction.
#[derive(Clone, Copy)]
pub(super) struct Word(usize);

impl Word {
    pub(super) const fn new(index: usize) -> Self {
        assert!(index < CONTROL_BYTES / WORD_STRIDE);
        Self(index * WORD_STRIDE)
    }
}

impl Shared {
    /// Creates zeroed memory and the descriptor that the peer passes to [`open`](Self::open).
    pub(super) fn create() -> io::Result<(Self, OwnedFd)> {
        let (mapping, descriptor) = Mapping::shared(BYTES)?;
        Ok((Self(mapping), descriptor))
    }

    pub(super) fn open(descriptor: &OwnedFd) -> io::Result<Self> {
        let mapping = Mapping::open_shared(descriptor, BYTES)?;
        Ok(Self(mapping))
    }

    /// Creates both sides in this process, using a real memfd where available.
    #[cfg(test)]
    pub(super) fn pair() -> (Self, Self) {
        if cfg!(all(target_os = "linux", not(miri))) {
            let (creator, descriptor) = Self::create().unwrap();
            (creator, Self::open(&descriptor).unwrap())
        } else {
            let (creator, opener) = Mapping::shared_pair(BYTES).unwrap();
            (Self(creator), Self(opener))
        }
    }

    #[inline]
    pub(super) fn word(&self, word: Word) -> &AtomicU64 {
        // SAFETY: the control page is at the start of the mapping, which is page-aligned and lives
        // as long as `self`. Both processes only access it atomically.
        unsafe { AtomicU64::from_ptr(self.0.pointer(word.0).cast()) }
    }

    /// Orders this side's earlier stores before its later loads of the peer's words.
    #[inline]
    pub(super) fn fence(&self) {
        fence(Ordering::SeqCst);
    }

    /// Copies `bytes` to offset `at` of the data area. The ring protocol ensures that a
    /// well-behaved peer does not access this range concurrently.
    #[inline]
    pub(super) fn store(&self, at: usize, bytes: &[u8]) {
        let to = self.bytes(at, bytes.len());
        // SAFETY: the range is in bounds. `bytes` cannot overlap it, because no reference into the
        // data area is ever created.
        unsafe { to.copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) }
    }

    /// Copies the bytes at offset `at` of the data area into `buffer`.
    #[inline]
    pub(super) fn load(&self, at: usize, buffer: &mut [u8]) {
        let from = self.bytes(at, buffer.len());
        // SAFETY: the range is in bounds and initialized. `buffer` cannot overlap it, because no
        // reference into the data area is ever created.
        unsafe { from.copy_to_nonoverlapping(buffer.as_mut_ptr(), buffer.len()) }
    }

    /// Returns a bounds-checked pointer to `length` bytes at offset `at` of the data area.
    #[inline]
    fn bytes(&self, at: usize, length: usize) -> *mut u8 {
        let is_inside = length <= 2 * RING_BYTES && at <= 2 * RING_BYTES - length;
        assert!(is_inside, "ring access is out of bounds");
        self.0.pointer(CONTROL_BYTES + at)
    }
}
