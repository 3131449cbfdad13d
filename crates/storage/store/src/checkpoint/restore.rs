//! Loads the current manifest and selects the latest usable checkpoint.

use std::fmt;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId};

use super::Checkpoints;
use crate::checkpoint_file::locations::Locations;
use crate::checkpoint_file::reader::CheckpointFile;
use crate::disk::{Directory, Disk, SegmentFile as _};
use crate::error::StoreError;
use crate::manifest::{self, Checkpoint, LogPosition, Manifest, Origin};
use crate::preamble::Metadata as _;
use crate::segment::{self, SEGMENT_HEADER_BYTES, START_MARKER_OFFSET, StartMarker};
use crate::wal;

/// The state on top of which the WAL is replayed.
#[derive(Debug, Clone, Default)]
pub struct RecoveryBase {
    /// The checkpoint to start from, or `None` for the empty heap.
    pub checkpoint: Option<Checkpoint>,
    /// Serialized leader state as of the checkpoint.
    pub state: Vec<u8>,
    /// Newer checkpoints and manifests that were skipped because they are unusable.
    pub skipped: Vec<Skipped>,
    /// Set if recovery may not fall back to an older checkpoint. Replay then fails with this error.
    pub(crate) error: Option<StoreError>,
}

/// A checkpoint or manifest that was skipped because it is unusable.
#[derive(Debug, Clone)]
pub struct Skipped {
    /// Id of the checkpoint, or `None` for a manifest.
    pub checkpoint: Option<CheckpointId>,
    /// Description of the problem.
    pub reason: String,
}

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.checkpoint {
            Some(id) => write!(f, "checkpoint {} was skipped: {}", id.0, self.reason),
            None => write!(f, "a manifest was skipped: {}", self.reason),
        }
    }
}

impl RecoveryBase {
    /// Returns the stamp of the checkpoint, or all zero for the empty heap.
    #[must_use]
    pub fn stamp(&self) -> Stamp {
        let stamp = self.checkpoint.as_ref().map(|checkpoint| checkpoint.stamp);
        stamp.unwrap_or_default()
    }

    /// Returns whether a new WAL starts at the checkpoint.
    pub(crate) fn starts_new_log(&self) -> bool {
        let origin = self.checkpoint.as_ref().map(|checkpoint| checkpoint.origin);
        origin.is_some_and(Origin::starts_new_log)
    }

    /// Lists why checkpoints were skipped, latest first.
    pub(crate) fn skip_reasons(&self) -> String {
        Vec::from_iter(self.skipped.iter().map(|it| &*it.reason)).join("; ")
    }

    pub(crate) fn position(&self) -> Option<LogPosition> {
        Some(self.checkpoint.as_ref()?.position)
    }
}

/// Reads both manifest files. Returns the latest valid manifest and a list of the invalid ones.
/// Returns an empty manifest if none has been written yet.
pub(crate) fn load(
    directory: &dyn Directory,
    cluster: ClusterId,
) -> Result<(Manifest, Vec<Skipped>), StoreError> {
    let mut newest: Option<Manifest> = None;
    let mut errors = Vec::new();
    for name in manifest::NAMES {
        match Manifest::load(directory, name) {
            Ok(Some(found)) if found.cluster != cluster => {
                let reason = "it belongs to another cluster";
                errors.push(StoreError::damaged(directory.path(name), 0, reason));
            }
            Ok(found) => newest = found.into_iter().chain(newest).max_by_key(|it| it.sequence),
            Err(error @ StoreError::Damaged { .. }) => errors.push(error),
            Err(error) => return Err(error),
        }
    }
    if newest.is_none() && !errors.is_empty() {
        return Err(errors.remove(0));
    }
    let skipped = errors.iter().map(|error| Skipped {
        checkpoint: None,
        reason: error.to_string(),
    });
    let empty = Manifest {
        cluster,
        ..Manifest::default()
    };
    Ok((newest.unwrap_or(empty), skipped.collect()))
}

