//! Size classes. Small allocations are rounded up to one of a few sizes, so that freed blocks can
//! be reused.

use plurix_wire::{CACHE_LINE_BYTES, PAGE_BYTES};

/// Block size of each class, in bytes: every multiple of 16 up to 128, then four classes per
/// doubling. The last two are a third and a half of a slab's usable space.
pub(super) const CLASS_BYTES: [u16; 22] = [
    16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384, 448, 512, 640, 768, 896, 1024,
    1344, 2016,
];
pub(super) const CLASSES: usize = CLASS_BYTES.len();

/// Size of a slab's header, which is one cache line.
pub(super) const SLAB_HEADER_BYTES: usize = CACHE_LINE_BYTES;
/// Largest size that is allocated from a slab.
const SMALL_BYTES_MAX: u64 = CLASS_BYTES[CLASSES - 1] as u64;
const GRAIN_BYTES: usize = 16;

/// Maps a size, in units of [`GRAIN_BYTES`], to the smallest class that fits it.
const CLASS_OF_GRAINS: [u8; SMALL_BYTES_MAX as usize / GRAIN_BYTES + 1] = {
    let mut table = [0; SMALL_BYTES_MAX as usize / GRAIN_BYTES + 1];
    let (mut grains, mut class) = (0, 0);
    while grains < table.len() {
        if grains * GRAIN_BYTES > CLASS_BYTES[class] as usize {
            class += 1;
        }
        table[grains] = class as u8;
        grains += 1;
    }
    table
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct AllocRequest {
    /// Length in bytes, at least 1.
    pub(super) bytes: u64,
    /// Alignment in bytes, a power of two.
    pub(super) align: usize,
}

impl AllocRequest {
    /// Returns the size class for this allocation, or `None` if it needs whole pages.
    ///
    /// A slab's blocks start at its second cache line, so they are aligned to every common divisor
    /// of the class size and the cache line size.
    #[inline]
    pub(super) fn class(self) -> Option<usize> {
        if self.bytes > SMALL_BYTES_MAX || self.align > CACHE_LINE_BYTES {
            return None;
        }
        let grains = (self.bytes as usize).div_ceil(GRAIN_BYTES);
        let smallest = usize::from(CLASS_OF_GRAINS[grains]);
        (smallest..CLASSES).find(|&class| usize::from(CLASS_BYTES[class]) % self.align == 0)
    }

    /// Number of pages needed if the allocation has no size class.
    pub(super) fn pages(self) -> u64 {
        self.bytes.div_ceil(PAGE_BYTES as u64)
    }
}

/// Number of blocks in a slab of `class`.
#[inline]
pub(super) fn capacity(class: usize) -> usize {
    (PAGE_BYTES - SLAB_HEADER_BYTES) / usize::from(CLASS_BYTES[class])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_fitting_aligned_class_is_chosen() {
        for bytes in 1..=4096 {
            for align in [1, 2, 8, 16, 32, 64, 128] {
                let expected = CLASS_BYTES.iter().position(|&class| {
                    u64::from(class) >= bytes && usize::from(class).is_multiple_of(align)
                });
                let request = AllocRequest { bytes, align };
                let expected = expected.filter(|_| align <= CACHE_LINE_BYTES);
                assert_eq!(request.class(), expected, "{request:?}");
            }
        }
    }

    #[test]
    fn class_capacity_fits_slab_and_bitmap() {
        for (class, &bytes) in CLASS_BYTES.iter().enumerate() {
            let used = capacity(class) * usize::from(bytes);
            assert!(used <= PAGE_BYTES - SLAB_HEADER_BYTES);
            assert!((2..=256).contains(&capacity(class)));
        }
    }
}
