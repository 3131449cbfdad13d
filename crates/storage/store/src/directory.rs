//! Validates and initializes the data directory. Distinguishes an existing store, a new store, and
//! an unrelated directory that must not be modified.

use std::io;

use plurix_wire::wal_record::Stamp;
use plurix_wire::{Generation, Term};

use crate::checkpoint_file::format as file_format;
use crate::disk::{Directory, Disk};
use crate::error::{FileError, StoreError};
use crate::identity::{self, HARD_STATE_FILE, Identity};
use crate::options::Options;
use crate::preamble::Metadata as _;
use crate::{manifest, segment};

/// Suffix of a file that is still being written. The file is renamed after it has been synced.
pub(crate) const TEMP_SUFFIX: &str = ".new";
/// Subdirectory that receives a snapshot from another page server.
pub(crate) const INCOMING_DIR: &str = "incoming";
/// The file in which backups record the timeline of the data directory.
pub const TIMELINE_FILE: &str = "timeline";
/// The lock file, which gives one process exclusive access to the directory.
pub const LOCK_FILE: &str = "lock";
/// Prefix of the files with which `plurix run` reserves the directory. The store ignores them.
pub const LEASE_PREFIX: &str = "lease-";
/// The file in which a launcher records the version of Plurix. The store ignores it.
pub const VERSION_FILE: &str = "plurix-version";

/// Returns whether an entry of a data directory belongs to the launcher, and holds no data.
#[must_use]
pub fn is_launcher_file(entry: &str) -> bool {
    // NFS renames a file that is removed while it is open, as a lease can be.
    let prefixes = [LEASE_PREFIX, VERSION_FILE, ".nfs"];
    prefixes.iter().any(|it| entry.starts_with(it))
}

/// Returns whether the data directory has an entry called `name`.
pub(crate) fn contains(directory: &dyn Directory, name: &str) -> Result<bool, FileError> {
    Ok(directory.list("")?.iter().any(|entry| entry == name))
}

/// Lists the data directory, or returns an empty list if it does not exist. Rejects a directory
/// that contains unrelated files, before anything is written to it.
pub(crate) fn checked_entries(directory: &dyn Directory) -> Result<Vec<String>, StoreError> {
    let path = directory.path("").display().to_string();
    let entries = directory.list("");
    let entries = entries.map_err(|error| match error.source.kind() {
        io::ErrorKind::NotADirectory => StoreError::Refused(format!(
            "{path} is not a directory; specify a directory, or a path where one can be created"
        )),
        _ => error.into(),
    })?;
    if is_store(&entries) {
        return Ok(entries);
    }
    if let Some(entry) = entries.iter().find(|entry| requires_identity(entry)) {
        return Err(StoreError::Refused(format!(
            "{path} is an incomplete copy of a job's directory: it has {entry:?}, but lacks the \
             file {:?}; copy it again while the job is stopped, or choose an empty directory",
            identity::NAME
        )));
    }
    let known = [
        LOCK_FILE,
        segment::DIRECTORY,
        file_format::DIRECTORY,
        crate::shards::SHARDS_DIRECTORY,
        INCOMING_DIR,
        TIMELINE_FILE,
        // A replicated page server keeps its hard state when its heap is removed.
        HARD_STATE_FILE,
        // A replicated page server listens on this socket before it has a heap.
        "socket",
        "lost+found",
    ];
    let foreign = entries.iter().find(|entry| {
        !is_launcher_file(entry)
            && !known.contains(&entry.as_str())
            && entry.strip_suffix(TEMP_SUFFIX) != Some(identity::NAME)
    });
    match foreign {
        Some(entry) => Err(StoreError::Refused(format!(
            "{path} contains {entry:?}, which Plurix has not written; choose an empty directory"
        ))),
        None => Ok(entries),
    }
}

