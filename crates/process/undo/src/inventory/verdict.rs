//! Decides what a restore does with one file of the checkpoint. It performs no I/O.
//!
//! The metadata settles most cases. Only for the others are the contents compared.

use super::checksums::Likeness;
use super::{Entry, RangeLock, Role, Status};
use crate::Location;
use crate::log::change_set::Claim;

/// What a restore does with one file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Keep,
    /// The program continues, although another process has changed or removed the file.
    Warn,
    Recreate,
    /// The program gets a private copy.
    Substitute,
    Refuse(&'static str),
}

pub(super) const OUTDATED: &str = "it has grown, and this may be an older copy of the job's --dir";
const LOCKED: &str =
    "it has changed although the program held a lock on it, so continuing can corrupt it";
const SHRUNK: &str = "it has shrunk since the checkpoint";
const DIFFERENT: &str = "its contents have changed since the checkpoint";
const CHANGED: &str = "another process has changed it";
const TOUCHED: &str = "its timestamps have changed since the checkpoint";
pub(super) const FOREIGN: Verdict = Verdict::Refuse("another file has taken its name");

/// A file of the checkpoint, as it is before the rollback.
pub(super) struct Present<'a> {
    pub(super) location: Location,
    /// The status that the rollback will leave.
    pub(super) status: Status,
    /// Set if the rollback restores the contents.
    pub(super) claim: Option<&'a Claim>,
    /// Whether the job has touched the file after the checkpoint.
    pub(super) is_recorded: bool,
}

impl Entry {
    /// Returns whether a file with the status `now` is too short for the program to continue.
    pub(super) fn has_shrunk(&self, now: Status) -> bool {
        now.size < self.checksums.required_size(self.status.size)
    }
}

/// The facts about a file of the checkpoint that still exists.
#[derive(Clone, Copy)]
pub(super) struct Comparison<'a> {
    /// The name and the state of the file at the checkpoint.
    pub(super) file: &'a Location,
    pub(super) entry: &'a Entry,
    pub(super) present: &'a Present<'a>,
    /// Whether the user owned this scratch file at the checkpoint, but no longer does.
    pub(super) has_other_owner: bool,
    /// Whether the file is in a job's directory that the user has copied.
    pub(super) is_in_copied_directory: bool,
    /// Whether this may be an older copy of a job that has ended.
    pub(super) has_lost_marker: bool,
    /// Whether a later command can resume the job.
    pub(super) is_resumable: bool,
}

