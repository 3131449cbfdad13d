//! Reads images, and believes nothing of them that a checksum does not cover.

use std::io;
use std::sync::Arc;

use plurix_wire::{CheckpointId, ClusterId, PAGE_BYTES, PageBytes, PageNumber};

use super::compression;
use super::format::{
    self, BLOCK_BYTES, Codec, DecodeError, ENTRY_BYTES, Entry, FOOTER_BYTES, Footer,
};
use crate::disk::Directory;
use crate::error::{CheckpointFileError, FileError, NewerVersion};
use crate::fields::{Field, array};
use crate::manifest::FileRecord;

/// Entries of an index that are handed out together: some 256 KiB of it.
const ENTRIES_PER_BATCH: usize = 13_107;

/// An image whose head and footer were read and found whole.
pub(crate) struct CheckpointFile<'a> {
    file: RawFile<'a>,
    /// Length of the file.
    bytes: u64,
    pub(crate) footer: Footer,
    /// The checksum of the footer, which covers all others.
    footer_crc: u32,
}

impl<'a> CheckpointFile<'a> {
    /// Reads the head and the footer of the image that the manifest has as `record`.
    pub(crate) fn open(
        directory: &'a dyn Directory,
        cluster: ClusterId,
        record: &FileRecord,
    ) -> Result<Self, CheckpointFileError> {
        let file = RawFile::new(directory, format::name(record.id));
        let length = file.length()?;
        if length != record.bytes {
            return Err(file.damaged(
                length.min(record.bytes),
                format!("it has {length} bytes instead of {}", record.bytes),
            ));
        }
        let header = file.read(0, BLOCK_BYTES as u64)?;
        format::check_header(&header, record.id, cluster)
            .map_err(|fault| file.decode_error(0, fault))?;
        let opened = Self::read(file, length)?;
        let Footer {
            id,
            cluster: footer_cluster,
            ..
        } = opened.footer;
        if (id, footer_cluster, opened.footer_crc) != (record.id, cluster, record.footer_crc) {
            return Err(opened.damaged("it is not the image that the manifest names"));
        }
        Ok(opened)
    }

    /// Reads a file that an image was exported to; returns what `decode` makes of its first block, too.
    pub(crate) fn open_exported<T>(
        directory: &'a dyn Directory,
        name: &str,
        decode: impl FnOnce(&[u8]) -> Result<T, DecodeError>,
    ) -> Result<(Self, T), CheckpointFileError> {
        let file = RawFile::new(directory, name.to_owned());
        let length = file.length()?;
        if length < (BLOCK_BYTES + FOOTER_BYTES) as u64 {
            return Err(file.damaged(length, "it ends early"));
        }
        let header = decode(&file.read(0, BLOCK_BYTES as u64)?);
        let header = header.map_err(|fault| file.decode_error(0, fault))?;
        Ok((Self::read(file, length)?, header))
    }

    /// Reads the footer of a file of `length` bytes.
    fn read(file: RawFile<'a>, length: u64) -> Result<Self, CheckpointFileError> {
        let footer_offset = length - FOOTER_BYTES as u64;
        let bytes = file.read(footer_offset, FOOTER_BYTES as u64)?;
        let footer = Footer::decode(&bytes, length)
            .map_err(|fault| file.decode_error(footer_offset, fault))?;
        Ok(Self {
            file,
            bytes: length,
            footer,
            footer_crc: u32::from_le_bytes(array(&bytes, 12)),
        })
    }

    /// The index, ascending by page.
    pub(crate) fn entries(&self) -> Result<Vec<Entry>, CheckpointFileError> {
        let mut all = Vec::new();
        self.visit_index(|entries| {
            all.extend_from_slice(entries);
            Ok(())
        })?;
        Ok(all)
    }

