//! Ends the job after the program has exited, or suspends it if Plurix may have caused a failure.
//!
//! A *suspended* job keeps its checkpoint, and can be resumed. A *crash* is an end by a signal. An
//! *execution* is one start or restore of the program.
//!
//! The *heap* is the cluster's shared storage, and a *station* is a compute node. To *publish*
//! output is to append it to the job's journal in the heap. *Backups* are the old contents of files
//! that the program has changed, for a rollback. `--dir` is the data directory in which the heap is
//! kept. A job is *resumable* if the user can continue it by repeating its command, and *temporary*
//! if its heap is deleted when it ends.

use std::io::{ErrorKind, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use plurix::Station;
use plurix_checkpointer::{CpuFeatures, Error, Exit, ProcessTree, Result, Root};
use plurix_jobs::JobExit;
use rustix::process::Signal;

use crate::file_settings::FileSettings;
use crate::job_heap::JobHeap;
use crate::shared_state::Shared;
use crate::streams::output_queue;
use crate::tracer_host::JobHost;
use crate::{host_error, lock, profile};

/// Time after a restore or a signal from outside during which an error exit is not final.
const SUSPECT_PERIOD: Duration = Duration::from_secs(600);
/// On a disk with less free space, `--dir` may occupy the space that the program needs.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// Added to the program's exit code in the heap. Smaller values are the numbers of fatal signals.
const EXITED: u64 = 256;

/// Completes the job after its program has ended with `exit`: syncs the files, publishes the
/// remaining output and any `--profile` report, records the result, and exits this process. Returns
/// only with an error.
///
/// If Plurix may have caused the program to fail, the job may instead be suspended with its
/// checkpoint. `restored_at` is the time at which this process has restored the program, if it has.
pub(super) fn finish(
    tree: &mut ProcessTree,
    host: &JobHost,
    exit: Exit,
    restored_at: Option<Instant>,
) -> Result<()> {
    let shared = &host.shared;
    let heap = &shared.heap;
    let options = host.bundle.manifest.options;
    let suspected_cause = find_suspected_cause(tree, heap, exit, restored_at)?;
    // This fails if the program must run again, for example after a kill from outside.
    let status = encode_exit(exit, &host.bundle.manifest.cpu)?;

    // Complete the records of the program's last writes, and get the files that need a sync.
    let mut unsynced = tree.files().finish()?;
    // A finished job does not run again after a power failure, so its files must be durable first.
    if !options.is_temporary {
        unsynced.sync()?;
    }

    // Keep the stream thread from publishing output concurrently.
    let _publisher = lock(&shared.publisher);
    publish_remaining_output(shared, suspected_cause)?;
    if options.is_profiling {
        profile::print(&tree.take_profile(), &host.bundle, heap)?;
    }

    if let Some(circumstance) = suspected_cause {
        let ending = Ending::decode(status);
        let reason = format!("{} {circumstance}", ending.describe());
        match record_suspect_failure(host, &ending, &reason)? {
            // After this error, the job is left to other hosts.
            Verdict::Move => return Err(Error::Incompatible(reason)),
            Verdict::Suspended => std::process::exit(0),
            Verdict::End => {}
        }
    }

    record_result_and_exit(tree, host, status)
}

/// Publishes all output of a program that has ended, including what was held back. The caller must
/// hold the `publisher` lock.
///
/// Fails if a restored program has not repeated its earlier output, unless there is a
/// `suspected_cause`: Plurix may then have ended the program prematurely.
fn publish_remaining_output(shared: &Shared, suspected_cause: Option<&str>) -> Result<()> {
    let repetition_check = lock(&shared.output).finish();
    if suspected_cause.is_none() {
        repetition_check?;
    }
    while !lock(&shared.output).is_published() {
        output_queue::publish(&shared.output, &shared.heap)?;
    }
    Ok(())
}

/// Ends the job with the program's encoded exit `status`: copies its output files to `--dir`,
/// stores `status`, deletes the backups, marks the job as ended, and exits this process. Returns
/// only with an error.
fn record_result_and_exit(tree: &mut ProcessTree, host: &JobHost, status: u64) -> Result<()> {
    let heap = &host.shared.heap;
    retain_outputs(heap, tree.files().root())?;

    // If this process fails from here on, its successor finds the status, and only ends the job.
    heap.update(|_, state| {
        state.exit = status;
        Ok(())
    })?;
    // Make the exit durable before deleting the backups, without which no rollback is possible.
    if !host.bundle.manifest.options.is_temporary {
        heap.sync()?;
    }
    // Delete the backups.
    tree.files().clean_up_own();
    tree.keep_ipc_objects()?;

    // Hold this lock until the exit. The other threads then block, instead of finding the job ended
    // and reporting that as a failure.
    let mut station = heap.station();
    end_job(&mut station, heap.number, status)?;
    // `exit` runs no destructors, so leave the cluster explicitly.
    station.leave_handle().leave();
    std::process::exit(0)
}

/// Marks job `job_number` as ended in its record, which is what clients and stations see. `status`
/// is the program's exit code or fatal signal, as `encode_exit` has encoded it.
pub(super) fn end_job(station: &mut Station, job_number: u64, status: u64) -> Result<()> {
    let ending = Ending::decode(status);
    let exit = JobExit {
        // Identifies this process as the one that saw the exit. The cluster rejects the exit if it
        // has meanwhile declared this process failed.
        observer: station.incarnation(),
        exit_code: ending.code,
        failure: ending.crash.as_deref(),
        // All output is already in the job's journal.
        output_tail: &[],
    };
    plurix_jobs::finish(station, job_number, &exit).map_err(host_error)?;
    Ok(())
}

/// Encodes the program's `exit` for the heap: `EXITED` plus its exit code, or the number of the
/// fatal signal.
///
/// Fails if the exit is not the job's result, so that the program runs again: it was killed from
/// outside, or it got `SIGILL` on a host that lacks features of the submitting host's `cpu`.
fn encode_exit(exit: Exit, cpu: &CpuFeatures) -> Result<u64> {
    match exit {
        Exit::Code(code) => Ok(EXITED + code as u64),
        Exit::Signal(signal) => match cpu.missing_on_host() {
            Some(missing) if signal == Signal::ILL.as_raw() => Err(Error::Unsuitable(format!(
                "the program uses an instruction that this CPU lacks ({missing}); use a host with \
                 the CPU of the submitting host, or compile it without -march=native"
            ))),
            _ => Ok(signal as u64),
        },
        Exit::Killed(_) => Err(Error::Gone),
    }
}

/// The end of a program, as the user sees it.
struct Ending {
    /// The exit code, or 128 plus the number of a fatal signal, as in a shell.
    code: i32,
    /// The description of a fatal signal.
    crash: Option<String>,
}

impl Ending {
    /// Converts a stored exit `status` to a shell's exit code, with a description of a crash. The
    /// status is `EXITED` plus the program's exit code, or the number of a fatal signal.
    fn decode(status: u64) -> Self {
        if status >= EXITED {
            return Self {
                code: (status - EXITED) as i32,
                crash: None,
            };
        }
        let signal = status as i32;
        let name = plurix_checkpointer::signal_name(signal);
        Self {
            code: 128 + signal,
            crash: Some(format!(
                "the program was terminated by signal {signal} ({name})"
            )),
        }
    }

    fn describe(&self) -> String {
        match &self.crash {
            Some(crash) => crash.clone(),
            None => format!("the program exited with code {}", self.code),
        }
    }
}

/// Checks whether Plurix may have caused the program's failure, in which case the job should keep
/// its checkpoint. Plurix's backups may have filled the disk, or the restore at `restored_at` may
/// have damaged the program. A failure after a scheduler's signal is not final either. Returns a
/// phrase that names the circumstance for the user.
fn find_suspected_cause(
    tree: &mut ProcessTree,
    heap: &JobHeap,
    exit: Exit,
    restored_at: Option<Instant>,
) -> Result<Option<&'static str>> {
    let has_failed = !matches!(exit, Exit::Code(0) | Exit::Killed(_));
    if has_failed && (tree.files().recorder.was_short_of_space() || may_have_filled_disk(heap)?) {
        return Ok(Some("while its disk was short of space"));
    }
    let is_recent = |time: Instant| time.elapsed() < SUSPECT_PERIOD;
    if has_failed && tree.last_outside_signal().is_some_and(is_recent) {
        return Ok(Some("after it received a signal from outside the job"));
    }
    if restored_at.is_some_and(|time| is_restore_suspect(exit, time)) {
        return Ok(Some("after it was restored from a checkpoint"));
    }
    Ok(None)
}

