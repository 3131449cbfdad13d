//! Adds objects to the change set, claims them durably before their first change, and notices the
//! changes of other processes, which a rollback must not discard ([invariants](crate#invariants) 1
//! and 3).
//!
//! The *change set* has a *node* for each file or directory that the job has touched in this
//! *epoch*, the time since the last checkpoint. A *claim* records an object's original state. Its
//! *version* is its size and its times. A change is *unfinished* if the undo log announces it, but
//! does not have the resulting version yet. While an object is *reserved*, no other request changes
//! it. On the *fast path*, the program writes without a request, and its writes are recorded later.

use std::fs::File;

use super::{INSPECT, Recorder, State};
use crate::backup::BackupName;
use crate::error::Context as _;
use crate::inventory::Role;
use crate::location::is_hidden_name;
use crate::log::change_set::{Access, ChangeSet, NodeId};
use crate::log::record::{Event, Record};
use crate::mutant::Mutant;
use crate::nfs::FileSystem;
use crate::stat::{Attributes, SECOND, Time, Version, now};
use crate::{Caller, Error, FileId, Location, Result, Stat, is_unlinked, procfs};

/// The only file in the job's `--dir` that the job may change.
const REQUESTS: &str = "plurix-control/requests";
/// Maximum difference between a file server's clock and this host's until it has been measured.
const SKEW_MAX: Time = 60 * SECOND;
/// Maximum error of a measured difference.
const SKEW_TOLERANCE: Time = 2 * SECOND;

/// The ways in which the job has changed an object that predates the epoch. A rollback restores
/// only what the log shows as changed.
#[derive(PartialEq, Eq)]
struct KindsOfChange {
    contents: Access,
    has_new_attributes: bool,
}

impl KindsOfChange {
    /// Returns `None` if object `id` is unknown or new.
    fn of(changes: &ChangeSet, id: FileId) -> Option<Self> {
        let node = changes.get(id).filter(|node| !node.is_new())?;
        Some(Self {
            contents: node.access,
            has_new_attributes: node.has_new_attributes,
        })
    }
}

impl Recorder {
    /// Returns the node of a file or directory that the thread `caller` has open, and adds the node
    /// if the object is not known yet.
    ///
    /// Returns `None` if changes to the object need no undo records, because no rollback could
    /// reach it: it has no name, is a kernel file, or is visible only in a container. The
    /// `REQUESTS` file is exempt too.
    ///
    /// # Errors
    /// [`Error::Busy`] if another thread is changing the object's name, and `Error::Protected` if
    /// the object belongs to Plurix.
    pub(super) fn find_or_add_node(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        stat: &Stat,
    ) -> Result<Option<NodeId>> {
        if stat.links == 0 || self.file_system(file, stat) == FileSystem::Virtual {
            return Ok(None);
        }
        if let Some(node) = self.state().changes.find(stat.id) {
            return Ok(Some(node));
        }

        // Keep the job from renaming a directory until the path is recorded.
        let _rename_lock = self.rename_lock.read();
        let Some(location) = self.locate(caller, file) else {
            // Only the caller's container has mounted the file system.
            return Ok(None);
        };

        if self.is_requests_file(&location) {
            return Ok(None);
        }
        if is_deleted(&location) {
            return self.add_object_with_deleted_name(stat);
        }

        // The job must not change its `--dir`, unless the user has redirected its output there.
        let is_redirected_output = self.root.output(stat.id).is_some();
        if !is_redirected_output {
            self.hidden_files.check_unprotected(&location)?;
        }
        self.add_existing_object(stat, Some(location))
    }

    /// Returns whether `location` is the `REQUESTS` file. The job may run a command such as
    /// `plurix checkpoint`, whose append to that file is neither refused nor rolled back.
    fn is_requests_file(&self, location: &Location) -> bool {
        self.hidden_files.is_in_job_directory(location) && location.path().ends_with(REQUESTS)
    }

    /// Adds an object that has lost the name under which it was opened, if a rollback can still
    /// reach it: through a hard link that the program has made, or through a backup.
    fn add_object_with_deleted_name(&self, stat: &Stat) -> Result<Option<NodeId>> {
        if let Some(link) = self.other_name(stat.id.inode) {
            return self.add_existing_object(stat, Some(link));
        }
        // A rollback to an earlier checkpoint would bring the file back from its backup.
        let has_backup = self.backups.links(stat.id.device, stat.id.inode) > 0;
        if has_backup {
            self.add_existing_object(stat, None)
        } else {
            Ok(None)
        }
    }

