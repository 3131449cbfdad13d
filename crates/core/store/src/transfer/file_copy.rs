//! Transfers a checkpoint by copying its files unchanged, along with a descriptor, and builds a
//! store from them. Used for backups and for snapshot transfer.
//!
//! Checkpoint files are immutable, so a later checkpoint requires copying only its new files.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use plurix_wire::{CheckpointId, ClusterId, Generation, Term};

use super::ImportOptions;
use super::header::{EXPORT_VERSION, ExportHeader};
use super::import::{Imported, clean_up, imported_identity, prepare_directory};
use crate::checkpoint_file::format::{self, BLOCK_BYTES};
use crate::directory::TEMP_SUFFIX;
use crate::disk::Disk;
use crate::error::{
    CheckpointError, CheckpointFileError, FileError, ImportError, InspectError, NewerVersion,
};
use crate::identity::{self, Identity};
use crate::inspect::{Inspector, Progress, verify_file};
use crate::manifest::{Checkpoint, Manifest, Origin};
use crate::preamble::DecodeError;
use crate::real::{RealDirectory, make_directory, rename};

/// The metadata that is needed, in addition to its files, to build a store from a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointDescriptor {
    header: ExportHeader,
    /// A manifest that lists only this checkpoint.
    manifest: Manifest,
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
    /// Returns the descriptor of checkpoint `id`, or of the newest checkpoint.
    ///
    /// # Errors
    /// Returns [`InspectError`], for example if one of the checkpoint's files is marked as damaged.
    pub fn describe(&self, id: Option<CheckpointId>) -> Result<CheckpointDescriptor, InspectError> {
        let checkpoint = self.checkpoint(id)?;
        let files = checkpoint.files.iter();
        let files = files.filter_map(|id| self.manifest().file(*id).copied());
        let files: Vec<_> = files.collect();
        if let Some(damaged) = files.iter().find(|file| file.damaged) {
            let source = CheckpointFileError::Damaged {
                file: self.file_path(damaged.id),
                offset: 0,
                reason: "a page server found an unreadable page in this file".to_owned(),
            };
            let id = checkpoint.id;
            return Err(InspectError::Unusable { id, source });
        }
        let identity = self.identity();
        Ok(CheckpointDescriptor {
            header: ExportHeader::new(identity, checkpoint),
            manifest: Manifest {
                cluster: identity.cluster,
                newest_id: checkpoint.id,
                checkpoints: vec![checkpoint.clone()],
                files,
                ..Manifest::default()
            },
        })
    }

    /// Returns the path of checkpoint file `id`. The file exists only while a checkpoint needs it.
    #[must_use]
    pub fn file_path(&self, id: CheckpointId) -> PathBuf {
        self.directory().path(&format::name(id))
    }
}

impl CheckpointDescriptor {
    /// Serializes the descriptor, to be stored with the copied files.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.header.encode();
        bytes.extend(self.manifest.encode());
        bytes
    }

    /// Parses the output of [`encode`](Self::encode). `file` is used in error messages.
    pub fn decode(bytes: &[u8], file: &Path) -> Result<Self, CheckpointFileError> {
        let decoded = bytes.split_at_checked(BLOCK_BYTES).map(|(header, rest)| {
            let (header, manifest) = (ExportHeader::decode(header)?, Manifest::decode(rest)?);
            Ok(Self { header, manifest })
        });
        let short = DecodeError::Damaged("the file is too short");
        let file = || file.to_owned();
        match decoded.unwrap_or(Err(short)) {
            Ok(found) if found.is_consistent() => Ok(found),
            Err(DecodeError::NewerVersion(found)) => {
                let (file, supported) = (file(), EXPORT_VERSION);
                Err(NewerVersion {
                    file,
                    found,
                    supported,
                }
                .into())
            }
            Err(DecodeError::Damaged(reason)) => Err(damaged(file(), reason)),
            Ok(_) => Err(damaged(file(), "the header and the manifest do not match")),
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

    /// Returns the newest generation and term that the source store had used. A later descriptor of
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
        download: &mut dyn FnMut(&CheckpointFileRef, &Path) -> io::Result<()>,
    ) -> io::Result<Result<(), CheckpointFileError>> {
        let record = self.manifest.file(file.id);
        let record = record.ok_or(io::ErrorKind::InvalidInput)?;
        std::fs::create_dir_all(scratch.join(format::DIRECTORY))?;
        download(file, &scratch.join(format::name(file.id)))?;
        let directory = RealDirectory::new(scratch);
        Ok(verify_file(&directory, self.cluster(), record, &mut |_| {}))
    }
}

