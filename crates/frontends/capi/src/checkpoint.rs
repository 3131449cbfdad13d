//! Saves and restores the worker state that is not in the job's memory: the stack, and the C
//! library's random number generators and open files.
//!
//! The state is copied into the worker's slot just before a checkpoint. Unchanged pages are not
//! written, so they stay out of the incremental checkpoint.

#![allow(unsafe_code)]

use std::ffi::{c_char, c_ushort};

use plurix_jobs::Layout;

use crate::memory::{self, SlotState, field_ptr};
use crate::stack;

const PAGE_BYTES: usize = 4096;

unsafe extern "C" {
    fn initstate(seed: u32, state: *mut c_char, bytes: usize) -> *mut c_char;
    fn setstate(state: *mut c_char) -> *mut c_char;
    fn seed48(seed: *mut c_ushort) -> *mut c_ushort;
    /// Records which files are open, and their offsets.
    fn plurix_files_save();
    /// Discards the open files of this process. The recorded files are reopened on first use.
    fn plurix_files_restore();
}

/// Gives a new worker its own state for `random`.
///
/// # Safety
/// `slot` must belong to this worker, and the caller must be the program's thread.
pub(crate) unsafe fn init_random(slot: *mut SlotState) {
    let state = field_ptr!(slot, SlotState, random);
    // SAFETY: the state buffer has this size, and stays mapped.
    unsafe { initstate(1, state.cast(), size_of::<[u64; 16]>()) };
}

/// Saves the worker's stack, random number state and open files.
///
/// # Safety
/// As for [`init_random`]. The worker's stack must be suspended at `stack_pointer`.
pub(crate) unsafe fn save(layout: Layout, index: usize, stack_pointer: usize) {
    let slot = memory::slot_state(layout, index);
    // SAFETY: guaranteed by the caller.
    unsafe { save_stack(layout, index, stack_pointer) };
    let state = field_ptr!(slot, SlotState, random);
    // SAFETY: this buffer is the current state of `random`. Passing it to `setstate` again makes
    // the C library store the generator's position in the buffer.
    unsafe { setstate(state.cast()) };
    let mut zero_seed = [0; 3];
    // SAFETY: `seed48` reads three values, which the array has.
    let previous = unsafe { seed48(zero_seed.as_mut_ptr()) };
    // SAFETY: the pointer refers to three values that stay valid until the next call.
    let seed = unsafe { previous.cast::<[u16; 3]>().read() };
    // SAFETY: `seed48` reads three values, which the array has.
    unsafe { seed48(seed.as_ptr().cast_mut()) };
    let saved_seed = field_ptr!(slot, SlotState, random48);
    // SAFETY: the slot state belongs to this worker.
    unsafe { memory::set(saved_seed, [seed[0], seed[1], seed[2], 0]) };
    // SAFETY: this is the program's thread.
    unsafe { plurix_files_save() };
}

/// Saves the worker's stack from `stack_pointer` up.
///
/// # Safety
/// Slot `index` must belong to this worker, the caller must be the program's thread, and the stack
/// must hold no live data below `stack_pointer`.
pub(crate) unsafe fn save_stack(layout: Layout, index: usize, stack_pointer: usize) {
    let (stack, saved) = (stack::addresses(index), layout.stack(index));
    let slot = memory::slot_state(layout, index);
    let saved_pointer = field_ptr!(slot, SlotState, stack_pointer);
    // SAFETY: the slot state belongs to this worker.
    unsafe { memory::set(saved_pointer, stack_pointer as u64) };
    let mut from = stack_pointer;
    while from < stack.end {
        let end = (from + 1).next_multiple_of(PAGE_BYTES).min(stack.end);
        let to = saved.end - (stack.end - from);
        let count = end - from;
        let [old, new] = [to, from].map(std::ptr::with_exposed_provenance);
        // SAFETY: both ranges are mapped and `count` bytes long.
        if unsafe { libc::memcmp(old, new, count) } != 0 {
            // SAFETY: as above.
            unsafe { memory::copy(from, to, count) };
        }
        from = end;
    }
}

/// Restores the saved stack of worker `index` in this process, and returns its stack pointer.
///
/// # Safety
/// The stack must be mapped in this process, and no thread may be running on it.
pub(crate) unsafe fn restore_stack(layout: Layout, index: usize) -> usize {
    let (stack, saved) = (stack::addresses(index), layout.stack(index));
    let slot = memory::slot_state(layout, index);
    // SAFETY: the slot state is in mapped job memory.
    let stack_pointer = unsafe { memory::get(field_ptr!(slot, SlotState, stack_pointer)) } as usize;
    if stack.contains(&stack_pointer) {
        let count = stack.end - stack_pointer;
        // SAFETY: both ranges are mapped, `count` bytes long, and disjoint.
        unsafe { memory::copy(saved.end - count, stack_pointer, count) };
    }
    stack_pointer
}

/// Restores the state stored by [`save`], and returns the stack pointer.
///
/// # Safety
/// As for [`init_random`] and [`restore_stack`].
pub(crate) unsafe fn restore(layout: Layout, index: usize) -> usize {
    let slot = memory::slot_state(layout, index);
    // SAFETY: guaranteed by the caller.
    let stack_pointer = unsafe { restore_stack(layout, index) };
    let state = field_ptr!(slot, SlotState, random);
    // SAFETY: the buffer holds a saved state, or all zeros, which the C library rejects.
    unsafe { setstate(state.cast()) };
    // SAFETY: the slot state belongs to this worker.
    let mut seed = unsafe { memory::get(field_ptr!(slot, SlotState, random48)) };
    // SAFETY: `seed48` reads three values, which the array has.
    unsafe { seed48(seed.as_mut_ptr()) };
    // SAFETY: this is the program's thread.
    unsafe { plurix_files_restore() };
    stack_pointer
}
