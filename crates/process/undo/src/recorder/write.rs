//! Calls of the `write` family.
//!
//! A request determines where the bytes go ([`Pattern`]) and who writes them ([`Method`]). After
//! the write, it tries to [grant](super::grants) further writes with the same pattern, which the
//! program then makes without a request. If a write fails because backups have filled the disk, the
//! program repeats it after a checkpoint, as far as that is safe.
//!
//! The *target* is the written file. Its `stat` is updated by `end_change` after each change. The
//! *fast path* is the program's code that writes under a grant.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt;

use libc::{EINVAL, RWF_APPEND, RWF_NOAPPEND, S_ISGID, S_ISUID};
use rustix::fs::OFlags;

use super::INSPECT;
use super::change_log::ChangeLog;
use super::disk_space::{DiskSpace, is_full};
use super::grants::Grants;
use super::old_contents::OldContents;
use super::shared_logs::SharedLogs;
use super::target::Target;
use crate::error::Context as _;
use crate::log::record::{ChangeKind, Event, Head};
use crate::nfs::FileSystem;
use crate::operation::error_result;
use crate::{Caller, Lock, Outcome, Result, Stat, Write};

/// A larger write is not worth copying in order to save one stop of the program.
const EMULATED_BYTES_MAX: u64 = 64 << 10;
/// Number of bytes by which an append is searched for.
const HEAD_BYTES: usize = 128;

/// Where a write puts its bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pattern {
    /// At the end of a log, after whatever other processes have appended.
    Append,
    /// At an offset that is the end of the file.
    Extend,
    /// At any other offset.
    Seek,
}

/// The process that makes a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// This process appends the bytes, drops repeated ones, and records where they have landed.
    FilteredAppend,
    /// This process writes the bytes, which saves the thread a second stop.
    Emulate,
    /// The thread makes its own call.
    Execute,
}

/// The state of an open file before a write.
#[derive(Debug, Clone, Copy)]
struct OpenFile {
    /// The status flags of the open file description.
    flags: OFlags,
    /// The file offset.
    position: u64,
    size: u64,
    mode: u32,
    is_rolled_back: bool,
    /// Whether the write continues an [output file](crate::output_files) at its end.
    continues_output: bool,
}

/// How a write is carried out.
#[derive(Debug, PartialEq, Eq)]
struct WritePlan {
    pattern: Pattern,
    method: Method,
    range: Range<u64>,
}

impl WritePlan {
    /// Decides where `write` puts its bytes in `file`, and which process writes them. This process
    /// *emulates* small writes, that is, makes them for the thread, which saves a second ptrace
    /// stop. It also makes appends of any size to files that are rolled back, to see their bytes.
    fn new(write: &Write, file: OpenFile) -> Self {
        let offset = write.offset.unwrap_or(file.position);
        let (pattern, start) = if requests_append(write, file.flags) || file.continues_output {
            (Pattern::Append, file.size)
        } else if offset == file.size {
            (Pattern::Extend, offset)
        } else {
            (Pattern::Seek, offset)
        };
        let range = start..start.saturating_add(write.length);

        let can_emulate = can_emulate(write, file, range.end);
        let method = if can_emulate && pattern == Pattern::Append && file.is_rolled_back {
            Method::FilteredAppend
        } else if can_emulate && write.length <= EMULATED_BYTES_MAX {
            Method::Emulate
        } else {
            Method::Execute
        };
        Self {
            pattern,
            method,
            range,
        }
    }
}

/// Why the result of a write cannot simply be passed to the program.
#[derive(Debug)]
pub(super) enum WriteFailure {
    /// The result itself shows a lack of space: it is `ENOSPC`, `EDQUOT` or a short count.
    OutOfSpace,
    /// The flush after the write has failed. That has consumed the error that `close` would report.
    Flush(io::Error),
}

/// What a failed write has done before its failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    Nothing,
    /// It has written bytes that a repetition would overwrite.
    WrittenAtOffset,
    /// It has appended bytes, but the file server has rejected all of them.
    AppendRejected,
    /// It has appended bytes, and no other process seems to append to the file.
    AppendedAlone,
    /// It has appended bytes, but truncating them could remove those of another process too.
    AppendedAmongOthers,
    /// A call such as `splice` has consumed bytes from its source, which a repetition would skip.
    Transferred,
}

/// How the program continues after a failed write.
#[derive(Debug, PartialEq, Eq)]
enum Reaction {
    /// It repeats the call after a checkpoint has freed space.
    Retry,
    /// Like `Retry`, after the appended bytes have been removed, since they would appear twice.
    TruncateAndRetry,
    /// The call fails with this negated error number.
    ReportError(i64),
    /// The call returns its own result.
    ReturnResult,
}

