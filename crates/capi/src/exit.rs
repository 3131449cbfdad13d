//! How a program, or a process of it, ends.
//!
//! | what has happened | so |
//! |---|---|
//! | `main` returns, or a worker calls `exit` | the rest of the output and the exit code go into the heap, and all processes end |
//! | a worker crashes, or asks for what cannot be | the same, with the reason |
//! | another process of the program is lost | this one ends, and is started again: [`EXIT_RESTART`] |
//! | the process meets any other error | it reports the error, and is restarted a few times: [`EXIT_RETRY`] |
//! | the program has created more workers than it has seats | it begins anew with as many |

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, Ordering};

use plurix::error::SessionRejection;
use plurix::team::TeamError;
use plurix::{ErrorKind, Station};
use plurix_programs::{EXIT_EXCLUDED, EXIT_RESTART, EXIT_RETRY, JobExit, OutputReader, SLOTS_MAX};

use crate::memory::{self, Control, SlotState, control, field_ptr};
use crate::worker::{self, with_worker};
use crate::{handles, startup, stdio};

/// This process writes down how the program has ended.
static IS_FINISHING: AtomicBool = AtomicBool::new(false);
/// And meanwhile the team has lost somebody, with what only he had.
static TEAM_FAILED: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn on_exit(function: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
}

/// Sees to it that the program ends well when it calls `exit`: behind all functions that it has asked for then.
pub(crate) fn install_exit_hook() {
    // SAFETY: the function is there for the life of the process.
    unsafe { on_exit(exited, std::ptr::null_mut()) };
}

extern "C" fn exited(code: c_int, _: *mut c_void) {
    worker::restart_if_workers_missing();
    finish_job(code, None);
}

/// Ends this process at once.
pub(crate) fn exit_process(code: i32) -> ! {
    // SAFETY: ends the process.
    unsafe { libc::_exit(code) }
}

/// The program cannot go on, whichever process tries.
pub(crate) fn fatal(reason: &str) -> ! {
    stdio::notify_launcher(reason);
    exit_process(1)
}

/// Something that was done with others has failed.
pub(crate) fn restart_after(error: &plurix::Error) -> ! {
    if let ErrorKind::Team(reason) = error.kind() {
        on_team_failure(reason);
    }
    exit_for_restart(report(error))
}

/// Sends an error to the station, and returns the exit code that asks for the right restart.
pub(crate) fn report(error: &plurix::Error) -> i32 {
    stdio::notify_launcher(&format!("{error}\n"));
    match error.kind() {
        ErrorKind::Team(reason) => restart_code(reason),
        ErrorKind::OutcomeUnknown
        | ErrorKind::NotRun
        | ErrorKind::RolledBack { .. }
        | ErrorKind::Refused(SessionRejection::UnknownIncarnation) => EXIT_RESTART,
        // The slot's previous worker has outlived its station, and the job continues with it.
        ErrorKind::Refused(SessionRejection::StationTaken(_)) => EXIT_RESTART,
        _ => EXIT_RETRY,
    }
}

/// Errors of this process are retried after a back-off. All others follow from a peer's failure.
fn restart_code(reason: &TeamError) -> i32 {
    match reason {
        TeamError::Reservation(_)
        | TeamError::Memory(_)
        | TeamError::Listen(_)
        | TeamError::UnreachableAddress(_)
        | TeamError::AddressTooLong(_)
        | TeamError::JoinTimeout(_)
        | TeamError::RestartLimit { .. }
        | TeamError::IncompatibleCheckpoint(_)
        | TeamError::CheckpointExpired(_) => EXIT_RETRY,
        TeamError::Excluded { .. } => EXIT_EXCLUDED,
        _ => EXIT_RESTART,
    }
}

/// Ends this process, which is started again. What the program has done in transactions stays done.
fn exit_for_restart(code: i32) -> ! {
    if handles::leave_all() {
        startup::leave_cluster();
    }
    exit_process(code)
}

