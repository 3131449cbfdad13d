//! Checks that a rollback will return the files to their state at the checkpoint.
//!
//! The undo log is applied in memory, so a refusal leaves the files and the log unchanged. Only
//! files that have several names, or were renamed after the checkpoint, are checked afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::Range;
use std::time::UNIX_EPOCH;

use super::checksums::Likeness;
use super::{Catalog, Entry, Marker, Role, Status, Usage, is_own, open, read_padded};
use crate::error::{Context as _, Error, Result};
use crate::grants::Terms;
use crate::record::decode;
use crate::{Change, FileId, Host, Location, RangeSet, Record, Root, Snapshot};

/// The user creates this file in the job's directory to resume although files have changed.
pub(super) const OVERRIDE: &str = "plurix-accept-changes";

/// Allows for slow writes and for the clock of a file server.
const WRITE_DELAY_SECONDS: i64 = 60;

/// A name of a file, and whether a stale copy of the file may be deleted.
pub(super) type Name = (Location, FileId, bool);

/// What the undo log records about the contents of one file.
#[derive(Debug, Default)]
struct Logged {
    /// The ranges whose old bytes are saved, with the positions of their records, newest first.
    saved: Vec<(Range<u64>, u64)>,
    /// The size that the program may have given the file.
    size_max: u64,
}

impl Logged {
    /// Returns whether the old contents of the whole `range` are saved.
    fn restores(&self, range: Range<u64>) -> bool {
        let saved = self.saved.iter().rev().map(|it| it.0.clone()).collect();
        RangeSet::from(range).difference(&saved).is_empty()
    }
}

/// What a restore does with one file.
#[derive(Debug)]
enum Verdict {
    Keep,
    /// The file is kept, although another process has changed it.
    Warn,
    Recreate,
    /// The program gets a private copy.
    Substitute,
    Refuse(&'static str),
}

/// The state of the inventory during a restore.
#[derive(Debug, Default)]
pub(crate) struct Recovery {
    pub(super) catalog: Catalog,
    logged: BTreeMap<Location, Logged>,
    /// The names that the program has renamed or deleted since the checkpoint.
    moved: BTreeSet<Location>,
    /// The names that the program has given to files since the checkpoint, newest first. Each comes
    /// with the previous name if the file was renamed.
    pub(super) named: Vec<(Name, Option<Location>)>,
    /// The inodes to which the program has made hard links since the checkpoint.
    linked: BTreeSet<u64>,
    /// The inodes that have undo records.
    pub(super) recorded: BTreeSet<u64>,
    /// The time by which the program had completed its last write, in seconds.
    last_write: Option<i64>,
    /// Whether the program has written results below the job's directory.
    uses_root: bool,
    /// Whether the job has ended since the checkpoint, as far as the [`Marker`] shows.
    has_lost_marker: bool,
    pub(super) accepts_changes: bool,
    /// The files that are checked after the rollback.
    deferred: BTreeSet<Location>,
    pub(super) missing: BTreeSet<Location>,
    pub(super) substituted: BTreeSet<Location>,
    /// Files with the right contents, to which the undo log applies under any inode. Each comes
    /// with whether the rollback replaces all of its contents, so that none could be compared.
    pub(super) copies: BTreeMap<Location, bool>,
}

impl Recovery {
    /// Reads the undo records that follow `snapshot`.
    pub(crate) fn new(root: &Root, host: &mut dyn Host, snapshot: &Snapshot) -> Result<Self> {
        let catalog = snapshot.catalog.clone();
        let is_result = |(file, it): (&Location, &Entry)| {
            file.path().is_relative() && it.role >= Role::Changed && !it.is_scratch
        };
        let mut recovery = Self {
            uses_root: catalog.entries.iter().any(is_result),
            catalog,
            has_lost_marker: snapshot.marker.0.is_some() && Marker::read(root)?.0.is_none(),
            accepts_changes: is_own(&root.resolve(&Location::default()).join(OVERRIDE)),
            ..Self::default()
        };
        let (mut end, mut relocations, mut deleted) = (u64::MAX, Vec::new(), BTreeSet::new());
        while let Some((position, bytes)) = host.last_record(snapshot.log_position..end)? {
            let record = decode(&bytes)?;
            match record.change {
                Change::Window(it) => {
                    (recovery.last_write).get_or_insert(it.times.end + WRITE_DELAY_SECONDS);
                }
                Change::Relocated(relocation) => relocations.push(relocation),
                Change::Staged(names) => recovery.catalog.unlisted = names,
                _ => recovery.on_record(position, record, &mut deleted),
            }
            end = position;
        }
        (relocations.iter().rev()).for_each(|it| recovery.catalog.relocate(it));
        Ok(recovery)
    }