impl WriteFailure {
    /// Decides how the program continues after a write has made `progress`, and then failed. The
    /// error of a flush is reported only once, so it is either repaired by a retry or passed on.
    fn reaction(&self, progress: Progress) -> Reaction {
        let without_retry = match self {
            Self::OutOfSpace => Reaction::ReturnResult,
            Self::Flush(error) => Reaction::ReportError(error_result(error)),
        };
        match (self, progress) {
            // A checkpoint helps only against a lack of space.
            (Self::Flush(error), _) if !is_full(error) => without_retry,
            // The rejected bytes are those of earlier calls, which a retry would not write again.
            (Self::Flush(_), Progress::Nothing) => without_retry,
            (_, Progress::Nothing | Progress::WrittenAtOffset | Progress::AppendRejected) => {
                Reaction::Retry
            }
            (_, Progress::AppendedAlone) => Reaction::TruncateAndRetry,
            (_, Progress::AppendedAmongOthers | Progress::Transferred) => without_retry,
        }
    }

    fn into_error(self) -> io::Error {
        match self {
            Self::OutOfSpace => io::ErrorKind::StorageFull.into(),
            Self::Flush(error) => error,
        }
    }
}

/// Carries out a write to a file that the request has reserved and claimed.
pub(super) struct Writer<'a> {
    pub(super) log: &'a ChangeLog,
    pub(super) shared_logs: &'a SharedLogs,
    pub(super) old_contents: OldContents<'a>,
    pub(super) grants: Grants<'a>,
    pub(super) disk_space: DiskSpace<'a>,
}

