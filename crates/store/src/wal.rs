//! The end of the log that is being written: appends by stores, seals full segments, and has the
//! next one ready before it is needed.
//!
//! ```text
//!           half full, or too little
//!           for the largest commit         ready              no room for a record
//!  no spare ────────────────────▶ preparing ───▶ spare ready ────────────────────▶ no spare
//!     ▲                             │ failed
//!     └────── a second later ───────┘
//! ```
//!
//! A sync in the background covers what was appended before it began. One is under way at a time;
//! who asks meanwhile is served by the next one.
//!
//! **Invariant**: nothing here needs disk space that was not allocated before. Where a commit
//! would leave less than the reserve, [`Wal::commit_capacity`] refuses it, so that members can come and go
//! while the disk is full.

use std::sync::Arc;
use std::time::Duration;
use std::{io, mem};

use plurix_wire::wal_record::{RECORD_BYTES_MAX, Record, Stamp};
use plurix_wire::{ClusterId, CommitNumber, Durability};

use crate::disk::{Disk, NewSegment, SegmentFile, UnsyncedRange};
use crate::error::{AppendError, FileError};
use crate::manifest::LogPosition;
use crate::record_order;
use crate::segment::{self, SEAL_OFFSET, SEGMENT_HEADER_BYTES, START_MARKER_OFFSET};

/// Bytes kept for control records, about 1,600 of them; less in tiny segments.
const RESERVE_BYTES_MAX: u64 = 64 << 10;
/// How long the disk is left alone after it had no room for a segment.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the log can go on once the current segment is full.
#[derive(Debug, Clone)]
pub enum LogSpace {
    /// The current segment will do for a while, or the next one is ready.
    Available,
    /// The next segment is being prepared; a commit that does not fit may wait for it.
    Preparing,
    /// The next segment could not be prepared; tried again every second.
    DiskFull(Arc<io::Error>),
}

/// How new segments are made.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SegmentConfig {
    pub(crate) cluster: ClusterId,
    pub(crate) segment_bytes: u64,
    /// The largest record of a commit.
    pub(crate) record_bytes_max: u64,
    pub(crate) durability: Durability,
}

impl SegmentConfig {
    /// Segment `index`, not begun.
    pub(crate) fn segment(&self, index: u64) -> NewSegment {
        let Self {
            cluster,
            segment_bytes: bytes,
            durability,
            ..
        } = *self;
        NewSegment {
            name: segment::name(index),
            bytes,
            header: segment::StaticHeader {
                index,
                bytes,
                cluster,
            }
            .encode(),
            zero_fill: durability == Durability::Durable,
        }
    }

    /// Segment 1, begun after nothing.
    pub(crate) fn first_segment(&self) -> NewSegment {
        let mut new = self.segment(1);
        let marker = segment::encode_start_marker(1, Stamp::default(), CommitNumber(0));
        new.header[START_MARKER_OFFSET..SEAL_OFFSET].copy_from_slice(&marker);
        new
    }

    /// Bytes that only control records may use.
    fn reserve(&self) -> u64 {
        (self.segment_bytes / 16).min(RESERVE_BYTES_MAX)
    }
}

/// What a segment holds beside its largest record, at most.
pub(crate) const SEGMENT_OVERHEAD_BYTES: u64 =
    SEGMENT_HEADER_BYTES as u64 + RESERVE_BYTES_MAX + 4096;

/// The shortest segment that holds a commit record of `record_bytes_max` and the reserve.
pub(crate) fn segment_bytes_min(record_bytes_max: u64) -> u64 {
    let used = SEGMENT_HEADER_BYTES as u64 + record_bytes_max;
    (used + RESERVE_BYTES_MAX)
        .min(used * 16 / 15 + 1)
        .next_multiple_of(4096)
}

/// Where the log ends.
pub(crate) struct LogEnd {
    /// The last segment.
    pub(crate) index: u64,
    /// Its length.
    pub(crate) bytes: u64,
    /// Where the next record goes.
    pub(crate) offset: u64,
    /// Where the record before stands; zero if there is none in this segment.
    pub(crate) last_offset: u64,
    /// The stamp of the last record.
    pub(crate) last: Stamp,
    /// The newest commit known to be on disk.
    pub(crate) synced: CommitNumber,
    /// What earlier processes may have left in the kernel's cache.
    pub(crate) unsynced: Vec<UnsyncedRange>,
}