    /// Adds an object that predates this epoch to the change set under `name`, and returns its
    /// node. Fails with `Error::Busy`, so that the call is retried, if another thread is changing
    /// `name`. The name is `None` for a deleted file that only a backup keeps alive.
    fn add_existing_object(&self, stat: &Stat, name: Option<Location>) -> Result<Option<NodeId>> {
        // A name in scratch space, such as `/tmp`, can be lost with the host, so a link outside it
        // is recorded too.
        let outside_link = self.link_outside_scratch_space(stat.id.inode);
        self.record_working_directory_once()?;

        let state = &mut *self.state();
        // Another thread may just have created the object, or moved it.
        if let Some(node) = state.changes.find(stat.id) {
            return Ok(Some(node));
        }
        if name.as_ref().is_some_and(|it| state.changes.is_pending(it)) {
            return Err(Error::Busy);
        }
        // Each record gives the object one name. The last one becomes its current location.
        if outside_link.is_some() {
            self.record(state, Record::Found(stat.id, stat.kind(), outside_link));
        }
        self.record(state, Record::Found(stat.id, stat.kind(), name));
        Ok(state.changes.find(stat.id))
    }

    /// Returns the known hard link to `inode` outside scratch space, if that link still exists.
    fn link_outside_scratch_space(&self, inode: u64) -> Option<Location> {
        let link = self.state().hard_links.anchors.get(&inode).cloned();
        link.filter(|link| self.root.refers_to(link, inode))
    }

    /// Records the identity of the job's working directory once per epoch, so that a rollback can
    /// notice if it runs in a copy of the directory.
    fn record_working_directory_once(&self) -> Result<()> {
        let is_recorded = self.state().changes[NodeId::WORKING].id.is_some();
        if !is_recorded && let Some(stat) = self.root.stat(&Location::default()).context(INSPECT)? {
            let found = Record::Found(stat.id, stat.kind(), Some(Location::default()));
            self.record(&mut self.state(), found);
        }
        Ok(())
    }

    /// Returns the path under which this process sees a `file` of the thread `caller`. If there are
    /// several, prefers one inside the job's working directory.
    ///
    /// Returns `None` if only the caller's container has mounted the file system, and warns once
    /// that such changes cannot be rolled back.
    pub(super) fn locate(&self, caller: &mut dyn Caller, file: &File) -> Option<Location> {
        let paths = caller.locate(file);
        let locations = paths.iter().map(|path| self.root.locate(path));
        // Only locations outside the working directory are absolute, and `false` sorts first.
        let is_outside = |location: &Location| location.path().has_root();
        if let Some(location) = locations.min_by_key(is_outside) {
            return Some(location);
        }

        // A checkpoint restores a container's own tmpfs and its overlays as a whole, and a change
        // to a read-only image is about to fail.
        let needs_no_rollback = rustix::fs::fstatfs(file).is_ok_and(|it| {
            matches!(it.f_type, libc::TMPFS_MAGIC | libc::OVERLAYFS_SUPER_MAGIC)
                || it.f_flags as u64 & libc::ST_RDONLY != 0
        });
        if !needs_no_rollback && self.container_warning.is_first() {
            let path = procfs::path_of(file).read_link().unwrap_or_default();
            self.warn(format!(
                "changes to {} cannot be rolled back, because only a container of the job has \
                 mounted its file system",
                path.display()
            ));
        }
        None
    }

    /// Prepares a change to an object. Claims the object if this is its first change in the epoch,
    /// and otherwise checks whether another process has changed it since the job's last change.
    ///
    /// The caller must have reserved the object, and `stat` must be current.
    pub(super) fn ensure_claimed(&self, node: NodeId, file: &File, stat: &Stat) -> Result<()> {
        if self.state().changes[node].is_claimed_or_new() {
            self.check_for_other_writers(stat);
            return Ok(());
        }
        self.claim_original_state(node, file, stat)
    }

