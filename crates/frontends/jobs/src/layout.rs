//! The address space layout of a C job. It is the same in every worker process, and maps linearly
//! onto the job's range in the heap.
//!
//! ```text
//!   GLOBALS_BASE             MEMORY_BASE = 4 GiB
//!   │ global variables │  …  │ control │ slot 0 │ slot 1 │ … │ malloc arena │ shared arena │
//!                         └─ the C library's private memory is in this gap
//! ```
//!
//! A *slot* holds one worker's resume state, its saved stack and its output. `malloc` allocates
//! from the malloc arena, and `G_MALLOC` and `plurix_alloc` from the shared arena.

use std::ops::Range;

/// Start address of the program's global variables, as set by the linker script (`plurix.ld`).
pub const GLOBALS_BASE: usize = 0x1000_0000;
/// Start address of the control area, the worker slots and the arenas.
pub const MEMORY_BASE: usize = 1 << 32;
/// Size of the chunks into which the arenas are divided.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Maximum size of a worker's stack.
pub const STACK_BYTES: usize = 64 << 20;
/// Maximum size of a worker's output.
pub const OUTPUT_BYTES: usize = 256 << 20;
/// Size of the control area, which holds the job-wide runtime state and the allocator's tables.
const CONTROL_BYTES: usize = 8 << 20;
/// Size of a worker's resume state.
const SLOT_STATE_BYTES: usize = 64 << 10;
const SLOT_BYTES: usize = SLOT_STATE_BYTES + STACK_BYTES + OUTPUT_BYTES;

/// The sizes that determine the address ranges of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Layout {
    /// Number of worker slots.
    pub workers: usize,
    /// Size of the `malloc` arena, in bytes.
    pub malloc_bytes: usize,
    /// Size of the arena for explicitly shared allocations, in bytes.
    pub shared_bytes: usize,
}

impl Layout {
    /// Returns the range of the job-wide runtime state.
    #[must_use]
    pub fn control(self) -> Range<usize> {
        MEMORY_BASE..MEMORY_BASE + CONTROL_BYTES
    }

    /// Returns the range of a worker's resume state. Its first eight bytes hold the length of the
    /// worker's output.
    #[must_use]
    pub fn slot(self, slot: usize) -> Range<usize> {
        let begin = self.control().end + slot * SLOT_BYTES;
        begin..begin + SLOT_STATE_BYTES
    }

    /// Returns the range of a worker's saved stack. The used part of the stack is stored at its
    /// end.
    #[must_use]
    pub fn stack(self, slot: usize) -> Range<usize> {
        let begin = self.slot(slot).end;
        begin..begin + STACK_BYTES
    }

    /// Returns the range of a worker's output.
    #[must_use]
    pub fn output(self, slot: usize) -> Range<usize> {
        let begin = self.stack(slot).end;
        begin..begin + OUTPUT_BYTES
    }

    /// Returns the range that `malloc` allocates from.
    #[must_use]
    pub fn malloc_arena(self) -> Range<usize> {
        let begin = self.slot(self.workers).start;
        begin..begin + self.malloc_bytes
    }

    /// Returns the range for explicitly shared allocations.
    #[must_use]
    pub fn shared_arena(self) -> Range<usize> {
        let begin = self.malloc_arena().end;
        begin..begin + self.shared_bytes
    }

    /// Returns the range of all job memory, starting with the global variables.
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
