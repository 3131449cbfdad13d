//! A checkpoint whose images are copied as they are: what must be known beside them, and a store made of both.
//!
//! Images never change, so that copies of the next checkpoint take only those that are new.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use plurix_wire::{CheckpointId, ClusterId, Generation, Term};

use super::ImportOptions;
use super::head::{EXPORT_VERSION, Head};
use super::import::{Imported, begin, give_up, identity};
use crate::directory::UNFINISHED;
use crate::disk::Disk;
use crate::error::{
    CheckpointError, FileError, ImageError, ImportError, InspectError, NewerVersion,
};
use crate::identity::{self, Identity};
use crate::image::format::{self, BLOCK_BYTES};
use crate::inspect::{Inspection, Progress, verify_image};
use crate::manifest::{Checkpoint, Manifest, Origin};
use crate::preamble::Fault;
use crate::real::{RealDirectory, make_directory, rename};

/// What must be known of a checkpoint beside its images, to make a store of both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Description {
    head: Head,
    /// Of this checkpoint alone.
    manifest: Manifest,
}

/// An image that a description names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageCopy {
    /// Its number.
    pub id: CheckpointId,
    /// Tells it from others that had the number in copies of the same cluster.
    pub checksum: u32,
    /// Length of the file.
    pub bytes: u64,
}

impl Inspection {
    /// Describes checkpoint `id`, or the newest.
    ///
    /// # Errors
    /// [`InspectError`], also if one of its images was found damaged.
    pub fn describe(&self, id: Option<CheckpointId>) -> Result<Description, InspectError> {
        let checkpoint = self.checkpoint(id)?;
        let images = checkpoint.images.iter();
        let images = images.filter_map(|id| self.manifest().image(*id).copied());
        let images: Vec<_> = images.collect();
        if let Some(damaged) = images.iter().find(|image| image.damaged) {
            let source = ImageError::Damaged {
                file: self.image_path(damaged.id),
                at: 0,
                what: "a page server has found a page that cannot be read".to_owned(),
            };
            let id = checkpoint.id;
            return Err(InspectError::Unusable { id, source });
        }
        let identity = self.identity();
        Ok(Description {
            head: Head::of(identity, checkpoint),
            manifest: Manifest {
                cluster: identity.cluster,
                newest_id: checkpoint.id,
                checkpoints: vec![checkpoint.clone()],
                images,
                ..Manifest::default()
            },
        })
    }

    /// Where an image is, as long as a checkpoint needs it.
    #[must_use]
    pub fn image_path(&self, id: CheckpointId) -> PathBuf {
        self.directory().path(&format::name(id))
    }
}

impl Description {
    /// The bytes to keep beside the images.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.head.encode();
        bytes.extend(self.manifest.encode());
        bytes
    }

    /// Takes what [`encode`](Self::encode) has returned, from a `file`.
    pub fn decode(bytes: &[u8], file: &Path) -> Result<Self, ImageError> {
        let decoded = bytes.split_at_checked(BLOCK_BYTES).map(|(head, rest)| {
            let (head, manifest) = (Head::decode(head)?, Manifest::decode(rest)?);
            Ok(Self { head, manifest })
        });
        let short = Fault::Damaged("it is too short");
        let file = || file.to_owned();
        match decoded.unwrap_or(Err(short)) {
            Ok(found) if found.is_of_one() => Ok(found),
            Err(Fault::Newer(found)) => {
                let (file, known) = (file(), EXPORT_VERSION);
                Err(NewerVersion { file, found, known }.into())
            }
            Err(Fault::Damaged(what)) => Err(damaged(file(), what)),
            Ok(_) => Err(damaged(file(), "its parts contradict each other")),
        }
    }

    fn is_of_one(&self) -> bool {
        let checkpoints = &self.manifest.checkpoints;
        checkpoints.len() == 1
            && checkpoints[0].id == self.head.id
            && self.manifest.cluster == self.head.cluster
    }

    /// The checkpoint, as its store had it.
    #[must_use]
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.manifest.checkpoints[0]
    }

    /// Whose it is.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.head.cluster
    }

    /// The newest generation and term that its store had used. What is described later of the same store, or of one
    /// that was made of this, has greater ones, or the same and a greater number.
    #[must_use]
    pub fn used(&self) -> (Generation, Term) {
        (self.head.generation, self.head.term)
    }

    /// Its images, oldest first.
    pub fn images(&self) -> impl Iterator<Item = ImageCopy> {
        self.manifest.images.iter().map(|image| ImageCopy {
            id: image.id,
            checksum: image.footer_crc,
            bytes: image.bytes,
        })
    }

    /// Has `download` write one of the [`images`](Self::images) into the directory `scratch`, and
    /// checks every byte of it. The outer error is a failed download, the inner one is damage.
    pub fn verify_image(
        &self,
        image: &ImageCopy,
        scratch: &Path,
        download: &mut dyn FnMut(&ImageCopy, &Path) -> io::Result<()>,
    ) -> io::Result<Result<(), ImageError>> {
        let record = self.manifest.image(image.id);
        let record = record.ok_or(io::ErrorKind::InvalidInput)?;
        std::fs::create_dir_all(scratch.join(format::DIRECTORY))?;
        download(image, &scratch.join(format::name(image.id)))?;
        let directory = RealDirectory::new(scratch);
        Ok(verify_image(
            &directory,
            self.cluster(),
            record,
            &mut |_| {},
        ))
    }
}

