//! Checks that the files of a checkpoint will be as it expects once they are rolled back.
//!
//! A change to a file that the program has open is a conflict, because the program may have cached
//! the contents. A closed file may be changed or removed, as it could be while the program runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::OFlags;

use super::checksums::Likeness;
use super::verdict::{Comparison, FOREIGN, Present, Verdict, judge_missing};
use super::write_ahead_logs::AppliedLog;
use super::{Catalog, Entry, Marker, RangeLock, Role, Status, Usage, is_own, open, read_padded};
use crate::error::{Context as _, Error, Result};
use crate::log::change_set::ChangeSet;
use crate::log::record::Note;
use crate::rollback::conflict_plan::Plan;
use crate::rollback::scan::{Followed, Scan};
use crate::rollback::{Context, Log};
use crate::shared_paths::summarize;
use crate::warnings::name_first;
use crate::{FileId, Location, OnConflict, Policy, RangeSet, Root, Snapshot};

const SEPARATED: &str = "it is missing, and writes to a copy would not reach its other hard links";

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
    /// The files whose checksums become invalid.
    changed: Vec<Location>,
}

/// The state of the inventory during a restore.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    pub(super) catalog: Catalog,
    /// The names that the program has renamed or deleted since the checkpoint.
    moved: BTreeSet<Location>,
    /// Whether the job has ended since the checkpoint, as far as the [`Marker`] shows.
    pub(super) has_lost_marker: bool,
    /// The files to re-create.
    pub(super) missing: BTreeSet<Location>,
    /// The files of which the program gets a private copy.
    pub(super) substituted: BTreeSet<Location>,
    /// The output files to refill.
    pub(super) truncated: Vec<Location>,
    pub(super) applied_logs: Vec<AppliedLog>,
}