    /// Notes a record. `deleted` has the files that newer records have deleted without a backup.
    fn on_record(
        &mut self,
        position: u64,
        record: Record,
        deleted: &mut BTreeSet<(Location, u64)>,
    ) {
        let (file, inode) = (record.file, record.inode);
        self.uses_root |= file.path().is_relative() && !self.catalog.places.is_temporary(&file);
        let id = inode.map(|inode| FileId {
            device: 0,
            inode,
            created: record.created,
        });
        self.recorded.extend(inode);
        let (saved, size) = match record.change {
            Change::Overwritten { offset, bytes, .. } => (offset..offset + bytes.len() as u64, 0),
            Change::Copied { extract, .. } => {
                self.named
                    .push(((extract.backup.clone(), extract.id(), true), None));
                (extract.range, 0)
            }
            Change::Granted(terms) => (terms.ahead.map_or(0..0, |it| it.range), terms.size),
            Change::Extended { to, .. } => (0..0, to),
            Change::Appended { offset, length, .. } => (0..0, offset + length),
            Change::Modified { .. } => (0..0, 0),
            Change::Renamed { from, .. } => {
                self.moved.extend([from.clone(), file.clone()]);
                let name = id.map(|it| ((file, it, false), Some(from)));
                return self.named.extend(name);
            }
            Change::Created { is_link, .. } => {
                self.linked.extend(inode.filter(|_| is_link));
                let id = id.filter(|it| !deleted.remove(&(file.clone(), it.inode)));
                return self.named.extend(id.map(|it| ((file, it, !is_link), None)));
            }
            Change::Deleted => return deleted.extend(inode.map(|it| (file, it))),
            _ => return,
        };
        let logged = self.logged.entry(file).or_default();
        if !saved.is_empty() {
            logged.saved.push((saved, position));
        }
        logged.size_max = logged.size_max.max(size);
    }

    /// Checks the files before the rollback. `open` are the files that the program has open.
    pub(crate) fn check_before<'a>(
        &mut self,
        root: &Root,
        host: &mut dyn Host,
        mut open: impl Iterator<Item = &'a Location>,
    ) -> Result<()> {
        if self.uses_root && root.is_unrelated {
            return Err(Error::Incompatible(
                "this host does not see the directory in which the job has written files; if it \
                 was moved, resume the job from its new location, and otherwise put it on a file \
                 system that all hosts share"
                    .to_owned(),
            ));
        }
        if Marker::read(root)?.0 > Some(root.history.log_end) && !self.accepts_changes {
            return Err(self.older_heap(root));
        }
        self.forget_staged(root);
        self.prepare_directories(root)?;
        self.warn_of_foreign_directories(root, host);
        let is_known = |it| self.catalog.entries.contains_key(it) || self.is_moved(it);
        if let Some(file) =
            open.find(|it| !is_known(*it) && Status::at(&root.resolve(it)).is_none())
        {
            return Err(root.unavailable(file, "it does not exist"));
        }
        self.check(root, host, false)
    }

    /// Checks the remaining files after the rollback.
    pub(crate) fn check_after(&mut self, root: &Root, host: &mut dyn Host) -> Result<()> {
        self.logged.clear();
        self.check(root, host, true)?;
        if self.has_lost_marker && !root.is_unrelated {
            host.warn(format!(
                "{} is missing, so this may be an older copy of a job that has ended; files that \
                 the job has created after this checkpoint are not rolled back",
                root.describe(&root.history.marker())
            ));
        }
        Ok(())
    }

