//! Carries out a [`Plan`].
//!
//! Contents are restored first. All entries that differ from the checkpoint are then vacated, by
//! deleting new objects and moving old ones among the backups. Finally, the old objects return to
//! their names. After an interruption, a new attempt can continue from any state in between.
//!
//! The *job* is the checkpointed program. An *object* is a file or directory in its undo log
//! (`journal`). It is *new* if the job has created it after the checkpoint, and *old* otherwise.
//! Its *node* is what the log records about it. The node's `claim` is the state from the checkpoint
//! that was saved before the job's first change. A *version* is a size and timestamps. *Backups*
//! are deleted objects and overwritten bytes in hidden *backup directories*.
//!
//! The *scan* has the nodes (`changes`), and the present state of their objects (`found`). The
//! *plan* lists the exceptions to undoing everything. The log's *lease* is a recorded period in
//! which this host may change the job's files. `wait_before_change` renews it if necessary.

mod entries;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, OFlags, fallocate, fcntl_getfl};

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
use crate::stat::{Version, set_times};
use crate::warnings::name_first;
use crate::{Error, FileId, Location, RangeSet, Result, Stat, Unsynced, procfs};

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
    /// Temporary backup directories, which hold old objects until their names are free.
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
        .filter_map(|entry| scan.entry_location(entry));
    Ok(Applied {
        leftovers: Leftovers {
            directories: kept_directories.collect(),
            ..plan.leftovers
        },
        staging_directories: staging
            .all()
            .iter()
            .map(|directory| directory.location.clone())
            .collect(),
    })
}

