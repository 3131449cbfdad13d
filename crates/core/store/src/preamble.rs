//! The common preamble of the identity file, manifests, checkpoint file headers and footers, and
//! export headers.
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
//! flipped bit is never mistaken for a newer version.

use crate::fields::{Field, array};

/// Byte offset of the checksum.
const CRC_OFFSET: usize = 12;
const BYTES: usize = 16;
/// Error for contents that have a correct checksum but are invalid.
pub(crate) const INVALID_CONTENTS: DecodeError = DecodeError::Damaged("invalid contents");

/// Failure to decode a structure that starts with a preamble.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DecodeError {
    Damaged(&'static str),
    NewerVersion(u32),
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

/// Validates the preamble with [`check`] and decodes the body that follows it.
pub(crate) fn decode<T: Field>(
    bytes: &[u8],
    magic: &[u8; 8],
    max_version: u32,
    bad_magic: &'static str,
) -> Result<T, DecodeError> {
    check(bytes, magic, max_version, bad_magic)?;
    T::take(&mut &bytes[BYTES..]).ok_or(INVALID_CONTENTS)
}

/// Computes and stores the checksum of an otherwise complete structure.
pub(crate) fn write_checksum(bytes: &mut [u8]) {
    let crc = checksum(bytes);
    bytes[CRC_OFFSET..BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Validates the magic, then the checksum, then the version, which is only meaningful if the
/// checksum matches. Accepts versions up to `max_version`. `bad_magic` is the error text for a
/// wrong magic.
fn check(
    bytes: &[u8],
    magic: &[u8; 8],
    max_version: u32,
    bad_magic: &'static str,
) -> Result<(), DecodeError> {
    if bytes.len() < BYTES || &bytes[..8] != magic {
        return Err(DecodeError::Damaged(bad_magic));
    }
    if array(bytes, CRC_OFFSET) != checksum(bytes).to_le_bytes() {
        return Err(DecodeError::Damaged("checksum mismatch"));
    }
    match u32::from_le_bytes(array(bytes, 8)) {
        0 => Err(DecodeError::Damaged("invalid format version 0")),
        version if version > max_version => Err(DecodeError::NewerVersion(version)),
        _ => Ok(()),
    }
}

fn checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..CRC_OFFSET]);
    hasher.update(&bytes[BYTES..]);
    hasher.finalize()
}

/// Assertions shared by the tests of all structures that have a preamble.
#[cfg(test)]
pub(crate) mod testing {
    use std::fmt::Debug;

    use super::{DecodeError, write_checksum};

    /// Asserts that `decode` reports every single-bit flip as damage and recognizes a newer
    /// version.
    pub(crate) fn assert_detects_flips_and_versions<T: Debug>(
        bytes: &[u8],
        decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
    ) {
        decode(bytes).expect("the unmodified bytes decode");
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let decoded = decode(&flipped);
            assert!(matches!(decoded, Err(DecodeError::Damaged(_))), "bit {bit}");
        }
        let mut newer = bytes.to_vec();
        newer[8] = 9;
        write_checksum(&mut newer);
        assert_eq!(
            decode(&newer).expect_err("version 9 is unsupported"),
            DecodeError::NewerVersion(9)
        );
    }

    /// Asserts that `decode` reports every proper prefix of `bytes` as damage.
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
