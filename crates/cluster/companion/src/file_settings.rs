//! What each command that starts or resumes a job determines about the job's files.

use std::path::Path;

use plurix::Transaction;
use plurix::envelope::Format;
use plurix_checkpointer::Policy;
use plurix_jobs::unmodified::UnmodifiedState;
use serde::{Deserialize, Serialize};

use crate::streams::output_file::OutputFile;

/// The indexes of the two output streams.
pub(crate) const STDOUT: usize = 0;
pub(crate) const STDERR: usize = 1;

const FORMAT: Format = Format::new("file policy", 1);

/// The settings as the heap has them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct FileSettings {
    pub(crate) policy: Policy,
    /// The files that the program gets as standard output and standard error. A stream that has
    /// once passed through the heap continues to do so.
    pub(crate) outputs: [Option<OutputFile>; 2],
    /// The file that has the start of standard output, if the rest goes elsewhere.
    pub(crate) former_output: Option<OutputFile>,
}

impl FileSettings {
    /// Reads the settings of the job with this `state` from the heap.
    pub(crate) fn load(tx: &Transaction<'_>, state: &UnmodifiedState) -> plurix::Result<Self> {
        if state.file_policy.is_null() {
            return Ok(Self::default());
        }
        let bytes = tx.get(state.file_policy)?;
        FORMAT.decode(bytes).map_err(|error| tx.abort(error))
    }

    /// Stores these settings in the heap, and frees the job's previous settings. Despite its name,
    /// `state.file_policy` points to all the settings.
    pub(crate) fn store(
        &self,
        tx: &mut Transaction<'_>,
        state: &mut UnmodifiedState,
    ) -> plurix::Result<()> {
        let bytes = FORMAT.encode(self).map_err(|error| tx.abort(error))?;
        tx.free(state.file_policy)?;
        state.file_policy = tx.alloc_slice_from(&bytes)?;
        Ok(())
    }

    /// Lets stream `index` pass through the heap from now on.
    pub(crate) fn abandon_output(&mut self, index: usize) {
        if let Some(file) = self.outputs[index].take()
            && index == STDOUT
        {
            self.former_output = Some(file);
        }
    }

    /// Iterates over the output files with the indexes of their streams, without duplicates.
    pub(crate) fn distinct_outputs(&self) -> impl Iterator<Item = (usize, &OutputFile)> {
        let [stdout, stderr] = self.outputs.each_ref().map(Option::as_ref);
        let stderr = stderr.filter(|stderr| stdout.is_none_or(|stdout| !stdout.is_same(stderr)));
        let files = [(STDOUT, stdout), (STDERR, stderr)].into_iter();
        files.filter_map(|(index, file)| Some((index, file?)))
    }

    /// Returns the job's `--dir`, if it has one.
    pub(crate) fn job_directory(&self) -> Option<&Path> {
        self.policy.job_directory.as_ref().map(Path::new)
    }
}
