//! The state that all requests share, under one lock.
//!
//! Each part has its own type. The methods here are the transitions that concern several parts. An
//! *epoch* is the time between two checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::disk_space::{FORFEITED_NODES_MAX, Space};
use super::grants::{ErrorDescriptors, NewFiles};
use super::hard_links::HardLinks;
use super::lease::Load;
use super::old_contents::SavedFiles;
use super::other_writers::OtherWriters;
use super::write_behind::GrowingFiles;
use crate::inventory::{Changes, Names};
use crate::log::change_set::{ChangeSet, NodeId};
use crate::nfs::FileSystem;
use crate::{FileId, Location, RangeSet};

/// What the requests share.
#[derive(Debug, Default)]
pub(crate) struct State {
    /// The changes of the current epoch.
    pub(crate) changes: ChangeSet,
    pub(super) load: Load,
    pub(crate) space: Space,
    pub(crate) other_writers: OtherWriters,
    /// The kind of file system on each device.
    pub(super) file_systems: BTreeMap<u64, FileSystem>,
    pub(super) new_files: NewFiles,
    pub(super) growing_files: GrowingFiles,
    pub(super) saved: SavedFiles,
    pub(super) error_descriptors: ErrorDescriptors,
    /// What the inventory does not know yet.
    pub(crate) inventory_changes: Changes,
    pub(crate) hard_links: HardLinks,
    /// The files that were in `TMPDIR` at the job's start, and were missing at the restore.
    pub(crate) lost_staged_files: Names,
    pub(crate) unnamed: BTreeMap<FileId, UnnamedFile>,
    /// The mapped files whose results in the current [`Survey`](crate::Survey) still hold. The
    /// recorder removes a file when a system call of the program changes it.
    pub(crate) valid_survey_results: BTreeSet<FileId>,
}

/// An open file without a name. It is not rolled back, but stored in each checkpoint.
#[derive(Debug)]
pub(crate) struct UnnamedFile {
    /// The index under which the contents are stored.
    pub(crate) index: usize,
    /// The bytes that may have changed since the last checkpoint.
    pub(crate) written: RangeSet,
}

impl State {
    /// Notes for the next checkpoint that `range` of a file has changed.
    pub(super) fn on_written(&mut self, id: FileId, range: Range<u64>) {
        self.valid_survey_results.remove(&id);
        if let Some(file) = self.unnamed.get_mut(&id) {
            file.written.insert(range.clone());
        }
        self.space.count_unchecked_bytes(range.end - range.start);
        self.inventory_changes.on_written(id, range);
    }

    /// Like [`on_written`](Self::on_written), for an append to a log.
    pub(super) fn on_appended(&mut self, id: FileId, range: Range<u64>) {
        self.on_written(id, range);
        self.inventory_changes.mark_as_log(id);
    }

    /// Notes a conflict because the file `node` was not found at its recorded `location`, unless
    /// the job itself may have moved it, or a rollback would delete it anyway.
    pub(super) fn on_file_missing(&mut self, node: NodeId, location: Location) {
        let may_be_renaming = self.load.has_active_requests();
        let has_just_renamed = self.changes.location(node) != Some(location);
        if may_be_renaming || has_just_renamed {
            return;
        }
        let is_deleted_by_rollback = self.changes[node].is_new();
        if !is_deleted_by_rollback {
            self.other_writers.add_conflict(node);
        }
    }

    /// Empties the change set if it is large and its epoch is forfeited, so that no rollback needs
    /// it. The epoch remains forfeited.
    pub(super) fn limit_forfeited_changes(&mut self) {
        let is_wasting_memory =
            self.changes.is_forfeited && self.changes.len() > FORFEITED_NODES_MAX;
        // Requests in progress hold indexes into the change set.
        let is_in_use = self.load.has_active_requests();
        if !is_wasting_memory || is_in_use {
            return;
        }
        let changes = std::mem::take(&mut self.changes);
        self.other_writers.end_epoch(&changes);
        self.space.remember_devices(&changes);
        self.changes.is_forfeited = true;
    }

    /// Resets everything that describes only one epoch, and returns the ended epoch's change set.
    /// `journal_bytes` is the length of the journal at which the next epoch starts.
    pub(super) fn reset_for_next_epoch(&mut self, journal_bytes: u64) -> ChangeSet {
        let changes = std::mem::take(&mut self.changes);
        self.other_writers.end_epoch(&changes);
        self.space.end_epoch(journal_bytes);
        self.saved.clear();
        self.growing_files = Default::default();
        self.load.end_epoch();
        changes
    }
}
