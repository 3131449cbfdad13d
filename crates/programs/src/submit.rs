//! Bringing a program into the heap.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use plurix::team::{Consistency, LineOptions, job};
use plurix::zerocopy::FromZeros;
use plurix::{Ptr, Result, Station, Transaction};

use crate::record::{Record, directory_mut, root, since_epoch};
use crate::rust::NO_MODEL;
use crate::{Language, ProgramError, SEATS_MAX, UNIT_BYTES, executable};

/// Bytes written by one transaction; well below what a commit may carry.
const PIECE_BYTES: usize = 1 << 20;
/// The most memory of one kind: locks are named by addresses, of which there are so many.
const MEMORY_BYTES_MAX: u64 = 12 << 30;

/// What a program is started with.
#[derive(Debug, Clone)]
pub struct Submission {
    /// The executable.
    pub path: PathBuf,
    /// Its arguments.
    pub arguments: Vec<OsString>,
    /// Names and values.
    pub environment: Vec<(OsString, OsString)>,
    /// Where it runs, on machines that have such a directory.
    pub directory: PathBuf,
    /// Its standard input.
    pub input: Vec<u8>,
    /// Its workers, as far as they are known; if it creates more, it begins anew with as many.
    pub workers: u16,
    /// The most that it can allocate, and as much again that is shared by its nature.
    pub memory_bytes: u64,
    /// What workers see of each other's stores to what is allocated and to variables, and to what is shared.
    pub models: [Consistency; 2],
    /// For a Rust program, which ignores `models` and `memory_bytes`: the consistency model of all
    /// regions, or `None` for those that the program chooses.
    pub rust_model: Option<Consistency>,
    /// Stations of one host have memory of their own each, as if each were on another one.
    pub is_apart: bool,
    /// When it takes recovery lines.
    pub lines: Option<LineOptions>,
}

/// What the heap has of that as texts: each ends with a zero, and none has one.
#[derive(Debug, Clone, Default)]
pub(crate) struct Texts {
    pub(crate) path: OsString,
    /// As it was called.
    pub(crate) name: OsString,
    pub(crate) directory: OsString,
    pub(crate) arguments: Vec<OsString>,
    /// As `NAME=value`.
    pub(crate) environment: Vec<OsString>,
}

impl Texts {
    fn write(submission: &Submission, path: &Path) -> Vec<u8> {
        let count = submission.arguments.len().to_string();
        let mut bytes = Vec::new();
        let mut put = |text: &OsStr| {
            bytes.extend_from_slice(text.as_bytes());
            bytes.push(0);
        };
        put(path.as_os_str());
        put(submission.path.as_os_str());
        put(submission.directory.as_os_str());
        put(OsStr::new(&count));
        submission.arguments.iter().for_each(|text| put(text));
        for (name, value) in &submission.environment {
            let mut text = name.clone();
            text.push("=");
            text.push(value);
            put(&text);
        }
        bytes
    }

