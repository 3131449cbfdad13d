//! On-disk format of a checkpoint file: a header, the encoded pages (blobs), the index, the
//! leader's state and a footer. See `docs/file-format.md` for a diagram.
//!
//! All data is checksummed. The header and footer carry their own checksums, the footer holds those
//! of the index and the state, and each index entry holds that of its blob. Padding is zero.

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, PageNumber};

use crate::fields::{Field, layout};
use crate::preamble;
pub(crate) use crate::preamble::DecodeError;

/// Format version of the checkpoint files and manifests that this build writes.
pub const CHECKPOINT_FILE_VERSION: u32 = 1;
/// Subdirectory of the data directory that holds the checkpoint files.
pub(crate) const DIRECTORY: &str = "images";
/// Size of the header. The file length is a multiple of this, as direct I/O requires.
pub(crate) const BLOCK_BYTES: usize = 4096;
/// Size of an index entry.
pub(crate) const ENTRY_BYTES: usize = 20;
/// Size of the footer at the end of the file.
pub(crate) const FOOTER_BYTES: usize = 128;

const HEADER_MAGIC: &[u8; 8] = b"PLURIXIM";
const FOOTER_MAGIC: &[u8; 8] = b"PLURIXIE";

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

impl Field for Codec {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(*self as u8);
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        Self::ALL.get(usize::from(u8::take(input)?)).copied()
    }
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

layout!(Blob { crc, offset, length, codec [1] });

/// An index entry, which maps a page to its blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) page: PageNumber,
    pub(crate) blob: Blob,
}

layout!(Entry { page, blob });

/// Contents of the first block of a checkpoint file.
struct Header {
    id: CheckpointId,
    cluster: ClusterId,
}

layout!(Header { id [4], cluster });

/// Encodes the first block of checkpoint file `id`.
pub(crate) fn encode_header(id: CheckpointId, cluster: ClusterId) -> Vec<u8> {
    let header = Header { id, cluster };
    preamble::encode(HEADER_MAGIC, CHECKPOINT_FILE_VERSION, &header, BLOCK_BYTES)
}

/// Validates the first block of checkpoint file `id`.
pub(crate) fn check_header(
    bytes: &[u8],
    id: CheckpointId,
    cluster: ClusterId,
) -> Result<(), DecodeError> {
    let bad_magic = "expected magic bytes PLURIXIM";
    let header: Header = preamble::decode(bytes, HEADER_MAGIC, CHECKPOINT_FILE_VERSION, bad_magic)?;
    if header.id != id {
        let reason = "the checkpoint id does not match the file name";
        return Err(DecodeError::Damaged(reason));
    }
    if header.cluster != cluster {
        return Err(DecodeError::Damaged("the file belongs to another cluster"));
    }
    Ok(())
}

/// The footer of a checkpoint file, which locates the index and the leader's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Footer {
    pub(crate) id: CheckpointId,
    pub(crate) cluster: ClusterId,
    /// Stamp of the latest commit in the checkpoint.
    pub(crate) stamp: Stamp,
    pub(crate) index_offset: u64,
    pub(crate) entries: u64,
    pub(crate) index_crc: u32,
    pub(crate) state_offset: u64,
    pub(crate) state_bytes: u64,
    pub(crate) state_crc: u32,
}

layout!(Footer {
    id [4], cluster, stamp, index_offset, entries, state_offset, state_bytes, index_crc, state_crc
});

impl Footer {
    pub(crate) fn encode(&self) -> Vec<u8> {
        preamble::encode(FOOTER_MAGIC, CHECKPOINT_FILE_VERSION, self, FOOTER_BYTES)
    }

    /// Decodes the footer from the last [`FOOTER_BYTES`] bytes of a file of length `file_bytes`.
    pub(crate) fn decode(bytes: &[u8], file_bytes: u64) -> Result<Self, DecodeError> {
        let bad_magic = "the footer is missing";
        let footer: Self =
            preamble::decode(bytes, FOOTER_MAGIC, CHECKPOINT_FILE_VERSION, bad_magic)?;
        if !footer.fits(file_bytes) || !footer.stamp.has_successor() {
            return Err(DecodeError::Damaged("the footer is inconsistent"));
        }
        Ok(footer)
    }

    /// Returns whether the index and the state are adjacent and lie within a file of length
    /// `file_bytes`.
    fn fits(&self, file_bytes: u64) -> bool {
        let index_bytes = self.entries.checked_mul(ENTRY_BYTES as u64);
        let index_end = index_bytes.and_then(|bytes| self.index_offset.checked_add(bytes));
        let state_end = self.state_offset.checked_add(self.state_bytes);
        let end = file_bytes.checked_sub(FOOTER_BYTES as u64);
        self.index_offset >= BLOCK_BYTES as u64
            && index_end == Some(self.state_offset)
            && state_end.zip(end).is_some_and(|(state, end)| state <= end)
    }
}

#[cfg(test)]
mod tests {
    use plurix_wire::{CommitNumber, Generation, Term};

    use super::*;
    use crate::preamble::testing;

    const ID: CheckpointId = CheckpointId(7);
    const CLUSTER: ClusterId = ClusterId([3; 16]);

    fn footer() -> Footer {
        Footer {
            id: ID,
            cluster: CLUSTER,
            stamp: Stamp::new(Generation(1), Term(4), CommitNumber(99)),
            index_offset: 8192,
            entries: 3,
            index_crc: 5,
            state_offset: 8252,
            state_bytes: 11,
            state_crc: 6,
        }
    }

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
            let mut bytes = Vec::new();
            entry.put(&mut bytes);
            assert_eq!(bytes.len(), ENTRY_BYTES);
            assert_eq!(Entry::take(&mut &bytes[..]), Some(entry));
        }
    }

    #[test]
    fn header_and_footer_round_trip_and_detect_bit_flips_and_newer_versions() {
        let (header, foot) = (encode_header(ID, CLUSTER), footer().encode());
        testing::assert_decodes(&header, (), |bytes| check_header(bytes, ID, CLUSTER));
        testing::assert_decodes(&foot, footer(), |bytes| Footer::decode(bytes, 12288));
    }

    #[test]
    fn rejects_footer_that_points_outside_the_file() {
        for file_bytes in [0, 127, 8252, 8390] {
            testing::assert_damaged(Footer::decode(&footer().encode(), file_bytes));
        }
        assert!(Footer::decode(&footer().encode(), 8391).is_ok());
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
