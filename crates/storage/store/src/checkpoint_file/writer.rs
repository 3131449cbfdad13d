//! Writes a checkpoint file page by page, from a background job.

use std::io;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{Compression, PAGE_BYTES, PageBytes, PageNumber};

use super::compression;
use super::format::{BLOCK_BYTES, Blob, Codec, Entry, FOOTER_BYTES, Footer, Header, Section};
use crate::disk::Files;
use crate::error::FileError;
use crate::manifest::CheckpointFileInfo;
use crate::preamble::{CRC_OFFSET, Metadata as _, u32_at};

/// Writer for one checkpoint file.
pub(crate) struct CheckpointFileWriter {
    name: String,
    header: Header,
    compression: Compression,
    offset: u64,
    entries: Vec<Entry>,
    blob: Vec<u8>,
}

/// Metadata of a checkpoint file whose contents have all been appended.
#[derive(Debug, Clone)]
pub(crate) struct WrittenFile {
    /// The manifest entry for the file.
    pub(crate) record: CheckpointFileInfo,
    /// The index, sorted by page number.
    pub(crate) entries: Vec<Entry>,
}

impl CheckpointFileWriter {
    /// Creates the file `name`.
    pub(crate) fn create(
        files: &mut dyn Files,
        name: &str,
        header: Header,
        compression: Compression,
    ) -> Result<Self, FileError> {
        let created = files.create(name);
        created.map_err(|error| files.directory().file_error("write", name, error))?;
        let writer = Self {
            name: name.to_owned(),
            header,
            compression,
            offset: BLOCK_BYTES as u64,
            entries: Vec::new(),
            blob: Vec::new(),
        };
        writer.append(files, &header.to_bytes())?;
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
        let entries = Vec::from_iter(self.entries.iter().map(|entry| entry.to_bytes()));
        let index = entries.as_flattened();
        let footer = Footer {
            index: Section::new(self.offset, index),
            state: Section::new(self.offset + index.len() as u64, state),
            header: self.header,
            stamp,
        };
        let (end, footer) = (footer.state.end(), footer.to_bytes());
        let bytes = (end + FOOTER_BYTES as u64).next_multiple_of(BLOCK_BYTES as u64);
        let padding = bytes - end - FOOTER_BYTES as u64;
        self.append(files, index)?;
        self.append(files, state)?;
        self.append(files, &[0; BLOCK_BYTES][..padding as usize])?;
        self.append(files, &footer)?;
        let record = CheckpointFileInfo {
            id: self.header.id,
            bytes,
            pages: self.entries.len() as u64,
            checksum: u32_at(&footer, CRC_OFFSET),
            is_marked_damaged: false,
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
