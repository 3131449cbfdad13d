//! Reads checkpoint files and validates all data against its checksums.

use std::io;
use std::sync::Arc;

use bytes::{Buf as _, BytesMut};
use plurix_wire::{CheckpointId, ClusterId, PAGE_BYTES, PageBytes, PageNumber};

use super::compression;
use super::format::{self, BLOCK_BYTES, Codec, ENTRY_BYTES, Entry, FOOTER_BYTES, Footer, Header};
use crate::disk::ReadFiles;
use crate::error::{FileError, StoreError};
use crate::manifest::CheckpointFileInfo;
use crate::preamble::{CRC_OFFSET, Metadata as _, u32_at};

/// Number of index entries per batch, about 256 KiB.
const ENTRIES_PER_BATCH: usize = 13_107;

/// Number of pages verified between progress reports.
const PROGRESS_INTERVAL_PAGES: usize = 256;

/// Maximum number of unneeded bytes between two pages that are read together. Transferring them
/// takes about as long as starting another read from an SSD.
const GAP_BYTES_MAX: u64 = 16 << 10;

/// An open checkpoint file with a validated header and footer.
pub(crate) struct CheckpointFile<'a> {
    file: RawFile<'a>,
    /// Length of the file in bytes.
    bytes: u64,
    pub(crate) footer: Footer,
    /// Checksum of the footer, which transitively covers all other checksums.
    footer_crc: u32,
}

impl<'a> CheckpointFile<'a> {
    /// Opens the checkpoint file that the manifest `record` describes, and validates its header and
    /// footer.
    pub(crate) fn open(
        directory: &'a dyn ReadFiles,
        cluster: ClusterId,
        record: &CheckpointFileInfo,
    ) -> Result<Self, StoreError> {
        let id = record.id;
        let opened = Self::open_named(directory, format::name(id), Header { id, cluster })?;
        if (opened.bytes, opened.footer_crc) != (record.bytes, record.checksum) {
            return Err(opened.damaged("the file does not match its manifest entry"));
        }
        Ok(opened)
    }

    /// Like [`open`](Self::open), for the file `name`, which must have this `header`.
    pub(crate) fn open_named(
        directory: &'a dyn ReadFiles,
        name: String,
        header: Header,
    ) -> Result<Self, StoreError> {
        let path = directory.path(&name);
        let file = RawFile::new(directory, name);
        let length = file.length()?;
        if Header::from_bytes(&file.read(0, BLOCK_BYTES as u64)?, &path, 0)? != header {
            return Err(file.damaged(0, "the file belongs to another checkpoint or cluster"));
        }
        let offset = length.saturating_sub(FOOTER_BYTES as u64);
        let bytes = file.read(offset, FOOTER_BYTES as u64)?;
        let footer = Footer::from_bytes(&bytes, &path, offset)?;
        if footer.header != header || !footer.fits(length) || !footer.stamp.has_successor() {
            return Err(file.damaged(offset, "the footer is inconsistent"));
        }
        Ok(Self {
            file,
            bytes: length,
            footer,
            footer_crc: u32_at(&bytes, CRC_OFFSET),
        })
    }

    /// Reads the whole index, sorted by page number.
    pub(crate) fn entries(&self) -> Result<Vec<Entry>, StoreError> {
        let mut all = Vec::new();
        self.visit_index(|entries| {
            all.extend_from_slice(entries);
            Ok(())
        })?;
        Ok(all)
    }

    /// Passes the index to `visitor` in page order. The batches fit into the CPU cache, which
    /// shortens startup. The checksum is verified last, so the entries are valid only if this
    /// method returns `Ok`.
    pub(crate) fn visit_index(
        &self,
        mut visitor: impl FnMut(&[Entry]) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let index = self.footer.index;
        let damaged = |reason| self.file.damaged(index.offset, reason);
        let mut checksum = crc32fast::Hasher::new();
        let mut bytes = vec![0; ENTRIES_PER_BATCH * ENTRY_BYTES];
        let mut entries = Vec::with_capacity(ENTRIES_PER_BATCH);
        let mut last = None;
        for offset in (index.offset..index.end()).step_by(bytes.len()) {
            let length = bytes.len().min((index.end() - offset) as usize);
            let bytes = &mut bytes[..length];
            self.file.fill(offset, bytes)?;
            checksum.update(bytes);
            entries.clear();
            if !decode_entries(bytes, index.offset, last, &mut entries) {
                return Err(damaged("the index is invalid"));
            }
            visitor(&entries)?;
            last = entries.last().map(|entry| entry.page);
        }
        match checksum.finalize() == index.crc {
            true => Ok(()),
            false => Err(damaged("checksum mismatch in the index")),
        }
    }

