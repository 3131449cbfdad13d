//! Transfers a checkpoint by copying its files unchanged, along with a descriptor, and builds a
//! store from them. Used for backups and for snapshot transfer.
//!
//! Checkpoint files are immutable, so a later checkpoint requires copying only its new files.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use plurix_wire::message::shards::ShardRef;
use plurix_wire::{CheckpointId, ClusterId, Generation, Term};

use super::header::{DESCRIPTOR_VERSION, DescriptorHeader};
use super::import::{Imported, clean_up, imported_identity, prepare_directory};
use super::shards::{ENTRY_BYTES, FileRange, decode_entry, encode_entry};
use crate::checkpoint_file::format::{self, BLOCK_BYTES};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::directory::TEMP_SUFFIX;
use crate::disk::{Directory, Disk};
use crate::error::{CheckpointError, CheckpointFileError, ImportError, InspectError};
use crate::inspect::{Inspector, Progress};
use crate::manifest::{Checkpoint, Manifest, Origin};
use crate::preamble::DecodeError;
use crate::real::{RealDirectory, make_directory, rename, temp_path};
use crate::{identity, shards};

/// Callback that writes a copy of a checkpoint file to the given path.
type Fetch<'a> = &'a mut dyn FnMut(&CheckpointFileRef, &Path) -> io::Result<()>;

/// The metadata that is needed, in addition to its files, to build a store from a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointDescriptor {
    header: DescriptorHeader,
    /// A manifest that lists only this checkpoint.
    manifest: Manifest,
    /// The shards that are transferred with the checkpoint. [`Inspector::describe`] lists none.
    pub shards: Vec<ShardRef>,
}

/// Identifies a checkpoint file listed in a [`CheckpointDescriptor`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointFileRef {
    /// Id of the file.
    pub id: CheckpointId,
    /// Footer checksum, which distinguishes files with the same id from other stores of the same
    /// cluster.
    pub checksum: u32,
    /// Length of the file in bytes.
    pub bytes: u64,
}

impl Inspector {
    /// Returns the descriptor of checkpoint `id`, or of the latest checkpoint.
    ///
    /// # Errors
    /// Returns [`InspectError`], for example if one of the checkpoint's files is marked as corrupt.
    pub fn describe(&self, id: Option<CheckpointId>) -> Result<CheckpointDescriptor, InspectError> {
        let checkpoint = self.checkpoint(id)?;
        let files: Vec<_> = self.manifest.files_of(checkpoint).copied().collect();
        if let Some(file) = files.iter().find(|file| file.damaged) {
            let reason = "a page server found an unreadable page in this file";
            let (id, source) = (checkpoint.id, damaged(&self.file_path(file.id), reason));
            return Err(InspectError::Unusable { id, source });
        }
        Ok(CheckpointDescriptor {
            header: DescriptorHeader::new(&self.identity, checkpoint),
            manifest: Manifest {
                cluster: self.cluster(),
                newest_id: checkpoint.id,
                checkpoints: vec![checkpoint.clone()],
                files,
                ..Manifest::default()
            },
            shards: Vec::new(),
        })
    }

    /// Returns the path of checkpoint file `id`. The file exists only while a checkpoint needs it.
    #[must_use]
    pub fn file_path(&self, id: CheckpointId) -> PathBuf {
        self.directory.path(&format::name(id))
    }
}

impl CheckpointDescriptor {
    /// Serializes the descriptor, to be stored with the copied files.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let entries = self.shards.iter().flat_map(encode_entry).collect();
        [entries, self.header.encode(), self.manifest.encode()].concat()
    }

    /// Parses the output of [`encode`](Self::encode). `file` is used in error messages.
    pub fn decode(mut bytes: &[u8], file: &Path) -> Result<Self, CheckpointFileError> {
        let mut decode = || -> Result<Self, DecodeError> {
            let mut shards = Vec::new();
            while let Some(shard) = decode_entry(bytes)? {
                shards.push(shard);
                bytes = &bytes[ENTRY_BYTES..];
            }
            let short = DecodeError::Damaged("the file is too short");
            let (header, manifest) = bytes.split_at_checked(BLOCK_BYTES).ok_or(short)?;
            Ok(Self {
                header: DescriptorHeader::decode(header)?,
                manifest: Manifest::decode(manifest)?,
                shards,
            })
        };
        match decode() {
            Ok(found) if found.is_consistent() => Ok(found),
            Ok(_) => Err(damaged(file, "the header and the manifest do not match")),
            Err(error) => {
                Err(error.in_file(file, DESCRIPTOR_VERSION, |reason| damaged(file, reason)))
            }
        }
    }

    fn is_consistent(&self) -> bool {
        let checkpoints = &self.manifest.checkpoints;
        checkpoints.len() == 1
            && checkpoints[0].id == self.header.id
            && self.manifest.cluster == self.header.cluster
    }

    /// Returns the checkpoint as recorded in the source store.
    #[must_use]
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.manifest.checkpoints[0]
    }

    /// Returns the cluster that the checkpoint belongs to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.header.cluster
    }

    /// Returns the latest generation and term that the source store had used. A later descriptor of
    /// that store, or of a store built from this one, has a greater pair, or the same pair and a
    /// greater checkpoint id.
    #[must_use]
    pub fn newest_generation_and_term(&self) -> (Generation, Term) {
        (self.header.generation, self.header.term)
    }

    /// Returns the files of the checkpoint, oldest first.
    pub fn files(&self) -> impl Iterator<Item = CheckpointFileRef> {
        self.manifest.files.iter().map(|file| CheckpointFileRef {
            id: file.id,
            checksum: file.footer_crc,
            bytes: file.bytes,
        })
    }

    /// Calls `download` to write one of the [`files`](Self::files) into the directory `scratch`,
    /// and verifies it in full. The outer error is a failed download, and the inner error is
    /// damage.
    pub fn verify_file(
        &self,
        file: &CheckpointFileRef,
        scratch: &Path,
        download: Fetch<'_>,
    ) -> io::Result<Result<(), CheckpointFileError>> {
        let record = self.manifest.file(file.id);
        let record = record.ok_or(io::ErrorKind::InvalidInput)?;
        std::fs::create_dir_all(scratch.join(format::DIRECTORY))?;
        download(file, &scratch.join(format::name(file.id)))?;
        let directory = RealDirectory::new(scratch);
        let opened = CheckpointFile::open(&directory, self.cluster(), record);
        Ok(opened.and_then(|file| file.verify(&mut |_| {})))
    }
}

