//! The region that holds the descriptors, contents and journals of all workers.
//!
//! ```text
//!   one worker's part:  | journal | record | record | ... | zeros |
//!   journal:            | length | age | entries |
//!   record:             | length of entry | length of contents | entry | contents |
//! ```
//!
//! Lengths are 64-bit integers. Records are only appended, and contents are updated in place. The
//! team's checkpoints save the modified pages of the region, and roll it back after a failure.
//!
//! Large contents are padded to whole pages, so that they can be written in the background.

use std::ops::Range;

use plurix::envelope::Format;
use plurix::team::{DeferredWrite, Region, Setup, Worker};
use serde::{Deserialize, Serialize};

use crate::descriptor::Descriptor;
use crate::error::{Error, Result};
use crate::state::DeviceState;

/// The envelope of each record's entry. Its version covers the whole region, because a restore
/// starts with the first record.
const FORMAT: Format = Format::new("GPU store", 1);
/// Space for descriptors and shaders that is added to each worker's capacity, in bytes.
const DESCRIPTOR_BYTES: usize = 1 << 20;
/// Size of the two integers at the start of the journal and of each record.
const HEADER_BYTES: usize = 16;
/// Minimum size of contents that are padded to whole pages.
const LARGE_BYTES: usize = 256 << 10;
const PAGE_BYTES: usize = 4 << 10;
/// Maximum number of bytes that are requested from a checkpoint together.
const FETCH_BYTES: usize = 8 << 20;
/// Alignment of a worker's part. It is the largest block size, so workers share no blocks.
const ALIGNMENT: usize = 64 << 10;

/// The size of a [`Store`] and the limits of its journals.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct StoreOptions {
    /// Maximum total size of one worker's buffers and textures, in bytes. Attachments do not count.
    pub capacity: usize,
    /// Maximum size of one worker's journal, in bytes. When the journal is full, the next
    /// checkpoint reads its resources back. Default: an eighth of the capacity, plus 64 KiB.
    pub journal_capacity: usize,
    /// Number of checkpoints after which journaled resources are read back. A recovery repeats the
    /// device's work of up to this many checkpoint intervals. Default: 32.
    pub read_back_interval: usize,
}

impl StoreOptions {
    /// Creates the options for `capacity` bytes of buffers and textures per worker.
    #[must_use]
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            journal_capacity: capacity / 8 + ALIGNMENT,
            read_back_interval: 32,
        }
    }
}

/// The heap memory in which the GPU objects of a team survive failures. Create it in
/// [`Program::setup`](plurix::team::Program::setup).
#[plurix::plain]
#[derive(Debug)]
pub struct Store {
    region: Region<u8>,
    pub(crate) journal_capacity: usize,
    pub(crate) read_back_interval: usize,
}

impl Store {
    /// Allocates one region for all workers.
    pub fn new(setup: &mut Setup<'_, '_>, options: &StoreOptions) -> plurix::Result<Self> {
        let padding = options.capacity / LARGE_BYTES * 2 * PAGE_BYTES;
        let bytes =
            (options.capacity).saturating_add(options.journal_capacity.saturating_add(padding));
        let bytes = bytes.saturating_add(DESCRIPTOR_BYTES + ALIGNMENT) / ALIGNMENT * ALIGNMENT;
        Ok(Self {
            region: setup.region(bytes.saturating_mul(setup.workers()))?,
            journal_capacity: options.journal_capacity,
            read_back_interval: options.read_back_interval,
        })
    }

    /// Opens a device, and recreates the objects that `worker` had at the checkpoint. Register the
    /// result in [`Program::restore`](plurix::team::Program::restore).
    ///
    /// If the adapter or its driver differs from the previous one, a warning is printed.
    ///
    /// # Errors
    /// [`Error::NoAdapter`]; or the error of an object that this device cannot create.
    pub fn restore(self, worker: &Worker<'_>) -> Result<DeviceState> {
        DeviceState::restore(worker, self)
    }
}

/// The part of a record that describes its contents.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Entry {
    /// The adapter that the worker has used from this record on.
    Adapter(String),
    /// An object and its name.
    Object(String, Box<Descriptor>),
    /// The value of [`Gpu::get_or_create`](crate::Gpu::get_or_create), with its layout fingerprint.
    Root(u64, Vec<u8>),
}

/// One worker's part of a [`Store`]. Positions are indices into the region.
pub(crate) struct Partition {
    region: Region<u8>,
    /// Position of the journal.
    journal: usize,
    /// The space after the last record that was read or appended.
    free: Range<usize>,
    /// Number of bytes written so far, except by deferred writes.
    pub(crate) written_bytes: u64,
}

impl Partition {
    pub(crate) fn new(worker: &Worker<'_>, store: Store) -> Self {
        let Range { start, end } = worker.chunk(store.region.len());
        Self {
            region: store.region,
            journal: start,
            free: start + HEADER_BYTES + store.journal_capacity..end,
            written_bytes: 0,
        }
    }