/// Returns whether a page server or its launcher writes `entry` only after the identity file.
fn requires_identity(entry: &str) -> bool {
    let launcher_entries = ["plurix-control", "input.spool", "output.spool"];
    manifest::NAMES.contains(&entry) || launcher_entries.contains(&entry)
}

/// Returns whether `entries` contains the identity file.
pub(crate) fn is_store(entries: &[String]) -> bool {
    entries.iter().any(|entry| entry == identity::NAME)
}

/// Returns an error unless `directory` contains an initialized store.
pub(crate) fn check_existing(directory: &dyn Directory) -> Result<(), StoreError> {
    if is_store(&checked_entries(directory)?) {
        return Ok(());
    }
    let path = directory.path("").display().to_string();
    let message = format!("{path} is not a page server data directory; check the path");
    Err(StoreError::NotFound(message))
}

/// Takes the exclusive lock on the data directory.
pub(crate) fn lock(disk: &mut impl Disk) -> Result<(), StoreError> {
    let directory = disk.directory();
    disk.lock().map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => StoreError::Refused(format!(
            "{} is in use by {error}; stop it, or choose another directory",
            directory.path("").display()
        )),
        _ => directory.file_error("lock", "", error).into(),
    })
}

pub(crate) fn open_identity(
    directory: &dyn Directory,
    options: &Options,
) -> Result<Identity, StoreError> {
    let identity = read_identity(directory)?;
    if identity.heap_bytes != options.heap_bytes {
        return Err(StoreError::HeapSizeMismatch {
            directory: directory.path(""),
            existing: identity.heap_bytes,
            requested: options.heap_bytes,
        });
    }
    Ok(identity)
}

/// Reads and validates the identity file.
pub(crate) fn read_identity(directory: &dyn Directory) -> Result<Identity, StoreError> {
    let identity = Identity::load(directory, identity::NAME)?;
    identity.ok_or_else(|| StoreError::Missing(directory.path(identity::NAME)))
}

/// Creates the identity file. It is written before the first segment, so a WAL without an identity
/// file is never mistaken for a new store.
pub(crate) fn create_identity(
    directory: &dyn Directory,
    options: &Options,
) -> Result<Identity, StoreError> {
    if !directory.list(segment::DIRECTORY)?.is_empty() {
        return Err(StoreError::Refused(format!(
            "{} is missing, but the directory contains a write-ahead log; restore the file, or \
             choose an empty directory",
            directory.path(identity::NAME).display()
        )));
    }
    let identity = Identity {
        cluster: options.cluster,
        heap_bytes: options.heap_bytes,
        term: Term(0),
        boot: options.boot,
        generation: Generation(0),
        durability: options.durability,
    };
    directory.replace(identity::NAME, &identity.to_bytes())?;
    Ok(identity)
}

/// Removes the temporary segments and checkpoint files left by a crash. Returns the number of
/// complete segments.
pub(crate) fn remove_temp_files(directory: &dyn Directory) -> Result<usize, StoreError> {
    for parent in [segment::DIRECTORY, file_format::DIRECTORY] {
        let entries = directory.list(parent)?;
        for entry in entries.iter().filter(|it| it.ends_with(TEMP_SUFFIX)) {
            directory.remove(&format!("{parent}/{entry}"))?;
        }
    }
    Ok(segment::list(directory)?.len())
}

/// Creates the first WAL segment, with the start marker of an empty log.
pub(crate) fn create_log(disk: &mut impl Disk, options: &Options) -> Result<(), StoreError> {
    let mut first = options.segment(1);
    first
        .header
        .extend(segment::encode_start_marker(1, Stamp::default()));
    let (name, bytes, directory) = (first.name.clone(), first.bytes, disk.directory());
    let created = disk.create(first).map(drop);
    created.map_err(
        |source| match directory.file_error("create", &name, source).into() {
            StoreError::NoSpace(file) => {
                StoreError::NoSpace(format!("the {bytes} bytes of {file}"))
            }
            error => error,
        },
    )
}
