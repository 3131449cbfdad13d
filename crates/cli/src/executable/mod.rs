//! Runs a user's executable: one that is linked with Plurix, or an unmodified one.
//!
//! The executable is submitted to the heap as a job and run by the stations. Its output is
//! forwarded to this process.

mod changed_inputs;
mod delivery;
mod options;
#[cfg(target_arch = "x86_64")]
mod stale_variables;
mod stdin;
mod stored_result;
#[cfg_attr(not(target_arch = "x86_64"), path = "other_architectures.rs")]
pub(crate) mod unmodified;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use plurix::envelope::Format;
use plurix::{Ptr, Station, Transaction, plain};
use plurix_jobs::app::{App, AppError, Placement, Progress, Report};
use plurix_jobs::unmodified::{StreamStorage, UnmodifiedState, make_resumable, suspension};
use plurix_jobs::{
    Job, JobError, Language, State, Submission, WaitReporter, find, poll, set_checkpoint_policy,
    submit,
};
use serde::{Serialize, de::DeserializeOwned};

use crate::executable::stored_result::Recipient;
use crate::output::eprint_line;
use changed_inputs::Inputs;
use delivery::Delivery;
pub(crate) use options::{Attachment, ConflictAction, Intent, Options, StartOptions, find_program};
use unmodified::Unmodified;

/// The heap root of the [`JobRecord`].
const NAME: &str = "program";
/// The streams count as fast for some time after this many bytes have passed between two polls.
const STREAMING_BYTES: u64 = 256 << 10;
const STREAMING_PERIOD: Duration = Duration::from_millis(50);
/// Capacity of the cache of heap pages. The job's code and its streams pass through it only once,
/// and each cached page of the code would have to be zeroed when the job ends.
const CACHE_BYTES: u64 = 2 << 20;

/// The heap record that identifies the job of this run.
#[plain]
struct JobRecord {
    number: u64,
    /// The job's [`Inputs`], encoded as JSON.
    inputs: Ptr<[u8]>,
}

const INPUTS: Format = Format::new("job description", 1);

/// Returns the number and the inputs of the job that an earlier run has stored, if any.
fn load_stored_job(tx: &mut Transaction<'_>) -> plurix::Result<Option<(u64, Inputs)>> {
    let Some(record) = tx.find_root::<JobRecord>(NAME)? else {
        return Ok(None);
    };
    let record = tx.get(record)?;
    let inputs = load_json(tx, INPUTS, record.inputs)?;
    Ok(Some((record.number, inputs)))
}

fn store_json(
    tx: &mut Transaction<'_>,
    format: Format,
    value: &impl Serialize,
) -> plurix::Result<Ptr<[u8]>> {
    let json = serde_json::to_vec(value).map_err(|error| tx.abort(error))?;
    tx.alloc_slice_from(&format.wrap(&json))
}

fn load_json<T: DeserializeOwned>(
    tx: &Transaction<'_>,
    format: Format,
    stored: Ptr<[u8]>,
) -> plurix::Result<T> {
    let json = format.payload(tx.get(stored)?).map_err(|it| tx.abort(it))?;
    serde_json::from_slice(json).map_err(|error| tx.abort(error))
}

/// The [`App`] that submits an executable as a job and monitors it.
pub(crate) struct JobApp {
    options: Options,
    submission: Submission,
    /// The inputs of this command.
    inputs: Inputs,
    /// The inputs as the heap records them.
    stored: Inputs,
    /// Whether this command should run a job whose result an earlier command has reported.
    is_repetition: bool,
    number: u64,
    output: Delivery,
    waits: WaitReporter,
    /// Set if the executable is not linked with Plurix.
    unmodified: Option<Unmodified>,
    shared_directory: Option<PathBuf>,
    /// The total size of the job's input and output at the latest poll.
    streamed_bytes: u64,
    /// The time until which the streams count as fast.
    streaming_until: Instant,
}

