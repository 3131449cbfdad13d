//! How a program, or a process of it, ends.
//!
//! | what has happened | so |
//! |---|---|
//! | `main` returns, or a worker calls `exit` | the rest of the output and the exit code go into the heap, and all processes end |
//! | a worker crashes, or asks for what cannot be | the same, with the reason |
//! | another process of the program is lost | this one ends, and is started again: [`LOST`] |
//! | the process meets any other error | it reports the error, and is restarted a few times: [`RETRY`] |
//! | the program has created more workers than it has seats | it begins anew with as many |

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, Ordering};

use plurix::error::SessionRefusal;
use plurix::team::TeamError;
use plurix::{ErrorKind, Station};
use plurix_programs::{EXCLUDED, Ending, LOST, Output, RETRY, SEATS_MAX};

use crate::life::{self, with_worker};
use crate::memory::{self, Control, Seat, at, control};
use crate::{console, start, stations};

/// This process writes down how the program has ended.
static IS_ENDING: AtomicBool = AtomicBool::new(false);
/// And meanwhile the team has lost somebody, with what only he had.
static HAS_LOST: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn on_exit(function: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
}

/// Sees to it that the program ends well when it calls `exit`: behind all functions that it has asked for then.
pub(crate) fn watch_exit() {
    // SAFETY: the function is there for the life of the process.
    unsafe { on_exit(exited, std::ptr::null_mut()) };
}

extern "C" fn exited(code: c_int, _: *mut c_void) {
    life::see_to_workers();
    finish(code, None);
}

/// Ends this process at once.
pub(crate) fn leave(code: i32) -> ! {
    // SAFETY: ends the process.
    unsafe { libc::_exit(code) }
}

/// The program cannot go on, whichever process tries.
pub(crate) fn give_up(why: &str) -> ! {
    console::tell_host(why);
    leave(1)
}

/// Something that was done with others has failed.
pub(crate) fn end_for(error: &plurix::Error) -> ! {
    if let ErrorKind::Team(why) = error.kind() {
        hear_failure(why);
    }
    begin_again(report(error))
}

/// Sends an error to the station, and returns the exit code that asks for the right restart.
pub(crate) fn report(error: &plurix::Error) -> i32 {
    console::tell_host(&format!("{error}\n"));
    match error.kind() {
        ErrorKind::Team(why) => restart_code(why),
        ErrorKind::OutcomeUnknown
        | ErrorKind::NotRun
        | ErrorKind::RolledBack { .. }
        | ErrorKind::Refused(SessionRefusal::UnknownIncarnation) => LOST,
        // The slot's previous worker has outlived its station, and the job continues with it.
        ErrorKind::Refused(SessionRefusal::StationTaken(_)) => LOST,
        _ => RETRY,
    }
}

/// Errors of this process are retried after a back-off. All others follow from a peer's failure.
fn restart_code(why: &TeamError) -> i32 {
    match why {
        TeamError::Reservation(_)
        | TeamError::Memory(_)
        | TeamError::Listen(_)
        | TeamError::OutOfReach(_)
        | TeamError::LongAddress(_)
        | TeamError::Absent(_)
        | TeamError::RestartLimit { .. }
        | TeamError::BadLine(_)
        | TeamError::LineForgotten(_) => RETRY,
        TeamError::Excluded { .. } => EXCLUDED,
        _ => LOST,
    }
}

/// Ends this process, which is started again. What the program has done in transactions stays done.
fn begin_again(code: i32) -> ! {
    if stations::leave_all() {
        start::leave();
    }
    leave(code)
}

/// The team cannot go on: whoever notices it ends the process, before the program runs on with whatever is in memory.
pub(crate) fn hear_failure(why: &TeamError) {
    if IS_ENDING.load(Ordering::Acquire) {
        HAS_LOST.store(true, Ordering::Release);
        return;
    }
    if let Some(page) = why.foreign_page() {
        let index = life::index();
        let address = start::address_of(page);
        give_up(&format!(
            "worker {index} has used the address {address:#x}, where the program has no memory; a pointer is wrong"
        ));
    }
    console::tell_host(&format!("{why}\n"));
    begin_again(restart_code(why))
}

/// Ends the program: with this exit code, or because of a failure.
pub(crate) fn finish(exit_code: i32, failure: Option<&str>) -> ! {
    let seat = life::seat();
    if let Some(seat) = seat {
        with_worker(|worker| console::publish(worker, seat));
    }
    IS_ENDING.store(true, Ordering::Release);
    let ended = write_down(exit_code, failure);
    match ended {
        Ok(is_written) => leave(if is_written { 0 } else { LOST }),
        Err(error) => leave(report(&error)),
    }
}

/// Returns `false` if what was there to write down is not certain.
fn write_down(exit_code: i32, failure: Option<&str>) -> plurix::Result<bool> {
    let (mut station, number) = start::join_again()?;
    let certain = Output::certain(&mut station, number)?;
    let mut rest = Vec::new();
    let layout = memory::layout();
    for seat in 0..layout.map_or(0, |layout| layout.seats) {
        let Some(layout) = layout else { break };
        // SAFETY: the seat is mapped memory of the program.
        let end = unsafe { memory::get(at!(memory::seat(layout, seat), Seat, printed)) } as usize;
        let begin = certain.get(seat).copied().unwrap_or(0);
        if end > begin {
            let length = end - begin;
            rest.extend_from_slice(&Output::rest_head(seat, begin, length));
            let at = rest.len();
            rest.resize(at + length, 0);
            let from = layout.output(seat).start + begin;
            // SAFETY: the worker has printed so much, and the vector has room for it.
            unsafe { memory::copy(from, rest[at..].as_mut_ptr().expose_provenance(), length) };
        }
    }
    if HAS_LOST.load(Ordering::Acquire) {
        return Ok(false);
    }
    let ending = Ending {
        observer: start::incarnation().unwrap_or_else(|| station.incarnation()),
        exit_code,
        failure,
        rest: &rest,
    };
    plurix_programs::finish(&mut station, number, &ending)?;
    leave_cluster(station);
    Ok(true)
}

/// All stations of this process leave, at `last` the one that has written something of the program: others may depend on it, so
/// that nothing which this process did before may be lost behind it.
fn leave_cluster(last: Station) {
    stations::leave_all();
    start::leave();
    last.departure().leave();
    // The process ends: its memory and threads need no care.
    std::mem::forget(last);
}

/// The program has created so many more workers than it has seats.
pub(crate) fn begin_anew(lacking: usize) -> ! {
    let seats = memory::layout().map_or(0, |layout| layout.seats) + lacking;
    // SAFETY: the program's memory is mapped.
    let had_line = unsafe { memory::get(at!(control(), Control, had_line)) } != 0;
    if had_line || seats > SEATS_MAX {
        let text = match seats > SEATS_MAX {
            true => format!("the program creates {seats} workers, and can have {SEATS_MAX}"),
            false => format!(
                "the program creates {seats} workers; say so when it is started: --workers {seats}"
            ),
        };
        finish(1, Some(&text));
    }
    let grown = start::join_again().and_then(|(mut station, number)| {
        plurix_programs::grow(&mut station, number, seats)?;
        leave_cluster(station);
        Ok(())
    });
    leave(grown.map_or_else(|error| report(&error), |()| LOST))
}

#[unsafe(no_mangle)]
extern "C" fn __wrap__exit(code: c_int) -> ! {
    finish(code, None)
}

#[unsafe(no_mangle)]
extern "C" fn __wrap__Exit(code: c_int) -> ! {
    finish(code, None)
}
