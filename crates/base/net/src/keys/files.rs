//! Reads key and certificate files.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::{fs, io};

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::CredentialsError;

/// Maximum size of a key file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a key file of at most `MAX_FILE_BYTES`.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, CredentialsError> {
    let too_large = "the file is too large for a key or certificate";
    let read = fs::metadata(path).and_then(|found| match found.len() <= MAX_FILE_BYTES {
        true => fs::read(path),
        false => Err(io::Error::other(too_large)),
    });
    read.map_err(|error| {
        let remedy = "create keys with: plurix cluster keys issue";
        CredentialsError(format!("cannot read {}: {error}; {remedy}", path.display()))
    })
}

/// Reads the certificates in a PEM file. Fails if there are none.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(path)?).collect();
    let all = all.map_err(|error| CredentialsError::malformed(path, error))?;
    if all.is_empty() {
        let reason = "the file contains no certificate";
        return Err(CredentialsError::malformed(path, reason));
    }
    Ok(all)
}

/// Like [`read`], but fails if the file grants any permission to all users.
pub(super) fn read_private(path: &Path) -> Result<Vec<u8>, CredentialsError> {
    if fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o007 != 0) {
        let remedy = format!("restrict it with: chmod 600 {}", path.display());
        return Err(CredentialsError::in_file(
            path,
            format!("is accessible to all users; {remedy}"),
        ));
    }
    read(path)
}
