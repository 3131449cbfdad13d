//! The implementation of the PARMACS macros (`share/plurix/c.m4`): worker creation, barriers,
//! condition variables, events and shared subscripts. Locks are in [`locks`].
//!
//! Each object is an array of 64-bit words that the macros declare, and is identified by its
//! address.

#![allow(unsafe_code)]

use std::ffi::c_void;

use plurix_jobs::rendezvous::{AT_BARRIER, WAITS_FOR_ALL};

use crate::locks::{self, Lock};
use crate::malloc;
use crate::memory::{self, Control, control, counters, field_ptr, sync_id};
use crate::stdio;
use crate::worker::{self, or_exit, rendezvous, with_worker};

/// Word indices of a barrier: the number of participants, the number that have arrived, the
/// generation, and whether all running workers participate.
const COUNT: usize = 0;
const ARRIVED: usize = 1;
const GENERATION: usize = 2;
const IS_RENDEZVOUS: usize = 3;

type Word = *mut u64;

fn get(words: Word, index: usize) -> u64 {
    // SAFETY: the macros declare enough words, and the program passes their address.
    unsafe { memory::get(words.wrapping_add(index)) }
}

fn set(words: Word, index: usize, value: u64) {
    // SAFETY: as above.
    unsafe { memory::set(words.wrapping_add(index), value) }
}

/// Returns the initial value of the team flag behind a new condition variable or barrier. It is
/// higher than any value used before, because a flag's value never decreases.
fn fresh_flag_value() -> u64 {
    with_worker(|worker| or_exit(worker.fetch_add(counters::CONDITIONS, 1)) + 1) << 32
}

fn set_flag(words: Word, value: u64) {
    with_worker(|worker| or_exit(worker.set_flag(sync_id(words.addr()), value)));
}

fn wait_flag(words: Word, value: u64) {
    with_worker(|worker| or_exit(worker.wait_flag(sync_id(words.addr()), value)));
}

