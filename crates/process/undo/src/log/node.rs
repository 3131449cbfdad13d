//! The state of one object in a [change set](super::change_set).
//!
//! An *epoch* is the time since a checkpoint, to which a *rollback* returns the job's files. A
//! *version* is an object's size and timestamps. A *lease* is a logged period in which the job may
//! change files. On the *fast path*, the program writes directly, and only a summary is logged.

use std::ffi::OsString;
use std::ops::Range;

use rustc_hash::{FxHashMap, FxHashSet};

use super::change_set::{NodeId, Place};
use super::record::{Change, ChangeKind, Head, Sharing};
use crate::backup::BeforeImage;
use crate::stat::{Attributes, Time, Version};
use crate::{Creation, FileId, Location, PAGE_BYTES, RangeSet, Root};

/// Maximum number of bytes that other processes may have appended between a record and its write.
const SEARCH_BYTES: u64 = 1 << 20;

/// What a directory entry referred to before the job's changes, and what it refers to now.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct EntryState {
    /// The object before the job's first change.
    pub(crate) old: Option<NodeId>,
    pub(crate) current: Option<NodeId>,
    /// Whether the job has tried to change the entry.
    pub(crate) is_changed: bool,
    /// Whether the job has taken the name from an object.
    pub(crate) has_lost_occupant: bool,
    /// The most destructive of the calls with which the job has filled the entry when it was free.
    pub(crate) if_name_taken: IfNameTaken,
    /// Whether the result of the latest call is unknown.
    pub(crate) is_pending: bool,
}

/// What a call that has filled a free directory entry does when the job repeats it after a
/// rollback, if another process has put a file there in between.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IfNameTaken {
    /// It fails with `EEXIST`, like `link` or an `open` with `O_EXCL`.
    #[default]
    Fails,
    /// It opens that file, which the job then writes or deletes as if it were its own.
    Opens,
    /// It destroys that file, like `rename` or an `open` with `O_TRUNC`.
    Overwrites,
}

/// The state of an old object before the job's first change.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) version: Version,
    pub(crate) attributes: Attributes,
    pub(crate) contents: BeforeImage,
    /// The hashes of a directory's names, and whether they are complete.
    pub(crate) listing: FxHashSet<u64>,
    pub(crate) is_listed: bool,
}

/// The strongest way in which the job has changed the contents of an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Access {
    #[default]
    None,
    Appended,
    Written,
    Mapped,
}

/// A file, directory or other object.
#[derive(Debug, Default)]
pub(crate) struct Node {
    /// `None` for a directory that is only known as a part of paths.
    pub(crate) id: Option<FileId>,
    pub(crate) kind: u32,
    /// Set if the object is new.
    pub(crate) creation: Option<Creation>,
    pub(crate) claim: Option<Box<Claim>>,
    /// The name under which an old object was found, and the current names.
    pub(crate) old_name: Option<Place>,
    pub(crate) names: Vec<Place>,
    pub(crate) entries: FxHashMap<OsString, EntryState>,
    /// The latest known version, the change that has followed it, and the end of that change.
    pub(crate) version: Version,
    pub(crate) unfinished_change: Option<Change>,
    pub(super) deadline: Option<Time>,
    /// Whether the version after the unfinished change may have been lost with the host.
    pub(super) may_have_lost_result: bool,
    /// The latest status change time that the job's changes to the object's names can have caused.
    pub(super) max_rename_ctime: Time,
    /// Whether the record that dates the latest of these changes may have been lost with the host.
    pub(super) may_have_lost_rename_result: bool,
    pub(crate) access: Access,
    pub(crate) has_new_attributes: bool,
    /// The bytes by which the job has extended the file.
    pub(crate) appended: RangeSet,
    /// The known part of the first of these bytes. They are gone if the log has been rotated.
    pub(crate) first_append: Option<Vec<u8>>,
    /// Whether another process has changed the object after its claim or creation.
    pub(crate) has_foreign_changes: bool,
    /// Whether another process may have created or written the object without a trace.
    pub(crate) is_unattributed: bool,
    pub(crate) sharing: Sharing,
}

impl Node {
    /// Returns an object of the file type `kind` of which nothing else is known.
    pub(super) fn of_kind(kind: u32) -> Self {
        Self {
            kind,
            ..Self::default()
        }
    }

    /// Returns the device of the object, or zero if that is unknown.
    pub(crate) fn device(&self) -> u64 {
        self.id.unwrap_or_default().device
    }

    pub(crate) fn is_new(&self) -> bool {
        self.creation.is_some()
    }

    /// Returns whether this is a file that the job has created, and another process has written.
    pub(crate) fn is_new_with_foreign_data(&self) -> bool {
        self.is_new() && self.kind == libc::S_IFREG && self.has_foreign_changes
    }

    /// Returns whether the job has not created this object, and it had no name at the checkpoint
    /// either, so that it comes from another process.
    pub(crate) fn is_created_by_other(&self) -> bool {
        !self.is_new() && self.old_name.is_none()
    }

    pub(crate) fn is_directory(&self) -> bool {
        self.kind == libc::S_IFDIR
    }

    /// Returns whether the object is new or claimed, so that it has a version.
    pub(crate) fn is_claimed_or_new(&self) -> bool {
        self.is_new() || self.claim.is_some()
    }

    /// Returns whether a rollback can tell any new name in this directory from the old ones.
    pub(crate) fn is_listed(&self) -> bool {
        self.is_new() || self.claim.as_ref().is_some_and(|it| it.is_listed)
    }

