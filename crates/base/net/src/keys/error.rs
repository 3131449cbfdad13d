//! Errors in key and certificate files.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};

/// An error while loading or generating keys.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KeysError {
    /// A file cannot be read.
    #[error("cannot read {path}: {source}; create keys with: plurix cluster keys issue")]
    Unreadable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file cannot be written.
    #[error("cannot write {path}: {source}")]
    Unwritable {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A file has invalid contents.
    #[error("{path} is invalid: {reason}; recreate it with: plurix cluster keys issue --force")]
    Malformed {
        /// The path of the file.
        path: PathBuf,
        /// A description of the defect.
        reason: String,
    },
    /// A private key file is accessible to all users of the machine.
    #[error("{path} is accessible to all users; restrict it with: chmod 600 {path}")]
    InsecurePermissions {
        /// The path of the private key.
        path: PathBuf,
    },
    /// The private key does not match the certificate.
    #[error("{key} does not match {certificate}; copy both from the same directory")]
    Mismatch {
        /// The path of the certificate.
        certificate: PathBuf,
        /// The path of the private key.
        key: PathBuf,
    },
    /// The machine's certificate was not issued by the CA in the same directory.
    #[error("{certificate} was not issued by {authority}; copy both from the same directory")]
    WrongIssuer {
        /// The path of the machine's certificate.
        certificate: PathBuf,
        /// The path of the CA certificate.
        authority: PathBuf,
    },
    /// A certificate has expired.
    #[error("{path} expired {days} days ago; renew it with: plurix cluster keys issue --force")]
    Expired {
        /// The path of the certificate.
        path: PathBuf,
        /// Number of days since the certificate expired.
        days: u64,
    },
    /// A certificate's validity period has not started yet.
    #[error("{} is not valid yet; check this machine's clock", .0.display())]
    NotYetValid(PathBuf),
    /// A file already exists, and overwriting was not requested.
    #[error("{path} already exists; choose another directory, or overwrite it with --force")]
    Exists {
        /// The path of the existing file.
        path: PathBuf,
    },
    /// A machine name or host is not valid in a certificate.
    #[error("invalid certificate name '{0}': expected a host name or IP address without a port")]
    InvalidName(String),
    /// Key generation or signing failed.
    #[error("cannot generate keys: {0}")]
    GenerationFailed(String),
}

impl KeysError {
    pub(super) fn malformed(path: &Path, reason: impl fmt::Display) -> Self {
        Self::Malformed {
            path: path.to_owned(),
            reason: reason.to_string(),
        }
    }
}

#[cfg(feature = "authority")]
impl From<rcgen::Error> for KeysError {
    fn from(error: rcgen::Error) -> Self {
        Self::GenerationFailed(error.to_string())
    }
}