impl Writer<'_> {
    /// Records and performs `write`, and then tries to grant similar writes to `target`. `flags`
    /// are the file's status flags, from `F_GETFL`.
    pub(super) fn write(
        &self,
        caller: &mut dyn Caller,
        mut target: Target<'_>,
        write: &Write,
        flags: OFlags,
    ) -> Result<Outcome> {
        // Kernel files, such as those in `/proc`, are never rolled back.
        if target.file_system == FileSystem::Virtual {
            return Ok(Outcome::Proceed);
        }
        if self.would_bypass_output_filter(write, &target) {
            // Fail as `sendfile` does with `O_APPEND`, so that the program falls back to `write`.
            return Ok(Outcome::failure(EINVAL));
        }

        // If this write will be flushed to a file server to check for space, flush the earlier ones
        // first, so that their errors are not taken for its own.
        if let Err(error) = self.disk_space.flush_earlier_writes(&target) {
            // Without Plurix, a later `write` or `close` would have reported this error.
            return Ok(Outcome::Return(error_result(&error)));
        }

        // Plan and make the write. Before an overwrite, note any file lock that the thread holds,
        // because it suggests other writers.
        let before = self.examine_open_file(&target, write, flags);
        let plan = WritePlan::new(write, before);
        let is_overwrite = plan.range.start < before.size;
        let lock = if is_overwrite {
            self.log.note_lock(caller, &target.stat)
        } else {
            None
        };
        let result = self.execute_write(caller, &mut target, write, &plan)?;

        // Find out whether backups have made the write run out of space. A write beyond the
        // program's `RLIMIT_FSIZE` is short for another reason, so it is not checked.
        let is_within_limit = plan.range.end <= write.size_limit;
        if is_within_limit && let Err(failure) = self.disk_space.check_write(&target, write, result)
        {
            match failure.reaction(self.classify_progress(&target, write, &plan, result)) {
                Reaction::ReturnResult => {}
                Reaction::ReportError(error) => return Ok(Outcome::Return(error)),
                Reaction::Retry => return rewind_and_request_retry(write, before, failure),
                Reaction::TruncateAndRetry => {
                    self.undo_append(&mut target, write, plan.range.start)?;
                    return rewind_and_request_retry(write, before, failure);
                }
            }
        }

        if !is_overwrite {
            let Stat { id, version, .. } = target.stat;
            self.log.state().growing_files.on_extended(id, version.size);
        }

        // An overwrite under an `fcntl` lock is a database transaction, and other processes may
        // write next. Only the timestamp after each write separates their changes from the job's,
        // and the fast path does not read it from a file server.
        let is_remote_transaction =
            lock == Some(Lock::Range) && target.file_system != FileSystem::Local;
        if !is_remote_transaction {
            self.grants
                .try_grant_writes(target, plan.pattern, plan.range.start)?;
        }
        Ok(Outcome::Return(result))
    }

    /// Returns whether `write` would put bytes that this process cannot see into the job's output
    /// file `target`, while the output that the program repeats after a rollback must be dropped.
    fn would_bypass_output_filter(&self, write: &Write, target: &Target<'_>) -> bool {
        let is_output = target.output.is_some();
        write.copies_from_descriptor && is_output && self.shared_logs.contains(target.stat.id)
    }

    /// Truncates `target` to its `old_size` before `write`, and records that change too.
    fn undo_append(&self, target: &mut Target<'_>, write: &Write, old_size: u64) -> Result<()> {
        target.begin_change(self.log, ChangeKind::Undo, old_size)?;
        write.file.set_len(old_size).context(INSPECT)?;
        target.end_change(self.log);
        Ok(())
    }

    /// Classifies what a failed `write` has already done to `target`, which decides whether it can
    /// be repeated safely. `result` is its byte count or negated error number.
    fn classify_progress(
        &self,
        target: &Target<'_>,
        write: &Write,
        plan: &WritePlan,
        result: i64,
    ) -> Progress {
        if result <= 0 {
            return Progress::Nothing;
        }
        if write.copies_from_descriptor {
            return Progress::Transferred;
        }
        if plan.pattern != Pattern::Append {
            return Progress::WrittenAtOffset;
        }

        let (old_size, new_size) = (plan.range.start, target.stat.version.size);
        if new_size == old_size {
            return Progress::AppendRejected;
        }
        // Appended bytes can be truncated only if no other process writes the file. That is unknown
        // for a file without a node, which is not tracked.
        let is_private = target
            .node
            .is_some_and(|node| !self.log.state().changes[node].sharing.is_contended);
        let has_foreign_bytes = new_size > old_size + result as u64;
        if is_private && !has_foreign_bytes {
            Progress::AppendedAlone
        } else {
            Progress::AppendedAmongOthers
        }
    }

    /// Collects the state of the open file that a [`WritePlan`] for `write` depends on. `flags` are
    /// the file's status flags, from `F_GETFL`.
    fn examine_open_file(&self, target: &Target<'_>, write: &Write, flags: OFlags) -> OpenFile {
        let size = target.stat.version.size;
        let position = (&write.file).stream_position().unwrap_or(0);
        // Other processes also write to the job's redirected standard output or error. A plain
        // write at the end of such a file therefore counts as an append, even without `O_APPEND`.
        let continues_output = target.output.is_some()
            && write.offset.is_none()
            && !requests_append(write, flags)
            && is_at_end(&write.file, position, size);
        OpenFile {
            flags,
            position,
            size,
            mode: target.stat.mode,
            is_rolled_back: target.is_rolled_back(),
            continues_output,
        }
    }

    /// Carries out `write` according to `plan`: saves the bytes that it overwrites, records the
    /// change, has it made, and records the new version. Returns a byte count or a negated error
    /// number.
    fn execute_write(
        &self,
        caller: &mut dyn Caller,
        target: &mut Target<'_>,
        write: &Write,
        plan: &WritePlan,
    ) -> Result<i64> {
        if plan.method == Method::FilteredAppend {
            // `emulate` passes the program's buffer in parts, each of which gets its own record.
            return write.emulate(|bytes| self.append_filtered(&*caller, target, write, bytes));
        }
        let size = target.stat.version.size;
        self.old_contents.save(target, plan.range.clone())?;
        target.begin_change(self.log, ChangeKind::Write, size.max(plan.range.end))?;

        // Note the changed bytes for the next checkpoint. A write beyond the end of the file also
        // adds the hole before it.
        let changed = plan.range.start.min(size)..plan.range.end;
        if plan.pattern == Pattern::Append {
            self.log.state().on_appended(target.stat.id, changed);
        } else {
            self.log.state().on_written(target.stat.id, changed);
        }

        let result = if plan.method == Method::Emulate {
            write.emulate(|bytes| Ok(write_once(write, bytes)))?
        } else {
            // There is no result if the thread has died, and then no thread receives this value.
            caller.execute().unwrap_or(0)
        };
        target.end_change(self.log);
        Ok(result)
    }

    /// Records and performs an append of `bytes` for the program, but drops those that the file
    /// still has from before a rollback.
    ///
    /// The inner result is the program's, in which the dropped bytes count as written.
    fn append_filtered(
        &self,
        caller: &dyn Caller,
        target: &mut Target<'_>,
        write: &Write,
        bytes: &[u8],
    ) -> Result<io::Result<usize>> {
        let id = target.stat.id;
        let size = target.stat.version.size;
        // This is `None` if nothing is to be dropped, which is the usual case.
        let without_repeated = self.shared_logs.drop_repeated(caller, id, bytes);
        let new_bytes = without_repeated.as_deref().unwrap_or(bytes);
        if new_bytes.is_empty() {
            return Ok(Ok(bytes.len()));
        }

        // Record the first bytes, by which a rollback can find this append among those of others.
        let head = Head {
            offset: size,
            bytes: new_bytes[..new_bytes.len().min(HEAD_BYTES)].to_vec(),
        };
        target.begin_change(
            self.log,
            ChangeKind::Append(head),
            size + new_bytes.len() as u64,
        )?;
        let result = write_once(write, new_bytes);
        let appended = result.as_ref().ok().map(|count| {
            self.record_completed_append(target, appended_range(write, size, *count as u64))
        });
        target.end_change(self.log);
        if let Some(output) = target.output
            && let Some(Range { start, end }) = appended
        {
            output.on_appended(start, &new_bytes[..(end - start) as usize]);
        }

        // Report all bytes as written, except for those that a short write has left out.
        Ok(result.map(|written| {
            let left_out = new_bytes.len() - written;
            bytes.len().saturating_sub(left_out)
        }))
    }

    /// Records where an append to `target` has landed, and returns the part that the file system
    /// has accepted. `target` still has its earlier size.
    fn record_completed_append(&self, target: &Target<'_>, mut appended: Range<u64>) -> Range<u64> {
        let (id, old_size) = (target.stat.id, target.stat.version.size);
        // Reading the size flushes the bytes to a file server, which may reject them. The file
        // then shrinks again, and that must not count as a truncation by another process.
        if target.file_system == FileSystem::Caching
            && let Ok(flushed) = Stat::of(target.file)
            && appended.contains(&flushed.version.size)
        {
            appended.end = flushed.version.size;
        }
        if appended.start != old_size {
            // Another process has changed the size since it was read. Record that first, so
            // that only `appended` is attributed to the job.
            let version = target.stat.version.with_size(appended.start);
            self.log.record_event(id, Event::Foreign(version));
        }
        self.log.record_own_append(id, appended.clone());
        appended
    }
}