    fn older_heap(&self, root: &Root) -> Error {
        let mut entries = self.catalog.entries.iter();
        let changed = entries.find(|(file, it)| {
            it.role >= Role::Changed
                && !it.is_scratch
                && it.status.kind() == libc::S_IFREG
                && Status::at(&root.resolve(file)) != Some(it.status)
        });
        let name = root.describe(changed.map_or(&Location::default(), |it| it.0));
        Error::Incompatible(format!(
            "cannot roll back {name}: this is an older copy of the job's --dir, and the job has \
             changed files since; use the latest copy, or put all files back as they were and \
             create the file {OVERRIDE} in the working directory"
        ))
    }

    pub(super) fn is_moved(&self, file: &Location) -> bool {
        file.ancestors().any(|it| self.moved.contains(&it))
    }

    /// Counts the unknown hard links of the files whose known names are all missing.
    fn separated(&self, root: &Root) -> BTreeMap<FileId, u64> {
        let mut unknown = BTreeMap::new();
        for (file, entry) in &self.catalog.entries {
            let count = unknown.entry(entry.status.id).or_insert(entry.status.links);
            let exists = || self.is_moved(file) || root.resolve(file).exists();
            let is_lost = *count > 1 && !exists();
            *count = if is_lost { *count - 1 } else { 0 };
        }
        unknown.retain(|_, it| *it > 0);
        unknown
    }

    fn check(&mut self, root: &Root, host: &mut dyn Host, is_rolled_back: bool) -> Result<()> {
        let (mut refused, mut changed) = (Vec::new(), Vec::new());
        let separated = self.separated(root);
        for (file, entry) in &self.catalog.entries {
            let has_links = entry.status.links > 1 && entry.role > Role::Input
                || self.linked.contains(&entry.status.id.inode);
            if entry.status.kind() == libc::S_IFDIR
                || (is_rolled_back && !self.deferred.contains(file))
            {
                continue;
            }
            let now = Status::at(&root.resolve(file));
            if !is_rolled_back && (self.is_moved(file) || (has_links && now.is_some())) {
                self.deferred.insert(file.clone());
                continue;
            }
            let verdict = match now {
                Some(_) if entry.is_only_staged() => continue,
                Some(now) => self.judge(root, host, (file, entry), now)?,
                None if separated.contains_key(&entry.status.id) => {
                    let name = root.describe(file);
                    let is_written = !entry.checksums.own.is_empty()
                        || entry.access & libc::S_IWUSR != 0
                        || self.logged.contains_key(file);
                    let may_be_backups = self.catalog.backed_up.contains(&entry.status.id.inode);
                    if is_written && !may_be_backups && !self.accepts_changes {
                        return Err(Error::Incompatible(format!(
                            "cannot restore {name}: it is missing, and writes to a copy would not \
                             reach its other hard links; link it again, or create the file \
                             {OVERRIDE} in the working directory"
                        )));
                    }
                    host.warn(format!("{name} is missing, and loses its other hard links"));
                    judge_missing(root, file, entry)
                }
                None => judge_missing(root, file, entry),
            };
            match verdict {
                Verdict::Recreate => drop(self.missing.insert(file.clone())),
                Verdict::Substitute => drop(self.substituted.insert(file.clone())),
                Verdict::Refuse(_) if now.is_none() && entry.usage > Usage::Closed => {
                    return Err(root.unavailable(file, "it does not exist"));
                }
                Verdict::Refuse(reason) if !self.accepts_changes => refused.push((file, reason)),
                Verdict::Refuse(_) | Verdict::Warn => changed.push(file.clone()),
                Verdict::Keep => {}
            }
            let is_copy = now.is_some_and(|it| !it.id.is_same_inode(entry.status.id));
            if let (Verdict::Keep | Verdict::Warn, Some(logged)) = (verdict, self.logged.get(file))
            {
                let is_unchecked = logged.restores(0..entry.status.size);
                // A copy may have reused the inode number.
                if (is_copy || !is_unchecked) && root.has_original_inodes {
                    self.copies.insert(file.clone(), is_unchecked);
                }
            }
        }
        if let [(file, reason), others @ ..] = &refused[..] {
            let (name, count) = (root.describe(file), others.len());
            let others = match count {
                0 => String::new(),
                _ => format!(" and {count} other file(s)"),
            };
            let remedy = match self.catalog.entries[*file].stored {
                Some(_) => "move it away, so that it is re-created from the checkpoint",
                None => "put it back, on a file system that all hosts share",
            };
            return Err(Error::Incompatible(format!(
                "cannot restore {name}{others}: {reason}; {remedy}; to continue with the files as \
                 they are, create the file {OVERRIDE} in the working directory"
            )));
        }
        for file in changed {
            let name = root.describe(&file);
            host.warn(format!(
                "{name}, which the program uses, was modified after the checkpoint"
            ));
            if let Some(entry) = self.catalog.entries.get_mut(&file) {
                entry.invalidate(&(0..u64::MAX).into());
            }
        }
        Ok(())
    }