impl Checkpoints {
    /// Loads the latest usable checkpoint and forgets newer ones. Never falls back past a rollback
    /// or import, because the WAL does not continue from the checkpoints before it.
    pub(crate) fn restore(&mut self, disk: &impl Disk) -> RecoveryBase {
        let directory = disk.directory();
        let mut base = RecoveryBase::default();
        while let Some(checkpoint) = self.manifest.checkpoints.last() {
            match open(&*directory, &self.manifest, checkpoint, self.heap_pages) {
                Ok((locations, state)) => {
                    *self.locations.write().expect("the lock is not shared yet") = locations;
                    base.checkpoint = Some(checkpoint.clone());
                    base.state = state;
                    break;
                }
                // Skipping a file of another version would eventually delete it.
                Err(error @ StoreError::UnsupportedVersion { .. }) => {
                    base.error = Some(error);
                    break;
                }
                Err(error) => {
                    base.skipped.push(Skipped {
                        checkpoint: Some(checkpoint.id),
                        reason: error.to_string(),
                    });
                    if checkpoint.origin.starts_new_log() {
                        base.error = Some(StoreError::Unrecoverable(format!(
                            "the checkpoint that the heap was rolled back to cannot be used: {}; \
                             nothing was loaded; you can roll back to another checkpoint",
                            base.skip_reasons()
                        )));
                        break;
                    }
                    self.manifest.checkpoints.pop();
                    self.manifest.drop_unused_files();
                }
            }
        }
        base
    }

    /// Starts the WAL after a restored or imported checkpoint, unless it has already been started.
    ///
    /// The first segment was created as a spare, so that a crash could not leave an inconsistent
    /// WAL. A crash may have left the checkpoint in only one manifest, and if that manifest were
    /// corrupted, recovery would resume the history that the rollback abandoned. The second
    /// manifest is therefore written before the WAL is started.
    pub(crate) fn start_new_log<D: Disk>(
        &mut self,
        disk: &mut D,
        base: &RecoveryBase,
    ) -> Result<(), StoreError> {
        let Some(position) = base.position().filter(|_| base.starts_new_log()) else {
            return Ok(());
        };
        let (directory, name) = (disk.directory(), segment::name(position.segment));
        let failed = |operation, error| directory.file_error(operation, &name, error);
        let mut header = [0; SEGMENT_HEADER_BYTES];
        directory.read_at(&name, 0, &mut header)?;
        if segment::start_marker(&header, position.segment) != StartMarker::Spare {
            return Ok(());
        }
        self.manifest.write(&*directory)?;
        let bytes = directory.length(&name)?;
        let opened = disk.open(&name, bytes, SEGMENT_HEADER_BYTES as u64, false);
        let mut file = opened.map_err(|error| failed("open", error))?;
        let marker = segment::encode_start_marker(position.segment, base.stamp());
        wal::write_first_word_last(&mut file, START_MARKER_OFFSET as u64, &marker);
        Ok(file.sync().map_err(|error| failed("sync", error))?)
    }
}

/// Reads the indexes of the files of `checkpoint`, latest first. Returns the page locations and the
/// leader's state. Page numbers must be below `heap_pages`.
pub(crate) fn open(
    directory: &dyn Directory,
    manifest: &Manifest,
    checkpoint: &Checkpoint,
    heap_pages: u64,
) -> Result<(Locations, Vec<u8>), StoreError> {
    let mut locations = Locations::default();
    let mut state = Vec::new();
    for id in checkpoint.files.iter().rev() {
        let record = manifest.file(*id).expect("a manifest is consistent");
        let file = CheckpointFile::open(directory, manifest.cluster, record)?;
        if record.is_marked_damaged {
            // Verify a file that is marked as corrupt instead of rejecting it, because it may have
            // been restored from a backup since.
            file.verify(&mut |_| {})?;
        }
        if *id == checkpoint.id {
            state = file.state()?;
        }
        file.visit_index(|entries| match entries.last().map(|entry| entry.page.0) {
            // Check the page numbers before memory is allocated for them.
            Some(page) if u64::from(page) >= heap_pages => {
                Err(file.damaged(&format!("page {page} is outside the heap")))
            }
            _ => {
                locations.add_older(*id, entries);
                Ok(())
            }
        })?;
    }
    Ok((locations, state))
}