fn damaged(file: PathBuf, reason: &str) -> CheckpointFileError {
    let reason = reason.to_owned();
    CheckpointFileError::Damaged {
        file,
        offset: 0,
        reason,
    }
}

fn write_error(error: FileError) -> CheckpointError {
    error.into()
}

/// Calls `fetch` to write a temporary file, then syncs the file and renames it to `path`.
fn fetch_atomically(
    file: &CheckpointFileRef,
    path: &Path,
    fetch: &mut dyn FnMut(&CheckpointFileRef, &Path) -> io::Result<()>,
) -> io::Result<()> {
    path.parent().map_or(Ok(()), make_directory)?;
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(TEMP_SUFFIX);
    let temp_path = Path::new(&temp_path);
    fetch(file, temp_path)?;
    File::open(temp_path)?.sync_all()?;
    rename(temp_path, path)
}

/// Builds a store on `disk` from a descriptor and copies of its files. `fetch` must write each file
/// to the given path. All files are verified.
///
/// # Errors
/// Returns [`ImportError`]. Partially imported files are removed in that case.
pub fn import_files(
    descriptor: &CheckpointDescriptor,
    disk: &mut impl Disk,
    segment_bytes: u64,
    fetch: &mut dyn FnMut(&CheckpointFileRef, &Path) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let identity = imported_identity(&descriptor.header, descriptor.header.cluster);
    create_store(descriptor, disk, segment_bytes, identity, fetch, progress)
}

/// Like [`import_files`], but does not start a new generation, so the store is a replica of the
/// source heap.
pub fn import_replica(
    descriptor: &CheckpointDescriptor,
    disk: &mut impl Disk,
    segment_bytes: u64,
    fetch: &mut dyn FnMut(&CheckpointFileRef, &Path) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let identity = Identity {
        generation: descriptor.header.generation,
        ..imported_identity(&descriptor.header, descriptor.header.cluster)
    };
    create_store(descriptor, disk, segment_bytes, identity, fetch, progress)
}

fn create_store(
    descriptor: &CheckpointDescriptor,
    disk: &mut impl Disk,
    segment_bytes: u64,
    identity: Identity,
    fetch: &mut dyn FnMut(&CheckpointFileRef, &Path) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let header = &descriptor.header;
    let options = ImportOptions {
        cluster: None,
        segment_bytes,
    };
    let position = prepare_directory(disk, header, options)?;
    let directory = &*disk.directory();
    let mut make = || {
        let total = 2 * descriptor.checkpoint().pages.max(1);
        let mut done = 0;
        for file in descriptor.files() {
            let name = format::name(file.id);
            let fetched = fetch_atomically(&file, &directory.path(&name), fetch);
            fetched.map_err(|error| write_error(directory.file_error("fetch", &name, error)))?;
            let record = descriptor
                .manifest
                .file(file.id)
                .expect("the manifest lists the file");
            done += record.entries;
            progress(done.min(total), total);
            let mut report_progress = |pages: u64| progress((done + pages).min(total), total);
            verify_file(directory, header.cluster, record, &mut report_progress)?;
            done += record.entries;
        }
        let mut manifest = descriptor.manifest.clone();
        let checkpoint = &mut manifest.checkpoints[0];
        (checkpoint.position, checkpoint.origin) = (position, Origin::Imported);
        manifest.write_both(directory).map_err(write_error)?;
        let replaced = directory.replace(identity::NAME, &identity.encode());
        replaced.map_err(write_error)?;
        Ok(manifest.checkpoints.remove(0))
    };
    let result: Result<Checkpoint, ImportError> = make();
    if result.is_err() {
        let names = descriptor.files().map(|file| format::name(file.id));
        let names = names.flat_map(|name| [format!("{name}{TEMP_SUFFIX}"), name]);
        clean_up(directory, names);
    }
    Ok(Imported {
        cluster: header.cluster,
        heap_bytes: header.heap_bytes,
        checkpoint: result?,
        source_id: header.id,
    })
}
