//! The heap state of an *unmodified* job, which runs an unmodified executable.
//!
//! Worker 0, a `plurix companion` process, runs the executable as its child. Any further
//! workers run some of its threads, each on another station; the job continues without them.
//! Everything that crosses the boundary of that process goes through a [`Journal`], so that it
//! survives the loss of the host.

mod contact;
mod suspension;

use std::ffi::{OsStr, OsString};
use std::hash::{BuildHasher, RandomState};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use plurix::checkpoint::CheckpointStore;
use plurix::zerocopy::FromZeros;
use plurix::{Ptr, Result, Station, Transaction, plain};

pub use self::contact::Contact;
pub(crate) use self::suspension::{NEW_STATION, awaits_station, retry_submitted};
pub use self::suspension::{make_resumable, suspension};
use crate::invocation_encoding::Invocation;
pub use crate::journal::{Journal, Spool, Staged};
use crate::record::{load, root};
use crate::{Entry, JobError, Stream};

/// The subcommand of the station's own executable that runs a companion.
pub const COMPANION_COMMAND: &str = "companion";
/// The argument of a companion that neither restores its program nor distributes it. The companion
/// must choose its namespaces before it can read that from the heap.
pub const FIRST_EXECUTION_OPTION: &str = "--first-execution";

/// The first byte of an entry of the output journal.
pub mod tag {
    /// Standard output.
    pub const STDOUT: u8 = 0;
    /// Standard error.
    pub const STDERR: u8 = 1;
    /// A warning from Plurix.
    pub const WARNING: u8 = 2;
    /// A report of a recovery.
    pub const RECOVERY: u8 = 3;
}

/// The state of an unmodified job, in addition to its record.
#[plain]
pub struct UnmodifiedState {
    /// Identifies the job's checkpoints at the page servers.
    pub team: u64,
    /// Number of times that a worker has started the program.
    pub starts: u64,
    /// How to undo the program's changes to files.
    pub undo: Journal,
    /// Standard input, if it is a stream.
    pub input: Journal,
    /// The CRC-32 of all input so far.
    pub input_crc: u64,
    /// Nonzero if the input is a pipe or a socket, and 2 if it is part of a shell pipeline.
    pub is_input_piped: u64,
    /// Nonzero once all input is in the journal.
    pub is_input_complete: u64,
    /// The position up to which the worker has fetched the input.
    pub input_fetched: u64,
    /// The output. Each entry starts with a [`tag`].
    pub output: Journal,
    /// Number of bytes of standard output and of standard error so far.
    pub output_bytes: [u64; 2],
    /// For each of the two streams, nonzero if the job had several threads when it wrote to it.
    pub is_concurrent: [u64; 2],
    /// The position up to which `plurix run` has printed the output.
    pub output_printed: u64,
    /// The signals that were sent to the job and are not yet delivered. Bit `n` is signal `n`.
    pub signals: u64,
    /// Zero while the program runs. Afterwards, 256 plus its exit code, or the fatal signal.
    pub exit: u64,
    /// Nonzero if the user can resume the job by repeating the command that started it.
    pub is_resumable: u64,
    /// The exit code of the failure that has [suspended](Self::suspend) the job, or zero.
    pub suspension: u64,
    /// The value of `starts` when the program last failed after a restore, or zero.
    pub failed_execution: u64,
    /// The inode number of the job's directory when the user last resumed the job, or zero.
    pub directory_inode: u64,
    /// The encoded rules for shared files and output files, or null for the defaults.
    pub file_policy: Ptr<[u8]>,
    /// The current path of the directory in which the job was started.
    directory: Ptr<[u8]>,
}

/// Which of a command's standard streams lead to files that the job writes itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DirectStreams {
    /// Whether the job writes the file on standard output.
    pub stdout: bool,
    /// Whether the job writes the file on standard error.
    pub stderr: bool,
}

/// Where the large entries of a job's input and output are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamStorage {
    /// In files in the job's directory. The heap has only their offsets and checksums.
    Files,
    /// In the heap, so that a backup of the heap contains them.
    Heap,
}

