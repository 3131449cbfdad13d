//! Adds objects to the change set, claims them before their first change (invariant 1), and
//! notices the changes of other processes (invariant 3).

use std::fs::File;

use super::{INSPECT, Recorder, State};
use crate::backup::BackupName;
use crate::error::Context as _;
use crate::inventory::Role;
use crate::location::is_hidden_name;
use crate::log::change_set::{ChangeSet, NodeId};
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

impl Recorder {
    /// Returns the node (the entry in this epoch's change set) of a file or directory that the
    /// thread `caller` has open, and adds the node if the object is not known yet.
    ///
    /// Returns `None` if changes to the object need no undo records, because no rollback could
    /// reach it: it has no name, is a kernel file, or is visible only in a container.
    ///
    /// # Errors
    /// [`Error::Busy`] if another thread is changing the object's name.
    pub(super) fn introduce(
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
        let _paths = self.paths.read();
        let Some(location) = self.locate(caller, file) else {
            return Ok(None);
        };

        // The job may run a command such as `plurix checkpoint`, which appends its request to this
        // file. That append is neither refused nor rolled back.
        if self.is_in_job_directory(&location) && location.path().ends_with(REQUESTS) {
            return Ok(None);
        }
        let name = if is_deleted(&location) {
            // The name under which the file was opened is gone, but a hard link may remain.
            self.other_name(stat.id.inode)
        } else {
            // The job must not change its `--dir`, unless the user has redirected its output there.
            if self.root.output(stat.id).is_none() {
                self.check_unprotected(&location)?;
            }
            Some(location)
        };

        // A deleted file still matters while it has a backup, because a rollback to an earlier
        // checkpoint would bring it back.
        if name.is_none() && self.backups.links(stat.id.device, stat.id.inode) == 0 {
            return Ok(None);
        }
        self.record_found(stat, name)
    }

    /// Adds an object that predates this epoch to the change set under `name`, and returns its
    /// node. Fails with `Error::Busy`, so that the call is retried, if another thread is changing
    /// `name`.
    fn record_found(&self, stat: &Stat, name: Option<Location>) -> Result<Option<NodeId>> {
        // An anchor is a hard link to the file outside scratch space. It is recorded too, if it
        // still exists, because a name in scratch space can be lost with the host.
        let anchor = self.state().hard_links.anchors.get(&stat.id.inode).cloned();
        let anchor = anchor.filter(|it| self.root.refers_to(it, stat.id.inode));
        self.record_working_directory()?;

        let state = &mut *self.state();
        // Another thread may just have created the object, or moved it.
        if let Some(node) = state.changes.find(stat.id) {
            return Ok(Some(node));
        }
        if name.as_ref().is_some_and(|it| state.changes.is_pending(it)) {
            return Err(Error::Busy);
        }
        if anchor.is_some() {
            self.record(state, Record::Found(stat.id, stat.kind(), anchor));
        }
        self.record(state, Record::Found(stat.id, stat.kind(), name));
        Ok(state.changes.find(stat.id))
    }

    /// Records the identity of the job's working directory once per epoch, so that a rollback can
    /// notice if it runs in a copy of the directory.
    fn record_working_directory(&self) -> Result<()> {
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
        // Locations inside the working directory are relative, so they sort first.
        if let Some(location) = locations.min_by_key(|it| it.path().has_root()) {
            return Some(location);
        }

        // A container's own tmpfs ends with the container, so its files need no rollback.
        let is_tmpfs = rustix::fs::fstatfs(file).is_ok_and(|it| it.f_type == libc::TMPFS_MAGIC);
        if !is_tmpfs && self.warnings.container.is_first() {
            let path = procfs::path_of(file).read_link().unwrap_or_default();
            self.warn(format!(
                "changes to {} cannot be rolled back, because only a container of the job has \
                 mounted its file system",
                path.display()
            ));
        }
        None
    }

    /// Prepares the first change to an object in this epoch, by recording its *claim*: the size,
    /// times and attributes that a rollback restores. If the object is already claimed, or the job
    /// has created it in this epoch, only checks whether another process has changed it since.
    ///
    /// The caller must have reserved the object, and `stat` must be current.
    pub(super) fn claim(&self, node: NodeId, file: &File, stat: &Stat) -> Result<()> {
        if self.state().changes[node].is_tracked() {
            self.verify(stat);
            return Ok(());
        }
        let attributes = Attributes::read(file, stat);
        let has_own_clock = self.file_system(file, stat) != FileSystem::Local;

        let mut state = self.state();

        // A rollback compares file timestamps with the job's clock. Assume the widest skew for a
        // file server until `confirm` has measured it.
        if has_own_clock && !state.changes.clocks.contains_key(&stat.id.device) {
            self.record(
                &mut state,
                Record::Clock(stat.id.device, -SKEW_MAX..SKEW_MAX),
            );
        }
        let claimed = Event::Claimed(stat.version, attributes);
        self.record(&mut state, Record::Object(stat.id, claimed));
        self.on_claimed(&mut state, stat);

        // The change must wait until the claim is durable (invariant 1).
        self.journal.require();

        // The rest concerns paths, so it does not apply to a file without a name.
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

        // The marker file has the position of the log, and reveals a resume from an outdated log.
        // Temporary files are restored from the checkpoint, so they do not need it.
        if !self.scratch_space.is_temporary(&location) {
            self.marker.advance(&self.root, &self.journal)?;
        }
        Ok(())
    }

