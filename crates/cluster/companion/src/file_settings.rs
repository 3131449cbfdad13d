//! What each command that starts or resumes a job determines about the job's files.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use plurix::Transaction;
use plurix::envelope::Format;
use plurix_checkpointer::Policy;
use plurix_jobs::unmodified::UnmodifiedState;
use plurix_undo::MESSAGE_PREFIX;
use rustix::stdio::{stderr, stdout};
use serde::{Deserialize, Serialize};

use crate::output_file::{OutputFile, print_again};
use crate::{ClientError, OutputAccess};

const POLICY: Format = Format::new("file policy", 1);

/// The settings as the heap has them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FileSettings {
    pub(crate) policy: Policy,
    /// The files that the program gets as standard output and standard error. A stream that has
    /// once passed through the heap continues to do so.
    pub(crate) outputs: [Option<OutputFile>; 2],
    /// The file that has the start of standard output, if the rest goes elsewhere.
    former_output: Option<OutputFile>,
}

impl FileSettings {
    pub(crate) fn load(tx: &Transaction<'_>, state: &UnmodifiedState) -> plurix::Result<Self> {
        match state.file_policy.is_null() {
            true => Ok(Self::default()),
            false => POLICY
                .decode(tx.get(state.file_policy)?)
                .map_err(|it| tx.abort(it)),
        }
    }

    pub(crate) fn store(
        &self,
        tx: &mut Transaction<'_>,
        state: &mut UnmodifiedState,
    ) -> plurix::Result<()> {
        let bytes = POLICY.encode(self).map_err(|it| tx.abort(it))?;
        tx.free(state.file_policy)?;
        state.file_policy = tx.alloc_slice_from(&bytes)?;
        Ok(())
    }

    /// Lets stream `index` pass through the heap from now on.
    pub(crate) fn abandon_output(&mut self, index: usize) {
        if let (Some(file), 0) = (self.outputs[index].take(), index) {
            self.former_output = Some(file);
        }
    }

    /// Iterates over the output files with the indexes of their streams, without duplicates.
    pub(crate) fn distinct_outputs(&self) -> impl Iterator<Item = (usize, &OutputFile)> {
        let [first, second] = self.outputs.each_ref().map(Option::as_ref);
        let second = second.filter(|it| first.is_none_or(|first| !first.is_same(it)));
        let indexed = [first, second].into_iter().enumerate();
        indexed.filter_map(|(index, it)| Some((index, it?)))
    }

    pub(crate) fn job_directory(&self) -> Option<&Path> {
        self.policy.job_directory.as_ref().map(Path::new)
    }
}

/// The settings of this command.
#[derive(Debug)]
pub struct ClientFiles {
    settings: FileSettings,
    /// The descriptors of the output files that the workers inherit.
    _descriptors: [Option<OwnedFd>; 2],
}

impl ClientFiles {
    /// Examines standard output and standard error. Call this before any station is started.
    #[must_use]
    pub fn new(policy: Policy, access: OutputAccess) -> Self {
        let [first, second] = [stdout(), stderr()].map(|it| OutputFile::find(it, access).unzip());
        Self {
            settings: FileSettings {
                policy,
                outputs: [first.0, second.0],
                former_output: None,
            },
            _descriptors: [first.1, second.1],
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
            for index in (0..2).filter(|_| state.exit == 0) {
                match self.continued_output(&settings, index) {
                    Some(file) => settings.outputs[index] = Some(file),
                    None => settings.abandon_output(index),
                }
            }
            settings.store(tx, state)
        })
    }

    fn continued_output(&self, earlier: &FileSettings, index: usize) -> Option<OutputFile> {
        let file = self.settings.outputs[index].as_ref()?;
        file.continuing(earlier.outputs[index].as_ref()?)
    }

    /// Finds out which streams job `number` writes itself. If it has finished before this command,
    /// prints its output files again.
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
        let is_continued = [0, 1].map(|it| self.continued_output(&stored, it).is_some());
        if let Some(file) = stored.former_output.as_ref().filter(|_| has_finished) {
            return Err(ClientError::OutputSplit(file.path().to_owned()));
        }
        if let Some(dir) = stored.job_directory().filter(|_| has_finished) {
            for (index, _) in stored.distinct_outputs() {
                match print_again(dir, index, [stdout(), stderr()][index], is_continued[index]) {
                    // The job's result does not depend on its messages.
                    Err(ClientError::OutputLost) if index == 1 => {}
                    result => result?,
                }
            }
        }
        Ok((
            is_continued,
            stored.former_output.map(|it| it.path().to_owned()),
        ))
    }
}
