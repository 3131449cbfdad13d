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
use crate::log::journal::Journal;
use crate::{Error, FileId, Host, Location, Result, Root, Stat, is_unlinked, procfs};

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

    /// Detects whether another process has truncated this file. Fails with `WritesLost` if a
    /// rollback can write the lost output again, and otherwise only warns.
    pub(crate) fn check_not_truncated(
        &self,
        root: &Root,
        host: &dyn Host,
        journal: &Journal,
    ) -> Result<()> {
        let Some(size) = self.detect_truncation() else {
            return Ok(());
        };
        // The warning may go to this very file, so move the offset back to its end. If that fails,
        // the warning merely follows a hole.
        let _ = root.rewind_outputs(self.id, size);
        let name = root.describe(&self.location(root).unwrap_or_default());
        // Only warn in two cases. Truncating a file in append mode is deliberate log rotation, and
        // the checkpoints of a job that is not resumable do not contain the lost output.
        let is_rotated = fcntl_getfl(&self.file).is_ok_and(|flags| flags.contains(OFlags::APPEND));
        if is_rotated || !host.is_resumable() {
            host.warn(format!(
                "{name} was truncated, and lacks earlier output of the job"
            ));
            return Ok(());
        }
        host.warn(format!(
            "{name} was truncated; rolling back to write it again"
        ));
        let error = Error::WritesLost(format!("another process has truncated {name}"));
        // Make all further changes and checkpoints fail, so that the job must roll back.
        journal.fail(&error);
        Err(error)
    }

    /// Returns the file's size if it is less than expected. That size is expected from then on, so
    /// that each truncation is detected only once. An unknown size counts as not truncated.
    fn detect_truncation(&self) -> Option<u64> {
        let size = Stat::of(&self.file).ok()?.version.size;
        let expected_size = self.least_size.fetch_min(size, Relaxed);
        (size < expected_size).then_some(size)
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

/// Repairs a truncated file on standard output or standard error, so that it starts with its
/// `former` contents again. The lines that it has received since the truncation are moved after
/// them, as if it had been opened for appending.
pub(crate) fn refill(output: &Output, former: &[u8]) -> io::Result<()> {
    // Reopen the file, because the job's descriptor may have `O_APPEND`, which ignores offsets.
    let mut file = open(&procfs::path_of(&output.file), OFlags::RDWR)?;
    let mut present = Vec::new();
    file.read_to_end(&mut present)?;
    // The new lines must be durable in their final place before the originals are overwritten.
    file.write_all_at(new_lines(former, &present), former.len() as u64)?;
    file.sync_data()?;
    let intact_length = common_prefix_length(former, &present);
    file.write_all_at(&former[intact_length..], intact_length as u64)?;
    file.sync_data()?;
    // The job's next write must follow all of this.
    (&output.file).seek(SeekFrom::End(0)).map(drop)
}

/// Returns the lines that a file has received since its truncation. `former` are the contents to
/// restore, and `present` are the contents now, which may begin with a prefix of `former`.
fn new_lines<'a>(former: &[u8], present: &'a [u8]) -> &'a [u8] {
    let intact_length = common_prefix_length(former, present);
    if intact_length == present.len() {
        return &[];
    }
    if let Some(copy) = copy_by_interrupted_refill(former, present, intact_length) {
        return copy;
    }
    // A new line may begin like the old one, so round down to the start of a line.
    let last_line_end = memchr::memrchr(b'\n', &present[..intact_length]);
    &present[last_line_end.map_or(0, |index| index + 1)..]
}

/// Returns the copy of the new lines that an interrupted [`refill`] has already put after the place
/// of the `former` contents, if the `present` contents have this layout:
///
/// ```text
/// 0            intact_length                             former.len()
/// | restored   | remains of the original lines | hole    | copy of the new lines |
/// ```
fn copy_by_interrupted_refill<'a>(
    former: &[u8],
    present: &'a [u8],
    intact_length: usize,
) -> Option<&'a [u8]> {
    let (head, copy) = present.split_at_checked(former.len())?;
    let unrestored = &head[intact_length..];
    let ends_with_hole = unrestored.last() == Some(&0);
    if !ends_with_hole {
        return None;
    }
    let last_data_byte = unrestored.iter().rposition(|byte| *byte != 0);
    let remains = &unrestored[..last_data_byte.map_or(0, |index| index + 1)];
    let has_remains_in_copy = memchr::memmem::find(copy, remains).is_some();
    has_remains_in_copy.then_some(copy)
}

fn common_prefix_length(one: &[u8], other: &[u8]) -> usize {
    one.iter()
        .zip(other)
        .take_while(|(left, right)| left == right)
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refill_continues_after_an_interruption_at_any_byte() {
        let (former, new) = (b"step 1\nstep 2\nstep 3\n", b"started\n");
        let mut states = vec![new.to_vec()];
        let mut interrupted = new.to_vec();
        interrupted.resize(former.len(), 0);
        interrupted.extend(new);
        for written in 0..=former.len() {
            interrupted[..written].copy_from_slice(&former[..written]);
            states.push(interrupted.clone());
        }
        for state in states {
            let output = Output::new(tempfile::tempfile().unwrap()).unwrap();
            output.file.write_all_at(&state, 0).unwrap();
            refill(&output, former).unwrap();
            let result = std::fs::read(procfs::path_of(&output.file)).unwrap();
            assert_eq!(result, [&former[..], new].concat(), "{state:?}");
        }
    }
}
