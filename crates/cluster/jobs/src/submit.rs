//! Job submission: validates an executable and uploads it to the heap.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use plurix::team::{CheckpointPolicy, Consistency, job};
use plurix::zerocopy::FromZeros;
use plurix::{ErrorKind, Result, Station, Transaction};

use crate::catalog::{self, ACTIVE, Block};
use crate::record::{Record, directory_mut, root, since_epoch};
use crate::unmodified::UnmodifiedState;
use crate::{JobError, Language, SLOTS_MAX, executable};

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

/// A job's command line and environment. It is stored in the heap as NUL-terminated strings.
#[derive(Debug, Clone, Default)]
pub(crate) struct Invocation {
    pub(crate) path: OsString,
    /// The path as the user gave it, which becomes `argv[0]`.
    pub(crate) name: OsString,
    pub(crate) directory: OsString,
    pub(crate) arguments: Vec<OsString>,
    /// The environment variables, as `NAME=value`.
    pub(crate) environment: Vec<OsString>,
}

impl Invocation {
    fn encode(submission: &Submission, path: &Path) -> Vec<u8> {
        let count = submission.arguments.len().to_string();
        let mut bytes = Vec::new();
        let mut put = |text: &OsStr| {
            bytes.extend_from_slice(text.as_bytes());
            bytes.push(0);
        };
        put(path.as_os_str());
        put(&submission.name);
        put(submission.directory.as_os_str());
        put(OsStr::new(&count));
        submission.arguments.iter().for_each(|text| put(text));
        for (name, value) in &submission.environment {
            put(&[name.as_os_str(), value].join(OsStr::new("=")));
        }
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Self {
        let texts = bytes.split(|byte| *byte == 0);
        let mut texts = texts.map(|text| OsString::from_vec(text.to_vec()));
        let mut next = || texts.next().unwrap_or_default();
        let (path, name, directory) = (next(), next(), next());
        let count = next().to_str().and_then(|count| count.parse().ok());
        let arguments = texts.by_ref().take(count.unwrap_or(0)).collect();
        Self {
            path,
            name,
            directory,
            arguments,
            environment: texts.filter(|text| !text.is_empty()).collect(),
        }
    }

    /// Removes the environment from an encoded invocation. A finished job retains only its command.
    pub(crate) fn without_environment(bytes: &[u8]) -> Vec<u8> {
        let count = 4 + Self::decode(bytes).arguments.len();
        let texts = bytes.split_inclusive(|byte| *byte == 0);
        texts.take(count).flatten().copied().collect()
    }

    /// Returns the executable's file name and its arguments, for display.
    pub(crate) fn command(&self) -> Vec<String> {
        let name = Path::new(&self.path).file_name().unwrap_or(&self.path);
        let words = std::iter::once(name).chain(self.arguments.iter().map(OsString::as_os_str));
        words.map(|word| word.display().to_string()).collect()
    }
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
    let (bytes, language) = match &submission.bundle {
        Some(bundle) => (Cow::Borrowed(&bundle[..]), Language::Unmodified),
        None => {
            let bytes = std::fs::read(&path).map_err(file_error)?;
            let language = executable::check(&submission.path, &bytes)?;
            (Cow::Owned(bytes), language)
        }
    };
    let mut record = Record::new_zeroed();
    record.workers = workers as u64;
    record.executable_crc = crc32fast::hash(&bytes).into();
    record.model = submission.model.map_or(u64::MAX, |model| model as u64);
    let on_create = |tx: &mut Transaction<'_>, number| {
        match language {
            Language::Rust => job::State::create(tx, number, workers)?,
            Language::Unmodified => UnmodifiedState::create(tx, number, &submission.directory)?,
        }
        on_create(tx, number)
    };
    record.checkpoint_policy = CheckpointPolicy::to_words(submission.checkpoints);
    record.submitted_ns = since_epoch().as_nanos() as u64;
    let invocation = Invocation::encode(submission, &path);
    let files = [&bytes[..], &invocation, &submission.input];
    Ok(create(station, record, files, on_create)?)
}

/// Creates a job exactly once, even if the session is lost meanwhile, and returns its number.
pub(crate) fn create(
    station: &mut Station,
    record: Record,
    files: [&[u8]; 3],
    mut on_create: impl FnMut(&mut Transaction<'_>, u64) -> Result<()>,
) -> Result<u64> {
    for _ in 1..ATTEMPTS_MAX {
        match try_create(station, record, files, &mut on_create) {
            Err(error) if matches!(error.kind(), ErrorKind::OutcomeUnknown | ErrorKind::NotRun) => {
            }
            result => return result,
        }
        // Check whether the attempt created the job. Its session has ended, so its last commit has
        // either taken effect or never will.
        station.latest()?;
        let found = station.transaction(|tx| {
            for number in catalog::all(tx)? {
                if let Some(at) = crate::record::record(tx, number)?
                    && tx.get(at)?.submitted_ns == record.submitted_ns
                    && tx.get(at)?.executable_crc == record.executable_crc
                {
                    tx.durable();
                    return Ok(Some(number));
                }
            }
            Ok(None)
        })?;
        if let Some(number) = found {
            return Ok(number);
        }
    }
    try_create(station, record, files, on_create)
}

/// Uploads a job's executable, invocation and input, then publishes its record under the next
/// number.
fn try_create(
    station: &mut Station,
    record: Record,
    files: [&[u8]; 3],
    mut on_create: impl FnMut(&mut Transaction<'_>, u64) -> Result<()>,
) -> Result<u64> {
    let executable = Block::upload(station, files[0])?;
    let invocation = Block::upload(station, files[1])?;
    let input = Block::upload(station, files[2])?;
    station.transaction(|tx| {
        let mut active = catalog::active(tx)?;
        let directory = directory_mut(tx)?;
        directory.last += 1;
        let number = directory.last;
        active.push(number);
        catalog::write(tx, ACTIVE, &active)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invocation_round_trips() {
        let submission = Submission {
            path: "/bin/fft".into(),
            name: "fft".into(),
            bundle: None,
            arguments: ["-p4", "", "a b"].map(OsString::from).to_vec(),
            environment: vec![("HOME".into(), "/root".into()), ("EMPTY".into(), "".into())],
            directory: "/tmp".into(),
            input: Vec::new(),
            workers: 1,
            model: None,
            checkpoints: None,
        };
        let invocation = Invocation::decode(&Invocation::encode(&submission, &submission.path));
        assert_eq!(invocation.path, "/bin/fft");
        assert_eq!(invocation.directory, "/tmp");
        assert_eq!(invocation.arguments, submission.arguments);
        assert_eq!(invocation.environment, ["HOME=/root", "EMPTY="]);
        assert_eq!(invocation.command(), ["fft", "-p4", "", "a b"]);
    }
}
