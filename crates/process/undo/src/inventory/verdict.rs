//! Decides what a restore does with one file of the checkpoint. It performs no I/O.
//!
//! The metadata settles most cases. Only for the others are the contents compared.
//!
//! An `Entry` is the checkpoint's description of a file. The *rollback* is the part of a restore
//! that undoes the job's own changes since the checkpoint, which the *undo log* records. Verdicts
//! precede it. A *scratch* file is local to one host, as in `/tmp`, and any other is *permanent*. A
//! *system* file is part of the operating system. A *log* is a file to which the program appends.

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

pub(super) const GROWN_SINCE_OLD_COPY: &str =
    "it has grown, and this may be an older copy of the job's --dir";
const CHANGED_UNDER_LOCK: &str =
    "it has changed although the program held a lock on it, so continuing can corrupt it";
const SHRUNK: &str = "it has shrunk since the checkpoint";
const DIFFERENT: &str = "its contents have changed since the checkpoint";
const OTHER_WRITER: &str = "another process has changed it";
const OTHER_TIMESTAMPS: &str = "its timestamps have changed since the checkpoint";
pub(super) const REFUSE_OTHER_FILE: Verdict = Verdict::Refuse("another file has taken its name");
const REFUSE_MISSING: Verdict =
    Verdict::Refuse("the program has written it, but this host does not see it");

