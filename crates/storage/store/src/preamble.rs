//! The common preamble of the identity file, manifests, checkpoint file headers and footers, and
//! checkpoint descriptors.
//!
//! ```text
//!  0          8         12      16
//! +----------+---------+-------+-----
//! | magic    | version | crc32 | …
//! | u8 × 8   | u32     | u32   |
//! +----------+---------+-------+-----
//! ```
//!
//! In every format version the checksum covers the whole structure except the checksum field, so a
//! flipped bit is never mistaken for another version.

use std::path::Path;

use crate::error::UnsupportedVersion;
use crate::fields::{Field, array};

/// Byte offset of the checksum.
const CRC_OFFSET: usize = 12;
const BYTES: usize = 16;
/// Error for contents that have a correct checksum but are invalid.
pub(crate) const INVALID_CONTENTS: DecodeError = DecodeError::Damaged("invalid contents");

/// Error for a fixed-size file of another length.
pub(crate) const WRONG_LENGTH: DecodeError =
    DecodeError::Damaged("unexpected length for this format version");
/// Error for a term or generation that cannot be incremented.
pub(crate) const OUT_OF_RANGE: DecodeError =
    DecodeError::Damaged("the term or generation is out of range");

/// Failure to decode a structure that starts with a preamble.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DecodeError {
    Damaged(&'static str),
    UnsupportedVersion(u32),
}

impl DecodeError {
    /// Converts this error for `file`, of whose format this build reads only version `supported`.
    /// `damaged` builds the error for corrupt contents from a description of the corruption.
    pub(crate) fn in_file<E: From<UnsupportedVersion>>(
        self,
        file: &Path,
        supported: u32,
        damaged: impl FnOnce(&'static str) -> E,
    ) -> E {
        match self {
            Self::Damaged(reason) => damaged(reason),
            Self::UnsupportedVersion(found) => E::from(UnsupportedVersion {
                file: file.to_owned(),
                found,
                supported,
            }),
        }
    }
}

/// Encodes a preamble followed by `body`, zero-padded to a total length of `bytes`.
pub(crate) fn encode(magic: &[u8; 8], version: u32, body: &impl Field, bytes: usize) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes);
    magic.put(&mut out);
    version.put(&mut out);
    out.resize(BYTES, 0);
    body.put(&mut out);
    out.resize(bytes, 0);
    write_checksum(&mut out);
    out
}

/// Computes and stores the checksum of an otherwise complete structure.
pub(crate) fn write_checksum(bytes: &mut [u8]) {
    let crc = checksum(bytes);
    bytes[CRC_OFFSET..BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Validates the preamble and decodes the body that follows it. Accepts only version `supported`.
/// `bad_magic` is the error text for a wrong magic.
pub(crate) fn decode<T: Field>(
    bytes: &[u8],
    magic: &[u8; 8],
    supported: u32,
    bad_magic: &'static str,
) -> Result<T, DecodeError> {
    if bytes.len() < BYTES || &bytes[..8] != magic {
        return Err(DecodeError::Damaged(bad_magic));
    }
    if array(bytes, CRC_OFFSET) != checksum(bytes).to_le_bytes() {
        return Err(DecodeError::Damaged("checksum mismatch"));
    }
    match u32::from_le_bytes(array(bytes, 8)) {
        0 => Err(DecodeError::Damaged("invalid format version 0")),
        version if version != supported => Err(DecodeError::UnsupportedVersion(version)),
        _ => T::take(&mut &bytes[BYTES..]).ok_or(INVALID_CONTENTS),
    }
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

/// Assertions shared by the tests of all structures that have a preamble.
#[cfg(test)]
pub(crate) mod testing {
    use std::fmt::Debug;

    use super::{DecodeError, write_checksum};

    /// Asserts that `decoded` is an error that reports corruption.
    #[track_caller]
    pub(crate) fn assert_damaged<T: Debug>(decoded: Result<T, DecodeError>) {
        let is_damaged = matches!(decoded, Err(DecodeError::Damaged(_)));
        assert!(is_damaged, "{decoded:?}");
    }

    /// Asserts that `decode` turns `bytes` into `value`, reports every single-bit flip as
    /// corruption, and recognizes a newer version.
    pub(crate) fn assert_decodes<T: Debug + PartialEq>(
        bytes: &[u8],
        value: T,
        decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
    ) {
        assert_eq!(decode(bytes), Ok(value));
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let decoded = decode(&flipped);
            assert!(matches!(decoded, Err(DecodeError::Damaged(_))), "bit {bit}");
        }
        let mut newer = bytes.to_vec();
        newer[8] = 9;
        write_checksum(&mut newer);
        assert_eq!(decode(&newer), Err(DecodeError::UnsupportedVersion(9)));
    }

    /// Asserts that `decode` reports every proper prefix of `bytes` as corruption.
    pub(crate) fn assert_detects_truncation<T: Debug>(
        bytes: &[u8],
        decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
    ) {
        for length in 0..bytes.len() {
            let decoded = decode(&bytes[..length]);
            assert!(matches!(decoded, Err(DecodeError::Damaged(_))), "{length}");
        }
    }
}
