//! The records of the undo log, as `docs/file-format.md` describes them.

use std::ffi::{OsStr, OsString};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::backup::Extent;
use crate::outside_commands::OutsideCommand;
use crate::stat::{Attributes, Time, Version};
use crate::{Creation, FileId, Location, inventory};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Record {
    /// Introduces an old object with its file type. It may have no known name.
    Found(FileId, u32, Option<Location>),
    /// Introduces a new object with its file type.
    Created(FileId, u32, Version, Creation),
    /// Describes an object that an earlier record has introduced.
    Object(FileId, Event),
    /// A directory for the backups of this epoch is about to be created.
    BackupDirectory(Location),
    /// The bounds of the difference between the clock of a device's server and that of the job.
    Clock(u64, Range<Time>),
    /// Replaces the previous lease.
    Lease(Lease),
    /// The lease has ended at the given time with all its records, or else was lost with its host.
    Released(Option<Time>),
    /// The earlier records have become useless for lack of space.
    Forfeited,
    /// The records from this position on are undone, except for the notes.
    RolledBack(u64, Leftovers),
    Note(Note),
}

/// What is recorded about one object.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Event {
    /// The state of an old object before its first change in the epoch.
    Claimed(Version, Attributes),
    /// Old contents of a file.
    Saved(Vec<Extent>),
    /// The [hashes](hash_name) of some of a directory's names. An empty list ends the listing.
    Listed(Vec<u64>),
    /// The job is about to change an entry of this directory, which refers to the given object.
    EntryChanging(OsString, Option<FileId>),
    /// After the job's call, the entry refers to the given object.
    EntryChanged(OsString, Option<FileId>),
    /// The job is changing the object.
    Changing(Change),
    /// The job's changes have led to this version.
    Changed(Version),
    /// Another process has changed the object to this version.
    Foreign(Version),
    Sharing(Sharing),
    /// A copy with this identity takes the place of the object.
    Copied(FileId),
    /// A rollback has found that the job has changed an entry of this directory without a record.
    Restoring(OsString),
    /// The object counts as the job's, although another process may have created or written it.
    Unattributed,
}

/// A change whose resulting version is not known yet.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Change {
    pub(crate) kind: ChangeKind,
    /// The size after the job's completed writes, and after the one that may be in progress.
    pub(crate) size: u64,
    pub(crate) next_size: u64,
}

impl Change {
    /// Returns the change of a file with `size` bytes to which the program can store.
    pub(crate) fn mapping(size: u64) -> Self {
        Self {
            kind: ChangeKind::Map,
            size,
            next_size: size,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ChangeKind {
    /// A write to the end of a log.
    Append(Head),
    /// Any other change to the contents.
    Write,
    /// Stores through a mapping, which can continue until the end of the epoch.
    Map,
    Attributes,
    /// A rollback restores the object.
    Undo,
}

/// The start of an append, by which it can be found among those of other processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// The size of the file before the append.
    pub(crate) offset: u64,
    /// The first bytes, or none if they are unknown.
    pub(crate) bytes: Vec<u8>,
}

/// What is known about the other users of an object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sharing {
    /// The job writes the file under a lock, so it expects other writers.
    pub(crate) is_locked: bool,
    /// Another process has changed the object recently. Its records are then never lazy.
    pub(crate) is_contended: bool,
    /// The object is an [output file](crate::output_files).
    pub(crate) is_output: bool,
}

/// The period in which the job may change files (Gray and Cheriton, SOSP 1989).
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Lease {
    /// The time from which on changes may precede the sync of their records.
    pub(crate) lazy_since: Option<Time>,
    pub(crate) until: Time,
}

/// The job's changes that a rollback has left in place, because others depend on them.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Leftovers {
    /// The job's appends to shared logs, with their CRC-32.
    pub(crate) appends: Vec<(Location, Range<u64>, u32)>,
    /// New directories with entries of other processes.
    pub(crate) directories: Vec<Location>,
}

/// A fact that remains true after a rollback.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Note {
    Relocated(inventory::Relocation),
    /// The files in `TMPDIR` at the first start.
    Staged(inventory::Names),
    /// A file server has rejected granted writes, possibly because of the space of backups.
    WritesLost,
    /// The job is about to start work that no rollback can undo.
    OutsideCommand(OutsideCommand),
}

/// Returns the 64-bit FNV-1a hash of `name`, which is the same in all builds.
pub(crate) fn hash_name(name: &OsStr) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    name.as_encoded_bytes()
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, step)
}