/// What a worker needs to start the program of an unmodified job.
#[derive(Debug)]
pub struct Program {
    /// The [`Submission::bundle`](crate::Submission::bundle).
    pub bundle: Ptr<[u8]>,
    /// The contents of standard input, or null.
    pub input: Ptr<[u8]>,
    /// The canonical path of the executable on the submitting host.
    pub path: PathBuf,
    /// The arguments, starting with the program's name.
    pub arguments: Vec<OsString>,
    /// The environment variables, as `NAME=value`.
    pub environment: Vec<OsString>,
}

/// Returns the paths in the job directory `dir` of the copies of the files on standard output and
/// standard error. Each is a symbolic link to its file until the job ends.
#[must_use]
pub fn output_copies(dir: &Path) -> [PathBuf; 2] {
    ["stdout", "stderr"].map(|it| dir.join("output.spool").join(it))
}

fn state_root(number: u64) -> String {
    format!("{}/unmodified", root(number))
}

impl UnmodifiedState {
    /// Creates the heap state of the new job `number`, which runs an unmodified executable in the
    /// working `directory`. Its undo log, input and output start empty.
    pub(crate) fn create(tx: &mut Transaction<'_>, number: u64, directory: &Path) -> Result<()> {
        let mut state = Self::new_zeroed();
        // `team` identifies the job's checkpoints at the page servers. It is random, because job
        // numbers repeat after the heap has been restored from a checkpoint. Its top bit is always
        // set.
        let random = RandomState::new().hash_one(number);
        state.team = (1 << 63) | (random >> 2);
        for journal in [&mut state.undo, &mut state.input, &mut state.output] {
            *journal = Journal::create(tx)?;
        }
        state.set_directory(tx, directory)?;
        let state = tx.alloc(state)?;
        tx.set_root(&state_root(number), state)
    }

    /// Returns whether job `number` is an unmodified job.
    pub fn exists(tx: &Transaction<'_>, number: u64) -> Result<bool> {
        Ok(tx.find_root::<Self>(&state_root(number))?.is_some())
    }

    /// Returns the state of job `number`, which must be an unmodified job.
    pub fn get(tx: &Transaction<'_>, number: u64) -> Result<Self> {
        Ok(*tx.get(tx.root::<Self>(&state_root(number))?)?)
    }

    /// Reads the state of the unmodified job `number`, lets `change` modify it, and writes it back.
    /// `change` works on a copy, so that it can use the transaction too.
    pub fn update<T>(
        tx: &mut Transaction<'_>,
        number: u64,
        change: impl FnOnce(&mut Transaction<'_>, &mut Self) -> Result<T>,
    ) -> Result<T> {
        let mut state = Self::get(tx, number)?;
        let result = change(tx, &mut state)?;
        tx.set(tx.root::<Self>(&state_root(number))?, state)?;
        Ok(result)
    }

    /// Removes the entries that end at or before `position` from one of the journals (undo log,
    /// input or output) of job `number`, and deletes the files that held them. `journal` selects
    /// it. A `position` of `u64::MAX` means that no entries will be added, so all files can go.
    pub fn trim(
        station: &mut Station,
        number: u64,
        journal: fn(&mut Self) -> &mut Journal,
        position: u64,
    ) -> Result<()> {
        // Removes a limited number of entries, and returns whether the work is complete.
        let trim_some = |tx: &mut Transaction<'_>| {
            let Some(mut state) = find_in(tx, number)? else {
                return Ok(true);
            };
            let Journal { start, end, .. } = *journal(&mut state);
            // Nothing is left to remove, so avoid a write.
            if start >= position.min(end) {
                return Ok(true);
            }
            Self::update(tx, number, |tx, state| journal(state).trim(tx, position))
        };
        while !station.transaction(trim_some)? {}
        Self::delete_segments(station, number, journal, position)
    }

