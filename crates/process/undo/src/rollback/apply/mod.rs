//! Carries out a [`Plan`].
//!
//! Contents are restored first. All entries that differ from the checkpoint are then vacated, by
//! deleting new objects and moving old ones among the backups. Finally, the old objects return to
//! their names. A scan can continue from any state in between (invariant 5).

mod entries;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, OFlags, fallocate};

use super::Context;
use super::conflict_copies::{ConflictCopies, unattributed_bytes};
use super::conflict_plan::Plan;
use super::other_users::Users;
use super::scan::Scan;
use crate::access::{open, open_as_owner};
use crate::backup::{Backups, BeforeImage, Reader, Source, copy_sparse};
use crate::error::Context as _;
use crate::log::change_set::{Access, Author, NodeId};
use crate::log::record::{Change, ChangeKind, Event, Leftovers, Record};
use crate::mutant::Mutant;
use crate::stat::set_times;
use crate::warnings::name_first;
use crate::{Error, Location, RangeSet, Result, Stat, Unsynced, procfs};

/// Contents are restored in parts of this size, between which the lease is checked.
const PART_BYTES: u64 = 1 << 20;

/// The result of a complete rollback.
pub(super) struct Applied {
    pub(super) leftovers: Leftovers,
    /// The backup directories that the rollback itself has created.
    pub(super) staging_directories: Vec<Location>,
}

struct Rollback<'a> {
    context: &'a Context<'a>,
    /// Follows the objects as the rollback moves them.
    scan: Scan,
    plan: Plan,
    /// Holds old objects that are on their way back.
    staging: Backups,
    copies: ConflictCopies<'a>,
}

/// Returns the files and directories that `scan` has found to their state at the checkpoint, with
/// the exceptions in `plan`. Returns what the rollback has left in place, and the temporary backup
/// directories that the caller must delete.
///
/// # Errors
/// [`Error::Busy`] if another process has changed or opened an object since the scan.
pub(super) fn apply(context: &Context<'_>, scan: Scan, plan: Plan) -> Result<Applied> {
    let copies = ConflictCopies::new(context);
    let mut rollback = Rollback {
        context,
        scan,
        plan,
        staging: Backups::default(),
        copies,
    };
    let result = rollback.run();
    // Even a failed attempt may have set files aside, and the user must learn their new names.
    rollback.copies.warn();
    result?;

    let Rollback {
        scan,
        plan,
        staging,
        ..
    } = rollback;
    let kept_directories = plan
        .kept_directories
        .iter()
        .filter_map(|place| scan.location_of(place));
    Ok(Applied {
        leftovers: Leftovers {
            directories: kept_directories.collect(),
            ..plan.leftovers
        },
        staging_directories: staging
            .all()
            .iter()
            .map(|staging| staging.location.clone())
            .collect(),
    })
}

