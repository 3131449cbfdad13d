//! A minimal X.509 parser (RFC 5280) for the fields that are shown to users. Verification is left
//! to rustls.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use serde::Serialize;

use super::{KeysError, files};

const SEQUENCE: u8 = 0x30;
const OID: u8 = 0x06;
const BOOLEAN: u8 = 0x01;
const INTEGER: u8 = 0x02;
const OCTET_STRING: u8 = 0x04;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
/// Context-specific tags of the optional version and extensions fields.
const VERSION: u8 = 0xa0;
const EXTENSIONS: u8 = 0xa3;
/// Tags of the name types in the subject alternative name extension.
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

const COMMON_NAME: [u8; 3] = [0x55, 0x04, 0x03];
const ALTERNATIVE_NAMES: [u8; 3] = [0x55, 0x1d, 0x11];
const BASIC_CONSTRAINTS: [u8; 3] = [0x55, 0x1d, 0x13];

/// The descriptive fields of an X.509 certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Certificate {
    name: String,
    issuer: String,
    serial: String,
    hosts: Vec<String>,
    not_before: u64,
    not_after: u64,
    is_authority: bool,
}

impl Certificate {
    /// Reads the first certificate of a PEM file.
    pub fn from_file(path: &Path) -> Result<Self, KeysError> {
        let all = files::certificates(path)?;
        Self::from_der(&all[0])
            .ok_or_else(|| KeysError::malformed(path, "the certificate is malformed"))
    }

    /// The subject's common name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The issuer's common name.
    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// The serial number, in hexadecimal.
    #[must_use]
    pub fn serial(&self) -> &str {
        &self.serial
    }

    /// The host names and IP addresses for which the certificate is valid (subject alternative
    /// names).
    #[must_use]
    pub fn hosts(&self) -> &[String] {
        &self.hosts
    }

    /// Start of the validity period, in seconds since the Unix epoch.
    #[must_use]
    pub fn not_before(&self) -> u64 {
        self.not_before
    }

    /// End of the validity period, in seconds since the Unix epoch.
    #[must_use]
    pub fn not_after(&self) -> u64 {
        self.not_after
    }

    /// Whether this is a CA certificate.
    #[must_use]
    pub fn is_authority(&self) -> bool {
        self.is_authority
    }

    /// Parses a DER-encoded certificate. Returns `None` if it is malformed.
    pub(super) fn from_der(bytes: &[u8]) -> Option<Self> {
        let mut signed = Der(bytes).nested(SEQUENCE)?;
        let mut fields = signed.nested(SEQUENCE)?;
        if fields.peek_tag() == Some(VERSION) {
            fields.read_any()?;
        }
        let serial = fields.read_value(INTEGER)?;
        fields.read_value(SEQUENCE)?;
        let issuer = common_name(fields.nested(SEQUENCE)?)?;
        let mut validity = fields.nested(SEQUENCE)?;
        let (not_before, not_after) = (parse_time(&mut validity)?, parse_time(&mut validity)?);
        let mut found = Self {
            name: common_name(fields.nested(SEQUENCE)?)?,
            issuer,
            serial: serial.iter().map(|byte| format!("{byte:02x}")).collect(),
            hosts: Vec::new(),
            not_before,
            not_after,
            is_authority: false,
        };
        while let Some(tag) = fields.peek_tag() {
            let (_, content) = fields.read_any()?;
            if tag == EXTENSIONS {
                found.parse_extensions(Der(content).nested(SEQUENCE)?)?;
            }
        }
        Some(found)
    }

    fn parse_extensions(&mut self, mut extensions: Der<'_>) -> Option<()> {
        while extensions.peek_tag().is_some() {
            let mut extension = extensions.nested(SEQUENCE)?;
            let oid = extension.read_value(OID)?;
            if extension.peek_tag() == Some(BOOLEAN) {
                extension.read_any()?;
            }
            let mut value = Der(extension.read_value(OCTET_STRING)?).into_nested(SEQUENCE);
            if oid == ALTERNATIVE_NAMES {
                let names = value.as_mut()?;
                while names.peek_tag().is_some() {
                    let (kind, name) = names.read_any()?;
                    self.hosts.extend(format_host(kind, name));
                }
            } else if oid == BASIC_CONSTRAINTS {
                let constraints = value.as_mut()?;
                self.is_authority = constraints.peek_tag() == Some(BOOLEAN)
                    && constraints.read_value(BOOLEAN)? != [0];
            }
        }
        Some(())
    }
}

/// Formats a subject alternative name. Returns `None` unless it is a DNS name or an IP address.
fn format_host(kind: u8, name: &[u8]) -> Option<String> {
    match kind {
        DNS_NAME => Some(String::from_utf8_lossy(name).into_owned()),
        IP_ADDRESS => match name.len() {
            4 => Some(Ipv4Addr::from(<[u8; 4]>::try_from(name).ok()?).to_string()),
            16 => Some(Ipv6Addr::from(<[u8; 16]>::try_from(name).ok()?).to_string()),
            _ => None,
        },
        _ => None,
    }
}