/// Returns whether a restore may have caused `exit`. A crash is suspect at any time, because code
/// that depends on the host may run rarely.
fn is_restore_suspect(exit: Exit, restored_at: Instant) -> bool {
    match exit {
        Exit::Code(code) => code != 0 && restored_at.elapsed() < SUSPECT_PERIOD,
        _ => true,
    }
}

/// Returns whether the job's `--dir` may have taken disk space that the program needed, because the
/// disk or the quota of its working directory is nearly exhausted. Only a resumable job has a
/// `--dir`.
fn may_have_filled_disk(heap: &JobHeap) -> Result<bool> {
    let (working_dir, job) = heap.transaction(|tx, job| Ok((job.directory(tx)?, *job)))?;
    let is_nearly_full = rustix::fs::statvfs(&working_dir).is_ok_and(|disk| {
        // Virtual file systems report no blocks at all.
        disk.f_blocks > 0 && disk.f_bavail < FREE_BYTES_MIN / disk.f_frsize.max(1)
    });
    // `statvfs` does not show a quota, so try to write a file with a name unique to this job.
    let random_job_id = job.team;
    let probe = working_dir.join(format!(".plurix-space-{random_job_id:x}"));
    let is_resumable = job.is_resumable != 0;
    Ok(is_resumable && (is_nearly_full || lacks_space_for_probe(&probe)))
}

