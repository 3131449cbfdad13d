//! Offers the files on the client's standard output and standard error to its job.
//!
//! A job can write such a file directly, instead of passing the stream through the heap. A later
//! command *continues* the stream if it is redirected to a file that takes the earlier one's place.
//!
//! The *client* is the command that starts or resumes a job, and the *heap* is the cluster's shared
//! memory. When a job ends, it retains a *copy* of each such file in its `--dir`, unless its output
//! there exceeds `OUTPUT_BYTES_MAX`.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use plurix::Transaction;
use plurix_checkpointer::{Policy, path_of};
use plurix_jobs::unmodified::{DirectStreams, UnmodifiedState, output_copies};
use plurix_undo::{MESSAGE_PREFIX, OUTPUT_BYTES_MAX};
use rustix::stdio::{stderr, stdout};

use super::ClientError;
use crate::file_settings::{FileSettings, STDERR, STDOUT};
use crate::streams::output_file::{OutputAccess, OutputFile};

/// The output files and the file policy of the command that starts or resumes a job.
#[derive(Debug)]
pub struct ClientFiles {
    settings: FileSettings,
    /// The descriptors of the output files that the companions inherit.
    _descriptors: [Option<OwnedFd>; 2],
}

impl ClientFiles {
    /// Finds out whether this command's standard output and standard error are redirected to
    /// regular files that the job can write itself. `access` states whether the job can inherit or
    /// reopen such files. `policy` has the user's rules for the job's other files.
    ///
    /// Call this before any station is started, so that the stations inherit the descriptors.
    #[must_use]
    pub fn new(policy: Policy, access: OutputAccess) -> Self {
        // `find` returns a description of the file and an inheritable duplicate of its descriptor,
        // or `None` if the job cannot write the stream directly.
        let (stdout_file, stdout_descriptor) = OutputFile::find(stdout(), access).unzip();
        let (stderr_file, stderr_descriptor) = OutputFile::find(stderr(), access).unzip();
        Self {
            settings: FileSettings {
                policy,
                outputs: [stdout_file, stderr_file],
                former_output: None,
            },
            _descriptors: [stdout_descriptor, stderr_descriptor],
        }
    }

    /// Returns the prefix that the client's messages need, if they go to the job's standard output.
    #[must_use]
    pub fn message_prefix(&self) -> Option<&'static str> {
        let [Some(stdout), Some(stderr)] = &self.settings.outputs else {
            return None;
        };
        stdout.is_same(stderr).then_some(MESSAGE_PREFIX)
    }

    /// Stores the settings in the transaction that creates job `number`.
    pub fn on_create(&self, tx: &mut Transaction<'_>, number: u64) -> plurix::Result<()> {
        UnmodifiedState::update(tx, number, |tx, state| self.settings.store(tx, state))
    }

    /// Updates the file settings of the existing job `number` for the command that resumes it. They
    /// apply from the program's next start on. Paths that were `--shared` remain so.
    pub fn on_resume(&self, tx: &mut Transaction<'_>, number: u64) -> plurix::Result<()> {
        UnmodifiedState::update(tx, number, |tx, state| {
            let mut settings = FileSettings::load(tx, state)?;
            replace_policy(&mut settings.policy, self.settings.policy.clone());
            // A finished job keeps its output files, so that its output can be printed again.
            let is_unfinished = state.exit == 0;
            if is_unfinished {
                self.continue_or_abandon_outputs(&mut settings);
            }
            settings.store(tx, state)
        })
    }

    /// Lets the job keep writing a stream directly only if this command redirects it to the same
    /// file as its `settings` have. Otherwise the stream passes through the heap from now on.
    fn continue_or_abandon_outputs(&self, settings: &mut FileSettings) {
        for index in [STDOUT, STDERR] {
            match self.continued_output(settings, index) {
                Some(file) => settings.outputs[index] = Some(file),
                None => settings.abandon_output(index),
            }
        }
    }

    /// Returns this command's file on stream `index`, if it takes the place of the `earlier` one.
    fn continued_output(&self, earlier: &FileSettings, index: usize) -> Option<OutputFile> {
        let file = self.settings.outputs[index].as_ref()?;
        file.continuing(earlier.outputs[index].as_ref()?)
    }

    /// Finds out how this command gets the output of the unfinished job `number`. Returns for
    /// standard output and standard error whether the job writes this command's file itself, so
    /// that the command need not print that stream.
    ///
    /// Also returns the path of the file with the start of standard output, if an earlier command
    /// has redirected it elsewhere.
    pub fn find_direct_streams(
        &self,
        station: &mut plurix::Station,
        number: u64,
    ) -> Result<(DirectStreams, Option<PathBuf>), ClientError> {
        let stored = load_settings(station, number)?;
        let former_path = stored
            .former_output
            .as_ref()
            .map(|file| file.path().to_owned());
        Ok((self.continued_streams(&stored), former_path))
    }

    /// Prints the output of the finished job `number` again, for a user who repeats its command.
    /// This covers the streams that the job has written directly to files. The shell may have
    /// truncated those files by now, so the output comes from copies in the job's `--dir`.
    ///
    /// Returns for standard output and standard error whether this command continues the stream.
    /// Fails if standard output cannot be printed completely.
    pub fn reprint_output(
        &self,
        station: &mut plurix::Station,
        number: u64,
    ) -> Result<DirectStreams, ClientError> {
        let stored = load_settings(station, number)?;
        if let Some(file) = &stored.former_output {
            // An earlier command has sent the start of the output to another file.
            return Err(ClientError::OutputSplit(file.path().to_owned()));
        }

        // A job without a `--dir` has no copies.
        if let Some(dir) = stored.job_directory() {
            self.print_copies(dir, &stored)?;
        }
        Ok(self.continued_streams(&stored))
    }

    /// Prints the copies that the job's `dir` has of the output files in its `stored` settings.
    fn print_copies(&self, dir: &Path, stored: &FileSettings) -> Result<(), ClientError> {
        let streams = [stdout(), stderr()];
        // If the job has written both streams to the same file, print that only once.
        for (index, _) in stored.distinct_outputs() {
            let copy = &output_copies(dir)[index];
            let destination = match self.continued_output(stored, index) {
                Some(_) => Destination::JobFile,
                None => Destination::Elsewhere,
            };
            match print_again(copy, streams[index], destination) {
                // Standard error is not part of the job's result, so its loss is tolerated.
                Err(ClientError::OutputLost) if index == STDERR => {}
                result => result?,
            }
        }
        Ok(())
    }

    /// Returns for standard output and standard error whether this command's file takes the place
    /// of the one in the job's `stored` settings.
    fn continued_streams(&self, stored: &FileSettings) -> DirectStreams {
        DirectStreams {
            stdout: self.continued_output(stored, STDOUT).is_some(),
            stderr: self.continued_output(stored, STDERR).is_some(),
        }
    }
}

