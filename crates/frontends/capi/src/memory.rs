//! Access to the job's memory, and the runtime's own data structures in it.
//!
//! | structure | written by |
//! |---|---|
//! | [`Control`] | any worker, under [`Control::LOCK`] |
//! | [`SlotState`] | only the worker that owns the slot |

#![allow(unsafe_code)]

use std::ops::Range;
use std::sync::OnceLock;

use plurix_jobs::{GLOBALS_BASE, Layout, MEMORY_BASE, SLOTS_MAX};

use crate::malloc::{ARENAS, FreeLists};

/// The control block: runtime state that all workers share. The arrays are indexed by worker.
#[repr(C)]
pub(crate) struct Control {
    /// 1 for each worker that was started and has not been joined since. Always 1 for worker 0.
    pub(crate) is_active: [u64; SLOTS_MAX],
    /// Number of times each worker was started.
    pub(crate) starts: [u64; SLOTS_MAX],
    /// The function that each worker was last started with.
    pub(crate) function: [u64; SLOTS_MAX],
    /// The argument of each worker's function.
    pub(crate) argument: [u64; SLOTS_MAX],
    /// Number of times each worker was woken, either to start or to attend a rendezvous.
    pub(crate) wakeups: [u64; SLOTS_MAX],
    /// 1 while worker 0 waits for all other workers to finish.
    pub(crate) main_is_waiting: u64,
    /// Each worker's input to the current reduction.
    pub(crate) reduction_inputs: [f64; SLOTS_MAX],
    /// 1 once the job has taken a checkpoint. The job can then no longer be restarted from the
    /// beginning, because clients may already have seen its output.
    pub(crate) has_checkpoint: u64,
}

/// Maximum number of locks that a worker can hold at a barrier.
pub(crate) const HELD_LOCKS_MAX: usize = 4096;
/// A [`SlotState`] must fit before the worker's saved stack.
const _: () = assert!(size_of::<SlotState>() <= plurix_jobs::CHUNK_BYTES);

/// The per-worker state that is needed to resume the worker in another process.
#[repr(C)]
pub(crate) struct SlotState {
    /// Bytes used in the worker's output area. Must be the first field, where output readers expect
    /// it.
    pub(crate) output_bytes: u64,
    /// The worker's status at the checkpoint: zeros if it was running, otherwise the `kind`,
    /// `barrier` and `count` of the `Arrival` with which it was waiting.
    pub(crate) status: [u64; 3],
    /// The stack pointer of the saved stack.
    pub(crate) stack_pointer: u64,
    /// Number of requests to start a function that the worker has handled. A request is pending
    /// while this differs from the worker's entry in `Control::starts`.
    pub(crate) starts: u64,
    /// Number of wake-ups that the worker has handled.
    pub(crate) wakeups: u64,
    /// The state buffer of `random`, which the C library updates in place.
    pub(crate) random: [u64; 16],
    /// The saved state of `drand48`.
    pub(crate) random48: [u16; 4],
    /// Number of entries in `held_locks`, the locks held at the checkpoint.
    pub(crate) held_count: u64,
    pub(crate) held_locks: [u64; HELD_LOCKS_MAX],
    /// The worker's allocator state for each arena.
    pub(crate) free_lists: [FreeLists; ARENAS],
}

impl Control {
    /// Id of the team lock that protects the control block.
    pub(crate) const LOCK: u32 = 0xffff_ffff;
}

/// Returns a raw pointer to a field, or to an element of an array field, without creating a
/// reference.
macro_rules! field_ptr {
    ($pointer:expr, $type:ty, $field:ident[$index:expr]) => {
        $crate::memory::offset_ptr(
            $pointer,
            std::mem::offset_of!($type, $field),
            |whole: &$type| &whole.$field[0],
        )
        .wrapping_add($index)
    };
    ($pointer:expr, $type:ty, $field:ident) => {
        $crate::memory::offset_ptr(
            $pointer,
            std::mem::offset_of!($type, $field),
            |whole: &$type| &whole.$field,
        )
    };
}
pub(crate) use field_ptr;

/// Offsets a pointer by `offset` bytes. The function argument only determines the result type.
pub(crate) fn offset_ptr<T, P>(whole: *mut T, offset: usize, _: fn(&T) -> &P) -> *mut P {
    whole.cast::<u8>().wrapping_add(offset).cast()
}

