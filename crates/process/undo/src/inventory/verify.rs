//! Checks that the files of a checkpoint will be as it expects once they are rolled back.
//!
//! A change to a file that the program has open is a conflict, because the program may have cached
//! the contents. A closed file may be changed or removed, as it could be while the program runs.
//!
//! The `Catalog` is the checkpoint's list of files. The *rollback* undoes the job's own changes
//! since the checkpoint, which the *undo log* records. The log has a *node* for each object that it
//! mentions, with a *claim* if the job has changed it: its state at the checkpoint. A `Scan` tells
//! where these objects are now, and a `Plan` has the exceptions that the rollback leaves alone.
//!
//! `Root` is the job's working directory, and locations below it are relative. A *scratch* file is
//! local to one host, as in `/tmp`.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use rustix::fs::OFlags;

use super::abandoned_files::AbandonedCopy;
use super::checksums::Likeness;
use super::verdict::{Comparison, Present, REFUSE_OTHER_FILE, Verdict, judge_missing};
use super::{Entry, RangeLock, Recovery, Status, Usage, is_own, open, read_padded};
use crate::access::readable_entries;
use crate::error::{Context as _, Error, Result};
use crate::rollback::Context;
use crate::rollback::conflict_plan::Plan;
use crate::rollback::scan::{Scan, Whereabouts};
use crate::shared_paths::summarize;
use crate::warnings::name_first;
use crate::{FileId, Location, OnConflict, RangeSet, Root};

const REPLACED_DIRECTORY: &str = "another directory has taken its place";
const LOST_HARD_LINKS: &str =
    "it is missing, and writes to a copy would not reach its other hard links";

/// A file of the checkpoint, and the one that will have its name after the rollback.
struct Examined<'a> {
    file: &'a Location,
    entry: &'a Entry,
    present: Option<Present<'a>>,
}

/// The outcome of checking the files of a checkpoint.
#[derive(Default)]
struct Findings {
    /// Each names a file and its problem.
    conflicts: Vec<String>,
    /// The names of the changed files with which the program continues.
    tolerated: Vec<String>,
    /// The names of the files that are re-created without their other hard links.
    separated: Vec<String>,
    missing: Vec<Location>,
    substituted: Vec<Location>,
    /// The files whose checksums the next checkpoint must compute again.
    with_outdated_checksums: Vec<Location>,
}

impl Recovery {
    /// Returns the present location of the object that will have the name `file` after the
    /// rollback, or `None` if the name is known not to exist then. `whereabouts` tells what has
    /// become of the object that had this name at the checkpoint.
    fn locate_future_occupant(
        &self,
        scan: &Scan,
        file: &Location,
        whereabouts: Whereabouts,
    ) -> Option<Location> {
        if self.was_renamed_or_deleted_by_job(file) {
            // The rollback moves the file back, unless it or a directory on its old path is gone.
            let is_gone = |ancestor: Location| scan.locate_old_path(&ancestor).location.is_none();
            if file.ancestors().any(is_gone) {
                return None;
            }
            return whereabouts.location;
        }
        let is_in_undo_log = whereabouts.node.is_some();
        if is_in_undo_log && whereabouts.location.is_none() {
            // The file is gone without the job's doing, so examine whatever has its name.
            return Some(file.clone());
        }
        whereabouts.location
    }

