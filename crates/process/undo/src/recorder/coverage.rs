//! Decides which writes a [grant](super::grants) permits on the *fast path*, where the program's
//! threads write without a request to the recorder.
//!
//! The *change set* has a *node* for each file that a rollback would restore or delete. An *epoch*
//! is the time between two checkpoints. A *forfeited* epoch cannot be rolled back.

use std::cmp::Reverse;
use std::ops::Range;

use super::write::Pattern;
use crate::log::change_set::Node;
use crate::log::grant_slot::RANGES_MAX;
use crate::nfs::FileSystem;
use crate::{RangeSet, slot};

/// The bytes of a file that a grant covers, and why they need no request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    /// All bytes, because the file is not rolled back.
    Untracked,
    /// All bytes and the attributes, because a rollback deletes the file.
    New,
    /// All bytes, because the epoch is forfeited.
    Forfeited,
    /// These ranges of an old file, which are saved or follow its old end.
    Saved(Vec<Range<u64>>),
}

impl Coverage {
    /// Returns the byte ranges that the fast path may write.
    pub(super) fn ranges(&self) -> &[Range<u64>] {
        static WHOLE_FILE: Range<u64> = 0..u64::MAX;
        match self {
            Self::Saved(ranges) => ranges,
            Self::Untracked | Self::New | Self::Forfeited => std::slice::from_ref(&WHOLE_FILE),
        }
    }
}

/// The facts that decide about the grant for a file.
#[derive(Debug, Clone, Copy)]
pub(super) struct Candidate<'a> {
    /// `None` if the file is not rolled back.
    pub(super) node: Option<&'a Node>,
    /// The pattern and the start of the latest write.
    pub(super) pattern: Pattern,
    pub(super) offset: u64,
    /// Whether repeated appends must be dropped.
    pub(super) drops_repeated_appends: bool,
    pub(super) is_forfeited: bool,
}

impl Candidate<'_> {
    /// Decides which bytes of the file the program's threads may write on the fast path, without a
    /// request to the recorder. Returns `None` if the recorder must see each write.
    pub(super) fn coverage(self) -> Option<Coverage> {
        // A file without a node is never rolled back.
        let Some(node) = self.node else {
            return Some(Coverage::Untracked);
        };

        // Other processes write this file too, so each write must wait for a durable record.
        if node.sharing.is_contended {
            return None;
        }

        // After a rollback, only the recorder can drop the appends that the file already has.
        if self.drops_repeated_appends {
            return None;
        }

        // A file that the job writes under a lock probably has other writers. Timestamps tell them
        // apart, but the fast path notes none when it extends a file.
        if node.sharing.is_locked && self.pattern == Pattern::Extend {
            return None;
        }

        Some(match &node.claim {
            // Only a file that predates the epoch has a claim, that is, old contents to protect.
            None => Coverage::New,
            // A forfeited epoch is never rolled back, so nothing needs protection.
            Some(_) if self.is_forfeited => Coverage::Forfeited,
            // `writable` has the bytes that are already saved, or lie beyond the old end.
            Some(claim) => Coverage::Saved(best_ranges(&claim.contents.writable, self.offset)),
        })
    }
}

/// Returns the `writable` ranges that fit into a slot: the one with `offset`, and the largest.
fn best_ranges(writable: &RangeSet, offset: u64) -> Vec<Range<u64>> {
    let mut ranges = Vec::from_iter(writable.iter());
    ranges.sort_unstable_by_key(|it| Reverse((it.contains(&offset), it.end - it.start)));
    ranges.truncate(RANGES_MAX);
    ranges
}