#[unsafe(no_mangle)]
extern "C" fn plurix_barrier_begin(barrier: Word, count: u64) {
    set(barrier, COUNT, count);
    set(barrier, ARRIVED, 0);
    set(barrier, GENERATION, fresh_flag_value());
    set(barrier, IS_RENDEZVOUS, 0);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_barrier(barrier: Word, count: u64) {
    worker::restart_if_workers_missing();
    let count = match count {
        0 => get(barrier, COUNT),
        count => count,
    };
    let workers = memory::workers() as u64;
    if count == workers || count > 1 && get(barrier, IS_RENDEZVOUS) != 0 {
        return rendezvous(AT_BARRIER, barrier.addr() as u64, count);
    }
    match count {
        // A barrier for one worker never blocks. If a checkpoint is due and no other worker is
        // running, take the checkpoint here.
        0 | 1 => {
            if with_worker(|worker| worker.checkpoint_due()) && are_all_running_workers(1) {
                rendezvous(AT_BARRIER, barrier.addr() as u64, 1);
            }
        }
        _ => partial_barrier(barrier, count),
    }
}

/// Waits at a barrier for a subset of the workers, while the others keep running.
fn partial_barrier(barrier: Word, count: u64) {
    stdio::publish_if_buffered();
    locks::acquire(Lock::internal(barrier));
    let arrived = get(barrier, ARRIVED) + 1;
    let generation = get(barrier, GENERATION) + 1;
    if arrived < count {
        set(barrier, ARRIVED, arrived);
        locks::release(Lock::internal(barrier));
        return wait_flag(barrier, generation);
    }
    set(barrier, ARRIVED, 0);
    set(barrier, GENERATION, generation);
    if are_all_running_workers(count) {
        set(barrier, IS_RENDEZVOUS, 1);
    }
    locks::release(Lock::internal(barrier));
    set_flag(barrier, generation);
}

/// Returns whether exactly `count` workers are running, not counting worker 0 while it waits for
/// the others to finish.
fn are_all_running_workers(count: u64) -> bool {
    // SAFETY: the job's memory is mapped.
    let active = unsafe { memory::get(field_ptr!(control(), Control, is_active)) };
    // SAFETY: as above.
    let main_is_waiting = unsafe { memory::get(field_ptr!(control(), Control, main_is_waiting)) };
    active.iter().sum::<u64>() == count + main_is_waiting
}

#[unsafe(no_mangle)]
pub(crate) extern "C" fn plurix_begin(function: *mut c_void, argument: *mut c_void) {
    if !worker::create(function.expose_provenance(), argument.expose_provenance()) {
        worker::record_missing_worker();
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_wait_for_all() {
    worker::restart_if_workers_missing();
    // SAFETY: the job's memory is mapped.
    unsafe { memory::set(field_ptr!(control(), Control, main_is_waiting), 1) };
    rendezvous(WAITS_FOR_ALL, 0, 0);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_alloc(bytes: usize) -> *mut c_void {
    malloc::allocate_shared(bytes)
}

#[unsafe(no_mangle)]
extern "C" fn plurix_free(block: *mut c_void) {
    malloc::free(block);
}

/// Initializes a condition variable. Its two words count the waits and the wake-ups.
#[unsafe(no_mangle)]
extern "C" fn plurix_condition_begin(condition: Word) {
    let initial = fresh_flag_value();
    set(condition, 0, initial);
    set(condition, 1, initial);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_condition_wait(condition: Word, lock: *mut c_void) {
    wait_for_condition(condition, Lock::at(lock));
}

fn wait_for_condition(condition: Word, lock: Lock) {
    locks::acquire(Lock::internal(condition));
    let ticket = get(condition, 0) + 1;
    set(condition, 0, ticket);
    locks::release(Lock::internal(condition));
    locks::release(lock);
    wait_flag(condition, ticket);
    locks::acquire(lock);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_condition_signal(condition: Word) {
    wake(condition, |waiting, woken| waiting.min(woken + 1));
}

#[unsafe(no_mangle)]
extern "C" fn plurix_condition_broadcast(condition: Word) {
    wake(condition, |waiting, _| waiting);
}

fn wake(condition: Word, up_to: fn(u64, u64) -> u64) {
    // Skip the internal lock if no worker is waiting. The wait and wake-up counts are current if
    // the caller holds the program's lock, because waiters register under that lock.
    if locks::holds_any() && get(condition, 0) == get(condition, 1) {
        return;
    }
    stdio::publish_if_buffered();
    locks::acquire(Lock::internal(condition));
    let (waiting, woken) = (get(condition, 0), get(condition, 1));
    let now_woken = up_to(waiting, woken);
    set(condition, 1, now_woken);
    locks::release(Lock::internal(condition));
    if now_woken > woken {
        set_flag(condition, now_woken);
    }
}

/// Initializes an event. Its first word is non-zero while it is set, and a condition variable
/// follows.
#[unsafe(no_mangle)]
extern "C" fn plurix_event_begin(event: Word) {
    set(event, 0, 0);
    plurix_condition_begin(event.wrapping_add(1));
}

#[unsafe(no_mangle)]
extern "C" fn plurix_event_set(event: Word, is_set: u64) {
    locks::acquire(Lock::internal(event));
    set(event, 0, is_set);
    locks::release(Lock::internal(event));
    if is_set != 0 {
        plurix_condition_broadcast(event.wrapping_add(1));
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_event_wait(event: Word) {
    locks::acquire(Lock::internal(event));
    while get(event, 0) == 0 {
        wait_for_condition(event.wrapping_add(1), Lock::internal(event));
    }
    locks::release(Lock::internal(event));
}

/// Returns the next index of a self-scheduled loop (a PARMACS shared subscript), or -1 if none is
/// left. `subscripts` holds the next index, the number of finished workers, and a barrier.
#[unsafe(no_mangle)]
extern "C" fn plurix_subscript(subscripts: Word, max: i64, count: u64) -> i64 {
    locks::acquire(Lock::internal(subscripts));
    let next = get(subscripts, 0);
    if next as i64 <= max {
        set(subscripts, 0, next + 1);
        locks::release(Lock::internal(subscripts));
        return next as i64;
    }
    locks::release(Lock::internal(subscripts));
    // No worker may start the next loop until all workers have seen that this one is exhausted.
    let barrier = subscripts.wrapping_add(2);
    plurix_barrier(barrier, count);
    locks::acquire(Lock::internal(subscripts));
    let finished = get(subscripts, 1) + 1;
    set(subscripts, 1, finished % count.max(1));
    if finished == count.max(1) {
        set(subscripts, 0, 0);
    }
    locks::release(Lock::internal(subscripts));
    plurix_barrier(barrier, count);
    -1
}

/// Stores this worker's index and the number of workers. Returns 0 if the job's memory is not
/// mapped yet.
#[unsafe(no_mangle)]
extern "C" fn plurix_place(index: *mut i32, count: *mut i32) -> i32 {
    let layout = memory::layout().filter(|_| worker::slot_state().is_some());
    // SAFETY: the caller passes valid output pointers.
    unsafe { index.write(worker::index() as i32) };
    // SAFETY: as above.
    unsafe { count.write(layout.map_or(1, |layout| layout.workers as i32)) };
    layout.is_some().into()
}

/// Fails the job because the program used a feature that cannot work across machines.
#[unsafe(no_mangle)]
extern "C" fn plurix_refuse(reason: *const std::ffi::c_char) -> ! {
    // SAFETY: the caller passes a NUL-terminated string.
    let reason = unsafe { std::ffi::CStr::from_ptr(reason) }.to_string_lossy();
    crate::exit::finish_job(1, Some(&format!("the program {reason}")))
}
