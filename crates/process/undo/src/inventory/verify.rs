//! Checks that the files of a checkpoint will be as it expects once they are rolled back.
//!
//! A change to a file that the program has open is a conflict, because the program may have cached
//! the contents. A closed file may be changed or removed, as it could be while the program runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use super::checksums::Likeness;
use super::write_ahead_logs::AppliedLog;
use super::{Catalog, Entry, Marker, RangeLock, Role, Status, Usage, is_own, open, read_padded};
use crate::error::{Context as _, Error, Result};
use crate::log::change_set::{Claim, NodeId};
use crate::log::record::Note;
use crate::policy::summarize;
use crate::rollback::plan::Plan;
use crate::rollback::scan::Scan;
use crate::rollback::{Context, Log};
use crate::{FileId, Location, OnConflict, Policy, Root, Snapshot};

/// What a restore does with one file.
#[derive(Debug)]
enum Verdict {
    Keep,
    /// The program continues, although another process has changed or removed the file.
    Warn,
    Recreate,
    /// The program gets a private copy.
    Substitute,
    Refuse(&'static str),
}

pub(super) const OUTDATED: &str = "it has grown, and this may be an older copy of the job's --dir";
const SEPARATED: &str = "it is missing, and writes to a copy would not reach its other hard links";
const FOREIGN: Verdict = Verdict::Refuse("another file has taken its name");

/// A file of the checkpoint, as it is before the rollback.
pub(super) struct Present<'a> {
    pub(super) location: Location,
    /// The status that the rollback will leave.
    pub(super) status: Status,
    /// Set if the rollback restores the contents.
    pub(super) claim: Option<&'a Claim>,
    /// Whether the job has touched the file after the checkpoint.
    pub(super) is_recorded: bool,
}

/// The state of the inventory during a restore.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    pub(super) catalog: Catalog,
    /// The names that the program has renamed or deleted since the checkpoint.
    moved: BTreeSet<Location>,
    /// Whether the job has ended since the checkpoint, as far as the [`Marker`] shows.
    pub(super) has_lost_marker: bool,
    pub(super) missing: BTreeSet<Location>,
    pub(super) substituted: BTreeSet<Location>,
    /// The output files to refill.
    pub(super) truncated: Vec<Location>,
    pub(super) applied_logs: Vec<AppliedLog>,
}

impl Recovery {
    /// Fails if the job is resumed from an older copy of its heap.
    pub(crate) fn check_marker(root: &Root, policy: &Policy, snapshot: &Snapshot) -> Result<()> {
        if Marker::read(root)? <= Some(root.history.log_end)
            || policy.on_conflict != OnConflict::Stop
        {
            return Ok(());
        }
        let changed = snapshot.catalog.entries.iter().find(|(file, it)| {
            it.role >= Role::Changed
                && !it.is_scratch
                && it.status.kind() == libc::S_IFREG
                && Status::at(&root.resolve(file)) != Some(it.status)
        });
        let name = root.describe(changed.map_or(&Location::default(), |it| it.0));
        Err(Error::Incompatible(format!(
            "cannot roll back {name}: this is an older copy of the job's --dir, and the job has \
             changed files since; use the latest copy, or put all files back as they were and \
             resume with --on-conflict keep"
        )))
    }