/// Restores the file offset from `before` the failed `write`, because the program shares it. Then
/// fails with a full-disk error, which has the call retried after a checkpoint has freed space.
fn rewind_and_request_retry(
    write: &Write,
    before: OpenFile,
    failure: WriteFailure,
) -> Result<Outcome> {
    (&write.file)
        .seek(SeekFrom::Start(before.position))
        .context(INSPECT)?;
    Err(failure.into_error()).context("write a file")
}

/// Returns whether this process can make the program's `write` to `file`, which ends at the offset
/// `end`, with the same effect as the program's own call.
fn can_emulate(write: &Write, file: OpenFile, end: u64) -> bool {
    // This process cannot read the source of a call such as `sendfile`, and passes no `pwritev2`
    // flags.
    let is_plain_write = !write.copies_from_descriptor && write.flags == 0;
    // This process's buffer is not aligned for direct I/O.
    let needs_alignment = file.flags.contains(OFlags::DIRECT);
    // The program's `RLIMIT_FSIZE` does not apply to this process.
    let exceeds_limit = end > write.size_limit;
    // This process may be privileged enough to keep a set-ID bit that the write should clear.
    let has_set_id_bit = file.mode & (S_ISUID | S_ISGID) != 0;
    is_plain_write && !needs_alignment && !exceeds_limit && !has_set_id_bit
}

/// Returns whether the kernel appends `write` to an open file with the status `flags`.
fn requests_append(write: &Write, flags: OFlags) -> bool {
    write.flags & RWF_APPEND != 0
        || (flags.contains(OFlags::APPEND) && write.flags & RWF_NOAPPEND == 0)
}

/// Returns where `write` has just appended `count` bytes to a file that had `old_size` bytes. The
/// file offset shows that even if another process has appended first. Without it, assumes that
/// none has.
fn appended_range(write: &Write, old_size: u64, count: u64) -> Range<u64> {
    let position = match write.offset {
        None => (&write.file).stream_position().ok(),
        // `pwrite` also appends, but leaves the file offset unchanged.
        Some(_) => None,
    };
    let end = position.unwrap_or(old_size + count);
    end.saturating_sub(count)..end
}

