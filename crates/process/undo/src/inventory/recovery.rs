//! The state of the inventory during a restore, and the checks with which a restore starts.
//!
//! The `Catalog` is the checkpoint's list of files. The *rollback* undoes the job's own changes
//! since the checkpoint, which the *undo log* records and a `ChangeSet` summarizes.
//!
//! `Root` is the job's working directory, and locations below it are relative. The job's `--dir` is
//! another directory, which holds its checkpoints and its undo log. A *scratch* file is local to
//! one host, as in `/tmp`. A *staged* file was in `TMPDIR` at the job's start.

use std::collections::BTreeSet;

use super::write_ahead_logs::MergedLogs;
use super::{Catalog, Marker, Role, Status};
use crate::error::{Error, Result};
use crate::log::change_set::ChangeSet;
use crate::log::record::Note;
use crate::rollback::{Context, Log};
use crate::{Location, OnConflict, Policy, Root, Snapshot};

/// The state of the inventory during a restore.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    pub(crate) catalog: Catalog,
    /// The names that the program has renamed or deleted since the checkpoint.
    renamed_or_deleted: BTreeSet<Location>,
    /// Whether the job has ended since the checkpoint, as far as the [`Marker`] shows.
    pub(super) job_may_have_ended: bool,
    /// The files to re-create.
    pub(super) missing: BTreeSet<Location>,
    /// The files of which the program gets a private copy.
    pub(super) substituted: BTreeSet<Location>,
    /// The files on standard output and standard error that have lost what the job has printed.
    pub(super) outputs_to_refill: Vec<Location>,
    pub(super) merged_logs: MergedLogs,
}

impl Catalog {
    /// Applies a `note` of the undo log: a fact from after the checkpoint that a rollback does not
    /// undo.
    fn apply_note(&mut self, note: &Note) {
        match note {
            // An earlier restore has re-created files, rolled them back or left them on a host.
            Note::Relocated(relocation) => self.apply_relocation(relocation),
            // These files were in `TMPDIR` at the job's first start.
            Note::Staged(names) => self.unlisted = names.clone(),
            Note::WritesLost | Note::OutsideCommand(_) => {}
        }
    }

    /// Returns whether the job has written files below its working directory, so that it cannot
    /// continue on a host that does not see that directory. Checks both the checkpoint's list of
    /// files and the `changes` since the checkpoint. Temporary files do not count.
    fn has_results_in_working_directory(&self, changes: &ChangeSet) -> bool {
        // Locations below the working directory are the relative ones.
        let is_result =
            |file: &Location| file.path().is_relative() && !self.scratch_space.is_temporary(file);
        let mut before_checkpoint = self.entries.iter();
        // The claimed objects are those that existed at the checkpoint, and were changed since.
        let mut after_checkpoint = changes
            .claimed()
            .filter_map(|(id, _)| changes.old_location(id));
        before_checkpoint.any(|(file, entry)| entry.is_written_by_job() && is_result(file))
            || after_checkpoint.any(|file| is_result(&file))
    }

    pub(crate) fn is_created_by_job(&self, file: &Location) -> bool {
        self.entries
            .get(file)
            .is_some_and(|it| it.role == Role::Created)
    }
}

impl Recovery {
    /// Fails if the job is resumed from an outdated copy of its `--dir`, whose undo log lacks the
    /// latest changes to files. `--on-conflict` overrides the check.
    pub(crate) fn check_log_is_latest(
        root: &Root,
        policy: &Policy,
        snapshot: &Snapshot,
    ) -> Result<()> {
        // The marker is a hidden file in the working directory, with the position that the log has
        // reached. An outdated log ends before that position. Without a marker, nothing is known.
        let is_log_complete =
            Marker::read(root)?.is_none_or(|position| position <= root.history.log_end);
        if is_log_complete || policy.on_conflict != OnConflict::Stop {
            return Ok(());
        }
        // For the message, find a file that the job has changed since, or else name its directory.
        let changed = snapshot.catalog.entries.iter().find(|(file, entry)| {
            entry.is_written_by_job()
                && !entry.is_scratch
                && entry.status.kind() == libc::S_IFREG
                && Status::at(&root.resolve(file)) != Some(entry.status)
        });
        let name = root.describe(changed.map_or(&Location::default(), |(file, _)| file));
        Err(Error::Incompatible(format!(
            "cannot roll back {name}: this is an older copy of the job's --dir, and the job has \
             changed files since; use the latest copy, or put all files back as they were and \
             resume with --on-conflict keep"
        )))
    }

