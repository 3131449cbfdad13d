//! Key file I/O. Files are private to their owner, are written atomically, and are overwritten only
//! on request.

#![cfg_attr(
    not(feature = "authority"),
    allow(dead_code, reason = "only the certificate authority writes key files")
)]

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::KeysError;

/// Maximum size of a key file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a key file of at most `MAX_FILE_BYTES`.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, KeysError> {
    let too_large = "the file is too large for a key or certificate";
    let read = fs::metadata(path).and_then(|found| match found.len() <= MAX_FILE_BYTES {
        true => fs::read(path),
        false => Err(io::Error::other(too_large)),
    });
    read.map_err(|source| KeysError::Unreadable {
        path: path.to_owned(),
        source,
    })
}

/// Reads the certificates in a PEM file. Fails if there are none.
pub(super) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, KeysError> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(path)?).collect();
    let all = all.map_err(|error| KeysError::malformed(path, error))?;
    if all.is_empty() {
        let reason = "the file contains no certificate";
        return Err(KeysError::malformed(path, reason));
    }
    Ok(all)
}

/// Fails if the file at `path` grants any permission to all users.
pub(super) fn check_permissions(path: &Path) -> Result<(), KeysError> {
    // If `stat` fails, the subsequent read also fails and reports the error.
    let is_exposed = fs::metadata(path).is_ok_and(|found| found.permissions().mode() & 0o007 != 0);
    match is_exposed {
        true => Err(KeysError::InsecurePermissions {
            path: path.to_owned(),
        }),
        false => Ok(()),
    }
}

/// Creates a key directory with mode 0700, unless it exists.
pub(super) fn create_dir(path: &Path) -> Result<(), KeysError> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|source| unwritable(path, source))
}

/// Writes `files` to `dir`. Unless `replace` is set, writes nothing if any of them exists with
/// different contents.
pub(super) fn write_all(
    dir: &Path,
    files: &[(&str, &[u8])],
    replace: bool,
) -> Result<(), KeysError> {
    let is_unchanged = |path: &Path, bytes: &[u8]| fs::read(path).is_ok_and(|found| found == bytes);
    let paths = files.iter().map(|(name, bytes)| (dir.join(name), *bytes));
    let new = Vec::from_iter(paths.filter(|(path, bytes)| !is_unchanged(path, bytes)));
    if let Some((path, _)) = new.iter().find(|(path, _)| path.symlink_metadata().is_ok())
        && !replace
    {
        return Err(KeysError::Exists { path: path.clone() });
    }
    for (path, bytes) in new {
        write_atomically(&path, bytes, replace).map_err(|source| match source.kind() {
            io::ErrorKind::AlreadyExists => KeysError::Exists { path: path.clone() },
            _ => unwritable(&path, source),
        })?;
    }
    let synced = File::open(dir).and_then(|dir| dir.sync_all());
    synced.map_err(|source| unwritable(dir, source))
}

/// Writes one file atomically, by way of a temporary file.
fn write_atomically(path: &Path, bytes: &[u8], replace: bool) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(format!(".{}.new", std::process::id()));
    let temp_path = Path::new(&temp_path);
    // A crashed process with the same PID may have left this file.
    let _ = fs::remove_file(temp_path);
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(temp_path)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    let installed = written.and_then(|()| match replace {
        true => fs::rename(temp_path, path),
        // Unlike `rename`, this fails if another process has created the file meanwhile.
        false => fs::hard_link(temp_path, path),
    });
    let _ = fs::remove_file(temp_path);
    installed
}

fn unwritable(path: &Path, source: io::Error) -> KeysError {
    let path = path.to_owned();
    KeysError::Unwritable { path, source }
}