    /// Checks that this host can have the job's files, and prepares its scratch directories.
    pub(crate) fn new(context: &Context<'_>, log: &Log) -> Result<Self> {
        let (Context { root, snapshot, .. }, changes) = (*context, &log.changes);
        let was_moved = |id: &NodeId| {
            changes[*id]
                .old_name
                .as_ref()
                .is_some_and(|it| changes.binding(it.0, &it.1).is_changed)
        };
        let mut recovery = Self {
            catalog: snapshot.catalog.clone(),
            moved: changes
                .iter()
                .map(|it| it.0)
                .filter(was_moved)
                .filter_map(|it| changes.old_location(it))
                .collect(),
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
        let written = recovery
            .catalog
            .entries
            .iter()
            .filter(|it| it.1.role >= Role::Changed);
        let mut results = written.map(|it| it.0.clone()).chain(
            changes
                .claimed()
                .filter_map(|it| changes.old_location(it.0)),
        );
        if root.is_unrelated
            && results.any(|it| {
                it.path().is_relative() && !snapshot.catalog.scratch_space.is_temporary(&it)
            })
        {
            let text = "this host does not see the directory in which the job has written files; \
                        if it was moved, resume the job from its new location, and otherwise put \
                        it on a file system that all hosts share";
            return Err(Error::Incompatible(text.to_owned()));
        }
        recovery.applied_logs = recovery.find_applied_logs(root, changes);
        recovery.forget_staged(root);
        recovery.prepare_directories(root)?;
        Ok(recovery)
    }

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

    /// Finds the file that will be at `file` after the rollback.
    fn find<'a>(
        &self,
        root: &Root,
        scan: &'a Scan,
        plan: &Plan,
        file: &Location,
    ) -> Option<Present<'a>> {
        // An object cannot return to a directory that was lost with its scratch space.
        if self.is_moved(file) && file.ancestors().any(|it| scan.follow(&it).1.is_none()) {
            return None;
        }
        let (node, location) = scan.follow(file);
        let location =
            location.or_else(|| (node.is_some() && !self.is_moved(file)).then(|| file.clone()))?;
        let mut status = Status::at(&root.resolve(&location))?;
        // The job may have written the file under another of its names.
        let node = node
            .filter(|it| scan.found.contains_key(it))
            .or_else(|| scan.find(status.id));
        let claim = node
            .filter(|it| !plan.unrestored.contains(it))
            .and_then(|it| scan.changes[it].claim.as_deref());
        if let Some(version) = claim
            .map(|it| it.version)
            .filter(|_| status.kind() == libc::S_IFREG)
        {
            status.size = version.size;
            status.modified = Some(UNIX_EPOCH + Duration::from_nanos(version.modified as u64));
        }
        Some(Present {
            location,
            status,
            claim,
            is_recorded: node.is_some(),
        })
    }

    /// Decides about all files of the checkpoint, of which the program has `open` some. Returns the
    /// conflicts.
    pub(crate) fn check(
        &mut self,
        context: &Context<'_>,
        scan: &Scan,
        plan: &Plan,
        open: &[&Location],
    ) -> Result<Vec<String>> {
        let Context { root, host, .. } = *context;
        self.warn_of_foreign_directories(root, host);
        let mut conflicts = self.check_outputs(context, scan)?;
        if context.policy.on_conflict != OnConflict::RollBack {
            let mut kept = plan.conflicting.iter();
            kept.try_for_each(|it| self.check_write_ahead_log(root, it))?;
        }
        let is_lost = |file: &Location| {
            !self.catalog.entries.contains_key(file)
                && !self.is_moved(file)
                && Status::at(&root.resolve(file)).is_none()
        };
        if let Some(file) = open.iter().find(|it| is_lost(it)) {
            return Err(root.unavailable(file, "it does not exist"));
        }
        let applied = self.applied_logs.iter();
        let applied = Vec::from_iter(applied.flat_map(|it| [it.database.clone(), it.log.clone()]));
        let files = self.catalog.entries.iter().filter(|(file, entry)| {
            entry.status.kind() != libc::S_IFDIR
                && entry.output.is_none()
                && !applied.contains(file)
        });
        let files = Vec::from_iter(
            files.map(|(file, entry)| (file, entry, self.find(root, scan, plan, file))),
        );
        let separated = count_separated_links(&files);
        let (mut warnings, mut changed) = (Vec::new(), applied.clone());
        for (file, entry, present) in files {
            let name = || root.describe(file);
            let verdict = match &present {
                Some(_)
                    if entry.is_only_staged()
                        || plan.conflicting.contains(file) && entry.lock == RangeLock::None =>
                {
                    continue;
                }
                Some(present) => self.judge(context, (file, entry), present)?,
                None if context.shared_paths.contains(file) && entry.usage == Usage::Closed => {
                    continue;
                }
                None => judge_missing(root, file, entry),
            };
            if matches!(verdict, Verdict::Recreate) && separated[&entry.status.id] > 0 {
                let is_written = !entry.checksums.own.is_empty()
                    || entry.access & libc::S_IWUSR != 0
                    || scan.follow(file).0.is_some();
                match is_written && !self.catalog.backed_up.contains(&entry.status.id.inode) {
                    true => conflicts.push(format!("{}: {SEPARATED}", name())),
                    false => host.warn(format!(
                        "{} is missing, and loses its other hard links",
                        name()
                    )),
                }
            }
            match verdict {
                Verdict::Keep => continue,
                Verdict::Recreate => _ = self.missing.insert(file.clone()),
                Verdict::Substitute => _ = self.substituted.insert(file.clone()),
                Verdict::Refuse(_) if present.is_none() && entry.usage > Usage::Closed => {
                    return Err(root.unavailable(file, "it does not exist"));
                }
                // No option overrides this, because the program would write outdated pages.
                Verdict::Refuse(_) if entry.lock == RangeLock::Write => {
                    return Err(Error::Incompatible(format!(
                        "cannot resume the program's transaction on {}, because that would destroy \
                         the later changes of another process; put the file back as it was, or \
                         start over with a new --dir",
                        name()
                    )));
                }
                Verdict::Refuse(reason) => {
                    self.check_write_ahead_log(root, file)?;
                    conflicts.push(format!("{}: {reason}", name()));
                }
                Verdict::Warn => warnings.push(name()),
            }
            changed.push(file.clone());
        }
        for file in changed {
            self.catalog
                .entries
                .entry(file)
                .and_modify(|it| it.checksums.invalidate(&(0..u64::MAX).into()));
        }
        self.warn_of_changes(context, &warnings);
        Ok(conflicts)
    }

    /// Warns of the `changed` files with which the program continues, and of a lost marker.
    fn warn_of_changes(&self, context: &Context<'_>, changed: &[String]) {
        let Context { root, host, .. } = *context;
        if !changed.is_empty() {
            host.warn(format!(
                "files of the job were modified or removed after the checkpoint, and stay as \
                 they are: {}",
                summarize(changed)
            ));
        }
        if self.has_lost_marker {
            host.warn(format!(
                "{} is missing, so this may be an older copy of a job that has ended; files that \
                 the job has created after this checkpoint are not rolled back",
                root.describe(&root.history.marker())
            ));
        }
    }

    /// Decides about a file that exists.
    fn judge(
        &self,
        context: &Context<'_>,
        (file, entry): (&Location, &Entry),
        present: &Present<'_>,
    ) -> Result<Verdict> {
        let (root, then, now) = (context.root, entry.status, present.status);
        if let Some(is_unchanged) = self.catalog.is_abandoned(file, &now) {
            let is_stale = is_unchanged && entry.can_be_recreated();
            return Ok(if is_stale { Verdict::Recreate } else { FOREIGN });
        }
        let (is_same, is_newer) = (now.id.is_same_inode(then.id), now.modified != then.modified);
        let is_shared = context.shared_paths.contains(file);
        // A program reads such a file again when it takes its next lock.
        if entry.lock == RangeLock::None && (is_shared || entry.uses_locks && is_same) {
            return Ok(Verdict::Keep);
        }
        let was_copied = !is_newer || (file.path().is_relative() && !root.has_original_inodes);
        let is_private = entry.is_scratch && entry.role > Role::Input;
        if (entry.is_own && !is_own(&root.resolve(&present.location)))
            || (is_private && !is_same && !was_copied)
        {
            return Ok(FOREIGN);
        }
        if then.kind() != libc::S_IFREG {
            return Ok(if now.kind() == then.kind() {
                Verdict::Keep
            } else {
                FOREIGN
            });
        }
        let has_grown = now.size > then.size;
        if has_grown && self.has_lost_marker {
            return Ok(Verdict::Refuse(OUTDATED));
        }
        let has_shrunk = now.size < entry.checksums.required_size(then.size);
        let has_same_version = !is_newer && now.size == then.size;
        if entry.usage == Usage::Closed && !entry.is_scratch {
            let is_intact = was_copied && now.size == then.size
                || entry.checksums.is_log && is_same && !has_shrunk;
            return Ok(if is_intact {
                Verdict::Keep
            } else {
                Verdict::Warn
            });
        }
        if has_same_version && is_same && (present.claim.is_some() || now.changed == then.changed) {
            return Ok(Verdict::Keep);
        }
        let likeness = if has_shrunk {
            Likeness::Different
        } else {
            compare(root, entry, present)?
        };
        let can_substitute =
            entry.is_system(file) && entry.stored.is_some() && !present.is_recorded;
        // If the program's own data is intact, other processes may share the file within one run,
        // or if the program does not read their data.
        let is_one_run = !context.host.is_resumable();
        let is_output = entry.access == libc::S_IWUSR || entry.checksums.is_log;
        let may_be_shared = (is_one_run || is_output) && entry.checksums.covers_own(then.size);
        Ok(match likeness {
            _ if can_substitute && (likeness != Likeness::Equal || has_grown) => {
                Verdict::Substitute
            }
            _ if entry.lock > RangeLock::None
                && (has_grown || likeness > Likeness::SamplesEqual) =>
            {
                Verdict::Refuse(
                    "it has changed although the program held a lock on it, so continuing can \
                     corrupt it",
                )
            }
            _ if has_shrunk => Verdict::Refuse("it has shrunk since the checkpoint"),
            Likeness::Different => {
                Verdict::Refuse("its contents have changed since the checkpoint")
            }
            Likeness::OwnPartsEqual | Likeness::SamplesEqual if !is_same && !was_copied => FOREIGN,
            Likeness::OwnPartsEqual if may_be_shared => Verdict::Warn,
            Likeness::OwnPartsEqual => Verdict::Refuse("another process has changed it"),
            // The appends of other processes invalidate the checksums of a large log.
            Likeness::SamplesEqual if has_grown && entry.checksums.is_log => Verdict::Keep,
            Likeness::SamplesEqual if !explains_times(then, present) => {
                Verdict::Refuse("its timestamps have changed since the checkpoint")
            }
            _ if has_grown && entry.role == Role::Input && !present.is_recorded && !is_output => {
                Verdict::Warn
            }
            Likeness::Equal | Likeness::SamplesEqual => Verdict::Keep,
        })
    }
}