/// Returns the [`slot::FLAGS`] of a grant, which tell the fast path what kinds of writes it may
/// make without a request. `pattern` is that of the write that has led to the grant.
pub(super) fn grant_flags(coverage: &Coverage, pattern: Pattern, file_system: FileSystem) -> u64 {
    // An overwrite leaves the size unchanged, so only the modification time reveals other writers.
    // The fast path tracks that time for local files that can be rolled back.
    let is_timed = file_system == FileSystem::Local && *coverage != Coverage::Untracked;
    let pattern_flags = match pattern {
        // Writes go to the end of the file wherever that is, as with `O_APPEND`.
        Pattern::Append => slot::APPENDS,
        // Every grant permits writes whose offset is the end of the file.
        Pattern::Extend => 0,
        // Writes start at other offsets, so they may overwrite.
        Pattern::Seek if is_timed => slot::MAY_SEEK | slot::IS_TIMED,
        Pattern::Seek => slot::MAY_SEEK,
    };
    let coverage_flags = match coverage {
        Coverage::Untracked => slot::IS_UNTRACKED,
        Coverage::New => slot::IS_NEW,
        Coverage::Forfeited | Coverage::Saved(_) => 0,
    };
    pattern_flags | coverage_flags
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::change_set::ChangeSet;
    use crate::log::record::{Event, Record, Sharing};
    use crate::stat::Attributes;
    use crate::{FileId, Stat};

    /// Returns a change set with a file of 100 bytes, and the identity of that file.
    fn changes_with_file(is_old: bool, sharing: Sharing) -> (ChangeSet, FileId) {
        let file = tempfile::tempfile().unwrap();
        let stat = Stat::of(&file).unwrap();
        let mut changes = ChangeSet::default();
        changes.apply(Record::Found(stat.id, stat.kind(), None));
        if is_old {
            let claimed =
                Event::Claimed(stat.version.with_size(100), Attributes::read(&file, &stat));
            changes.apply(Record::Object(stat.id, claimed));
        }
        changes.apply(Record::Object(stat.id, Event::Sharing(sharing)));
        (changes, stat.id)
    }

    #[test]
    fn a_grant_covers_only_bytes_that_need_no_request() {
        let private = Sharing::default();
        let locked = Sharing {
            is_locked: true,
            ..private
        };
        let contended = Sharing {
            is_contended: true,
            ..private
        };
        let beyond_end = || Some(Coverage::Saved(Vec::from_iter(Some(100..u64::MAX))));
        #[rustfmt::skip]
        let cases = [
            // is_old, sharing, pattern, drops_repeated_appends, is_forfeited, expected
            (false, private, Pattern::Extend, false, false, Some(Coverage::New)),
            (true, private, Pattern::Extend, false, false, beyond_end()),
            (true, private, Pattern::Seek, false, true, Some(Coverage::Forfeited)),
            (true, private, Pattern::Append, true, false, None),
            (false, contended, Pattern::Append, false, false, None),
            (true, locked, Pattern::Extend, false, false, None),
            (true, locked, Pattern::Seek, false, false, beyond_end()),
        ];
        for (is_old, sharing, pattern, drops_repeated_appends, is_forfeited, expected) in cases {
            let (changes, id) = changes_with_file(is_old, sharing);
            let candidate = Candidate {
                node: changes.get(id),
                pattern,
                offset: 0,
                drops_repeated_appends,
                is_forfeited,
            };
            assert_eq!(candidate.coverage(), expected, "{candidate:?}");
            let untracked = Candidate {
                node: None,
                ..candidate
            };
            assert_eq!(untracked.coverage(), Some(Coverage::Untracked));
        }
    }

    #[test]
    fn only_tracked_local_overwrites_are_timed() {
        use crate::slot::{APPENDS, IS_NEW, IS_TIMED, IS_UNTRACKED, MAY_SEEK};
        use FileSystem::{Caching, Local};
        #[rustfmt::skip]
        let cases = [
            (Coverage::New, Pattern::Extend, Local, IS_NEW),
            (Coverage::New, Pattern::Append, Local, IS_NEW | APPENDS),
            (Coverage::Forfeited, Pattern::Seek, Local, MAY_SEEK | IS_TIMED),
            (Coverage::Forfeited, Pattern::Seek, Caching, MAY_SEEK),
            (Coverage::Untracked, Pattern::Seek, Local, MAY_SEEK | IS_UNTRACKED),
        ];
        for (coverage, pattern, file_system, expected) in cases {
            assert_eq!(grant_flags(&coverage, pattern, file_system), expected);
        }
    }

    #[test]
    fn the_range_of_the_latest_write_precedes_larger_ones() {
        let writable = RangeSet::from_iter((1..=9).map(|it| it * 100..it * 101));
        let best = best_ranges(&writable, 200);
        assert_eq!(best, [200..202, 900..909, 800..808, 700..707]);
    }
}
