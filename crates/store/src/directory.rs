//! The store's directory when it is opened: whether it is a store, a new one, or something else
//! that must be left alone.

use std::io;

use plurix_wire::{Generation, Term};

use crate::checkpoint_file::format as file_format;
use crate::disk::{Directory, Disk, LockError, NewSegment};
use crate::error::{InspectError, NewerVersion, OpenError};
use crate::identity::{self, FORMAT_VERSION, Identity};
use crate::options::Options;
use crate::preamble::DecodeError;
use crate::{hard_state, segment};

/// A file that replaces another one, or becomes a segment, has this at the end of its name until
/// it is on disk.
pub(crate) const TEMP_SUFFIX: &str = ".new";
/// Where a copy of another server's heap is made.
pub(crate) const INCOMING_DIR: &str = "incoming";
/// The file in which backups record the timeline of the data directory.
pub const TIMELINE_FILE: &str = "timeline";
/// The file that is locked.
pub(crate) const LOCK_FILE: &str = "lock";

/// Longer than an identity of any version.
const IDENTITY_BYTES_MAX: u64 = 4096;

/// The entries of the store's directory, none if it is yet to be made; refuses what is no store
/// before anything is written there.
pub(crate) fn checked_entries(directory: &dyn Directory) -> Result<Vec<String>, OpenError> {
    let path = directory.path("");
    let entries = directory.list("");
    let entries = entries.map_err(|error| match error.source.kind() {
        io::ErrorKind::NotADirectory => OpenError::NotADirectory { path: path.clone() },
        _ => error.into(),
    })?;
    if is_store(&entries) {
        return Ok(entries);
    }
    let known = [
        LOCK_FILE,
        segment::DIRECTORY,
        file_format::DIRECTORY,
        INCOMING_DIR,
        TIMELINE_FILE,
        // What outlives the heap of one of several page servers.
        hard_state::NAME,
        // One of several page servers listens there before it has a heap.
        "socket",
        "lost+found",
    ];
    let foreign = entries.iter().find(|entry| {
        !known.contains(&entry.as_str()) && entry.strip_suffix(TEMP_SUFFIX) != Some(identity::NAME)
    });
    match foreign {
        Some(entry) => Err(OpenError::Foreign {
            directory: path,
            entry: entry.clone(),
        }),
        None => Ok(entries),
    }
}

/// Whether a directory with these entries says whose store it is.
pub(crate) fn is_store(entries: &[String]) -> bool {
    entries.iter().any(|entry| entry == identity::NAME)
}

/// Refuses a directory that is no store yet.
pub(crate) fn check_existing(directory: &dyn Directory) -> Result<(), InspectError> {
    match is_store(&checked_entries(directory)?) {
        true => Ok(()),
        false => Err(InspectError::NoStore {
            directory: directory.path(""),
        }),
    }
}

/// Keeps other processes from writing there.
pub(crate) fn lock(disk: &mut impl Disk) -> Result<(), OpenError> {
    let directory = disk.directory();
    disk.lock().map_err(|error| match error {
        LockError::Held { pid } => OpenError::Locked {
            directory: directory.path(""),
            pid,
        },
        LockError::Io(source) => directory.file_error("lock", "", source).into(),
    })
}

pub(crate) fn open_identity(
    directory: &dyn Directory,
    options: &Options,
) -> Result<Identity, OpenError> {
    let identity = read_identity(directory)?;
    if identity.heap_bytes != options.heap_bytes {
        return Err(OpenError::HeapSizeMismatch {
            directory: directory.path(""),
            existing: identity.heap_bytes,
            requested: options.heap_bytes,
        });
    }
    Ok(identity)
}

/// Whose store it is.
pub(crate) fn read_identity(directory: &dyn Directory) -> Result<Identity, OpenError> {
    let file = directory.path(identity::NAME);
    let length = directory.length(identity::NAME)?;
    if length > IDENTITY_BYTES_MAX {
        return Err(OpenError::IdentityDamaged {
            file,
            reason: "it is too long",
        });
    }
    let mut bytes = Vec::new();
    directory.read(identity::NAME, 0..0, &mut bytes)?;
    bytes.resize(length as usize, 0);
    Identity::decode(&bytes).map_err(|fault| match fault {
        DecodeError::Damaged(reason) => OpenError::IdentityDamaged { file, reason },
        DecodeError::NewerVersion(found) => {
            let known = FORMAT_VERSION;
            NewerVersion {
                file,
                found,
                supported: known,
            }
            .into()
        }
    })
}

/// Writes the identity before the first segment, so that a log without one is never a new store.
pub(crate) fn create_identity(
    directory: &dyn Directory,
    options: &Options,
) -> Result<Identity, OpenError> {
    if !directory.list(segment::DIRECTORY)?.is_empty() {
        let file = directory.path(identity::NAME);
        return Err(OpenError::IdentityMissing { file });
    }
    let identity = Identity {
        cluster: options.cluster,
        heap_bytes: options.heap_bytes,
        term: Term(0),
        boot: options.boot,
        generation: Generation(0),
        durability: options.durability,
    };
    directory.replace(identity::NAME, &identity.encode())?;
    Ok(identity)
}

/// Removes segments and images whose creation a crash interrupted; returns how many whole segments
/// there are.
pub(crate) fn remove_temp_files(directory: &dyn Directory) -> Result<usize, OpenError> {
    let segments = directory.list(segment::DIRECTORY)?;
    let checkpoint_files = directory.list(file_format::DIRECTORY)?;
    let files = segments.iter().map(|entry| (segment::DIRECTORY, entry));
    let files = files.chain(
        checkpoint_files
            .iter()
            .map(|entry| (file_format::DIRECTORY, entry)),
    );
    for (parent, entry) in files.filter(|(_, entry)| entry.ends_with(TEMP_SUFFIX)) {
        directory.remove(&format!("{parent}/{entry}"))?;
    }
    let indices = segments.iter().filter_map(|entry| segment::index_of(entry));
    Ok(indices.count())
}

/// Creates the first segment.
pub(crate) fn create_log(disk: &mut impl Disk, first: NewSegment) -> Result<(), OpenError> {
    let (name, bytes, directory) = (first.name.clone(), first.bytes, disk.directory());
    let created = disk.create(first).map(drop);
    created.map_err(|source| match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => OpenError::NoSpace {
            directory: directory.path(""),
            bytes,
            source,
        },
        _ => directory.file_error("create", &name, source).into(),
    })
}
