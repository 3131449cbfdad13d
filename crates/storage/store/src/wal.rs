//! Write side of the write-ahead log (WAL). Appends records to the mapped tail segment, seals full
//! segments, and preallocates the next (spare) segment before it is needed.
//!
//! ```text
//!           half full, or too full
//!           for the largest commit         ready              record does not fit
//!  no spare ────────────────────▶ preparing ───▶ spare ready ────────────────────▶ no spare
//!     ▲                             │ failed
//!     └────── a second later ───────┘
//! ```
//!
//! A background sync covers the records appended before it started. Only one sync runs at a time,
//! and requests that arrive meanwhile are served by the next one (group commit).
//!
//! **Invariant**: appends use only preallocated disk space. [`Wal::commit_capacity`] excludes a
//! reserve for control records, so members can still join and leave while the disk is full.

use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use plurix_wire::CommitNumber;
use plurix_wire::wal_record::{RECORD_BYTES_MAX, Record, Stamp};

use crate::disk::{Disk, SegmentFile, UnsyncedRange};
use crate::error::{AppendError, FileError};
use crate::manifest::LogPosition;
use crate::options::Options;
use crate::record_order;
use crate::segment::{self, SEAL_OFFSET, SEGMENT_HEADER_BYTES, START_MARKER_OFFSET};

/// Space reserved for control records, enough for about 1,600. Very small segments reserve less.
const RESERVE_BYTES_MAX: u64 = 64 << 10;
/// Delay before retrying a failed segment allocation.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the WAL can continue when its current segment is full.
#[derive(Debug, Clone)]
pub enum LogSpace {
    /// The current segment has enough free space, or the next segment is ready.
    Available,
    /// The next segment is being prepared; a commit that does not fit may wait for it.
    Preparing,
    /// The next segment could not be allocated. Allocation is retried every second.
    DiskFull(Arc<io::Error>),
}

/// Maximum bytes that a segment needs in addition to its largest record.
pub(crate) const SEGMENT_OVERHEAD_BYTES: u64 =
    SEGMENT_HEADER_BYTES as u64 + RESERVE_BYTES_MAX + 4096;

/// Returns the smallest segment size that fits a record of `record_bytes_max` plus the reserve.
pub(crate) fn segment_bytes_min(record_bytes_max: u64) -> u64 {
    let used = SEGMENT_HEADER_BYTES as u64 + record_bytes_max;
    (used + RESERVE_BYTES_MAX)
        .min(used * 16 / 15 + 1)
        .next_multiple_of(4096)
}

/// State of the end of the WAL.
pub(crate) struct LogEnd {
    /// Index of the last segment.
    pub(crate) index: u64,
    /// Length of the last segment in bytes.
    pub(crate) bytes: u64,
    /// Offset at which the next record will be written.
    pub(crate) offset: u64,
    /// Offset of the last record, or zero if the segment is empty.
    pub(crate) last_offset: u64,
    /// The stamp of the last record.
    pub(crate) last: Stamp,
    /// The latest commit known to be on disk.
    pub(crate) synced: CommitNumber,
    /// Ranges written by earlier processes that may exist only in the page cache.
    pub(crate) unsynced: Vec<UnsyncedRange>,
}

/// The write-ahead log, open for appending.
pub(crate) struct Wal<D: Disk> {
    /// The segment that is being appended to.
    file: D::File,
    pub(crate) end: LogEnd,
    options: Options,
    spare: Option<D::File>,
    pub(crate) space: LogSpace,
    /// Earliest time at which to retry allocating a spare segment.
    retry_at: Duration,
    scratch: Vec<u8>,
    /// Latest commit and WAL position that the running background sync covers.
    pub(crate) syncing: Option<(CommitNumber, LogPosition)>,
    /// This process has synced all records before this position.
    synced_position: LogPosition,
    /// Whether to start another background sync when the current one completes.
    sync_queued: bool,
    failed: Option<FileError>,
}

impl<D: Disk> Wal<D> {
    pub(crate) fn new(file: D::File, end: LogEnd, options: Options) -> Self {
        assert!(end.offset >= SEGMENT_HEADER_BYTES as u64 && end.offset <= end.bytes);
        Self {
            file,
            end,
            options,
            spare: None,
            space: LogSpace::Available,
            retry_at: Duration::ZERO,
            scratch: Vec::new(),
            syncing: None,
            synced_position: LogPosition::default(),
            sync_queued: false,
            failed: None,
        }
    }

