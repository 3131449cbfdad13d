//! What the PARMACS macros become (`share/plurix/c.m4`), but for [locks]: workers, barriers, conditions, events and shared
//! subscripts. All of them are named by the address of a variable that the macros declare, in words of 64 bits.

#![allow(unsafe_code)]

use std::ffi::c_void;

use plurix_programs::rounds::{AT_BARRIER, AWAITS_ALL};

use crate::arena;
use crate::console;
use crate::life::{self, meet, or_end, with_worker};
use crate::locks::{self, Lock};
use crate::memory::{self, Control, at, control, counters, name};

/// A barrier's words: for how many it is, how many are there, how often it has opened, and whether all workers of the
/// program come to it.
const COUNT: usize = 0;
const ARRIVED: usize = 1;
const OPENED: usize = 2;
const IS_ROUND: usize = 3;

type Word = *mut u64;

fn get(words: Word, at: usize) -> u64 {
    // SAFETY: the macros declare as many words, and the program passes their address.
    unsafe { memory::get(words.wrapping_add(at)) }
}

fn set(words: Word, at: usize, value: u64) {
    // SAFETY: as above.
    unsafe { memory::set(words.wrapping_add(at), value) }
}

/// A number for a flag that is higher than it ever was.
fn fresh() -> u64 {
    with_worker(|worker| or_end(worker.fetch_add(counters::CONDITIONS, 1)) + 1) << 32
}

fn raise(words: Word, value: u64) {
    with_worker(|worker| or_end(worker.raise(name(words.addr()), value)));
}

fn wait_raised(words: Word, value: u64) {
    with_worker(|worker| or_end(worker.wait_raised(name(words.addr()), value)));
}

