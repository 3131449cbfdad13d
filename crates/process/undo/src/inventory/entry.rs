//! What a checkpoint knows about one name of a file.
//!
//! A *scratch* file is local to one host, as in `/tmp`. A *staged* file was in `TMPDIR` before the
//! job started. An *abandoned* copy is a scratch file that the job has left on another host.

use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::fs::FileTypeExt;

use serde::{Deserialize, Serialize};

use super::checksums::Checksums;
use super::stored_contents::Stored;
use super::{RangeLock, Role, ScratchSpace, Status, Usage, is_own, scratch_space};
use crate::{Location, RangeSet, Root};

/// What a checkpoint knows about one name of a file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) status: Status,
    pub(super) role: Role,
    pub(super) usage: Usage,
    /// `S_IRUSR` and `S_IWUSR`, if a descriptor or mapping permits reading and writing.
    pub(super) access: u32,
    /// Whether the program writes the file under locks, and the one that it holds at present.
    pub(super) uses_locks: bool,
    pub(super) lock: RangeLock,
    pub(super) is_scratch: bool,
    /// Set for an [output file](crate::output_files), to the first standard stream that it is on.
    pub(super) output: Option<usize>,
    /// Whether the file is [staged](super::staged_files), and the program has not changed it.
    pub(super) is_staged: bool,
    /// Whether the user owns the file. It is only determined in scratch space.
    pub(super) is_own: bool,
    /// The target of a symbolic link.
    pub(super) target: OsString,
    pub(super) checksums: Checksums,
    pub(super) stored: Option<Stored>,
    /// Whether the program has changed the file since `status` was read.
    pub(super) is_touched: bool,
    /// Whether `status` was found to be out of date while the program was running.
    pub(super) is_suspect: bool,
}

/// Whether an entry still belongs in the catalog after its metadata has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refreshed {
    Needed,
    /// The file is gone, is one of Plurix's hidden files, or is of a kind that a restore ignores.
    Unneeded,
}

impl Refreshed {
    pub(super) fn is_needed(self) -> bool {
        self == Self::Needed
    }
}

impl Entry {
    pub(super) fn is_unused_staged_file(&self) -> bool {
        self.is_staged && self.usage == Usage::Closed
    }

    /// Returns whether the checkpoint has everything that is needed to create the file again.
    pub(super) fn can_be_recreated(&self) -> bool {
        self.stored.is_some() || self.status.kind() != libc::S_IFREG
    }

    /// Returns whether an abandoned copy of this file may be deleted: it belongs to the job, and
    /// the checkpoint can re-create it.
    pub(super) fn is_disposable(&self) -> bool {
        let belongs_to_job = match self.role {
            Role::Created => true,
            // A file that the job has only changed counts if the checkpoint has its contents.
            Role::Changed => self.stored.is_some(),
            Role::Input | Role::Parent => false,
        };
        belongs_to_job && self.can_be_recreated()
    }

    /// Returns whether a file with the status `now` is too short for the program to continue.
    pub(super) fn has_shrunk(&self, now: Status) -> bool {
        now.size < self.checksums.required_size(self.status.size)
    }

    pub(super) fn invalidate(&mut self, bytes: &RangeSet) {
        self.checksums.invalidate(bytes);
        if let Some(stored) = &mut self.stored {
            stored.invalidate(bytes);
        }
    }

    /// Returns whether the job has created or changed the file.
    pub(super) fn is_written_by_job(&self) -> bool {
        matches!(self.role, Role::Changed | Role::Created)
    }

    /// Returns whether the program has closed the file, which is outside scratch space.
    pub(super) fn is_closed_permanent_file(&self) -> bool {
        self.usage == Usage::Closed && !self.is_scratch
    }

    /// Returns whether this is a file of the host's operating system that the program only reads.
    pub(super) fn is_system(&self, location: &Location) -> bool {
        self.role == Role::Input && !self.is_own && scratch_space::is_system(location)
    }

    /// Reads the metadata of the file at `location` into this entry of the checkpoint's file list,
    /// and classifies it again.
    pub(super) fn refresh(
        &mut self,
        root: &Root,
        scratch_space: &ScratchSpace,
        location: &Location,
    ) -> Refreshed {
        let path = root.resolve(location);
        let metadata = match fs::symlink_metadata(&path) {
            Ok(metadata) if !location.is_hidden() => metadata,
            _ => return Refreshed::Unneeded,
        };
        self.set_status(Status::of(&metadata));
        self.is_scratch = self.counts_as_scratch(scratch_space, location);
        // The owner matters only in scratch space, which is shared with other users.
        self.is_own = self.is_scratch && is_own(&path);
        if metadata.is_symlink() {
            self.target = fs::read_link(&path).unwrap_or_default().into();
        }
        let is_open_directory = metadata.is_dir() && self.usage != Usage::Closed;
        if metadata.is_file()
            || self.is_needed_non_file(location, &metadata)
            || (is_open_directory && scratch_space.is_permanent_user_data(location, &path))
        {
            Refreshed::Needed
        } else {
            Refreshed::Unneeded
        }
    }

    fn counts_as_scratch(&self, scratch_space: &ScratchSpace, location: &Location) -> bool {
        let is_standard_stream = self.output.is_some();
        if is_standard_stream {
            return false;
        }
        // An input counts only in a temporary directory, whereas a written file may also be on
        // another local disk.
        match self.role {
            Role::Input => scratch_space.is_temporary(location),
            Role::Parent => true,
            Role::Changed | Role::Created => scratch_space.is_scratch(location),
        }
    }

    /// Returns whether a checkpoint must list this object at `location`, which is not a regular
    /// file, and has `metadata`.
    fn is_needed_non_file(&self, location: &Location, metadata: &Metadata) -> bool {
        let can_be_recreated =
            metadata.is_dir() || metadata.is_symlink() || metadata.file_type().is_fifo();
        let is_mere_input = self.role == Role::Input && !self.is_staged;
        if !can_be_recreated || is_mere_input {
            return false;
        }
        // Scratch objects must move with the job. Subdirectories of the job's directory, whose
        // locations are relative, are listed so that their inode numbers are preserved.
        self.is_scratch || (metadata.is_dir() && location.path().is_relative())
    }

    /// Replaces the file's metadata with `now`. Discards the checksums and stored pages that the
    /// difference shows to be outdated: all of them if the file was replaced or written by another
    /// process, and otherwise those after the smaller of the two sizes.
    fn set_status(&mut self, now: Status) {
        let then = std::mem::replace(&mut self.status, now);
        // If the file on standard output or error has grown, assume that the job's caller has
        // appended to it, which leaves the earlier bytes valid.
        let has_output_grown = self.output.is_some() && now.size > then.size;
        // The modification time has changed although the program has not touched the file.
        let has_foreign_write =
            !self.is_touched && now.modified != then.modified && !has_output_grown;
        if now.id != then.id {
            self.checksums = Checksums::default();
            self.stored = None;
        } else if has_foreign_write {
            self.invalidate(&RangeSet::from(0..u64::MAX));
        } else if now.size != then.size {
            self.invalidate(&RangeSet::from(now.size.min(then.size)..u64::MAX));
        }
        self.is_touched = false;
        self.is_suspect = false;
    }
}