    /// Records `event`, which describes a change that the job is about to make to object `id`, and
    /// decides whether the change must wait until that record is durable.
    ///
    /// It must wait, except under a lazy lease, where changes share periodic syncs (invariant 2).
    /// Even then, it waits if the record extends the claim (the saved state) of an object that
    /// predates the epoch, or if the object is *contended*: other processes change it too.
    pub(super) fn announce(&self, id: FileId, event: Event) {
        // A rollback restores only the aspects (contents, attributes) that the job is known to have
        // changed. The first record for an aspect therefore extends the claim.
        let changed_aspects = |state: &State| {
            let old = state.changes.get(id).filter(|node| !node.is_new())?;
            Some((old.access, old.has_new_attributes))
        };
        let state = &mut *self.state();
        let aspects_before = changed_aspects(state);
        self.record(state, Record::Object(id, event));
        let extends_claim = changed_aspects(state) != aspects_before;

        let node = state.changes.get(id);
        assert!(
            node.is_none_or(|it| it.is_tracked()),
            "invariant 1: the object has no claim"
        );
        let is_contended = node.is_some_and(|it| it.sharing.is_contended);
        if !self.is_lazy() || extends_claim || is_contended {
            self.journal.require();
        }
        self.on_own_change(state, id);
    }

    /// Records that a call of the job has changed object `id` from version `before` to `after`, so
    /// that a later difference from `after` reveals another process. On a file server, also updates
    /// the estimate of the clock skew.
    pub(super) fn confirm(&self, id: FileId, before: Version, after: Version) {
        let state = &mut *self.state();
        self.record(state, Record::Object(id, Event::Changed(after)));

        // Only devices with a server are in `clocks`. A status change time that the server has just
        // assigned shows how far its clock is from ours.
        if let Some(known) = state.changes.clocks.get(&id.device)
            && after.changed != before.changed
        {
            let skew = after.changed - now();
            let measured = skew - SKEW_TOLERANCE..skew + SKEW_TOLERANCE;
            // Ignore jitter, which would add a record to every change.
            if (measured.end - known.end).abs() > SKEW_TOLERANCE / 2 {
                self.record(state, Record::Clock(id.device, measured));
            }
        }
    }

    /// Compares an object's current version (size and times) in `stat` with what the job's recorded
    /// changes explain, and records whether the job or another process has caused any difference
    /// (invariant 3). The caller must have reserved the object.
    pub(super) fn verify(&self, stat: &Stat) {
        // A `Mutant` is a deliberate bug that only tests enable.
        if Mutant::UncheckedVersion.is_active() {
            return;
        }
        let state = self.state();
        let node = state.changes.get(stat.id).filter(|it| it.is_tracked());
        let is_foreign = node.is_some_and(|it| !it.explains(stat.version));
        let has_unconfirmed_change = node.is_some_and(|it| it.change.is_some());
        drop(state);

        if is_foreign {
            // Another process has written, which may have displaced the job's latest append.
            self.record_last_append(stat);
            self.record_event(stat.id, Event::Foreign(stat.version));
        } else if has_unconfirmed_change {
            // The version is the result of the job's announced change.
            self.record_event(stat.id, Event::Changed(stat.version));
        } else {
            // Only the status change time can still reveal another process.
            self.verify_status(stat);
        }
    }

    /// Detects a file that another process may have overwritten without a visible change to its
    /// size and modification time, as `tar` does. The only trace is a status change time that the
    /// job does not explain. The file is then marked, so that a rollback treats its author as
    /// unknown.
    ///
    /// Call this before the job advances the status change time itself, which erases the trace.
    pub(super) fn verify_status(&self, stat: &Stat) {
        let is_suspect = |changes: &ChangeSet| {
            changes.get(stat.id).is_some_and(|node| {
                node.is_tracked()
                    && !node.is_unattributed
                    && node.version.has_same_contents(stat.version)
                    && !changes.explains_status(node, stat)
            })
        };

        // Fast-path writes that are still only in the file's grant would explain the time too. They
        // move from the grant to the change set, so checking in this order cannot miss them.
        if !self.has_unrecorded_changes(stat.id) && is_suspect(&self.state().changes) {
            self.record_event(stat.id, Event::Unattributed);
        }
    }

    /// Corrects the recorded position of the job's latest append to a file that another process has
    /// written too. If that process has appended first, the job's bytes are at a later offset, and
    /// a rollback would mistake the other's bytes for the job's.
    ///
    /// Does nothing if no append is unconfirmed, or if its bytes cannot be found in the file.
    fn record_last_append(&self, stat: &Stat) {
        let state = self.state();
        let Some(change) = state.changes.get(stat.id).and_then(|it| it.change.clone()) else {
            return;
        };
        let Some(location) = state.changes.location_of_file(stat.id) else {
            return;
        };
        drop(state);
        let Some(append) = change.find_append(&self.root, &location, stat.version.size) else {
            return;
        };

        // A `Foreign` event sets the known size without crediting the job. The first one shrinks
        // it, which cancels the job's bytes at the intended offset. The second one moves it past
        // the other process's bytes, to where the append really starts.
        for size in [append.intended.start, append.actual.start] {
            self.record_event(stat.id, Event::Foreign(stat.version.with_size(size)));
        }
        self.confirm_append(stat.id, append.actual);
    }
}

/// Returns whether the program has deleted the open file whose path, according to `/proc`, is
/// `location`. Plurix may have carried out that deletion by moving the file to a hidden backup.
fn is_deleted(location: &Location) -> bool {
    let path = location.path();
    let name = path.file_name().unwrap_or_default();
    if is_hidden_name(name) {
        // The file is a backup, or has been unlinked. Any other hidden file is Plurix's own, and
        // has never been the program's.
        BackupName::decode(name).is_some() || crate::strip_deleted(path).is_some()
    } else {
        is_unlinked(path)
    }
}