#[unsafe(no_mangle)]
extern "C" fn plurix_barrier_begin(barrier: Word, count: u64) {
    set(barrier, COUNT, count);
    set(barrier, ARRIVED, 0);
    set(barrier, OPENED, fresh());
    set(barrier, IS_ROUND, 0);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_barrier(barrier: Word, count: u64) {
    life::see_to_workers();
    let count = match count {
        0 => get(barrier, COUNT),
        count => count,
    };
    let seats = memory::layout().map_or(1, |layout| layout.seats) as u64;
    if count == seats || count > 1 && get(barrier, IS_ROUND) != 0 {
        return meet(AT_BARRIER, barrier.addr() as u64, count);
    }
    match count {
        // One worker has nobody to wait for, and this is a good moment for a recovery line if it is alone.
        0 | 1 => {
            if with_worker(|worker| worker.is_line_due()) && has_no_others(1) {
                meet(AT_BARRIER, barrier.addr() as u64, 1);
            }
        }
        _ => wait_for_some(barrier, count),
    }
}

/// Waits at a barrier to which not all workers come, while others may do something else.
fn wait_for_some(barrier: Word, count: u64) {
    console::publish_what_is_held();
    locks::take(Lock::beside(barrier));
    let arrived = get(barrier, ARRIVED) + 1;
    let opened = get(barrier, OPENED) + 1;
    if arrived < count {
        set(barrier, ARRIVED, arrived);
        locks::give_back(Lock::beside(barrier));
        return wait_raised(barrier, opened);
    }
    set(barrier, ARRIVED, 0);
    set(barrier, OPENED, opened);
    if has_no_others(count) {
        set(barrier, IS_ROUND, 1);
    }
    locks::give_back(Lock::beside(barrier));
    raise(barrier, opened);
}

/// Whether so many workers are all that do anything.
fn has_no_others(count: u64) -> bool {
    // SAFETY: the program's memory is mapped.
    let present = unsafe { memory::get(at!(control(), Control, is_present)) };
    // SAFETY: as above.
    let is_awaited = unsafe { memory::get(at!(control(), Control, is_awaited)) };
    present.iter().sum::<u64>() == count + is_awaited
}

#[unsafe(no_mangle)]
pub(crate) extern "C" fn plurix_begin(function: *mut c_void, argument: *mut c_void) {
    if !life::create(function.expose_provenance(), argument.expose_provenance()) {
        life::lack_one();
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_wait_for_all() {
    life::see_to_workers();
    // SAFETY: the program's memory is mapped.
    unsafe { memory::set(at!(control(), Control, is_awaited), 1) };
    meet(AWAITS_ALL, 0, 0);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_alloc(bytes: usize) -> *mut c_void {
    arena::share(bytes)
}

#[unsafe(no_mangle)]
extern "C" fn plurix_free(block: *mut c_void) {
    arena::free(block);
}

/// A condition's words: how many have waited, and how many of them were woken.
#[unsafe(no_mangle)]
extern "C" fn plurix_condition_begin(condition: Word) {
    let fresh = fresh();
    set(condition, 0, fresh);
    set(condition, 1, fresh);
}

#[unsafe(no_mangle)]
extern "C" fn plurix_condition_wait(condition: Word, lock: *mut c_void) {
    wait_for_condition(condition, Lock::at(lock));
}

fn wait_for_condition(condition: Word, lock: Lock) {
    locks::take(Lock::beside(condition));
    let ticket = get(condition, 0) + 1;
    set(condition, 0, ticket);
    locks::give_back(Lock::beside(condition));
    locks::give_back(lock);
    wait_raised(condition, ticket);
    locks::take(lock);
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
    // Whoever waits has said so under the lock that the caller has.
    if locks::has_one() && get(condition, 0) == get(condition, 1) {
        return;
    }
    console::publish_what_is_held();
    locks::take(Lock::beside(condition));
    let (waiting, woken) = (get(condition, 0), get(condition, 1));
    let now = up_to(waiting, woken);
    set(condition, 1, now);
    locks::give_back(Lock::beside(condition));
    if now > woken {
        raise(condition, now);
    }
}

/// An event's words: whether it has happened, and a condition.
#[unsafe(no_mangle)]
extern "C" fn plurix_event_begin(event: Word) {
    set(event, 0, 0);
    plurix_condition_begin(event.wrapping_add(1));
}

#[unsafe(no_mangle)]
extern "C" fn plurix_event_set(event: Word, has_happened: u64) {
    locks::take(Lock::beside(event));
    set(event, 0, has_happened);
    locks::give_back(Lock::beside(event));
    if has_happened != 0 {
        plurix_condition_broadcast(event.wrapping_add(1));
    }
}

#[unsafe(no_mangle)]
extern "C" fn plurix_event_wait(event: Word) {
    locks::take(Lock::beside(event));
    while get(event, 0) == 0 {
        wait_for_condition(event.wrapping_add(1), Lock::beside(event));
    }
    locks::give_back(Lock::beside(event));
}

/// The words of shared subscripts: the next one, how many have found none, and a barrier.
#[unsafe(no_mangle)]
extern "C" fn plurix_subscript(subscripts: Word, most: i64, count: u64) -> i64 {
    locks::take(Lock::beside(subscripts));
    let next = get(subscripts, 0);
    if next as i64 <= most {
        set(subscripts, 0, next + 1);
        locks::give_back(Lock::beside(subscripts));
        return next as i64;
    }
    locks::give_back(Lock::beside(subscripts));
    // Nobody begins with the next ones before all have found that these are used up.
    let barrier = subscripts.wrapping_add(2);
    plurix_barrier(barrier, count);
    locks::take(Lock::beside(subscripts));
    let ended = get(subscripts, 1) + 1;
    set(subscripts, 1, ended % count.max(1));
    if ended == count.max(1) {
        set(subscripts, 0, 0);
    }
    locks::give_back(Lock::beside(subscripts));
    plurix_barrier(barrier, count);
    -1
}

/// Tells where this process is in the program; returns 0 if the program's memory is not there yet.
#[unsafe(no_mangle)]
extern "C" fn plurix_place(index: *mut i32, count: *mut i32) -> i32 {
    let layout = memory::layout().filter(|_| life::seat().is_some());
    // SAFETY: the caller gives places for both.
    unsafe { index.write(life::index() as i32) };
    // SAFETY: as above.
    unsafe { count.write(layout.map_or(1, |layout| layout.seats as i32)) };
    layout.is_some().into()
}

/// Ends the program, as it does what cannot work on several machines.
#[unsafe(no_mangle)]
extern "C" fn plurix_refuse(why: *const std::ffi::c_char) -> ! {
    // SAFETY: the caller gives a text that ends with a zero.
    let why = unsafe { std::ffi::CStr::from_ptr(why) }.to_string_lossy();
    crate::ending::finish(1, Some(&format!("the program {why}")))
}