/// The job's memory layout.
static LAYOUT: OnceLock<Layout> = OnceLock::new();

pub(crate) fn set_layout(layout: Layout) {
    LAYOUT.get_or_init(|| layout);
}

/// Returns the job's memory layout, or `None` until the memory is mapped.
pub(crate) fn layout() -> Option<Layout> {
    LAYOUT.get().copied()
}

/// Returns the number of worker slots, or 1 until the job's memory is mapped.
pub(crate) fn workers() -> usize {
    layout().map_or(1, |layout| layout.workers)
}

/// Converts an address to a pointer.
fn ptr_at<T>(address: usize) -> *mut T {
    std::ptr::with_exposed_provenance_mut(address)
}

/// Returns a pointer to the control block.
pub(crate) fn control() -> *mut Control {
    ptr_at(MEMORY_BASE)
}

/// Returns a pointer to the state of a worker slot.
pub(crate) fn slot_state(layout: Layout, index: usize) -> *mut SlotState {
    ptr_at(layout.slot(index).start)
}

/// Reads a value from the job's memory.
///
/// # Safety
/// The pointer must refer to mapped job memory.
pub(crate) unsafe fn get<T: Copy>(from: *const T) -> T {
    // SAFETY: guaranteed by the caller. A program with a data race may write to it concurrently.
    unsafe { from.read_volatile() }
}

/// Writes a value to the job's memory.
///
/// # Safety
/// As for [`get`].
pub(crate) unsafe fn set<T>(to: *mut T, value: T) {
    // SAFETY: guaranteed by the caller.
    unsafe { to.write_volatile(value) }
}

/// Copies `count` bytes to or from the job's memory.
///
/// # Safety
/// Both ranges must be mapped and must not overlap.
pub(crate) unsafe fn copy(from: usize, to: usize, count: usize) {
    let (from, to) = (ptr_at::<u8>(from), ptr_at::<u8>(to));
    // SAFETY: guaranteed by the caller.
    unsafe { to.copy_from_nonoverlapping(from, count) }
}

/// Returns the address range that covers both arenas.
fn arena_range() -> Option<Range<usize>> {
    layout().map(|layout| layout.malloc_arena().start..layout.shared_arena().end)
}

/// Returns the id of the team flag, lock or counter for an object at `address`. Every 8-byte word
/// of the global variables and the arenas has a distinct id.
pub(crate) fn sync_id(address: usize) -> u32 {
    const ARENA_IDS: usize = 0x2000_0000;
    const OTHER_IDS: usize = 0xe000_0000;
    let id = match arena_range() {
        Some(arenas) if arenas.contains(&address) => ARENA_IDS + (address - arenas.start) / 8,
        _ if (GLOBALS_BASE..MEMORY_BASE).contains(&address) => (address - GLOBALS_BASE) / 8,
        _ => OTHER_IDS + address / 8 % (1 << 28),
    };
    id as u32
}

/// Returns the id of the flag that wakes the worker in `slot`.
pub(crate) fn wakeup_flag(slot: usize) -> u32 {
    0xf000_0000 + slot as u32
}

/// Ids of the team counters that the runtime uses.
pub(crate) mod counters {
    /// Source of sequence numbers for output entries.
    pub(crate) const OUTPUT: u32 = 1;
    /// Number of chunks allocated from the first arena. Each further arena uses the next id.
    pub(crate) const CHUNKS: u32 = 2;
    /// Source of fresh flag values for newly initialized condition variables and barriers.
    pub(crate) const CONDITIONS: u32 = 8;
}

unsafe extern "C" {
    /// Start of the program's global variables, defined by the linker script.
    #[link_name = "__plurix_variables"]
    static GLOBALS_START: u8;
    #[link_name = "__plurix_variables_initialised"]
    static GLOBALS_INITIALIZED_END: u8;
    #[link_name = "__plurix_variables_end"]
    static GLOBALS_END: u8;
}

/// Returns the page-aligned address range of the program's global variables.
pub(crate) fn globals() -> Range<usize> {
    let (start, end) = (&raw const GLOBALS_START, &raw const GLOBALS_END);
    start.expose_provenance()..end.expose_provenance()
}

/// Returns the end of the initialized global variables, which are loaded from the executable.
pub(crate) fn initialized_end() -> usize {
    (&raw const GLOBALS_INITIALIZED_END).expose_provenance()
}
