//! Object storage backends: named objects that are written and read whole.

mod directory;
#[cfg(feature = "s3")]
mod s3;

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use crate::{BackupError, Location};

/// A store of named objects. Each name starts with a folder, as in `images/7`.
pub(crate) trait ObjectStore: Send + Sync {
    /// Atomically writes an object of `length` bytes.
    fn put(&self, name: &str, bytes: &mut dyn Read, length: u64) -> io::Result<()>;

    /// Streams the contents of an object to `into`.
    fn get(&self, name: &str, into: &mut dyn Write) -> io::Result<()>;

    /// Lists the objects in `folder` with their lengths in bytes. A missing folder counts as empty.
    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, u64>>;

    /// Removes an object. Succeeds if the object does not exist.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// An open backup location, whose errors name the location.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) location: Location,
    pub(crate) objects: Arc<dyn ObjectStore>,
}

impl Target {
    /// Opens `location`. Each later operation fails if it makes no progress for `timeout`.
    pub(crate) fn open(location: &Location, timeout: Duration) -> Result<Self, BackupError> {
        let location = location.clone();
        let objects: Arc<dyn ObjectStore> = match &location {
            Location::Directory(path) => Arc::new(directory::DirectoryStore::new(path, timeout)),
            #[cfg(not(feature = "s3"))]
            Location::S3 { .. } => {
                let source = io::Error::other("this build omits S3; rebuild with --features s3");
                return Err(BackupError::Location { location, source });
            }
            #[cfg(feature = "s3")]
            Location::S3 { bucket, prefix } => {
                match s3::Bucket::from_environment(bucket, prefix, timeout) {
                    Ok(bucket) => Arc::new(bucket),
                    Err(source) => return Err(BackupError::Location { location, source }),
                }
            }
        };
        Ok(Self { location, objects })
    }

    pub(crate) fn put(&self, name: &str, from: &mut dyn Read, len: u64) -> Result<(), BackupError> {
        let written = self.objects.put(name, from, len);
        written.map_err(|error| self.wrap_error(error))
    }

    pub(crate) fn list(&self, folder: &str) -> Result<BTreeMap<String, u64>, BackupError> {
        let listed = self.objects.list(folder);
        listed.map_err(|error| self.wrap_error(error))
    }

    pub(crate) fn remove(&self, name: &str) -> Result<(), BackupError> {
        let removed = self.objects.remove(name);
        removed.map_err(|error| self.wrap_error(error))
    }

    pub(crate) fn wrap_error(&self, source: io::Error) -> BackupError {
        let location = self.location.clone();
        BackupError::Location { location, source }
    }
}

fn timed_out(timeout: Duration) -> io::Error {
    let message = format!("timed out: no response for {timeout:?}");
    io::Error::new(io::ErrorKind::TimedOut, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs against an S3 bucket if `PLURIX_TEST_S3` is set; see `cargo xtask s3`.
    #[test]
    fn objects_are_written_read_listed_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let location = match std::env::var("PLURIX_TEST_S3") {
            Ok(bucket) => format!("s3://{bucket}/objects").parse().unwrap(),
            Err(_) => Location::Directory(dir.path().join("objects")),
        };
        let target = Target::open(&location, Duration::from_secs(60)).unwrap();
        let objects = target.objects;
        assert!(objects.list("a").unwrap().is_empty());
        // The last length requires a multipart upload.
        let lengths = [0, 5, 40 << 20];
        for length in lengths {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let name = format!("a/{length}");
            objects.put(&name, &mut &bytes[..], length).unwrap();
            let mut found = Vec::new();
            objects.get(&name, &mut found).unwrap();
            assert!(found == bytes, "{length}");
            let short = objects.put("a/short", &mut &bytes[..], length + 1);
            assert_eq!(short.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        }
        let expected = lengths.map(|length| (format!("a/{length}"), length));
        assert_eq!(objects.list("a").unwrap(), BTreeMap::from(expected));
        for length in lengths {
            objects.remove(&format!("a/{length}")).unwrap();
        }
        objects.remove("a/5").unwrap();
        assert!(objects.list("a").unwrap().is_empty());
        let missing = objects.get("a/5", &mut Vec::new()).unwrap_err();
        assert_eq!(missing.kind(), io::ErrorKind::NotFound);
    }
}
