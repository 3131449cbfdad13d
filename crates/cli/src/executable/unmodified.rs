//! The client of a job that runs an unmodified executable. It forwards standard input and signals.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use plurix::{Station, Transaction};
pub(crate) use plurix_companion::run_companion;
use plurix_companion::{
    BundleOptions, ClientError, ClientFiles, InheritedDescriptors, Input, Invalidation, JobHosts,
    OnConflict, Orphans, OutputAccess, Policy, ReadAhead,
};
use plurix_jobs::app::AppError;
use plurix_jobs::unmodified::{DirectStreams, UnmodifiedState};
use plurix_jobs::{State, Submission};

use super::options::{Attachment, ConflictAction, InvalidationPolicy, StartOptions};
use crate::output;
use crate::signals::{IS_STOPPING, WARNING_SIGNALS};

/// Time after which `plurix cluster submit` explains that it waits for its input.
const INPUT_NOTICE_AFTER: Duration = Duration::from_secs(2);
/// Time for which the end of a resumable job's input is held back. A stop signal also kills the
/// writer of a pipe, and may reach it first.
const END_DELAY: Duration = Duration::from_secs(1);

/// What this process passes on to an unmodified job.
#[derive(Debug)]
pub(crate) struct Unmodified {
    input: Input,
    files: ClientFiles,
    end_delay: Duration,
    descriptors: InheritedDescriptors,
    /// For each of the [`WARNING_SIGNALS`], whether this process has yet to pass it on.
    signals: [Arc<AtomicBool>; WARNING_SIGNALS.len()],
}

impl Unmodified {
    /// Completes the `submission` of an unmodified job. `executable` is `None` if the job's code is
    /// not collected, because the heap has it.
    pub(super) fn prepare(
        submission: &mut Submission,
        executable: Option<Vec<u8>>,
        attachment: Attachment,
        start: &StartOptions,
    ) -> Result<Self, AppError> {
        let descriptors = InheritedDescriptors::find();
        check_descriptors(&descriptors, &submission.arguments)?;
        check_mpi_rank(start)?;
        let hosts = if start.is_local {
            JobHosts::Local
        } else {
            JobHosts::Any
        };
        let (input, stored) = Input::open(hosts).map_err(AppError::file("standard input"))?;
        if let Some(executable) = executable {
            let options = bundle_options(start, attachment);
            let bundle = plurix_companion::bundle(
                &submission.path,
                executable,
                &input,
                &descriptors,
                options,
            );
            submission.bundle = Some(bundle.map_err(|it| AppError::Input(it.to_string()))?);
        }
        submission.input = stored;
        submission.workers = start.workers.or(start.stations).unwrap_or(1);
        let signals = WARNING_SIGNALS.map(|signal| {
            let flag = Arc::default();
            // Registration fails only for signals that cannot be caught.
            let _ = signal_hook::flag::register(signal, Arc::clone(&flag));
            flag
        });
        let access = output_access(start, attachment);
        let files = ClientFiles::new(file_policy(start, &submission.directory), access);
        if let Some(prefix) = files.message_prefix() {
            output::set_message_prefix(prefix);
        }
        Ok(Self {
            input,
            files,
            descriptors,
            end_delay: if start.is_temporary {
                Duration::ZERO
            } else {
                END_DELAY
            },
            signals,
        })
    }

    /// Returns the path of the file on standard input, if it has one, and the offset to start at.
    pub(super) fn input_file(&self) -> Option<&(PathBuf, u64)> {
        self.input.file()
    }

    /// Call this in the transaction that creates job `number`.
    pub(crate) fn on_create(&self, tx: &mut Transaction<'_>, number: u64) -> plurix::Result<()> {
        self.files.on_create(tx, number)?;
        self.input.on_create(tx, number)
    }

    /// Attaches to the existing job `number` from the working `directory`.
    pub(super) fn resume(
        &mut self,
        station: &mut Station,
        number: u64,
        directory: &Path,
    ) -> Result<(), AppError> {
        plurix_companion::adopt_directory(station, number, directory).map_err(to_app_error)?;
        station.transaction(|tx| self.files.on_resume(tx, number))?;
        if let Some(program) = UnmodifiedState::program(station, number)? {
            super::stale_variables::warn(&program.environment);
        }
        let resumed = self.input.resume(station, number);
        if matches!(resumed, Err(ClientError::Mismatch(_))) && self.input.ended_at().is_some() {
            // An input that a stop signal has cut short is verified by the next run.
            std::thread::sleep(self.end_delay);
            let job = plurix_jobs::poll(station, number).map_err(super::to_app_error)?;
            if IS_STOPPING.load(Ordering::Relaxed) && job.state == State::Running {
                return Ok(());
            }
        }
        resumed.map_err(to_app_error)
    }

