//! Re-creates files from a checkpoint.
//!
//! A *scratch* file or directory is local to one host. When the job moves, the copy on its former
//! host is *abandoned*. A *draft* is a re-created file that still has a hidden, temporary name.
//! The `Catalog` is the checkpoint's list of files, with one `Entry` for each name. A restore first
//! *rolls back* the job's changes after the checkpoint, and then re-creates what is still missing.
//!
//! Temporary directories are shared with other users and jobs. A file is therefore only removed if
//! the job knows its inode, a name is only taken if it is free, and a directory that belonged to
//! the user at the checkpoint is only used if it still does.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use rustix::fs::{CWD, MemfdFlags, memfd_create};
use serde::{Deserialize, Serialize};

use super::scratch_directories::create_or_mount_directory;
use super::{Catalog, Entry, InodeNumbers, Recovery, Role, Status, is_own};
use crate::access::create_private;
use crate::error::{Context as _, Error, Result};
use crate::log::record::{Note, Record};
use crate::rollback::Context;
use crate::warnings::name_first;
use crate::{FileId, Files, Host, LoadPages, Location, OnConflict, Policy, Root, Unsynced};

/// Number of files in one undo record.
const BATCH_FILES: usize = 1024;

/// A change of the inodes that the job owns. It stays in the undo log until a checkpoint has it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Relocation {
    /// The files were not rolled back, because they are on another host.
    Abandoned(Vec<(Location, FileId)>, SystemTime),
    Recreated(Vec<(Location, FileId)>),
    /// A rollback changes the status of the files, and then removes the records that explain this.
    RolledBack(Vec<(Location, FileId)>),
}

impl Catalog {
    /// Updates the checkpoint's list of files with what a restore has done to some of them.
    /// `relocation` names the files, which were abandoned, re-created or rolled back.
    pub(super) fn apply_relocation(&mut self, relocation: &Relocation) {
        let (Relocation::Abandoned(files, _)
        | Relocation::Recreated(files)
        | Relocation::RolledBack(files)) = relocation;
        for (file, id) in files {
            if let Some(entry) = self.entries.get_mut(file) {
                // The restore changes the ctime, so it no longer reveals writes by other processes.
                entry.status.changed = None;
            }
            match relocation {
                Relocation::RolledBack(_) => {}
                Relocation::Abandoned(_, time) => {
                    // Remember the copy and the time, so that it is recognized as outdated if the
                    // job returns to that host.
                    self.abandoned.add_copy(file, *id, *time);
                }
                Relocation::Recreated(_) => self.on_recreated(file, *id),
            }
        }
    }

    /// Notes that `file` has been re-created with the identity `id`.
    fn on_recreated(&mut self, file: &Location, id: FileId) {
        // The new file may reuse the inode of an abandoned one.
        self.abandoned.forget_copy(file, id);
        if let Some(entry) = self.entries.get_mut(file) {
            entry.status.id = id;
            self.has_moved |= entry.is_scratch && entry.stored.is_some();
        }
    }

