//! What a worker has beside the program's memory, and how it comes into a recovery line and back: its stack, and what the
//! C library knows of random numbers and files.
//!
//! It is copied into pages of the worker's own before the round that becomes the line; pages that would not change are
//! left alone, so that the line does not have them again.

#![allow(unsafe_code)]

use std::ffi::{c_char, c_ushort};

use plurix_programs::Layout;

use crate::memory::{self, SlotState, field_ptr};
use crate::stack;

const PAGE_BYTES: usize = 4096;

unsafe extern "C" {
    fn initstate(seed: u32, state: *mut c_char, bytes: usize) -> *mut c_char;
    fn setstate(state: *mut c_char) -> *mut c_char;
    fn seed48(seed: *mut c_ushort) -> *mut c_ushort;
    /// Writes down which files are open, and where in them the program is.
    fn plurix_files_save();
    /// What was open here before counts no more: files are opened as they were written down, when they are used.
    fn plurix_files_restore();
}

/// Gives a new worker random numbers of its own.
///
/// # Safety
/// The seat is this worker's, and its thread calls.
pub(crate) unsafe fn init_random(slot: *mut SlotState) {
    let state = field_ptr!(slot, SlotState, random);
    // SAFETY: the state has as many bytes, and stays.
    unsafe { initstate(1, state.cast(), size_of::<[u64; 16]>()) };
}

/// Saves all but the place where the worker is.
///
/// # Safety
/// As [`init_random`]; the worker's stack is left at `at`.
pub(crate) unsafe fn save(layout: Layout, index: usize, stack_pointer: usize) {
    let slot = memory::slot_state(layout, index);
    // SAFETY: by the caller's promise.
    unsafe { save_stack(layout, index, stack_pointer) };
    let state = field_ptr!(slot, SlotState, random);
    // SAFETY: the state is the one in use: to set it again writes down how far it is.
    unsafe { setstate(state.cast()) };
    let mut zero_seed = [0; 3];
    // SAFETY: three numbers are read.
    let previous = unsafe { seed48(zero_seed.as_mut_ptr()) };
    // SAFETY: the C library keeps three numbers there, until the next call.
    let seed = unsafe { previous.cast::<[u16; 3]>().read() };
    // SAFETY: as above.
    unsafe { seed48(seed.as_ptr().cast_mut()) };
    // SAFETY: the seat is the worker's own.
    unsafe {
        memory::set(
            field_ptr!(slot, SlotState, random48),
            [seed[0], seed[1], seed[2], 0],
        )
    };
    // SAFETY: the program's thread is here.
    unsafe { plurix_files_save() };
}

/// Saves the worker's stack from `at` on.
///
/// # Safety
/// The seat is this worker's, and its thread calls; below `at` nothing is to be kept.
pub(crate) unsafe fn save_stack(layout: Layout, index: usize, stack_pointer: usize) {
    let (stack, saved) = (stack::addresses(index), layout.stack(index));
    let slot = memory::slot_state(layout, index);
    // SAFETY: the seat is the worker's own.
    unsafe {
        memory::set(
            field_ptr!(slot, SlotState, stack_pointer),
            stack_pointer as u64,
        )
    };
    let mut from = stack_pointer;
    while from < stack.end {
        let end = (from + 1).next_multiple_of(PAGE_BYTES).min(stack.end);
        let to = saved.end - (stack.end - from);
        let count = end - from;
        let (old, new) = (
            std::ptr::with_exposed_provenance(to),
            std::ptr::with_exposed_provenance(from),
        );
        // SAFETY: both are mapped, and as long.
        if unsafe { libc::memcmp(old, new, count) } != 0 {
            // SAFETY: as above.
            unsafe { memory::copy(from, to, count) };
        }
        from = end;
    }
}

/// Brings a stack into this process as it was saved; returns where it was left.
///
/// # Safety
/// The stack is mapped here, and nobody runs on it.
pub(crate) unsafe fn restore_stack(layout: Layout, index: usize) -> usize {
    let (stack, saved) = (stack::addresses(index), layout.stack(index));
    // SAFETY: the seat is mapped memory of the program.
    let stack_pointer = unsafe {
        memory::get(field_ptr!(
            memory::slot_state(layout, index),
            SlotState,
            stack_pointer
        ))
    } as usize;
    if stack.contains(&stack_pointer) {
        let count = stack.end - stack_pointer;
        // SAFETY: both are mapped, as long, and apart.
        unsafe { memory::copy(saved.end - count, stack_pointer, count) };
    }
    stack_pointer
}

/// Brings back what [`save`] has saved; returns where the stack was left.
///
/// # Safety
/// As [`init_random`] and [`restore_stack`].
pub(crate) unsafe fn restore(layout: Layout, index: usize) -> usize {
    let slot = memory::slot_state(layout, index);
    // SAFETY: by the caller's promise.
    let stack_pointer = unsafe { restore_stack(layout, index) };
    let state = field_ptr!(slot, SlotState, random);
    // SAFETY: it is as it was written down, or all zeros, which the C library refuses.
    unsafe { setstate(state.cast()) };
    // SAFETY: the seat is the worker's own.
    let mut seed = unsafe { memory::get(field_ptr!(slot, SlotState, random48)) };
    // SAFETY: three numbers are read.
    unsafe { seed48(seed.as_mut_ptr()) };
    // SAFETY: the program's thread is here.
    unsafe { plurix_files_restore() };
    stack_pointer
}