    /// Returns whether job `number` writes the files on standard output and standard error itself.
    /// If the job's `state` shows that it had ended before this command, prints them again.
    pub(super) fn attach_output(
        &self,
        station: &mut Station,
        number: u64,
        state: State,
    ) -> Result<DirectStreams, AppError> {
        let attached = if state == State::Running {
            self.files.find_direct_streams(station, number)
        } else {
            let is_written_by_job = self.files.reprint_output(station, number);
            is_written_by_job.map(|streams| (streams, None))
        };
        let (is_written_by_job, former) = attached.map_err(to_app_error)?;
        if let Some(path) = former {
            output::eprint_line(format_args!(
                "warning: this run prints only the rest of the job's output, which first went to {}",
                path.display()
            ));
        }
        Ok(is_written_by_job)
    }

    /// Passes the available input and the received signals to a running job. In any other `state`,
    /// closes its input.
    pub(super) fn forward(
        &mut self,
        station: &mut Station,
        number: u64,
        state: State,
    ) -> Result<(), AppError> {
        if state != State::Running {
            if self.input.take_outdated() {
                output::eprint_line(
                    "warning: the file on standard input has changed, but the program has read a \
                     copy from the start of the job; to read the changes, put it on a shared file \
                     system",
                );
            }
            self.descriptors
                .skip_written_bytes()
                .map_err(AppError::file("an inherited descriptor"))?;
            // The program may have ended while the end of its input was held back.
            return Ok(self.input.close_after(station, number, Duration::ZERO)?);
        }
        for (signal, flag) in WARNING_SIGNALS.into_iter().zip(&self.signals) {
            if flag.swap(false, Ordering::Relaxed) {
                station.transaction(|tx| {
                    UnmodifiedState::update(tx, number, |_, state| {
                        state.signals |= 1 << signal;
                        Ok(())
                    })
                })?;
            }
        }
        if IS_STOPPING.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.input.close_after(station, number, self.end_delay)?;
        let forwarded = self
            .input
            .forward(station, number, Duration::ZERO, ReadAhead::Limited);
        forwarded.map_err(to_app_error)
    }

    /// Uploads the whole input of a job that outlives this process, or until that job has ended.
    pub(crate) fn upload_all(&mut self, station: &mut Station, number: u64) -> anyhow::Result<()> {
        self.input.close_terminal(station, number)?;
        let mut start = Some(Instant::now());
        while self.input.is_open() && plurix_jobs::poll(station, number)?.state == State::Running {
            let is_due = |it: &mut Instant| it.elapsed() >= INPUT_NOTICE_AFTER;
            if start.take_if(is_due).is_some() {
                output::eprint_line(
                    "passing standard input to the job until it ends; use </dev/null if there is \
                     none",
                );
            }
            self.input.forward(
                station,
                number,
                Duration::from_millis(100),
                ReadAhead::Unlimited,
            )?;
            self.input.close_after(station, number, Duration::ZERO)?;
        }
        Ok(())
    }
}

/// Fails if an argument such as `/dev/fd/63` names a descriptor that the job does not get, as with
/// process substitution. Warns of others that it does not get, and of truncated files.
fn check_descriptors(
    descriptors: &InheritedDescriptors,
    arguments: &[OsString],
) -> Result<(), AppError> {
    const REMEDY: &str = "use a file or standard input, or move the other command into the job";
    let descriptor_in =
        |argument: &OsString| argument.to_str()?.rsplit_once("/dev/fd/")?.1.parse().ok();
    for argument in arguments {
        if descriptor_in(argument).is_some_and(|number| !descriptors.contains(number)) {
            return Err(AppError::Input(format!(
                "{} names a file descriptor that a job cannot inherit; instead of process \
                 substitution, {REMEDY}",
                argument.display()
            )));
        }
    }
    if let Some(number) = descriptors.omitted().first() {
        output::eprint_line(format_args!(
            "warning: the job does not inherit descriptor {number}, which is not a named file; if \
             the program needs it, {REMEDY}"
        ));
    }
    if let Some(number) = descriptors.first_truncated_file() {
        output::eprint_line(format_args!(
            "warning: repeating this command would truncate the file of '{number}>', without which \
             the job cannot continue; use '{number}>>' instead"
        ));
    }
    Ok(())
}