    /// Iterates over the scratch directories. Each precedes its subdirectories.
    pub(super) fn scratch_directories(
        &self,
    ) -> impl DoubleEndedIterator<Item = (&Location, &Entry)> {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.is_scratch && entry.status.kind() == libc::S_IFDIR)
    }

    /// Returns whether another user may have planted the scratch directory `location`: it is not
    /// the inode from the checkpoint, is in a world-writable directory, and does not belong to this
    /// user.
    fn may_be_planted(&self, root: &Root, location: &Location) -> bool {
        let path = root.resolve(location);
        let Some(now) = Status::at(&path) else {
            return false;
        };
        let then = self.entries.get(location);
        if then.is_some_and(|entry| entry.status.id.is_same_inode(now.id)) {
            return false;
        }
        // A sticky directory, such as `/tmp`, is meant to be shared.
        if now.mode & libc::S_ISVTX != 0 {
            return false;
        }
        let parent = Status::at(&path.join(".."));
        let has_public_parent = parent.is_some_and(|parent| parent.mode & libc::S_IWOTH != 0);
        has_public_parent && !is_own(&path)
    }

    /// Warns of scratch directories that another user may have planted. This is no error, because
    /// the owner may be root, which a user namespace does not reveal.
    pub(super) fn warn_of_foreign_directories(&self, root: &Root, host: &dyn Host) {
        let listed = self.scratch_directories().map(|(location, _)| location);
        let mut foreign = Vec::new();
        for location in BTreeSet::from_iter(listed.chain(&self.scratch_space.named)) {
            if self.may_be_planted(root, location) {
                foreign.push(root.describe(location));
            }
        }
        if let Some(directory) = name_first(&foreign) {
            host.warn(format!(
                "{directory} belongs to another user, who can read and replace the program's \
                 scratch files; unless that user is root, choose another TMPDIR"
            ));
        }
    }

    /// Records that a restore has abandoned, re-created or rolled back `files`, both in the list of
    /// files and durably in the undo log, so that another restore from the same checkpoint knows
    /// it. `make_record` builds the record for each batch of files.
    pub(super) fn log_relocation(
        &mut self,
        context: &Context<'_>,
        files: &[(Location, FileId)],
        make_record: impl Fn(Vec<(Location, FileId)>) -> Relocation,
    ) -> Result<()> {
        for batch in files.chunks(BATCH_FILES) {
            let relocation = make_record(batch.to_vec());
            self.apply_relocation(&relocation);
            context
                .journal
                .append(&Record::Note(Note::Relocated(relocation)));
            context.journal.sync()?;
        }
        Ok(())
    }

    /// Creates the checkpoint's scratch directories that this host lacks, and returns them. They
    /// have mode 0700 until the caller has filled them. Also logs that previously abandoned
    /// directories are in use again.
    fn recreate_directories(&mut self, context: &Context<'_>) -> Result<Vec<Location>> {
        let root = context.root;
        let mut created = Vec::new();
        for (location, entry) in self.scratch_directories() {
            if let Some(now) = Status::at(&root.resolve(location)) {
                entry.check_not_planted(root, location, now)?;
            } else {
                create_or_mount_directory(root, location)?;
                created.push(location.clone());
            }
        }

        self.log_reused_directories(context)?;
        Ok(created)
    }

    /// Logs that the job again uses the scratch directories that it has once abandoned. A later
    /// restore would otherwise delete them as outdated copies. Logging a directory's present inode
    /// as re-created removes that inode from the list of such copies.
    fn log_reused_directories(&mut self, context: &Context<'_>) -> Result<()> {
        let root = context.root;
        let mut in_use_again = Vec::new();
        for (location, _) in self.scratch_directories() {
            if self.abandoned.contains(location) {
                let now = Status::at(&root.resolve(location)).unwrap_or_default();
                in_use_again.push((location.clone(), now.id));
            }
        }
        self.log_relocation(context, &in_use_again, Relocation::Recreated)?;
        Ok(())
    }

    /// Updates each entry with the `FileId` that its file has after the restore, and makes the next
    /// checkpoint examine and store the file again.
    ///
    /// A database (a file written under locks) whose mtime differs from the checkpoint's is also
    /// marked as *contended*, so that the job expects other writers.
    fn refresh_identities(&mut self, files: &Files) {
        for (file, entry) in &mut self.entries {
            let now = Status::at(&files.root.resolve(file)).unwrap_or_default();
            let is_database = entry.uses_locks;
            if is_database && now.modified != entry.status.modified {
                files.recorder.state().other_writers.mark_contended(now.id);
            }
            entry.status.id = now.id;
            entry.stored = None;
            entry.is_touched = true;
        }
    }

    /// Informs the recorder of the files that were in `TMPDIR` at the job's start (staged) and are
    /// now missing, so that it stops the job if the program looks for one.
    fn note_lost_staged_files(&mut self, files: &Files, policy: &Policy) {
        if policy.on_conflict != OnConflict::Stop {
            // With `--on-conflict`, the user accepts the loss.
            self.unlisted.remove_missing(&files.root);
        }
        files.recorder.state().lost_staged_files = self.unlisted.find_missing(&files.root);
    }
}

