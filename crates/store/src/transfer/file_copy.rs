//! A checkpoint whose images are copied as they are: what must be known beside them, and a store made of both.
//!
//! Images never change, so that copies of the next checkpoint take only those that are new.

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

/// What must be known of a checkpoint beside its images, to make a store of both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointDescriptor {
    header: ExportHeader,
    /// Of this checkpoint alone.
    manifest: Manifest,
}

/// An image that a description names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CheckpointFileRef {
    /// Its number.
    pub id: CheckpointId,
    /// Tells it from others that had the number in copies of the same cluster.
    pub checksum: u32,
    /// Length of the file.
    pub bytes: u64,
}

impl Inspector {
    /// Describes checkpoint `id`, or the newest.
    ///
    /// # Errors
    /// [`InspectError`], also if one of its images was found damaged.
    pub fn describe(&self, id: Option<CheckpointId>) -> Result<CheckpointDescriptor, InspectError> {
        let checkpoint = self.checkpoint(id)?;
        let files = checkpoint.files.iter();
        let files = files.filter_map(|id| self.manifest().file(*id).copied());
        let files: Vec<_> = files.collect();
        if let Some(damaged) = files.iter().find(|file| file.damaged) {
            let source = CheckpointFileError::Damaged {
                file: self.file_path(damaged.id),
                offset: 0,
                reason: "a page server has found a page that cannot be read".to_owned(),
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

    /// Where an image is, as long as a checkpoint needs it.
    #[must_use]
    pub fn file_path(&self, id: CheckpointId) -> PathBuf {
        self.directory().path(&format::name(id))
    }
}

impl CheckpointDescriptor {
    /// The bytes to keep beside the images.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.header.encode();
        bytes.extend(self.manifest.encode());
        bytes
    }

    /// Takes what [`encode`](Self::encode) has returned, from a `file`.
    pub fn decode(bytes: &[u8], file: &Path) -> Result<Self, CheckpointFileError> {
        let decoded = bytes.split_at_checked(BLOCK_BYTES).map(|(header, rest)| {
            let (header, manifest) = (ExportHeader::decode(header)?, Manifest::decode(rest)?);
            Ok(Self { header, manifest })
        });
        let short = DecodeError::Damaged("it is too short");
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
            Ok(_) => Err(damaged(file(), "its parts contradict each other")),
        }
    }

    fn is_consistent(&self) -> bool {
        let checkpoints = &self.manifest.checkpoints;
        checkpoints.len() == 1
            && checkpoints[0].id == self.header.id
            && self.manifest.cluster == self.header.cluster
    }

    /// The checkpoint, as its store had it.
    #[must_use]
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.manifest.checkpoints[0]
    }

    /// Whose it is.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.header.cluster
    }

    /// The newest generation and term that its store had used. What is described later of the same store, or of one
    /// that was made of this, has greater ones, or the same and a greater number.
    #[must_use]
    pub fn newest_generation_and_term(&self) -> (Generation, Term) {
        (self.header.generation, self.header.term)
    }

    /// Its images, oldest first.
    pub fn files(&self) -> impl Iterator<Item = CheckpointFileRef> {
        self.manifest.files.iter().map(|file| CheckpointFileRef {
            id: file.id,
            checksum: file.footer_crc,
            bytes: file.bytes,
        })
    }

    /// Has `download` write one of the [`files`](Self::files) into the directory `scratch`, and
    /// checks every byte of it. The outer error is a failed download, the inner one is damage.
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

/// Has a file written, which gets its name when all of it is on disk.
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

/// Makes a store on `disk` of a description and copies of its images: `fetch` is to write each to the file that it
/// is told of. All bytes are checked.
///
/// # Errors
/// [`ImportError`]; nothing is left on the disk then.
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

/// As [`import_files`], but the store goes on with the same heap, beside the one that was copied.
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
            fetched.map_err(|error| write_error(directory.file_error("bring", &name, error)))?;
            let record = descriptor.manifest.file(file.id).expect("it is named");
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