    pub(crate) fn read(bytes: &[u8]) -> Self {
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

    /// For people.
    pub(crate) fn command(&self) -> Vec<String> {
        let name = Path::new(&self.path).file_name().unwrap_or(&self.path);
        let words = std::iter::once(name).chain(self.arguments.iter().map(OsString::as_os_str));
        words
            .map(|word| word.to_string_lossy().into_owned())
            .collect()
    }
}

/// Brings a program into the heap, where stations will find it; returns its number. Once this has returned, the program
/// needs nothing of whoever has brought it.
pub fn submit(
    station: &mut Station,
    submission: &Submission,
) -> std::result::Result<u64, ProgramError> {
    submit_and(station, submission, |_, _| Ok(()))
}

/// As [`submit`], and does what `note` does with the program's number in the same transaction: so whoever finds its note
/// finds the program, and whoever has lost one has lost both.
pub fn submit_and(
    station: &mut Station,
    submission: &Submission,
    mut note: impl FnMut(&mut Transaction<'_>, u64) -> Result<()>,
) -> std::result::Result<u64, ProgramError> {
    let seats = usize::from(submission.workers);
    if !(1..=SEATS_MAX).contains(&seats) {
        let found = seats as u64;
        return Err(ProgramError::Seats { found });
    }
    let memory_bytes = submission.memory_bytes.next_multiple_of(UNIT_BYTES as u64);
    if !(UNIT_BYTES as u64..=MEMORY_BYTES_MAX).contains(&memory_bytes) {
        let found = submission.memory_bytes;
        return Err(ProgramError::Memory { found });
    }
    let file = |source| ProgramError::File {
        path: submission.path.clone(),
        source,
    };
    let path = submission.path.canonicalize().map_err(file)?;
    let bytes = std::fs::read(&path).map_err(file)?;
    let language = executable::check(&submission.path, &bytes)?;
    let mut record = Record::new_zeroed();
    record.seats = seats as u64;
    record.executable = store(station, &bytes)?;
    record.executable_sum = crc32fast::hash(&bytes).into();
    record.texts = store(station, &Texts::write(submission, &path))?;
    record.input = match &submission.input[..] {
        [] => Ptr::null(),
        input => store(station, input)?,
    };
    (record.allocated_bytes, record.shared_bytes) = (memory_bytes, memory_bytes);
    record.models = submission.models.map(|model| model as u64);
    if language == Language::Rust {
        record.models[1] = submission.rust_model.map_or(NO_MODEL, |model| model as u64);
    }
    let mut note = |tx: &mut Transaction<'_>, number| {
        if language == Language::Rust {
            job::State::create(tx, number)?;
        }
        note(tx, number)
    };
    record.is_apart = submission.is_apart.into();
    let every = submission
        .lines
        .map(|lines| lines.every.max(Duration::from_nanos(1)));
    record.line_every_ns = every.map_or(0, |every| every.as_nanos() as u64);
    record.line_blocks = submission
        .lines
        .is_some_and(LineOptions::is_blocking)
        .into();
    record.submitted_ns = since_epoch().as_nanos() as u64;
    let number = station.transaction(|tx| {
        let directory = directory_mut(tx)?;
        directory.last += 1;
        let number = directory.last;
        let mut record = record;
        record.number = number;
        record.progress = tx.alloc(0)?;
        let record = tx.alloc(record)?;
        tx.set_root(&root(number), record)?;
        note(tx, number)?;
        tx.durable();
        Ok(number)
    })?;
    Ok(number)
}

/// Writes bytes into the heap, in as many transactions as it takes. If that is cut short they are lost room.
pub(crate) fn store(station: &mut Station, bytes: &[u8]) -> Result<Ptr<[u8]>> {
    let place = station.transaction(|tx| tx.alloc_slice::<u8>(bytes.len()))?;
    for (index, piece) in bytes.chunks(PIECE_BYTES).enumerate() {
        let start = index * PIECE_BYTES;
        let part = place.range(start..start + piece.len());
        let part = part.expect("pieces are parts of the whole");
        station.transaction(|tx| tx.set_slice(part, piece))?;
    }
    Ok(place)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_are_read_as_they_were_written() {
        let submission = Submission {
            path: "/bin/fft".into(),
            arguments: ["-p4", "", "a b"].map(OsString::from).to_vec(),
            environment: vec![("HOME".into(), "/root".into()), ("EMPTY".into(), "".into())],
            directory: "/tmp".into(),
            input: Vec::new(),
            workers: 1,
            memory_bytes: 0,
            models: [Consistency::Weak; 2],
            rust_model: None,
            is_apart: false,
            lines: None,
        };
        let texts = Texts::read(&Texts::write(&submission, &submission.path));
        assert_eq!(
            (&*texts.path, &*texts.directory),
            (OsStr::new("/bin/fft"), OsStr::new("/tmp"))
        );
        assert_eq!(texts.arguments, submission.arguments);
        assert_eq!(texts.environment, ["HOME=/root", "EMPTY="]);
        assert_eq!(texts.command(), ["fft", "-p4", "", "a b"]);
    }
}