    /// Returns whether a rollback can leave this file as it is, like a log that other processes
    /// append to as well. The restored program then repeats its work, and Plurix drops the appends
    /// that the file already has.
    ///
    /// That requires that the job has at most appended, and that repeating its `open` neither fails
    /// nor truncates the file. The job's redirected output can always stay.
    pub(crate) fn can_stay_as_log(&self) -> bool {
        if self.sharing.is_output {
            return true;
        }
        let can_open_again = match self.creation {
            // The file existed before the epoch.
            None => true,
            Some(Creation::Open(flags)) => flags & (libc::O_EXCL | libc::O_TRUNC) == 0,
            Some(Creation::Directory | Creation::Other) => false,
        };
        let has_at_most_appended = matches!(self.access, Access::None | Access::Appended);
        can_open_again && has_at_most_appended
    }

    /// Returns whether the job has only created or truncated this file, as is done with locks.
    pub(crate) fn is_lock_file(&self) -> bool {
        if self.size() != 0 {
            return false;
        }
        match self.creation {
            // With `O_EXCL`, the repeated `open` would fail if a rollback left the file in place.
            Some(Creation::Open(flags)) => flags & libc::O_EXCL == 0,
            Some(Creation::Directory | Creation::Other) => false,
            // An old file must have been empty before the job's changes too.
            None => self.claim.as_ref().is_some_and(|it| it.version.size == 0),
        }
    }

    /// Returns the size after the latest completed change.
    pub(crate) fn size(&self) -> u64 {
        self.unfinished_change
            .as_ref()
            .map_or(self.version.size, |it| it.size)
    }

    /// Returns whether the running job's own changes account for the version `now`.
    pub(crate) fn is_explained_by_job(&self, now: Version) -> bool {
        match &self.unfinished_change {
            Some(change) => change.can_leave_size(now.size),
            None => now.has_same_contents(self.version),
        }
    }

    /// Ends the unfinished change with `version`.
    pub(super) fn set_version(&mut self, version: Version) {
        self.version = version;
        // Stores continue after a system call.
        self.unfinished_change =
            (self.access == Access::Mapped).then(|| Change::mapping(version.size));
    }

    /// Notes that the job begins or continues `change`, whose resulting version is not known yet.
    /// Also accumulates how the job has used the object, which decides what a rollback restores.
    pub(super) fn on_changing(&mut self, change: Change) {
        self.has_new_attributes |= change.kind == ChangeKind::Attributes;
        let access = match change.kind {
            ChangeKind::Attributes | ChangeKind::Undo => Access::None,
            ChangeKind::Append(_) => Access::Appended,
            ChangeKind::Write => Access::Written,
            ChangeKind::Map => Access::Mapped,
        };
        // Keep the most invasive kind of access so far. The order is that of the arms above.
        self.access = self.access.max(access);

        if let ChangeKind::Append(head) = &change.kind {
            self.note_first_append(head);
        }

        // `change.size` is the size after the job's completed writes. Attribute that growth to the
        // job before replacing the previous unfinished change, which has the former size.
        self.note_own_growth(change.size);
        self.unfinished_change = Some(change);

        // A rollback blames timestamps after the `deadline` on other processes. This change has no
        // such limit until the end of the job's lease sets one.
        self.deadline = None;
    }

    /// Remembers the bytes of the job's first append, given the `head` of its latest one. If a
    /// rollback does not find them in the file, it has been truncated since, as by log rotation.
    fn note_first_append(&mut self, head: &Head) {
        if self.first_append.is_some() {
            return;
        }
        // The fast path reports only the latest of its appends. If others have preceded it, the
        // bytes of the first one are unknown.
        let is_first = head.offset == self.size();
        self.first_append = Some(if is_first {
            head.bytes.clone()
        } else {
            Vec::new()
        });
    }

    /// Notes that the job's writes have extended the file to `size` bytes.
    pub(super) fn note_own_growth(&mut self, size: u64) {
        if self.access == Access::Appended || self.sharing.is_output {
            self.appended.insert(self.size()..size);
        }
    }

    pub(super) fn on_foreign_change(&mut self, version: Version) {
        self.has_foreign_changes = true;
        self.appended.remove(version.size..u64::MAX);
        self.set_version(version);
    }
}

/// The bytes that an append was meant to occupy, and those that it does occupy.
pub(crate) struct FoundAppend {
    pub(crate) intended: Range<u64>,
    pub(crate) actual: Range<u64>,
}

impl Change {
    /// Finds out where this change, if it is an append, has really put its bytes. Other processes
    /// may have appended first, so this searches for its first bytes from the intended offset on.
    /// The file is at `location`, and now has `size` bytes.
    ///
    /// Returns `None` for other changes, or if the first bytes are unknown or not found.
    pub(crate) fn find_append(
        &self,
        root: &Root,
        location: &Location,
        size: u64,
    ) -> Option<FoundAppend> {
        let ChangeKind::Append(head) = &self.kind else {
            return None;
        };
        if head.bytes.is_empty() {
            return None;
        }
        let searched = head.offset..size.min(head.offset + SEARCH_BYTES);
        let contents = root.read(location, searched).ok()?;
        let shift = memchr::memmem::find(&contents, &head.bytes)? as u64;
        Some(FoundAppend {
            intended: head.offset..self.next_size,
            actual: head.offset + shift..self.next_size + shift,
        })
    }

    /// Returns whether the change can leave a file with `size` bytes.
    pub(crate) fn can_leave_size(&self, size: u64) -> bool {
        if size == self.size || size == self.next_size {
            return true;
        }
        // The call may have been interrupted. An append then ends at a page boundary.
        let is_in_between = (self.size..self.next_size).contains(&size);
        match self.kind {
            ChangeKind::Append(_) => is_in_between && size.is_multiple_of(PAGE_BYTES),
            _ => is_in_between,
        }
    }
}
