//! Decides what a rollback does with each object, without changing anything.
//!
//! The planner first gives each file a [verdict](super::file_verdict), and then examines the
//! directory entries in `entry_plan`. Whatever stays in place can force its directory, or another
//! object, to stay as well.
//!
//! The *job* is the checkpointed program. An *object* is a file or directory in its undo log, and
//! is *new* if the job has created it after the checkpoint. Its *node* is what the log records
//! about it, including its `claim`: the state from the checkpoint that was saved before the job's
//! first change. The *scan* has the nodes (`changes`) and the objects' present state (`found`).
//!
//! An *output file* (`is_output`) is a regular file on the job's standard output or standard error.
//! A *conflict* is a change or use by another process that makes undoing unsafe. It stops the
//! rollback, unless the user passes `--on-conflict`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use rustix::fs::OFlags;

use super::Context;
use super::file_verdict::{Verdict, judge};
use super::other_users::{Users, lock_out_others};
use super::own_appends::AppendedFile;
use super::scan::Scan;
use crate::access::open;
use crate::backup::Source;
use crate::inventory::Recovery;
use crate::log::change_set::{Access, Author, Claim, NodeId, Place};
use crate::log::record::Leftovers;
use crate::shared_paths::SharedPaths;
use crate::{Error, Location, OnConflict, Result, Root, Stat};

/// The exceptions of a rollback. Everything that the plan does not mention is undone.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Each names a file and its problem.
    pub(super) conflicts: Vec<String>,
    /// The files with a conflict, under their present and their old names.
    pub(crate) conflicting_paths: BTreeSet<Location>,
    /// Whether a conflict may end when another process closes a file or frees a name. The rollback
    /// then retries for a while.
    pub(super) has_transient_conflict: bool,
    /// The objects whose contents stay as they are.
    pub(crate) keeping_contents: BTreeSet<NodeId>,
    /// The objects that keep their present names.
    pub(super) keeping_name: BTreeSet<NodeId>,
    /// The entries that stay as they are.
    pub(super) kept_entries: BTreeSet<Place>,
    /// The files whose discarded bytes may not be the job's.
    pub(super) to_salvage: BTreeSet<NodeId>,
    /// The files that the user wants rolled back despite a conflict. They are copied first.
    pub(super) forced_rollbacks: BTreeSet<NodeId>,
    /// The entries of other processes that the user wants moved out of the way.
    pub(super) entries_to_set_aside: BTreeSet<Place>,
    /// The new directories that stay, and that the program will create again.
    pub(super) kept_directories: Vec<Place>,
    pub(super) leftovers: Leftovers,
    /// The names of the shared logs whose last lines the program may append a second time.
    pub(super) incomplete_logs: Vec<String>,
    /// The output files that are undone except for these messages of Plurix.
    pub(super) messages_to_append: BTreeMap<NodeId, Vec<u8>>,
    /// Keeps the users of databases out until the rollback is complete.
    pub(super) database_locks: BTreeMap<NodeId, File>,
}

pub(super) struct Planner<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) scan: &'a Scan,
    pub(super) recovery: &'a Recovery,
    /// The paths that the rollback leaves alone: the shared ones, and those with a conflict.
    pub(super) exempt_paths: SharedPaths,
    /// Whether the rollback cannot bring back some object from the checkpoint.
    has_lost_object: bool,
    pub(super) plan: Plan,
}

impl Plan {
    /// Decides what the rollback does with each file and directory that the job has changed,
    /// without changing any. The plan lists the exceptions to undoing everything, and the conflicts
    /// with other processes. `scan` has the present state of these objects, and `recovery` knows
    /// which files the checkpoint can re-create.
    pub(super) fn new(context: &Context<'_>, scan: &Scan, recovery: &Recovery) -> Result<Self> {
        let mut planner = Planner {
            context,
            scan,
            recovery,
            exempt_paths: context.shared_paths.clone(),
            has_lost_object: false,
            plan: Self::default(),
        };
        for (id, _) in scan.changes.iter() {
            match scan.object_location(id) {
                Some(location) => planner.plan_contents(id, &location)?,
                None => planner.plan_missing(id),
            }
        }
        if planner.has_lost_object {
            planner.salvage_all_changes();
        }

        // Decide about names: those that other processes have taken, those of `--shared` or
        // conflicting paths, and finally those that must stay as a consequence.
        planner.plan_foreign_entries();
        planner.check_consumed_files();
        planner.keep_exempt_paths();
        planner.propagate_kept_entries();
        Ok(planner.plan)
    }