    /// Deletes the *segments*, the files with a journal's large entries, that are unused after the
    /// `journal` of job `number` has been trimmed to `position`. Where that is safe, a file is
    /// renamed for reuse instead, which saves allocating its pages again.
    fn delete_segments(
        station: &mut Station,
        number: u64,
        journal: fn(&mut Self) -> &mut Journal,
        position: u64,
    ) -> Result<()> {
        let (garbage, reusing_spool) = station.transaction(|tx| {
            let Some(mut state) = find_in(tx, number)? else {
                return Ok((Vec::new(), None));
            };
            let spool = journal(&mut state).spool(tx)?;
            // `u64::MAX` means that no entries will be added, so files for future ones can go too.
            let garbage = if position == u64::MAX {
                spool.final_garbage()
            } else {
                spool.garbage()
            };
            if state.is_resumable != 0 && !garbage.is_empty() {
                // Make the trim durable first, or a power failure could bring back entries whose
                // files are deleted.
                tx.durable();
            }
            // Reuse files only if `journal` is the output, which comparing the spools reveals: the
            // program's pipe may still refer to spliced pages of the input. A resumable job reuses
            // none, because the rename would not be durable.
            let can_reuse = state.is_resumable == 0 && spool == state.output.spool(tx)?;
            Ok((garbage, can_reuse.then_some(spool)))
        })?;
        for path in garbage {
            let is_reused = reusing_spool
                .as_ref()
                .is_some_and(|spool| spool.recycle(&path));
            if !is_reused {
                // After an error, the next call tries again.
                let _ = std::fs::remove_file(path);
            }
        }
        Ok(())
    }

    /// Chooses the `storage` for the large entries of the input and output of job `number`.
    /// `directory` is the job's directory, which its worker must see. With `StreamStorage::Heap`,
    /// the entries that an earlier run has left in files there are moved to the heap.
    pub fn spool(
        station: &mut Station,
        number: u64,
        directory: &Path,
        storage: StreamStorage,
    ) -> Result<()> {
        let input_path = directory.join("input.spool");
        let output_path = directory.join("output.spool");
        if storage == StreamStorage::Files {
            // A failure is harmless: entries that cannot be written to files go to the heap.
            let _ = plurix::private::create_dir(&input_path);
            let _ = plurix::private::create_dir(&output_path);
        }
        // Each transaction moves at most one entry of each journal to the heap.
        let change = |tx: &mut Transaction<'_>, state: &mut Self| {
            // Continue the input in new files, in case an earlier client still writes to the old.
            state.input.fence();
            let mut is_complete = true;
            for (journal, path) in [
                (&mut state.input, &input_path),
                (&mut state.output, &output_path),
            ] {
                // Moving entries to the heap needs the path too, because the directory may have
                // moved.
                journal.set_spool(tx, path)?;
                if storage == StreamStorage::Heap {
                    is_complete &= journal.unspool(tx)?;
                }
            }
            Ok(is_complete)
        };
        while !station.transaction(|tx| Self::update(tx, number, change))? {}
        Ok(())
    }

    /// Returns the segments of `journal`, which is this job's input or output, for adding entries.
    /// They are synced if the job can be resumed after a power failure.
    pub fn spool_of(&self, tx: &Transaction<'_>, journal: &Journal) -> Result<Spool> {
        if self.is_resumable != 0 {
            journal.durable_spool(tx)
        } else {
            journal.spool(tx)
        }
    }

    /// Returns the current path of the directory in which the job was started.
    pub fn directory(&self, tx: &Transaction<'_>) -> Result<PathBuf> {
        Ok(OsStr::from_bytes(tx.get(self.directory)?).into())
    }

    /// Records that the job's directory has moved.
    pub fn set_directory(&mut self, tx: &mut Transaction<'_>, path: &Path) -> Result<()> {
        tx.free(self.directory)?;
        self.directory = tx.alloc_slice_from(path.as_os_str().as_bytes())?;
        Ok(())
    }

    /// Returns what a worker needs to start the program of job `number`: its executable, input,
    /// arguments and environment. Returns `None` if the job has ended and those have been freed.
    pub fn program(station: &mut Station, number: u64) -> Result<Option<Program>> {
        station.transaction(|tx| {
            let Some(record) = load(tx, number)?.filter(|record| !record.executable.is_null())
            else {
                return Ok(None);
            };
            let invocation = Invocation::decode(tx.get(record.invocation)?);
            Ok(Some(Program {
                bundle: record.executable,
                input: record.input,
                path: invocation.path.into(),
                arguments: [vec![invocation.name], invocation.arguments].concat(),
                environment: invocation.environment,
            }))
        })
    }
}

