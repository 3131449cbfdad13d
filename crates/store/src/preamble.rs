//! What everything but the log begins with in a store's directory: the identity, manifests, heads and
//! footers of images, and heads of exported checkpoints.
//!
//! ```text
//!  0          8         12      16
//! +----------+---------+-------+-----
//! | magic    | version | crc32 | …
//! | u8 × 8   | u32     | u32   |
//! +----------+---------+-------+-----
//! ```
//!
//! The checksum covers all of it but itself, in every version, so that a flipped bit is not taken for
//! a newer version.

use crate::fields::{Field, array};

/// Where the checksum stands.
const CRC_OFFSET: usize = 12;
const BYTES: usize = 16;
/// Of what nobody writes, though its checksum is right.
pub(crate) const INVALID_CONTENTS: DecodeError =
    DecodeError::Damaged("its contents are impossible");

/// Why bytes are not what they should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DecodeError {
    Damaged(&'static str),
    NewerVersion(u32),
}

/// A preamble with `body` behind it, in so many `bytes`; the rest of them is zero.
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

/// What stands behind a preamble, which is [`check`]ed.
pub(crate) fn decode<T: Field>(
    bytes: &[u8],
    magic: &[u8; 8],
    max_version: u32,
    bad_magic: &'static str,
) -> Result<T, DecodeError> {
    check(bytes, magic, max_version, bad_magic)?;
    T::take(&mut &bytes[BYTES..]).ok_or(INVALID_CONTENTS)
}

/// Puts the checksum into bytes that are complete otherwise.
pub(crate) fn write_checksum(bytes: &mut [u8]) {
    let crc = checksum(bytes);
    bytes[CRC_OFFSET..BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Checks magic, checksum and version, in the order in which they can be believed. Versions up to
/// `max_version` are understood; bytes with another magic are what `bad_magic` says.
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
        return Err(DecodeError::Damaged("a checksum does not match"));
    }
    match u32::from_le_bytes(array(bytes, 8)) {
        0 => Err(DecodeError::Damaged("its version is zero")),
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

/// What must hold of whatever has a preamble.
#[cfg(test)]
pub(crate) mod testing {
    use std::fmt::Debug;

    use super::{DecodeError, write_checksum};

    /// Each flipped bit is damage, and each newer version is one.
    pub(crate) fn assert_detects_flips_and_versions<T: Debug>(
        bytes: &[u8],
        decode: impl Fn(&[u8]) -> Result<T, DecodeError>,
    ) {
        decode(bytes).expect("it is whole");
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
            decode(&newer).expect_err("unknown"),
            DecodeError::NewerVersion(9)
        );
    }

    /// Each beginning is damage.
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