impl Entry {
    /// Fails if another user may have planted something in place of the scratch directory that this
    /// entry describes, to read or replace the program's files. `now` is the status of what is at
    /// `location`.
    fn check_not_planted(&self, root: &Root, location: &Location, now: Status) -> Result<()> {
        let parent = fs::metadata(root.resolve(&location.parent()));
        let can_others_plant =
            parent.is_ok_and(|parent| parent.mode() & (libc::S_IWGRP | libc::S_IWOTH) != 0);
        if !can_others_plant {
            return Ok(());
        }

        let was_own = self.is_own;
        let has_changed_owner = || was_own && !is_own(&root.resolve(location));
        if now.kind() != libc::S_IFDIR || has_changed_owner() {
            return Err(Error::Incompatible(format!(
                "cannot restore the program's files in {}: it is not a directory that belongs to \
                 you; remove it, or resume the job on another host",
                root.describe(location)
            )));
        }
        Ok(())
    }

    /// Re-creates the regular file, symbolic link or named pipe that this entry of the checkpoint
    /// describes, at the unused `path`. `name` is for errors.
    fn create(&self, path: &Path, name: &str, load_pages: &mut LoadPages<'_>) -> Result<()> {
        let action = format!("re-create {name}");
        match self.status.kind() {
            libc::S_IFLNK => std::os::unix::fs::symlink(&self.target, path).context(action),
            libc::S_IFIFO => {
                rustix::fs::mkfifoat(CWD, path, self.status.mode.into()).context(action)
            }
            _ => self.fill(&create_private(path).context(&action)?, &action, load_pages),
        }
    }

    /// Fetches this file's contents from the checkpoint, and passes them to `write` in parts, each
    /// with its file offset. Omits holes, and does nothing if the contents are not stored.
    pub(super) fn load(
        &self,
        load_pages: &mut LoadPages<'_>,
        mut write: impl FnMut(u64, &[u8]),
    ) -> Result<()> {
        let Some(stored) = &self.stored else {
            return Ok(());
        };
        load_pages(&stored.pages(), &mut |range, bytes| {
            // A checkpoint stores a file like memory, in a range of addresses.
            let offset = (range.start - stored.addresses.start).min(self.status.size);
            // Cut off the padding of the last page.
            let count = bytes.len().min((self.status.size - offset) as usize);
            write(offset, &bytes[..count]);
        })
    }

    /// Gives the empty `file` the contents, modification time and permissions that this entry had
    /// at the checkpoint. `action` describes the operation in errors.
    fn fill(&self, file: &File, action: &str, load_pages: &mut LoadPages<'_>) -> Result<()> {
        let Status {
            size,
            mode,
            modified,
            ..
        } = self.status;
        // The callback cannot return an error, so `written` retains the first one.
        let mut written = file.set_len(size);
        self.load(load_pages, |offset, bytes| {
            if written.is_ok() {
                written = file.write_all_at(bytes, offset);
            }
        })?;
        written.context(action)?;
        if let Some(time) = modified {
            file.set_modified(time).context(action)?;
        }
        file.set_permissions(PermissionsExt::from_mode(mode & 0o777))
            .context(action)
    }
}

impl Recovery {
    /// Checks before a rollback that no other user has planted one of the checkpoint's scratch
    /// directories. Also creates the missing ones that the program has not made itself, such as
    /// `TMPDIR`. The others are re-created after the rollback.
    pub(super) fn prepare_scratch_directories(&self, root: &Root) -> Result<()> {
        for (location, entry) in self.catalog.scratch_directories() {
            // The rollback must first undo the job's rename or deletion of the directory.
            if self.was_renamed_or_deleted_by_job(location) {
                continue;
            }
            if let Some(now) = Status::at(&root.resolve(location)) {
                entry.check_not_planted(root, location, now)?;
                continue;
            }
            // The program has not made a `Parent`, which is listed only for the files below it.
            let is_mere_parent = entry.role == Role::Parent;
            // A directory whose parent is missing too is created after the rollback.
            if is_mere_parent && root.resolve(&location.parent()).exists() {
                create_or_mount_directory(root, location)?;
            }
        }
        Ok(())
    }