impl JobApp {
    /// Reads the executable and computes the checksums of its inputs, without a cluster yet.
    pub(crate) fn new(options: &Options, placement: Placement) -> Result<Self, AppError> {
        let stations = placement.stations.min(plurix_jobs::SLOTS_MAX as u32) as u16;
        let start = &options.start;
        let checkpoints = placement.checkpoints;
        let attachment = if options.keeps_output {
            Attachment::Detached
        } else {
            Attachment::Attached
        };
        let (submission, unmodified) = start.submission(
            &options.command,
            stations,
            checkpoints,
            attachment,
            options.intent,
        )?;
        let bytes = std::fs::read(&submission.path).unwrap_or_default();
        let input_file = unmodified.as_ref().and_then(Unmodified::input_file);
        let mut inputs = Inputs::collect(&submission, &bytes, input_file, start);
        inputs.ignore(&start.shared);
        Ok(Self {
            options: options.clone(),
            stored: inputs.clone(),
            inputs,
            submission,
            is_repetition: false,
            number: 0,
            output: Delivery::new(options)?,
            waits: WaitReporter::default(),
            unmodified,
            shared_directory: None,
            streamed_bytes: 0,
            streaming_until: Instant::now(),
        })
    }

    /// Lets job `number` keep its streams in files of the shared directory instead of the heap,
    /// unless the heap's backups must contain them.
    fn spool(&self, station: &mut Station, number: u64) -> plurix::Result<()> {
        let Some(directory) = &self.shared_directory else {
            return Ok(());
        };
        let storage = if self.options.start.has_backups {
            StreamStorage::Heap
        } else {
            StreamStorage::Files
        };
        UnmodifiedState::spool(station, number, directory, storage)
    }

