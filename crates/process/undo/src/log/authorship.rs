//! Decides from sizes and timestamps whether the job or another process has changed an object
//! (invariant 3).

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
    /// Decides who has changed `node` from its recorded version to `now` (invariant 3).
    pub(crate) fn author(&self, node: &Node, now: Version) -> Author {
        let recorded = node.version;
        // A power failure can return a file to an earlier version.
        let is_earlier = (now.changed, now.size) <= (recorded.changed, recorded.size);
        // It can also preserve a later rename, but lose data whose blocks were not allocated yet.
        let lacks_data = now.size < recorded.size
            && now.modified <= recorded.modified
            && now.changed <= node.renamed_until;
        if now.has_same_contents(recorded) || is_earlier || lacks_data {
            return Author::Job;
        }

        // The program can set the first time, and `ln` or `chmod` advance the second.
        let times = [now.modified, now.changed];
        if let Some(change) = &node.change
            && (change.permits(now.size) || now.size <= change.size.max(recorded.size))
            && times.iter().any(|time| self.is_during_change(node, *time))
        {
            return author_of_unfinished_change(node);
        }
        if times.iter().any(|time| self.may_be_unrecorded(node, *time)) {
            Author::Unknown
        } else {
            Author::Other
        }
    }

    /// Converts a `period` of the job's clock to the timestamps that files on `device` get in it.
    fn timestamps(&self, device: u64, period: &Range<Time>) -> Range<Time> {
        let skew = self.clocks.get(&device).unwrap_or(&(-TIMESTAMP_LAG..0));
        period.start.saturating_add(skew.start)..period.end.saturating_add(skew.end)
    }

    /// Returns whether a change with the timestamp `time` may have lost its record.
    pub(crate) fn may_be_unrecorded(&self, node: &Node, time: Time) -> bool {
        let device = node.device();
        let contains = |period| self.timestamps(device, period).contains(&time);
        !node.sharing.is_contended && self.unrecorded.iter().any(contains)
    }

    /// Returns whether the timestamp `time` may be that of the unfinished change to `node`.
    pub(crate) fn is_during_change(&self, node: &Node, time: Time) -> bool {
        let period = 0..node.deadline.unwrap_or(Time::MAX);
        let end = self.timestamps(node.device(), &period).end;
        node.change.is_some() && (node.version.changed..end).contains(&time)
    }

    /// Returns whether the job accounts for the status change time of the file `node`. Otherwise,
    /// another process may have overwritten it and set its modification time back, as `tar` does.
    pub(crate) fn explains_status(&self, node: &Node, now: &Stat) -> bool {
        let time = now.version.changed;
        // A change to any other name of the file advances that time too.
        now.is_empty()
            || now.links > 1
            || self.is_rolling_back
            || time <= node.version.changed.max(node.renamed_until)
            || self.is_during_change(node, time)
    }
}

/// Decides who has written a version of `node` that fits the job's unfinished change.
fn author_of_unfinished_change(node: &Node) -> Author {
    let may_have_other_writer = node.sharing.is_locked || node.is_result_lost;
    if node.sharing.is_contended {
        Author::Other
    } else if may_have_other_writer && node.access < Access::Mapped {
        Author::Unknown
    } else {
        Author::Job
    }
}
