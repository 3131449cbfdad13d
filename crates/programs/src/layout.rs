//! Where a program finds its memory: at the same addresses in each of its processes, and in the heap in the same order.
//!
//! ```text
//!   address    GLOBALS                  MEMORY = 4 GiB
//!                 │ its variables │  …  │ control │ seat 0 │ seat 1 │ … │ allocated │ shared │
//!                                  └─ the C library's own memory is somewhere here
//! ```
//!
//! A *seat* has what belongs to one worker: a page of what must be known to go on, an image of its stack, and what it
//! has printed. *Allocated* is what `malloc` gives, *shared* what `G_MALLOC` and `plurix_alloc` do.

use std::ops::Range;

/// Where the program's variables begin; the linker puts them there (`plurix.ld`).
pub const GLOBALS_BASE: usize = 0x1000_0000;
/// Where all else begins.
pub const MEMORY_BASE: usize = 1 << 32;
/// Memory is given out in units of this size.
pub const CHUNK_BYTES: usize = 64 << 10;
/// The most that a worker's stack can have.
pub const STACK_BYTES: usize = 64 << 20;
/// The most that a worker can print.
pub const OUTPUT_BYTES: usize = 256 << 20;
/// What the program as a whole has to know, and tables of what was allocated.
const CONTROL_BYTES: usize = 8 << 20;
/// What a worker has to know.
const SLOT_STATE_BYTES: usize = 64 << 10;
const SLOT_BYTES: usize = SLOT_STATE_BYTES + STACK_BYTES + OUTPUT_BYTES;

/// How much there is of what.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// Workers.
    pub workers: usize,
    /// Bytes for `malloc`,
    pub malloc_bytes: usize,
    /// and for what is shared by its nature.
    pub shared_bytes: usize,
}

impl Layout {
    /// What the program as a whole has to know.
    #[must_use]
    pub fn control(self) -> Range<usize> {
        MEMORY_BASE..MEMORY_BASE + CONTROL_BYTES
    }

    /// What a worker has to know; its first eight bytes say how much it has printed.
    #[must_use]
    pub fn slot(self, slot: usize) -> Range<usize> {
        let begin = self.control().end + slot * SLOT_BYTES;
        begin..begin + SLOT_STATE_BYTES
    }

    /// The image of a worker's stack, as far as it is in use, with the same end.
    #[must_use]
    pub fn stack(self, slot: usize) -> Range<usize> {
        let begin = self.slot(slot).end;
        begin..begin + STACK_BYTES
    }

    /// What a worker has printed.
    #[must_use]
    pub fn output(self, slot: usize) -> Range<usize> {
        let begin = self.stack(slot).end;
        begin..begin + OUTPUT_BYTES
    }

    /// What `malloc` gives out.
    #[must_use]
    pub fn malloc_arena(self) -> Range<usize> {
        let begin = self.slot(self.workers).start;
        begin..begin + self.malloc_bytes
    }

    /// What is shared by its nature.
    #[must_use]
    pub fn shared_arena(self) -> Range<usize> {
        let begin = self.malloc_arena().end;
        begin..begin + self.shared_bytes
    }

    /// All of it, from the program's variables on.
    #[must_use]
    pub fn full_range(self) -> Range<usize> {
        GLOBALS_BASE..self.shared_arena().end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_contiguous_and_chunk_aligned() {
        let layout = Layout {
            workers: 3,
            malloc_bytes: CHUNK_BYTES,
            shared_bytes: 2 * CHUNK_BYTES,
        };
        let slots =
            (0..3).flat_map(|slot| [layout.slot(slot), layout.stack(slot), layout.output(slot)]);
        let mut ranges = vec![layout.control()];
        ranges.extend(slots);
        ranges.extend([layout.malloc_arena(), layout.shared_arena()]);
        assert!(ranges.windows(2).all(|pair| pair[0].end == pair[1].start));
        assert!(ranges.iter().all(|range| range.start % CHUNK_BYTES == 0));
        assert_eq!(ranges.last().unwrap().end, layout.full_range().end);
    }
}