    /// Predicts, before the rollback, which file will have the name `file` afterwards. Returns
    /// where that file is now, and the metadata that it will have. Returns `None` if the name will
    /// not exist.
    fn predict_file<'a>(
        &self,
        root: &Root,
        scan: &'a Scan,
        plan: &Plan,
        file: &Location,
    ) -> Option<Present<'a>> {
        let whereabouts = scan.locate_old_path(file);
        let node_by_path = whereabouts.node.filter(|id| scan.found.contains_key(id));
        let location = self.locate_future_occupant(scan, file, whereabouts)?;
        let mut status = Status::at(&root.resolve(&location))?;

        // Search by inode too, because the job may have written the file through another hard link.
        let node = node_by_path.or_else(|| scan.find_by_identity(status.id));
        // The rollback gives the file its old size and time, unless the plan keeps its contents.
        let restored_state = node
            .filter(|id| !plan.keeping_contents.contains(id))
            .and_then(|id| scan.changes[id].claim.as_deref());
        if let Some(old) = restored_state
            && status.kind() == libc::S_IFREG
        {
            status.size = old.version.size;
            status.modified = Some(old.version.modification_time());
        }
        Some(Present {
            location,
            status,
            restored_state,
            is_in_undo_log: node.is_some(),
        })
    }

    /// Predicts the state after the rollback of each listed file that is to be compared with the
    /// checkpoint.
    fn predict_files<'a>(&'a self, root: &Root, scan: &'a Scan, plan: &Plan) -> Vec<Examined<'a>> {
        let mut files = Vec::new();
        for (file, entry) in &self.catalog.entries {
            // Directories, standard output and standard error have their own checks.
            if entry.status.kind() == libc::S_IFDIR || entry.output.is_some() {
                continue;
            }
            if self.merged_logs.files().any(|merged| merged == file) {
                continue;
            }
            let present = self.predict_file(root, scan, plan, file);
            files.push(Examined {
                file,
                entry,
                present,
            });
        }
        files
    }

    /// Checks, before the rollback changes anything, that each file of the checkpoint will
    /// afterwards be as the program expects. `open_files` are those that it had open.
    ///
    /// Warns of harmless changes, and notes the files to re-create or to substitute with a private
    /// copy. Returns a message for each conflict that `--on-conflict` can override. Other problems
    /// are errors.
    pub(crate) fn check_files(
        &mut self,
        context: &Context<'_>,
        scan: &Scan,
        plan: &Plan,
        open_files: &[&Location],
    ) -> Result<Vec<String>> {
        let root = context.root;
        self.catalog.warn_of_foreign_directories(root, context.host);
        let mut conflicts = self.check_outputs(context, scan)?;
        conflicts.extend(self.check_open_directories(root)?);
        conflicts.extend(self.check_scratch_directories(root));

        // Unless the user forces their rollback, the files that another process has changed too
        // would stay as they are. Fail if one of them is part of an open SQLite database.
        if context.policy.on_conflict != OnConflict::RollBack {
            for kept in &plan.conflicting_paths {
                self.catalog
                    .open_databases()
                    .check_not_part_of_any(root, kept)?;
            }
        }
        self.check_unlisted_objects_exist(root, open_files)?;

        let mut findings = Findings {
            conflicts,
            ..Findings::default()
        };
        self.judge_listed_files(context, scan, plan, &mut findings)?;
        self.warn_of_changes(context, &findings);
        self.missing.extend(findings.missing);
        self.substituted.extend(findings.substituted);
        self.discard_checksums(&findings.with_outdated_checksums);
        Ok(findings.conflicts)
    }

    fn discard_checksums(&mut self, files: &[Location]) {
        for file in files {
            if let Some(entry) = self.catalog.entries.get_mut(file) {
                entry.checksums.invalidate(&RangeSet::from(0..u64::MAX));
            }
        }
    }

    /// Fails if one of the program's `open_files` is gone and the checkpoint does not list it, so
    /// that it cannot be re-created. An example is an open directory.
    fn check_unlisted_objects_exist(&self, root: &Root, open_files: &[&Location]) -> Result<()> {
        for &file in open_files {
            let is_listed = self.catalog.entries.contains_key(file);
            // The rollback brings back what the job itself has renamed or deleted.
            if is_listed || self.was_renamed_or_deleted_by_job(file) {
                continue;
            }
            if Status::at(&root.resolve(file)).is_none() {
                return Err(root.unavailable(file, "it does not exist"));
            }
        }
        Ok(())
    }

    /// Returns a conflict for each directory of the user that is open, mounted or a working
    /// directory, and whose name now leads to another one. The program would change that one's
    /// files.
    fn check_open_directories(&self, root: &Root) -> Result<Vec<String>> {
        let keeps_inodes = !root.is_copy_of_original && !root.is_unrelated;
        let mut conflicts = Vec::new();
        for (directory, entry) in &self.catalog.entries {
            let is_open = entry.status.kind() == libc::S_IFDIR && entry.usage != Usage::Closed;
            // The restore brings back scratch directories, and those that the job has removed.
            if !is_open || entry.is_scratch || self.was_renamed_or_deleted_by_job(directory) {
                continue;
            }
            let Some(now) = Status::at(&root.resolve(directory)) else {
                return Err(root.unavailable(directory, "it does not exist"));
            };
            if keeps_inodes && !now.id.is_same_inode(entry.status.id) {
                let name = root.describe(directory);
                conflicts.push(format!("{name}: {REPLACED_DIRECTORY}"));
            }
        }
        Ok(conflicts)
    }

    /// Returns a conflict for each scratch directory that another process has replaced: the
    /// original inode now has a sibling name, and the directory at the original name contains files
    /// that the checkpoint does not list.
    ///
    /// Another inode alone proves nothing, because each host has its own scratch space, and a batch
    /// script may create the directory again.
    fn check_scratch_directories(&self, root: &Root) -> Vec<String> {
        let mut conflicts = Vec::new();
        for (directory, entry) in self.catalog.scratch_directories() {
            let path = root.resolve(directory);
            let is_original = |path: &Path| {
                Status::at(path).is_some_and(|it| it.id.is_same_inode(entry.status.id))
            };
            if is_original(&path) || self.was_renamed_or_deleted_by_job(directory) {
                continue;
            }
            let is_unknown = |child: fs::DirEntry| {
                let location = root.locate(&child.path());
                !self.catalog.entries.contains_key(&location)
            };
            let has_unknown_files = readable_entries(&path).any(is_unknown);
            let original_is_sibling = || {
                let mut siblings = readable_entries(root.resolve(&directory.parent()));
                siblings.any(|it| is_original(&it.path()))
            };
            if has_unknown_files && original_is_sibling() {
                let name = root.describe(directory);
                conflicts.push(format!("{name}: {REPLACED_DIRECTORY}"));
            }
        }
        conflicts
    }

    /// Records in `findings` that the `examined` file, once re-created, no longer shares its inode
    /// with hard links that the checkpoint does not list. That is a conflict if the program may
    /// write the file, since those links would miss the writes, and otherwise a warning.
    fn note_separated_links(
        &self,
        root: &Root,
        scan: &Scan,
        examined: &Examined<'_>,
        findings: &mut Findings,
    ) {
        let Examined { file, entry, .. } = *examined;
        // `own` are the byte ranges that the program had written before the checkpoint.
        let was_written = !entry.checksums.own.is_empty();
        let is_open_for_writing = entry.access & libc::S_IWUSR != 0;
        let is_in_undo_log = || scan.locate_old_path(file).node.is_some();
        let may_be_written = was_written || is_open_for_writing || is_in_undo_log();
        // When the job deletes a name, Plurix retains a hidden hard link as a backup. The other
        // links may be such backups, which need not see the writes.
        let links_may_be_backups = self.catalog.backed_up.contains(&entry.status.id.inode);

        let name = root.describe(file);
        if may_be_written && !links_may_be_backups {
            findings
                .conflicts
                .push(format!("{name}: {LOST_HARD_LINKS}"));
        } else {
            findings.separated.push(name);
        }
    }

    /// Compares each listed file with what the rollback will leave, and records the differences in
    /// `findings`. Fails for a conflict that the user cannot override.
    fn judge_listed_files(
        &self,
        context: &Context<'_>,
        scan: &Scan,
        plan: &Plan,
        findings: &mut Findings,
    ) -> Result<()> {
        let root = context.root;
        let merged_files = self.merged_logs.files().cloned();
        findings.with_outdated_checksums.extend(merged_files);

        // Predict the state of every file first, because hard links are counted across all names.
        let files = self.predict_files(root, scan, plan);
        let separated_links = count_separated_links(&files);
        for examined in &files {
            let Examined { file, entry, .. } = *examined;
            let verdict = self.judge(context, plan, examined)?;
            // A re-created file is a new inode, and so loses the hard links that the catalog lacks.
            if verdict == Verdict::Recreate && separated_links[&entry.status.id] > 0 {
                self.note_separated_links(root, scan, examined, findings);
            }
            match verdict {
                Verdict::Keep => continue,
                Verdict::Warn => findings.tolerated.push(root.describe(file)),
                Verdict::Recreate => findings.missing.push(file.clone()),
                Verdict::Substitute => findings.substituted.push(file.clone()),
                Verdict::Refuse(reason) => {
                    self.check_overridable(root, examined)?;
                    let name = root.describe(file);
                    findings.conflicts.push(format!("{name}: {reason}"));
                }
            }
            findings.with_outdated_checksums.push(file.clone());
        }
        Ok(())
    }

    /// Checks whether `--on-conflict` may let the program continue with a file that is not as it
    /// was at the checkpoint. Fails if the program had the file open and it is gone, or if
    /// continuing would corrupt a database.
    fn check_overridable(&self, root: &Root, refused: &Examined<'_>) -> Result<()> {
        let Examined { file, entry, .. } = *refused;
        if refused.present.is_none() && entry.usage != Usage::Closed {
            return Err(root.unavailable(file, "it does not exist"));
        }
        // The program was in a write transaction, and would write its outdated cached pages over
        // the changes of the other process.
        if entry.lock == RangeLock::Write {
            return Err(Error::Incompatible(format!(
                "cannot resume the program's transaction on {}, because that would destroy the \
                 later changes of another process; put the file back as it was, or start over \
                 with a new --dir",
                root.describe(file)
            )));
        }
        self.catalog
            .open_databases()
            .check_not_part_of_any(root, file)
    }

    /// Warns of the differences from the checkpoint that do not stop the restore: lost hard links,
    /// files that others have changed, and a missing marker file, which the job deletes when it
    /// ends.
    fn warn_of_changes(&self, context: &Context<'_>, findings: &Findings) {
        let Context { root, host, .. } = *context;
        if let Some(file) = name_first(&findings.separated) {
            host.warn(format!("{file} is missing, and loses its other hard links"));
        }
        if !findings.tolerated.is_empty() {
            host.warn(format!(
                "files of the job were modified or removed after the checkpoint, and stay as \
                 they are: {}",
                summarize(&findings.tolerated)
            ));
        }
        if self.job_may_have_ended {
            host.warn(format!(
                "a hidden file of Plurix is missing from {}, so this may be an older copy of a job \
                 that has ended; files that the job has created after this checkpoint remain",
                root.path().unwrap_or_default().display()
            ));
        }
    }

    /// Decides what a restore does with one file of the checkpoint: keep, re-create or substitute
    /// it, warn, or refuse to continue. Settles the cases that need no comparison first.
    fn judge(
        &self,
        context: &Context<'_>,
        plan: &Plan,
        examined: &Examined<'_>,
    ) -> Result<Verdict> {
        let root = context.root;
        let Examined { file, entry, .. } = *examined;
        // The user has named the path with `--shared`, and so expects others to change it.
        let is_shared = context.shared_paths.contains(file);
        let Some(present) = &examined.present else {
            // The file will not exist after the rollback.
            if is_shared && entry.usage == Usage::Closed {
                return Ok(Verdict::Keep);
            }
            let parent_exists = || root.resolve(&file.parent()).is_dir();
            return Ok(judge_missing(file, entry, parent_exists));
        };
        // A file that was merely in `TMPDIR` at the job's start may belong to another job.
        if entry.is_unused_staged_file() {
            return Ok(Verdict::Keep);
        }
        // The plan reports its own conflicts, so `Keep` avoids a second report. A file that the
        // program had locked is still checked, because its conflict may not be overridable.
        let is_unlocked = entry.lock == RangeLock::None;
        if is_unlocked && plan.conflicting_paths.contains(file) {
            return Ok(Verdict::Keep);
        }
        // When the job moved to another host, it may have abandoned an outdated copy on this one.
        match self.catalog.abandoned.state_of(file, &present.status) {
            Some(AbandonedCopy::Unmodified) if entry.can_be_recreated() => {
                return Ok(Verdict::Recreate);
            }
            Some(_) => return Ok(REFUSE_OTHER_FILE),
            None => {}
        }
        // Others may change a `--shared` file or a database (a file that the program writes under
        // locks), unless the program held a lock at the checkpoint. Between transactions that is
        // harmless, because the program reads a database again when it takes the next lock.
        let is_database = entry.uses_locks && present.status.id.is_same_inode(entry.status.id);
        if is_unlocked && (is_shared || is_database) {
            return Ok(Verdict::Keep);
        }
        self.compare_with_checkpoint(context, file, entry, present)
    }

    /// Judges the `present` file against `entry`, the state of `file` at the checkpoint. Compares
    /// the metadata first, and reads the contents only if that does not suffice.
    fn compare_with_checkpoint(
        &self,
        context: &Context<'_>,
        file: &Location,
        entry: &Entry,
        present: &Present<'_>,
    ) -> Result<Verdict> {
        let root = context.root;
        // The user owned the file at the checkpoint, but no longer does.
        let has_other_owner = entry.is_own && !is_own(&root.resolve(&present.location));
        // If the user has copied the working directory, new inodes and times are expected in it.
        let is_in_copied_directory = file.path().is_relative() && root.is_copy_of_original;
        let comparison = Comparison {
            file,
            entry,
            present,
            has_other_owner,
            is_in_copied_directory,
            job_may_have_ended: self.job_may_have_ended,
            is_resumable: context.host.is_resumable(),
        };
        if let Some(verdict) = comparison.judge_metadata() {
            return Ok(verdict);
        }
        let likeness = if entry.has_shrunk(present.status) {
            Likeness::Different
        } else {
            compare_contents(root, entry, present)?
        };
        Ok(comparison.judge_contents(likeness))
    }
}