impl Comparison<'_> {
    fn is_same_inode(&self) -> bool {
        self.present.status.id.is_same_inode(self.entry.status.id)
    }

    fn has_same_time(&self) -> bool {
        self.present.status.modified == self.entry.status.modified
    }

    /// Returns whether another inode or time would be explained by the user having copied the file.
    fn may_be_copy(&self) -> bool {
        self.has_same_time() || self.is_in_copied_directory
    }

    fn has_grown(&self) -> bool {
        self.present.status.size > self.entry.status.size
    }

    /// Decides from metadata alone whether the restored program can use an existing file, by
    /// comparing its state at the checkpoint (`then`) with that after the rollback (`now`). Returns
    /// `None` if the contents must be compared. `FOREIGN` refuses a different file that has taken
    /// the name.
    pub(super) fn judge_metadata(&self) -> Option<Verdict> {
        let Self { entry, present, .. } = *self;
        let (then, now) = (entry.status, present.status);
        // A temporary file that the program has written. Another job may use the same name.
        let is_private = entry.is_scratch && entry.role > Role::Input;
        if self.has_other_owner || (is_private && !self.is_same_inode() && !self.may_be_copy()) {
            return Some(FOREIGN);
        }
        if then.kind() != libc::S_IFREG {
            return Some(if now.kind() == then.kind() {
                Verdict::Keep
            } else {
                FOREIGN
            });
        }
        // The job's hidden marker file is gone, so this may be an old copy of a job that has ended,
        // and the larger file its final result.
        if self.has_grown() && self.has_lost_marker {
            return Some(Verdict::Refuse(OUTDATED));
        }

        let has_same_size = now.size == then.size;
        // The program had closed the file, so it has nothing cached, and a change is only a
        // warning.
        if entry.is_closed_result() {
            let is_intact_log =
                entry.checksums.is_log && self.is_same_inode() && !entry.has_shrunk(now);
            let is_intact = (self.may_be_copy() && has_same_size) || is_intact_log;
            return Some(if is_intact {
                Verdict::Keep
            } else {
                Verdict::Warn
            });
        }
        // A new ctime suggests another writer, unless the job itself has changed the file after the
        // checkpoint, in which case it has a `claim`.
        let is_status_explained = present.claim.is_some() || now.changed == then.changed;
        if self.is_same_inode() && self.has_same_time() && has_same_size && is_status_explained {
            return Some(Verdict::Keep);
        }
        None
    }

    /// Decides whether the restored program can use a regular file whose metadata was inconclusive.
    /// `likeness` is the result of comparing it with the checkpoint's checksums, from best to
    /// worst: equal, equal in all sampled blocks, equal only in the parts that the program has
    /// written, or different. `FOREIGN` refuses a different file that has taken the name.
    pub(super) fn judge_contents(&self, likeness: Likeness) -> Verdict {
        let Self {
            file,
            entry,
            present,
            ..
        } = *self;
        let has_grown = self.has_grown();
        // If this host has another version of a system file, the program gets the checkpoint's
        // copy.
        let can_substitute =
            entry.is_system(file) && entry.stored.is_some() && !present.is_recorded;
        if can_substitute && (likeness != Likeness::Equal || has_grown) {
            return Verdict::Substitute;
        }
        if entry.lock > RangeLock::None && (has_grown || likeness > Likeness::SamplesEqual) {
            return Verdict::Refuse(LOCKED);
        }
        if entry.has_shrunk(present.status) {
            return Verdict::Refuse(SHRUNK);
        }

        // Other writers are tolerated if all of the program's own bytes are verified, and if the
        // program does not read their data or the job is confined to one run (not resumable).
        let is_only_written = entry.access == libc::S_IWUSR || entry.checksums.is_log;
        let may_be_shared = (!self.is_resumable || is_only_written)
            && entry.checksums.covers_own(entry.status.size);
        let is_replaced = !self.is_same_inode() && !self.may_be_copy();
        let is_grown_input =
            has_grown && entry.role == Role::Input && !present.is_recorded && !is_only_written;
        match likeness {
            Likeness::Different => Verdict::Refuse(DIFFERENT),
            Likeness::OwnPartsEqual | Likeness::SamplesEqual if is_replaced => FOREIGN,
            Likeness::OwnPartsEqual if may_be_shared => Verdict::Warn,
            Likeness::OwnPartsEqual => Verdict::Refuse(CHANGED),
            // The appends of other processes change the timestamps of a log, and invalidate
            // checksums.
            Likeness::SamplesEqual if has_grown && entry.checksums.is_log => Verdict::Keep,
            // Samples can miss a change, so the timestamps must agree too.
            Likeness::SamplesEqual if !explains_times(entry.status, present) => {
                Verdict::Refuse(TOUCHED)
            }
            Likeness::Equal | Likeness::SamplesEqual if is_grown_input => Verdict::Warn,
            Likeness::Equal | Likeness::SamplesEqual => Verdict::Keep,
        }
    }
}

