//! The program's memory as this process has it: where what is, and what the library keeps there for itself.
//!
//! | what | who writes to it |
//! |---|---|
//! | [`Control`] | any worker, under [its lock](Control::LOCK) |
//! | [`SlotState`] | the worker alone |

#![allow(unsafe_code)]

use std::ops::Range;
use std::sync::OnceLock;

use plurix_programs::{GLOBALS_BASE, Layout, MEMORY_BASE, SLOTS_MAX};

use crate::malloc::{ARENAS, FreeLists};

/// What all workers have to know.
#[repr(C)]
pub(crate) struct Control {
    /// Workers that were begun, and not waited for since; the first one is always there.
    pub(crate) is_active: [u64; SLOTS_MAX],
    /// How often each was begun,
    pub(crate) starts: [u64; SLOTS_MAX],
    /// with which function,
    pub(crate) function: [u64; SLOTS_MAX],
    /// and what that was given.
    pub(crate) argument: [u64; SLOTS_MAX],
    /// How often each was woken, to begin or for a round.
    pub(crate) wakeups: [u64; SLOTS_MAX],
    /// The first worker waits until all others have ended.
    pub(crate) main_is_waiting: u64,
    /// What each brings to a sum.
    pub(crate) reduction_inputs: [f64; SLOTS_MAX],
    /// There was a recovery line, so that the program cannot begin anew unseen.
    pub(crate) has_checkpoint: u64,
}

/// Maximum number of locks that a worker can hold at a barrier.
pub(crate) const HELD_LOCKS_MAX: usize = 4096;
/// A [`SlotState`] must fit before the worker's stack image.
const _: () = assert!(size_of::<SlotState>() <= plurix_programs::CHUNK_BYTES);

/// What one worker has to know, and what it needs to go on in another process.
#[repr(C)]
pub(crate) struct SlotState {
    /// How much it has printed. First, where others look for it.
    pub(crate) output_bytes: u64,
    /// Where it is, as `life` writes it.
    pub(crate) status: [u64; 3],
    /// Where its stack is left.
    pub(crate) stack_pointer: u64,
    /// How often it has begun,
    pub(crate) starts: u64,
    /// and was woken.
    pub(crate) wakeups: u64,
    /// The C library's random numbers: those of `random`, where it keeps them itself,
    pub(crate) random: [u64; 16],
    /// and those of `drand48`.
    pub(crate) random48: [u16; 4],
    /// The locks that it has, as `locks` writes them, and how many there are.
    pub(crate) held_count: u64,
    pub(crate) held_locks: [u64; HELD_LOCKS_MAX],
    /// What it has to give out.
    pub(crate) free_lists: [FreeLists; ARENAS],
}

impl Control {
    /// Names the lock that whoever changes it has.
    pub(crate) const LOCK: u32 = 0xffff_ffff;
}

/// Where a field is, or one of its values, of something that a pointer leads to.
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

/// What lies so many bytes behind the beginning; the function only tells its type.
pub(crate) fn offset_ptr<T, P>(whole: *mut T, offset: usize, _: fn(&T) -> &P) -> *mut P {
    whole.cast::<u8>().wrapping_add(offset).cast()
}

/// Where what is.
static LAYOUT: OnceLock<Layout> = OnceLock::new();

pub(crate) fn set_layout(layout: Layout) {
    LAYOUT.get_or_init(|| layout);
}

/// Where what is, once the program's memory is mapped.
pub(crate) fn layout() -> Option<Layout> {
    LAYOUT.get().copied()
}

/// The address range of a pointer's type at `at`.
fn ptr_at<T>(address: usize) -> *mut T {
    std::ptr::with_exposed_provenance_mut(address)
}

/// What all workers have to know.
pub(crate) fn control() -> *mut Control {
    ptr_at(MEMORY_BASE)
}

/// What a worker has to know.
pub(crate) fn slot_state(layout: Layout, slot_state: usize) -> *mut SlotState {
    ptr_at(layout.slot(slot_state).start)
}

/// Reads a field of the program's memory.
///
/// # Safety
/// The pointer leads to mapped memory of the program.
pub(crate) unsafe fn get<T: Copy>(from: *const T) -> T {
    // SAFETY: by the caller's promise. Others may write to it at the same time if the program has a race.
    unsafe { from.read_volatile() }
}

/// Writes a field of the program's memory.
///
/// # Safety
/// As [`get`].
pub(crate) unsafe fn set<T>(to: *mut T, value: T) {
    // SAFETY: by the caller's promise.
    unsafe { to.write_volatile(value) }
}

/// Copies bytes between the program's memory and elsewhere.
///
/// # Safety
/// Both ranges are mapped, and apart.
pub(crate) unsafe fn copy(from: usize, to: usize, count: usize) {
    let (from, to) = (ptr_at::<u8>(from), ptr_at::<u8>(to));
    // SAFETY: by the caller's promise.
    unsafe { to.copy_from_nonoverlapping(from, count) }
}

/// Where all is that the program has allocated.
fn arena_range() -> Option<Range<usize>> {
    layout().map(|layout| layout.malloc_arena().start..layout.shared_arena().end)
}

/// The name that flags, locks and counters of this address have. Different things have different names: variables and
/// allocated memory have one for each eight bytes.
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

/// Names the flag by which a worker is woken.
pub(crate) fn wakeup_flag(slot: usize) -> u32 {
    0xf000_0000 + slot as u32
}

/// Names counters of the library.
pub(crate) mod counters {
    /// Orders what is printed.
    pub(crate) const OUTPUT: u32 = 1;
    /// Units of memory that were given out; one for each arena, from here on.
    pub(crate) const CHUNKS: u32 = 2;
    /// Makes a condition variable's flag new.
    pub(crate) const CONDITIONS: u32 = 8;
}

unsafe extern "C" {
    /// Where the linker has put the program's variables.
    #[link_name = "__plurix_variables"]
    static GLOBALS_START: u8;
    #[link_name = "__plurix_variables_initialised"]
    static GLOBALS_INITIALIZED_END: u8;
    #[link_name = "__plurix_variables_end"]
    static GLOBALS_END: u8;
}

/// The program's variables, whole pages.
pub(crate) fn globals() -> Range<usize> {
    let (start, end) = (&raw const GLOBALS_START, &raw const GLOBALS_END);
    start.expose_provenance()..end.expose_provenance()
}

/// Where those of them end that the program's file has.
pub(crate) fn initialized_end() -> usize {
    (&raw const GLOBALS_INITIALIZED_END).expose_provenance()
}