    /// Stores a new job in the heap, and returns its number.
    fn submit(&mut self, station: &mut Station) -> Result<u64, AppError> {
        if let Some(tail) = &self.output.tail {
            tail.on_new_job();
        }
        self.stored = self.inputs.clone();
        let save_record = |tx: &mut Transaction<'_>, number| {
            if let Some(unmodified) = &self.unmodified {
                unmodified.on_create(tx, number)?;
            }
            let inputs = store_json(tx, INPUTS, &self.stored)?;
            let record = tx.alloc(JobRecord { number, inputs })?;
            tx.set_root(NAME, record)
        };
        submit(station, &self.submission, save_record).map_err(to_app_error)
    }

    /// Continues the stored job `number`, which was started with the `original` inputs. Returns
    /// its state.
    fn continue_job(
        &mut self,
        station: &mut Station,
        number: u64,
        original: Inputs,
    ) -> Result<State, AppError> {
        let job = find(station, number).map_err(to_app_error)?;
        self.check_same_command(&job, &original)?;
        self.spool(station, number)?;
        if let Some(unmodified) = &mut self.unmodified {
            unmodified.resume(station, number, &self.submission.directory)?;
        }
        if self.options.intent == Intent::Run
            && !self.options.accepts_stored_result
            && let Some(earlier) = &original.reported_to
        {
            self.is_repetition = !Recipient::of_this_command().continues(earlier);
        }
        self.stored = original;
        Ok(job.state)
    }

    /// Fails if this command differs from the `original` one of `job` in a way that could change
    /// the result. Warns about the differences that the job ignores.
    fn check_same_command(&mut self, job: &Job, original: &Inputs) -> Result<(), AppError> {
        let workers = self.options.start.workers;
        if workers.is_none_or(|workers| usize::from(workers) == job.workers) {
            self.inputs.adopt_workers(original);
        }
        if self.options.intent == Intent::Resume {
            self.inputs.adopt_variables(original);
        }
        let has_stored_code = job.language == Language::Unmodified && job.state == State::Running;
        let mut changed = Vec::new();
        if has_stored_code {
            changed.extend(self.inputs.adopt_script(original, &self.submission));
            if self.inputs.adopt_executable(original) {
                changed.push(self.submission.path.display().to_string());
            }
        }

        let ended = (job.state != State::Running).then(|| job.submitted + job.elapsed);
        if let Some(input) = self.inputs.difference(original, ended) {
            return Err(AppError::Input(format!(
                "the directory holds a job that differs from this command in {input}; repeat the \
                 original command to resume it, or use a new --dir"
            )));
        }
        for path in changed {
            eprint_line(format_args!(
                "warning: {path} has changed since the job started; the job continues with its \
                 stored copy, so use a new --dir to run the new one"
            ));
        }
        if has_stored_code && usize::from(self.submission.workers) > job.workers {
            eprint_line(format_args!(
                "warning: the job was started for {} station(s), and uses the others only as \
                 spares; use a new --dir to run it on more",
                job.workers
            ));
        }
        Ok(())
    }

    /// Connects the job's output to this process's standard streams. `state` is the one in which
    /// this command has found the job.
    fn attach_output(&mut self, station: &mut Station, state: State) -> Result<(), AppError> {
        if !self.options.start.is_temporary {
            station.transaction(|tx| make_resumable(tx, self.number))?;
        }
        self.spool(station, self.number)?;
        if let Some(unmodified) = &self.unmodified {
            let is_written_by_job = unmodified.attach_output(station, self.number, state)?;
            self.output.leave_to_job(is_written_by_job);
        }
        self.output.attach(station, self.number)?;
        if self.options.is_quiet {
            self.output.reader.omit_recoveries();
        }
        Ok(())
    }

    /// Passes input and signals to an unmodified job in `state`, and notes whether its streams are
    /// fast.
    fn forward_input(&mut self, station: &mut Station, state: State) -> Result<(), AppError> {
        let Some(unmodified) = &mut self.unmodified else {
            return Ok(());
        };
        unmodified.forward(station, self.number, state)?;
        let streams = station.transaction(|tx| UnmodifiedState::get(tx, self.number))?;
        let bytes = streams.input.end + streams.output.end;
        if bytes >= self.streamed_bytes + STREAMING_BYTES {
            self.streaming_until = Instant::now() + STREAMING_PERIOD;
        }
        self.streamed_bytes = bytes;
        Ok(())
    }

    /// Replaces the inputs in the heap by [`stored`](Self::stored).
    fn store_inputs(&self, station: &mut Station) -> plurix::Result<()> {
        station.transaction(|tx| {
            let record = tx.root::<JobRecord>(NAME)?;
            let inputs = store_json(tx, INPUTS, &self.stored)?;
            let old = std::mem::replace(&mut tx.get_mut(record)?.inputs, inputs);
            tx.free(old)
        })
    }

    /// Records that this command reports the finished job's `exit_code`, and returns the code to
    /// exit with. That is never zero for a [stored result](stored_result) that may be out of date.
    fn report_exit_code(&mut self, station: &mut Station, exit_code: i32) -> plurix::Result<i32> {
        if self.is_repetition {
            eprint_line(
                "error: the job had already finished, so the program has not run again, and its \
                 stored result may be out of date; use 'plurix clean' or a new --dir to run it \
                 again, or 'plurix resume' to accept that result",
            );
            return Ok(exit_code.max(1));
        }
        if !self.options.start.is_temporary {
            self.stored.reported_to = Some(Recipient::of_this_command());
            self.store_inputs(station)?;
        }
        Ok(exit_code)
    }

    /// Cancels the job, and deletes the backups of its files.
    fn discard(&self, station: &mut Station) -> Result<(), AppError> {
        let clean_up = |it: &mut Station| match self.unmodified {
            Some(_) => unmodified::clean_up(it, self.number),
            None => Ok(()),
        };
        plurix_jobs::cancel_with(station, self.number, clean_up)?.transpose()?;
        Ok(())
    }

    fn discard_if_temporary(&self, station: &mut Station) -> Result<(), AppError> {
        if self.options.start.is_temporary && self.unmodified.is_some() {
            self.discard(station)
        } else {
            Ok(())
        }
    }

    /// Adds the job's output to `report`, if that output was captured.
    fn add_output(&mut self, report: Report) -> Report {
        match self.output.captured.take().map(String::from_utf8) {
            Some(Ok(text)) => report.with("output", text),
            Some(Err(it)) => report.with("output_base64", BASE64_STANDARD.encode(it.as_bytes())),
            None => report,
        }
    }
}

fn to_app_error(error: JobError) -> AppError {
    match error {
        JobError::Heap(error) => error.into(),
        error => AppError::Input(error.to_string()),
    }
}

