//! Decides from sizes and timestamps whether the job or another process has changed an object
//! (the crate's invariant 3: a rollback discards only the job's own data).
//!
//! A `Node` is what the undo log knows about a file or directory. A `Version` is a size, an mtime
//! (`modified`) and a status change time or ctime (`changed`).
//!
//! An *unfinished change* is one that the log announces, but whose resulting size and times it does
//! not have.

use std::ops::Range;

use super::change_set::{Access, ChangeSet, Node};
use crate::Stat;
use crate::stat::{MILLISECOND, Time, Version};

/// Maximum time by which the timestamps of a local file system precede the clock.
pub(super) const TIMESTAMP_LAG: Time = 10 * MILLISECOND;

/// The author of the version of an object that a rollback finds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Author {
    Job,
    /// Probably the job, in the moment of its failure.
    Unknown,
    Other,
}

impl ChangeSet {
    /// Decides whether the job or another process has changed the object `node` from its recorded
    /// version (size and times) to the version `now`. A rollback may discard only the job's own
    /// data. The job may have failed in mid-change, or lost its last records.
    pub(crate) fn author(&self, node: &Node, now: Version) -> Author {
        let recorded = node.version;
        if now.has_same_contents(recorded) || is_explained_by_power_failure(node, now) {
            return Author::Job;
        }

        // The job may have announced a change, and failed before it has recorded the result.
        if self.fits_unfinished_change(node, now) {
            return author_of_unfinished_change(node);
        }

        // No record explains the version. It can be the job's only if its timestamp is in a period
        // whose records may have been lost in a failure of the job's host.
        if possible_write_times(now).any(|time| self.may_be_unrecorded(node, time)) {
            Author::Unknown
        } else {
            Author::Other
        }
    }

    /// Returns whether `node` has an unfinished change that can have led to the version `now`.
    fn fits_unfinished_change(&self, node: &Node, now: Version) -> bool {
        let Some(change) = &node.unfinished_change else {
            return false;
        };
        let has_grown = now.size > change.size.max(node.version.size);
        if has_grown && !change.can_leave_size(now.size) {
            return false;
        }
        possible_write_times(now).any(|time| self.is_during_change(node, time))
    }

    /// Converts a `period` of the job's clock to the timestamps that files on `device` get in it.
    pub(super) fn timestamps(&self, device: u64, period: &Range<Time>) -> Range<Time> {
        let skew = self.clocks.get(&device).unwrap_or(&(-TIMESTAMP_LAG..0));
        period.start.saturating_add(skew.start)..period.end.saturating_add(skew.end)
    }

    /// Returns whether a change with the timestamp `time` may have lost its record.
    pub(crate) fn may_be_unrecorded(&self, node: &Node, time: Time) -> bool {
        let device = node.device();
        let contains = |period| self.timestamps(device, period).contains(&time);
        !node.sharing.is_contended && self.unrecorded_periods.iter().any(contains)
    }

    /// Returns whether the timestamp `time` may be that of the unfinished change to `node`.
    pub(crate) fn is_during_change(&self, node: &Node, time: Time) -> bool {
        let period = 0..node.deadline.unwrap_or(Time::MAX);
        let end = self.timestamps(node.device(), &period).end;
        node.unfinished_change.is_some() && (node.version.changed..end).contains(&time)
    }

    /// Returns whether the ctime in `now` gives no reason to suspect another writer of the file
    /// `node`. An unexplained ctime may mean that another process has overwritten the file and set
    /// its mtime back, as `tar` does.
    pub(crate) fn explains_status(&self, node: &Node, now: &Stat) -> bool {
        // An empty file has no data to lose.
        if now.is_empty() {
            return true;
        }
        // The ctime also advances when another hard link changes, or a rollback moves the file.
        if now.links > 1 || self.is_rolling_back {
            return true;
        }
        let ctime = now.version.changed;
        ctime <= node.version.changed || self.is_during_own_call(node, ctime)
    }

    /// Returns whether the log shows that the job was renaming or changing `node` at `ctime`.
    fn is_during_own_call(&self, node: &Node, ctime: Time) -> bool {
        // If a host failure may have lost the call's result, the call seems to last until the lease
        // expired. It may have ended long before `ctime`, so it explains nothing.
        let is_end_lost = node.may_have_lost_rename_result
            || (node.may_have_lost_result && node.unfinished_change.is_some());
        if is_end_lost {
            return false;
        }
        ctime <= node.max_rename_ctime || self.is_during_change(node, ctime)
    }
}

/// Returns the timestamps that may date the write which has led to `version`. Neither is reliable:
/// the program can set the mtime, and `ln` or `chmod` advance the ctime.
fn possible_write_times(version: Version) -> impl Iterator<Item = Time> {
    [version.modified, version.changed].into_iter()
}

/// Returns whether a power failure, which loses unsynced writes, can have left the file `node` with
/// the size and times `now` instead of the recorded ones. That needs no other writer.
fn is_explained_by_power_failure(node: &Node, now: Version) -> bool {
    let recorded = node.version;

    // The file has returned to an earlier state. The size decides if the times are equal.
    let is_earlier = now.changed < recorded.changed
        || (now.changed == recorded.changed && now.size <= recorded.size);

    // Or the file has lost data whose blocks were not allocated yet, but has kept the newer ctime
    // from a rename by the job.
    let has_lost_data = now.size < recorded.size && now.modified <= recorded.modified;
    let is_time_from_own_rename = now.changed <= node.max_rename_ctime;
    is_earlier || (has_lost_data && is_time_from_own_rename)
}

/// Decides who has written the file `node`, whose size and times fit a change that the job has
/// announced but not finished. Another process could have caused the same version, so the answer
/// depends on how likely other writers are.
fn author_of_unfinished_change(node: &Node) -> Author {
    // The job's use of locks suggests other writers. After the loss of the host, the record of the
    // job's result may be missing, so a later write by another process would look the same.
    let may_have_other_writer = node.sharing.is_locked || node.may_have_lost_result;
    if node.sharing.is_contended {
        // Another process is known to have changed the file recently.
        Author::Other
    } else if may_have_other_writer && node.access != Access::Mapped {
        Author::Unknown
    } else {
        // This includes mapped files, for which an unfinished change is normal: it lasts as long as
        // stores can occur.
        Author::Job
    }
}
