//! The versioned envelope of stored data that has no binary preamble of its own.
//!
//! The payload follows one line of text, such as `plurix undo record 1`, so that the envelope suits
//! both binary data and text files. It has no checksum.

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A kind of stored data, and the only version of it that this build reads and writes.
#[derive(Debug, Clone, Copy)]
pub struct Format {
    name: &'static str,
    version: u32,
}

/// The reason why stored data cannot be encoded or decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    /// The data has another version of the format.
    #[error(
        "the {name} has format version {found}, but this build reads only version {supported}; use \
         the version of Plurix that wrote it"
    )]
    Version {
        /// The name of the format.
        name: &'static str,
        /// The version of the data.
        found: u32,
        /// The version of this build.
        supported: u32,
    },
    /// The data does not have the format with this name.
    #[error("the {0} is damaged or has an unknown format; restore a backup, or start over")]
    Damaged(&'static str),
    /// A value cannot be serialized in the format with this name.
    #[error("cannot encode the {0}, for example because a file has a time before 1970")]
    Unencodable(&'static str),
}

impl Format {
    /// Defines a format. `name` is stored, and follows "the" in errors.
    #[must_use]
    pub const fn new(name: &'static str, version: u32) -> Self {
        Self { name, version }
    }

    /// Puts `payload` in an envelope.
    #[must_use]
    pub fn wrap(self, payload: &[u8]) -> Vec<u8> {
        let header = format!("plurix {} {}\n", self.name, self.version);
        [header.as_bytes(), payload].concat()
    }

    /// Checks the envelope of `bytes`, and returns the payload.
    pub fn payload(self, bytes: &[u8]) -> Result<&[u8], FormatError> {
        let (name, supported) = (self.name, self.version);
        match self.split(bytes).ok_or(FormatError::Damaged(name))? {
            (found, payload) if found == supported => Ok(payload),
            (found, _) => Err(FormatError::Version {
                name,
                found,
                supported,
            }),
        }
    }

    fn split(self, bytes: &[u8]) -> Option<(u32, &[u8])> {
        let rest = bytes.strip_prefix(b"plurix ")?;
        let rest = rest.strip_prefix(self.name.as_bytes())?;
        let mut parts = rest.strip_prefix(b" ")?.splitn(2, |it| *it == b'\n');
        let version = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
        Some((version, parts.next()?))
    }

    /// Encodes `value` with postcard, in an envelope.
    pub fn encode(self, value: &impl Serialize) -> Result<Vec<u8>, FormatError> {
        let mut bytes = self.wrap(&[]);
        postcard::to_extend(value, &mut bytes).map_err(|_| FormatError::Unencodable(self.name))?;
        Ok(bytes)
    }

    /// Decodes the result of [`encode`](Self::encode), which may be followed by padding.
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, FormatError> {
        postcard::from_bytes(self.payload(bytes)?).map_err(|_| FormatError::Damaged(self.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_data_of_the_same_format_and_version_is_decoded() {
        let format = Format::new("list", 12);
        let bytes = format.encode(&[10_u8, 7]).unwrap();
        assert_eq!(bytes, b"plurix list 12\n\n\x07");
        assert_eq!(format.decode(&bytes), Ok([10_u8, 7]));
        for version in [1, 13] {
            let other = Format::new("list", version).payload(&bytes);
            assert!(matches!(other, Err(FormatError::Version { found: 12, .. })));
        }
        let other = Format::new("map", 12).payload(&bytes);
        assert_eq!(other, Err(FormatError::Damaged("map")));
        for length in 0..bytes.len() {
            let decoded = format.decode::<[u8; 2]>(&bytes[..length]);
            assert_eq!(decoded, Err(FormatError::Damaged("list")));
        }
    }
}