/// Returns for each inode the number of hard links that re-creating it would cut off: its link
/// count at the checkpoint, minus its names in `files`. The number is zero if one of these names
/// still exists, because the missing ones are then linked to it.
fn count_separated_links(files: &[Examined<'_>]) -> BTreeMap<FileId, u64> {
    let mut separated = BTreeMap::new();
    for Examined { entry, present, .. } in files {
        let count = separated
            .entry(entry.status.id)
            .or_insert(entry.status.links);
        *count = match present {
            Some(_) => 0,
            None => count.saturating_sub(1),
        };
    }
    separated
}

/// Compares the checkpoint's checksums in `entry` with the contents that the `present` file will
/// have after the rollback. The file is not changed: its saved old bytes are overlaid in memory.
pub(super) fn compare_contents(
    root: &Root,
    entry: &Entry,
    present: &Present<'_>,
) -> Result<Likeness> {
    if present.status.kind() != libc::S_IFREG {
        return Ok(Likeness::Different);
    }
    let path = root.resolve(&present.location);
    let file = match open(&path, present.status.id, OFlags::RDONLY) {
        Ok(file) => file,
        // A file that was empty has no bytes to compare, so it need not be readable.
        Err(_) if entry.status.size == 0 => return Ok(Likeness::Equal),
        // `SamplesEqual` means only that no difference was found, so the metadata decides.
        Err(_) => return Ok(Likeness::SamplesEqual),
    };
    let mut reader = crate::backup::Reader::new(root);
    let likeness = entry.checksums.compare(entry.status.size, |range| {
        let mut block = vec![0; (range.end - range.start) as usize];
        read_padded(&file, range.start, &mut block)?;
        // Overlay the old bytes that the rollback will restore.
        if let Some(old_state) = present.restored_state {
            for extent in old_state.contents.within(range.clone()) {
                let old = reader.read(&extent)?;
                let start = (extent.range.start - range.start) as usize;
                block[start..][..old.len()].copy_from_slice(old);
            }
        }
        std::io::Result::Ok(block)
    });
    likeness.context(format_args!(
        "check the contents of {}",
        root.describe(&present.location)
    ))
}