/// Returns whether writing a temporary file at `path` fails for lack of space or quota.
fn lacks_space_for_probe(path: &Path) -> bool {
    let Err(error) = write_probe(path) else {
        return false;
    };
    matches!(
        error.kind(),
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded
    )
}

/// Writes and syncs 1 MiB in a file that is deleted as soon as it has been created at `path`.
fn write_probe(path: &Path) -> std::io::Result<()> {
    let mut file = plurix::private::create(path)?;
    std::fs::remove_file(path)?;
    file.write_all(&vec![1; 1 << 20]).and(file.sync_data())
}

/// What becomes of a job whose program has failed in a suspicious circumstance.
enum Verdict {
    /// Another station restores the program.
    Move,
    /// The job keeps its checkpoint until the user resumes it, or starts a new station.
    Suspended,
    /// The failure is the job's result.
    End,
}

/// Records a failure of the program that Plurix may have caused, and decides what becomes of the
/// job. If the verdict is `Suspended`, the same transaction has suspended the job with `reason`.
fn record_suspect_failure(host: &JobHost, ending: &Ending, reason: &str) -> Result<Verdict> {
    let heap = &host.shared.heap;
    // A crash may be specific to this host, so another station is worth a try: one that is in the
    // cluster now, or, if the job's heap is not temporary, one that the user starts later.
    let has_crashed = ending.crash.is_some();
    let can_move = has_crashed && heap.station().members() > 1;
    let can_wait_for_station = has_crashed && !host.bundle.manifest.options.is_temporary;

    heap.update(|tx, job| {
        // `failed_execution` is zero until an execution fails. `starts` numbers the current one.
        let is_first_failure = job.failed_execution == 0;
        // Mark this execution as failed. The next restore then returns to the checkpoint that this
        // execution was restored from, because later ones may contain the damage.
        job.failed_execution = job.starts;
        // This transaction must survive a power failure.
        tx.durable();

        // A job moves only after its first failure. Otherwise it waits, if anything can resume it.
        let can_wait_for_user = job.is_resumable != 0;
        if can_move && is_first_failure {
            Ok(Verdict::Move)
        } else if can_wait_for_user || can_wait_for_station {
            job.suspend(tx, ending.code, reason)?;
            Ok(Verdict::Suspended)
        } else {
            Ok(Verdict::End)
        }
    })
}

/// Copies the files to which a finished job has written its standard output and standard error into
/// its `--dir`, if it has one, so that repeating the command can print the output again.
fn retain_outputs(heap: &JobHeap, root: &Root) -> Result<()> {
    let settings = heap.transaction(|tx, state| FileSettings::load(tx, state))?;
    let Some(dir) = settings.job_directory() else {
        return Ok(());
    };
    for (index, output) in settings.distinct_outputs() {
        if let Some(file) = root.output_file(index) {
            // A failed copy must not fail the job. A later command that needs it reports its
            // absence.
            let _ = output.retain(file, dir, index);
        }
    }
    Ok(())
}