    /// Whether every record before `position` is on disk.
    pub(crate) fn is_synced(&self, position: LogPosition) -> bool {
        self.synced_position >= position
    }

    /// Returns the position after the last record.
    pub(crate) fn position(&self) -> LogPosition {
        LogPosition {
            segment: self.end.index,
            offset: self.end.offset,
            last_offset: self.end.last_offset,
        }
    }

    /// Forgets the unsynced ranges of the segments before `index`, which are being removed.
    pub(crate) fn forget_before(&mut self, index: u64) {
        let first = segment::name(index);
        self.end.unsynced.retain(|range| range.name >= first);
    }

    /// Returns the maximum size in bytes of the next control record.
    pub(crate) fn control_capacity(&self) -> u64 {
        let remaining = self.end.bytes - self.end.offset;
        let spare = self.options.segment_bytes - SEGMENT_HEADER_BYTES as u64;
        remaining.max(if self.spare.is_some() { spare } else { 0 })
    }

    /// Returns the maximum size in bytes of the next commit record.
    pub(crate) fn commit_capacity(&self) -> u64 {
        self.control_capacity().saturating_sub(self.reserve())
    }

    /// Returns the number of bytes that only control records may use.
    fn reserve(&self) -> u64 {
        (self.options.segment_bytes / 16).min(RESERVE_BYTES_MAX)
    }

    /// Appends `record`, switching to the spare segment if necessary.
    pub(crate) fn append(&mut self, disk: &mut D, record: &Record) -> Result<(), AppendError> {
        self.check_not_failed()?;
        let last = self.end.last;
        if let Err(rule) = record_order::check(&last, record) {
            panic!("{:?} may not follow {last:?}: {rule}", record.stamp);
        }
        let bytes = record.encoded_bytes();
        assert!(
            bytes <= RECORD_BYTES_MAX,
            "a record of {bytes} bytes exceeds the maximum size that replay accepts"
        );
        assert!(
            bytes as u64 <= self.control_capacity(),
            "the caller must check the log capacity before appending"
        );
        if bytes as u64 > self.end.bytes - self.end.offset {
            self.rotate(disk);
        }
        let (index, offset) = (self.end.index, self.end.offset);
        self.scratch.clear();
        record.encode(index, self.end.synced, &mut self.scratch);
        write_first_word_last(&mut self.file, offset, &self.scratch);
        self.end.offset += bytes as u64;
        self.end.last_offset = offset;
        self.end.last = record.stamp;
        Ok(())
    }

    /// Seals the current segment and switches to the spare. The seal is written first, so a started
    /// segment whose predecessor is unsealed indicates lost data.
    fn rotate(&mut self, disk: &mut D) {
        let mut next = self.spare.take().expect("the capacity includes a spare");
        let index = self.end.index;
        let seal = segment::encode_seal(index, self.end.offset);
        self.file.publish(SEAL_OFFSET as u64, seal);
        let marker = segment::encode_start_marker(index + 1, self.end.last);
        write_first_word_last(&mut next, START_MARKER_OFFSET as u64, &marker);
        disk.retire(mem::replace(&mut self.file, next));
        self.end.index = index + 1;
        self.end.bytes = self.options.segment_bytes;
        self.end.offset = SEGMENT_HEADER_BYTES as u64;
        self.end.last_offset = 0;
    }

    /// Preallocates the next segment in the background when the current one is filling up.
    pub(crate) fn maintain(&mut self, disk: &mut D, now: Duration) -> &LogSpace {
        match &self.space {
            LogSpace::Preparing => match disk.poll_create() {
                None => {}
                Some(Ok(file)) => {
                    self.spare = Some(file);
                    self.space = LogSpace::Available;
                }
                Some(Err(error)) => {
                    self.space = LogSpace::DiskFull(Arc::new(error));
                    self.retry_at = now + RETRY_INTERVAL;
                }
            },
            _ if self.should_prepare_segment(now) => {
                disk.start_create(self.options.segment(self.end.index + 1));
                self.space = LogSpace::Preparing;
            }
            LogSpace::Available | LogSpace::DiskFull(_) => {}
        }
        &self.space
    }