impl Rollback<'_> {
    /// Performs the stages of the rollback. The first two copy data that may belong to other
    /// processes, and the third logs the rollback, so that an interruption of the later ones loses
    /// nothing.
    fn run(&mut self) -> Result<()> {
        self.salvage_unattributed()?;
        self.set_aside_overridden()?;
        let restored = self.announce()?;
        for id in &restored {
            self.restore_contents(*id)?;
        }
        // All wrong names are removed before the first old name returns, because the job may have
        // swapped names.
        self.vacate_entries()?;
        self.restore_entries()?;
        self.restore_metadata(&restored)
    }

    /// Converts the error of a call for `location`. Interference by another process becomes
    /// [`Error::Busy`].
    fn failure(&self, location: &Location, source: io::Error) -> Error {
        match source.kind() {
            ErrorKind::ResourceBusy | ErrorKind::AlreadyExists => Error::Busy,
            _ => Error::System {
                action: format!("roll back {}", self.context.root.describe(location)),
                source,
            },
        }
    }

    /// Returns an `O_PATH` descriptor of the file or directory `id`, and its present location.
    /// Fails with [`Error::Busy`], which restarts the rollback, if another process has moved or
    /// replaced the object since the scan.
    fn open(&self, id: NodeId) -> Result<(File, Location)> {
        let location = self.scan.location(id).ok_or(Error::Busy)?;
        let expected = self.scan.found[&id].stat;
        // Only a directory is reached through a symbolic link, because the user may have moved it
        // and left a link in its place.
        let flags = if expected.is_directory() {
            OFlags::DIRECTORY
        } else {
            OFlags::NOFOLLOW
        };
        if let Ok(file) = open(&self.context.root.resolve(&location), OFlags::PATH | flags)
            && Stat::identify(&file).is_ok_and(|stat| stat.id.inode == expected.id.inode)
        {
            return Ok((file, location));
        }
        Err(Error::Busy)
    }

    /// Copies data that the rollback would destroy, and that another process may have written, to a
    /// directory where the user can find it. This covers the bytes whose author is unknown, and
    /// whole files that the job has deleted but that cannot get their old name back.
    fn salvage_unattributed(&mut self) -> Result<()> {
        let root = self.context.root;
        // A stranded file has no visible name and gets none, so it would be deleted with the
        // backups.
        let mut stranded = self.plan.unmoved.clone();
        stranded.retain(|id| {
            let found = self.scan.found.get(id);
            found.is_some_and(|found| found.names.is_empty() && found.stat.is_file())
        });
        // The rollback does not delete an `unmoved` file. It still restores the old contents of one
        // that has a claim, which discards the present ones.
        let stays_intact = |id: &NodeId| {
            let has_old_contents = self.scan.changes[*id].claim.is_some();
            self.plan.unmoved.contains(id)
                && (!has_old_contents || self.plan.unrestored.contains(id))
        };
        let mut discarded = self.plan.salvaged.clone();
        discarded.retain(|id| !stays_intact(id));

        for &id in discarded.union(&stranded) {
            let (file, location) = self.open(id)?;
            let ranges = if stranded.contains(&id) {
                Ok(RangeSet::from(0..u64::MAX))
            } else {
                let size = self.scan.found[&id].stat.version.size;
                unattributed_bytes(root, &self.scan.changes[id], &file, size)
            };
            let name = self.scan.changes.old_location(id).unwrap_or(location);
            let salvaged = ranges.and_then(|ranges| self.copies.salvage(&file, &name, &ranges));
            salvaged.context(format_args!("preserve {}", root.describe(&name)))?;
        }
        Ok(())
    }

    /// Copies each file that `--on-conflict roll-back` rolls back despite a conflict to
    /// `NAME.conflict-ID`, so that the changes of the other process are not lost.
    fn set_aside_overridden(&mut self) -> Result<()> {
        let whole_file = RangeSet::from(0..u64::MAX);
        for &id in &self.plan.overridden {
            let (file, location) = self.open(id)?;
            let name = self.scan.name_for_user(id, &location);
            self.copies
                .set_aside(&name, |copy| copy_sparse(&file, &whole_file, copy))?;
        }
        Ok(())
    }

    /// Selects the objects that get their contents and modification time from the checkpoint back,
    /// and returns them. Logs durably that the rollback is about to change them. If it is
    /// interrupted, the next attempt therefore does not mistake these changes for those of another
    /// process.
    fn announce(&self) -> Result<BTreeSet<NodeId>> {
        let journal = self.context.journal;
        let mut restored = BTreeSet::new();
        // Log a lease, which is the period in which this process may change files. With `None`,
        // changes wait until their records are durable.
        journal.renew(None);
        for (id, found) in &self.scan.found {
            let node = &self.scan.changes[*id];
            // Only an object with a claim, the record of its state at the checkpoint, can be
            // restored.
            let (Some(file_id), Some(claim)) = (node.id, &node.claim) else {
                continue;
            };
            // Another process has changed the object, and the plan does not preserve that data.
            let is_foreign = self.scan.author(*id) == Author::Other
                && !self.plan.overridden.contains(id)
                && !self.plan.messages.contains_key(id);
            let stays = self.plan.unrestored.contains(id);
            assert!(
                !is_foreign || !found.stat.is_file() || stays,
                "invariant 3: the plan discards foreign data"
            );
            if is_foreign || stays {
                continue;
            }

            restored.insert(*id);
            // Log the present size and times, and the start of the undo. The mutant is a deliberate
            // bug that only tests enable.
            if !Mutant::UnrecordedRollback.is_active() {
                let present = found.stat.version;
                let undo = Change {
                    kind: ChangeKind::Undo,
                    size: present.size,
                    next_size: claim.version.size,
                };
                journal.append(&Record::Object(file_id, Event::Changed(present)));
                journal.append(&Record::Object(file_id, Event::Changing(undo)));
                journal.make_room()?;
            }
        }
        // Wait until these records are durable.
        journal.require();
        journal.admit()?;
        Ok(restored)
    }

    /// Fails with [`Error::Busy`] if another process has written the `file` of object `id` since
    /// the scan, unless the user has overridden its conflict. Returns the file's other users. New
    /// ones wait until `file` is closed, if the file system supports that.
    fn check_unchanged(&self, id: NodeId, file: &File) -> Result<Users> {
        let users = Users::of(file);
        let scanned = self.scan.found[&id].stat.version;
        let is_unchanged = Stat::of(file).is_ok_and(|now| now.version.has_same_contents(scanned));
        if !is_unchanged && !self.plan.overridden.contains(&id) {
            return Err(Error::Busy);
        }
        Ok(users)
    }

    /// Returns the file `id` to the size, bytes and modification time in its claim, which is the
    /// record of its state at the checkpoint. Does nothing unless it is a regular file that the job
    /// has written. Fails with [`Error::Busy`] if another process has written it since the scan.
    fn restore_contents(&self, id: NodeId) -> Result<()> {
        let Context { root, journal, .. } = *self.context;
        let node = &self.scan.changes[id];
        let stat = self.scan.found[&id].stat;
        let Some(claim) = &node.claim else {
            return Ok(());
        };
        let old_size = claim.version.size;
        let is_written = node.access > Access::None
            || stat.version.size != old_size
            || !claim.contents.is_empty();
        if !stat.is_file() || !is_written {
            return Ok(());
        }

        let (handle, location) = self.open(id)?;
        let fail = |error| self.failure(&location, error);
        let reopen = |access| open_as_owner(&procfs::path_of(&handle), access);
        let file = reopen(OFlags::RDWR)
            .or_else(|_| reopen(OFlags::WRONLY))
            .map_err(fail)?;
        // Opening can be slow, so check afterwards that this host may still change the job's files.
        journal.admit()?;
        // Only the contents are checked. The other users that the call returns are ignored, because
        // a descriptor for writing cannot tell readers from writers.
        self.check_unchanged(id, &file)?;

        file.set_len(old_size).map_err(fail)?;
        // If the file is on standard output or standard error, its offset must not stay past the
        // end.
        root.rewind_outputs(stat.id, old_size).map_err(fail)?;
        self.write_old_bytes(&file, &location, &claim.contents)?;
        // The truncation has also cut off Plurix's own messages in such a file, so append them
        // again.
        match self.plan.messages.get(&id) {
            Some(messages) => root.append_to_output(stat.id, messages).map_err(fail)?,
            None => set_times(&handle, None, Some(claim.version.modified)),
        }
        // Log the resulting size and times, so that a later attempt can detect other writers by
        // them. A mutant is a deliberate bug that only tests enable.
        if !Mutant::UnrecordedRollback.is_active() {
            let restored = Event::Changed(Stat::of(&file).map_err(fail)?.version);
            journal.append(&Record::Object(node.id.unwrap_or_default(), restored));
        }
        Ok(())
    }

    /// Writes `old`, the saved contents from the checkpoint, back to `file`. Pages that already
    /// have their old contents are skipped. `location` names the file in errors.
    fn write_old_bytes(&self, file: &File, location: &Location, old: &BeforeImage) -> Result<()> {
        let Context { root, journal, .. } = *self.context;
        let fail = |error| self.failure(location, error);
        let punch_hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let mut reader = Reader::new(root);
        for extent in old.extents() {
            // Restore a hole by punching it. If the file system cannot, the loop below writes
            // zeros.
            if matches!(extent.source, Source::Hole)
                && fallocate(file, punch_hole, extent.range.start, extent.len()).is_ok()
            {
                continue;
            }
            for part in RangeSet::from(extent.range).chunks(PART_BYTES) {
                let different = old.differences(root, file, &part).map_err(fail)?;
                // A large file takes long, so check for each part that this host may still change
                // it.
                journal.admit()?;
                for pages in different.iter().flat_map(|range| old.within(range)) {
                    let bytes = reader.read(&pages).map_err(fail)?;
                    file.write_all_at(bytes, pages.range.start).map_err(fail)?;
                }
            }
        }
        Ok(())
    }

    /// Ends the rollback: restores the owner, mode and extended attributes of the objects that the
    /// job has changed, and syncs these objects to disk. Those in `restored` also get their old
    /// modification time. Attributes that cannot be restored cause only a warning.
    fn restore_metadata(&self, restored: &BTreeSet<NodeId>) -> Result<()> {
        let Context {
            root,
            host,
            journal,
            shared_paths,
            ..
        } = *self.context;
        let mut unsynced = Unsynced::default();
        let mut failed_files = Vec::new();
        let mut first_error = None;
        for (id, found) in self.scan.found.iter().rev() {
            let node = &self.scan.changes[*id];
            // The claim has the metadata from the checkpoint. An object without one is new or
            // unchanged.
            let Some(claim) = &node.claim else { continue };
            // An object that another process has moved meanwhile is left alone, as is a `--shared`
            // path.
            let Ok((file, location)) = self.open(*id) else {
                continue;
            };
            if shared_paths.contains(&location) {
                continue;
            }
            journal.admit()?;

            let is_restored = restored.contains(id);
            // A write clears the set-user-ID and set-group-ID bits without a call to `chmod`.
            let needs_attributes = node.has_new_attributes
                || (is_restored && claim.attributes.has_lost_privileges(&found.stat));
            if needs_attributes && let Err(error) = claim.attributes.restore(&file) {
                failed_files.push(root.describe(&self.scan.name_for_user(*id, &location)));
                first_error.get_or_insert(error);
            }
            // `restore_contents` has already set the time of a file that the job has written.
            let needs_time = |stat: Stat| !stat.is_file() || node.access == Access::None;
            if is_restored && Stat::of(&file).is_ok_and(needs_time) {
                set_times(&file, None, Some(claim.version.modified));
            }
            unsynced.add(&root.resolve(&location));
        }
        if let (Some(files), Some(error)) = (name_first(&failed_files), first_error) {
            host.warn(format!(
                "cannot restore the owner or the attributes of {files}: {error}"
            ));
        }
        unsynced.sync()
    }
}