/// Frees everything but the output of a finished job. Does nothing for other kinds of job.
pub(crate) fn retire(station: &mut Station, number: u64) -> Result<()> {
    let Some(state) = find(station, number)? else {
        return Ok(());
    };
    CheckpointStore::discard(station, state.team)?;
    UnmodifiedState::trim(station, number, |it| &mut it.undo, u64::MAX)?;
    UnmodifiedState::trim(station, number, |it| &mut it.input, u64::MAX)
}

/// Returns the state of job `number` in its own transaction, or `None` for other kinds of job.
fn find(station: &mut Station, number: u64) -> Result<Option<UnmodifiedState>> {
    station.transaction(|tx| find_in(tx, number))
}

/// Returns the state of job `number`, or `None` for other kinds of job.
fn find_in(tx: &Transaction<'_>, number: u64) -> Result<Option<UnmodifiedState>> {
    match tx.find_root::<UnmodifiedState>(&state_root(number))? {
        Some(state) => Ok(Some(*tx.get(state)?)),
        None => Ok(None),
    }
}

/// Returns the size of a job's stored output in bytes, which is zero for other kinds of job.
pub(crate) fn output_bytes(tx: &Transaction<'_>, number: u64) -> Result<u64> {
    Ok(find_in(tx, number)?.map_or(0, |it| it.output.end - it.output.start))
}

/// Frees all that the heap still has for the unmodified job `number`, apart from its record: its
/// journals, including the output, the addresses of its `workers`, and its state. Does nothing for
/// other kinds of job.
pub(crate) fn remove(tx: &mut Transaction<'_>, number: u64, workers: usize) -> Result<()> {
    let Some(state) = find_in(tx, number)? else {
        return Ok(());
    };
    for journal in [state.undo, state.input, state.output] {
        journal.destroy(tx)?;
    }
    for slot in 0..workers {
        Contact::remove(tx, number, slot)?;
    }
    tx.free(state.directory)?;
    tx.free(state.file_policy)?;
    tx.free(tx.root::<UnmodifiedState>(&state_root(number))?)?;
    tx.remove_root(&state_root(number))
}

/// Appends the output of the unmodified job `number` to `entries`, from byte position `next` of its
/// output journal on, and advances `next`. Stops after about `bytes_max`, and returns whether it
/// has reached the end. Other kinds of job have no such output.
///
/// An entry's first byte is its *tag*, which names the stream or the kind of message from Plurix.
/// Entries with the `skipped_tag` are left out.
pub(crate) fn read_output(
    station: &mut Station,
    number: u64,
    next: &mut u64,
    entries: &mut Vec<Entry>,
    skipped_tag: Option<u8>,
    bytes_max: u64,
) -> Result<bool> {
    let end = find(station, number)?.map_or(0, |state| state.output.end);
    let limit = end.min(next.saturating_add(bytes_max));
    while *next < limit {
        let sequence = *next;
        let mut bytes = station.transaction(|tx| {
            let output = UnmodifiedState::get(tx, number)?.output;
            // Look up the entry that starts exactly here. It is missing if it has been trimmed.
            let found = output.last(tx, sequence..sequence + 1)?;
            let (_, bytes) = found.ok_or_else(|| tx.abort(JobError::OutputDiscarded(number)))?;
            Ok(bytes)
        })?;
        *next += bytes.len() as u64;
        let tag = bytes.remove(0);
        if Some(tag) != skipped_tag {
            entries.push(Entry {
                sequence,
                stream: Stream::decode(tag.into()),
                is_diagnostic: matches!(tag, tag::WARNING | tag::RECOVERY),
                bytes,
            });
        }
    }
    Ok(*next >= end)
}