    /// Records the *claim* of an object: the size, times and attributes that a rollback restores.
    /// Then notes the change for the next checkpoint, and in the log's marker file.
    fn claim_original_state(&self, node: NodeId, file: &File, stat: &Stat) -> Result<()> {
        let attributes = Attributes::read(file, stat);
        let is_on_file_server = self.file_system(file, stat) != FileSystem::Local;

        let mut state = self.state();
        if is_on_file_server {
            self.record_initial_clock_skew(&mut state, stat.id.device);
        }
        let claimed = Event::Claimed(stat.version, attributes);
        self.record(&mut state, Record::Object(stat.id, claimed));
        self.record_initial_sharing(&mut state, stat);

        // The change must wait until the claim is durable (invariant 1).
        self.journal.require_sync();

        // The next checkpoint's list of files and the marker concern only objects with a name.
        let Some(location) = state.changes.location(node) else {
            return Ok(());
        };

        // The next checkpoint must list the file as changed.
        if !stat.is_directory() {
            state
                .inventory_changes
                .on_changed(&self.scratch_space, &location, Role::Changed);
        }
        drop(state);

        // Store the log's position in a marker file, so that a resume from an older copy of the log
        // is detected. Temporary files are restored from the checkpoint, so they do not need that.
        if !self.scratch_space.is_temporary(&location) {
            self.marker.update_if_due(&self.root, &self.journal)?;
        }
        Ok(())
    }

    /// Records the widest possible skew for the clock of the file server of `device`, unless a skew
    /// is known. A rollback needs it to compare file timestamps with the job's clock.
    fn record_initial_clock_skew(&self, state: &mut State, device: u64) {
        if !state.changes.clocks.contains_key(&device) {
            self.record(state, Record::Clock(device, -SKEW_MAX..SKEW_MAX));
        }
    }

    /// Records `event`, which describes a change that the job is about to make to object `id`, and
    /// decides whether the change must wait until that record is durable.
    pub(super) fn announce_change(&self, id: FileId, event: Event) {
        let state = &mut *self.state();
        let kinds_before = KindsOfChange::of(&state.changes, id);
        // Recording the event also applies it to the object's node, which may add a kind.
        self.record(state, Record::Object(id, event));
        let is_first_of_its_kind = KindsOfChange::of(&state.changes, id) != kinds_before;

        let node = state.changes.get(id);
        assert!(
            node.is_none_or(|it| it.is_claimed_or_new()),
            "invariant 1: the object has no claim"
        );

        // While the job changes files frequently, the log is lazy: it is synced only periodically,
        // so a crash of the host can lose records. That is acceptable unless a rollback needs this
        // record to know what to restore, or to tell the job's change from those of other writers.
        let has_other_writers = node.is_some_and(|it| it.sharing.is_contended);
        let may_sync_later = self.journal.is_lazy() && !is_first_of_its_kind && !has_other_writers;
        if !may_sync_later {
            self.journal.require_sync();
        }

        // After many changes by the job alone, the other writers count as gone.
        self.count_own_change(state, id);
    }

    /// Records that a call of the job has changed object `id` from version `before` to `after`, so
    /// that a later difference from `after` reveals another process. On a file server, also updates
    /// the estimate of the clock skew.
    pub(super) fn record_own_version(&self, id: FileId, before: Version, after: Version) {
        let state = &mut *self.state();
        self.record(state, Record::Object(id, Event::Changed(after)));

        let has_fresh_status_time = after.changed != before.changed;
        if has_fresh_status_time {
            self.update_clock_skew(state, id.device, after.changed);
        }
    }

    /// Records new bounds on the clock skew of the file server of `device`, which has just assigned
    /// the timestamp `server_time`. Does nothing for a local device.
    fn update_clock_skew(&self, state: &mut State, device: u64, server_time: Time) {
        let Some(known_bounds) = state.changes.clocks.get(&device) else {
            return;
        };
        let skew = server_time - now();
        let new_bounds = skew - SKEW_TOLERANCE..skew + SKEW_TOLERANCE;
        // Ignore jitter, which would add a record to every change.
        let drift = (new_bounds.end - known_bounds.end).abs();
        if drift > SKEW_TOLERANCE / 2 {
            self.record(state, Record::Clock(device, new_bounds));
        }
    }