/// The log, open for appending.
pub(crate) struct Wal<F> {
    /// The last segment.
    file: F,
    end: LogEnd,
    config: SegmentConfig,
    spare: Option<F>,
    space: LogSpace,
    /// The earliest time to try for a spare segment again.
    retry_at: Duration,
    scratch: Vec<u8>,
    /// The newest commit that the sync in the background covers, and where the log ended when it
    /// began.
    syncing: Option<(CommitNumber, LogPosition)>,
    /// Everything before this was brought on disk by this process.
    synced_position: LogPosition,
    /// Whether another one is wanted when it has ended.
    sync_queued: bool,
    failed: Option<FileError>,
}

impl<F: SegmentFile> Wal<F> {
    pub(crate) fn new(file: F, end: LogEnd, config: SegmentConfig) -> Self {
        assert!(end.offset >= SEGMENT_HEADER_BYTES as u64 && end.offset <= end.bytes);
        Self {
            file,
            end,
            config,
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

    pub(crate) fn last(&self) -> Stamp {
        self.end.last
    }

    pub(crate) fn synced(&self) -> CommitNumber {
        self.end.synced
    }

    pub(crate) fn is_syncing(&self) -> bool {
        self.syncing.is_some()
    }

    /// Whether every record before `position` is on disk.
    pub(crate) fn is_synced(&self, position: LogPosition) -> bool {
        self.synced_position >= position
    }

    /// Where the log ends.
    pub(crate) fn position(&self) -> LogPosition {
        LogPosition {
            segment: self.end.index,
            offset: self.end.offset,
            last_offset: self.end.last_offset,
        }
    }

    /// Segments before `index` are removed.
    pub(crate) fn forget_before(&mut self, index: u64) {
        let first = segment::name(index);
        self.end.unsynced.retain(|range| range.name >= first);
    }

    pub(crate) fn space(&self) -> &LogSpace {
        &self.space
    }

    /// Bytes that the next control record may take.
    pub(crate) fn control_capacity(&self) -> u64 {
        let remaining = self.end.bytes - self.end.offset;
        let spare = self.spare.as_ref().map_or(0, |_| {
            self.config.segment_bytes - SEGMENT_HEADER_BYTES as u64
        });
        remaining.max(spare)
    }

    /// Bytes that the next commit may take.
    pub(crate) fn commit_capacity(&self) -> u64 {
        self.control_capacity()
            .saturating_sub(self.config.reserve())
    }

    /// Stores `record` behind the last one.
    pub(crate) fn append(
        &mut self,
        disk: &mut impl Disk<File = F>,
        record: &Record,
    ) -> Result<(), AppendError> {
        self.check_not_failed()?;
        if let Err(rule) = record_order::check(&self.end.last, record) {
            panic!(
                "{:?} may not follow {:?}: {rule}",
                record.stamp, self.end.last
            );
        }
        let bytes = record.encoded_bytes();
        assert!(
            bytes <= RECORD_BYTES_MAX,
            "a record of {bytes} bytes could not be read again"
        );
        assert!(
            bytes as u64 <= self.control_capacity(),
            "room is reserved before a record is appended"
        );
        if bytes as u64 > self.end.bytes - self.end.offset {
            self.rotate(disk);
        }
        let LogEnd {
            index,
            offset,
            synced,
            ..
        } = self.end;
        self.scratch.clear();
        record.encode(index, synced, &mut self.scratch);
        write_first_word_last(&mut self.file, offset, &self.scratch);
        self.end.offset += bytes as u64;
        self.end.last_offset = offset;
        self.end.last = record.stamp;
        Ok(())
    }

    /// Seals the current segment and goes on in the spare one. The seal comes first: a reader that
    /// finds a segment begun, but none sealed before it, knows that something is missing.
    fn rotate(&mut self, disk: &mut impl Disk<File = F>) {
        let mut next = self.spare.take().expect("free() counted the spare segment");
        let LogEnd {
            index,
            offset,
            last,
            synced,
            ..
        } = self.end;
        self.file
            .publish(SEAL_OFFSET as u64, segment::encode_seal(index, offset));
        let marker = segment::encode_start_marker(index + 1, last, synced);
        write_first_word_last(&mut next, START_MARKER_OFFSET as u64, &marker);
        disk.retire(mem::replace(&mut self.file, next));
        self.end.index = index + 1;
        self.end.bytes = self.config.segment_bytes;
        self.end.offset = SEGMENT_HEADER_BYTES as u64;
        self.end.last_offset = 0;
    }

    /// Has the next segment prepared in time.
    pub(crate) fn maintain(&mut self, disk: &mut impl Disk<File = F>, now: Duration) -> &LogSpace {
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
            LogSpace::Available | LogSpace::DiskFull(_) => {
                if self.should_prepare_segment(now) {
                    disk.start_create(self.config.segment(self.end.index + 1));
                    self.space = LogSpace::Preparing;
                }
            }
        }
        &self.space
    }

    /// Whether [`maintain`](Self::maintain) would begin to prepare a segment.
    pub(crate) fn should_prepare_segment(&self, now: Duration) -> bool {
        let is_preparing = matches!(self.space, LogSpace::Preparing);
        self.needs_spare() && !is_preparing && now >= self.retry_at && self.failed.is_none()
    }

    fn needs_spare(&self) -> bool {
        let needed = self.config.record_bytes_max + self.config.reserve();
        let remaining = self.end.bytes - self.end.offset;
        self.spare.is_none() && remaining < needed.max(self.end.bytes / 2)
    }

    /// Prepares the next segment at once if control records might not fit the current one. A full
    /// disk is no failure yet.
    pub(crate) fn ensure_reserve(&mut self, disk: &mut impl Disk<File = F>) {
        if self.commit_capacity() > 0 {
            return;
        }
        match disk.create(self.config.segment(self.end.index + 1)) {
            Ok(file) => self.spare = Some(file),
            Err(error) => self.space = LogSpace::DiskFull(Arc::new(error)),
        }
    }

    /// Brings everything appended on disk.
    pub(crate) fn sync(
        &mut self,
        disk: &mut impl Disk<File = F>,
    ) -> Result<CommitNumber, AppendError> {
        self.check_not_failed()?;
        if let Err(error) = self.sync_files(disk) {
            return Err(self.fail(error));
        }
        Ok(self.mark_synced(self.end.last.number, self.position()))
    }

    /// A sync under way is waited for, since the kernel tells a failure to one of two alone.
    fn sync_files(&mut self, disk: &mut impl Disk<File = F>) -> Result<(), FileError> {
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

    /// Begins to bring everything appended on disk.
    pub(crate) fn start_sync(&mut self, disk: &mut impl Disk<File = F>) -> Result<(), AppendError> {
        self.check_not_failed()?;
        if self.syncing.is_some() {
            self.sync_queued = true;
            return Ok(());
        }
        disk.start_sync(&self.file, self.end.unsynced.clone());
        self.syncing = Some((self.end.last.number, self.position()));
        Ok(())
    }

    /// How the sync in the background ended, if it has; begins the next one if it is wanted.
    pub(crate) fn poll_sync(
        &mut self,
        disk: &mut impl Disk<File = F>,
    ) -> Option<Result<CommitNumber, AppendError>> {
        let (number, position) = self.syncing?;
        let outcome = disk.poll_sync()?;
        self.syncing = None;
        let again = mem::take(&mut self.sync_queued);
        if let Err(error) = self.check_not_failed() {
            return Some(Err(error));
        }
        if let Err(error) = outcome {
            let error = disk
                .directory()
                .file_error("sync", segment::DIRECTORY, error);
            return Some(Err(self.fail(error)));
        }
        if again {
            self.start_sync(disk).expect("the log has not failed");
        }
        Some(Ok(self.mark_synced(number, position)))
    }

    /// The newest commit known to be on disk, now that `number` is, and all before `position`.
    fn mark_synced(&mut self, number: CommitNumber, position: LogPosition) -> CommitNumber {
        self.synced_position = self.synced_position.max(position);
        self.end.unsynced.clear();
        self.end.synced = self.end.synced.max(number);
        self.end.synced
    }

    /// From now on nothing is appended: what of the log is on disk is unknown.
    fn fail(&mut self, error: FileError) -> AppendError {
        self.failed = Some(error.clone());
        AppendError::Failed(error)
    }

    fn check_not_failed(&self) -> Result<(), AppendError> {
        let failed = self.failed.clone();
        failed.map_or(Ok(()), |error| Err(AppendError::Failed(error)))
    }
}

/// Stores `bytes`, of which the first word tells a reader that the others are there.
pub(crate) fn write_first_word_last(file: &mut impl SegmentFile, offset: u64, bytes: &[u8]) {
    let (word, rest) = bytes.split_at(8);
    file.write(offset + 8, rest);
    file.publish(
        offset,
        u64::from_le_bytes(word.try_into().expect("eight bytes")),
    );
}