/// Replaces `policy` with `new_policy`, except that paths that were `--shared` remain so. Changes
/// to them have not been recorded, and cannot be rolled back.
fn replace_policy(policy: &mut Policy, new_policy: Policy) {
    let earlier_policy = std::mem::replace(policy, new_policy);
    policy.shared.extend(earlier_policy.shared);
    policy.shared.sort();
    policy.shared.dedup();
}

/// Reads the file settings of job `number` from the heap.
fn load_settings(station: &mut plurix::Station, number: u64) -> plurix::Result<FileSettings> {
    station.transaction(|tx| FileSettings::load(tx, &UnmodifiedState::get(tx, number)?))
}

/// Where an output stream of the command that repeats a finished job leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Destination {
    /// To the file that the job has written, or to one that takes its place.
    JobFile,
    Elsewhere,
}

/// Prints the retained `copy` of a finished job's output to `stream`. Prints nothing if the
/// stream's `destination` is the job's own file, and that still has the output. Fails with
/// `OutputLost` if neither the copy nor that file has it.
fn print_again(
    copy: &Path,
    stream: BorrowedFd<'_>,
    destination: Destination,
) -> Result<(), ClientError> {
    let is_job_file = destination == Destination::JobFile;
    let mut stream = File::from(stream.try_clone_to_owned().map_err(ClientError::Output)?);
    let file_size = stream.metadata().map_or(0, |metadata| metadata.len());

    match read_copy(copy) {
        // Printing would make the output appear twice.
        Some(output) if is_job_file && seems_to_contain(&stream, file_size, &output) => Ok(()),
        Some(output) => stream.write_all(&output).map_err(ClientError::Output),
        // The job retains no copy of a file this large. As the file is still that large, the shell
        // has not truncated it, and it is assumed to have the output.
        None if is_job_file && file_size > OUTPUT_BYTES_MAX => Ok(()),
        None => Err(ClientError::OutputLost),
    }
}

/// Reads the retained `copy` of a job's output. Returns `None` if it is unreadable or missing.
fn read_copy(copy: &Path) -> Option<Vec<u8>> {
    // The job leaves a symbolic link instead of a copy if its output was too large to retain.
    if copy.is_symlink() {
        None
    } else {
        fs::read(copy).ok()
    }
}

/// Returns whether `file`, which has `file_size` bytes, contains `output`. A file that is too large
/// to search is assumed to contain it.
fn seems_to_contain(file: &File, file_size: u64, output: &[u8]) -> bool {
    let is_too_large_to_search = file_size > 2 * OUTPUT_BYTES_MAX;
    is_too_large_to_search
        || fs::read(path_of(file))
            .is_ok_and(|contents| memchr::memmem::find(&contents, output).is_some())
}
