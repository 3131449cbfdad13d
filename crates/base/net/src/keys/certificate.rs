//! The fields of an X.509 certificate that are shown to users. Verification is left to rustls.

use std::net::IpAddr;
use std::path::Path;

use serde::Serialize;
use x509_cert::der::{self, Decode};
use x509_cert::ext::pkix::name::GeneralName;
use x509_cert::ext::pkix::{BasicConstraints, SubjectAltName};
use x509_cert::name::Name;

use super::{CredentialsError, files};

/// The descriptive fields of an X.509 certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Certificate {
    /// The subject's common name.
    pub name: String,
    /// The issuer's common name.
    pub issuer: String,
    /// The serial number, in hexadecimal.
    pub serial: String,
    /// The host names and IP addresses for which the certificate is valid (subject alternative
    /// names).
    pub hosts: Vec<String>,
    /// Start of the validity period, in seconds since the Unix epoch.
    pub not_before: u64,
    /// End of the validity period, in seconds since the Unix epoch.
    pub not_after: u64,
    /// Whether this is a CA certificate.
    pub is_authority: bool,
}

impl Certificate {
    /// Reads the first certificate of a PEM file.
    pub fn from_file(path: &Path) -> Result<Self, CredentialsError> {
        let all = files::certificates(path)?;
        Self::from_der(&all[0]).map_err(|error| CredentialsError::malformed(path, error))
    }

    pub(super) fn from_der(bytes: &[u8]) -> der::Result<Self> {
        let certificate = x509_cert::Certificate::from_der(bytes)?;
        let fields = certificate.tbs_certificate();
        let serial = fields.serial_number().as_bytes();
        let names = fields.get_extension::<SubjectAltName>()?;
        let names = names.iter().flat_map(|(_, names)| &names.0);
        let constraints = fields.get_extension::<BasicConstraints>()?;
        Ok(Self {
            name: common_name(fields.subject())?,
            issuer: common_name(fields.issuer())?,
            serial: serial.iter().map(|byte| format!("{byte:02x}")).collect(),
            hosts: names.filter_map(format_host).collect(),
            not_before: fields.validity().not_before.to_unix_duration().as_secs(),
            not_after: fields.validity().not_after.to_unix_duration().as_secs(),
            is_authority: constraints.is_some_and(|(_, constraints)| constraints.ca),
        })
    }
}

/// Formats a subject alternative name. Returns `None` unless it is a DNS name or an IP address.
fn format_host(name: &GeneralName) -> Option<String> {
    match name {
        GeneralName::DnsName(name) => Some(name.to_string()),
        GeneralName::IpAddress(octets) => {
            let v4 = <[u8; 4]>::try_from(octets.as_bytes()).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(octets.as_bytes()).map(IpAddr::from);
            Some(v4.or(v6).ok()?.to_string())
        }
        _ => None,
    }
}

/// Extracts the common name from a distinguished name. Returns an empty string if there is none.
fn common_name(name: &Name) -> der::Result<String> {
    let name = name.common_name()?;
    Ok(name.map_or_else(String::new, |name| name.value().into_owned()))
}
