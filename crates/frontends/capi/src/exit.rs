//! Termination of a job, and of its worker processes.
//!
//! | event | action |
//! |---|---|
//! | `main` returns, or a worker calls `exit` | record the exit code and remaining output; all processes exit |
//! | a worker crashes, or uses an unsupported feature | the same, with a failure message |
//! | another process of the job fails | exit with [`EXIT_RESTART`], to be restarted |
//! | the process meets any other error | report it and exit with [`EXIT_RETRY`], to be restarted a few times |
//! | the program creates more workers than the job has slots | restart the job with enough slots |

#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicBool, Ordering};

use plurix::error::SessionRejection;
use plurix::team::TeamError;
use plurix::{ErrorKind, Station};
use plurix_jobs::{EXIT_EXCLUDED, EXIT_RESTART, EXIT_RETRY, JobExit, OutputReader, SLOTS_MAX};

use crate::memory::{self, Control, SlotState, control, field_ptr};
use crate::worker::{self, with_worker};
use crate::{handles, startup, stdio};

/// Set while this process records the end of the job.
static IS_FINISHING: AtomicBool = AtomicBool::new(false);
/// Set if the team failed while the end of the job was being recorded. Output that only the failed
/// station had may be missing.
static TEAM_FAILED: AtomicBool = AtomicBool::new(false);

unsafe extern "C" {
    fn on_exit(function: extern "C" fn(c_int, *mut c_void), argument: *mut c_void) -> c_int;
}

/// Registers the hook that finishes the job when the program calls `exit`. It runs after the
/// program's own exit handlers.
pub(crate) fn install_exit_hook() {
    // SAFETY: the handler is valid for the lifetime of the process.
    unsafe { on_exit(exited, std::ptr::null_mut()) };
}

extern "C" fn exited(code: c_int, _: *mut c_void) {
    worker::restart_if_workers_missing();
    finish_job(code, None);
}

/// Exits immediately, without running exit handlers.
pub(crate) fn exit_process(code: i32) -> ! {
    // SAFETY: `_exit` has no preconditions.
    unsafe { libc::_exit(code) }
}

/// Reports an error that a restart cannot fix, and exits with code 1, which fails the job.
pub(crate) fn fatal(reason: &str) -> ! {
    stdio::notify_launcher(reason);
    exit_process(1)
}

/// Reports a failed team operation, and exits so that the launcher restarts the process.
pub(crate) fn restart_after(error: &plurix::Error) -> ! {
    if let ErrorKind::Team(reason) = error.kind() {
        on_team_failure(reason);
    }
    exit_for_restart(report(error))
}

/// Sends `error` to the launcher, and returns the exit code that tells the launcher how to restart
/// this process.
pub(crate) fn report(error: &plurix::Error) -> i32 {
    stdio::notify_launcher(&format!("{error}\n"));
    match error.kind() {
        ErrorKind::Team(reason) => restart_code(reason),
        ErrorKind::OutcomeUnknown
        | ErrorKind::NotRun
        | ErrorKind::RolledBack { .. }
        | ErrorKind::Refused(SessionRejection::UnknownIncarnation) => EXIT_RESTART,
        // The slot's previous worker process outlived its station and still holds the station ID.
        // The job continues with that process.
        ErrorKind::Refused(SessionRejection::StationTaken(_)) => EXIT_RESTART,
        _ => EXIT_RETRY,
    }
}

/// Returns the exit code for a team error. An error that originates in this process is retried
/// after a back-off. An error that a peer's failure caused leads to an immediate restart.
fn restart_code(reason: &TeamError) -> i32 {
    match reason {
        TeamError::Reservation(_)
        | TeamError::Memory(_)
        | TeamError::Listen(_)
        | TeamError::UnreachableAddress(_)
        | TeamError::AddressTooLong(_)
        | TeamError::JoinTimeout(_)
        | TeamError::RestartLimit { .. } => EXIT_RETRY,
        TeamError::Excluded { .. }
        | TeamError::CheckpointUnavailable(_)
        | TeamError::IncompatibleCheckpoint(_) => EXIT_EXCLUDED,
        _ => EXIT_RESTART,
    }
}

