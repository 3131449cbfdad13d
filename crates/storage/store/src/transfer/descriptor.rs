//! The descriptor that accompanies the files of a transferred checkpoint.

use std::io;
use std::path::{Path, PathBuf};

use plurix_wire::message::shards::ShardRef;
use plurix_wire::{CheckpointId, ClusterId, Durability, Generation, Term};
use serde::{Deserialize, Serialize};

use crate::checkpoint_file::format::{self, CHECKPOINT_FILE_VERSION};
use crate::checkpoint_file::reader::CheckpointFile;
use crate::error::StoreError;
use crate::identity::{BootId, Identity};
use crate::inspect::Inspector;
use crate::manifest::{Checkpoint, CheckpointFileInfo, Manifest};
use crate::preamble::Metadata;
use crate::real::RealDirectory;

/// The metadata that is needed, in addition to its files, to build a store from a checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointDescriptor {
    /// Has the latest term and generation that the source store had used, and no leader.
    pub(super) identity: Identity,
    /// A manifest that lists only this checkpoint.
    pub(super) manifest: Manifest,
    /// The shards that are transferred with the checkpoint. [`Inspector::describe`] lists none.
    pub shards: Vec<ShardRef>,
}

impl Metadata for CheckpointDescriptor {
    const MAGIC: &str = "PLURIXCP";
    const VERSION: u32 = CHECKPOINT_FILE_VERSION;

    fn is_valid(&self) -> bool {
        self.identity.is_valid()
            // An import increments the generation, and the result must be valid too.
            && self.identity.generation.next().0 < u32::MAX
            && self.manifest.is_valid()
            && self.manifest.checkpoints.len() == 1
            && self.manifest.cluster == self.identity.cluster
    }
}

impl Inspector {
    /// Returns the descriptor of checkpoint `id`, or of the latest checkpoint.
    ///
    /// # Errors
    /// If there is no such checkpoint, or one of its files is marked as corrupt.
    pub fn describe(&self, id: Option<CheckpointId>) -> Result<CheckpointDescriptor, StoreError> {
        let checkpoint = self.checkpoint(id)?;
        let files = self.files(checkpoint);
        if let Some(file) = files.iter().find(|file| file.is_marked_damaged) {
            let reason = "a page server found an unreadable page in this file";
            let error = StoreError::damaged(self.file_path(file.id), 0, reason);
            return Err(self.read_error(checkpoint.id, error));
        }
        Ok(CheckpointDescriptor {
            identity: Identity {
                term: self.identity.term.max(checkpoint.stamp.term),
                generation: self.identity.generation.max(checkpoint.stamp.generation),
                boot: BootId::NONE,
                durability: Durability::Memory,
                ..self.identity
            },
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
        self.to_bytes()
    }

    /// Parses the output of [`encode`](Self::encode). `file` is used in error messages.
    pub fn decode(bytes: &[u8], file: &Path) -> Result<Self, StoreError> {
        Self::from_bytes(bytes, file, 0)
    }

    /// Returns the checkpoint as recorded in the source store.
    #[must_use]
    pub fn checkpoint(&self) -> &Checkpoint {
        &self.manifest.checkpoints[0]
    }

    /// Returns the cluster that the checkpoint belongs to.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.identity.cluster
    }

    /// Returns the latest generation and term that the source store had used. A later descriptor of
    /// that store, or of a store built from this one, has a greater pair, or the same pair and a
    /// greater checkpoint id.
    #[must_use]
    pub fn newest_generation_and_term(&self) -> (Generation, Term) {
        (self.identity.generation, self.identity.term)
    }

    /// Returns the files of the checkpoint, oldest first.
    pub fn files(&self) -> impl Iterator<Item = CheckpointFileInfo> {
        self.manifest.files.iter().copied()
    }

    /// Calls `download` to write one of the [`files`](Self::files) into the directory `scratch`,
    /// and verifies it in full. The outer error is a failed download, and the inner error is
    /// damage.
    pub fn verify_file(
        &self,
        file: &CheckpointFileInfo,
        scratch: &Path,
        download: impl FnOnce(&Path) -> io::Result<()>,
    ) -> io::Result<Result<(), StoreError>> {
        std::fs::create_dir_all(scratch.join(format::DIRECTORY))?;
        download(&scratch.join(format::name(file.id)))?;
        let directory = RealDirectory::new(scratch);
        let opened = CheckpointFile::open(&directory, self.cluster(), file);
        Ok(opened.and_then(|file| file.verify(&mut |_| {})))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::preamble::testing::{assert_protected, is_damaged};
    use crate::{identity, manifest};

    #[test]
    fn detects_damage_and_rejects_generation_without_successor() {
        let mut descriptor = CheckpointDescriptor {
            identity: identity::tests::SAMPLE,
            manifest: manifest::tests::sample(),
            shards: Vec::new(),
        };
        descriptor.manifest.retain_newest(1);
        descriptor.manifest.cluster = descriptor.identity.cluster;
        assert_protected(descriptor.clone());
        descriptor.identity.generation = Generation(u32::MAX - 1);
        assert!(is_damaged::<CheckpointDescriptor>(&descriptor.encode()));
    }
}