/// Returns the options that are stored with the job's code, for its companion.
fn bundle_options(start: &StartOptions, attachment: Attachment) -> BundleOptions {
    BundleOptions {
        is_attached: attachment == Attachment::Attached,
        holds_output: start.hold_output,
        requires_checkpoints: start.require_checkpoints,
        is_temporary: start.is_temporary,
        is_profiling: start.profile,
        orphans: if start.is_batch_script {
            Orphans::Kill
        } else {
            Orphans::Await
        },
        // The command line accepts only valid levels.
        cpu_level: start.cpu.as_ref().and_then(|level| level.parse().ok()),
        always_distributes: start.always_distribute
            || start.profile
            || start.invalidation.is_some(),
        invalidation: match start.invalidation {
            Some(InvalidationPolicy::Delayed) => Invalidation::Delayed,
            Some(InvalidationPolicy::Immediate) => Invalidation::Immediate,
            None => Invalidation::Adaptive,
        },
    }
}

/// Decides whether the job may write the files on this process's standard streams itself.
fn output_access(start: &StartOptions, attachment: Attachment) -> OutputAccess {
    // A copy of the heap must contain the output.
    let is_heap_copied = start.is_replicated || start.has_backups;
    if attachment == Attachment::Detached || start.hold_output || is_heap_copied {
        OutputAccess::None
    } else if start.is_local {
        OutputAccess::Inherited
    } else if start.is_own_node {
        OutputAccess::Reopened
    } else {
        OutputAccess::None
    }
}

/// Returns the rules for the files of a job whose working directory is `directory`.
fn file_policy(start: &StartOptions, directory: &Path) -> Policy {
    let shared = start.shared.iter().map(|it| {
        let path = canonicalize_existing(&directory.join(it));
        path.strip_prefix(directory).unwrap_or(&path).into()
    });
    Policy {
        shared: shared.collect(),
        on_conflict: match start.on_conflict {
            None | Some(ConflictAction::Stop) => OnConflict::Stop,
            Some(ConflictAction::Keep) => OnConflict::Keep,
            Some(ConflictAction::RollBack) => OnConflict::RollBack,
        },
        job_directory: start
            .job_directory
            .as_ref()
            .map(|it| canonicalize_existing(&directory.join(it)).into()),
    }
}

/// Resolves the symbolic links in the part of an absolute `path` that exists.
fn canonicalize_existing(path: &Path) -> PathBuf {
    for ancestor in path.ancestors() {
        if let (Ok(resolved), Ok(rest)) = (ancestor.canonicalize(), path.strip_prefix(ancestor)) {
            // Unlike `join`, this adds no slash if the rest is empty.
            return resolved.iter().chain(rest).collect();
        }
    }
    path.to_owned()
}

/// Warns or fails if an MPI launcher has started this process as one of several ranks.
fn check_mpi_rank(start: &StartOptions) -> Result<(), AppError> {
    let number = |name| std::env::var(name).ok()?.parse::<u32>().ok();
    let size = number("OMPI_COMM_WORLD_SIZE").or(number("PMI_SIZE"));
    let Some(size @ 2..) = size.or(number("PMIX_RANK").and(number("SLURM_STEP_NUM_TASKS"))) else {
        return Ok(());
    };
    let text = format!(
        "this is one of {size} MPI ranks, which cannot be restored separately if they communicate; \
         MPI across hosts is not supported, so use 'plurix run mpirun -np {size} PROGRAM' on one host"
    );
    if start.require_checkpoints {
        return Err(AppError::Input(text));
    }
    output::eprint_line(format_args!("warning: {text}"));
    Ok(())
}

/// Deletes the hidden backups of the files of a job that will not be resumed.
pub(crate) fn clean_up(station: &mut Station, number: u64) -> Result<(), AppError> {
    plurix_companion::clean_up(station, number).map_err(to_app_error)
}

fn to_app_error(error: ClientError) -> AppError {
    match error {
        ClientError::Heap(error) => error.into(),
        error => AppError::Input(error.to_string()),
    }
}