/// Extracts the common name from a distinguished name. Returns an empty string if there is none.
fn common_name(mut parts: Der<'_>) -> Option<String> {
    const SET: u8 = 0x31;
    let mut name = String::new();
    while parts.peek_tag().is_some() {
        let mut part = parts.nested(SET)?.nested(SEQUENCE)?;
        if part.read_value(OID)? == COMMON_NAME {
            name = String::from_utf8_lossy(part.read_any()?.1).into_owned();
        }
    }
    Some(name)
}

/// Parses a `UTCTime` or `GeneralizedTime` into seconds since the Unix epoch. Earlier dates are
/// clamped to 1970-01-01.
fn parse_time(from: &mut Der<'_>) -> Option<u64> {
    let (kind, text) = from.read_any()?;
    let text = text.strip_suffix(b"Z")?;
    let number = |digits: &[u8]| {
        let number = |sum: u64, digit: &u8| {
            digit
                .is_ascii_digit()
                .then(|| sum * 10 + u64::from(digit - b'0'))
        };
        digits.iter().try_fold(0, number)
    };
    let (year, rest) = match kind {
        // Two-digit years range from 1950 to 2049.
        UTC_TIME => {
            let (digits, rest) = text.split_at_checked(2)?;
            let year = number(digits)?;
            (year + if year < 50 { 2000 } else { 1900 }, rest)
        }
        GENERALIZED_TIME => {
            let (digits, rest) = text.split_at_checked(4)?;
            (number(digits)?, rest)
        }
        _ => return None,
    };
    if rest.len() != 10 {
        return None;
    }
    let mut parts = rest.chunks_exact(2).map(number);
    let (month, day) = (parts.next()??, parts.next()??);
    let (hour, minute, second) = (parts.next()??, parts.next()??, parts.next()??);
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) {
        return None;
    }
    let days = days_since_1970(year, month, day);
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

/// Source: Howard Hinnant, "chrono-Compatible Low-Level Date Algorithms", `days_from_civil`.
fn days_since_1970(year: u64, month: u64, day: u64) -> u64 {
    // Start the year in March, so that the leap day comes last.
    let year = if month <= 2 {
        year.saturating_sub(1)
    } else {
        year
    };
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let leap_days = year / 4 + year / 400 - year / 100;
    (year * 365 + leap_days + day_of_year).saturating_sub(719_468)
}

/// A cursor over DER-encoded data (X.690).
#[derive(Clone, Copy)]
struct Der<'a>(&'a [u8]);

impl<'a> Der<'a> {
    /// Returns the tag of the next element without consuming it.
    fn peek_tag(&self) -> Option<u8> {
        self.0.first().copied()
    }

    /// Consumes the next element, and returns its tag and content.
    fn read_any(&mut self) -> Option<(u8, &'a [u8])> {
        let (&tag, rest) = self.0.split_first()?;
        let (&first, rest) = rest.split_first()?;
        let (length, rest) = if first < 0x80 {
            (usize::from(first), rest)
        } else {
            // Long form: the low bits give the number of length bytes.
            let count = usize::from(first & 0x7f);
            let (bytes, rest) = rest.split_at_checked(count).filter(|_| count <= 4)?;
            let length = bytes
                .iter()
                .fold(0, |sum, byte| sum << 8 | usize::from(*byte));
            (length, rest)
        };
        let (content, rest) = rest.split_at_checked(length)?;
        self.0 = rest;
        Some((tag, content))
    }

    /// Consumes the next element, and returns its content if it has the expected `tag`.
    fn read_value(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.read_any()
            .filter(|(found, _)| *found == tag)
            .map(|(_, content)| content)
    }

    /// Consumes the next element, and returns a cursor over its content if it has the expected
    /// `tag`.
    fn nested(&mut self, tag: u8) -> Option<Self> {
        self.read_value(tag).map(Self)
    }

    /// Like [`Self::nested`], but takes the cursor by value.
    fn into_nested(mut self, tag: u8) -> Option<Self> {
        self.nested(tag)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_utc_and_generalized_times() {
        for (kind, text, expected) in [
            (UTC_TIME, "700101000000Z", Some(0)),
            (UTC_TIME, "261123214512Z", Some(1_795_470_312)),
            (UTC_TIME, "491231235959Z", Some(2_524_607_999)),
            (GENERALIZED_TIME, "20500101000000Z", Some(2_524_608_000)),
            (GENERALIZED_TIME, "20000229120000Z", Some(951_825_600)),
            (GENERALIZED_TIME, "00000101000000Z", Some(0)),
            (UTC_TIME, "701301000000Z", None),
            (UTC_TIME, "70010100000Z", None),
            (UTC_TIME, "7001010000xxZ", None),
            (OID, "700101000000Z", None),
        ] {
            let mut bytes = vec![kind, text.len() as u8];
            bytes.extend(text.bytes());
            assert_eq!(parse_time(&mut Der(&bytes)), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn parsing_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = Certificate::from_der(&bytes);
        }
    }
}
