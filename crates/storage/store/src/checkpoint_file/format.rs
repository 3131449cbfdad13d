//! On-disk format of a checkpoint file: a header, the encoded pages (blobs), the index, the
//! leader's state and a footer. See `docs/file-format.md` for a diagram.
//!
//! All data is checksummed. The header and footer carry their own checksums, the footer holds those
//! of the index and the state, and each index entry holds that of its blob. Padding is zero.

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, PageNumber};
use serde::{Deserialize, Serialize};

use crate::preamble::{Metadata, u32_at, u64_at};

/// Format version of the checkpoint files and manifests that this build writes.
pub const CHECKPOINT_FILE_VERSION: u32 = 2;
/// Subdirectory of the data directory that holds the checkpoint files.
pub(crate) const DIRECTORY: &str = "images";
/// Size of the header. The file length is a multiple of this, as direct I/O requires.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// Size of an index entry.
pub(crate) const ENTRY_BYTES: usize = 20;
/// Size of the footer at the end of the file.
pub(crate) const FOOTER_BYTES: usize = 128;

/// Returns the name of checkpoint file `id`.
pub(crate) fn name(id: CheckpointId) -> String {
    format!("{DIRECTORY}/{:010}.image", id.0)
}

/// Parses the id from the name of a checkpoint file. Returns `None` for other files.
pub(crate) fn id_of(entry: &str) -> Option<CheckpointId> {
    let digits = entry.strip_suffix(".image")?;
    let id = digits.parse().ok()?;
    (format!("{id:010}") == digits).then_some(CheckpointId(id))
}

/// Encoding of a page in a checkpoint file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) enum Codec {
    /// The page is all zero, and no bytes are stored.
    Zero,
    /// Uncompressed.
    #[default]
    Raw,
    /// An LZ4 block.
    Lz4,
    /// A Zstandard frame.
    Zstd,
}

impl Codec {
    /// A codec is stored on disk as its index in this array.
    const ALL: [Self; 4] = [Self::Zero, Self::Raw, Self::Lz4, Self::Zstd];
}

/// Location, encoding and checksum of a page's bytes in a checkpoint file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Blob {
    /// Offset in the file.
    pub(crate) offset: u64,
    /// Length in bytes, at most the page size.
    pub(crate) length: u16,
    pub(crate) codec: Codec,
    pub(crate) crc: u32,
}

/// An index entry, which maps a page to its blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) page: PageNumber,
    pub(crate) blob: Blob,
}

impl Entry {
    pub(crate) fn to_bytes(self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..4].copy_from_slice(&self.page.0.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.blob.crc.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.blob.offset.to_le_bytes());
        bytes[16..18].copy_from_slice(&self.blob.length.to_le_bytes());
        bytes[18] = self.blob.codec as u8;
        bytes
    }

    /// Decodes an entry. Returns `None` if its codec is unknown.
    #[inline]
    pub(crate) fn from_bytes(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let blob = Blob {
            crc: u32_at(bytes, 4),
            offset: u64_at(bytes, 8),
            length: u16::from_le_bytes([bytes[16], bytes[17]]),
            codec: *Codec::ALL.get(usize::from(bytes[18]))?,
        };
        let page = PageNumber(u32_at(bytes, 0));
        Some(Self { page, blob })
    }
}

/// Contents of the first block of a checkpoint file. Both fields are zero in a shard file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Header {
    pub(crate) id: CheckpointId,
    pub(crate) cluster: ClusterId,
}

impl Metadata for Header {
    const MAGIC: &str = "PLURIXIM";
    const VERSION: u32 = CHECKPOINT_FILE_VERSION;
    const PADDED_BYTES: usize = BLOCK_BYTES;
}

/// The footer of a checkpoint file, which locates the index and the leader's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Footer {
    pub(crate) index: Section,
    pub(crate) state: Section,
    /// Repeats the header, so that the footer's checksum identifies the file.
    pub(crate) header: Header,
    /// Stamp of the latest commit in the checkpoint.
    pub(crate) stamp: Stamp,
}

/// Location and checksum of the index or the leader's state. The integers have a fixed width, so
/// that tests and fuzz targets can find them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Section {
    #[serde(with = "postcard::fixint::le")]
    pub(crate) offset: u64,
    #[serde(with = "postcard::fixint::le")]
    pub(crate) bytes: u64,
    #[serde(with = "postcard::fixint::le")]
    pub(crate) crc: u32,
}

impl Section {
    /// Describes `contents`, which are stored at `offset`.
    pub(crate) fn new(offset: u64, contents: &[u8]) -> Self {
        let (bytes, crc) = (contents.len() as u64, crc32fast::hash(contents));
        Self { offset, bytes, crc }
    }

    pub(crate) fn end(self) -> u64 {
        self.offset.saturating_add(self.bytes)
    }
}

impl Metadata for Footer {
    const MAGIC: &str = "PLURIXIE";
    const VERSION: u32 = CHECKPOINT_FILE_VERSION;
    const PADDED_BYTES: usize = FOOTER_BYTES;
}

impl Footer {
    /// Returns whether the index and the state are adjacent and lie within a file of length
    /// `file_bytes`.
    pub(crate) fn fits(&self, file_bytes: u64) -> bool {
        self.index.offset >= BLOCK_BYTES as u64
            && self.index.bytes.is_multiple_of(ENTRY_BYTES as u64)
            && self.index.end() == self.state.offset
            && self.state.end().saturating_add(FOOTER_BYTES as u64) <= file_bytes
    }
}

#[cfg(test)]
mod tests {
    use plurix_wire::{CommitNumber, Generation, Term};

    use super::*;
    use crate::preamble::testing::assert_protected;

    const ID: CheckpointId = CheckpointId(7);

    #[test]
    fn entries_round_trip() {
        for codec in [Codec::Zero, Codec::Raw, Codec::Lz4, Codec::Zstd] {
            let blob = Blob {
                offset: 1 << 33,
                length: 4096,
                codec,
                crc: 77,
            };
            let page = PageNumber(9);
            let entry = Entry { page, blob };
            assert_eq!(Entry::from_bytes(&entry.to_bytes()), Some(entry));
        }
    }

    #[test]
    fn header_and_footer_detect_damage_and_sections_outside_the_file() {
        let cluster = ClusterId([3; 16]);
        let footer = Footer {
            index: Section::new(8192, &[5; 3 * ENTRY_BYTES]),
            state: Section::new(8252, &[6; 11]),
            header: Header { id: ID, cluster },
            stamp: Stamp::new(Generation(1), Term(4), CommitNumber(99)),
        };
        assert_protected(footer.header);
        assert_protected(footer);
        for file_bytes in [0, 127, 8252, 8390, 8391] {
            assert_eq!(footer.fits(file_bytes), file_bytes == 8391);
        }
    }

    #[test]
    fn file_names_map_to_ids() {
        assert_eq!(name(ID), "images/0000000007.image");
        assert_eq!(id_of("0000000007.image"), Some(ID));
        for invalid in ["7.image", "0000000007.image.new", "0000000007", "x.image"] {
            assert_eq!(id_of(invalid), None, "{invalid}");
        }
    }
}