/// Returns the number of unknown hard links of each file whose known names are all missing.
fn count_separated_links(
    files: &[(&Location, &Entry, Option<Present<'_>>)],
) -> BTreeMap<FileId, u64> {
    let mut separated = BTreeMap::new();
    for (_, Entry { status, .. }, present) in files {
        let count = separated.entry(status.id).or_insert(status.links);
        *count = match present {
            Some(_) => 0,
            None => count.saturating_sub(1),
        };
    }
    separated
}

/// Returns whether the timestamps of a file show no write by another process.
fn explains_times(then: Status, present: &Present<'_>) -> bool {
    let now = present.status;
    // Unlike the modification time, the status change time cannot be set back.
    let is_status_unexplained = then.changed.is_some_and(|it| Some(it) != now.changed)
        && now.id.is_same_inode(then.id)
        && (now.mode, now.links) == (then.mode, then.links)
        && !present.is_recorded;
    now.modified == then.modified && !is_status_unexplained
}

/// Compares the checksums of `entry` with the contents that the rollback will leave.
pub(super) fn compare(root: &Root, entry: &Entry, present: &Present<'_>) -> Result<Likeness> {
    let file = match open(&root.resolve(&present.location), present.status.id, false) {
        _ if present.status.kind() != libc::S_IFREG => return Ok(Likeness::Different),
        Ok(file) => file,
        Err(_) if entry.status.size == 0 => return Ok(Likeness::Equal),
        Err(_) => return Ok(Likeness::SamplesEqual),
    };
    let mut reader = crate::backup::Reader::new(root);
    let likeness = entry.checksums.compare(entry.status.size, |range| {
        let mut block = vec![0; (range.end - range.start) as usize];
        read_padded(&file, range.start, &mut block)?;
        for extent in present
            .claim
            .iter()
            .flat_map(|it| it.contents.within(range.clone()))
        {
            let old = reader.read(&extent)?;
            block[(extent.range.start - range.start) as usize..][..old.len()].copy_from_slice(old);
        }
        std::io::Result::Ok(block)
    });
    likeness.context(format_args!(
        "check the contents of {}",
        root.describe(&present.location)
    ))
}

fn judge_missing(root: &Root, file: &Location, entry: &Entry) -> Verdict {
    let has_directory = || root.resolve(&file.parent()).is_dir();
    let is_finished = entry.usage == Usage::Closed && !entry.is_scratch;
    match entry.can_be_recreated() {
        true if entry.is_system(file) => Verdict::Substitute,
        true if entry.is_scratch || has_directory() => Verdict::Recreate,
        true if entry.role == Role::Input => Verdict::Substitute,
        false if is_finished && (file.path().is_relative() || has_directory()) => Verdict::Warn,
        _ => Verdict::Refuse("the program has written it, but this host does not see it"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restoring_the_modification_time_does_not_hide_a_change() {
        let [then, status] = [0, 5].map(|seconds| Status {
            changed: Some([seconds, 0]),
            ..Status::default()
        });
        for is_recorded in [false, true] {
            let present = Present {
                location: Location::default(),
                status,
                claim: None,
                is_recorded,
            };
            assert_eq!(explains_times(then, &present), is_recorded);
        }
    }
}
