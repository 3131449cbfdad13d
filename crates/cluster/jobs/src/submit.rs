//! Job submission: validates an executable and uploads it to the heap.

use std::borrow::Cow;
use std::ffi::OsString;
use std::path::PathBuf;

use plurix::team::{CheckpointPolicy, Consistency, job};
use plurix::zerocopy::FromZeros;
use plurix::{ErrorKind, Result, Station, Transaction};

use crate::catalog::{self, ACTIVE, Block};
use crate::invocation_encoding::Invocation;
use crate::record::{Record, directory_mut, root, since_epoch};
use crate::unmodified::UnmodifiedState;
use crate::{JobError, Language, SLOTS_MAX, executable_check};

/// Maximum number of sessions in which a submission is attempted.
const ATTEMPTS_MAX: u32 = 5;

/// The parameters of a job to submit.
#[derive(Debug, Clone)]
pub struct Submission {
    /// Path of the executable.
    pub path: PathBuf,
    /// The program's name as the user gave it, which becomes `argv[0]`.
    pub name: OsString,
    /// For an [unmodified](crate::unmodified) job, the executable together with its libraries.
    pub bundle: Option<Vec<u8>>,
    /// The program's arguments.
    pub arguments: Vec<OsString>,
    /// The environment variables, as names and values.
    pub environment: Vec<(OsString, OsString)>,
    /// The working directory, which is used on every machine where it exists.
    pub directory: PathBuf,
    /// The contents of standard input.
    pub input: Vec<u8>,
    /// Number of worker processes.
    pub workers: u16,
    /// The consistency model of all shared memory, or `None` to leave the choice to the program.
    pub model: Option<Consistency>,
    /// The checkpoint policy, or `None` for no checkpoints.
    pub checkpoints: Option<CheckpointPolicy>,
}

/// The large parts of a job, which are uploaded before its record is created.
#[derive(Clone, Copy)]
pub(crate) struct JobFiles<'a> {
    pub(crate) executable: &'a [u8],
    pub(crate) invocation: &'a [u8],
    pub(crate) input: &'a [u8],
}

/// Uploads a job to the heap, where stations will find it, and returns its number. After this
/// returns, the job no longer depends on the submitting process.
///
/// Calls `on_create` with the job's number in the transaction that creates the job. The callback's
/// writes are therefore committed if and only if the job is.
pub fn submit(
    station: &mut Station,
    submission: &Submission,
    mut on_create: impl FnMut(&mut Transaction<'_>, u64) -> Result<()>,
) -> Result<u64, JobError> {
    let workers = usize::from(submission.workers);
    if !(1..=SLOTS_MAX).contains(&workers) {
        let found = workers as u64;
        return Err(JobError::WorkerCount { found });
    }
    let file_error = |source| JobError::File {
        path: submission.path.clone(),
        source,
    };
    let path = submission.path.canonicalize().map_err(file_error)?;

    // A bundle is an unmodified executable together with its libraries, and replaces the file.
    let (bytes, language) = match &submission.bundle {
        Some(bundle) => (Cow::Borrowed(&bundle[..]), Language::Unmodified),
        None => {
            let bytes = std::fs::read(&path).map_err(file_error)?;
            let language = executable_check::check(&submission.path, &bytes)?;
            (Cow::Owned(bytes), language)
        }
    };

    // The job's number and the pointers to its files are added when it is created.
    let mut record = Record::new_zeroed();
    record.workers = workers as u64;
    record.executable_crc = crc32fast::hash(&bytes).into();
    // `u64::MAX` leaves the consistency model to the program.
    record.model = submission.model.map_or(u64::MAX, |model| model as u64);
    record.checkpoint_policy = CheckpointPolicy::to_words(submission.checkpoints);
    record.submitted_ns = since_epoch().as_nanos() as u64;

    let on_create = |tx: &mut Transaction<'_>, number| {
        match language {
            Language::Rust => job::State::create(tx, number, workers)?,
            Language::Unmodified => UnmodifiedState::create(tx, number, &submission.directory)?,
        }
        on_create(tx, number)
    };
    let invocation = Invocation::encode(submission, &path);
    let files = JobFiles {
        executable: &bytes,
        invocation: &invocation,
        input: &submission.input,
    };
    Ok(create(station, record, files, on_create)?)
}

/// Creates a job from `record` and `files`, and returns its number. If the connection is lost
/// during an attempt, this retries, but first checks whether the attempt has succeeded, so that the
/// job is never created twice.
pub(crate) fn create(
    station: &mut Station,
    record: Record,
    files: JobFiles<'_>,
    mut on_create: impl FnMut(&mut Transaction<'_>, u64) -> Result<()>,
) -> Result<u64> {
    for _ in 1..ATTEMPTS_MAX {
        match try_create(station, record, files, &mut on_create) {
            // Both errors mean that the session was lost, so another attempt may succeed.
            Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown | ErrorKind::NotRun) => {
            }
            result => return result,
        }
        // Check whether the attempt created the job. Its session has ended, so its last commit has
        // either taken effect or never will.
        station.latest()?;
        if let Some(number) = station.transaction(|tx| find_submitted(tx, &record))? {
            return Ok(number);
        }
    }
    // The last attempt, whose error is returned.
    try_create(station, record, files, on_create)
}

/// Looks for a job that an interrupted attempt has created from the record `submitted`, and returns
/// its number. The time of submission and the executable's checksum identify it.
fn find_submitted(tx: &mut Transaction<'_>, submitted: &Record) -> Result<Option<u64>> {
    for number in catalog::all(tx)? {
        if let Some(at) = crate::record::record(tx, number)?
            && tx.get(at)?.submitted_ns == submitted.submitted_ns
            && tx.get(at)?.executable_crc == submitted.executable_crc
        {
            // The submission is reported as successful next, so it must survive a power failure.
            tx.durable();
            return Ok(Some(number));
        }
    }
    Ok(None)
}

/// Makes one attempt to create a job, and returns its number. The executable, the invocation and
/// the input can exceed one commit, so they are uploaded first. One durable transaction then
/// assigns the next number, publishes the record, and calls `on_create`.
fn try_create(
    station: &mut Station,
    record: Record,
    files: JobFiles<'_>,
    mut on_create: impl FnMut(&mut Transaction<'_>, u64) -> Result<()>,
) -> Result<u64> {
    let executable = Block::upload(station, files.executable)?;
    let invocation = Block::upload(station, files.invocation)?;
    let input = Block::upload(station, files.input)?;
    station.transaction(|tx| {
        let mut active = catalog::active(tx)?;
        let counter = directory_mut(tx)?;
        counter.last += 1;
        let number = counter.last;
        active.push(number);
        catalog::write(tx, ACTIVE, &active)?;

        // Adopting a block makes it part of the job, so that it is not garbage-collected.
        let mut record = record;
        record.number = number;
        record.executable = Block::adopt(executable, tx)?;
        record.invocation = Block::adopt(invocation, tx)?;
        record.input = Block::adopt(input, tx)?;
        record.progress = tx.alloc(0)?;
        let record = tx.alloc(record)?;
        tx.set_root(&root(number), record)?;
        on_create(tx, number)?;
        tx.durable();
        Ok(number)
    })
}