    /// Starts a restore of the files that the checkpoint (`snapshot`) lists. Brings a copy of its
    /// catalog up to date with the notes in the undo `log` and with what other processes have
    /// deleted, and prepares the scratch directories. Fails if this host does not see the directory
    /// with the job's results.
    pub(crate) fn new(context: &Context<'_>, log: &Log) -> Result<Self> {
        let Context { root, snapshot, .. } = *context;
        let changes = &log.changes;
        let mut recovery = Self {
            catalog: snapshot.catalog.clone(),
            renamed_or_deleted: renamed_or_deleted_paths(changes),
            job_may_have_ended: job_may_have_ended(root, snapshot)?,
            ..Self::default()
        };
        for note in &log.notes {
            recovery.catalog.apply_note(note);
        }

        // An unrelated working directory only shares the path of the job's original one, as on
        // another host's own disk.
        if root.is_unrelated && recovery.catalog.has_results_in_working_directory(changes) {
            let text = "this host does not see the directory in which the job has written files; \
                        if it was moved, resume the job from its new location, and otherwise put \
                        it on a file system that all hosts share";
            return Err(Error::Incompatible(text.to_owned()));
        }

        let databases = recovery.catalog.open_databases();
        recovery.merged_logs = databases.find_merged_logs(root, changes);
        recovery.unlist_lost_staged_files(root);
        recovery.prepare_scratch_directories(root)?;
        Ok(recovery)
    }

    /// Returns whether the job has renamed or deleted `file`, or a directory above it, since the
    /// checkpoint.
    pub(super) fn was_renamed_or_deleted_by_job(&self, file: &Location) -> bool {
        file.ancestors()
            .any(|it| self.renamed_or_deleted.contains(&it))
    }

    /// Returns whether the rollback can ignore that `file` is lost, because the restore handles it
    /// separately: it is a scratch file, or the checkpoint has its contents and can re-create it.
    pub(crate) fn covers_loss_of(&self, root: &Root, file: &Location) -> bool {
        let is_stored = self
            .catalog
            .entries
            .get(file)
            .is_some_and(|it| it.stored.is_some());
        // The name must be free after the rollback, which removes what the job has put there.
        let is_vacant =
            self.was_renamed_or_deleted_by_job(file) || Status::at(&root.resolve(file)).is_none();
        self.catalog.scratch_space.is_scratch(file) || (is_stored && is_vacant)
    }
}

/// Returns whether the job may have ended after the checkpoint `snapshot`, so that this is an old
/// copy of its `--dir`. The sign is a missing [`Marker`], which the job deletes when it ends.
fn job_may_have_ended(root: &Root, snapshot: &Snapshot) -> Result<bool> {
    let is_marker_missing = snapshot.has_marker && Marker::read(root)?.is_none();
    // An unrelated working directory has never had the marker.
    Ok(is_marker_missing && !root.is_unrelated)
}

/// Returns the paths from the checkpoint whose directory entries the job has since changed, by a
/// rename or a deletion, according to `changes`.
fn renamed_or_deleted_paths(changes: &ChangeSet) -> BTreeSet<Location> {
    let mut names = BTreeSet::new();
    for (id, node) in changes.iter() {
        if let Some(entry_at_checkpoint) = &node.old_name
            && changes.entry_state_at(entry_at_checkpoint).is_changed
        {
            names.extend(changes.old_location(id));
        }
    }
    names
}