impl App for JobApp {
    fn root(&self) -> &'static str {
        // A job that is discarded does not count as resumed.
        match self.options.intent {
            Intent::Discard => "",
            _ => NAME,
        }
    }

    fn set_shared_directory(&mut self, path: PathBuf) {
        if self.unmodified.is_some() {
            self.shared_directory = Some(path);
        }
    }

    fn is_streaming(&self) -> bool {
        Instant::now() < self.streaming_until
    }

    fn cache_bytes(&self) -> u64 {
        CACHE_BYTES
    }

    /// Submits, continues or discards the job, as the command intends, and attaches to its output.
    fn setup(&mut self, station: &mut Station) -> Result<(), AppError> {
        station.latest()?;
        let stored = station.transaction(load_stored_job)?;
        let mut state = State::Running;
        match (self.options.intent, stored) {
            (Intent::Discard, None) => return Ok(()),
            (Intent::Discard, Some((number, _))) => {
                self.number = number;
                return self.discard(station);
            }
            (Intent::Resume, None) => {
                let text = "the job's data is missing; start it again with 'plurix run'";
                return Err(AppError::Input(text.to_owned()));
            }
            (Intent::Run, None) => self.number = self.submit(station)?,
            (Intent::Run | Intent::Resume, Some((number, original))) => {
                state = self.continue_job(station, number, original)?;
                self.number = number;
            }
        }
        // When `setup` is repeated after a lost session, keep the read position, so that no output
        // is printed twice.
        if self.output.reader.number() != self.number {
            self.attach_output(station, state)?;
        }
        Ok(())
    }

    fn resume(&mut self, station: &mut Station, _: u32) -> Result<Option<u64>, AppError> {
        if self.options.intent == Intent::Discard {
            return Ok(None);
        }
        // The stations spread the job's workers among themselves.
        let is_running = set_checkpoint_policy(station, self.number, self.submission.checkpoints)?;
        let job = poll(station, self.number).map_err(to_app_error)?;
        Ok(is_running.then_some(job.workers as u64))
    }

    /// Passes on the job's output, input and signals, and counts its checkpoints as progress.
    fn progress(&mut self, station: &mut Station) -> Result<Progress, AppError> {
        if self.options.intent == Intent::Discard {
            return Ok(Progress::default());
        }
        let job = poll(station, self.number).map_err(to_app_error)?;
        let suspension = station.transaction(|tx| suspension(tx, self.number))?;
        let printed = self.output.print(station);
        if let Err(AppError::File { .. }) = printed {
            self.discard_if_temporary(station)?;
        }
        let is_printed = printed?;
        self.forward_input(station, job.state)?;
        if self.inputs.forget_outputs(&mut self.stored) {
            self.store_inputs(station)?;
        }
        if let Some(report) = self.waits.report(self.number, job.waiting.as_deref()) {
            eprint_line(report);
        }
        // The total is not known in advance, so the job always has one unit left until it has
        // ended.
        let checkpoints = job.progress_count;
        let has_ended = job.state != State::Running || suspension.is_some();
        Ok(Progress {
            done: checkpoints + u64::from(has_ended && is_printed),
            total: checkpoints + 1,
            unit: match job.language {
                Language::Unmodified => "checkpoints plus exit",
                Language::Rust => "phases plus exit",
            },
        })
    }

    fn interrupt(&mut self, station: &mut Station) -> Result<(), AppError> {
        self.discard_if_temporary(station)?;
        self.output.close(station)
    }

    /// Completes the output, and returns the exit code of a job that has ended or is suspended.
    fn finish(&mut self, station: &mut Station) -> Result<Report, AppError> {
        if self.options.intent == Intent::Discard {
            return Ok(Report::default());
        }
        self.output.close(station)?;
        if let Some(code) = station.transaction(|tx| suspension(tx, self.number))? {
            let mut report = Report::default()
                .with("exit_code", code)
                .with("state", "suspended");
            report.exit_code = Some(code);
            return Ok(self.add_output(report));
        }
        let job = find(station, self.number).map_err(to_app_error)?;
        if let Some(failure) = &job.failure {
            eprint_line(failure);
        } else if job.exit_code == 0 {
            self.output.check_intact()?;
        }
        let mut report = Report::default()
            .with("exit_code", job.exit_code)
            .with("state", job.state.name())
            .with("workers", job.workers)
            .with("program_seconds", job.elapsed.as_secs_f64());
        // Report a checkpoint count except for a Rust job, whose `progress_count` is a phase
        // number.
        if job.language != Language::Rust {
            report = report.with("checkpoints", job.progress_count);
        }
        report.exit_code = Some(self.report_exit_code(station, job.exit_code)?);
        if job.language == Language::Unmodified && !self.options.start.is_temporary {
            // A failure costs only disk space.
            report.final_commit = plurix_jobs::collect_now(station, self.number).ok();
        }
        Ok(self.add_output(report))
    }
}
