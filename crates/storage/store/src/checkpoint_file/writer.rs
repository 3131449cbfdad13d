//! Writes a checkpoint file page by page, from a background job.

use std::io;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, Compression, PAGE_BYTES, PageBytes, PageNumber};

use super::compression;
use super::format::{self, BLOCK_BYTES, Blob, Codec, Entry, FOOTER_BYTES, Footer};
use crate::disk::Files;
use crate::error::FileError;
use crate::fields::{Field, array};
use crate::manifest::FileRecord;

/// Writer for one checkpoint file.
pub(crate) struct CheckpointFileWriter {
    name: String,
    id: CheckpointId,
    cluster: ClusterId,
    compression: Compression,
    offset: u64,
    entries: Vec<Entry>,
    blob: Vec<u8>,
}

/// Metadata of a checkpoint file whose contents have all been appended.
#[derive(Debug, Clone)]
pub(crate) struct WrittenFile {
    /// The manifest entry for the file.
    pub(crate) record: FileRecord,
    /// The index, sorted by page number.
    pub(crate) entries: Vec<Entry>,
}

impl CheckpointFileWriter {
    /// Creates checkpoint file `id`.
    pub(crate) fn create(
        files: &mut dyn Files,
        id: CheckpointId,
        cluster: ClusterId,
        compression: Compression,
    ) -> Result<Self, FileError> {
        let (name, header) = (format::name(id), format::encode_header(id, cluster));
        Self::create_with_header(files, &name, &header, (id, cluster), compression)
    }

    /// Creates the file `name` with `header` as its first block.
    pub(crate) fn create_with_header(
        files: &mut dyn Files,
        name: &str,
        header: &[u8],
        (id, cluster): (CheckpointId, ClusterId),
        compression: Compression,
    ) -> Result<Self, FileError> {
        let created = files.create(name);
        created.map_err(|error| files.directory().file_error("write", name, error))?;
        debug_assert_eq!(header.len(), BLOCK_BYTES);
        let writer = Self {
            name: name.to_owned(),
            id,
            cluster,
            compression,
            offset: BLOCK_BYTES as u64,
            entries: Vec::new(),
            blob: Vec::new(),
        };
        writer.append(files, header)?;
        Ok(writer)
    }

    fn append(&self, files: &mut dyn Files, bytes: &[u8]) -> Result<(), FileError> {
        let appended = files.append(bytes);
        self.check(files, appended)
    }

    fn check(&self, files: &dyn Files, outcome: io::Result<()>) -> Result<(), FileError> {
        outcome.map_err(|error| files.directory().file_error("write", &self.name, error))
    }

    /// Encodes and appends a page. Each page may be written only once, unless
    /// [`drop_superseded`](Self::drop_superseded) is called.
    pub(crate) fn write_page(
        &mut self,
        files: &mut dyn Files,
        page: PageNumber,
        bytes: &PageBytes,
    ) -> Result<Blob, FileError> {
        let mut blob = std::mem::take(&mut self.blob);
        let codec = compression::encode(bytes, self.compression, &mut blob);
        let stored: &[u8] = if codec == Codec::Raw { bytes } else { &blob };
        let appended = self.write_blob(files, page, codec, stored);
        self.blob = blob;
        appended
    }

    /// Appends an already encoded page, such as one copied from another checkpoint file.
    pub(crate) fn write_blob(
        &mut self,
        files: &mut dyn Files,
        page: PageNumber,
        codec: Codec,
        bytes: &[u8],
    ) -> Result<Blob, FileError> {
        debug_assert!(bytes.len() <= PAGE_BYTES);
        self.append(files, bytes)?;
        let blob = Blob {
            offset: self.offset,
            length: bytes.len() as u16,
            codec,
            crc: crc32fast::hash(bytes),
        };
        self.entries.push(Entry { page, blob });
        self.offset += bytes.len() as u64;
        Ok(blob)
    }

    /// Sorts the entries written so far by page number and returns them.
    pub(crate) fn sorted_entries(&mut self) -> &[Entry] {
        self.entries.sort_unstable_by_key(|entry| entry.page);
        &self.entries
    }

    /// Removes the earlier versions of pages that were written more than once from the index.
    pub(crate) fn drop_superseded(&mut self) {
        retain_latest(&mut self.entries, |entry| entry.page);
    }

    /// Appends the index, the leader's state and the footer. Call [`finish`](Self::finish)
    /// afterwards.
    pub(crate) fn complete(
        &mut self,
        files: &mut dyn Files,
        stamp: Stamp,
        state: &[u8],
    ) -> Result<WrittenFile, FileError> {
        self.sorted_entries();
        let mut pairs = self.entries.windows(2);
        let twice = pairs.find(|pair| pair[0].page == pair[1].page);
        assert!(twice.is_none(), "a page was written twice: {twice:?}");
        let mut index = Vec::with_capacity(self.entries.len() * format::ENTRY_BYTES);
        self.entries.iter().for_each(|entry| entry.put(&mut index));
        let footer = Footer {
            id: self.id,
            cluster: self.cluster,
            stamp,
            index_offset: self.offset,
            entries: self.entries.len() as u64,
            index_crc: crc32fast::hash(&index),
            state_offset: self.offset + index.len() as u64,
            state_bytes: state.len() as u64,
            state_crc: crc32fast::hash(state),
        }
        .encode();
        let end = self.offset + (index.len() + state.len()) as u64;
        let bytes = (end + FOOTER_BYTES as u64).next_multiple_of(BLOCK_BYTES as u64);
        let padding = bytes - end - FOOTER_BYTES as u64;
        self.append(files, &index)?;
        self.append(files, state)?;
        self.append(files, &[0; BLOCK_BYTES][..padding as usize])?;
        self.append(files, &footer)?;
        let record = FileRecord {
            id: self.id,
            bytes,
            entries: self.entries.len() as u64,
            footer_crc: u32::from_le_bytes(array(&footer, 12)),
            damaged: false,
        };
        let entries = std::mem::take(&mut self.entries);
        Ok(WrittenFile { record, entries })
    }

    /// Syncs the file and renames it to its final name.
    pub(crate) fn finish(&self, files: &mut dyn Files) -> Result<(), FileError> {
        let finished = files.finish();
        self.check(files, finished)
    }
}

/// Sorts `items` by page number, and keeps only the last item of each page.
pub(crate) fn retain_latest<T>(items: &mut Vec<T>, page: impl Fn(&T) -> PageNumber) {
    items.reverse();
    items.sort_by_key(&page);
    items.dedup_by_key(|item| page(item));
}