/// Decides what a restore does about a `file` of the checkpoint, described by `entry`, that does
/// not exist on this host. `has_directory` returns whether its parent directory exists.
///
/// `Recreate` writes the file from the checkpoint. `Substitute` gives the program a read-only copy
/// in memory, for a file that it only reads and that cannot be put in place.
pub(super) fn judge_missing(
    file: &Location,
    entry: &Entry,
    has_directory: impl Fn() -> bool,
) -> Verdict {
    if entry.can_be_recreated() {
        if entry.is_system(file) {
            return Verdict::Substitute;
        }
        if entry.is_scratch || has_directory() {
            return Verdict::Recreate;
        }
        if entry.role == Role::Input {
            return Verdict::Substitute;
        }
    } else if entry.is_closed_result() && (file.path().is_relative() || has_directory()) {
        // The program had closed the file, and this host sees its directory or the job's. So the
        // user has probably moved a finished result away.
        return Verdict::Warn;
    }
    Verdict::Refuse("the program has written it, but this host does not see it")
}

/// Returns whether the timestamps of a file show no write by another process.
fn explains_times(then: Status, present: &Present<'_>) -> bool {
    let now = present.status;
    // Unlike the modification time, the status change time cannot be set back.
    let is_status_unexplained = then.changed.is_some_and(|it| Some(it) != now.changed)
        && now.id.is_same_inode(then.id)
        && (now.mode, now.links) == (then.mode, then.links)
        && !present.is_recorded;
    now.modified == then.modified && !is_status_unexplained
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restoring_the_modification_time_does_not_hide_a_change() {
        let [then, status] = [0, 5].map(|seconds| Status {
            changed: Some([seconds, 0]),
            ..Status::default()
        });
        for is_recorded in [false, true] {
            let present = Present {
                location: Location::default(),
                status,
                claim: None,
                is_recorded,
            };
            assert_eq!(explains_times(then, &present), is_recorded);
        }
    }

    /// Changes an open input file of 100 bytes, or its present status, which is the same.
    type Variation = fn(&mut Entry, &mut Status);

    #[test]
    fn existing_files_are_judged() {
        use super::super::Usage;
        use Likeness::*;
        use Verdict::*;
        const LATER: Option<std::time::SystemTime> = Some(std::time::UNIX_EPOCH);
        #[rustfmt::skip]
        let cases: [(Variation, Likeness, Verdict); 12] = [
            (|_, _| {}, Different, Keep),
            (|_, now| now.modified = LATER, Equal, Keep),
            (|_, now| now.modified = LATER, SamplesEqual, Refuse(TOUCHED)),
            (|_, now| now.modified = LATER, OwnPartsEqual, Refuse(CHANGED)),
            (|_, now| now.modified = LATER, Different, Refuse(DIFFERENT)),
            (|_, now| now.size = 50, Different, Refuse(SHRUNK)),
            (|_, now| now.size = 200, Equal, Warn),
            (|_, now| now.id.inode = 1, Equal, Keep),
            (|_, now| { now.id.inode = 1; now.modified = LATER }, SamplesEqual, FOREIGN),
            (|then, now| { then.lock = RangeLock::Read; now.size = 200 }, Equal, Refuse(LOCKED)),
            (|then, now| { then.usage = Usage::Closed; now.size = 50 }, Different, Warn),
            (|then, now| { then.access = libc::S_IWUSR; now.modified = LATER }, OwnPartsEqual, Warn),
        ];
        for (index, (vary, likeness, expected)) in cases.into_iter().enumerate() {
            let mut status = Status {
                mode: libc::S_IFREG,
                size: 100,
                ..Status::default()
            };
            let mut entry = Entry {
                status,
                usage: Usage::Open,
                ..Entry::default()
            };
            vary(&mut entry, &mut status);
            let file = Location::new("data".into());
            let present = Present {
                location: file.clone(),
                status,
                claim: None,
                is_recorded: false,
            };
            let comparison = Comparison {
                file: &file,
                entry: &entry,
                present: &present,
                has_other_owner: false,
                is_in_copied_directory: false,
                has_lost_marker: false,
                is_resumable: true,
            };
            let verdict = comparison.judge_metadata();
            let verdict = verdict.unwrap_or_else(|| comparison.judge_contents(likeness));
            assert_eq!(verdict, expected, "case {index}");
        }
    }
}