impl Rollback<'_> {
    /// Performs the stages of the rollback, in an order in which an interruption loses nothing.
    fn run(&mut self) -> Result<()> {
        // Before any change, copy the data that may belong to other processes, and log the intent.
        self.salvage_discarded_data()?;
        self.salvage_deleted_files()?;
        self.copy_conflicting_files()?;
        let objects_to_restore = self.log_objects_to_restore()?;

        for id in &objects_to_restore {
            self.restore_contents(*id)?;
        }
        // All wrong names are removed before the first old name returns, because the job may have
        // swapped names.
        self.remove_wrong_entries()?;
        self.restore_entries()?;
        self.salvage_remaining_backups()?;
        self.restore_metadata(&objects_to_restore)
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
    fn open_object(&self, id: NodeId) -> Result<(File, Location)> {
        let location = self.scan.object_location(id).ok_or(Error::Busy)?;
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
    /// directory where the user can find it.
    fn salvage_discarded_data(&mut self) -> Result<()> {
        let root = self.context.root;
        // These files cannot return to their old names (`keeping_name`), and exist only in a backup
        // directory, with which they would be deleted.
        let mut nameless_files = self.plan.keeping_name.clone();
        nameless_files.retain(|id| self.scan.is_file_without_visible_name(*id));
        // The rollback deletes or overwrites bytes of an unknown author in these files.
        let mut unattributed_files = self.plan.to_salvage.clone();
        unattributed_files.retain(|id| !self.survives_unchanged(*id));

        for &id in unattributed_files.union(&nameless_files) {
            let (file, location) = self.open_object(id)?;
            let name = self.name_for_copy(id, location);
            let node = &self.scan.changes[id];
            let result = match &node.claim {
                // Without old contents to restore, the rollback only deletes the file.
                None => self.copies.salvage_before_deletion(&file, &name),
                Some(_) if nameless_files.contains(&id) => {
                    let whole_file = RangeSet::from(0..u64::MAX);
                    self.copies.salvage(&file, &name, &whole_file)
                }
                Some(old_state) => {
                    let size = self.scan.found[&id].stat.version.size;
                    unattributed_bytes(root, node, old_state, &file, size)
                        .and_then(|ranges| self.copies.salvage(&file, &name, &ranges))
                }
            };
            result.context(format_args!("preserve {}", root.describe(&name)))?;
        }
        Ok(())
    }

    /// Returns the name under which the object `id` is preserved for the user: its path at the
    /// checkpoint, or else its present `location`. If `location` is in a backup directory
    /// (`is_hidden`), prefers the more recognizable name under which the job has found the object.
    fn name_for_copy(&self, id: NodeId, location: Location) -> Location {
        let changes = &self.scan.changes;
        if let Some(old_location) = changes.old_location(id) {
            return old_location;
        }
        if !location.is_hidden() {
            return location;
        }
        match &changes[id].old_name {
            // Only the file name is known, because the directory had no path at the checkpoint.
            Some(entry) => Location::default().child(&entry.name),
            // `taken_name` is the path from which the job has removed another process's file.
            None => changes.taken_name(id).cloned().unwrap_or(location),
        }
    }

    /// Copies the files that the job has created and deleted, but another process has written in
    /// between, to a directory where the user can find them.
    fn salvage_deleted_files(&mut self) -> Result<()> {
        let root = self.context.root;
        for deleted in &self.scan.deleted_foreign_data {
            let name = &deleted.last_name;
            open(
                &root.resolve(&deleted.backup),
                OFlags::PATH | OFlags::NOFOLLOW,
            )
            .and_then(|file| self.copies.salvage_before_deletion(&file, name))
            .context(format_args!("preserve {}", root.describe(name)))?;
        }
        Ok(())
    }

    /// Preserves each old file that has not got a name back, and would be deleted with the backups.
    /// That happens if another process has replaced it under its name from the checkpoint.
    fn salvage_remaining_backups(&mut self) -> Result<()> {
        let mut only_in_backups = Vec::from_iter(self.scan.found.keys().copied());
        // `salvage_discarded_data` has already preserved the files in `keeping_name`.
        only_in_backups.retain(|id| {
            self.scan.is_file_without_visible_name(*id)
                && !self.scan.found[id].backups.is_empty()
                && !self.plan.keeping_name.contains(id)
        });
        for id in only_in_backups {
            let (file, location) = self.open_object(id)?;
            let name = self.name_for_copy(id, location);
            let result = self.copies.salvage_before_deletion(&file, &name);
            result.context(format_args!(
                "preserve {}",
                self.context.root.describe(&name)
            ))?;
        }
        Ok(())
    }

    /// Returns whether the file `id` keeps both its present name and its present contents.
    fn survives_unchanged(&self, id: NodeId) -> bool {
        let has_old_contents = self.scan.changes[id].claim.is_some();
        let gets_old_contents = has_old_contents && !self.plan.keeping_contents.contains(&id);
        self.plan.keeping_name.contains(&id) && !gets_old_contents
    }

    /// Copies each file that `--on-conflict roll-back` rolls back despite a conflict to
    /// `NAME.conflict-ID`, so that the changes of the other process are not lost.
    ///
    /// The copy is salvaged instead if the file's directory is missing, because the job has deleted
    /// it or an interrupted rollback has moved it among the backups.
    fn copy_conflicting_files(&mut self) -> Result<()> {
        let root = self.context.root;
        let whole_file = RangeSet::from(0..u64::MAX);
        for &id in &self.plan.forced_rollbacks {
            let (file, location) = self.open_object(id)?;
            let name = self.scan.name_for_user(id, &location);
            let has_directory = root.resolve(&name).with_file_name(".").is_dir();
            if has_directory && !name.is_hidden() {
                self.copies
                    .set_aside(&name, |copy| copy_sparse(&file, &whole_file, copy))?;
            } else {
                let result = self.copies.salvage(&file, &name, &whole_file);
                result.context(format_args!("preserve {}", root.describe(&name)))?;
            }
        }
        Ok(())
    }

    /// Returns the objects that get their contents and modification time from the checkpoint back,
    /// and logs durably that the rollback is about to change them. After an interruption, the next
    /// attempt therefore does not mistake these changes for those of another process.
    fn log_objects_to_restore(&self) -> Result<BTreeSet<NodeId>> {
        let journal = self.context.journal;
        // A lazy lease would let changes precede the sync of their records, so take a normal one.
        let lazy_since = None;
        journal.renew_lease(lazy_since);

        let mut objects = BTreeSet::new();
        for (&id, found) in &self.scan.found {
            let node = &self.scan.changes[id];
            // An object without a saved state from the checkpoint is new or unchanged.
            if let (Some(file_id), Some(old_state)) = (node.id, &node.claim)
                && self.may_restore_contents(id)
            {
                objects.insert(id);
                self.log_start_of_undo(file_id, found.stat.version, old_state.version.size)?;
            }
        }

        // Wait until these records are durable.
        journal.require_sync_before_next_change();
        journal.wait_before_change()?;
        Ok(objects)
    }

    /// Returns whether the rollback may replace the present contents of the object `id`. It may not
    /// if the plan keeps them, or if that would lose the changes of another process.
    fn may_restore_contents(&self, id: NodeId) -> bool {
        if self.plan.keeping_contents.contains(&id) {
            return false;
        }
        if self.scan.author(id) != Author::Other {
            return true;
        }
        let is_foreign_data_copied = self.plan.forced_rollbacks.contains(&id);
        let is_foreign_data_appended_again = self.plan.messages_to_append.contains_key(&id);
        if is_foreign_data_copied || is_foreign_data_appended_again {
            return true;
        }
        // A directory gets here if another process has changed its entries. A regular file cannot,
        // because the plan either keeps its contents or preserves the data.
        let is_file = self.scan.found[&id].stat.is_file();
        assert!(!is_file, "invariant 3: the plan discards foreign data");
        false
    }

    /// Logs the `present` size and times of the file `id`, and that the rollback starts to return
    /// it to `old_size` bytes. A later attempt thus knows which states this one can have left.
    fn log_start_of_undo(&self, id: FileId, present: Version, old_size: u64) -> Result<()> {
        // Only tests enable this deliberate bug.
        if Mutant::UnrecordedRollback.is_active() {
            return Ok(());
        }
        let undo = Change {
            kind: ChangeKind::Undo,
            size: present.size,
            next_size: old_size,
        };
        let journal = self.context.journal;
        journal.append(&Record::Object(id, Event::Changed(present)));
        journal.append(&Record::Object(id, Event::Changing(undo)));
        // Records wait in a bounded ring buffer, and the caller logs these for every object.
        journal.make_room_in_ring()?;
        Ok(())
    }

    /// Fails with [`Error::Busy`] if another process has written the `file` of object `id` since
    /// the scan, unless the user forces its rollback with `--on-conflict roll-back`.
    fn check_unchanged_since_scan(&self, id: NodeId, file: &File) -> Result<()> {
        let scanned = self.scan.found[&id].stat.version;
        let is_unchanged = Stat::of(file).is_ok_and(|now| now.version.has_same_contents(scanned));
        if !is_unchanged && !self.plan.forced_rollbacks.contains(&id) {
            return Err(Error::Busy);
        }
        Ok(())
    }

    /// Returns the object `id` to its size, bytes and modification time at the checkpoint, if it is
    /// a regular file that the job has written.
    fn restore_contents(&self, id: NodeId) -> Result<()> {
        let node = &self.scan.changes[id];
        let stat = self.scan.found[&id].stat;
        let Some(old_state) = &node.claim else {
            // The object is new or unchanged.
            return Ok(());
        };
        // The record of a write (`access`) may have been lost with the job's host. Another size, or
        // old bytes that were saved before being overwritten, also indicate a write.
        let is_written = node.access != Access::None
            || stat.version.size != old_state.version.size
            || !old_state.contents.is_empty();
        if stat.is_file() && is_written {
            self.rewrite_file(id, old_state.version, &old_state.contents)?;
        }
        Ok(())
    }

    /// Gives the regular file `id` the size and modification time of `old`, and its `old_bytes`
    /// from the checkpoint, and logs the result. If the truncation removes Plurix's messages from
    /// the job's standard output or error, appends them again instead of setting the time.
    /// Fails with [`Error::Busy`] if another process has just written the file.
    fn rewrite_file(&self, id: NodeId, old: Version, old_bytes: &BeforeImage) -> Result<()> {
        let root = self.context.root;
        let present_id = self.scan.found[&id].stat.id;
        let (handle, location) = self.open_object(id)?;
        let fail = |error| self.failure(&location, error);
        let file = self.reopen_for_undo(id, &handle, &location)?;

        file.set_len(old.size).map_err(fail)?;
        // If the file is the job's standard output or error, the stream's offset must not stay past
        // the new end.
        root.rewind_outputs(present_id, old.size).map_err(fail)?;
        self.write_old_bytes(&file, &location, old_bytes)?;
        match self.plan.messages_to_append.get(&id) {
            Some(messages) => root.append_to_output(present_id, messages).map_err(fail)?,
            None => set_times(&handle, None, Some(old.modified)),
        }
        self.log_end_of_undo(id, &file).map_err(fail)
    }

    /// Logs the size and times with which the rollback leaves the `file` of object `id`, by which a
    /// later attempt detects other writers.
    fn log_end_of_undo(&self, id: NodeId, file: &File) -> io::Result<()> {
        // Only tests enable this deliberate bug.
        if Mutant::UnrecordedRollback.is_active() {
            return Ok(());
        }
        // This can differ from the present identity on another host, or if the file is a copy.
        let logged_id = self.scan.changes[id].id.unwrap_or_default();
        let record = Record::Object(logged_id, Event::Changed(Stat::of(file)?.version));
        self.context.journal.append(&record);
        Ok(())
    }

    /// Opens the file `id` for writing through its `O_PATH` descriptor `handle`, and checks that it
    /// is still safe to overwrite. `location` names the file in errors.
    fn reopen_for_undo(&self, id: NodeId, handle: &File, location: &Location) -> Result<File> {
        let reopen = |access| open_as_owner(&procfs::path_of(handle), access);
        // Read access lets `write_old_bytes` skip unchanged pages, but the user may be permitted
        // only to write the file.
        let file = reopen(OFlags::RDWR)
            .or_else(|_| reopen(OFlags::WRONLY))
            .map_err(|error| self.failure(location, error))?;
        // Opening can be slow, so check afterwards that this host may still change the job's files.
        self.context.journal.wait_before_change()?;
        // Only the kernel lease matters: other processes wait in `open` until `file` is closed.
        Users::probe_and_lease(&file);
        self.check_unchanged_since_scan(id, &file)?;
        Ok(file)
    }

    /// Writes `old`, the saved contents from the checkpoint, back to `file`. If `file` is readable,
    /// pages that already have their old contents are skipped. Otherwise, all saved bytes are
    /// written without a comparison. `location` names the file in errors.
    fn write_old_bytes(&self, file: &File, location: &Location, old: &BeforeImage) -> Result<()> {
        let Context { root, journal, .. } = *self.context;
        let fail = |error| self.failure(location, error);
        let is_readable = fcntl_getfl(file).is_ok_and(|flags| flags.contains(OFlags::RDWR));
        let mut reader = Reader::new(root);
        // An extent is a byte range of the file, with the place where its old bytes are saved.
        for extent in old.extents() {
            // If the file system cannot punch holes, the loop below writes zeros instead.
            if matches!(extent.source, Source::Hole)
                && punch_hole(file, extent.range.start, extent.len()).is_ok()
            {
                continue;
            }
            for part in RangeSet::from(extent.range).chunks(PART_BYTES) {
                let to_write = if is_readable {
                    old.differences(root, file, &part).map_err(fail)?
                } else {
                    part
                };
                // Check before each part that this host may still change the job's files.
                journal.wait_before_change()?;
                for old_extent in to_write.iter().flat_map(|range| old.within(range)) {
                    let bytes = reader.read(&old_extent).map_err(fail)?;
                    file.write_all_at(bytes, old_extent.range.start)
                        .map_err(fail)?;
                }
            }
        }
        Ok(())
    }

    /// Ends the rollback: restores the owner, mode and extended attributes of the objects that the
    /// job has changed, and syncs them to disk. Attributes that cannot be restored cause only a
    /// warning. The objects with `restored_contents` also get their old modification time.
    fn restore_metadata(&self, restored_contents: &BTreeSet<NodeId>) -> Result<()> {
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
        // A directory usually precedes its entries, and its old mode may deny access to them, so
        // use the reverse order.
        for (id, found) in self.scan.found.iter().rev() {
            let node = &self.scan.changes[*id];
            // An object without a saved state from the checkpoint is new or unchanged.
            let Some(old_state) = &node.claim else {
                continue;
            };
            // Skip an object that another process has moved meanwhile, and a `--shared` path.
            let Ok((file, location)) = self.open_object(*id) else {
                continue;
            };
            if shared_paths.contains(&location) {
                continue;
            }
            journal.wait_before_change()?;

            let has_restored_contents = restored_contents.contains(id);
            // A write clears the set-user-ID and set-group-ID bits.
            let has_lost_set_id_bits =
                has_restored_contents && old_state.attributes.has_lost_set_id_bits(&found.stat);
            let must_restore_attributes = node.has_new_attributes || has_lost_set_id_bits;
            if must_restore_attributes && let Err(error) = old_state.attributes.restore(&file) {
                failed_files.push(root.describe(&self.scan.name_for_user(*id, &location)));
                first_error.get_or_insert(error);
            }

            if has_restored_contents {
                restore_time_unless_rewritten(&file, node.access, old_state.version);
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

fn punch_hole(file: &File, offset: u64, length: u64) -> rustix::io::Result<()> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    fallocate(file, flags, offset, length)
}

/// Gives `file` the modification time of `old`, its version at the checkpoint. Skips a regular file
/// that the job has written according to `access`, because `rewrite_file` handles its time.
fn restore_time_unless_rewritten(file: &File, access: Access, old: Version) {
    let Ok(stat) = Stat::of(file) else { return };
    let is_rewritten = stat.is_file() && access != Access::None;
    if !is_rewritten {
        set_times(file, None, Some(old.modified));
    }
}
