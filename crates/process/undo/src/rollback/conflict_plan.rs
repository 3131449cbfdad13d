//! Decides what a rollback does with each object, without changing anything (invariants 3, 4, 6).
//!
//! The planner first gives each file a [verdict](super::file_verdict), and then examines the
//! directory entries. Whatever stays in place can force its directory, or another object, to stay
//! as well.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use rustix::fs::OFlags;

use super::file_verdict::{Verdict, judge};
use super::other_users::{Users, lock_out_others};
use super::own_appends::AppendedFile;
use super::scan::{Occupant, Scan};
use super::{Context, missing_backup};
use crate::access::open;
use crate::backup::Source;
use crate::inventory::Recovery;
use crate::log::change_set::{Access, Author, Claim, NodeId, Place};
use crate::log::record::Leftovers;
use crate::shared_paths::SharedPaths;
use crate::{Creation, Location, OnConflict, Result, Root, Stat, nfs};

/// The exceptions of a rollback. Everything that the plan does not mention is undone.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    /// Each names a file and its problem.
    pub(super) conflicts: Vec<String>,
    /// The files with a conflict, under their present and their old names.
    pub(crate) conflicting: BTreeSet<Location>,
    /// Whether a conflict may end when another process closes a file.
    pub(super) may_improve: bool,
    /// The objects whose contents stay as they are.
    pub(crate) unrestored: BTreeSet<NodeId>,
    /// The objects that keep their present names.
    pub(super) unmoved: BTreeSet<NodeId>,
    /// The entries that stay as they are.
    pub(super) kept_entries: BTreeSet<Place>,
    /// The files whose discarded bytes may not be the job's.
    pub(super) salvaged: BTreeSet<NodeId>,
    /// The files that the user wants rolled back despite a conflict. They are copied first.
    pub(super) overridden: BTreeSet<NodeId>,
    /// The entries of other processes that the user wants moved out of the way.
    pub(super) displaced: BTreeSet<Place>,
    /// The new directories that stay, and that the program will create again.
    pub(super) kept_directories: Vec<Place>,
    pub(super) leftovers: Leftovers,
    /// The names of the shared logs whose last lines the program may append a second time.
    pub(super) incomplete_logs: Vec<String>,
    /// The output files that are undone except for these messages of Plurix.
    pub(super) messages: BTreeMap<NodeId, Vec<u8>>,
    /// Keeps the users of databases out until the rollback is complete.
    pub(super) locks: BTreeMap<NodeId, File>,
}

struct Planner<'a> {
    context: &'a Context<'a>,
    scan: &'a Scan,
    recovery: &'a Recovery,
    /// The paths that the rollback leaves alone: the shared ones, and those with a conflict.
    exempt: SharedPaths,
    plan: Plan,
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
            exempt: context.shared_paths.clone(),
            plan: Self::default(),
        };
        for (id, _) in scan.changes.iter() {
            match scan.location(id) {
                Some(location) => planner.plan_contents(id, &location)?,
                None => planner.plan_missing(id),
            }
        }
        // Decide about names: those that other processes have taken, those of `--shared` or
        // conflicting paths, and finally those that must stay as a consequence.
        planner.plan_entries();
        planner.keep_exempt();
        planner.keep_dependents();
        Ok(planner.plan)
    }
}