impl Recovery {
    /// Fails if the job is resumed from an outdated copy of its `--dir`, whose undo log lacks the
    /// latest changes to files. The marker, a hidden file in the working directory, reveals that by
    /// a position beyond the end of the log. `--on-conflict` overrides the check.
    pub(crate) fn check_marker(root: &Root, policy: &Policy, snapshot: &Snapshot) -> Result<()> {
        let is_log_complete =
            Marker::read(root)?.is_none_or(|position| position <= root.history.log_end);
        if is_log_complete || policy.on_conflict != OnConflict::Stop {
            return Ok(());
        }
        // For the message, find a file that the job has changed since, or else name its directory.
        let changed = snapshot.catalog.entries.iter().find(|(file, entry)| {
            entry.role >= Role::Changed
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

    /// Starts a restore of the files that the checkpoint lists. Applies what earlier restores have
    /// noted in `log`, and prepares the scratch directories. Fails if this host does not see the
    /// directory with the job's results.
    pub(crate) fn new(context: &Context<'_>, log: &Log) -> Result<Self> {
        let Context { root, snapshot, .. } = *context;
        let changes = &log.changes;
        let mut recovery = Self {
            catalog: snapshot.catalog.clone(),
            moved: vacated_names(changes),
            // The job deletes its hidden marker file when it ends, so its absence suggests an old
            // copy of a finished job.
            has_lost_marker: snapshot.has_marker
                && Marker::read(root)?.is_none()
                && !root.is_unrelated,
            ..Self::default()
        };
        for note in &log.notes {
            match note {
                Note::Relocated(relocation) => recovery.catalog.relocate(relocation),
                Note::Staged(names) => recovery.catalog.unlisted = names.clone(),
                Note::WritesLost => {}
            }
        }
        // An unrelated directory only has the same path as the job's, as on another host's disk.
        if root.is_unrelated && recovery.has_results_in_job_directory(changes) {
            let text = "this host does not see the directory in which the job has written files; \
                        if it was moved, resume the job from its new location, and otherwise put \
                        it on a file system that all hosts share";
            return Err(Error::Incompatible(text.to_owned()));
        }
        // Find the SQLite write-ahead logs that other processes have merged, and give up the
        // missing files from `TMPDIR` that cannot or need not be re-created.
        recovery.applied_logs = recovery.find_applied_logs(root, changes);
        recovery.forget_staged(root);
        recovery.prepare_directories(root)?;
        Ok(recovery)
    }

    /// Returns whether the job has written files below its working directory, so that it cannot
    /// continue on a host that does not see that directory. Checks both the checkpoint's list of
    /// files and the `changes` since the checkpoint. Temporary files do not count.
    fn has_results_in_job_directory(&self, changes: &ChangeSet) -> bool {
        // Locations below the working directory are the relative ones.
        let is_result = |file: &Location| {
            file.path().is_relative() && !self.catalog.scratch_space.is_temporary(file)
        };
        let mut earlier = self.catalog.entries.iter();
        let mut later = changes
            .claimed()
            .filter_map(|(id, _)| changes.old_location(id));
        earlier.any(|(file, entry)| entry.role >= Role::Changed && is_result(file))
            || later.any(|file| is_result(&file))
    }

    /// Returns whether the job has renamed or deleted `file`, or a directory above it, since the
    /// checkpoint.
    pub(super) fn is_moved(&self, file: &Location) -> bool {
        file.ancestors().any(|it| self.moved.contains(&it))
    }

    /// Returns whether the inventory deals with the loss of `file`.
    pub(crate) fn can_replace(&self, root: &Root, file: &Location) -> bool {
        let is_stored = self
            .catalog
            .entries
            .get(file)
            .is_some_and(|it| it.stored.is_some());
        let is_vacant = self.is_moved(file) || Status::at(&root.resolve(file)).is_none();
        self.catalog.scratch_space.is_scratch(file) || (is_stored && is_vacant)
    }

    pub(crate) fn is_created_by_job(&self, file: &Location) -> bool {
        self.catalog
            .entries
            .get(file)
            .is_some_and(|it| it.role == Role::Created)
    }

    /// Predicts, before the rollback, which file will have the name `file` afterwards. Returns
    /// where that file is now, and the metadata that it will have. Returns `None` if the name will
    /// not exist.
    fn find<'a>(
        &self,
        root: &Root,
        scan: &'a Scan,
        plan: &Plan,
        file: &Location,
    ) -> Option<Present<'a>> {
        // The job has renamed or deleted the file. It cannot return if a directory on its old path
        // no longer exists, as after the loss of a host's scratch space.
        let is_moved = self.is_moved(file);
        if is_moved
            && file
                .ancestors()
                .any(|ancestor| scan.follow(&ancestor).location.is_none())
        {
            return None;
        }
        let Followed { node, location } = scan.follow(file);
        let location = match location {
            Some(location) => location,
            // The recorded file is gone although the job has not moved it, so examine whatever has
            // its name now.
            None if node.is_some() && !is_moved => file.clone(),
            None => return None,
        };
        let mut status = Status::at(&root.resolve(&location))?;

        // The job may have written the file through another hard link, so also search by inode.
        let node = node
            .filter(|id| scan.found.contains_key(id))
            .or_else(|| scan.find(status.id));
        // If the rollback restores the file, it gets the size and time of its claim, which is the
        // saved state from the checkpoint.
        let restored = node.filter(|id| !plan.unrestored.contains(id));
        let claim = restored.and_then(|id| scan.changes[id].claim.as_deref());
        if let Some(claim) = claim
            && status.kind() == libc::S_IFREG
        {
            status.size = claim.version.size;
            status.modified =
                Some(UNIX_EPOCH + Duration::from_nanos(claim.version.modified as u64));
        }
        Some(Present {
            location,
            status,
            claim,
            is_recorded: node.is_some(),
        })
    }

    /// Checks, before the rollback changes anything, that each file of the checkpoint will
    /// afterwards be as the program expects. Notes the files to re-create, and returns a message
    /// for each conflict that `--on-conflict` can override. Other problems are errors. `open` are
    /// the files that the program had open.
    pub(crate) fn check(
        &mut self,
        context: &Context<'_>,
        scan: &Scan,
        plan: &Plan,
        open: &[&Location],
    ) -> Result<Vec<String>> {
        let root = context.root;
        self.warn_of_foreign_directories(root, context.host);
        let conflicts = self.check_outputs(context, scan)?;
        // Conflicting files would stay as they are, which is never safe for an open SQLite
        // database.
        if context.policy.on_conflict != OnConflict::RollBack {
            for kept in &plan.conflicting {
                self.check_write_ahead_log(root, kept)?;
            }
        }
        // An open object that the checkpoint does not list, such as a directory, cannot be
        // re-created.
        let is_lost = |file: &Location| {
            !self.catalog.entries.contains_key(file)
                && !self.is_moved(file)
                && Status::at(&root.resolve(file)).is_none()
        };
        if let Some(file) = open.iter().find(|file| is_lost(file)) {
            return Err(root.unavailable(file, "it does not exist"));
        }

        let mut findings = Findings {
            conflicts,
            ..Findings::default()
        };
        self.check_entries(context, scan, plan, &mut findings)?;
        self.warn_of_changes(context, &findings);
        self.missing.extend(findings.missing);
        self.substituted.extend(findings.substituted);
        // The next checkpoint must compute the checksums of these files again.
        for file in &findings.changed {
            if let Some(entry) = self.catalog.entries.get_mut(file) {
                entry.checksums.invalidate(&RangeSet::from(0..u64::MAX));
            }
        }
        Ok(findings.conflicts)
    }

    /// Compares each file in the checkpoint's list with what the rollback will leave, and sorts it
    /// into `findings`: tolerated, to re-create, to substitute with a copy, or a conflict.
    /// Directories, standard output and standard error are checked elsewhere.
    fn check_entries(
        &self,
        context: &Context<'_>,
        scan: &Scan,
        plan: &Plan,
        findings: &mut Findings,
    ) -> Result<()> {
        let root = context.root;
        // Another process has merged these SQLite write-ahead logs into their databases. That is
        // harmless, so both files are exempt from the comparison.
        let applied = Vec::from_iter(
            self.applied_logs
                .iter()
                .flat_map(|it| [&it.database, &it.log]),
        );
        findings.changed.extend(applied.iter().copied().cloned());

        let mut files = Vec::new();
        for (file, entry) in &self.catalog.entries {
            if entry.status.kind() != libc::S_IFDIR
                && entry.output.is_none()
                && !applied.contains(&file)
            {
                let present = self.find(root, scan, plan, file);
                files.push(Examined {
                    file,
                    entry,
                    present,
                });
            }
        }
        let unknown_links = count_separated_links(&files);
        for examined in &files {
            let Examined { file, entry, .. } = *examined;
            let verdict = self.judge(context, plan, examined)?;
            // A re-created file is cut off from hard links that the checkpoint does not list. That
            // is a conflict if the program writes it, since those names would miss the writes.
            if verdict == Verdict::Recreate && unknown_links[&entry.status.id] > 0 {
                let is_written = !entry.checksums.own.is_empty()
                    || entry.access & libc::S_IWUSR != 0
                    || scan.follow(file).node.is_some();
                // The unknown links may be Plurix's own backups, which do not matter.
                if is_written && !self.catalog.backed_up.contains(&entry.status.id.inode) {
                    findings
                        .conflicts
                        .push(format!("{}: {SEPARATED}", root.describe(file)));
                } else {
                    findings.separated.push(root.describe(file));
                }
            }
            match verdict {
                Verdict::Keep => continue,
                Verdict::Warn => findings.tolerated.push(root.describe(file)),
                Verdict::Recreate => findings.missing.push(file.clone()),
                Verdict::Substitute => findings.substituted.push(file.clone()),
                Verdict::Refuse(reason) => {
                    self.check_overridable(root, examined)?;
                    findings
                        .conflicts
                        .push(format!("{}: {reason}", root.describe(file)));
                }
            }
            findings.changed.push(file.clone());
        }
        Ok(())
    }

    /// Checks whether `--on-conflict` may let the program continue with a file that is not as it
    /// was at the checkpoint. Fails if the program had the file open and it is gone, or if
    /// continuing would corrupt a database.
    fn check_overridable(&self, root: &Root, refused: &Examined<'_>) -> Result<()> {
        let Examined { file, entry, .. } = *refused;
        if refused.present.is_none() && entry.usage > Usage::Closed {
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
        self.check_write_ahead_log(root, file)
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
        if self.has_lost_marker {
            host.warn(format!(
                "a hidden file of Plurix is missing from {}, so this may be an older copy of a job \
                 that has ended; files that the job has created after this checkpoint remain",
                root.path().unwrap_or_default().display()
            ));
        }
    }

    /// Decides what a restore does with one file of the checkpoint: keep, re-create or substitute
    /// it, warn, or refuse to continue. Tries the special cases first, then the metadata, and reads
    /// the contents only if that does not suffice.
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
            if is_shared && entry.usage == Usage::Closed {
                return Ok(Verdict::Keep);
            }
            return Ok(judge_missing(file, entry, || {
                root.resolve(&file.parent()).is_dir()
            }));
        };
        // Skip a file that was merely in `TMPDIR` at the job's start. Also skip one that the
        // rollback's plan already reports as a conflict, unless the program had it locked.
        let is_unlocked = entry.lock == RangeLock::None;
        let is_reported_by_plan = is_unlocked && plan.conflicting.contains(file);
        if entry.is_only_staged() || is_reported_by_plan {
            return Ok(Verdict::Keep);
        }
        // The job has left this copy here in an earlier execution. It is outdated, and is replaced
        // unless another process has modified it since.
        if let Some(is_unchanged) = self.catalog.compare_abandoned(file, &present.status) {
            let is_stale = is_unchanged && entry.can_be_recreated();
            return Ok(if is_stale { Verdict::Recreate } else { FOREIGN });
        }
        // Changes to a database between transactions are harmless, because the program reads it
        // again when it takes its next lock.
        let is_database = entry.uses_locks && present.status.id.is_same_inode(entry.status.id);
        if is_unlocked && (is_shared || is_database) {
            return Ok(Verdict::Keep);
        }

        let comparison = Comparison {
            file,
            entry,
            present,
            has_other_owner: entry.is_own && !is_own(&root.resolve(&present.location)),
            is_in_copied_directory: file.path().is_relative() && !root.has_original_inodes,
            has_lost_marker: self.has_lost_marker,
            is_resumable: context.host.is_resumable(),
        };
        if let Some(verdict) = comparison.judge_metadata() {
            return Ok(verdict);
        }
        let likeness = if entry.has_shrunk(present.status) {
            Likeness::Different
        } else {
            compare(root, entry, present)?
        };
        Ok(comparison.judge_contents(likeness))
    }
}

