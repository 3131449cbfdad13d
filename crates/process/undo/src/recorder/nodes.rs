//! Adds the objects that the job is about to change to the change set.
//!
//! The *change set* has a *node* for each file or directory that the job has touched in this
//! *epoch*, the time since the last checkpoint.

use std::fs::File;

use libc::S_IFDIR;

use super::INSPECT;
use super::change_log::ChangeLog;
use super::hidden_files::HiddenFiles;
use super::locator::Locator;
use crate::backup::{BackupName, Backups};
use crate::error::Context as _;
use crate::location::is_hidden_name;
use crate::log::change_set::NodeId;
use crate::log::record::Record;
use crate::nfs::FileSystem;
use crate::{Caller, Error, FileId, Location, Result, Root, Stat, is_unlinked};

/// The only file in the job's `--dir` that the job may change.
const REQUESTS: &str = "plurix-control/requests";

/// Finds the node of an open file or directory, and records the name of an unknown object.
pub(super) struct NodeFinder<'a> {
    pub(super) root: &'a Root,
    pub(super) log: &'a ChangeLog,
    pub(super) backups: &'a Backups,
    pub(super) locator: &'a Locator,
    pub(super) hidden_files: &'a HiddenFiles,
}

impl NodeFinder<'_> {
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
    pub(super) fn find_or_add(
        &self,
        caller: &mut dyn Caller,
        file: &File,
        stat: &Stat,
    ) -> Result<Option<NodeId>> {
        if stat.links == 0 || self.log.file_system(file, stat) == FileSystem::Virtual {
            return Ok(None);
        }
        if let Some(node) = self.log.state().changes.find(stat.id) {
            return Ok(Some(node));
        }

        // Keep the job from renaming a directory until the path is recorded.
        let _rename_lock = self.locator.prevent_renames();
        let Some(location) = self.locator.locate(caller, file) else {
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
        if let Some(link) = self.log.other_name(stat.id.inode) {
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

        let state = &mut *self.log.state();
        // Another thread may just have created the object, or moved it.
        if let Some(node) = state.changes.find(stat.id) {
            return Ok(Some(node));
        }
        if name.as_ref().is_some_and(|it| state.changes.is_pending(it)) {
            return Err(Error::Busy);
        }
        // Each record gives the object one name. The last one becomes its current location.
        if outside_link.is_some() {
            self.log
                .record(state, Record::Found(stat.id, stat.kind(), outside_link));
        }
        self.log
            .record(state, Record::Found(stat.id, stat.kind(), name));
        Ok(state.changes.find(stat.id))
    }

    /// Returns the known hard link to `inode` outside scratch space, if that link still exists.
    fn link_outside_scratch_space(&self, inode: u64) -> Option<Location> {
        let link = self.log.state().hard_links.anchor(inode).cloned();
        link.filter(|link| self.root.refers_to(link, inode))
    }

    /// Records the identity of the job's working directory once per epoch, so that a rollback can
    /// notice if it runs in a copy of the directory.
    fn record_working_directory_once(&self) -> Result<()> {
        let is_recorded = self.log.state().changes[NodeId::WORKING].id.is_some();
        if !is_recorded && let Some(stat) = self.root.stat(&Location::default()).context(INSPECT)? {
            let found = Record::Found(stat.id, stat.kind(), Some(Location::default()));
            self.log.record(&mut self.log.state(), found);
        }
        Ok(())
    }

    /// Finds the current path of the open `directory` with the identity `id`, adds that path to the
    /// undo log, and returns it. Returns `None` if only the thread's container can see the
    /// directory. Fails with `Error::Protected` if the directory belongs to Plurix.
    pub(super) fn record_directory_location(
        &self,
        caller: &mut dyn Caller,
        directory: &File,
        id: FileId,
    ) -> Result<Option<Location>> {
        let Some(location) = self.locator.locate(caller, directory) else {
            return Ok(None);
        };
        self.hidden_files.check_unprotected(&location)?;
        let found = Record::Found(id, S_IFDIR, Some(location.clone()));
        self.log.record(&mut self.log.state(), found);
        Ok(Some(location))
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