    /// Returns whether the timestamps of a file show no write by another process.
    fn explains_times(&self, then: Status, now: Status, logged: Option<&Logged>) -> bool {
        // Unlike the modification time, the status change time cannot be set back.
        let changed = then.changed.and(now.changed).filter(|_| {
            now.id.is_same_inode(then.id) && (now.mode, now.links) == (then.mode, then.links)
        });
        if let Some(logged) = logged {
            let time = now.modified.unwrap_or(UNIX_EPOCH);
            let time = time.duration_since(UNIX_EPOCH).unwrap_or_default();
            let time = changed.map_or(time.as_secs() as i64, |[seconds, _]| seconds);
            return self.last_write.is_none_or(|it| time <= it) || logged.restores(0..then.size);
        }
        now.modified == then.modified
            && (changed.is_none() || self.recorded.contains(&then.id.inode))
    }

    /// Decides about a file that exists with the status `now`.
    fn judge(
        &self,
        root: &Root,
        host: &mut dyn Host,
        (file, entry): (&Location, &Entry),
        now: Status,
    ) -> Result<Verdict> {
        const FOREIGN: Verdict = Verdict::Refuse("another file has taken its name");
        let (then, path) = (entry.status, root.resolve(file));
        if let Some(is_unchanged) = self.catalog.is_abandoned(file, &now) {
            let is_stale = is_unchanged && entry.can_be_recreated();
            return Ok(if is_stale { Verdict::Recreate } else { FOREIGN });
        }
        let (is_same, is_newer) = (now.id.is_same_inode(then.id), now.modified != then.modified);
        let was_copied = !is_newer || (file.path().is_relative() && !root.has_original_inodes);
        let is_private = entry.is_scratch && entry.role > Role::Input;
        if (entry.is_own && !is_own(&path)) || (is_private && !is_same && !was_copied) {
            return Ok(FOREIGN);
        }
        if then.kind() != libc::S_IFREG {
            let is_alike = now.kind() == then.kind();
            return Ok(if is_alike { Verdict::Keep } else { FOREIGN });
        }
        if is_same && !is_newer && (now.size, now.changed) == (then.size, then.changed) {
            return Ok(Verdict::Keep);
        }
        let logged = self.logged.get(file);
        let saved = logged.map_or(&[][..], |it| &it.saved);
        let cut = now.size..entry.checksums.required_size(then.size);
        let has_shrunk = !cut.is_empty() && !logged.is_some_and(|it| it.restores(cut));
        let likeness = match open(&path, now.id, false) {
            _ if has_shrunk || now.kind() != then.kind() => Likeness::Different,
            Ok(current) => entry.checksums.compare(then.size, |range| {
                read_rolled_back(root, host, (file, &current), saved, range)
            })?,
            Err(_) if then.size == 0 => Likeness::Equal,
            Err(_) => Likeness::SamplesEqual,
        };
        let has_grown = now.size > then.size.max(logged.map_or(0, |it| it.size_max));
        let can_substitute = entry.is_system(file) && entry.stored.is_some() && logged.is_none();
        // If the program's own data is intact, other processes may share the file within one run,
        // or if the program does not read their data.
        let is_one_run = host.log_generation().is_none();
        let is_output = entry.access == libc::S_IWUSR || entry.checksums.is_log;
        let may_be_shared = (is_one_run || is_output) && entry.checksums.covers_own(then.size);
        // The appends of other processes invalidate the checksums of a large log.
        let is_shared_log = entry.checksums.is_log && (may_be_shared || (is_one_run && is_same));
        Ok(match likeness {
            _ if can_substitute && (likeness != Likeness::Equal || has_grown) => {
                Verdict::Substitute
            }
            _ if has_shrunk => Verdict::Refuse("it has shrunk since the checkpoint"),
            Likeness::Different => {
                Verdict::Refuse("its contents have changed since the checkpoint")
            }
            _ if has_grown && self.has_lost_marker && !root.is_unrelated => {
                Verdict::Refuse("it has grown, and this may be an older copy of the job's --dir")
            }
            Likeness::OwnPartsEqual | Likeness::SamplesEqual
                if !is_same && !was_copied && logged.is_none() =>
            {
                FOREIGN
            }
            Likeness::OwnPartsEqual if may_be_shared => Verdict::Warn,
            Likeness::OwnPartsEqual => Verdict::Refuse("another process has changed it"),
            Likeness::SamplesEqual if !self.explains_times(then, now, logged) => {
                match has_grown && is_shared_log {
                    true => Verdict::Warn,
                    false => Verdict::Refuse("its timestamps have changed since the checkpoint"),
                }
            }
            _ if has_grown && entry.role == Role::Input && logged.is_none() => Verdict::Warn,
            Likeness::Equal | Likeness::SamplesEqual => Verdict::Keep,
        })
    }
}