fn damaged(file: PathBuf, what: &str) -> ImageError {
    let what = what.to_owned();
    ImageError::Damaged { file, at: 0, what }
}

fn refused(error: FileError) -> CheckpointError {
    error.into()
}

/// Has a file written, which gets its name when all of it is on disk.
fn bring_to(
    image: &ImageCopy,
    path: &Path,
    bring: &mut dyn FnMut(&ImageCopy, &Path) -> io::Result<()>,
) -> io::Result<()> {
    path.parent().map_or(Ok(()), make_directory)?;
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(UNFINISHED);
    let unfinished = Path::new(&unfinished);
    bring(image, unfinished)?;
    File::open(unfinished)?.sync_all()?;
    rename(unfinished, path)
}

/// Makes a store on `disk` of a description and copies of its images: `bring` is to write each to the file that it
/// is told of. All bytes are checked.
///
/// # Errors
/// [`ImportError`]; nothing is left on the disk then.
pub fn import_copies(
    description: &Description,
    disk: &mut impl Disk,
    segment_bytes: u64,
    bring: &mut dyn FnMut(&ImageCopy, &Path) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let identity = identity(&description.head, description.head.cluster);
    make_store(description, disk, segment_bytes, identity, bring, progress)
}

/// As [`import_copies`], but the store goes on with the same heap, beside the one that was copied.
pub fn copy_heap(
    description: &Description,
    disk: &mut impl Disk,
    segment_bytes: u64,
    bring: &mut dyn FnMut(&ImageCopy, &Path) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let identity = Identity {
        generation: description.head.generation,
        ..identity(&description.head, description.head.cluster)
    };
    make_store(description, disk, segment_bytes, identity, bring, progress)
}

fn make_store(
    description: &Description,
    disk: &mut impl Disk,
    segment_bytes: u64,
    identity: Identity,
    bring: &mut dyn FnMut(&ImageCopy, &Path) -> io::Result<()>,
    progress: Progress<'_>,
) -> Result<Imported, ImportError> {
    let head = &description.head;
    let options = ImportOptions {
        cluster: None,
        segment_bytes,
    };
    let position = begin(disk, head, options)?;
    let directory = &*disk.directory();
    let mut make = || {
        let total = 2 * description.checkpoint().pages.max(1);
        let mut done = 0;
        for image in description.images() {
            let name = format::name(image.id);
            let brought = bring_to(&image, &directory.path(&name), bring);
            brought.map_err(|error| refused(directory.failed("bring", &name, error)))?;
            let record = description.manifest.image(image.id).expect("it is named");
            done += record.entries;
            progress(done.min(total), total);
            let mut tell = |pages: u64| progress((done + pages).min(total), total);
            verify_image(directory, head.cluster, record, &mut tell)?;
            done += record.entries;
        }
        let mut manifest = description.manifest.clone();
        let checkpoint = &mut manifest.checkpoints[0];
        (checkpoint.position, checkpoint.origin) = (position, Origin::Imported);
        manifest.write_twice(directory).map_err(refused)?;
        let replaced = directory.replace(identity::NAME, &identity.encode());
        replaced.map_err(refused)?;
        Ok(manifest.checkpoints.remove(0))
    };
    let made: Result<Checkpoint, ImportError> = make();
    if made.is_err() {
        let names = description.images().map(|image| format::name(image.id));
        let names = names.flat_map(|name| [format!("{name}{UNFINISHED}"), name]);
        give_up(directory, names);
    }
    Ok(Imported {
        cluster: head.cluster,
        heap_bytes: head.heap_bytes,
        checkpoint: made?,
        exported: head.id,
    })
}
