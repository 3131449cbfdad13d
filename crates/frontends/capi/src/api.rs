//! The native C API that complements the PARMACS macros: worker identity and reductions.

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};

use plurix_jobs::rendezvous::AT_BARRIER;

use crate::memory::{self, Control, control, field_ptr};
use crate::parmacs::plurix_begin;
use crate::worker::{self, rendezvous};

#[unsafe(no_mangle)]
extern "C" fn plurix_workers() -> c_int {
    memory::workers() as c_int
}

#[unsafe(no_mangle)]
extern "C" fn plurix_worker() -> c_int {
    worker::index() as c_int
}

#[unsafe(no_mangle)]
extern "C" fn plurix_create(function: *mut c_void, argument: *mut c_void) {
    plurix_begin(function, argument);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_sum(value: f64) -> f64 {
    fold(value, |sum, value| sum + value)
}

#[unsafe(no_mangle)]
extern "C" fn plurix_least(value: f64) -> f64 {
    fold(value, f64::min)
}

#[unsafe(no_mangle)]
extern "C" fn plurix_most(value: f64) -> f64 {
    fold(value, f64::max)
}

/// Combines the `value` of every worker, in worker order, and returns the result to all of them.
fn fold(value: f64, combine: fn(f64, f64) -> f64) -> f64 {
    let workers = memory::workers();
    let values = field_ptr!(control(), Control, reduction_inputs);
    let input_of = |slot: usize| values.cast::<f64>().wrapping_add(slot);
    // SAFETY: the array has one element per worker slot.
    unsafe { memory::set(input_of(worker::index()), value) };
    let barrier = || rendezvous(AT_BARRIER, values.addr() as u64, workers as u64);
    barrier();
    // SAFETY: the array has one element per worker slot, and every worker has written its own.
    let reduced = (0..workers)
        .map(|slot| unsafe { memory::get(input_of(slot)) })
        .reduce(combine);
    // No worker may overwrite its input until all workers have read it.
    barrier();
    reduced.unwrap_or(value)
}
