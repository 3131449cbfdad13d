//! The records of the undo log, as `docs/file-format.md` describes them.

use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;
use plurix_wire::envelope::Format;
use serde::{Deserialize, Serialize};

use crate::backups::{Extract, Purpose};
use crate::grants::{Terms, slot};
use crate::{FileId, Location, Result, durability, inventory};

/// Raise the version when any type in a [`Record`] changes.
pub(crate) const FORMAT: Format = Format::new("undo record", 6);

/// A record of the undo log. The change that it describes may not have happened, so undoing it
/// checks the file first.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) file: Location,
    /// The file's inode number, if it already exists.
    pub(crate) inode: Option<u64>,
    /// When the file was created, unless an overlay file system may still copy it up.
    pub(crate) created: Option<SystemTime>,
    /// Detects the reuse of an inode on NFS, which reports no creation times.
    pub(crate) handle: Option<u32>,
    /// Whether another process is known to extend the file.
    pub(crate) is_shared: bool,
    pub(crate) change: Change,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// An entry with this file type is about to be created, or else a hard link.
    Creating {
        kind: Option<u32>,
    },
    /// Follows or replaces `Creating`, and identifies the entry. The program has written its first
    /// `size` bytes. `is_link` is set if the file has other names.
    Created {
        kind: u32,
        size: u64,
        is_link: bool,
    },
    /// A file that was created in the same epoch has been deleted.
    Deleted,
    /// The file is moved here from `from`. A backup may be linked instead.
    Renamed {
        from: Location,
        /// In an exchange, the inode number of the file that moves to `from`.
        partner: Option<u64>,
    },
    /// The first change to the contents in an epoch.
    Modified {
        size: u64,
        time: SystemTime,
    },
    /// The file grows from `from` to at most `to` bytes.
    Extended {
        from: u64,
        to: u64,
    },
    /// Bytes that start with `head` are appended, at `offset` unless another process is faster.
    Appended {
        offset: u64,
        length: u64,
        head: Bytes,
        crc: u32,
    },
    Truncated {
        from: u64,
        to: u64,
    },
    Overwritten {
        offset: u64,
        bytes: Bytes,
        purpose: Purpose,
    },
    /// The backup that the record names is about to be written.
    Copying,
    /// The old bytes are in a backup, because they are large.
    Copied {
        extract: Extract,
        purpose: Purpose,
    },
    Mode(u32),
    /// The file is about to be moved into [scratch](crate::scratch) space, and `backup` is its copy.
    Spare {
        backup: Location,
        spare: FileId,
    },
    /// The file is deleted, although no backup could be made.
    Lost {
        mode: u32,
    },
    Window(durability::Window),
    /// The backups of the earlier records are deleted for lack of [space](crate::space).
    Forfeited,
    Relocated(inventory::Relocation),
    /// The files in `TMPDIR` at the first start. A rollback leaves this record in the log.
    Staged(inventory::Names),
    /// The program may write without further records, under a [grant](crate::grants).
    Granted(Terms),
    /// Entries with these creation times, at or below this path, belong to a [batch](crate::batch).
    Announced(Range<SystemTime>),
    /// A file server has rejected granted writes, possibly because of the [space](crate::space) of
    /// backups. A rollback leaves this record in the log.
    WritesLost,
    /// Bytes that the disk could not take at this offset of the [quarantine](crate::quarantine)'s
    /// file. A rollback leaves this record in the log.
    Quarantined(u64, Bytes),
}

impl Record {
    /// Returns a record that identifies no inode.
    pub(crate) fn new(file: Location, change: Change) -> Self {
        Self {
            file,
            inode: None,
            created: None,
            handle: None,
            is_shared: false,
            change,
        }
    }
}

impl Change {
    /// Returns the range whose old bytes the record saves, and the purpose.
    pub(crate) fn saved(&self) -> Option<(Range<u64>, Purpose)> {
        match self {
            Self::Overwritten {
                offset,
                bytes,
                purpose,
            } => Some((*offset..offset + bytes.len() as u64, *purpose)),
            Self::Copied { extract, purpose } => Some((extract.range.clone(), *purpose)),
            _ => None,
        }
    }

    pub(crate) fn appended(offset: u64, bytes: &[u8]) -> Self {
        Self::Appended {
            offset,
            length: bytes.len() as u64,
            head: Bytes::copy_from_slice(&bytes[..bytes.len().min(slot::HEAD_BYTES)]),
            crc: crc32fast::hash(bytes),
        }
    }
}

pub(crate) fn decode(bytes: &[u8]) -> Result<Record> {
    Ok(FORMAT.decode(bytes)?)
}
