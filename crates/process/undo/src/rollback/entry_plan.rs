//! Decides which directory entries a rollback leaves in place, and what must then stay with them.
//!
//! An *entry* (`Place`) is a name in a directory, and its *occupant* is the file or directory that
//! has the name now. A `Foreign` occupant was put there by another process, and a `Node` occupant
//! is an *object* in the undo log of the *job*, the checkpointed program. An object is *new* if the
//! job has created it after the checkpoint. The *scan* has what the log records (`changes`), and
//! the objects that exist now (`found`).
//!
//! The *plan* lists the exceptions to undoing everything. Its `kept_entries` are neither removed
//! nor restored, and the objects in `keeping_name` stay where they are. Its `kept_directories` stay
//! although the restored program will create them again, so that `mkdir` is made to succeed.
//!
//! A *conflict* stops the rollback, unless the user chooses `--on-conflict keep`, or *forces* the
//! rollback with `--on-conflict roll-back`.

use std::collections::BTreeSet;

use super::conflict_plan::{Plan, Planner};
use super::scan::Occupant;
use crate::log::change_set::{IfNameTaken, NodeId, Place};
use crate::shared_paths::has_journal_suffix;
use crate::{Creation, nfs};

impl Planner<'_> {
    /// Reports `problem` as a conflict of the directory entry. Also plans for the case that the
    /// user continues anyway: a forced rollback renames the occupant to `NAME.conflict-ID`, and
    /// otherwise the entry is kept.
    fn report_name_conflict(&mut self, entry: &Place, problem: &str) {
        self.report_conflict(
            &self.scan.entry_location(entry).unwrap_or_default(),
            problem,
        );
        if self.is_rollback_forced() {
            self.plan.entries_to_set_aside.insert(entry.clone());
        } else {
            self.plan.kept_entries.insert(entry.clone());
        }
    }

    /// Plans for the directory entries that other processes have created (`Foreign`). Such an entry
    /// shows that its directory has other writers. They may also have created the entries there
    /// that only timestamps attribute to the job, so those entries are checked too.
    pub(super) fn plan_foreign_entries(&mut self) {
        let scan = self.scan;
        let mut contended_directories = BTreeSet::new();
        for (entry, occupant) in &scan.entries {
            if let Occupant::Foreign(_) = occupant {
                contended_directories.insert(entry.directory);
            }
        }
        for (entry, occupant) in &scan.entries {
            match *occupant {
                Occupant::Foreign(kind) => self.plan_foreign_entry(entry, kind),
                Occupant::Node(id) if contended_directories.contains(&entry.directory) => {
                    self.check_presumed_creation(entry, id);
                }
                Occupant::Node(_) => {}
            }
        }
    }

    /// Plans for the directory entry, at which another process has put an object of the file type
    /// `kind`. The object stays, and is a conflict if the job needs its name.
    fn plan_foreign_entry(&mut self, entry: &Place, kind: u32) {
        if kind == libc::S_IFDIR && self.has_job_made_directory_at(entry) {
            // The restored program can use the other process's directory when it repeats `mkdir`.
            self.plan.kept_directories.push(entry.clone());
            self.plan.kept_entries.insert(entry.clone());
            return;
        }

        // The rollback, or the program's repeated call, would replace the other process's object.
        let logged = self.scan.changes.entry_state_at(entry);
        let job_needs_name =
            logged.is_changed && (logged.old.is_some() || logged.current.is_some());
        let would_be_harmed = kind == libc::S_IFREG && self.would_repeated_call_harm(entry);
        let is_conflict = (job_needs_name || would_be_harmed) && !self.is_exempt(entry);
        if !is_conflict {
            self.plan.kept_entries.insert(entry.clone());
            return;
        }
        if !job_needs_name {
            // The job has used the name only briefly, so the other process may soon free it too.
            self.plan.has_transient_conflict = true;
        }
        self.report_name_conflict(entry, "another file has taken its name");
    }

    /// Returns whether `entry` was free at the checkpoint, and the undo log has a directory there
    /// that the job has created since.
    fn has_job_made_directory_at(&self, entry: &Place) -> bool {
        let changes = &self.scan.changes;
        let logged = changes.entry_state_at(entry);
        let is_new_directory = |id: NodeId| changes[id].is_directory() && changes[id].is_new();
        logged.old.is_none() && logged.current.is_some_and(is_new_directory)
    }

    /// Returns whether the restored program would harm another process's file at `entry` when it
    /// repeats the call that created this name. The name was free the first time, and
    /// `if_name_taken` is what that call does to an existing file.
    fn would_repeated_call_harm(&self, entry: &Place) -> bool {
        match self.scan.changes.entry_state_at(entry).if_name_taken {
            IfNameTaken::Fails => false,
            IfNameTaken::Overwrites => true,
            // Processes are meant to share empty lock files and the journals of a database.
            IfNameTaken::Opens => {
                let location = self.scan.entry_location(entry).unwrap_or_default();
                let stat = self.context.root.stat(&location);
                let is_empty = matches!(stat, Ok(Some(stat)) if stat.is_empty());
                !is_empty && !has_journal_suffix(location.path())
            }
        }
    }

    /// Checks the non-empty files that another process has supplied after the checkpoint, and that
    /// the job has then moved or deleted. The restored program expects each where the job first
    /// found it (`old_name`). Reports a conflict if the file cannot return there safely.
    pub(super) fn check_consumed_files(&mut self) {
        let scan = self.scan;
        for (&id, found) in &scan.found {
            let node = &scan.changes[id];
            if node.is_new() || found.stat.is_empty() {
                continue;
            }
            if let Some(old_entry) = &node.old_name {
                self.check_name_not_needed_by_job(id, old_entry);
                self.check_directory_still_exists(id, old_entry.directory);
            } else if let Some(name) = scan.changes.taken_name(id) {
                // The job has found this file at `name`, but the rollback gives that name back to
                // an older file, which the job had removed from there.
                self.report_conflict(name, "another process has replaced it in between");
            }
        }
    }

    /// Reports a conflict if the file `id` returns to `old_entry`, but the job had used that name
    /// for a file of its own before this one arrived, and will do so again.
    fn check_name_not_needed_by_job(&mut self, id: NodeId, old_entry: &Place) {
        let returns_to_entry = self.scan.changes.entry_state_at(old_entry).old == Some(id);
        if returns_to_entry && self.would_repeated_call_harm(old_entry) {
            let name = self.scan.entry_location(old_entry).unwrap_or_default();
            self.report_conflict(&name, "another file has taken its name");
            if self.is_rollback_forced() && !self.context.shared_paths.contains(&name) {
                self.plan.forced_rollbacks.insert(id);
            }
        }
    }

    /// Reports a conflict if the job has moved the file `id` out of `old_directory`, which is new
    /// and is gone by now.
    fn check_directory_still_exists(&mut self, id: NodeId, old_directory: NodeId) {
        let scan = self.scan;
        let is_gone =
            scan.changes[old_directory].is_new() && !scan.found.contains_key(&old_directory);
        if !is_gone {
            return;
        }
        // A deleted file (hidden among the backups) is no conflict, and is preserved for the user.
        if let Some(name) = scan.object_location(id)
            && !name.is_hidden()
        {
            let problem = "another process has put it into a directory that no longer exists";
            self.report_conflict(&name, problem);
        }
    }

    /// Returns whether the directory entry has a path that the rollback leaves alone.
    fn is_exempt(&self, entry: &Place) -> bool {
        let location = self.scan.entry_location(entry).unwrap_or_default();
        self.exempt_paths.contains(&location)
    }

    /// Reports a conflict if the rollback would delete the object `id` at `entry` although only its
    /// timestamps suggest that the job has created it. That happens if the record of its creation
    /// was lost with the job's host, and other processes also write to its directory.
    fn check_presumed_creation(&mut self, entry: &Place, id: NodeId) {
        let node = &self.scan.changes[id];
        // `is_unattributed` means that either the creator or a writer is uncertain. The creator can
        // be uncertain only if `infer_creation` made the record, which has one of these two kinds.
        let may_be_reconstructed =
            matches!(node.creation, Some(Creation::Other | Creation::Directory));
        let is_creator_uncertain = node.is_unattributed && may_be_reconstructed;
        if !is_creator_uncertain {
            return;
        }
        // On a local disk, any other creator has failed with the host, and no longer uses the
        // object. On a file server, it may still be running on another host.
        let location = self.scan.entry_location(entry).unwrap_or_default();
        if nfs::is_local(&self.context.root.resolve(&location)) {
            return;
        }
        self.report_conflict(
            &location,
            "the job or another process has created it when the job's host was lost",
        );
        // If the user continues, only a forced rollback deletes the object.
        if !self.is_rollback_forced() {
            self.plan.keeping_name.insert(id);
        }
    }

    /// Makes the rollback leave the exempt paths alone, which are those named with `--shared` and
    /// those with a conflict: keeps their directory entries, and the contents of the objects there.
    /// Call this before `propagate_kept_entries`, which keeps entries for other reasons.
    pub(super) fn keep_exempt_paths(&mut self) {
        if self.exempt_paths.is_empty() {
            return;
        }
        let scan = self.scan;
        for (id, directory) in scan.changes.iter().filter(|(_, node)| node.is_directory()) {
            let Some(parent) = self.scan.object_location(id) else {
                continue;
            };
            for name in directory.entries.keys() {
                if self.exempt_paths.contains(&parent.child(name)) {
                    self.plan.kept_entries.insert(Place::new(id, name.clone()));
                }
            }
        }

        // Keep the contents of the objects at these entries. A kept entry with a `Node` occupant
        // comes from the loop above, because earlier stages keep only `Foreign` ones.
        for (entry, occupant) in &self.scan.entries {
            if let Occupant::Node(id) = occupant
                && self.plan.kept_entries.contains(entry)
            {
                self.plan.keeping_contents.insert(*id);
            }
        }
    }

    /// Propagates the decisions to leave objects and directory entries in place, up to a fixed
    /// point. An entry that stays keeps its directory from being deleted, and keeps the object that
    /// formerly had its name from returning, which can in turn force further entries to stay.
    pub(super) fn propagate_kept_entries(&mut self) {
        let kept_count = |plan: &Plan| plan.keeping_name.len() + plan.kept_entries.len();
        loop {
            let count_before = kept_count(&self.plan);
            // In reverse order, children precede their parents, so one pass covers a whole subtree.
            for (entry, occupant) in self.scan.entries.iter().rev() {
                if let Occupant::Node(id) = *occupant {
                    self.keep_entry_if_object_stays(entry, id);
                }
                self.keep_new_parent_if_entry_will_exist(entry);
            }
            self.keep_parents_of_returning_objects();
            self.keep_objects_that_cannot_return();
            if kept_count(&self.plan) == count_before {
                return;
            }
        }
    }

    /// Keeps the directory entry if `id`, the object that it refers to, must keep its present
    /// name. That is a conflict if another object had the name at the checkpoint and needs it back.
    fn keep_entry_if_object_stays(&mut self, entry: &Place, id: NodeId) {
        if !self.plan.keeping_name.contains(&id) || self.plan.keeps_or_sets_aside(entry) {
            return;
        }
        let object_at_checkpoint = self.scan.changes.entry_state_at(entry).old;
        if object_at_checkpoint.is_some_and(|old| old != id) {
            let problem = "another process uses the file that has taken its name";
            self.report_name_conflict(entry, problem);
        } else {
            self.plan.kept_entries.insert(entry.clone());
        }
    }

    /// Keeps the rollback from deleting the parent directory of `entry`, if the job has created
    /// that directory after the checkpoint but the entry will still exist after the rollback.
    fn keep_new_parent_if_entry_will_exist(&mut self, entry: &Place) {
        let parent = entry.directory;
        let has_old_occupant = self.scan.changes.entry_state_at(entry).old.is_some();
        let exists_afterwards = has_old_occupant || self.plan.keeps_or_sets_aside(entry);
        if exists_afterwards && self.scan.changes[parent].is_new() {
            let is_newly_kept = self.plan.keeping_name.insert(parent);
            if is_newly_kept {
                self.plan_undeletable_directory(parent);
            }
        }
    }

    /// Keeps each new directory to which the rollback will return an object. Another process has
    /// put that object there, and the job has then moved or deleted it.
    fn keep_parents_of_returning_objects(&mut self) {
        let scan = self.scan;
        for id in scan.found.keys() {
            if let Some(old_entry) = &scan.changes[*id].old_name
                && scan.found.contains_key(&old_entry.directory)
            {
                self.keep_new_parent_if_entry_will_exist(old_entry);
            }
        }
    }

    /// Plans for a `directory` that the job has created after the checkpoint, but that cannot be
    /// deleted because some of its entries stay. That is harmless if the restored program can reuse
    /// the directory when it repeats its `mkdir`, and otherwise a conflict.
    fn plan_undeletable_directory(&mut self, directory: NodeId) {
        let scan = self.scan;
        let Some(entry) = scan.found[&directory].visible_names.first() else {
            return;
        };
        // Reuse requires that the job's first use of this name was the `mkdir`. It was not if the
        // job has renamed the directory, or has removed another object from this name.
        let had_other_object = scan.changes.entry_state_at(entry).has_lost_occupant;
        let is_named_by_mkdir = scan.changes[directory].creation == Some(Creation::Directory);
        if is_named_by_mkdir && !had_other_object {
            self.plan.kept_directories.push(entry.clone());
            return;
        }

        // The directory cannot be reused, so neither can its subdirectories.
        let location = scan.entry_location(entry).unwrap_or_default();
        let is_inside = |inner: &Place| {
            scan.entry_location(inner)
                .is_some_and(|path| path.is_within(&location))
        };
        self.plan.kept_directories.retain(|kept| !is_inside(kept));

        // Report the conflict. A forced rollback renames the directory to `NAME.conflict-ID`.
        if !self.exempt_paths.contains(&location) {
            self.report_conflict(
                &location,
                "it has entries of other processes, and the job needs its name",
            );
            if self.is_rollback_forced() {
                self.plan.entries_to_set_aside.insert(entry.clone());
            }
        }
    }

    /// Returns whether `directory` exists, and the plan does not leave it among the backups.
    fn will_be_visible(&self, directory: NodeId) -> bool {
        let Some(found) = self.scan.found.get(&directory) else {
            return false;
        };
        let is_only_a_backup = found.visible_names.is_empty() && !found.backups.is_empty();
        !(is_only_a_backup && self.plan.keeping_name.contains(&directory))
    }

    /// Returns whether the plan lets an object return to `entry`.
    fn can_restore_entry(&self, entry: &Place) -> bool {
        self.will_be_visible(entry.directory) && !self.plan.kept_entries.contains(entry)
    }

    /// Makes each object from the checkpoint stay where it is if it cannot return to its old name.
    /// The exception is a file whose loss the restore can cope with, as by re-creating it.
    fn keep_objects_that_cannot_return(&mut self) {
        let (scan, recovery, root) = (self.scan, self.recovery, self.context.root);
        for (id, node) in scan.changes.iter() {
            let is_top_directory = id == NodeId::WORKING || id == NodeId::ROOT;
            if node.is_new() || is_top_directory || !scan.found.contains_key(&id) {
                continue;
            }
            let can_return = node
                .old_name
                .as_ref()
                .is_some_and(|old_entry| self.can_restore_entry(old_entry));
            if can_return {
                continue;
            }
            let is_loss_covered = !node.is_directory()
                && scan
                    .changes
                    .old_location(id)
                    .is_some_and(|old| recovery.covers_loss_of(root, &old));
            if !is_loss_covered {
                self.plan.keeping_name.insert(id);
            }
        }
    }
}