fn damaged(file: &Path, reason: &str) -> CheckpointFileError {
    CheckpointFileError::Damaged {
        file: file.to_owned(),
        offset: 0,
        reason: reason.to_owned(),
    }
}

/// Calls `fetch` to write a temporary file, then syncs the file and renames it to `name`.
fn fetch_atomically(
    directory: &dyn Directory,
    name: &str,
    fetch: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<(), CheckpointError> {
    let path = directory.path(name);
    let fetched = path.parent().map_or(Ok(()), make_directory).and_then(|()| {
        let temp_path = temp_path(&path);
        fetch(&temp_path)?;
        File::open(&temp_path)?.sync_all()?;
        rename(&temp_path, &path)
    });
    Ok(fetched.map_err(|error| directory.file_error("fetch", name, error))?)
}

/// Builds a store on `disk` from a descriptor and copies of its files. `fetch` must write each
/// checkpoint file to the given path, and `fetch_shard` each shard file. All files are verified.
///
/// The store starts a new generation, unless `is_replica` is set. A replica continues the history
/// of the source store instead.
///
/// # Errors
/// Returns [`ImportError`]. Partially imported files are removed in that case.
pub fn import_files(
    descriptor: &CheckpointDescriptor,
    disk: &mut impl Disk,
    segment_bytes: u64,
    is_replica: bool,
    fetch: Fetch<'_>,
    fetch_shard: &mut dyn FnMut(ShardRef, &Path) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let header = &descriptor.header;
    let mut identity = imported_identity(header);
    if is_replica {
        identity.generation = header.generation;
    }
    let position = prepare_directory(disk, &identity, segment_bytes)?;
    let directory = &*disk.directory();
    let mut import = || -> Result<Imported, ImportError> {
        let total = 2 * descriptor.checkpoint().pages.max(1);
        let mut done = 0;
        for (file, record) in descriptor.files().zip(&descriptor.manifest.files) {
            fetch_atomically(directory, &format::name(file.id), |to| fetch(&file, to))?;
            done += record.entries;
            progress(done.min(total), total);
            let opened = CheckpointFile::open(directory, header.cluster, record)?;
            opened.verify(&mut |pages| progress((done + pages).min(total), total))?;
            done += record.entries;
        }
        for &shard in &descriptor.shards {
            let name = shards::file_name(shard.id);
            fetch_atomically(directory, &name, |to| fetch_shard(shard, to))?;
            FileRange::open(&directory.path(&name))?.verify_shard(shard)?;
        }
        let mut manifest = descriptor.manifest.clone();
        let checkpoint = &mut manifest.checkpoints[0];
        (checkpoint.position, checkpoint.origin) = (position, Origin::Imported);
        let written = manifest.write_both(directory);
        let written = written.and_then(|()| directory.replace(identity::NAME, &identity.encode()));
        written.map_err(CheckpointError::from)?;
        Ok(Imported {
            cluster: header.cluster,
            heap_bytes: header.heap_bytes,
            checkpoint: manifest.checkpoints.remove(0),
            source_id: header.id,
        })
    };
    import().inspect_err(|_| {
        let names = descriptor.files().map(|file| format::name(file.id));
        let names = names.chain(descriptor.shards.iter().map(|it| shards::file_name(it.id)));
        let leftovers = names.flat_map(|name| [format!("{name}{TEMP_SUFFIX}"), name]);
        clean_up(directory, leftovers);
    })
}
