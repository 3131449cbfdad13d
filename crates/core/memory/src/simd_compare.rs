//! SIMD comparison of two versions of a cache line. The result is a 64-bit mask of the changed
//! bytes, computed in a few instructions.

#![allow(unsafe_code)]

use plurix_wire::CACHE_LINE_BYTES;

/// The contents of one cache line.
pub(crate) type CacheLine = [u8; CACHE_LINE_BYTES];

/// A cache line comparison routine that the current CPU supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Comparer(Kind);

/// The instruction set to use. Private, so that only [`Comparer::available`] can construct the
/// vector variants, after detecting CPU support.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Portable,
    #[cfg(target_arch = "x86_64")]
    Avx2,
    #[cfg(target_arch = "x86_64")]
    Avx512,
}

impl Comparer {
    /// Returns the fastest implementation for this CPU.
    pub(crate) fn detect() -> Self {
        Self::available().pop().unwrap_or(Self(Kind::Portable))
    }

    /// Returns all supported implementations, fastest last. Miri supports only the portable one.
    fn available() -> Vec<Self> {
        let mut available = vec![Self(Kind::Portable)];
        #[cfg(target_arch = "x86_64")]
        {
            if is_x86_feature_detected!("avx2") {
                available.push(Self(Kind::Avx2));
            }
            if is_x86_feature_detected!("avx512bw") {
                available.push(Self(Kind::Avx512));
            }
        }
        available
    }

    /// Returns a mask in which bit `i` is set if byte `i` differs.
    #[inline]
    pub(crate) fn changed(self, old: &CacheLine, new: &CacheLine) -> u64 {
        match self.0 {
            Kind::Portable => changed_portable(old, new),
            #[cfg(target_arch = "x86_64")]
            // SAFETY: this variant is only constructed if the CPU supports AVX2.
            Kind::Avx2 => unsafe { x86::changed_avx2(old, new) },
            #[cfg(target_arch = "x86_64")]
            // SAFETY: this variant is only constructed if the CPU supports AVX-512BW.
            Kind::Avx512 => unsafe { x86::changed_avx512(old, new) },
        }
    }
}

fn changed_portable(old: &CacheLine, new: &CacheLine) -> u64 {
    const LOW_SEVEN: u64 = 0x7f7f_7f7f_7f7f_7f7f;
    /// Multiplier that moves bit 8·i to bit 56 + i, for each of the eight bytes.
    const GATHER: u64 = 0x0102_0408_1020_4080;
    let (old, new) = (old.as_chunks::<8>().0, new.as_chunks::<8>().0);
    let words = old.iter().zip(new).enumerate();
    words.fold(0, |mask, (word, (old, new))| {
        let differing = u64::from_le_bytes(*old) ^ u64::from_le_bytes(*new);
        // Set the high bit of each nonzero byte: adding 0x7f to its low bits carries into it.
        let high = (((differing & LOW_SEVEN) + LOW_SEVEN) | differing) & !LOW_SEVEN;
        mask | ((high >> 7).wrapping_mul(GATHER) >> 56) << (8 * word)
    })
}

#[cfg(target_arch = "x86_64")]
mod x86 {
    //! AVX2 and AVX-512 implementations.

    use std::arch::x86_64::{
        __m256i, __m512i, _mm256_cmpeq_epi8, _mm256_loadu_si256, _mm256_movemask_epi8,
        _mm512_cmpneq_epi8_mask, _mm512_loadu_si512,
    };

    use super::CacheLine;

    #[target_feature(enable = "avx512bw")]
    pub(super) fn changed_avx512(old: &CacheLine, new: &CacheLine) -> u64 {
        let load = |line: &CacheLine| -> __m512i {
            // SAFETY: the load is unaligned and reads exactly the 64 bytes of `line`.
            unsafe { _mm512_loadu_si512(line.as_ptr().cast()) }
        };
        _mm512_cmpneq_epi8_mask(load(old), load(new))
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn changed_avx2(old: &CacheLine, new: &CacheLine) -> u64 {
        let load = |half: &[u8; 32]| -> __m256i {
            // SAFETY: the load is unaligned and reads exactly the 32 bytes of `half`.
            unsafe { _mm256_loadu_si256(half.as_ptr().cast()) }
        };
        let (old, new) = (old.as_chunks::<32>().0, new.as_chunks::<32>().0);
        let equal = |half: usize| {
            let lanes = _mm256_cmpeq_epi8(load(&old[half]), load(&new[half]));
            u64::from(_mm256_movemask_epi8(lanes).cast_unsigned())
        };
        !(equal(0) | equal(1) << 32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn naive(old: &CacheLine, new: &CacheLine) -> u64 {
        (0..CACHE_LINE_BYTES).fold(0, |mask, at| mask | u64::from(old[at] != new[at]) << at)
    }

    #[test]
    fn every_comparer_detects_single_byte_changes() {
        for comparer in Comparer::available() {
            for at in 0..CACHE_LINE_BYTES {
                for value in [1, 0x7f, 0x80, 0xff] {
                    let mut new = [0; CACHE_LINE_BYTES];
                    new[at] = value;
                    let changed = comparer.changed(&[0; CACHE_LINE_BYTES], &new);
                    assert_eq!(changed, 1 << at, "{comparer:?}");
                }
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: if cfg!(miri) { 4 } else { 2000 },
            failure_persistence: None,
            ..ProptestConfig::default()
        })]
        #[test]
        fn every_comparer_matches_naive_comparison(
            old in proptest::array::uniform32(any::<[u8; 2]>()),
            change in proptest::array::uniform32(any::<[Option<u8>; 2]>()),
        ) {
            let old: CacheLine = old.concat().try_into().unwrap();
            let mut new = old;
            for (byte, change) in new.iter_mut().zip(change.concat()) {
                *byte = change.unwrap_or(*byte);
            }
            for comparer in Comparer::available() {
                prop_assert_eq!(comparer.changed(&old, &new), naive(&old, &new));
            }
        }
    }
}