/// Exits with `code` so that the launcher restarts the process. Client sessions are closed first,
/// so that the program's committed transactions are not lost.
fn exit_for_restart(code: i32) -> ! {
    if handles::leave_all() {
        startup::leave_cluster();
    }
    exit_process(code)
}

/// Handles a failure of the team. The thread that detects it exits the process, so that the program
/// does not continue on inconsistent memory.
pub(crate) fn on_team_failure(reason: &TeamError) {
    if IS_FINISHING.load(Ordering::Acquire) {
        TEAM_FAILED.store(true, Ordering::Release);
        return;
    }
    if let Some(page) = reason.page_outside_regions() {
        let index = worker::index();
        let address = startup::address_of(page);
        fatal(&format!(
            "worker {index} accessed address {address:#x}, which is outside the program's memory \
             (invalid pointer)"
        ));
    }
    stdio::notify_launcher(&format!("{reason}\n"));
    exit_for_restart(restart_code(reason))
}

/// Records the end of the job with `exit_code` and an optional failure message, and exits.
pub(crate) fn finish_job(exit_code: i32, failure: Option<&str>) -> ! {
    let slot = worker::slot_state();
    if let Some(slot) = slot {
        with_worker(|worker| stdio::publish(worker, slot));
    }
    IS_FINISHING.store(true, Ordering::Release);
    match record_exit(exit_code, failure) {
        Ok(is_written) => exit_process(if is_written { 0 } else { EXIT_RESTART }),
        Err(error) => exit_process(report(&error)),
    }
}

/// Stores the exit code and the remaining output in the heap. Returns `false`, and stores nothing,
/// if the team failed while the output was being read.
fn record_exit(exit_code: i32, failure: Option<&str>) -> plurix::Result<bool> {
    let (mut station, number) = startup::join_for_exit()?;
    let checkpointed = OutputReader::checkpointed_lengths(&mut station, number)?;
    let mut tail = Vec::new();
    let layout = memory::layout();
    for slot_index in 0..layout.map_or(0, |layout| layout.workers) {
        let Some(layout) = layout else { break };
        let slot = memory::slot_state(layout, slot_index);
        // SAFETY: the slot state is in mapped job memory.
        let end = unsafe { memory::get(field_ptr!(slot, SlotState, output_bytes)) } as usize;
        let begin = checkpointed.get(slot_index).copied().unwrap_or(0);
        if end > begin {
            let length = end - begin;
            tail.extend_from_slice(&OutputReader::tail_header(slot_index, begin, length));
            let at = tail.len();
            tail.resize(at + length, 0);
            let from = layout.output(slot_index).start + begin;
            // SAFETY: the worker has written `end` bytes of output, and the vector was resized to
            // fit.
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
    plurix_jobs::finish(&mut station, number, &job_exit)?;
    leave_cluster(station);
    Ok(true)
}

/// Closes all sessions of this process. `last`, the session that updated the job's record, is
/// closed after the others, so that no earlier commit of this process can be lost once that update
/// is visible.
fn leave_cluster(last: Station) {
    handles::leave_all();
    startup::leave_cluster();
    last.leave_handle().leave();
    // The process is about to exit, so its memory and threads need no cleanup.
    std::mem::forget(last);
}

/// Restarts the job from the beginning with `missing` more worker slots. Fails the job instead if
/// it has taken a checkpoint or would exceed the worker limit.
pub(crate) fn restart_with_more_workers(missing: usize) -> ! {
    let workers = memory::layout().map_or(0, |layout| layout.workers) + missing;
    // SAFETY: the job's memory is mapped.
    let has_checkpoint =
        unsafe { memory::get(field_ptr!(control(), Control, has_checkpoint)) } != 0;
    if has_checkpoint || workers > SLOTS_MAX {
        let text = match workers > SLOTS_MAX {
            true => format!("the program creates {workers} workers, but the limit is {SLOTS_MAX}"),
            false => {
                format!("the program creates {workers} workers; start it with --workers {workers}")
            }
        };
        finish_job(1, Some(&text));
    }
    let grown = startup::join_for_exit().and_then(|(mut station, number)| {
        plurix_jobs::restart_with_workers(&mut station, number, workers)?;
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
