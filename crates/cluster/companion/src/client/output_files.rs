//! Offers the files on the client's standard output and standard error to its job.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use plurix::Transaction;
use plurix_checkpointer::{Policy, path_of};
use plurix_jobs::unmodified::{UnmodifiedState, output_copies};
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
    /// Examines standard output and standard error. Call this before any station is started.
    #[must_use]
    pub fn new(policy: Policy, access: OutputAccess) -> Self {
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

    /// Applies the settings to the existing job `number`, from its next start on. Paths that it
    /// already shares remain shared, because their changes have no records.
    pub fn on_resume(&self, tx: &mut Transaction<'_>, number: u64) -> plurix::Result<()> {
        UnmodifiedState::update(tx, number, |tx, state| {
            let mut settings = FileSettings::load(tx, state)?;
            let earlier = std::mem::replace(&mut settings.policy, self.settings.policy.clone());
            settings.policy.shared.extend(earlier.shared);
            settings.policy.shared.sort();
            settings.policy.shared.dedup();

            let has_exited = state.exit != 0;
            if !has_exited {
                for index in [STDOUT, STDERR] {
                    match self.continued_output(&settings, index) {
                        Some(file) => settings.outputs[index] = Some(file),
                        None => settings.abandon_output(index),
                    }
                }
            }
            settings.store(tx, state)
        })
    }

    /// Returns this command's file on stream `index`, if it takes the place of the `earlier` one.
    fn continued_output(&self, earlier: &FileSettings, index: usize) -> Option<OutputFile> {
        let file = self.settings.outputs[index].as_ref()?;
        file.continuing(earlier.outputs[index].as_ref()?)
    }

    /// Returns for standard output and standard error whether job `number` writes the file itself.
    /// If the job has finished before this command, prints its output files again.
    ///
    /// Also returns the path of the file with the start of standard output, if this command does
    /// not continue it.
    pub fn attach(
        &self,
        station: &mut plurix::Station,
        number: u64,
        has_finished: bool,
    ) -> Result<([bool; 2], Option<PathBuf>), ClientError> {
        let stored =
            station.transaction(|tx| FileSettings::load(tx, &UnmodifiedState::get(tx, number)?))?;
        let is_continued =
            [STDOUT, STDERR].map(|index| self.continued_output(&stored, index).is_some());
        let former_path = stored.former_output.as_ref().map(|it| it.path().to_owned());
        if !has_finished {
            return Ok((is_continued, former_path));
        }

        if let Some(path) = former_path {
            return Err(ClientError::OutputSplit(path));
        }
        if let Some(dir) = stored.job_directory() {
            let streams = [stdout(), stderr()];
            for (index, _) in stored.distinct_outputs() {
                let copy = &output_copies(dir)[index];
                match print_again(copy, streams[index], is_continued[index]) {
                    // The job's result does not depend on its messages.
                    Err(ClientError::OutputLost) if index == STDERR => {}
                    result => result?,
                }
            }
        }
        Ok((is_continued, None))
    }
}

/// Prints the retained `copy` of a finished job's output file to `stream`, unless `stream` still
/// has that output. `is_same_file` is set if `stream` takes the place of the job's file.
fn print_again(copy: &Path, stream: BorrowedFd<'_>, is_same_file: bool) -> Result<(), ClientError> {
    let mut stream = File::from(stream.try_clone_to_owned().map_err(ClientError::Output)?);
    let size = stream.metadata().map_or(0, |it| it.len());
    // The copy is still a link if the output was too large to retain.
    let output = if copy.is_symlink() {
        None
    } else {
        fs::read(copy).ok()
    };
    let Some(output) = output else {
        let seems_intact = is_same_file && size > OUTPUT_BYTES_MAX;
        return if seems_intact {
            Ok(())
        } else {
            Err(ClientError::OutputLost)
        };
    };

    let is_too_large_to_search = size > 2 * OUTPUT_BYTES_MAX;
    let contains_output = || {
        fs::read(path_of(&stream))
            .is_ok_and(|contents| memchr::memmem::find(&contents, &output).is_some())
    };
    if is_same_file && (is_too_large_to_search || contains_output()) {
        return Ok(());
    }
    stream.write_all(&output).map_err(ClientError::Output)
}