impl Planner<'_> {
    /// Adds a conflict, unless `location` is shared or already has one.
    fn report_conflict(&mut self, location: &Location, problem: &str) {
        if !self.context.shared_paths.contains(location)
            && self.plan.conflicting.insert(location.clone())
        {
            let name = self.context.root.describe(location);
            self.plan.conflicts.push(format!("{name}: {problem}"));
        }
    }

    /// Returns whether the user wants files rolled back despite a conflict.
    fn overrides_conflicts(&self) -> bool {
        self.context.policy.on_conflict == OnConflict::RollBack
    }

    /// Reports a conflict for the entry at `place`, which is then moved out of the way or kept.
    fn displace_or_keep(&mut self, place: &Place, problem: &str) {
        self.report_conflict(&self.scan.location_of(place).unwrap_or_default(), problem);
        if self.overrides_conflicts() {
            self.plan.displaced.insert(place.clone());
        } else {
            self.plan.kept_entries.insert(place.clone());
        }
    }

    /// Handles an object `id` that the undo log mentions, but that no longer exists. That is a
    /// conflict if the rollback would have to undo a rename, deletion or write, unless the
    /// checkpoint has its own way to restore the file (`can_replace`).
    fn plan_missing(&mut self, id: NodeId) {
        let changes = &self.scan.changes;
        let node = &changes[id];
        // Writes to a file on standard output or standard error never cause a conflict.
        let was_written =
            !node.is_directory() && node.access > Access::None && !node.sharing.is_output;
        if (changes.was_moved(id) || was_written)
            && let Some(location) = changes.old_location(id)
            && !self.recovery.can_replace(self.context.root, &location)
        {
            self.report_conflict(
                &location,
                "the job has changed it, and it was deleted or replaced since",
            );
        }
    }

    /// Decides whether the rollback undoes the job's writes to the regular file `id` at `location`,
    /// leaves the file as it is, or reports a conflict. A file that is not added to any set of the
    /// plan is undone.
    fn plan_contents(&mut self, id: NodeId, location: &Location) -> Result<()> {
        let Self { context, scan, .. } = *self;
        let node = &scan.changes[id];
        let Some(found) = scan.found.get(&id).filter(|found| found.stat.is_file()) else {
            return Ok(());
        };
        // The file is neither the job's own nor known from the checkpoint: another process has
        // created it meanwhile, and the job has only moved or deleted it. It has no old contents to
        // restore.
        let appeared_after_checkpoint = !node.is_new() && node.old_name.is_none();
        if self.exempt.contains(location) || appeared_after_checkpoint {
            self.plan.unrestored.insert(id);
            return Ok(());
        }
        // The job has neither created nor modified the file.
        if !node.is_tracked() {
            return Ok(());
        }
        if let Some(claim) = &node.claim {
            check_backups(context.root, claim)?;
        }

        let users = self.find_users(id, location);
        let size = found.stat.version.size;
        let file = AppendedFile {
            root: context.root,
            changes: &scan.changes,
            node,
            location,
            size,
        };
        let is_output = node.sharing.is_output && context.root.output(found.stat.id).is_some();
        // If only Plurix's messages are mixed with the job's standard output, the file is undone
        // and the messages are appended again.
        if is_output && let Some(messages) = file.find_messages() {
            self.plan.messages.insert(id, messages);
            return Ok(());
        }
        match judge(node, self.author(id), users, size) {
            Verdict::Undo => {}
            Verdict::SalvageAndUndo => _ = self.plan.salvaged.insert(id),
            Verdict::Stay => self.leave_in_place(id, &file),
            Verdict::Changed => self.plan_conflict(
                id,
                location,
                "another process has changed it after the job did",
            ),
            Verdict::InUse => {
                // The caller retries for a while, in case the other process closes the file.
                self.plan.may_improve = true;
                self.plan_conflict(id, location, "another process has it open");
            }
        }
        Ok(())
    }

    /// Like `Scan::author`, which infers from size and timestamps who has last written the file
    /// `id`, but more cautious for a file that the job has mapped for writing and has not created.
    fn author(&self, id: NodeId) -> Author {
        let changes = &self.scan.changes;
        let author = self.scan.author(id);
        // Another process may have mapped the file too, and its stores look like those of the job.
        // With an unknown author, the rollback copies the data before it discards it.
        if author == Author::Job
            && changes[id].access == Access::Mapped
            && let Some(old_location) = changes.old_location(id)
            && !self.recovery.is_created_by_job(&old_location)
        {
            return Author::Unknown;
        }
        author
    }

    /// Exempts the contents of `file` from the rollback, because other processes use it too, as
    /// with a shared log. Records the ranges that the job has appended, with checksums, so that
    /// these bytes can be dropped when the restored program appends them again.
    fn leave_in_place(&mut self, id: NodeId, file: &AppendedFile<'_>) {
        let AppendedFile {
            root,
            changes,
            node,
            location,
            ..
        } = *file;
        // Find the name that the file has after the rollback. That undoes the job's renames, but
        // not the user's rename of a file on standard output or standard error.
        let keeps_present_name = node.sharing.is_output && !changes.was_moved(id);
        let final_name = match changes.old_location(id) {
            Some(old_location) if !keeps_present_name => old_location,
            _ => location.clone(),
        };

        let appends = file.own_appends();
        if appends.may_be_incomplete {
            self.plan.incomplete_logs.push(root.describe(&final_name));
        }
        for range in appends.bytes.iter() {
            if let Ok(bytes) = root.read(location, range.clone()) {
                let checksum = crc32fast::hash(&bytes);
                self.plan
                    .leftovers
                    .appends
                    .push((final_name.clone(), range, checksum));
            }
        }
        self.plan.unrestored.insert(id);
        // The rollback would otherwise delete a file that the job has created after the checkpoint.
        if node.is_new() {
            self.plan.unmoved.insert(id);
        }
    }

    /// Reports that the file `id` at `location` cannot be rolled back safely because of `problem`.
    /// Also plans for the case that the user continues anyway: `--on-conflict roll-back` copies the
    /// file and rolls it back, and `keep` leaves its contents and its name alone.
    fn plan_conflict(&mut self, id: NodeId, location: &Location, problem: &str) {
        self.report_conflict(&self.scan.name_for_user(id, location), problem);
        // The check of the checkpoint's file list uses the names from the checkpoint. Add that name
        // too, so that it does not report the conflict again.
        let old_location = self.scan.changes.old_location(id);
        self.plan
            .conflicting
            .insert(old_location.unwrap_or_else(|| location.clone()));
        if self.overrides_conflicts() {
            self.plan.overridden.insert(id);
        } else {
            self.exempt.insert(location);
            self.plan.unrestored.insert(id);
        }
    }

    /// Returns how other processes use the file `id` at `location`. If the job has written it under
    /// locks, as with a database, and it is unused, also locks it until the rollback is complete,
    /// so that no transaction starts meanwhile.
    fn find_users(&mut self, id: NodeId, location: &Location) -> Users {
        let sharing = self.scan.changes[id].sharing;
        if sharing.is_output {
            // The job's caller always has standard output and standard error open, which does not
            // count.
            return Users::None;
        }
        let path = self.context.root.resolve(location);
        let open = |access| open(&path, access | OFlags::NOFOLLOW | OFlags::NONBLOCK);
        let users = open(OFlags::RDONLY).map_or(Users::None, |file| Users::of(&file));
        if sharing.is_locked
            && users == Users::None
            && let Ok(file) = open(OFlags::RDWR)
        {
            // Another process may have completed a transaction between the scan and the lock.
            // Reporting it as a writer keeps the rollback from acting on the outdated scan.
            let scanned = self.scan.found[&id].stat.version;
            let is_unchanged =
                || Stat::of(&file).is_ok_and(|now| now.version.has_same_contents(scanned));
            if !lock_out_others(&file) || !is_unchanged() {
                return Users::Writers;
            }
            self.plan.locks.insert(id, file);
        }
        users
    }

    /// Decides about the directory entries that other processes have created (`Foreign`). In the
    /// directories that have such entries, also checks those that are only presumed to be the
    /// job's.
    fn plan_entries(&mut self) {
        let scan = self.scan;
        let mut shared_directories = BTreeSet::new();
        for (place, occupant) in &scan.entries {
            if let Occupant::Foreign(_) = occupant {
                shared_directories.insert(place.directory);
            }
        }
        for (place, occupant) in &scan.entries {
            match *occupant {
                Occupant::Foreign(kind) => self.plan_foreign_entry(place, kind),
                Occupant::Node(id) if shared_directories.contains(&place.directory) => {
                    self.plan_entry_in_shared_directory(place, id);
                }
                Occupant::Node(_) => {}
            }
        }
    }

    /// Decides about the directory entry `place`, at which another process has put an object of the
    /// file type `kind`. The object stays, and is a conflict if the job needs the name.
    fn plan_foreign_entry(&mut self, place: &Place, kind: u32) {
        let changes = &self.scan.changes;
        // What the name referred to at the checkpoint (`old`), and after the job's changes
        // (`current`).
        let binding = changes.binding_at(place);
        let is_new_directory = |id: NodeId| changes[id].is_directory() && changes[id].is_new();
        if kind == libc::S_IFDIR
            && binding.old.is_none()
            && binding.current.is_some_and(is_new_directory)
        {
            // The job has created a directory of this name too. When the restored program repeats
            // its `mkdir`, it can use the other process's directory.
            self.plan.kept_directories.push(place.clone());
            self.plan.kept_entries.insert(place.clone());
            return;
        }

        // The job has changed this name, so the rollback or the program's repeated call would
        // replace the other process's object.
        let is_in_the_way = binding.is_changed
            && (binding.old.is_some() || binding.current.is_some())
            && !self
                .exempt
                .contains(&self.scan.location_of(place).unwrap_or_default());
        if is_in_the_way {
            self.displace_or_keep(place, "another file has taken its name");
        } else {
            self.plan.kept_entries.insert(place.clone());
        }
    }

    /// Checks the object `id` at the entry `place` of a directory that other processes also write
    /// to.
    ///
    /// If a failed host has lost the record of its creation, only timestamps suggest that the
    /// object is the job's. On a file server, deleting it is then a conflict, because its real
    /// creator may still be running on another host. On a local disk, that process has failed with
    /// the host.
    fn plan_entry_in_shared_directory(&mut self, place: &Place, id: NodeId) {
        let node = &self.scan.changes[id];
        if !node.is_unattributed
            || !matches!(node.creation, Some(Creation::Other | Creation::Directory))
        {
            return;
        }
        let location = self.scan.location_of(place).unwrap_or_default();
        if nfs::is_local(&self.context.root.resolve(&location)) {
            return;
        }
        self.report_conflict(
            &location,
            "the job or another process has created it when the job's host was lost",
        );
        if !self.overrides_conflicts() {
            self.plan.unmoved.insert(id);
        }
    }

    /// Excludes the exempt paths, which are those named with `--shared` and those with a conflict,
    /// from the rollback: their directory entries stay as they are. If there are such paths, the
    /// objects in all entries that stay keep their present contents too.
    fn keep_exempt(&mut self) {
        if self.exempt.is_empty() {
            return;
        }
        for (id, directory) in self
            .scan
            .changes
            .iter()
            .filter(|(_, node)| node.is_directory())
        {
            let Some(parent) = self.scan.location(id) else {
                continue;
            };
            for name in directory.entries.keys() {
                if self.exempt.contains(&parent.child(name)) {
                    self.plan.kept_entries.insert(Place::new(id, name.clone()));
                }
            }
        }
        for (place, occupant) in &self.scan.entries {
            if let Occupant::Node(id) = occupant
                && self.plan.kept_entries.contains(place)
            {
                self.plan.unrestored.insert(*id);
            }
        }
    }

    /// Propagates the decisions to leave objects and directory entries in place, up to a fixed
    /// point. An entry that stays keeps its directory from being deleted, and keeps the object that
    /// formerly had its name from returning, which can in turn force further entries to stay.
    fn keep_dependents(&mut self) {
        let kept_count = |plan: &Plan| plan.unmoved.len() + plan.kept_entries.len();
        loop {
            let count_before = kept_count(&self.plan);
            // In reverse order, an entry precedes its directory, so that one pass covers nested
            // ones.
            for (place, occupant) in self.scan.entries.iter().rev() {
                self.keep_dependents_of_entry(place, *occupant);
            }
            self.keep_objects_without_way_back();
            if kept_count(&self.plan) == count_before {
                return;
            }
        }
    }

    /// Draws two conclusions for the directory entry `place`, which now refers to `occupant`. If
    /// that object must keep its present name (`unmoved`), the entry stays. If the entry exists
    /// after the rollback, its directory cannot be deleted, even if the job has created it.
    fn keep_dependents_of_entry(&mut self, place: &Place, occupant: Occupant) {
        let old_occupant = self.scan.changes.binding_at(place).old;
        let is_decided =
            |plan: &Plan| plan.kept_entries.contains(place) || plan.displaced.contains(place);
        if let Occupant::Node(id) = occupant
            && self.plan.unmoved.contains(&id)
            && !is_decided(&self.plan)
        {
            // It is a conflict if another object had this name at the checkpoint, and needs it
            // back.
            if old_occupant.is_some_and(|old| old != id) {
                self.displace_or_keep(
                    place,
                    "another process uses the file that has taken its name",
                );
            } else {
                self.plan.kept_entries.insert(place.clone());
            }
        }

        let remains = old_occupant.is_some() || is_decided(&self.plan);
        // `insert` is true only the first time, so each directory is handled once.
        if remains
            && self.scan.changes[place.directory].is_new()
            && self.plan.unmoved.insert(place.directory)
        {
            self.keep_directory(place.directory);
        }
    }

    /// Plans for a `directory` that the job has created after the checkpoint, but that cannot be
    /// deleted because some of its entries stay. That is harmless if the program's repeated `mkdir`
    /// can adopt it. It is a conflict if the program has renamed it, or first used its name for
    /// something else.
    fn keep_directory(&mut self, directory: NodeId) {
        let scan = self.scan;
        let Some(place) = scan.found[&directory].names.first() else {
            return;
        };
        let is_first_use_of_name = !scan.changes.binding_at(place).was_vacated;
        if is_first_use_of_name && scan.changes[directory].creation == Some(Creation::Directory) {
            self.plan.kept_directories.push(place.clone());
            return;
        }

        // The directory will not be adopted, so its subdirectories cannot be adopted either.
        let location = scan.location_of(place).unwrap_or_default();
        let is_inside = |inner: &Place| {
            scan.location_of(inner)
                .is_some_and(|path| path.is_within(&location))
        };
        self.plan.kept_directories.retain(|kept| !is_inside(kept));
        if !self.exempt.contains(&location) {
            self.report_conflict(
                &location,
                "it has entries of other processes, and the job needs its name",
            );
            if self.overrides_conflicts() {
                self.plan.displaced.insert(place.clone());
            }
        }
    }

    /// Marks each object from the checkpoint that cannot return to its old name as `unmoved`, so
    /// that it stays where it is. The way back is blocked if the old name is unknown or stays as it
    /// is, or if the old directory is gone. A file is not marked if the checkpoint can re-create it
    /// under that name.
    fn keep_objects_without_way_back(&mut self) {
        let Self {
            context,
            scan,
            recovery,
            ..
        } = *self;
        for (id, node) in scan.changes.iter() {
            // The ids up to `ROOT` are the job's directory and `/`, which never move.
            if node.is_new() || id <= NodeId::ROOT || !scan.found.contains_key(&id) {
                continue;
            }
            let has_way_back = node.old_name.as_ref().is_some_and(|place| {
                !self.plan.kept_entries.contains(place) && scan.found.contains_key(&place.directory)
            });
            let is_replaceable = || {
                let old_location = scan.changes.old_location(id);
                old_location.is_some_and(|old| recovery.can_replace(context.root, &old))
            };
            if !has_way_back && (node.is_directory() || !is_replaceable()) {
                self.plan.unmoved.insert(id);
            }
        }
    }
}

/// Checks that the backup files with the old contents of one file, which `claim` lists, exist and
/// are long enough. Otherwise the rollback would fail halfway, after it has changed other files.
fn check_backups(root: &Root, claim: &Claim) -> Result<()> {
    let mut required_sizes = BTreeMap::<_, u64>::new();
    for extent in claim.contents.extents() {
        let length = extent.len();
        if let Source::Backup(file, offset) = extent.source {
            let size = required_sizes.entry(file).or_default();
            *size = (*size).max(offset + length);
        }
    }
    for (file, size) in required_sizes {
        if !matches!(root.stat(&file), Ok(Some(stat)) if stat.version.size >= size) {
            return Err(missing_backup(root, &file));
        }
    }
    Ok(())
}
