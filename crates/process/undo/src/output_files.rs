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
//!
//! The size does not always reveal a truncation: the job's next write lands at its old offset, and
//! leaves a hole before it. A *sentinel* reveals that. It is a recent byte of the file that is not
//! zero, and that only a hole can turn into zero.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::FileExt;
use std::sync::Mutex;

use rustix::fs::{OFlags, fcntl_getfl};

use crate::access::open;
use crate::error::Context as _;
use crate::log::journal::Journal;
use crate::{Error, FileId, Host, Location, Result, Root, Stat, is_unlinked, lock, procfs};

/// Maximum size of an output file that checkpoints contain, in bytes.
pub const OUTPUT_BYTES_MAX: u64 = 256 << 20;
/// The start of Plurix's own lines in an output file. They do not count as those of another writer.
pub const MESSAGE_PREFIX: &str = "plurix: ";

#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) id: FileId,
    file: File,
    /// A readable descriptor for the file, with an offset of its own.
    reader: File,
    expected: Mutex<Expected>,
}

/// What holds for an output file, unless another process has truncated it.
#[derive(Debug, Default)]
struct Expected {
    least_size: u64,
    /// The offset of the sentinel, or `None` if the job may overwrite it or none is known.
    sentinel: Option<u64>,
}

impl Output {
    pub(crate) fn new(file: File) -> io::Result<Self> {
        Ok(Self {
            id: Stat::identify(&file)?.id,
            reader: open(&procfs::path_of(&file), OFlags::RDONLY)?,
            file,
            expected: Mutex::default(),
        })
    }

    /// Returns the present name of the file, if it has one.
    pub(crate) fn location(&self, root: &Root) -> Option<Location> {
        let path = procfs::path_of(&self.file).read_link().ok()?;
        (!is_unlinked(&path)).then(|| root.locate(&path))
    }

    /// Detects whether another process has truncated this file. Fails with `WritesLost` if a
    /// rollback can write the lost output again, and otherwise only warns. The job must not write
    /// the file meanwhile.
    pub(crate) fn check_not_truncated(
        &self,
        root: &Root,
        host: &dyn Host,
        journal: &Journal,
    ) -> Result<()> {
        if self.verify_and_advance() {
            return Ok(());
        }
        // Report each truncation only once.
        let expected = std::mem::take(&mut *lock(&self.expected));
        let name = root.describe(&self.location(root).unwrap_or_default());
        // Only warn in two cases. Truncating a file in append mode is deliberate log rotation, and
        // the checkpoints of a job that is not resumable do not contain the lost output.
        let is_rotated = fcntl_getfl(&self.file).is_ok_and(|flags| flags.contains(OFlags::APPEND));
        let can_rewrite = !is_rotated && host.is_resumable();
        if can_rewrite && expected.sentinel.is_some_and(|it| self.is_zero_at(it)) {
            // A rollback would take the output after the hole for another writer's, and keep it.
            self.truncate_at_hole().context("repair an output file")?;
        }
        // The warning may go to this very file, so move the offset back to its end. If that fails,
        // the warning merely follows a hole.
        let _ = Stat::of(&self.file).and_then(|it| root.rewind_outputs(self.id, it.version.size));
        if !can_rewrite {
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

    /// Returns whether the file is as expected, or cannot be examined. If so, moves the sentinel to
    /// its end, where a hole covers it even if another process has written a few lines since the
    /// truncation. The job may append to the file meanwhile, but must not overwrite it.
    pub(crate) fn verify_and_advance(&self) -> bool {
        let mut expected = lock(&self.expected);
        let Ok(Stat { version, .. }) = Stat::of(&self.file) else {
            return true;
        };
        // Choose the new sentinel first, so that the old one reveals any truncation until then.
        let last_offset = version.size.checked_sub(1);
        let next_sentinel = last_offset.filter(|it| !self.is_zero_at(*it));
        let has_hole = expected.sentinel.is_some_and(|it| self.is_zero_at(it));
        if has_hole || version.size < expected.least_size {
            return false;
        }
        expected.sentinel = next_sentinel.or(expected.sentinel);
        true
    }

    fn is_zero_at(&self, offset: u64) -> bool {
        let mut byte = [0];
        self.reader.read_exact_at(&mut byte, offset).is_ok() && byte == [0]
    }

    /// Removes the first zero byte and everything after it.
    fn truncate_at_hole(&self) -> io::Result<()> {
        (&self.reader).rewind()?;
        let length_with_zero = BufReader::new(&self.reader).skip_until(0)?;
        self.file.set_len(length_with_zero.saturating_sub(1) as u64)
    }

    /// Notes that the job is about to overwrite or truncate the file.
    pub(crate) fn on_overwriting(&self) {
        lock(&self.expected).sentinel = None;
    }

    /// Notes the size that the file has after a change by the job.
    pub(crate) fn on_changed(&self, size: u64) {
        lock(&self.expected).least_size = size;
    }

    /// Notes that the job has appended `bytes` at `offset`. A truncation may have followed before
    /// the size for [`on_changed`](Self::on_changed) was read.
    pub(crate) fn on_appended(&self, offset: u64, bytes: &[u8]) {
        let mut expected = lock(&self.expected);
        expected.least_size = expected.least_size.max(offset + bytes.len() as u64);
        let last_nonzero = bytes.iter().rposition(|byte| *byte != 0);
        let sentinel = last_nonzero.map(|index| offset + index as u64);
        expected.sentinel = expected.sentinel.or(sentinel);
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
    fn a_truncation_is_detected_after_a_write_has_restored_the_size() {
        let output = Output::new(tempfile::tempfile().unwrap()).unwrap();
        let write = |bytes: &[u8], offset| output.file.write_all_at(bytes, offset).unwrap();
        write(b"step 1\n", 0);
        output.on_appended(0, b"step 1\n");
        write(b"step 2\n", 7);
        assert!(output.verify_and_advance());

        output.file.set_len(0).unwrap();
        write(b"started\n", 0);
        write(b"step 3\n", 14);
        assert!(!output.verify_and_advance());
        output.truncate_at_hole().unwrap();
        let contents = std::fs::read(procfs::path_of(&output.file)).unwrap();
        assert_eq!(contents, b"started\n");
    }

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
