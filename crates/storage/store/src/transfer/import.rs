//! Creates the store that receives a transferred checkpoint.
//!
//! The identity file is written last. Until then the directory is not a valid store, and a page
//! server will not mistake it for an empty one.

use std::fs::File;
use std::io;
use std::path::Path;

use plurix_wire::message::shards::ShardRef;

use super::{CheckpointDescriptor, ShardFile};
use crate::checkpoint::create_segment;
use crate::checkpoint_file::format;
use crate::checkpoint_file::reader::CheckpointFile;
use crate::directory::{self, LOCK_FILE, TEMP_SUFFIX, is_launcher_file};
use crate::disk::{Directory, Disk};
use crate::error::StoreError;
use crate::inspect::Progress;
use crate::manifest::{self, CheckpointFileInfo, Manifest, Origin};
use crate::options::Options;
use crate::preamble::Metadata as _;
use crate::real::{RealDisk, make_directory, rename, temp_path};
use crate::shards::{self, SHARDS_DIRECTORY};
use crate::{identity, segment};

/// A file that an import needs.
#[derive(Debug, Clone, Copy)]
pub enum Part {
    /// A checkpoint file.
    File(CheckpointFileInfo),
    /// A shard of a team checkpoint.
    Shard(ShardRef),
}

impl Part {
    fn name(self) -> String {
        match self {
            Self::File(file) => format::name(file.id),
            Self::Shard(shard) => shards::file_name(shard.id),
        }
    }
}

impl CheckpointDescriptor {
    /// Builds a store in the empty directory `dir`. `fetch` must write each part to the given path.
    /// All parts are verified.
    ///
    /// The store starts a new generation, because it lacks the source cluster's commits after the
    /// checkpoint. If `is_replica` is set, it continues the history of the source store instead.
    ///
    /// # Errors
    /// If `dir` is not empty, or a part is unavailable or corrupt. Imported files are then removed.
    pub fn import(
        &self,
        dir: &Path,
        segment_bytes: u64,
        is_replica: bool,
        mut fetch: impl FnMut(Part, &Path) -> io::Result<()>,
        progress: Progress<'_>,
    ) -> Result<(), StoreError> {
        let mut identity = self.identity;
        if !is_replica {
            identity.generation = identity.generation.next();
        }
        let options = Options::new(identity.heap_bytes, identity.cluster, identity.boot);
        let options = options.with_segment_size(segment_bytes);
        options.check()?;
        let mut disk = RealDisk::new(dir);
        let directory = &*disk.directory();
        check_empty(directory)?;
        directory::lock(&mut disk)?;
        check_empty(directory)?;
        let shards = self.shards.iter().copied().map(Part::Shard);
        let parts = Vec::from_iter(self.files().map(Part::File).chain(shards));
        let mut import = || -> Result<(), StoreError> {
            let position = create_segment(&mut disk, &Manifest::default(), &options)?;
            // Each page counts twice: when it is fetched and when it is verified.
            let (mut done, total) = (0, 2 * self.checkpoint().pages.max(1));
            for &part in &parts {
                let path = directory.path(&part.name());
                let fetched = write_atomically(&path, |to| fetch(part, to));
                fetched.map_err(|error| directory.file_error("fetch", &part.name(), error))?;
                match part {
                    Part::File(file) => {
                        let mut report =
                            |pages| progress(total.min(done + file.pages + pages), total);
                        CheckpointFile::open(directory, identity.cluster, &file)?
                            .verify(&mut report)?;
                        done += 2 * file.pages;
                    }
                    Part::Shard(shard) => ShardFile::open(&path)?.verify_shard(shard)?,
                }
            }
            let mut manifest = self.manifest.clone();
            let checkpoint = &mut manifest.checkpoints[0];
            (checkpoint.position, checkpoint.origin) = (position, Origin::Imported);
            manifest.write_both(directory)?;
            Ok(directory.replace(identity::NAME, &identity.to_bytes())?)
        };
        import().inspect_err(|_| {
            let names = parts.iter().map(|part| part.name());
            let names = names.flat_map(|name| [format!("{name}{TEMP_SUFFIX}"), name]);
            let manifests = manifest::NAMES.map(str::to_owned);
            for name in manifests.into_iter().chain(names).chain([segment::name(1)]) {
                // The file may not exist, and leftovers without an identity file are not a store.
                let _ = directory.remove(&name);
            }
        })
    }
}

/// Calls `write` to create a temporary file, then syncs the file and renames it to `path`.
fn write_atomically(path: &Path, write: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    path.parent().map_or(Ok(()), make_directory)?;
    let temp_path = temp_path(path);
    write(&temp_path)?;
    File::open(&temp_path)?.sync_all()?;
    rename(&temp_path, path)
}

fn check_empty(directory: &dyn Directory) -> Result<(), StoreError> {
    for entry in directory.list("")? {
        // Ignore empty subdirectories and the lock file, which a failed import may have left.
        let is_store_dir =
            [segment::DIRECTORY, format::DIRECTORY, SHARDS_DIRECTORY].contains(&&*entry);
        let is_ignored = entry == LOCK_FILE || entry == "lost+found" || is_launcher_file(&entry);
        if is_ignored || is_store_dir && directory.list(&entry)?.is_empty() {
            continue;
        }
        return Err(StoreError::Refused(format!(
            "{} already contains {entry:?}; choose an empty or new directory",
            directory.path("").display()
        )));
    }
    Ok(())
}
