//! Decides whether a rollback may undo the job's changes to one file. It performs no I/O.
//!
//! The *job* is the checkpointed program, which repeats its changes after the rollback. A *node* is
//! what its undo log records about a file. The node's `claim` has the file's size at the checkpoint
//! and the old bytes that were saved (`contents`). A file that was created later has no claim.

use super::other_users::Users;
use crate::log::change_set::{Author, Node};

/// What happens to a file that the job has created or written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Undo,
    /// The rollback first copies the bytes that it discards.
    SalvageAndUndo,
    /// The file stays as it is, and the program's repeated appends are dropped.
    Stay,
    /// A conflict: another process has changed the file after the job did.
    ChangedByOther,
    /// A conflict: another process has the file open.
    InUseByOther,
}

/// Decides whether the rollback undoes the job's changes to one file, leaves it as it is, or
/// reports a conflict. `node` is what the undo log records about the file. At present the file has
/// `size` bytes, its latest change is by `author`, and other processes (`users`) may have it open.
pub(super) fn judge(node: &Node, author: Author, users: Users, size: u64) -> Verdict {
    let is_in_use = is_use_affected_by_undo(node, users);
    // `is_contended` means that the running job has noticed changes by another process.
    let is_shared = author == Author::Other || is_in_use || node.sharing.is_contended;

    // A file on the job's standard output or error never causes a conflict.
    if node.sharing.is_output && is_shared {
        return Verdict::Stay;
    }
    // The shell's `>` truncates such a file when the job is resumed. Undoing would pad it with
    // zeros to its old size, so leave it for a later stage to refill from the checkpoint.
    let has_shrunk = node
        .claim
        .as_ref()
        .is_some_and(|old| size < old.version.size);
    if node.sharing.is_output && has_shrunk {
        return Verdict::Stay;
    }
    // Deleting a lock file would let two processes hold the lock.
    let is_empty_lock_file = size == 0 && node.is_lock_file();
    if is_empty_lock_file && (is_shared || users != Users::None) {
        return Verdict::Stay;
    }
    // A shared log can stay, because the program's repeated appends are dropped. That requires the
    // original appends, which another process may have truncated away.
    let has_lost_appends = author == Author::Other && node.appended.overlaps(size..u64::MAX);
    if is_shared && node.can_stay_as_log() && !has_lost_appends {
        return Verdict::Stay;
    }

    match author {
        Author::Other => Verdict::ChangedByOther,
        Author::Job | Author::Unknown if is_in_use => Verdict::InUseByOther,
        Author::Unknown => Verdict::SalvageAndUndo,
        Author::Job => Verdict::Undo,
    }
}

/// Returns whether undoing the job's changes to the file `node` would disturb its other `users`.
fn is_use_affected_by_undo(node: &Node, users: Users) -> bool {
    let old_state = node.claim.as_ref();
    match users {
        Users::None => false,
        // Readers matter only if overwritten bytes are restored. Deletion does not affect an open
        // descriptor, and a reader that follows a log expects truncation.
        Users::Readers => old_state.is_some_and(|old| !old.contents.is_empty()),
        Users::Writers => true,
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::*;
    use crate::backup::{Extent, Source};
    use crate::log::change_set::ChangeSet;
    use crate::log::record::{Change, ChangeKind, Event, Head, Record, Sharing};
    use crate::stat::Attributes;
    use crate::{FileId, Stat};

    /// What the job has done to an old file.
    #[derive(Debug, Clone, Copy)]
    enum History {
        /// It has overwritten the first 10 of 100 bytes.
        Overwritten,
        /// It has extended the file from 100 to 110 bytes with an ordinary write.
        Extended,
        /// It has appended 10 bytes to the 100 of a log.
        Appended,
        /// Like `Appended`, on its standard output.
        Printed,
        /// It has truncated a file that was empty.
        Locked,
    }

    fn record(history: History) -> (ChangeSet, FileId) {
        let file = tempfile::tempfile().unwrap();
        let stat = Stat::of(&file).unwrap();
        let append = ChangeKind::Append(Head::default());
        let (size, kind, next_size) = match history {
            History::Overwritten => (100, ChangeKind::Write, 100),
            History::Extended => (100, ChangeKind::Write, 110),
            History::Appended | History::Printed => (100, append, 110),
            History::Locked => (0, ChangeKind::Write, 0),
        };
        let mut changes = ChangeSet::default();
        changes.apply(Record::Found(stat.id, stat.kind(), None));
        let mut apply = |event| changes.apply(Record::Object(stat.id, event));
        apply(Event::Claimed(
            stat.version.with_size(size),
            Attributes::read(&file, &stat),
        ));
        match history {
            History::Overwritten => apply(Event::Saved(vec![Extent {
                range: 0..10,
                source: Source::Hole,
            }])),
            History::Printed => apply(Event::Sharing(Sharing {
                is_output: true,
                ..Sharing::default()
            })),
            History::Extended | History::Appended | History::Locked => {}
        }
        apply(Event::Changing(Change {
            kind,
            size,
            next_size,
        }));
        apply(Event::Changed(stat.version.with_size(next_size)));
        (changes, stat.id)
    }

    #[test]
    fn files_are_judged() {
        use History::*;
        #[rustfmt::skip]
        let cases = [
            (Overwritten, Author::Job, Users::None, 100, Undo),
            (Overwritten, Author::Unknown, Users::None, 100, SalvageAndUndo),
            (Overwritten, Author::Other, Users::None, 100, ChangedByOther),
            (Overwritten, Author::Job, Users::Readers, 100, InUseByOther),
            (Overwritten, Author::Other, Users::Writers, 100, ChangedByOther),
            (Extended, Author::Job, Users::Readers, 110, Undo),
            (Extended, Author::Job, Users::Writers, 110, InUseByOther),
            (Appended, Author::Job, Users::Readers, 110, Undo),
            (Appended, Author::Job, Users::Writers, 110, Stay),
            (Appended, Author::Other, Users::None, 120, Stay),
            (Appended, Author::Other, Users::None, 0, ChangedByOther),
            (Printed, Author::Job, Users::None, 110, Undo),
            (Printed, Author::Job, Users::None, 0, Stay),
            (Printed, Author::Other, Users::None, 0, Stay),
            (Locked, Author::Job, Users::None, 0, Undo),
            (Locked, Author::Job, Users::Readers, 0, Stay),
            (Locked, Author::Other, Users::None, 5, ChangedByOther),
        ];
        for case @ (history, author, users, size, expected) in cases {
            let (changes, id) = record(history);
            let node = changes.get(id).unwrap();
            assert_eq!(judge(node, author, users, size), expected, "{case:?}");
        }
    }
}