/// A file of the checkpoint, as it is before the rollback.
pub(super) struct Present<'a> {
    pub(super) location: Location,
    /// The status that the rollback will leave.
    pub(super) status: Status,
    /// The file's saved state from the checkpoint, if the rollback restores its contents.
    pub(super) restored_state: Option<&'a Claim>,
    /// Whether the job has touched the file after the checkpoint.
    pub(super) is_in_undo_log: bool,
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
    pub(super) job_may_have_ended: bool,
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

    /// Returns whether another file, which is not a copy, has taken the name.
    fn is_replaced(&self) -> bool {
        !self.is_same_inode() && !self.may_be_copy()
    }

    /// Decides from metadata alone whether the restored program can use an existing file, by
    /// comparing its state at the checkpoint (`then`) with that after the rollback (`now`). Returns
    /// `None` if the contents must be compared.
    pub(super) fn judge_metadata(&self) -> Option<Verdict> {
        let Self { entry, present, .. } = *self;
        let (then, now) = (entry.status, present.status);
        if self.has_other_owner {
            return Some(REFUSE_OTHER_FILE);
        }
        // Another job may use the same name for its own temporary file.
        let is_own_temporary_file = entry.is_scratch && entry.role != Role::Input;
        if is_own_temporary_file && self.is_replaced() {
            return Some(REFUSE_OTHER_FILE);
        }
        // Only regular files have contents to compare.
        if then.kind() != libc::S_IFREG {
            return Some(if now.kind() == then.kind() {
                Verdict::Keep
            } else {
                REFUSE_OTHER_FILE
            });
        }
        // The user may be resuming a backup of a job that has since finished. The larger file is
        // then the job's final result, which must not be overwritten.
        if self.has_grown() && self.job_may_have_ended {
            return Some(Verdict::Refuse(GROWN_SINCE_OLD_COPY));
        }
        if entry.is_closed_permanent_file() {
            return Some(self.judge_closed_file());
        }
        self.has_same_metadata().then_some(Verdict::Keep)
    }

    /// Returns whether the file's inode, mtime, size and ctime are as at the checkpoint.
    fn has_same_metadata(&self) -> bool {
        let (then, now) = (self.entry.status, self.present.status);
        // The ctime may differ if the job has changed the file itself, which the rollback undoes.
        let is_ctime_explained =
            self.present.restored_state.is_some() || now.changed == then.changed;
        self.is_same_inode() && self.has_same_time() && now.size == then.size && is_ctime_explained
    }

    /// Judges a permanent file that the program had closed at the checkpoint. The program has
    /// nothing of it cached, so a change causes only a warning.
    fn judge_closed_file(&self) -> Verdict {
        let Self { entry, present, .. } = *self;
        // `may_be_copy` ignores the inode. It requires the same mtime, unless the user has copied
        // the job's directory.
        let is_same_or_copy = self.may_be_copy() && present.status.size == entry.status.size;
        // Other processes may append to a log.
        let is_intact_log =
            entry.checksums.is_log && self.is_same_inode() && !entry.has_shrunk(present.status);
        if is_same_or_copy || is_intact_log {
            Verdict::Keep
        } else {
            Verdict::Warn
        }
    }

    /// Decides whether the restored program can use a regular file whose metadata was inconclusive.
    ///
    /// `likeness` is the result of comparing the file with the checkpoint's checksums. Two results
    /// are partial matches. `SamplesEqual`: no difference was found, but some blocks have no
    /// checksum. `OwnPartsEqual`: only the bytes that the program has written are unchanged.
    pub(super) fn judge_contents(&self, likeness: Likeness) -> Verdict {
        let Self { entry, present, .. } = *self;
        // If this host has another version of a system file, the program gets a private copy of the
        // version that the checkpoint has `stored`, unless the job has touched the file since.
        let can_substitute =
            entry.is_system(self.file) && entry.stored.is_some() && !present.is_in_undo_log;
        if can_substitute && (likeness != Likeness::Equal || self.has_grown()) {
            return Verdict::Substitute;
        }
        // A program that held a lock relies on the whole file being unchanged.
        let differs = matches!(likeness, Likeness::OwnPartsEqual | Likeness::Different);
        if entry.lock != RangeLock::None && (differs || self.has_grown()) {
            return Verdict::Refuse(CHANGED_UNDER_LOCK);
        }
        if entry.has_shrunk(present.status) {
            return Verdict::Refuse(SHRUNK);
        }

        match likeness {
            Likeness::Equal => self.judge_equal_contents(),
            Likeness::Different => Verdict::Refuse(DIFFERENT),
            // A partial match is not enough for a different inode.
            Likeness::SamplesEqual | Likeness::OwnPartsEqual if self.is_replaced() => {
                REFUSE_OTHER_FILE
            }
            Likeness::SamplesEqual => self.judge_equal_samples(),
            Likeness::OwnPartsEqual => self.judge_writes_of_others(),
        }
    }

    /// Returns whether the program only writes or appends to the file, and so does not depend on
    /// what other processes write to it.
    fn is_write_only(&self) -> bool {
        self.entry.access == libc::S_IWUSR || self.entry.checksums.is_log
    }

    /// Judges a file that still has its bytes from the checkpoint. Warns if it is an input that
    /// another process has extended.
    fn judge_equal_contents(&self) -> Verdict {
        let is_input =
            self.entry.role == Role::Input && !self.present.is_in_undo_log && !self.is_write_only();
        if is_input && self.has_grown() {
            Verdict::Warn
        } else {
            Verdict::Keep
        }
    }

    /// Judges a file of which only some blocks could be compared with the checkpoint, and were
    /// equal. Such samples can miss a change, so the timestamps must agree too.
    fn judge_equal_samples(&self) -> Verdict {
        // The appends of other processes are expected to change the timestamps of a log.
        if self.has_grown() && self.entry.checksums.is_log {
            Verdict::Keep
        } else if times_suggest_other_writer(self.entry.status, self.present) {
            Verdict::Refuse(OTHER_TIMESTAMPS)
        } else {
            self.judge_equal_contents()
        }
    }

    /// Judges a file in which another process has changed only bytes that the program has not
    /// written. That is tolerated if all of the program's own bytes could be verified, and if the
    /// program does not read the file or the job is confined to one run (not resumable).
    fn judge_writes_of_others(&self) -> Verdict {
        let tolerates_other_writers = self.is_write_only() || !self.is_resumable;
        if tolerates_other_writers && self.entry.checksums.covers_own(self.entry.status.size) {
            Verdict::Warn
        } else {
            Verdict::Refuse(OTHER_WRITER)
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
    // A regular file can be re-created only if the checkpoint has its contents.
    if !entry.can_be_recreated() {
        let is_in_job_directory = file.path().is_relative();
        let sees_file_system = || is_in_job_directory || has_directory();
        return if entry.is_closed_permanent_file() && sees_file_system() {
            // The user has probably moved a finished result away.
            Verdict::Warn
        } else {
            REFUSE_MISSING
        };
    }
    // The host's operating system is never modified.
    if entry.is_system(file) {
        return Verdict::Substitute;
    }
    // The directories of a scratch file are re-created with it.
    if entry.is_scratch || has_directory() {
        return Verdict::Recreate;
    }
    // The directory is missing too, but a copy suffices for a file that is only read.
    if entry.role == Role::Input {
        return Verdict::Substitute;
    }
    REFUSE_MISSING
}

/// Returns whether the timestamps of the `present` file suggest a write by another process since
/// the checkpoint, at which the file had the status `then`.
fn times_suggest_other_writer(then: Status, present: &Present<'_>) -> bool {
    let now = present.status;
    if now.modified != then.modified {
        return true;
    }
    // A writer can set the mtime back, but not the ctime. A new ctime thus suggests a write, unless
    // something else explains it.
    let has_new_ctime = then.changed.is_some() && now.changed != then.changed;
    let is_copy = !now.id.is_same_inode(then.id);
    let has_new_mode_or_links = now.mode != then.mode || now.links != then.links;
    let is_ctime_explained = is_copy || has_new_mode_or_links || present.is_in_undo_log;
    has_new_ctime && !is_ctime_explained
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
        for is_in_undo_log in [false, true] {
            let present = Present {
                location: Location::default(),
                status,
                restored_state: None,
                is_in_undo_log,
            };
            assert_eq!(times_suggest_other_writer(then, &present), !is_in_undo_log);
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
            (|_, now| now.modified = LATER, SamplesEqual, Refuse(OTHER_TIMESTAMPS)),
            (|_, now| now.modified = LATER, OwnPartsEqual, Refuse(OTHER_WRITER)),
            (|_, now| now.modified = LATER, Different, Refuse(DIFFERENT)),
            (|_, now| now.size = 50, Different, Refuse(SHRUNK)),
            (|_, now| now.size = 200, Equal, Warn),
            (|_, now| now.id.inode = 1, Equal, Keep),
            (|_, now| { now.id.inode = 1; now.modified = LATER }, SamplesEqual, REFUSE_OTHER_FILE),
            (|then, now| { then.lock = RangeLock::Read; now.size = 200 }, Equal, Refuse(CHANGED_UNDER_LOCK)),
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
                restored_state: None,
                is_in_undo_log: false,
            };
            let comparison = Comparison {
                file: &file,
                entry: &entry,
                present: &present,
                has_other_owner: false,
                is_in_copied_directory: false,
                job_may_have_ended: false,
                is_resumable: true,
            };
            let verdict = comparison.judge_metadata();
            let verdict = verdict.unwrap_or_else(|| comparison.judge_contents(likeness));
            assert_eq!(verdict, expected, "case {index}");
        }
    }
}
