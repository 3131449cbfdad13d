//! *Output files*: regular files on the job's standard output and standard error.
//!
//! The job shares their open file descriptions with its caller, and they are rolled back like other
//! files, with three differences:
//!
//! - The caller has them open, and adds lines of its own. Each write at the end of an output file
//!   therefore counts as an append, and other writers never cause a conflict.
//! - A shell or a scheduler truncates them before it resumes the job. A checkpoint contains them,
//!   and a restore [refills](refill) them.
//! - A truncation while the job runs makes the job roll back, which refills them too.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use rustix::fs::{OFlags, fcntl_getfl};

use crate::access::open;
use crate::{Error, FileId, Location, Recorder, Result, Root, Stat, is_unlinked, procfs};

/// Maximum size of an output file that checkpoints contain, in bytes.
pub const OUTPUT_BYTES_MAX: u64 = 256 << 20;
/// The start of Plurix's own lines in an output file. They do not count as those of another writer.
pub const MESSAGE_PREFIX: &str = "plurix: ";

#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) id: FileId,
    file: File,
    /// The file has at least this size, unless another process has truncated it.
    least_size: AtomicU64,
}

impl Output {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        Ok(Self {
            id: Stat::identify(&file)?.id,
            file,
            least_size: AtomicU64::new(0),
        })
    }

    /// Returns the present name of the file, if it has one.
    pub(crate) fn location(&self, root: &Root) -> Option<Location> {
        let path = procfs::path_of(&self.file).read_link().ok()?;
        (!is_unlinked(&path)).then(|| root.locate(&path))
    }

    /// Notes the size that the job has given the file.
    pub(crate) fn on_changed(&self, size: u64) {
        self.least_size.store(size, Relaxed);
    }
}

impl Root {
    /// Returns the output file of standard output (`index` 0) or standard error (`index` 1).
    #[must_use]
    pub fn output_file(&self, index: usize) -> Option<&File> {
        self.outputs[index].as_ref().map(|it| &it.file)
    }

    /// Returns the first output file with this identity.
    pub(crate) fn output(&self, id: FileId) -> Option<&Output> {
        self.outputs.iter().flatten().find(|it| it.id == id)
    }

    /// Adds `bytes` to the end of the output file `id`.
    pub(crate) fn append_to_output(&self, id: FileId, bytes: &[u8]) -> io::Result<()> {
        let Some(Output { file, .. }) = self.output(id) else {
            return Ok(());
        };
        (&*file).seek(SeekFrom::End(0))?;
        (&*file).write_all(bytes)
    }

    /// Moves the offsets of the descriptions of file `id` back after it has shrunk to `size` bytes.
    /// The caller's next line would otherwise follow a hole.
    pub(crate) fn rewind_outputs(&self, id: FileId, size: u64) -> io::Result<()> {
        for output in self.outputs.iter().flatten().filter(|it| it.id == id) {
            if (&output.file).stream_position()? > size {
                (&output.file).seek(SeekFrom::End(0))?;
            }
        }
        Ok(())
    }
}

impl Recorder {
    /// Fails if another process has truncated the reserved output file `id`, and a rollback can
    /// repair that.
    pub(crate) fn check_output(&self, id: FileId) -> Result<()> {
        let Some(output) = self.root.output(id) else {
            return Ok(());
        };
        let size = Stat::of(&output.file).map_or(u64::MAX, |it| it.version.size);
        let expected = output.least_size.fetch_min(size, Relaxed);
        if size >= expected {
            return Ok(());
        }
        // The warning may go to this file. If the seek fails, it merely follows a hole.
        let _ = self.root.rewind_outputs(id, size);
        let name = self
            .root
            .describe(&output.location(&self.root).unwrap_or_default());
        // Truncating a file in append mode is how logs are rotated.
        let is_rotated = fcntl_getfl(&output.file).is_ok_and(|it| it.contains(OFlags::APPEND));
        if is_rotated || !self.host.is_resumable() {
            self.warn(format!(
                "{name} was truncated, and lacks earlier output of the job"
            ));
            return Ok(());
        }
        self.warn(format!(
            "{name} was truncated; rolling back to write it again"
        ));
        let error = Error::WritesLost(format!("another process has truncated {name}"));
        self.journal.fail(&error);
        Err(error)
    }

    /// Like [`check_output`](Self::check_output), for a job that is paused or has ended.
    pub(crate) fn check_outputs(&self) -> Result<()> {
        let mut outputs = self.root.outputs.iter().flatten();
        outputs.try_for_each(|it| self.check_output(it.id))
    }
}

/// Makes a truncated output file start with its `former` contents again. The lines that it has
/// received since then follow, as if it had been opened for appending.
pub(crate) fn refill(output: &Output, former: &[u8]) -> io::Result<()> {
    // The job's description may have `O_APPEND`.
    let mut file = open(&procfs::path_of(&output.file), OFlags::RDWR)?;
    let mut present = Vec::new();
    file.read_to_end(&mut present)?;
    // The present contents are the start of the former ones, and then whole new lines.
    let pairs = former.iter().zip(&present);
    let mut common = pairs.take_while(|(old, new)| old == new).count();
    if common < present.len() {
        let last_line_end = memchr::memrchr(b'\n', &present[..common]);
        common = last_line_end.map_or(0, |index| index + 1);
    }
    // The new lines are durable in their final place before they are overwritten.
    file.write_all_at(&present[common..], former.len() as u64)?;
    file.sync_data()?;
    file.write_all_at(&former[common..], common as u64)?;
    file.sync_data()?;
    (&output.file).seek(SeekFrom::End(0)).map(drop)
}