/// Returns whether `position` is the end of a file that has just had `size` bytes. Another process
/// may have written through the same open file description since.
fn is_at_end(file: &File, position: u64, size: u64) -> bool {
    position == size
        || position > size && Stat::of(file).is_ok_and(|it| it.version.size >= position)
}

/// Writes `bytes` as the program's call would.
fn write_once(write: &Write, bytes: &[u8]) -> io::Result<usize> {
    match write.offset {
        Some(offset) => write.file.write_at(bytes, offset),
        None => (&write.file).write(bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::Method::*;
    use super::Pattern::*;
    use super::*;

    /// Changes a write of 10 bytes at the end of a file with 100 bytes.
    type Variation = fn(&mut Write, &mut OpenFile);

    #[test]
    fn a_failed_write_is_retried_only_if_safe_and_no_flush_error_is_dropped() {
        use Reaction::{Retry, ReturnResult, TruncateAndRetry};
        use libc::{EDQUOT, EIO, ENOSPC};

        let flush = |errno: i32| WriteFailure::Flush(io::Error::from_raw_os_error(errno));
        let report = |errno: i32| Reaction::ReportError(-i64::from(errno));
        for full in [ENOSPC, EDQUOT] {
            #[rustfmt::skip]
            let cases = [
                // The progress, and the reactions to a full disk in the write and in the flush.
                (Progress::Nothing, Retry, report(full)),
                (Progress::WrittenAtOffset, Retry, Retry),
                (Progress::AppendRejected, Retry, Retry),
                (Progress::AppendedAlone, TruncateAndRetry, TruncateAndRetry),
                (Progress::AppendedAmongOthers, ReturnResult, report(full)),
                // A transfer that has moved bytes is never retried, whether it is short or not.
                (Progress::Transferred, ReturnResult, report(full)),
            ];
            for (progress, after_write, after_flush) in cases {
                let react = |failure: WriteFailure| failure.reaction(progress);
                assert_eq!(react(WriteFailure::OutOfSpace), after_write, "{progress:?}");
                assert_eq!(react(flush(full)), after_flush, "{progress:?}");
                assert_eq!(react(flush(EIO)), report(EIO), "{progress:?}");
            }
        }
    }

    #[test]
    fn writes_are_classified() {
        #[rustfmt::skip]
        let cases: [(Variation, Pattern, Method, u64); 16] = [
            (|_, _| {}, Extend, Emulate, 100),
            (|_, file| file.position = 5, Seek, Emulate, 5),
            (|write, _| write.offset = Some(200), Seek, Emulate, 200),
            (|write, _| write.length = EMULATED_BYTES_MAX + 1, Extend, Execute, 100),
            (|write, _| write.copies_from_descriptor = true, Extend, Execute, 100),
            (|write, _| write.size_limit = 109, Extend, Execute, 100),
            (|write, _| write.size_limit = 110, Extend, Emulate, 100),
            (|_, file| file.flags = OFlags::DIRECT, Extend, Execute, 100),
            (|_, file| file.mode |= S_ISUID, Extend, Execute, 100),
            (|_, file| file.continues_output = true, Append, FilteredAppend, 100),
            (|write, _| write.flags = RWF_APPEND, Append, Execute, 100),
            (|_, file| file.flags = OFlags::APPEND, Append, FilteredAppend, 100),
            (|write, file| { file.flags = OFlags::APPEND; write.offset = Some(5) }, Append, FilteredAppend, 100),
            (|write, file| { file.flags = OFlags::APPEND; write.length = 1 << 30 }, Append, FilteredAppend, 100),
            (|write, file| { file.flags = OFlags::APPEND; write.flags = RWF_NOAPPEND }, Extend, Execute, 100),
            (|_, file| { file.flags = OFlags::APPEND; file.is_rolled_back = false }, Append, Emulate, 100),
        ];
        for (index, (vary, pattern, method, start)) in cases.into_iter().enumerate() {
            let mut write = Write {
                file: File::open("/dev/null").unwrap(),
                length: 10,
                read: Box::new(|_, _| Ok(())),
                offset: None,
                flags: 0,
                size_limit: u64::MAX,
                copies_from_descriptor: false,
            };
            let mut file = OpenFile {
                flags: OFlags::empty(),
                position: 100,
                size: 100,
                mode: 0o644,
                is_rolled_back: true,
                continues_output: false,
            };
            vary(&mut write, &mut file);
            let range = start..start + write.length;
            let expected = WritePlan {
                pattern,
                method,
                range,
            };
            assert_eq!(WritePlan::new(&write, file), expected, "case {index}");
        }
    }
}
