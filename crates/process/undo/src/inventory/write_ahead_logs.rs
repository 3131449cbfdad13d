//! Lets a job resume after another process has queried its SQLite database in WAL mode.
//!
//! The last process that closes such a database copies the *write-ahead log* into it, and deletes
//! that log. Each checkpoint therefore links the log among the backups. A writer appends to the log
//! first, so if the log is unchanged and the database has not changed after its deletion, the
//! database has only received the job's own pages. SQLite may copy these a second time.
//!
//! After any other change to the database, the job must not continue. Its log would override the
//! pages of the other process, and corrupt the database.
//!
//! *Backups* are files that Plurix retains for a restore, in hidden directories on the same file
//! system as the originals.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use super::{Entry, RangeLock, Status, Usage};
use crate::error::Context as _;
use crate::log::change_set::ChangeSet;
use crate::{Error, FileId, Location, Recorder, Result, Root};

/// A write-ahead log that another process has copied into its database and deleted.
#[derive(Debug)]
struct MergedLog {
    database: Location,
    log: Location,
    backup: PathBuf,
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

/// The SQLite databases in a checkpoint's list of files that the program had open in WAL mode.
pub(crate) struct OpenDatabases<'a> {
    entries: &'a BTreeMap<Location, Entry>,
}

impl<'a> OpenDatabases<'a> {
    pub(super) fn new(entries: &'a BTreeMap<Location, Entry>) -> Self {
        Self { entries }
    }

    /// Makes a hard link in a backup directory to the write-ahead log of each open SQLite database.
    /// Another process that queries the database while the job is down deletes that
    /// log, and a restore puts it back from this link.
    pub(crate) fn retain_write_ahead_logs(&self, recorder: &Recorder) -> Result<()> {
        for database in self.iter() {
            let (log, log_id) = (database.log, database.log_status.id);
            let name = backup_name(log_id);
            // `store_backup` passes a backup directory on the log's device to the closure. Its
            // outer error is a failure of the undo log, and its inner result is that of the link.
            let link_result = recorder.store_backup(log, log_id.device, |directory| {
                fs::hard_link(recorder.root.resolve(log), directory.path(name.as_ref()))
            })?;
            // A failed link is tolerated. A restore then reports such a query as a conflict.
            drop(link_result);
        }
        Ok(())
    }

    /// Iterates over the SQLite databases that the program had open in WAL mode at the checkpoint,
    /// apart from scratch files. They are recognized by a read lock and an open file `NAME-wal`.
    fn iter(&self) -> impl Iterator<Item = OpenDatabase<'_>> {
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

    /// Fails if the program had `file` open as an SQLite database in WAL mode, or as the log of
    /// one. Call this for a file that would keep another process's changes: the program's outdated
    /// log would override those pages, which not even `--on-conflict` permits.
    pub(super) fn check_not_part_of_any(&self, root: &Root, file: &Location) -> Result<()> {
        let mut databases = self.iter();
        let Some(open) = databases.find(|open| open.database == file || open.log == file) else {
            return Ok(());
        };
        Err(Error::Incompatible(format!(
            "cannot resume the program's connection to {}, because another process has that \
             database open or has changed it, and continuing would corrupt it; close it or put it \
             back as it was, or start over with a new --dir",
            root.describe(open.database)
        )))
    }

    /// Returns the logs that other processes have copied into their databases since the checkpoint.
    pub(super) fn find_merged_logs(&self, root: &Root, changes: &ChangeSet) -> MergedLogs {
        let logs = self
            .iter()
            .filter_map(|it| it.find_merged_log(root, changes));
        MergedLogs {
            logs: logs.collect(),
        }
    }
}

impl OpenDatabase<'_> {
    /// Returns the path and the present status of the hard link to the log that a checkpoint has
    /// made. Prefers the latest backup directory.
    fn find_backup_of_log(&self, root: &Root, changes: &ChangeSet) -> Option<(PathBuf, Status)> {
        let name = backup_name(self.log_status.id);
        let mut latest_first = changes.backup_directories.iter().rev();
        latest_first.find_map(|directory| {
            let path = root.resolve(&changes.location(*directory)?).join(&name);
            Status::at(&path).map(|status| (path, status))
        })
    }

    /// Detects the one harmless change to this SQLite database: another process has only queried
    /// it, and on closing has merged the job's write-ahead log into it and deleted that log. In
    /// that case, returns the log with the hard link to it that the checkpoint has made, from which
    /// it can be put back. `changes` are the job's own changes since the checkpoint.
    fn find_merged_log(&self, root: &Root, changes: &ChangeSet) -> Option<MergedLog> {
        let (backup, log_now) = self.find_backup_of_log(root, changes)?;
        let database_now = Status::at(&root.resolve(self.database))?;

        let is_log_deleted = Status::at(&root.resolve(self.log)).is_none();
        // A writer would have appended to the log.
        let is_log_unchanged =
            log_now.size == self.log_status.size && log_now.modified == self.log_status.modified;
        // The log's ctime is the time of its deletion. A later change to the database, by the job
        // or by another process, would be more than the merge.
        let is_database_unchanged_since = database_now.id.is_same_inode(self.database_id)
            && changes.get(self.database_id).is_none()
            && database_now.changed <= log_now.changed;
        if !(is_log_deleted && is_log_unchanged && is_database_unchanged_since) {
            return None;
        }
        Some(MergedLog {
            database: self.database.clone(),
            log: self.log.clone(),
            backup,
        })
    }
}

/// The SQLite write-ahead logs to put back, which other processes have merged and deleted.
#[derive(Debug, Default)]
pub(super) struct MergedLogs {
    logs: Vec<MergedLog>,
}

impl MergedLogs {
    pub(super) fn is_empty(&self) -> bool {
        self.logs.is_empty()
    }

    /// Iterates over the SQLite write-ahead logs that another process has merged, and over their
    /// databases. A merge is harmless, so these files may differ from the checkpoint.
    pub(super) fn files(&self) -> impl Iterator<Item = &Location> {
        self.logs
            .iter()
            .flat_map(|merged| [&merged.database, &merged.log])
    }

    /// Puts back the SQLite write-ahead logs that another process has merged into their databases
    /// and deleted. The `backup` of each is a hard link that the checkpoint has made.
    pub(super) fn restore(&self, root: &Root) -> Result<()> {
        for MergedLog { log, backup, .. } in &self.logs {
            let linked = fs::hard_link(backup, root.resolve(log));
            linked.context(format_args!("re-create {}", root.describe(log)))?;
        }
        Ok(())
    }

    /// Returns whether `file` belongs to the database of a [`MergedLog`].
    pub(super) fn has_database_of(&self, file: &Location) -> bool {
        let mut databases = self.logs.iter().map(|it| it.database.path());
        databases.any(|it| crate::shared_paths::is_journal_of(file.path(), it))
    }
}