    /// Re-creates the files and directories that are still missing after the rollback from the
    /// checkpoint. Returns in-memory copies of the files that cannot be put in place, such as
    /// another host's system libraries, for the program to open instead.
    pub(crate) fn restore_missing(
        &mut self,
        context: &Context<'_>,
        load_pages: &mut LoadPages<'_>,
    ) -> Result<BTreeMap<Location, Arc<File>>> {
        let root = context.root;
        let new_directories = self.catalog.recreate_directories(context)?;
        self.merged_logs.restore(root)?;

        // Drafts are the temporary names of re-created files, and are removed even after an error.
        let mut drafts = Vec::new();
        let recreated = self.recreate_files(context, load_pages, &mut drafts);
        for draft in drafts {
            let _ = fs::remove_file(draft);
        }
        recreated?;

        // A directory may have been read-only, so it gets its mode only after its entries exist.
        self.restore_directory_modes(root, &new_directories)?;
        self.create_substitutes(root, load_pages)
    }

    /// Gives `directories`, in which each precedes its subdirectories, their modes from the
    /// checkpoint.
    fn restore_directory_modes(&self, root: &Root, directories: &[Location]) -> Result<()> {
        // Start with the subdirectories, because the mode of a parent may deny access to them.
        for directory in directories.iter().rev() {
            let mode = PermissionsExt::from_mode(self.catalog.entries[directory].status.mode);
            let changed = fs::set_permissions(root.resolve(directory), mode);
            changed.context(format_args!(
                "re-create the directory {}",
                root.describe(directory)
            ))?;
        }
        Ok(())
    }

    /// Loads the `substituted` files from the checkpoint into memfds. These are inputs, such as
    /// system libraries, that this host lacks or has in another version. The restored program gets
    /// the memfd instead of the file that it had open.
    fn create_substitutes(
        &self,
        root: &Root,
        load_pages: &mut LoadPages<'_>,
    ) -> Result<BTreeMap<Location, Arc<File>>> {
        let mut substitutes = BTreeMap::new();
        for file in &self.substituted {
            let action = format!("restore a copy of {}", root.describe(file));
            let copy =
                File::from(memfd_create("plurix-copy", MemfdFlags::CLOEXEC).context(&action)?);
            self.catalog.entries[file].fill(&copy, &action, load_pages)?;
            substitutes.insert(file.clone(), copy.into());
        }
        Ok(substitutes)
    }

    /// Ends a restore: updates the list of files to what is now on disk, and hands it to `files` as
    /// the basis of the next checkpoint. `saved` is the unmodified list from the restored
    /// checkpoint.
    ///
    /// Also informs `files` of what has changed while the job was down: merged SQLite logs, files
    /// that are lost from `TMPDIR`, and inode numbers. `policy` may accept the lost files.
    pub(crate) fn finish(mut self, files: &mut Files, policy: &Policy, saved: &Catalog) {
        self.catalog.refresh_identities(files);
        if !self.merged_logs.is_empty() {
            // Another process has merged a write-ahead log into its database. A second rollback to
            // this checkpoint could no longer verify that database, so request a new checkpoint.
            files.recorder.state().other_writers.request_checkpoint();
        }
        self.catalog.note_lost_staged_files(files, policy);
        // The program must continue to see the old inode numbers of re-created files.
        self.catalog.numbers = InodeNumbers::new(saved, &self.catalog);
        files.numbers = self.catalog.numbers.clone();
        files.inventory.lock().catalog = self.catalog;
    }

