//! Writes one image, page by page, in the background.

use std::io;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, Compression, PAGE_BYTES, PageBytes, PageNumber};

use super::compression;
use super::format::{self, BLOCK_BYTES, Blob, Codec, Entry, FOOTER_BYTES, Footer};
use crate::disk::Files;
use crate::error::FileError;
use crate::fields::{Field, array};
use crate::manifest::FileRecord;

/// An image that is being written.
pub(crate) struct CheckpointFileWriter {
    name: String,
    id: CheckpointId,
    cluster: ClusterId,
    compression: Compression,
    offset: u64,
    entries: Vec<Entry>,
    blob: Vec<u8>,
}

/// An image of which everything was appended.
#[derive(Debug, Clone)]
pub(crate) struct WrittenFile {
    /// What a manifest says of it.
    pub(crate) record: FileRecord,
    /// Ascending by page.
    pub(crate) entries: Vec<Entry>,
}

impl CheckpointFileWriter {
    /// Begins image `id`.
    pub(crate) fn create(
        files: &mut dyn Files,
        id: CheckpointId,
        cluster: ClusterId,
        compression: Compression,
    ) -> Result<Self, FileError> {
        let header = format::encode_header(id, cluster);
        Self::create_with_header(
            files,
            &format::name(id),
            &header,
            (id, cluster),
            compression,
        )
    }

    /// Begins a file of this name and first block.
    pub(crate) fn create_with_header(
        files: &mut dyn Files,
        name: &str,
        header: &[u8],
        (id, cluster): (CheckpointId, ClusterId),
        compression: Compression,
    ) -> Result<Self, FileError> {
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
        let created = files.create(name);
        writer.check(files, created)?;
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

    /// Appends a page. Each comes once.
    pub(crate) fn write_page(
        &mut self,
        files: &mut dyn Files,
        page: PageNumber,
        bytes: &PageBytes,
    ) -> Result<(), FileError> {
        let mut blob = std::mem::take(&mut self.blob);
        let codec = compression::encode(bytes, self.compression, &mut blob);
        let appended = match codec {
            Codec::Raw => self.write_blob(files, page, codec, bytes),
            _ => self.write_blob(files, page, codec, &blob),
        };
        self.blob = blob;
        appended
    }

    /// Appends the blob of a page, as another image may have it.
    pub(crate) fn write_blob(
        &mut self,
        files: &mut dyn Files,
        page: PageNumber,
        codec: Codec,
        bytes: &[u8],
    ) -> Result<(), FileError> {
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
        Ok(())
    }

    /// The pages appended so far, in ascending order from now on.
    pub(crate) fn sorted_entries(&mut self) -> &[Entry] {
        self.entries.sort_unstable_by_key(|entry| entry.page);
        &self.entries
    }

    /// Appends the tail. What is left to be done is to [`finish`](Self::finish).
    pub(crate) fn complete(
        &mut self,
        files: &mut dyn Files,
        stamp: Stamp,
        state: &[u8],
    ) -> Result<WrittenFile, FileError> {
        self.sorted_entries();
        let duplicate = self
            .entries
            .windows(2)
            .find(|pair| pair[0].page == pair[1].page);
        assert!(duplicate.is_none(), "a page comes once: {duplicate:?}");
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

    /// Brings the file on disk and gives it its name.
    pub(crate) fn finish(&self, files: &mut dyn Files) -> Result<(), FileError> {
        let finished = files.finish();
        self.check(files, finished)
    }
}