/// Returns the paths from the checkpoint whose directory entries the job has since changed, by a
/// rename or a deletion, according to `changes`.
fn vacated_names(changes: &ChangeSet) -> BTreeSet<Location> {
    let mut names = BTreeSet::new();
    for (id, node) in changes.iter() {
        if let Some(place) = &node.old_name
            && changes.binding_at(place).is_changed
        {
            names.extend(changes.old_location(id));
        }
    }
    names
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
pub(super) fn compare(root: &Root, entry: &Entry, present: &Present<'_>) -> Result<Likeness> {
    if present.status.kind() != libc::S_IFREG {
        return Ok(Likeness::Different);
    }
    let file = match open(
        &root.resolve(&present.location),
        present.status.id,
        OFlags::RDONLY,
    ) {
        Ok(file) => file,
        Err(_) if entry.status.size == 0 => return Ok(Likeness::Equal),
        // `SamplesEqual` means that no difference is known, so that the metadata decides.
        Err(_) => return Ok(Likeness::SamplesEqual),
    };
    let mut reader = crate::backup::Reader::new(root);
    let likeness = entry.checksums.compare(entry.status.size, |range| {
        let mut block = vec![0; (range.end - range.start) as usize];
        read_padded(&file, range.start, &mut block)?;
        // The claim has the old bytes that the rollback will restore.
        if let Some(claim) = present.claim {
            for extent in claim.contents.within(range.clone()) {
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
