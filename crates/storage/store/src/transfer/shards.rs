//! Transfers the [shards](crate::shards) that the team checkpoints in a heap checkpoint consist of.
//! Shard files are copied unchanged. Two copies of a shard may differ in length and contents, and
//! only the [`ShardRef`] identifies the pages that they hold.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use plurix_wire::message::shards::{ShardId, ShardRef};

use crate::disk::ReadFiles;
use crate::error::{FileError, StoreError};
use crate::shards::{file_name, open_file};

/// An open shard file, which stays readable after it is removed.
#[derive(Debug)]
pub struct ShardFile {
    /// The file, positioned at its start.
    pub file: File,
    /// Length of the file in bytes.
    pub bytes: u64,
    path: PathBuf,
}

impl ShardFile {
    /// Opens the file at `path`.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let path = path.to_owned();
        match opened {
            Ok((bytes, file)) => Ok(Self { file, bytes, path }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(StoreError::Missing(path)),
            Err(error) => Err(StoreError::Io(FileError {
                operation: "read",
                path,
                source: Arc::new(error),
            })),
        }
    }

    /// Opens the file of shard `id` in the data directory `dir`.
    pub fn open_shard(dir: &Path, id: ShardId) -> Result<Self, StoreError> {
        Self::open(&dir.join(file_name(id)))
    }

    /// Checks that the file is an intact copy of `shard`, by verifying all of its checksums.
    pub fn verify_shard(&self, shard: ShardRef) -> Result<(), StoreError> {
        match open_file(self, shard.id)? {
            (file, checksum) if checksum == shard.checksum => file.verify(&mut |_| {}),
            (file, _) => Err(file.damaged("the shard's checksum differs from the manifest's")),
        }
    }
}

/// Lets `CheckpointFile` read the file, which every name refers to.
impl ReadFiles for ShardFile {
    fn path(&self, _: &str) -> PathBuf {
        self.path.clone()
    }

    fn length(&self, _: &str) -> Result<u64, FileError> {
        Ok(self.bytes)
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let read = self.file.read_exact_at(buffer, offset);
        read.map_err(|error| self.file_error("read", name, error))
    }
}
