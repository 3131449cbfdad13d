//! Masked stores that write selected bytes of a cache line while another thread may be writing the
//! others. Loading, blending and storing the whole cache line would lose that thread's writes.

#![allow(unsafe_code)]

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use plurix_wire::CACHE_LINE_BYTES;

use crate::simd_compare::CacheLine;

/// A cache line in shared memory, as atomic words.
pub(super) type CacheLineWords = [AtomicU64; CACHE_LINE_BYTES / size_of::<AtomicU64>()];

/// A masked store routine that the current CPU supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Patcher(Kind);

/// The instruction set to use. Private, so that only [`Patcher::available`] can construct the
/// vector variant, after detecting CPU support.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Portable,
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

impl Patcher {
    /// Returns the fastest implementation for this CPU.
    pub(super) fn detect() -> Self {
        Self::available().pop().unwrap_or(Self(Kind::Portable))
    }

    /// Returns all supported implementations, fastest last. Miri supports only the portable one.
    pub(super) fn available() -> Vec<Self> {
        #[cfg(target_arch = "x86_64")]
        if is_x86_feature_detected!("avx512bw") && !cfg!(miri) {
            return vec![Self(Kind::Portable), Self(Kind::Avx512)];
        }
        vec![Self(Kind::Portable)]
    }

    /// Stores byte `i` of `new` into `line` for each bit `i` that is set in `changed`.
    #[inline]
    pub(super) fn store(self, line: &CacheLineWords, changed: u64, new: &CacheLine) {
        match self.0 {
            Kind::Portable => store_portable(line, changed, new),
            #[cfg(target_arch = "x86_64")]
            // SAFETY: this variant is only constructed if the CPU supports AVX-512BW.
            Kind::Avx512 => unsafe { x86::store_avx512(line, changed, new) },
        }
    }
}

fn store_portable(line: &CacheLineWords, changed: u64, new: &CacheLine) {
    for (index, (word, new)) in line.iter().zip(new.as_chunks::<8>().0).enumerate() {
        match changed >> (8 * index) & 0xff {
            0 => {}
            0xff => word.store(u64::from_ne_bytes(*new), Ordering::Relaxed),
            changed => (0..8)
                .filter(|byte| changed >> byte & 1 != 0)
                .for_each(|byte| store_byte(word, byte, new[byte])),
        }
    }
}

fn store_byte(word: &AtomicU64, byte: usize, value: u8) {
    let byte = word.as_ptr().cast::<u8>().wrapping_add(byte);
    // SAFETY: the byte is within `word`, which is only accessed atomically.
    let byte = unsafe { AtomicU8::from_ptr(byte) };
    byte.store(value, Ordering::Relaxed);
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    //! AVX-512 implementation with a single masked store.

    use std::arch::x86_64::{_mm512_loadu_si512, _mm512_mask_storeu_epi8};

    use super::{CacheLine, CacheLineWords};

    #[target_feature(enable = "avx512bw")]
    pub(super) fn store_avx512(line: &CacheLineWords, changed: u64, new: &CacheLine) {
        // SAFETY: the load is unaligned and reads exactly the 64 bytes of `new`.
        let new = unsafe { _mm512_loadu_si512(new.as_ptr().cast()) };
        let line = line.as_ptr().cast_mut();
        // SAFETY: the 64 bytes of the cache line are shared and writable. Masked-out bytes are not
        // accessed (Intel SDM, VMOVDQU8).
        unsafe { _mm512_mask_storeu_epi8(line.cast(), changed, new) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_masked_bytes_are_stored() {
        let masks = (0..64).map(|bit| 1 << bit);
        let masks = masks.chain([0, u64::MAX, 0xff00_0f0f_8001_ff00, !1]);
        for changed in masks {
            for patcher in Patcher::available() {
                let line = [const { AtomicU64::new(u64::from_ne_bytes([1; 8])) }; 8];
                patcher.store(&line, changed, &[2; CACHE_LINE_BYTES]);
                let expected: CacheLine = std::array::from_fn(|at| 1 + (changed >> at & 1) as u8);
                let stored = line.map(|word| word.into_inner().to_ne_bytes()).concat();
                assert_eq!(stored, expected, "{patcher:?} {changed:#x}");
            }
        }
    }
}