    /// Reads and verifies the entire file. Periodically passes the number of pages read so far to
    /// `progress`.
    pub(crate) fn verify(&self, progress: &mut dyn FnMut(u64)) -> Result<(), StoreError> {
        self.verify_tail()?;
        let mut done = 0;
        self.visit_index(|entries| {
            for entries in entries.chunks(PROGRESS_INTERVAL_PAGES) {
                for entry in entries {
                    self.file.page(entry)?;
                }
                done += entries.len() as u64;
                progress(done);
            }
            Ok(())
        })
    }

    /// Verifies the leader's state and the padding, but not the index or the pages.
    pub(crate) fn verify_tail(&self) -> Result<(), StoreError> {
        self.state()?;
        let offset = self.footer.state.end();
        let padding = self.bytes - FOOTER_BYTES as u64 - offset;
        let padding = self.file.read(offset, padding)?;
        match padding.iter().all(|byte| *byte == 0) {
            true => Ok(()),
            false => Err(self.file.damaged(offset, "the padding is not zero")),
        }
    }

    /// Reads the leader's state as of the checkpoint.
    pub(crate) fn state(&self) -> Result<Vec<u8>, StoreError> {
        let offset = self.footer.state.offset;
        let state = self.file.read(offset, self.footer.state.bytes)?;
        if crc32fast::hash(&state) != self.footer.state.crc {
            let reason = "checksum mismatch in the leader's state";
            return Err(self.file.damaged(offset, reason));
        }
        Ok(state)
    }

    /// Reads the encoded bytes of `entry`.
    pub(crate) fn blob(&self, entry: &Entry) -> Result<Vec<u8>, StoreError> {
        self.file.blob(entry)
    }

    /// Builds an error for corruption that concerns the file as a whole.
    pub(crate) fn damaged(&self, reason: &str) -> StoreError {
        self.file.damaged(self.bytes, reason)
    }
}

/// Reads and decodes the page of `entry` from checkpoint file `id`.
pub(crate) fn read_page(
    directory: &dyn ReadFiles,
    id: CheckpointId,
    entry: &Entry,
) -> Result<Arc<PageBytes>, StoreError> {
    RawFile::new(directory, format::name(id)).page(entry)
}

/// Reads and decodes the pages of `entries` from the file `name` into `pages`, one for each.
/// Pages that follow each other closely in the file are read together.
pub(crate) fn read_pages(
    directory: &dyn ReadFiles,
    name: String,
    entries: &[Entry],
    pages: &mut [PageBytes],
) -> Result<(), StoreError> {
    let file = RawFile::new(directory, name);
    let is_near = |one: &Entry, next: &Entry| {
        let gap = next.blob.offset.checked_sub(end_of(one));
        gap.is_some_and(|gap| gap <= GAP_BYTES_MAX)
    };
    let mut rest = pages;
    for group in entries.chunk_by(is_near) {
        let pages;
        (pages, rest) = rest.split_at_mut(group.len());
        file.fill_pages(group, pages)?;
    }
    Ok(())
}

/// Returns the offset that follows the blob of `entry`.
fn end_of(entry: &Entry) -> u64 {
    entry.blob.offset + u64::from(entry.blob.length)
}

/// Returns `length` zeros that are aligned in memory, so that the directory can use direct I/O.
pub(crate) fn aligned_zeros(length: usize) -> BytesMut {
    let mut bytes = BytesMut::zeroed(length + BLOCK_BYTES);
    bytes.advance(bytes.as_ptr().addr().wrapping_neg() % BLOCK_BYTES);
    bytes.truncate(length);
    bytes
}

/// Decodes `index` and appends the result to `entries`. Returns whether the entries are valid: page
/// numbers ascend and exceed `last`, and all blobs end by offset `end`.
fn decode_entries(
    index: &[u8],
    end: u64,
    mut last: Option<PageNumber>,
    entries: &mut Vec<Entry>,
) -> bool {
    let (chunks, rest) = index.as_chunks::<ENTRY_BYTES>();
    for chunk in chunks {
        let Some(entry) = Entry::from_bytes(chunk) else {
            return false;
        };
        let ascends = last.is_none_or(|last| last < entry.page);
        let blob = entry.blob;
        let blob_end = blob.offset.checked_add(u64::from(blob.length));
        let within = blob.offset >= BLOCK_BYTES as u64 && blob_end.is_some_and(|to| to <= end);
        let length = usize::from(blob.length);
        let fits = match blob.codec {
            Codec::Zero => length == 0,
            Codec::Raw => length == PAGE_BYTES,
            Codec::Lz4 | Codec::Zstd => (1..PAGE_BYTES).contains(&length),
        };
        if !ascends || !within || !fits {
            return false;
        }
        last = Some(entry.page);
        entries.push(entry);
    }
    rest.is_empty()
}