    /// Compares an object's current version (size and times) in `stat` with what the job's recorded
    /// changes explain, and records whether the job or another process has caused any difference
    /// (invariant 3). If another process has, also corrects the recorded position of the job's
    /// latest append. The caller must have reserved the object.
    pub(super) fn check_for_other_writers(&self, stat: &Stat) {
        // A `Mutant` is a deliberate bug that only tests enable.
        if Mutant::UncheckedVersion.is_active() {
            return;
        }
        let state = self.state();
        // Only an object that is claimed or new has a recorded version to compare with.
        let node = state
            .changes
            .get(stat.id)
            .filter(|it| it.is_claimed_or_new());
        let is_by_other_process = node.is_some_and(|it| !it.is_explained_by_job(stat.version));
        let has_unfinished_change = node.is_some_and(|it| it.unfinished_change.is_some());
        drop(state);

        if is_by_other_process {
            // Another process has written, which may have displaced the job's latest append.
            self.correct_last_append(stat);
            self.record_event(stat.id, Event::Foreign(stat.version));
        } else if has_unfinished_change {
            // The version is the result of a change that the job has announced.
            self.record_event(stat.id, Event::Changed(stat.version));
        } else {
            // Neither the size nor the modification time contradicts a record. Only the status
            // change time can still reveal another process.
            self.check_status_time(stat);
        }
    }

    /// Detects a file that another process may have overwritten without a visible change to its
    /// size and modification time, as `tar` does. The only trace is a status change time that the
    /// job does not explain. The file is then marked, so that a rollback treats its author as
    /// unknown.
    ///
    /// Call this before the job advances the status change time itself, which erases the trace.
    pub(super) fn check_status_time(&self, stat: &Stat) {
        // Fast-path writes that are not recorded yet would explain the time too. Another thread may
        // be moving them from this table to the change set, so look at the table first.
        if self.journal.table.has_unrecorded_changes(stat.id) {
            return;
        }

        let state = self.state();
        let is_suspect = state.changes.get(stat.id).is_some_and(|node| {
            let is_already_marked = node.is_unattributed;
            let looks_unchanged =
                node.is_claimed_or_new() && node.version.has_same_contents(stat.version);
            !is_already_marked && looks_unchanged && !state.changes.explains_status(node, stat)
        });
        drop(state);
        if is_suspect {
            self.record_event(stat.id, Event::Unattributed);
        }
    }

    /// Corrects the recorded position of the job's latest append to a file that another process has
    /// written too. If that process has appended first, the job's bytes are at a later offset, and
    /// a rollback would mistake the other's bytes for the job's.
    ///
    /// Does nothing if no append is unfinished, or if its bytes cannot be found in the file.
    fn correct_last_append(&self, stat: &Stat) {
        let state = self.state();
        let Some(change) = state
            .changes
            .get(stat.id)
            .and_then(|it| it.unfinished_change.clone())
        else {
            return;
        };
        let Some(location) = state.changes.location_of_file(stat.id) else {
            return;
        };
        drop(state);
        let Some(append) = change.find_append(&self.root, &location, stat.version.size) else {
            return;
        };

        // The file itself stays as it is. A `Foreign` event sets its recorded size, and attributes
        // the bytes that this adds or removes to another process.
        let record_foreign_size = |size: u64| {
            self.record_event(stat.id, Event::Foreign(stat.version.with_size(size)));
        };
        // Shrink the recorded size, which withdraws the job's bytes from their intended offset.
        record_foreign_size(append.intended.start);
        // Then grow it by the other process's bytes, and record the job's bytes after those.
        record_foreign_size(append.actual.start);
        self.record_own_append(stat.id, append.actual);
    }
}

/// Returns whether the program has deleted the open file whose path, according to `/proc`, is
/// `location`. Plurix may have carried out that deletion by moving the file to a hidden backup.
fn is_deleted(location: &Location) -> bool {
    let path = location.path();
    let name = path.file_name().unwrap_or_default();
    if is_hidden_name(name) {
        // A hidden file counts only if it is the backup of a deleted object, or `/proc` marks it
        // with " (deleted)". Any other one is Plurix's own, and has never been the program's.
        BackupName::decode(name).is_some() || crate::strip_deleted(path).is_some()
    } else {
        // This recognizes " (deleted)", and the name that NFS gives to a deleted open file.
        is_unlinked(path)
    }
}
