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

use super::{Catalog, Entry, RangeLock, Recovery, Status, Usage};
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

impl Catalog {
    /// Iterates over the open databases, each with its write-ahead log.
    fn write_ahead_logs(&self) -> impl Iterator<Item = [(&Location, &Entry); 2]> {
        let databases = self.entries.iter();
        let locked = databases.filter(|it| it.1.lock == RangeLock::Read && !it.1.is_scratch);
        locked.filter_map(|database| {
            let name = database.0.path().file_name()?.to_str()?;
            let log = database.0.sibling(&format!("{name}-wal"));
            let log = self.entries.get_key_value(&log)?;
            (log.1.usage == Usage::Open).then_some([database, log])
        })
    }
}

impl Files {
    /// Links the write-ahead logs of a checkpoint among the backups of the epoch that follows it.
    pub(crate) fn retain_write_ahead_logs(&self, catalog: &Catalog) -> Result<()> {
        for [_, (log, entry)] in catalog.write_ahead_logs() {
            let (recorder, id) = (&self.recorder, entry.status.id);
            let linked = recorder.backups.store(
                (&self.root, &recorder.journal),
                (log, id.device),
                |it| fs::hard_link(self.root.resolve(log), it.path(backup_name(id).as_ref())),
            )?;
            // Without the link, a query is a conflict.
            drop(linked);
        }
        Ok(())
    }
}

impl Recovery {
    /// Fails if `file`, which stays as another process has left it, is an open database in WAL mode
    /// or its log.
    pub(super) fn check_write_ahead_log(&self, root: &Root, file: &Location) -> Result<()> {
        let mut pairs = self.catalog.write_ahead_logs();
        let Some([database, _]) = pairs.find(|pair| pair.iter().any(|it| it.0 == file)) else {
            return Ok(());
        };
        Err(Error::Incompatible(format!(
            "cannot resume the program's connection to {}, because another process has that \
             database open or has changed it, and continuing would corrupt it; close it or put it \
             back as it was, or start over with a new --dir",
            root.describe(database.0)
        )))
    }

    /// Returns whether `file` belongs to the database of an [`AppliedLog`].
    pub(super) fn is_part_of_applied(&self, file: &Location) -> bool {
        let mut databases = self.applied_logs.iter().map(|it| it.database.path());
        databases.any(|it| crate::policy::is_journal_of(file.path(), it))
    }

    pub(super) fn find_applied_logs(&self, root: &Root, changes: &ChangeSet) -> Vec<AppliedLog> {
        let examine = |[database, log]: [(&Location, &Entry); 2]| {
            let (then, name) = (log.1.status, backup_name(log.1.status.id));
            let directories = changes.backup_directories.iter();
            let (backup, now) = directories.rev().find_map(|it| {
                let path = root.resolve(&changes.location(*it)?).join(&name);
                Status::at(&path).map(|status| (path, status))
            })?;
            let present = Status::at(&root.resolve(database.0))?;
            let is_applied = Status::at(&root.resolve(log.0)).is_none()
                && (now.size, now.modified) == (then.size, then.modified)
                && present.id.is_same_inode(database.1.status.id)
                && changes.get(database.1.status.id).is_none()
                && present.changed <= now.changed;
            is_applied.then(|| AppliedLog {
                database: database.0.clone(),
                log: log.0.clone(),
                backup,
            })
        };
        self.catalog
            .write_ahead_logs()
            .filter_map(examine)
            .collect()
    }
}
