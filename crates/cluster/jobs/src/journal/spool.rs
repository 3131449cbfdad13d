//! The files that hold the large entries of a [`Journal`](super::Journal).
//!
//! The spooled entries form one sequence of bytes, which is stored in numbered *segment* files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use plurix::private;
use rustix::fs::{CWD, OFlags, RenameFlags, renameat_with};

use super::Entry;
use crate::JobError;

/// Smaller entries are stored in the heap.
const SPOOLED_BYTES_MIN: usize = 64 << 10;
/// A segment contains the entries that start in a range of this size.
pub(super) const SEGMENT_BYTES: u64 = 8 << 20;
/// Maximum number of segments that wait to be reused.
const SPARE_SEGMENTS: u64 = 16;

/// The segments of a journal. Only one thread at a time may write to them.
#[derive(Debug, PartialEq, Eq)]
pub struct Spool {
    /// `None` if the journal stores all entries in the heap.
    pub(super) directory: Option<PathBuf>,
    /// The offsets of the first spooled entry and of the next one.
    pub(super) used: Range<u64>,
    /// Whether new entries must survive a power failure.
    pub(super) is_durable: bool,
}

/// An entry that is ready for [`Journal::push_staged`](super::Journal::push_staged).
#[derive(Debug)]
pub struct Staged<'a> {
    pub(super) bytes: &'a [u8],
    /// The CRC-32 of the bytes.
    pub crc: u32,
    /// The offset of a spooled entry, or `None` if the heap must store the bytes.
    pub(super) offset: Option<u64>,
}

impl Spool {
    /// Returns whether [`stage`](Self::stage) waits for the disk.
    #[must_use]
    pub fn is_synced(&self) -> bool {
        self.is_durable && self.directory.is_some()
    }

    /// Stops syncing entries that can be [repaired](super::Journal::repair), unless the directory
    /// `is_on_file_server`. A server reports a failed write only to a sync.
    pub fn relax_durability(&mut self, is_on_file_server: fn(&Path) -> bool) {
        self.is_durable &= self.directory.as_deref().is_some_and(is_on_file_server);
    }

    /// Prepares `entries` for a journal, before the transaction that appends them. Large ones are
    /// written to files now, so that the heap needs only their offsets and checksums.
    ///
    /// This cannot fail: an entry that is small, or cannot be written or synced, gets no offset,
    /// which makes the heap store its bytes.
    pub fn stage<'a>(&mut self, entries: impl IntoIterator<Item = &'a [u8]>) -> Vec<Staged<'a>> {
        let mut unsynced = BTreeMap::new();
        let mut staged = Vec::new();
        for bytes in entries {
            let offset = self.used.end;
            let is_spooled =
                bytes.len() >= SPOOLED_BYTES_MIN && self.write(bytes, &mut unsynced).is_ok();
            staged.push(Staged {
                bytes,
                crc: crc32fast::hash(bytes),
                offset: is_spooled.then_some(offset),
            });
        }
        let has_sync_failed =
            self.is_durable && unsynced.values().try_for_each(File::sync_data).is_err();
        if has_sync_failed {
            for entry in &mut staged {
                entry.offset = None;
            }
        }
        staged
    }

    /// Returns the path of the segment for the entry that starts at `offset`.
    pub(super) fn segment(&self, offset: u64) -> PathBuf {
        let directory = self.directory.clone().unwrap_or_default();
        directory.join((offset / SEGMENT_BYTES).to_string())
    }

    /// Appends a journal entry's `bytes` to the *segment*, the numbered file in which the next
    /// offset falls. An entry is never split, so it may extend beyond the segment's nominal size.
    /// Adds the file to `unsynced`, so that the caller can sync each file once per batch.
    pub(super) fn write(
        &mut self,
        bytes: &[u8],
        unsynced: &mut BTreeMap<PathBuf, File>,
    ) -> io::Result<()> {
        let directory = self.directory.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let path = self.segment(self.used.end);
        let file = private::open_with(&path, OFlags::WRONLY | OFlags::CREATE)?;
        if self.is_durable && file.metadata()?.len() == 0 {
            // The file is new. Sync its directory and that one's parent, so that both names survive
            // a power failure.
            for ancestor in directory.ancestors().take(2) {
                File::open(ancestor)?.sync_all()?;
            }
        }
        file.write_all_at(bytes, self.used.end % SEGMENT_BYTES)?;
        unsynced.entry(path).or_insert(file);
        self.used.end += bytes.len() as u64;
        Ok(())
    }

    /// Reads the bytes of a journal `entry` that is stored in a file, and verifies them against the
    /// checksum in the heap, which also detects a truncated file.
    pub(super) fn read(&self, entry: Entry) -> Result<Vec<u8>, JobError> {
        let path = self.segment(entry.offset);
        let mut bytes = Vec::with_capacity(entry.length as usize);
        let read = private::open(&path).and_then(|mut file| {
            file.seek(SeekFrom::Start(entry.offset % SEGMENT_BYTES))?;
            file.take(entry.length.into()).read_to_end(&mut bytes)
        });
        match read {
            Ok(_) if crc32fast::hash(&bytes) == entry.crc => Ok(bytes),
            Ok(_) => Err(JobError::Spool(path, "wrong checksum".to_owned())),
            Err(error) => Err(JobError::Spool(path, error.to_string())),
        }
    }

    /// Renames the unused segment `garbage` to a future one, whose pages then need not be
    /// allocated. Returns `false` if there are enough spare segments.
    pub(crate) fn recycle(&self, garbage: &Path) -> bool {
        for distance in 1..=SPARE_SEGMENTS {
            let spare = self.segment(self.used.end + distance * SEGMENT_BYTES);
            if renameat_with(CWD, garbage, CWD, spare, RenameFlags::NOREPLACE).is_ok() {
                return true;
            }
        }
        false
    }

    /// Returns the segments whose entries have all been removed.
    pub(crate) fn garbage(&self) -> Vec<PathBuf> {
        self.segments_before(self.used.start / SEGMENT_BYTES)
    }

    /// Returns the segments that a journal does not need if it gets no further entries. For an
    /// empty journal, those include the current segment and the spare ones.
    pub(crate) fn final_garbage(&self) -> Vec<PathBuf> {
        if self.used.is_empty() {
            self.segments_before(u64::MAX)
        } else {
            self.garbage()
        }
    }

    /// Lists the journal's existing *segments*, which are files with numbers as names, whose
    /// numbers are below `end`. Errors only make the list incomplete, which at worst delays a
    /// deletion.
    fn segments_before(&self, end: u64) -> Vec<PathBuf> {
        let Some(Ok(files)) = self.directory.as_ref().map(std::fs::read_dir) else {
            return Vec::new();
        };
        let mut segments = Vec::new();
        for file in files.flatten() {
            let number = file.file_name().to_string_lossy().parse::<u64>();
            if number.is_ok_and(|number| number < end) {
                segments.push(file.path());
            }
        }
        segments
    }
}