    /// Lends `bytes` of the region to `inspect`.
    pub(crate) fn read<T>(
        &self,
        worker: &Worker<'_>,
        bytes: Range<usize>,
        inspect: impl FnOnce(&[u8]) -> Result<T>,
    ) -> Result<T> {
        for start in bytes.clone().step_by(FETCH_BYTES) {
            worker.read_prefaulted(self.region, start..bytes.end.min(start + FETCH_BYTES))?;
        }
        inspect(&worker.read(self.region, bytes)?)
    }

    pub(crate) fn write(&mut self, worker: &Worker<'_>, at: usize, data: &[u8]) -> Result<()> {
        self.written_bytes += data.len() as u64;
        Ok(worker.write_from(self.region, at, data)?)
    }

    /// Starts a background write of `contents`, unless they must be [written](Self::write) now.
    pub(crate) fn defer_write(
        &self,
        worker: &Worker<'_>,
        contents: &Range<usize>,
    ) -> Result<Option<DeferredWrite>> {
        if contents.len() < LARGE_BYTES {
            return Ok(None);
        }
        let pages = contents.start..contents.end.next_multiple_of(PAGE_BYTES);
        Ok(worker.defer_write(self.region, pages)?)
    }

    fn read_header(&self, worker: &Worker<'_>, at: usize) -> Result<[usize; 2]> {
        let mut words = [[0; 8]; 2];
        worker.read_into(self.region, at, words.as_flattened_mut())?;
        // The bound prevents overflows on the invalid memory of a failed team.
        Ok(words.map(|word| (u64::from_le_bytes(word) as usize).min(self.region.len())))
    }

    fn write_header(&mut self, worker: &Worker<'_>, at: usize, words: [usize; 2]) -> Result<()> {
        let words = words.map(|word| (word as u64).to_le_bytes());
        self.write(worker, at, words.as_flattened())
    }

    /// Returns the entry of the next record and the position of its contents.
    pub(crate) fn next_record(
        &mut self,
        worker: &Worker<'_>,
    ) -> Result<Option<(Entry, Range<usize>)>> {
        if self.free.len() < HEADER_BYTES {
            return Ok(None);
        }
        let [len, contents_len] = self.read_header(worker, self.free.start)?;
        if len == 0 {
            return Ok(None);
        }
        let start = self.free.start + HEADER_BYTES;
        let entry = self.read(worker, start..start + len, |it| {
            FORMAT.decode(it).map_err(|it| Error::invalid("record", it))
        })?;
        let contents;
        (contents, self.free.start) = place_contents(start + len, contents_len);
        Ok(Some((entry, contents)))
    }

    /// Appends a record, and returns the position of its contents, which are zero.
    pub(crate) fn append(
        &mut self,
        worker: &Worker<'_>,
        name: &str,
        entry: &Entry,
        contents_len: usize,
    ) -> Result<Range<usize>> {
        let entry = FORMAT.wrap(&postcard::to_vec(entry)?);
        let start = self.free.start;
        let (contents, end) = place_contents(start + HEADER_BYTES + entry.len(), contents_len);
        if end > self.free.end {
            return Err(Error::StoreFull {
                object: name.to_owned(),
                needed: end - start,
                available: self.free.len(),
            });
        }
        self.write(worker, start + HEADER_BYTES, &entry)?;
        self.write_header(worker, start, [entry.len(), contents_len])?;
        self.free.start = end;
        Ok(contents)
    }

    /// Returns the entries of the journal, and the number of checkpoints that have added to them.
    pub(crate) fn read_journal(&self, worker: &Worker<'_>) -> Result<(Vec<u8>, usize)> {
        let [len, age] = self.read_header(worker, self.journal)?;
        let start = self.journal + HEADER_BYTES;
        self.read(worker, start..start + len, |it| Ok((it.to_vec(), age)))
    }

    /// Replaces the journal's entries from byte `offset` on, and sets its age.
    pub(crate) fn write_journal(
        &mut self,
        worker: &Worker<'_>,
        offset: usize,
        entries: &[u8],
        age: usize,
    ) -> Result<()> {
        self.write(worker, self.journal + HEADER_BYTES + offset, entries)?;
        self.write_header(worker, self.journal, [offset + entries.len(), age])
    }
}

/// Returns the position of `len` bytes of contents after an entry that ends at `entry_end`, and the
/// end of their record.
fn place_contents(entry_end: usize, len: usize) -> (Range<usize>, usize) {
    let alignment = if len < LARGE_BYTES { 1 } else { PAGE_BYTES };
    let start = entry_end.next_multiple_of(alignment);
    (
        start..start + len,
        (start + len).next_multiple_of(alignment),
    )
}