/// Reads byte ranges of a checkpoint file and adds its path to errors.
struct RawFile<'a> {
    directory: &'a dyn ReadFiles,
    name: String,
}

impl<'a> RawFile<'a> {
    fn new(directory: &'a dyn ReadFiles, name: String) -> Self {
        Self { directory, name }
    }

    fn length(&self) -> Result<u64, StoreError> {
        let length = self.directory.length(&self.name);
        length.map_err(|error| self.read_error(0, error))
    }

    fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, StoreError> {
        let mut buffer = vec![0; bytes as usize];
        self.fill(offset, &mut buffer)?;
        Ok(buffer)
    }

    fn fill(&self, offset: u64, buffer: &mut [u8]) -> Result<(), StoreError> {
        let read = self.directory.read_at(&self.name, offset, buffer);
        read.map_err(|error| self.read_error(offset, error))
    }

    /// Reads the blob of `entry` into `buffer`, which must have the blob's length, and verifies its
    /// checksum.
    fn fill_blob(&self, entry: &Entry, buffer: &mut [u8]) -> Result<(), StoreError> {
        self.fill(entry.blob.offset, buffer)?;
        self.check_blob(entry, buffer)
    }

    /// Reads the blobs of `entries`, which ascend in the file, with one request. Verifies them, and
    /// decodes them into `pages`.
    fn fill_pages(&self, entries: &[Entry], pages: &mut [PageBytes]) -> Result<(), StoreError> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Ok(());
        };
        if entries.iter().all(|entry| entry.blob.codec == Codec::Zero) {
            pages.as_flattened_mut().fill(0);
            return Ok(());
        }
        let start = first.blob.offset;
        let length = (end_of(last) - start) as usize;
        let is_raw = entries.iter().all(|entry| entry.blob.codec == Codec::Raw);
        if is_raw && length == pages.as_flattened().len() {
            // The file has exactly the wanted bytes, so they need no copy.
            self.fill(start, pages.as_flattened_mut())?;
            let mut pairs = entries.iter().zip(&*pages);
            return pairs.try_for_each(|(entry, page)| self.check_blob(entry, page));
        }
        let mut stored = aligned_zeros(length);
        self.fill(start, &mut stored)?;
        for (entry, page) in entries.iter().zip(pages) {
            let blob = &stored[(entry.blob.offset - start) as usize..][..entry.blob.length.into()];
            self.check_blob(entry, blob)?;
            if entry.blob.codec == Codec::Zero {
                page.fill(0);
            }
            self.decode(entry, blob, page)?;
        }
        Ok(())
    }

    /// Decodes the verified `blob` of `entry` into `page`, which must be zeroed for a zero blob.
    fn decode(&self, entry: &Entry, blob: &[u8], page: &mut PageBytes) -> Result<(), StoreError> {
        if compression::decode(entry.blob.codec, blob, page) {
            return Ok(());
        }
        let reason = format!("page {} cannot be decompressed", entry.page.0);
        Err(self.damaged(entry.blob.offset, reason))
    }

    fn check_blob(&self, entry: &Entry, blob: &[u8]) -> Result<(), StoreError> {
        if crc32fast::hash(blob) != entry.blob.crc {
            let reason = format!("checksum mismatch in page {}", entry.page.0);
            return Err(self.damaged(entry.blob.offset, reason));
        }
        Ok(())
    }

    fn blob(&self, entry: &Entry) -> Result<Vec<u8>, StoreError> {
        let mut blob = vec![0; usize::from(entry.blob.length)];
        self.fill_blob(entry, &mut blob)?;
        Ok(blob)
    }

    /// Reads and decodes a page. Uncompressed pages are read directly into their final buffer,
    /// because a page server that restarts with a large heap reads many pages sequentially.
    fn page(&self, entry: &Entry) -> Result<Arc<PageBytes>, StoreError> {
        let mut page = Arc::new([0; PAGE_BYTES]);
        let bytes = Arc::get_mut(&mut page).expect("the page is not shared yet");
        if entry.blob.codec == Codec::Raw {
            self.fill_blob(entry, bytes)?;
        } else {
            self.decode(entry, &self.blob(entry)?, bytes)?;
        }
        Ok(page)
    }

    fn damaged(&self, offset: u64, reason: impl ToString) -> StoreError {
        StoreError::damaged(self.directory.path(&self.name), offset, reason)
    }

    /// Converts the error of a read at `offset`.
    fn read_error(&self, offset: u64, error: FileError) -> StoreError {
        match error.source.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged(offset, "unexpected end of file"),
            io::ErrorKind::NotFound => StoreError::Missing(error.path),
            _ => error.into(),
        }
    }
}
