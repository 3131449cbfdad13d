//! Transfers the [shards](crate::shards) that the team checkpoints in a heap checkpoint consist of.
//! Shard files are copied unchanged. Two copies of a shard may differ in length and contents, and
//! only the [`ShardRef`] identifies the pages that they hold.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use plurix_wire::message::shards::{ShardId, ShardRef};
use plurix_wire::{CheckpointId, Rank, TeamId};

use super::header::DESCRIPTOR_VERSION;
use crate::checkpoint_file::reader::CheckpointFile;
use crate::disk::Directory;
use crate::error::{CheckpointFileError, FileError, InspectError};
use crate::fields::{Field, ids, layout};
use crate::inspect::Inspector;
use crate::preamble::{self, DecodeError};
use crate::shards::{file_name, open_file};

/// Size of a shard's entry in a checkpoint descriptor.
pub(super) const ENTRY_BYTES: usize = 64;
const MAGIC: &[u8; 8] = b"PLURIXSE";

/// Provides the shards of a heap checkpoint, which may be on other hosts.
pub trait ShardSource {
    /// Returns the shards of each team's latest checkpoint, given the leader `state` of a heap
    /// checkpoint.
    ///
    /// # Errors
    /// A message for the operator if the state cannot be decoded.
    fn required(&self, state: &[u8]) -> Result<Vec<ShardRef>, String>;

    /// Protects `shards` from deletion where possible, and releases the shards of the previous
    /// call.
    ///
    /// # Errors
    /// [`InspectError::ShardUnavailable`] if no copy of a shard can be found.
    fn pin(&mut self, shards: &[ShardRef]) -> Result<(), InspectError>;

    /// Returns a verified copy of a [pinned](Self::pin) shard.
    ///
    /// # Errors
    /// [`InspectError::ShardUnavailable`] if no intact copy can be read.
    fn open(&mut self, shard: ShardRef) -> Result<FileRange, InspectError>;
}

/// A byte range of an open file, which stays readable after the file is removed.
#[derive(Debug, Clone)]
pub struct FileRange {
    file: Arc<File>,
    path: PathBuf,
    range: Range<u64>,
}

impl FileRange {
    /// Opens the whole file at `path`.
    pub fn open(path: &Path) -> Result<Self, CheckpointFileError> {
        let opened = File::open(path).and_then(|file| Ok((file.metadata()?.len(), file)));
        let path = path.to_owned();
        match opened {
            Ok((bytes, file)) => Ok(Self {
                file: Arc::new(file),
                path,
                range: 0..bytes,
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(CheckpointFileError::Missing { file: path })
            }
            Err(error) => Err(CheckpointFileError::Io(FileError {
                operation: "read",
                path,
                source: Arc::new(error),
            })),
        }
    }

    /// Opens the file of shard `id` in the data directory `dir`.
    pub fn open_shard(dir: &Path, id: ShardId) -> Result<Self, CheckpointFileError> {
        Self::open(&dir.join(file_name(id)))
    }

    /// Returns the length in bytes, excluding the bytes that have been [read](io::Read).
    #[must_use]
    pub fn remaining(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// Checks that the range is an intact copy of `shard`, by verifying all of its checksums.
    pub fn verify_shard(&self, shard: ShardRef) -> Result<(), CheckpointFileError> {
        match open_file(self, shard.id)? {
            (file, checksum) if checksum == shard.checksum => file.verify(&mut |_| {}),
            (file, _) => Err(file.damaged("the shard's checksum differs from the manifest's")),
        }
    }

    fn unsupported(&self, operation: &'static str) -> FileError {
        self.file_error(operation, "", io::ErrorKind::Unsupported.into())
    }
}

impl io::Read for FileRange {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let limit = self.remaining().min(buffer.len() as u64) as usize;
        let read = self.file.read_at(&mut buffer[..limit], self.range.start)?;
        self.range.start += read as u64;
        Ok(read)
    }
}

/// Lets `CheckpointFile` read the range, which every file name refers to.
impl Directory for FileRange {
    fn path(&self, _: &str) -> PathBuf {
        self.path.clone()
    }

    fn length(&self, _: &str) -> Result<u64, FileError> {
        Ok(self.remaining())
    }

    fn read_at(&self, name: &str, offset: u64, buffer: &mut [u8]) -> Result<(), FileError> {
        let read = match offset.saturating_add(buffer.len() as u64) <= self.remaining() {
            true => self.file.read_exact_at(buffer, self.range.start + offset),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        };
        read.map_err(|error| self.file_error("read", name, error))
    }

    fn list(&self, _: &str) -> Result<Vec<String>, FileError> {
        Err(self.unsupported("list"))
    }

    fn read(&self, _: &str, _: Range<u64>, _: &mut Vec<u8>) -> Result<(), FileError> {
        Err(self.unsupported("read"))
    }

    fn replace(&self, _: &str, _: &[u8]) -> Result<(), FileError> {
        Err(self.unsupported("write"))
    }

    fn remove(&self, _: &str) -> Result<(), FileError> {
        Err(self.unsupported("remove"))
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }
}

ids!(TeamId Rank);
layout!(ShardId { team, epoch, ordinal, rank [2] });
layout!(ShardRef { id, checksum });

/// Encodes the entry that names `shard` at the start of a checkpoint descriptor.
pub(super) fn encode_entry(shard: &ShardRef) -> Vec<u8> {
    preamble::encode(MAGIC, DESCRIPTOR_VERSION, shard, ENTRY_BYTES)
}

/// Decodes the entry at the start of `bytes`. Returns `None` if they start with other data.
pub(super) fn decode_entry(bytes: &[u8]) -> Result<Option<ShardRef>, DecodeError> {
    let entry = bytes.get(..ENTRY_BYTES).filter(|it| it.starts_with(MAGIC));
    let decode = |entry| preamble::decode(entry, MAGIC, DESCRIPTOR_VERSION, "invalid shard entry");
    entry.map(decode).transpose()
}

impl Inspector {
    /// Returns the shards of each team's latest checkpoint as of heap checkpoint `id`.
    pub fn shards(
        &self,
        id: CheckpointId,
        source: &dyn ShardSource,
    ) -> Result<Vec<ShardRef>, InspectError> {
        let record = self.manifest.file(self.checkpoint(Some(id))?.id);
        let record = record.ok_or(InspectError::Removed { id })?;
        let state = CheckpointFile::open(&*self.directory, self.cluster(), record);
        let state = state.and_then(|file| file.state());
        let state = state.map_err(|error| self.read_error(id, error))?;
        let required = source.required(&state);
        required.map_err(|reason| InspectError::InvalidState { id, reason })
    }
}
