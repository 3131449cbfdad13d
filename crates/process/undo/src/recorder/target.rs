//! The object whose contents or attributes a request changes.
//!
//! To *reserve* an object excludes other requests. An object that is subject to rollbacks has a
//! *node* in the change set. A *grant* lets the program write a file without a request.

use std::fs::File;

use super::change_log::ChangeLog;
use super::reservations::Reservation;
use crate::log::change_set::NodeId;
use crate::log::grant_slot::SlotGuard;
use crate::log::record::{Change, ChangeKind, Event};
use crate::nfs::FileSystem;
use crate::output_files::Output;
use crate::{Result, Stat};

/// An object that a request has reserved. No thread of the job can change it meanwhile.
pub(super) struct Target<'a> {
    pub(super) file: &'a File,
    pub(super) stat: Stat,
    /// `None` if the object is not rolled back.
    pub(super) node: Option<NodeId>,
    pub(super) file_system: FileSystem,
    /// Set if the object is the job's redirected standard output or standard error.
    pub(super) output: Option<&'a Output>,
    /// The slot of the object's revoked grant, on which other threads wait.
    pub(super) revoked_slot: Option<SlotGuard<'a>>,
    pub(super) _reservation: Reservation<'a>,
}

impl Target<'_> {
    /// Returns whether a rollback would undo changes to the object, so that they need records.
    pub(super) fn is_rolled_back(&self) -> bool {
        self.node.is_some()
    }

    /// Records that the job is about to change the object, which will then have `next_size` bytes.
    /// Waits until the log is durable enough for the change to start. Call `end_change` afterward.
    pub(super) fn begin_change(
        &self,
        log: &ChangeLog,
        kind: ChangeKind,
        next_size: u64,
    ) -> Result<()> {
        if let Some(output) = self.output
            && !matches!(kind, ChangeKind::Append(_))
        {
            output.on_overwriting();
        }
        if self.is_rolled_back() {
            let change = Change {
                kind,
                size: self.stat.version.size,
                next_size,
            };
            log.announce_change(self.stat.id, Event::Changing(change));
        }
        // Even a change without a record must wait, because this also checks that the job may still
        // change files at all.
        log.journal().wait_before_change()
    }

    /// Finishes the change that `begin_change` has announced: reads the new version (size and
    /// times) of the object, stores it in `stat`, and records it. A version that the announced
    /// change cannot explain is recorded as the work of another process.
    pub(super) fn end_change(&mut self, log: &ChangeLog) {
        let id = self.stat.id;
        let before = self.stat.version;
        // This can fail on NFS, where another client can delete an open file. The change then
        // remains recorded as unfinished.
        let Ok(Stat { version: after, .. }) = Stat::of(self.file) else {
            return;
        };
        self.stat.version = after;

        // Track the size of redirected output, so that a truncation by others is noticed.
        if let Some(output) = self.output {
            output.on_changed(after.size);
        }

        // A file without a node is never rolled back, so it needs no record.
        let Some(node) = self.node else {
            return;
        };
        let is_own_change = log.state().changes[node].is_explained_by_job(after);
        if is_own_change {
            log.record_own_version(id, before, after);
        } else {
            log.record_event(id, Event::Foreign(after));
        }
    }
}
