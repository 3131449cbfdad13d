//! Lets a job resume after another process has queried its SQLite database in WAL mode.
//!
//! The last process that closes such a database copies the *write-ahead log* into it, and deletes
//! that log. Each checkpoint therefore links the log among the backups. A writer appends to the log
//! first, so if the log is unchanged and the database has not changed after its deletion, the
//! database has only received the job's own pages. SQLite may copy these a second time.
//!
//! After any other change to the database, the job must not continue. Its log would override the
//! pages of the other process, and corrupt the database.

use std::fs;
use std::path::PathBuf;

use super::{Catalog, RangeLock, Recovery, Status, Usage};
use crate::log::change_set::ChangeSet;
use crate::{Error, FileId, Files, Location, Result, Root};

/// A write-ahead log that another process has copied into its database and deleted.
#[derive(Debug)]
pub(super) struct AppliedLog {
    pub(super) database: Location,
    pub(super) log: Location,
    pub(super) backup: PathBuf,
}

fn backup_name(log: FileId) -> String {
    format!("wal-{:x}", log.inode)
}

/// An open database in WAL mode at the checkpoint.
struct OpenDatabase<'a> {
    database: &'a Location,
    database_id: FileId,
    log: &'a Location,
    log_status: Status,
}

impl Catalog {
    /// Iterates over the SQLite databases that the program had open in WAL mode at the checkpoint,
    /// apart from scratch files. They are recognized by a read lock and an open file `NAME-wal`.
    fn open_databases(&self) -> impl Iterator<Item = OpenDatabase<'_>> {
        // A connection in WAL mode holds a read lock on its database until it is closed.
        let locked = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.lock == RangeLock::Read && !entry.is_scratch);
        locked.filter_map(|(database, entry)| {
            let name = database.path().file_name()?.to_str()?;
            let (log, log_entry) = self
                .entries
                .get_key_value(&database.sibling(&format!("{name}-wal")))?;
            (log_entry.usage == Usage::Open).then_some(OpenDatabase {
                database,
                database_id: entry.status.id,
                log,
                log_status: log_entry.status,
            })
        })
    }
}

impl OpenDatabase<'_> {
    /// Detects the one harmless change to this SQLite database: another process has only queried
    /// it, and on closing has merged the job's write-ahead log into it and deleted that log. In
    /// that case, returns the log with the hard link to it that the checkpoint has made, from which
    /// it can be put back. `changes` are the job's own changes since the checkpoint.
    fn find_applied_log(&self, root: &Root, changes: &ChangeSet) -> Option<AppliedLog> {
        let name = backup_name(self.log_status.id);
        let (backup, log_now) = changes
            .backup_directories
            .iter()
            .rev()
            .find_map(|directory| {
                let path = root.resolve(&changes.location(*directory)?).join(&name);
                Status::at(&path).map(|status| (path, status))
            })?;
        let database_now = Status::at(&root.resolve(self.database))?;

        let is_log_deleted = Status::at(&root.resolve(self.log)).is_none();
        // A writer would have appended to the log.
        let is_log_unchanged =
            log_now.size == self.log_status.size && log_now.modified == self.log_status.modified;
        // Deleting the log has set its ctime, so a database with no later ctime is unchanged since.
        let is_database_unchanged_since = database_now.id.is_same_inode(self.database_id)
            && changes.get(self.database_id).is_none()
            && database_now.changed <= log_now.changed;
        if !(is_log_deleted && is_log_unchanged && is_database_unchanged_since) {
            return None;
        }
        Some(AppliedLog {
            database: self.database.clone(),
            log: self.log.clone(),
            backup,
        })
    }
}

impl Files {
    /// Makes a hard link in a backup directory to the write-ahead log of each open SQLite database
    /// in `catalog`. Another process that queries the database while the job is down deletes that
    /// log, and a restore puts it back from this link.
    pub(crate) fn retain_write_ahead_logs(&self, catalog: &Catalog) -> Result<()> {
        for OpenDatabase {
            log, log_status, ..
        } in catalog.open_databases()
        {
            let name = backup_name(log_status.id);
            // A failed link is ignored. It only means that a restore reports such a query as a
            // conflict.
            let _ = self
                .recorder
                .store_backup(log, log_status.id.device, |directory| {
                    fs::hard_link(self.root.resolve(log), directory.path(name.as_ref()))
                })?;
        }
        Ok(())
    }
}

impl Recovery {
    /// Called for a `file` that would stay as another process has left it. Fails if the program had
    /// it open as an SQLite database in WAL mode, or as the log of one. The program's outdated log
    /// would override the other process's pages, so not even `--on-conflict` permits that.
    pub(super) fn check_write_ahead_log(&self, root: &Root, file: &Location) -> Result<()> {
        let mut databases = self.catalog.open_databases();
        let Some(open) = databases.find(|it| it.database == file || it.log == file) else {
            return Ok(());
        };
        Err(Error::Incompatible(format!(
            "cannot resume the program's connection to {}, because another process has that \
             database open or has changed it, and continuing would corrupt it; close it or put it \
             back as it was, or start over with a new --dir",
            root.describe(open.database)
        )))
    }

    /// Returns whether `file` belongs to the database of an [`AppliedLog`].
    pub(super) fn is_part_of_applied(&self, file: &Location) -> bool {
        let mut databases = self.applied_logs.iter().map(|it| it.database.path());
        databases.any(|it| crate::shared_paths::is_journal_of(file.path(), it))
    }

    /// Returns the logs that other processes have copied into their databases since the checkpoint.
    pub(super) fn find_applied_logs(&self, root: &Root, changes: &ChangeSet) -> Vec<AppliedLog> {
        let databases = self.catalog.open_databases();
        databases
            .filter_map(|it| it.find_applied_log(root, changes))
            .collect()
    }
}
