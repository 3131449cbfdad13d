//! The encoding of all metadata: the identity file, the hard state, manifests, descriptors, and the
//! headers and footers of larger files.
//!
//! ```text
//!  0          8         12      16
//! +----------+---------+-------+-------------------+----------------------+
//! | magic    | version | crc32 | body, in postcard | zero padding, if any |
//! | u8 × 8   | u32     | u32   |                   |                      |
//! +----------+---------+-------+-------------------+----------------------+
//! ```
//!
//! In every format version the checksum covers the whole structure except the checksum field, so a
//! flipped bit is never mistaken for another version.

use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::directory::contains;
use crate::disk::Directory;
use crate::error::StoreError;

/// Byte offset of the checksum.
pub(crate) const CRC_OFFSET: usize = 12;
const BYTES: usize = 16;
/// Upper bound on the size of a file that consists of metadata.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// A structure that is stored after a preamble.
pub(crate) trait Metadata: Serialize + DeserializeOwned {
    const MAGIC: &str;
    /// The only format version that this build reads and writes.
    const VERSION: u32;
    /// Length to which the encoding is padded, if it is part of a larger file.
    const PADDED_BYTES: usize = 0;

    /// Returns whether a decoded value is plausible. A correct checksum does not guarantee that.
    fn is_valid(&self) -> bool {
        true
    }

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = [
            Self::MAGIC.as_bytes(),
            &Self::VERSION.to_le_bytes(),
            &[0; 4],
        ]
        .concat();
        postcard::to_extend(self, &mut bytes).expect("metadata can be serialized");
        bytes.resize(bytes.len().max(Self::PADDED_BYTES), 0);
        write_checksum(&mut bytes);
        bytes
    }

    /// Decodes and validates `bytes`. An error states that they are at `offset` of `file`.
    fn from_bytes(bytes: &[u8], file: &Path, offset: u64) -> Result<Self, StoreError> {
        let damaged = |reason: &str| StoreError::damaged(file, offset, reason);
        if bytes.len() < BYTES || !bytes.starts_with(Self::MAGIC.as_bytes()) {
            return Err(damaged(&format!("expected magic bytes {}", Self::MAGIC)));
        }
        if u32_at(bytes, CRC_OFFSET) != checksum(bytes) {
            return Err(damaged("checksum mismatch"));
        }
        let found = u32_at(bytes, 8);
        if found != Self::VERSION {
            return Err(StoreError::UnsupportedVersion {
                file: file.to_owned(),
                found,
                supported: Self::VERSION,
            });
        }
        let value = postcard::from_bytes(&bytes[BYTES..]).ok();
        value
            .filter(Self::is_valid)
            .ok_or_else(|| damaged("invalid contents"))
    }

    /// Reads the file `name`. Returns `None` if it does not exist.
    fn load(directory: &dyn Directory, name: &str) -> Result<Option<Self>, StoreError> {
        if !contains(directory, name)? {
            return Ok(None);
        }
        let (file, length) = (directory.path(name), directory.length(name)?);
        if length > FILE_BYTES_MAX {
            return Err(StoreError::damaged(
                file,
                FILE_BYTES_MAX,
                "the file is too long",
            ));
        }
        let mut bytes = Vec::new();
        directory.read(name, 0..0, &mut bytes)?;
        bytes.resize(length as usize, 0);
        Self::from_bytes(&bytes, &file, 0).map(Some)
    }
}

fn write_checksum(bytes: &mut [u8]) {
    let crc = checksum(bytes);
    bytes[CRC_OFFSET..BYTES].copy_from_slice(&crc.to_le_bytes());
}

fn checksum(bytes: &[u8]) -> u32 {
    crc32_of(&[&bytes[..CRC_OFFSET], &bytes[BYTES..]])
}

/// Returns the CRC-32 of the concatenation of `parts`.
pub(crate) fn crc32_of(parts: &[&[u8]]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.finalize()
}

/// Returns the little-endian integer at `offset`. Panics if it is out of bounds.
#[inline]
pub(crate) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(*bytes[offset..].first_chunk().expect("four bytes follow"))
}

/// Like [`u32_at`], for eight bytes.
#[inline]
pub(crate) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(*bytes[offset..].first_chunk().expect("eight bytes follow"))
}

/// Assertions shared by the tests of all metadata.
#[cfg(test)]
pub(crate) mod testing {
    use std::fmt::Debug;

    use super::*;

    /// Returns whether `bytes` are reported as a corrupt `T`.
    pub(crate) fn is_damaged<T: Metadata>(bytes: &[u8]) -> bool {
        let decoded = T::from_bytes(bytes, Path::new("file"), 0);
        matches!(decoded, Err(StoreError::Damaged { .. }))
    }

    /// Asserts that `value` round-trips, that every bit flip and every truncation is reported as
    /// corruption, and that other versions are recognized even if they are longer.
    pub(crate) fn assert_protected<T: Metadata + Debug + PartialEq>(value: T) {
        let bytes = value.to_bytes();
        let decode = |bytes: &[u8]| T::from_bytes(bytes, Path::new("file"), 0);
        assert_eq!(decode(&bytes).unwrap(), value);
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(is_damaged::<T>(&flipped), "bit {bit}");
            assert!(is_damaged::<T>(&bytes[..bit / 8]), "length {}", bit / 8);
        }
        for version in [T::VERSION - 1, T::VERSION + 1] {
            let mut other = [&bytes[..], &[1; 40]].concat();
            other[8] = version as u8;
            write_checksum(&mut other);
            match decode(&other) {
                Err(StoreError::UnsupportedVersion { found, .. }) => assert_eq!(found, version),
                decoded => panic!("{decoded:?}"),
            }
        }
    }
}