    /// Returns one existing path of each listed file that has several hard links.
    fn surviving_hard_links(&self, root: &Root) -> BTreeMap<FileId, PathBuf> {
        let mut paths = BTreeMap::new();
        for (file, entry) in &self.catalog.entries {
            if entry.status.links > 1 && !self.missing.contains(file) {
                paths.insert(entry.status.id, root.resolve(file));
            }
        }
        paths
    }

    /// Writes each `missing` file from the checkpoint under a hidden name next to its real one.
    /// Adds these drafts to `drafts` and to `unsynced`, and returns the real name and the new
    /// identity of each file.
    fn write_drafts(
        &self,
        context: &Context<'_>,
        load_pages: &mut LoadPages<'_>,
        drafts: &mut Vec<PathBuf>,
        unsynced: &mut Unsynced,
    ) -> Result<Vec<(Location, FileId)>> {
        let root = context.root;
        let mut paths_by_old_id = self.surviving_hard_links(root);
        let mut new_ids = Vec::new();
        for (index, file) in self.missing.iter().enumerate() {
            // Fail if the job may be running on another host by now.
            context.host.check_lease()?;
            let entry = &self.catalog.entries[file];
            let name = root.describe(file);
            let draft = root.resolve(&file.sibling(&root.history.hidden_name(index)));
            // An interrupted restore may have left the draft.
            let _ = fs::remove_file(&draft);
            drafts.push(draft.clone());

            // Names that were hard links to one file must be so again. The other link is a
            // surviving name or an earlier draft.
            let old_id = entry.status.id;
            if let Some(other_link) = paths_by_old_id.get(&old_id) {
                fs::hard_link(other_link, &draft).context(format_args!("re-create {name}"))?;
            } else {
                entry.create(&draft, &name, load_pages)?;
            }
            paths_by_old_id.insert(old_id, draft.clone());
            new_ids.push((file.clone(), Status::at(&draft).unwrap_or_default().id));
            unsynced.add(&draft);
        }
        Ok(new_ids)
    }

    /// Re-creates the `missing` files from the checkpoint. Each is written under a hidden name,
    /// which is added to `drafts` for the caller to remove. It gets its real name only once it is
    /// synced and its inode is logged, so that a restore after an interruption finds no partial or
    /// unknown file.
    fn recreate_files(
        &mut self,
        context: &Context<'_>,
        load_pages: &mut LoadPages<'_>,
        drafts: &mut Vec<PathBuf>,
    ) -> Result<()> {
        let root = context.root;
        let mut unsynced = Unsynced::default();
        let new_ids = self.write_drafts(context, load_pages, drafts, &mut unsynced)?;
        self.warn_of_unshared_files(context);
        unsynced.sync()?;
        self.catalog
            .log_relocation(context, &new_ids, Relocation::Recreated)?;

        for (file, draft) in self.missing.iter().zip(drafts) {
            // Unlike a rename, a link fails if another process has taken the name meanwhile.
            let linked = fs::hard_link(draft, root.resolve(file));
            linked.context(format_args!("re-create {}", root.describe(file)))?;
            unsynced.add(&root.resolve(&file.parent()));
        }
        unsynced.sync()
    }

    /// Warns if a file that must be re-created is not a scratch file. All hosts should see such a
    /// file, so its absence suggests that its directory is not on a shared file system.
    fn warn_of_unshared_files(&self, context: &Context<'_>) {
        // SQLite deletes its auxiliary files when another process merges the write-ahead log.
        let is_unexpected = |file: &&Location| {
            !self.catalog.entries[*file].is_scratch && !self.merged_logs.has_database_of(file)
        };
        let unexpected = self.missing.iter().filter(is_unexpected);
        let names = Vec::from_iter(unexpected.map(|file| context.root.describe(file)));
        if let Some(file) = name_first(&names) {
            context.host.warn(format!(
                "{file} is missing on this host, and is re-created from the checkpoint; unless it \
                 was deleted, its directory is not shared between the hosts"
            ));
        }
    }
}