    /// Hands out the index in pieces that stay in the processor's cache, ascending by page. A start
    /// waits for this. What it says is known to be true when this has returned without an error.
    pub(crate) fn visit_index(
        &self,
        mut visitor: impl FnMut(&[Entry]) -> Result<(), CheckpointFileError>,
    ) -> Result<(), CheckpointFileError> {
        let damaged = |reason| self.file.damaged(self.footer.index_offset, reason);
        let mut checksum = crc32fast::Hasher::new();
        let mut bytes = vec![0; ENTRIES_PER_BATCH * ENTRY_BYTES];
        let mut entries = Vec::with_capacity(ENTRIES_PER_BATCH);
        let mut last = None;
        let mut done = 0;
        while done < self.footer.entries {
            let count = (self.footer.entries - done).min(ENTRIES_PER_BATCH as u64);
            let bytes = &mut bytes[..count as usize * ENTRY_BYTES];
            let offset = self.footer.index_offset + done * ENTRY_BYTES as u64;
            self.file.fill(offset, bytes)?;
            checksum.update(bytes);
            entries.clear();
            let is_valid = decode_entries(bytes, self.footer.index_offset, last, &mut entries);
            if !is_valid {
                return Err(damaged("its index is impossible"));
            }
            visitor(&entries)?;
            last = entries.last().map(|entry| entry.page);
            done += count;
        }
        match checksum.finalize() == self.footer.index_crc {
            true => Ok(()),
            false => Err(damaged("the checksum of its index does not match")),
        }
    }

    /// As [`visit_index`](Self::visit_index), of a heap of so many pages, beyond which no place is made.
    pub(crate) fn visit_index_checked(
        &self,
        heap_pages: u64,
        mut visitor: impl FnMut(&[Entry]),
    ) -> Result<(), CheckpointFileError> {
        self.visit_index(|entries| {
            let last = entries.last().map(|entry| entry.page.0);
            if let Some(page) = last.filter(|page| u64::from(*page) >= heap_pages) {
                let reason = format!("page {page} lies beyond the heap");
                return Err(self.file.damaged(self.footer.index_offset, reason));
            }
            visitor(entries);
            Ok(())
        })
    }

    /// Reads all of it.
    pub(crate) fn verify(&self) -> Result<(), CheckpointFileError> {
        self.verify_tail()?;
        self.visit_index(|entries| {
            let mut pages = entries.iter();
            pages.try_for_each(|entry| self.page(entry).map(drop))
        })
    }

    /// Reads all of it but the index and the pages.
    pub(crate) fn verify_tail(&self) -> Result<(), CheckpointFileError> {
        self.state()?;
        let offset = self.footer.state_offset + self.footer.state_bytes;
        let padding = self.bytes - FOOTER_BYTES as u64 - offset;
        let padding = self.file.read(offset, padding)?;
        match padding.iter().all(|byte| *byte == 0) {
            true => Ok(()),
            false => Err(self.file.damaged(offset, "the padding is not zero")),
        }
    }

    /// The leader's state at the cut.
    pub(crate) fn state(&self) -> Result<Vec<u8>, CheckpointFileError> {
        let Footer {
            state_offset: state_at,
            state_bytes,
            ..
        } = self.footer;
        let state = self.file.read(state_at, state_bytes)?;
        if crc32fast::hash(&state) != self.footer.state_crc {
            let reason = "the checksum of the leader's state does not match";
            return Err(self.file.damaged(state_at, reason));
        }
        Ok(state)
    }

    /// The blob of one of its entries.
    pub(crate) fn blob(&self, entry: &Entry) -> Result<Vec<u8>, CheckpointFileError> {
        self.file.blob(entry)
    }

    /// The page of one of its entries.
    pub(crate) fn page(&self, entry: &Entry) -> Result<Arc<PageBytes>, CheckpointFileError> {
        self.file.page(entry)
    }

    /// Something is wrong with the whole of it.
    pub(crate) fn damaged(&self, reason: &str) -> CheckpointFileError {
        self.file.damaged(self.bytes, reason)
    }
}

/// The page of `entry` of image `id`.
pub(crate) fn read_page(
    directory: &dyn Directory,
    id: CheckpointId,
    entry: &Entry,
) -> Result<Arc<PageBytes>, CheckpointFileError> {
    RawFile::new(directory, format::name(id)).page(entry)
}