    /// Returns whether the plan already keeps the directory entry, or sets it aside.
    pub(super) fn keeps_or_sets_aside(&self, entry: &Place) -> bool {
        self.kept_entries.contains(entry) || self.entries_to_set_aside.contains(entry)
    }
}

impl Planner<'_> {
    /// Adds a conflict, unless `location` is shared or already has one.
    pub(super) fn report_conflict(&mut self, location: &Location, problem: &str) {
        if !self.context.shared_paths.contains(location)
            && self.plan.conflicting_paths.insert(location.clone())
        {
            let name = self.context.root.describe(location);
            self.plan.conflicts.push(format!("{name}: {problem}"));
        }
    }

    /// Returns whether the user wants files rolled back despite a conflict.
    pub(super) fn is_rollback_forced(&self) -> bool {
        self.context.policy.on_conflict == OnConflict::RollBack
    }

    /// Reports a conflict if the object `id` no longer exists although the rollback must undo the
    /// job's changes to it, unless the restore can cope with its loss, as by re-creating it. Also
    /// sets `has_lost_object` for such a conflict.
    fn plan_missing(&mut self, id: NodeId) {
        let changes = &self.scan.changes;
        let node = &changes[id];
        let was_written = !node.is_directory() && node.access != Access::None;
        // Writes to the job's standard output or standard error never cause a conflict.
        let needs_undo = changes.was_moved(id) || (was_written && !node.sharing.is_output);
        if !needs_undo {
            return;
        }
        let Some(location) = changes.old_location(id) else {
            return;
        };
        if self.recovery.covers_loss_of(self.context.root, &location) {
            return;
        }

        let is_deleted_by_job = node.names.is_empty();
        let problem = if is_deleted_by_job {
            "the job has removed it, and its hidden backup was deleted or replaced"
        } else {
            "the job has changed it, and it was deleted or replaced since"
        };
        self.report_conflict(&location, problem);
        if !self.context.shared_paths.contains(&location) {
            self.has_lost_object = true;
        }
    }

    /// Plans to copy the job's writes for the user before they are undone, because an object from
    /// the checkpoint is lost. The output of `gzip` or `sed -i` may be all that remains of a lost
    /// input file, without which the restored program cannot produce that output again.
    fn salvage_all_changes(&mut self) {
        for (&id, found) in &self.scan.found {
            if found.stat.is_file()
                && self.scan.changes[id].is_claimed_or_new()
                && !self.plan.keeping_contents.contains(&id)
            {
                self.plan.to_salvage.insert(id);
            }
        }
    }

    /// Plans what happens to the contents of the object `id` at `location`, if it is a regular
    /// file. They stay if the path is exempt from the rollback, or if another process has created
    /// the file. If the job has created or modified it, `plan_modified_file` decides.
    fn plan_contents(&mut self, id: NodeId, location: &Location) -> Result<()> {
        let Self { context, scan, .. } = *self;
        let node = &scan.changes[id];
        let Some(found) = scan.found.get(&id).filter(|found| found.stat.is_file()) else {
            return Ok(());
        };
        // A file that another process has created since has no old contents to restore.
        if self.exempt_paths.contains(location) || node.is_created_by_other() {
            self.plan.keeping_contents.insert(id);
            return Ok(());
        }
        let is_created_or_modified_by_job = node.is_claimed_or_new();
        if !is_created_or_modified_by_job {
            return Ok(());
        }
        if let Some(old_state) = &node.claim
            && !has_backups(context.root, old_state)
        {
            return self.plan_lost_contents(id, location);
        }
        self.plan_modified_file(id, location, &found.stat);
        Ok(())
    }

    /// Reports a conflict for the file `id` at `location`, whose old contents are lost. The user
    /// can continue with the file as it is. Fails if the user has demanded its rollback instead.
    fn plan_lost_contents(&mut self, id: NodeId, location: &Location) -> Result<()> {
        const PROBLEM: &str =
            "the job has changed it, and its hidden backup was deleted or replaced";
        if self.is_rollback_forced() {
            let file = self.scan.name_for_user(id, location);
            return Err(Error::Incompatible(format!(
                "cannot roll back {}: {PROBLEM}; use '--on-conflict keep' to continue with the file \
                 as it is",
                self.context.root.describe(&file)
            )));
        }
        self.plan_conflict(id, location, PROBLEM);
        self.has_lost_object = true;
        Ok(())
    }

    /// Decides whether the rollback undoes the job's writes to the file `id`, leaves the file as it
    /// is, or reports a conflict with another process. The file is at `location`, and has `stat`.
    fn plan_modified_file(&mut self, id: NodeId, location: &Location, stat: &Stat) {
        let Self { context, scan, .. } = *self;
        let node = &scan.changes[id];
        let other_users = self.find_users_and_lock(id, location);
        let size = stat.version.size;
        let file = AppendedFile {
            root: context.root,
            changes: &scan.changes,
            node,
            location,
            size,
        };

        // Plurix's own messages do not count as another writer's. If they are the only foreign text
        // in a file that was and still is an output file, the rollback undoes all writes to the
        // file, and then appends the messages again.
        let is_standard_stream = node.sharing.is_output && context.root.output(stat.id).is_some();
        if is_standard_stream && let Some(messages) = file.find_plurix_messages() {
            self.plan.messages_to_append.insert(id, messages);
            return;
        }
        match judge(node, self.last_writer(id), other_users, size) {
            // The plan lists only the exceptions to undoing.
            Verdict::Undo => {}
            Verdict::SalvageAndUndo => _ = self.plan.to_salvage.insert(id),
            Verdict::Stay => self.leave_in_place(id, &file),
            Verdict::ChangedByOther => self.plan_conflict(
                id,
                location,
                "another process has changed it after the job did",
            ),
            Verdict::InUseByOther => {
                self.plan.has_transient_conflict = true;
                self.plan_conflict(id, location, "another process has it open");
            }
        }
    }

    /// Infers from size and timestamps who has last written the file `id`. Where they cannot tell
    /// the job from others, the author is `Unknown`, so that the data is copied before the undo.
    fn last_writer(&self, id: NodeId) -> Author {
        match self.scan.author(id) {
            // What looks like a copy may be another file with the same size and modification time.
            Author::Job if self.is_replaced_by_lookalike(id) => Author::Unknown,
            // Another process's stores to a mapping look like those of the job.
            Author::Job if self.may_share_mapping(id) => Author::Unknown,
            author => author,
        }
    }

    /// Returns whether the job has mapped the file `id` for writing but has not created it, so that
    /// another process may have mapped it too.
    fn may_share_mapping(&self, id: NodeId) -> bool {
        let changes = &self.scan.changes;
        changes[id].access == Access::Mapped
            && changes
                .old_location(id)
                .is_some_and(|old| !self.recovery.catalog.is_created_by_job(&old))
    }

    /// Returns whether the name of the file `id` refers to another inode, although the user has not
    /// copied the job's whole directory.
    fn is_replaced_by_lookalike(&self, id: NodeId) -> bool {
        let found = &self.scan.found[&id];
        found.is_copy && !found.visible_names.is_empty() && !self.scan.is_working_directory_copy
    }

    /// Exempts the contents of `file` from the rollback, because other processes use it too, as
    /// with a shared log. Records the ranges that the job has appended, with checksums, so that
    /// these bytes can be dropped when the restored program appends them again.
    fn leave_in_place(&mut self, id: NodeId, file: &AppendedFile<'_>) {
        let (root, location) = (file.root, file.location);
        let name_after_rollback = self.name_after_rollback(id, location);

        let appends = file.own_appends();
        // If the records of the last appends may be lost, the user gets a warning of duplicates.
        if appends.may_be_incomplete {
            self.plan
                .incomplete_logs
                .push(root.describe(&name_after_rollback));
        }
        for range in appends.bytes.iter() {
            // A range that cannot be read is skipped, so its repetition will not be dropped.
            if let Ok(bytes) = root.read(location, range.clone()) {
                let checksum = crc32fast::hash(&bytes);
                self.plan
                    .leftovers
                    .appends
                    .push((name_after_rollback.clone(), range, checksum));
            }
        }

        self.plan.keeping_contents.insert(id);
        // The rollback would otherwise delete a file that the job has created after the checkpoint.
        if file.node.is_new() {
            self.plan.keeping_name.insert(id);
        }
    }

    /// Returns the path that the file `id`, now at `location`, will have after the rollback.
    fn name_after_rollback(&self, id: NodeId, location: &Location) -> Location {
        let changes = &self.scan.changes;
        // The rollback undoes the job's renames, but not the user's rename of an output file.
        if changes[id].sharing.is_output && !changes.was_moved(id) {
            return location.clone();
        }
        // A file without a path at the checkpoint keeps its present one.
        changes.old_location(id).unwrap_or_else(|| location.clone())
    }

    /// Reports that the file `id` at `location` cannot be rolled back safely because of `problem`.
    /// Also plans for the case that the user continues anyway: `--on-conflict roll-back` copies the
    /// file and rolls it back, and `keep` leaves its contents and its name alone.
    fn plan_conflict(&mut self, id: NodeId, location: &Location, problem: &str) {
        self.report_conflict(&self.scan.name_for_user(id, location), problem);
        // Also note the file's path at the checkpoint. `Recovery::check_files` later looks it up
        // under that path, and would report the conflict a second time.
        let old_location = self.scan.changes.old_location(id);
        self.plan
            .conflicting_paths
            .insert(old_location.unwrap_or_else(|| location.clone()));
        if self.is_rollback_forced() {
            self.plan.forced_rollbacks.insert(id);
        } else {
            // `keep_exempt_paths` later keeps the directory entries of all exempt paths.
            self.exempt_paths.insert(location);
            self.plan.keeping_contents.insert(id);
        }
    }

    /// Returns how other processes use the file `id` at `location`. If the job has written it under
    /// locks, as with a database, and it is unused, also locks it until the rollback is complete,
    /// so that no transaction starts meanwhile.
    fn find_users_and_lock(&mut self, id: NodeId, location: &Location) -> Users {
        let sharing = self.scan.changes[id].sharing;
        if sharing.is_output {
            // The job's caller always has standard output and standard error open, which does not
            // count.
            return Users::None;
        }
        let path = self.context.root.resolve(location);
        let open_for = |access| open(&path, access | OFlags::NOFOLLOW | OFlags::NONBLOCK);
        let users =
            open_for(OFlags::RDONLY).map_or(Users::None, |file| Users::probe_and_lease(&file));

        let is_unused_database = sharing.is_locked && users == Users::None;
        if !is_unused_database {
            return users;
        }
        match open_for(OFlags::RDWR) {
            Ok(file) => self.lock_database(id, file),
            // The file cannot be locked without write access, and no user is known.
            Err(_) => Users::None,
        }
    }

    /// Locks the database `id`, which is open as `file`, until the rollback is complete. Returns
    /// `Users::None` on success, and `Users::Writers` if another process turns out to use it.
    fn lock_database(&mut self, id: NodeId, file: File) -> Users {
        if !lock_out_others(&file) {
            // Another process holds a lock, possibly on another host.
            return Users::Writers;
        }
        // Another process may have completed a transaction between the scan and the lock.
        // Reporting it as a writer keeps the rollback from acting on the outdated scan.
        let scanned = self.scan.found[&id].stat.version;
        if !Stat::of(&file).is_ok_and(|now| now.version.has_same_contents(scanned)) {
            return Users::Writers;
        }
        self.plan.database_locks.insert(id, file);
        Users::None
    }
}

/// Returns whether the backup files with the old contents of one file, which `claim` lists, exist
/// and are long enough. Otherwise the rollback would fail halfway, after changing other files.
fn has_backups(root: &Root, claim: &Claim) -> bool {
    let mut required_sizes = BTreeMap::<_, u64>::new();
    for extent in claim.contents.extents() {
        let length = extent.len();
        if let Source::Backup(file, offset) = extent.source {
            let size = required_sizes.entry(file).or_default();
            *size = (*size).max(offset + length);
        }
    }
    required_sizes
        .into_iter()
        .all(|(file, size)| matches!(root.stat(&file), Ok(Some(stat)) if stat.version.size >= size))
}