fn judge_missing(root: &Root, file: &Location, entry: &Entry) -> Verdict {
    let has_directory = || root.resolve(&file.sibling("")).is_dir();
    match entry.can_be_recreated() {
        true if entry.is_system(file) => Verdict::Substitute,
        true if entry.is_scratch || has_directory() => Verdict::Recreate,
        true if entry.role == Role::Input => Verdict::Substitute,
        _ => Verdict::Refuse("the program has written it, but it does not exist"),
    }
}

/// Returns the bytes that `range` of a file will have after the `saved` ranges are restored.
fn read_rolled_back(
    root: &Root,
    host: &mut dyn Host,
    (file, current): (&Location, &File),
    saved: &[(Range<u64>, u64)],
    range: Range<u64>,
) -> Result<Vec<u8>> {
    let action = format!("check the contents of {}", root.describe(file));
    let mut block = vec![0; (range.end - range.start) as usize];
    read_padded(current, range.start, &mut block).context(&action)?;
    let overlaps = |old: &Range<u64>| old.start < range.end && range.start < old.end;
    for (old, position) in saved.iter().filter(|it| overlaps(&it.0)) {
        let (start, end) = (old.start.max(range.start), old.end.min(range.end));
        let part = &mut block[(start - range.start) as usize..(end - range.start) as usize];
        let record = host.last_record(*position..position + 1)?;
        match decode(&record.unwrap_or_default().1)?.change {
            Change::Overwritten { bytes, .. } => {
                part.copy_from_slice(&bytes[(start - old.start) as usize..][..part.len()]);
            }
            Change::Copied { extract, .. }
            | Change::Granted(Terms {
                ahead: Some(extract),
                ..
            }) => {
                let backup = extract.open(root)?;
                extract.read(&backup, start, part).context(&action)?;
            }
            _ => {}
        }
    }
    Ok(block)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restoring_the_modification_time_does_not_hide_a_change() {
        let [then, early, late] = [0, 5, 20].map(|seconds| Status {
            size: 1,
            changed: Some([seconds, 0]),
            ..Status::default()
        });
        let recovery = Recovery {
            last_write: Some(10),
            ..Recovery::default()
        };
        assert!(recovery.explains_times(then, early, Some(&Logged::default())));
        assert!(!recovery.explains_times(then, late, Some(&Logged::default())));
        assert!(!recovery.explains_times(then, early, None));
    }
}