    /// Returns whether [`maintain`](Self::maintain) would start preparing a segment.
    pub(crate) fn should_prepare_segment(&self, now: Duration) -> bool {
        let is_preparing = matches!(self.space, LogSpace::Preparing);
        self.needs_spare() && !is_preparing && now >= self.retry_at && self.failed.is_none()
    }

    fn needs_spare(&self) -> bool {
        let needed = self.options.record_bytes_max() + self.reserve();
        let remaining = self.end.bytes - self.end.offset;
        self.spare.is_none() && remaining < needed.max(self.end.bytes / 2)
    }

    /// Creates the next segment synchronously if the current one has only the reserve left. A full
    /// disk is recorded but is not an error yet.
    pub(crate) fn ensure_reserve(&mut self, disk: &mut D) {
        if self.commit_capacity() > 0 {
            return;
        }
        match disk.create(self.options.segment(self.end.index + 1)) {
            Ok(file) => self.spare = Some(file),
            Err(error) => self.space = LogSpace::DiskFull(Arc::new(error)),
        }
    }

    /// Syncs all appended records and returns the latest durable commit.
    pub(crate) fn sync(&mut self, disk: &mut D) -> Result<CommitNumber, AppendError> {
        self.check_not_failed()?;
        self.sync_files(disk).map_err(|error| self.fail(error))?;
        Ok(self.mark_synced(self.end.last.number, self.position()))
    }

    /// Syncs all segments. Waits for a running background sync first, because the kernel reports a
    /// write-back error to only one of two concurrent syncs.
    fn sync_files(&mut self, disk: &mut D) -> Result<(), FileError> {
        let directory = disk.directory();
        let failed = |name: &str, error| directory.file_error("sync", name, error);
        for range in &self.end.unsynced {
            let written = disk.rewrite(range);
            written.map_err(|error| failed(&range.name, error))?;
        }
        let retired = disk.finish_syncs();
        retired.map_err(|error| failed(segment::DIRECTORY, error))?;
        let synced = self.file.sync();
        synced.map_err(|error| failed(&segment::name(self.end.index), error))
    }

    /// Starts a background sync of all appended records, or queues one if a sync is running.
    pub(crate) fn start_sync(&mut self, disk: &mut D) -> Result<(), AppendError> {
        self.check_not_failed()?;
        if self.syncing.is_some() {
            self.sync_queued = true;
            return Ok(());
        }
        disk.start_sync(&self.file, self.end.unsynced.clone());
        self.syncing = Some((self.end.last.number, self.position()));
        Ok(())
    }

    /// Takes the result of the background sync if it has completed, and starts the queued sync, if
    /// any.
    pub(crate) fn poll_sync(&mut self, disk: &mut D) -> Option<Result<CommitNumber, AppendError>> {
        let (number, position) = self.syncing?;
        let outcome = disk.poll_sync()?;
        self.syncing = None;
        let again = mem::take(&mut self.sync_queued);
        if let Err(error) = self.check_not_failed() {
            return Some(Err(error));
        }
        if let Err(error) = outcome {
            let directory = disk.directory();
            let error = directory.file_error("sync", segment::DIRECTORY, error);
            return Some(Err(self.fail(error)));
        }
        if again {
            self.start_sync(disk).expect("the log has not failed");
        }
        Some(Ok(self.mark_synced(number, position)))
    }

    /// Records that commit `number` and all records before `position` are durable. Returns the
    /// latest durable commit.
    fn mark_synced(&mut self, number: CommitNumber, position: LogPosition) -> CommitNumber {
        self.synced_position = self.synced_position.max(position);
        self.end.unsynced.clear();
        self.end.synced = self.end.synced.max(number);
        self.end.synced
    }

    /// Marks the WAL as failed. Further appends are rejected, because its on-disk state is unknown.
    fn fail(&mut self, error: FileError) -> AppendError {
        self.failed = Some(error.clone());
        AppendError::Failed(error)
    }

    fn check_not_failed(&self) -> Result<(), AppendError> {
        let failed = self.failed.clone();
        failed.map_or(Ok(()), |error| Err(AppendError::Failed(error)))
    }
}

/// Writes `bytes` with the first word last, so that a reader that sees the first word also sees the
/// rest.
pub(crate) fn write_first_word_last(file: &mut impl SegmentFile, offset: u64, bytes: &[u8]) {
    let (word, rest) = bytes.split_first_chunk().expect("at least one word");
    file.write(offset + 8, rest);
    file.publish(offset, u64::from_le_bytes(*word));
}