/// Appends the entries in `index`, all of them behind the page `last`, to `entries`; returns whether they
/// do not contradict each other. The blobs lie before `end`.
fn decode_entries(
    index: &[u8],
    end: u64,
    mut last: Option<PageNumber>,
    entries: &mut Vec<Entry>,
) -> bool {
    let (chunks, rest) = index.as_chunks::<ENTRY_BYTES>();
    for chunk in chunks {
        let Some(entry) = Entry::take(&mut &chunk[..]) else {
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

/// An image file by name, for what is wrong with it.
struct RawFile<'a> {
    directory: &'a dyn Directory,
    name: String,
}

impl<'a> RawFile<'a> {
    fn new(directory: &'a dyn Directory, name: String) -> Self {
        Self { directory, name }
    }

    fn length(&self) -> Result<u64, CheckpointFileError> {
        let length = self.directory.length(&self.name);
        length.map_err(|error| self.read_error(0, error))
    }

    fn read(&self, offset: u64, bytes: u64) -> Result<Vec<u8>, CheckpointFileError> {
        let mut buffer = vec![0; bytes as usize];
        self.fill(offset, &mut buffer)?;
        Ok(buffer)
    }

    fn fill(&self, offset: u64, buffer: &mut [u8]) -> Result<(), CheckpointFileError> {
        let read = self.directory.read_at(&self.name, offset, buffer);
        read.map_err(|error| self.read_error(offset, error))
    }

    /// Fills `into`, which is as long as the blob of `entry`, with that.
    fn fill_blob(&self, entry: &Entry, buffer: &mut [u8]) -> Result<(), CheckpointFileError> {
        self.fill(entry.blob.offset, buffer)?;
        if crc32fast::hash(buffer) != entry.blob.crc {
            let reason = format!("the checksum of page {} does not match", entry.page.0);
            return Err(self.damaged(entry.blob.offset, reason));
        }
        Ok(())
    }

    fn blob(&self, entry: &Entry) -> Result<Vec<u8>, CheckpointFileError> {
        let mut blob = vec![0; usize::from(entry.blob.length)];
        self.fill_blob(entry, &mut blob)?;
        Ok(blob)
    }

    /// A raw page is read to where it stays: whoever starts with a large heap waits for the pages, one
    /// after the other.
    fn page(&self, entry: &Entry) -> Result<Arc<PageBytes>, CheckpointFileError> {
        let mut page = Arc::new([0; PAGE_BYTES]);
        let bytes = Arc::get_mut(&mut page).expect("nobody else has it yet");
        if entry.blob.codec == Codec::Raw {
            self.fill_blob(entry, bytes)?;
        } else if !compression::decode(entry.blob.codec, &self.blob(entry)?, bytes) {
            let reason = format!("page {} cannot be decompressed", entry.page.0);
            return Err(self.damaged(entry.blob.offset, reason));
        }
        Ok(page)
    }

    fn decode_error(&self, offset: u64, decode_error: DecodeError) -> CheckpointFileError {
        match decode_error {
            DecodeError::Damaged(reason) => self.damaged(offset, reason),
            DecodeError::NewerVersion(found) => {
                let (file, supported) = (
                    self.directory.path(&self.name),
                    format::CHECKPOINT_FILE_VERSION,
                );
                NewerVersion {
                    file,
                    found,
                    supported,
                }
                .into()
            }
        }
    }

    fn damaged(&self, offset: u64, reason: impl Into<String>) -> CheckpointFileError {
        CheckpointFileError::Damaged {
            file: self.directory.path(&self.name),
            offset,
            reason: reason.into(),
        }
    }

    /// It could not be read at byte `offset`.
    fn read_error(&self, offset: u64, error: FileError) -> CheckpointFileError {
        match error.source.kind() {
            io::ErrorKind::UnexpectedEof => self.damaged(offset, "it ends early"),
            io::ErrorKind::NotFound => CheckpointFileError::Missing { file: error.path },
            _ => error.into(),
        }
    }
}