/// The team cannot go on: whoever notices it ends the process, before the program runs on with whatever is in memory.
pub(crate) fn on_team_failure(reason: &TeamError) {
    if IS_FINISHING.load(Ordering::Acquire) {
        TEAM_FAILED.store(true, Ordering::Release);
        return;
    }
    if let Some(page) = reason.page_outside_regions() {
        let index = worker::index();
        let address = startup::address_of(page);
        fatal(&format!(
            "worker {index} has used the address {address:#x}, where the program has no memory; a pointer is wrong"
        ));
    }
    stdio::notify_launcher(&format!("{reason}\n"));
    exit_for_restart(restart_code(reason))
}

/// Ends the program: with this exit code, or because of a failure.
pub(crate) fn finish_job(exit_code: i32, failure: Option<&str>) -> ! {
    let slot = worker::slot_state();
    if let Some(slot) = slot {
        with_worker(|worker| stdio::publish(worker, slot));
    }
    IS_FINISHING.store(true, Ordering::Release);
    let recorded = record_exit(exit_code, failure);
    match recorded {
        Ok(is_written) => exit_process(if is_written { 0 } else { EXIT_RESTART }),
        Err(error) => exit_process(report(&error)),
    }
}

/// Returns `false` if what was there to write down is not certain.
fn record_exit(exit_code: i32, failure: Option<&str>) -> plurix::Result<bool> {
    let (mut station, number) = startup::join_for_exit()?;
    let checkpointed = OutputReader::checkpointed_lengths(&mut station, number)?;
    let mut tail = Vec::new();
    let layout = memory::layout();
    for slot_index in 0..layout.map_or(0, |layout| layout.workers) {
        let Some(layout) = layout else { break };
        // SAFETY: the seat is mapped memory of the program.
        let end = unsafe {
            memory::get(field_ptr!(
                memory::slot_state(layout, slot_index),
                SlotState,
                output_bytes
            ))
        } as usize;
        let begin = checkpointed.get(slot_index).copied().unwrap_or(0);
        if end > begin {
            let length = end - begin;
            tail.extend_from_slice(&OutputReader::tail_header(slot_index, begin, length));
            let at = tail.len();
            tail.resize(at + length, 0);
            let from = layout.output(slot_index).start + begin;
            // SAFETY: the worker has printed so much, and the vector has room for it.
            unsafe { memory::copy(from, tail[at..].as_mut_ptr().expose_provenance(), length) };
        }
    }
    if TEAM_FAILED.load(Ordering::Acquire) {
        return Ok(false);
    }
    let job_exit = JobExit {
        observer: startup::incarnation().unwrap_or_else(|| station.incarnation()),
        exit_code,
        failure,
        output_tail: &tail,
    };
    plurix_programs::finish(&mut station, number, &job_exit)?;
    leave_cluster(station);
    Ok(true)
}

/// All stations of this process leave, at `last` the one that has written something of the program: others may depend on it, so
/// that nothing which this process did before may be lost behind it.
fn leave_cluster(last: Station) {
    handles::leave_all();
    startup::leave_cluster();
    last.leave_handle().leave();
    // The process ends: its memory and threads need no care.
    std::mem::forget(last);
}

/// The program has created so many more workers than it has seats.
pub(crate) fn restart_with_more_workers(missing: usize) -> ! {
    let workers = memory::layout().map_or(0, |layout| layout.workers) + missing;
    // SAFETY: the program's memory is mapped.
    let has_checkpoint =
        unsafe { memory::get(field_ptr!(control(), Control, has_checkpoint)) } != 0;
    if has_checkpoint || workers > SLOTS_MAX {
        let text = match workers > SLOTS_MAX {
            true => format!("the program creates {workers} workers, and can have {SLOTS_MAX}"),
            false => format!(
                "the program creates {workers} workers; say so when it is started: --workers {workers}"
            ),
        };
        finish_job(1, Some(&text));
    }
    let grown = startup::join_for_exit().and_then(|(mut station, number)| {
        plurix_programs::restart_with_workers(&mut station, number, workers)?;
        leave_cluster(station);
        Ok(())
    });
    exit_process(grown.map_or_else(|error| report(&error), |()| EXIT_RESTART))
}

#[unsafe(no_mangle)]
extern "C" fn __wrap__exit(code: c_int) -> ! {
    finish_job(code, None)
}

#[unsafe(no_mangle)]
extern "C" fn __wrap__Exit(code: c_int) -> ! {
    finish_job(code, None)
}
