//! Distinguishes the job's bytes from those of other processes in a file that both append to.
//!
//! The *job* is the checkpointed program. `changes` is what its undo log records, and `node` is the
//! part about one file, whose `claim` is its state at the checkpoint. A file has been *rotated* if
//! another process has truncated or replaced its contents, as `logrotate` does.

use std::ops::Range;

use crate::log::change_set::{Access, ChangeSet, Node};
use crate::output_files::MESSAGE_PREFIX;
use crate::{Location, RangeSet, Root};

/// Maximum size of the messages of Plurix that a rollback moves within an output file.
const MESSAGE_BYTES_MAX: u64 = 1 << 20;

/// A file that the job may have appended to, as a rollback finds it.
pub(super) struct AppendedFile<'a> {
    pub(super) root: &'a Root,
    pub(super) changes: &'a ChangeSet,
    pub(super) node: &'a Node,
    /// The present location and size.
    pub(super) location: &'a Location,
    pub(super) size: u64,
}

/// The part of a file that the job has appended.
#[derive(Default)]
pub(super) struct OwnAppends {
    pub(super) bytes: RangeSet,
    /// Whether the records of further appends may have been lost with a host.
    pub(super) may_be_incomplete: bool,
}

impl AppendedFile<'_> {
    /// Returns the byte ranges that the job has appended to this file since the checkpoint, as
    /// opposed to the lines of other processes. Returns no ranges if the file has been rotated
    /// since.
    pub(super) fn own_appends(&self) -> OwnAppends {
        let Self { node, size, .. } = *self;
        let mut bytes = self.logged_appends();

        // The file has been rotated if it no longer contains the job's first append.
        let Some(first_append) = bytes.within(0..size).next() else {
            return OwnAppends::default();
        };
        if !self.still_has_first_append(&first_append) {
            return OwnAppends::default();
        }

        let mut may_be_incomplete = false;
        if self.may_lack_records() {
            if node.sharing.is_output {
                // On standard output or standard error, count everything up to the end as the
                // job's. Other processes are not expected to add lines until the job is resumed.
                bytes.insert(first_append.start..size);
            } else {
                // The unrecorded bytes may be anyone's. Only report the doubt, if the job has used
                // the file purely as a log.
                may_be_incomplete = node.access == Access::Appended;
            }
        }
        OwnAppends {
            bytes: bytes.within(0..size).collect(),
            may_be_incomplete,
        }
    }

    /// Returns the byte ranges that the job has appended according to the undo log.
    fn logged_appends(&self) -> RangeSet {
        let mut bytes = self.node.appended.clone();
        // The job may have failed during its last append. Other processes may have appended first,
        // so search for where its bytes have really landed.
        if let Some(change) = &self.node.unfinished_change
            && let Some(last) = change.find_append(self.root, self.location, self.size)
        {
            bytes.remove(last.intended);
            bytes.insert(last.actual);
        }
        bytes
    }

    /// Returns whether a failed host may have lost the records of the job's last appends.
    fn may_lack_records(&self) -> bool {
        let has_host_failed = !self.changes.unrecorded_periods.is_empty();
        // If the job knew of other writers, it has synced each record before the append.
        has_host_failed && !self.node.sharing.is_contended
    }

    /// Returns whether the range `first` still starts with the logged bytes of the job's first
    /// append. Otherwise, the file has been rotated.
    fn still_has_first_append(&self, first: &Range<u64>) -> bool {
        let logged = self.node.first_append.as_deref().unwrap_or_default();
        let end = first.end.min(first.start + logged.len() as u64);
        let present = self.root.read(self.location, first.start..end);
        present.is_ok_and(|present| logged.starts_with(&present))
    }

    /// Returns the `plurix: ` lines that were added since the checkpoint to this file, which is on
    /// the job's standard output or standard error. The rollback can then truncate the file and
    /// append these lines again.
    ///
    /// Returns `None` if there are none or too many, or if another process has added other text.
    pub(super) fn find_plurix_messages(&self) -> Option<Vec<u8>> {
        let size_at_checkpoint = self.node.claim.as_ref()?.version.size;
        let added = RangeSet::from(size_at_checkpoint..self.size);
        // The added bytes that the program itself has not written.
        let foreign = added.difference(&self.own_appends().bytes);
        if foreign.is_empty() || foreign.len() > MESSAGE_BYTES_MAX {
            return None;
        }
        let mut messages = Vec::new();
        for range in foreign.iter() {
            let part = self.root.read(self.location, range).ok()?;
            let is_message = |line: &[u8]| line.starts_with(MESSAGE_PREFIX.as_bytes());
            if !part.split_inclusive(|byte| *byte == b'\n').all(is_message) {
                return None;
            }
            messages.extend(part);
        }
        Some(messages)
    }
}
