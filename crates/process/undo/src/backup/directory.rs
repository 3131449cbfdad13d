//! The hidden directories that hold the backups of an epoch, the time between two checkpoints.
//!
//! A file can only be moved within its mount. The backups are in the job's working directory if
//! that is possible, and otherwise in the topmost writable directory above the file, which the job
//! is unlikely to rename or delete.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};

use rustc_hash::FxHashMap;
use rustix::fs::{Access, AtFlags, OFlags, access, unlinkat};

use crate::access::{open, readable_entries, with_owner_access};
use crate::log::journal::Journal;
use crate::log::record::Record;
use crate::stat::set_times;
use crate::{BACKUP_PREFIX, FileId, Location, Result, Root, Stat, lock, procfs, random};

/// Deletions mostly wait for a disk or a server, so several threads take batches of them.
const DELETING_THREADS_MAX: usize = 4;
const DELETED_PER_BATCH: usize = 256;

/// The prefix that every file name has.
const ANY_PREFIX: &str = "";

/// The name of a deleted object's backup. It identifies the object and its former entry, so a
/// deletion needs no durable record.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BackupName<'a> {
    pub(crate) id: FileId,
    /// The directory and the name of the entry.
    pub(crate) origin: Option<(FileId, &'a OsStr)>,
}

impl<'a> BackupName<'a> {
    /// Maximum length of the name in an `origin`.
    pub(crate) const NAME_BYTES_MAX: usize = 128;

    pub(crate) fn without_origin(id: FileId) -> Self {
        Self { id, origin: None }
    }

    /// Returns whether a rollback can reconstruct the deletion from this name alone.
    pub(crate) fn records_deletion(&self) -> bool {
        self.origin.is_some()
    }

    /// Returns the file name for the backup of a deleted object. After `BACKUP_PREFIX`, it is
    /// `ID-DIRECTORY-NAME`: the object's identity, and its origin, that is, the directory and the
    /// name that it had. A rollback can undo the deletion from that alone.
    ///
    /// Without an origin, the name is `ID-RANDOM`.
    pub(crate) fn encode(&self) -> OsString {
        let encode_id = |id: FileId| {
            let [device, inode, birth] = id.to_words();
            format!("{device:x}.{inode:x}.{birth:x}")
        };
        let mut encoded = OsString::from(format!("{BACKUP_PREFIX}{}-", encode_id(self.id)));
        match self.origin {
            Some((directory, name)) => {
                encoded.push(encode_id(directory));
                encoded.push("-");
                encoded.push(name);
            }
            None => encoded.push(format!("{:x}", random())),
        }
        encoded
    }

    /// Parses the file name of a backup: `BACKUP_PREFIX`, and then `ID-DIRECTORY-NAME` or
    /// `ID-RANDOM`, as [`encode`](Self::encode) produces it. Returns `None` for any other name.
    pub(crate) fn decode(name: &'a OsStr) -> Option<Self> {
        // An identity is the device, inode and birth time in hexadecimal, separated by dots.
        let decode_id = |text: &[u8]| {
            let mut words = str::from_utf8(text).ok()?.split('.');
            let mut next = || u64::from_str_radix(words.next()?, 16).ok();
            Some(FileId::from_words([next()?, next()?, next()?]))
        };
        let fields = name.as_bytes().strip_prefix(BACKUP_PREFIX.as_bytes())?;

        // The last field is the original file name, which may contain hyphens itself.
        let mut fields = fields.splitn(3, |byte| *byte == b'-');
        let id = decode_id(fields.next()?)?;

        // For `ID-RANDOM`, both of these are `None`.
        let directory = fields.next().and_then(decode_id);
        let entry = fields.next().map(OsStr::from_bytes);
        Some(Self {
            id,
            origin: directory.zip(entry),
        })
    }
}

#[derive(Debug)]
pub(crate) struct BackupDirectory {
    pub(crate) handle: File,
    pub(crate) location: Location,
    pub(crate) device: u64,
    /// A position in the log that belongs to the directory's epoch.
    position: u64,
    /// The disk space and the inodes that a checkpoint would free.
    pub(crate) bytes: AtomicU64,
    pub(crate) count: AtomicU64,
    /// The number of links that each deleted object has here, by device and inode.
    links: Mutex<FxHashMap<(u64, u64), u64>>,
}

impl BackupDirectory {
    /// Opens the existing backup directory at `location`, with its usage counters at zero.
    /// `position` is a log position within the directory's epoch, and decides when it expires.
    fn open(root: &Root, location: Location, position: u64) -> io::Result<Self> {
        let handle = open(
            &root.resolve(&location),
            OFlags::DIRECTORY | OFlags::NOFOLLOW,
        )?;
        Ok(Self {
            device: Stat::of(&handle)?.id.device,
            handle,
            location,
            position,
            bytes: AtomicU64::new(0),
            count: AtomicU64::new(0),
            links: Mutex::default(),
        })
    }

    pub(crate) fn path(&self, name: &OsStr) -> PathBuf {
        procfs::path_of(&self.handle).join(name)
    }

    /// Returns a path of the directory itself, which remains valid if it is renamed.
    fn own_path(&self) -> PathBuf {
        self.path("".as_ref())
    }

    /// Accounts for the blocks and the inode of a backup.
    pub(crate) fn account_for_space(&self, stat: &Stat) {
        self.bytes.fetch_add(stat.allocated_bytes, Relaxed);
        self.count.fetch_add(1, Relaxed);
    }

    /// Accounts for an object that has been moved or linked here.
    pub(crate) fn account_for(&self, stat: &Stat) {
        self.account_for_space(stat);
        *lock(&self.links)
            .entry((stat.id.device, stat.id.inode))
            .or_default() += 1;
    }
}

/// The backup directories of all retained epochs.
#[derive(Debug, Default)]
pub(crate) struct Backups {
    directories: Mutex<Vec<Arc<BackupDirectory>>>,
    /// The position at which the epoch has started. The lock is held while a directory is created.
    epoch_start: Mutex<u64>,
    /// The directories that were due for deletion. On NFS, one remains while it has an open file.
    undeleted: Mutex<Vec<PathBuf>>,
}

impl Backups {
    pub(crate) fn begin_epoch(&self, position: u64) {
        *lock(&self.epoch_start) = position;
    }

    /// Takes over a backup directory of an earlier execution of the job, so that its space is
    /// accounted for and eventually freed. `position` is a log position in its epoch. Does nothing
    /// if the directory no longer exists.
    pub(crate) fn adopt(&self, root: &Root, location: Location, position: u64) {
        let Ok(directory) = BackupDirectory::open(root, location, position) else {
            return;
        };
        for entry in readable_entries(directory.own_path()) {
            if let Ok(Some(stat)) = Stat::at(&directory.handle, entry.file_name()) {
                directory.account_for(&stat);
            }
        }
        lock(&self.directories).push(directory.into());
    }

    pub(crate) fn all(&self) -> Vec<Arc<BackupDirectory>> {
        lock(&self.directories).clone()
    }

    /// Returns the directories of the epochs before the log `position`, as the arguments of
    /// [`adopt`](Self::adopt).
    pub(crate) fn list_before(&self, position: u64) -> Vec<(u64, Location)> {
        let directories = lock(&self.directories);
        let earlier = directories.iter().filter(|it| it.position < position);
        earlier
            .map(|it| (it.position, it.location.clone()))
            .collect()
    }

    /// Returns whether another process, such as `git clean`, has deleted a backup directory of the
    /// current epoch.
    pub(crate) fn is_any_deleted(&self) -> bool {
        let epoch_start = *lock(&self.epoch_start);
        self.all()
            .iter()
            .filter(|directory| directory.position >= epoch_start)
            .any(|directory| match Stat::of(&directory.handle) {
                Ok(stat) => stat.links == 0,
                Err(error) => error.kind() == ErrorKind::StaleNetworkFileHandle,
            })
    }

    /// Returns whether `device` has a backup directory.
    pub(crate) fn exist_on(&self, device: u64) -> bool {
        lock(&self.directories).iter().any(|it| it.device == device)
    }

    /// Returns the number of backups that are links to a file.
    pub(crate) fn links(&self, device: u64, inode: u64) -> u64 {
        let links = |it: &Arc<BackupDirectory>| lock(&it.links).get(&(device, inode)).copied();
        lock(&self.directories).iter().filter_map(links).sum()
    }

    /// Returns the path of the backup of the deleted file with this `inode` number, if there is
    /// one.
    pub(crate) fn find(&self, inode: u64) -> Option<PathBuf> {
        let has_link = |directory: &Arc<BackupDirectory>| {
            lock(&directory.links).contains_key(&(directory.device, inode))
        };
        let is_backup = |entry: &fs::DirEntry| {
            BackupName::decode(&entry.file_name()).is_some_and(|name| name.id.inode == inode)
        };

        // The link counts in memory tell which backup directory to list.
        let directory = self.all().into_iter().find(has_link)?;
        let backup = readable_entries(directory.own_path()).find(is_backup)?;
        Some(backup.path())
    }

    /// Stops tracking the backup directories of the epochs before the log `position`, and returns
    /// their paths for the caller to delete. The result also has the directories from earlier calls
    /// that still exist, so that their deletion is retried.
    pub(crate) fn take_expired(&self, position: u64) -> Vec<PathBuf> {
        let is_expired = |directory: &mut Arc<BackupDirectory>| directory.position < position;
        let newly_expired = Vec::from_iter(lock(&self.directories).extract_if(.., is_expired));

        let mut undeleted = lock(&self.undeleted);
        undeleted.retain(|path| path.exists());
        for directory in &newly_expired {
            // Ask the kernel for the current path, since the job may have renamed a parent.
            if let Ok(path) = procfs::path_of(&directory.handle).read_link() {
                undeleted.push(path);
            }
        }
        undeleted.clone()
    }

    /// Finds a backup directory for `file`, which is on `device`, and calls `put_backup` with it.
    /// Links and renames work only within a mount, so `put_backup` is called with one directory
    /// after another until it does not fail with `EXDEV`. New directories are created, and recorded
    /// in the undo log (`journal`), as necessary.
    ///
    /// The outer error is a failure of the log. The inner error is that of `put_backup`, or the
    /// reason why no directory could be created.
    pub(crate) fn store<T>(
        &self,
        root: &Root,
        journal: &Journal,
        file: &Location,
        device: u64,
        mut put_backup: impl FnMut(&Arc<BackupDirectory>) -> io::Result<T>,
    ) -> Result<io::Result<T>> {
        // The number of candidates that have failed with `EXDEV`. They remain at the front of the
        // list, because new directories are appended.
        let mut tried = 0;
        loop {
            // The log position at which the epoch has started. Holding its lock also keeps two
            // threads from creating a directory concurrently.
            let epoch_start = lock(&self.epoch_start);

            // The candidates are the directories of the current epoch on the file's device.
            let mut candidates = self.all();
            candidates.retain(|it| it.position >= *epoch_start && it.device == device);

            let Some(directory) = candidates.get(tried) else {
                match self.add_directory(root, journal, file, device, &candidates, *epoch_start)? {
                    Ok(()) => continue,
                    Err(error) => return Ok(Err(error)),
                }
            };
            drop(epoch_start);
            match put_backup(directory) {
                Err(error) if error.kind() == ErrorKind::CrossesDevices => tried += 1,
                result => return Ok(result),
            }
        }
    }

    /// Creates another backup directory for `file`, which is on `device`, in a parent that has none
    /// of the `existing` ones. The caller must hold the lock of `epoch_start`.
    ///
    /// The outer error is a failure of the log. The inner error is `EXDEV` if no parent is left.
    fn add_directory(
        &self,
        root: &Root,
        journal: &Journal,
        file: &Location,
        device: u64,
        existing: &[Arc<BackupDirectory>],
        epoch_start: u64,
    ) -> Result<io::Result<()>> {
        let Some(parent) = unused_parent(root, file, device, existing) else {
            return Ok(Err(ErrorKind::CrossesDevices.into()));
        };
        let location = record_new_directory(root, journal, &parent)?;
        let created = create(root, location, epoch_start);
        Ok(created.map(|directory| lock(&self.directories).push(directory.into())))
    }
}

/// Returns the best place for another backup directory for `file`, which is on `device`. Skips the
/// places that already contain one of the `existing` backup directories.
fn unused_parent(
    root: &Root,
    file: &Location,
    device: u64,
    existing: &[Arc<BackupDirectory>],
) -> Option<Location> {
    candidate_parents(root, file, device).find(|parent| {
        existing
            .iter()
            .all(|directory| directory.location.parent().path() != parent.path())
    })
}

/// Chooses the location of a new backup directory in `parent`, and logs it. Without a durable
/// record, the directory could never be found and deleted.
fn record_new_directory(root: &Root, journal: &Journal, parent: &Location) -> Result<Location> {
    let name = root.history.hidden_name(format_args!("{:x}", random()));
    let location = parent.child(name.as_ref());
    journal.append(&Record::BackupDirectory(location.clone()));
    journal.sync()?;
    Ok(location)
}

/// Iterates over the directories in which a backup directory for `file` could be created, best
/// first: the job's working directory, and then the ancestors of `file` from the top down, because
/// the job is least likely to rename or delete the upper ones.
fn candidate_parents(root: &Root, file: &Location, device: u64) -> impl Iterator<Item = Location> {
    let directories_above = file.ancestors().skip(1);
    let mut top_down = Vec::from_iter(directories_above);
    top_down.reverse();
    if file.path().has_root() && !top_down.is_empty() {
        // The path is absolute, so the first is `/`. Try that last, even for the superuser.
        top_down.rotate_left(1);
    }

    let is_usable = move |directory: &Location| {
        let Ok(Some(stat)) = root.stat(directory) else {
            return false;
        };
        let is_deleted = stat.links == 0;
        if stat.id.device != device || is_deleted {
            return false;
        }
        access(root.resolve(directory), Access::WRITE_OK | Access::EXEC_OK).is_ok()
    };

    let working_directory = Location::default();
    std::iter::once(working_directory)
        .chain(top_down)
        .filter(is_usable)
}

fn create(root: &Root, location: Location, position: u64) -> io::Result<BackupDirectory> {
    let path = root.resolve(&location);
    keeping_time(&path, || DirBuilder::new().mode(0o700).create(&path))?;
    BackupDirectory::open(root, location, position)
}

/// Creates or deletes the hidden `path` with `change`, and preserves the modification time of its
/// directory, by which `tar` and `make` would notice the change.
pub(crate) fn keeping_time<T>(
    path: &Path,
    change: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    let directory = open(path.parent().unwrap_or(path), OFlags::PATH)?;
    let before = Stat::of(&directory)?;
    let result = change()?;
    set_times(&directory, None, Some(before.version.modified));
    Ok(result)
}

/// Deletes the backup directory at `path` with all its backups. Failures are ignored, because they
/// only waste space.
pub(crate) fn delete(path: &Path) {
    delete_entries(path, ANY_PREFIX);
    // The program must not notice the deletion by the parent's modification time.
    let remove = || keeping_time(path, || fs::remove_dir(path));

    // If the program has made the parent read-only, make it writable temporarily.
    if remove().is_err_and(|it| it.kind() == ErrorKind::PermissionDenied)
        && let Some(parent) = path.parent()
    {
        let _ = with_owner_access(parent, remove);
    }
}

/// Deletes the entries of the directory `path` whose names start with `prefix`, and ignores
/// failures.
fn delete_entries(path: &Path, prefix: &str) {
    let Ok(directory) = open(path, OFlags::DIRECTORY | OFlags::NOFOLLOW) else {
        return;
    };
    let mut entries = Vec::from_iter(readable_entries(procfs::path_of(&directory)));

    // Deleting in the order of inode numbers follows the order of the blocks on disk.
    entries.sort_by_key(std::os::unix::fs::DirEntryExt::ino);
    entries.retain(|it| it.file_name().as_bytes().starts_with(prefix.as_bytes()));
    delete_in_parallel(&directory, &entries);
}

/// Deletes the `entries` of `directory`, and ignores failures. Deletions mostly wait for the disk,
/// so several threads share a long list.
fn delete_in_parallel(directory: &File, entries: &[fs::DirEntry]) {
    let batches = Mutex::new(entries.chunks(DELETED_PER_BATCH));
    let next_batch = || lock(&batches).next();
    let delete_batches = || {
        while let Some(batch) = next_batch() {
            for entry in batch {
                delete_entry(directory, entry);
            }
        }
    };
    std::thread::scope(|scope| {
        let threads = DELETING_THREADS_MAX.min(entries.len() / DELETED_PER_BATCH);
        // The range starts at 1 because this thread works too.
        for _ in 1..threads {
            // The other threads do the work of one that cannot be started.
            let _ = std::thread::Builder::new().spawn_scoped(scope, delete_batches);
        }
        delete_batches();
    });
}

/// Deletes one `entry` of the backup directory `directory`, and ignores failures. An entry that
/// cannot be unlinked is taken to be a directory, and is emptied first.
fn delete_entry(directory: &File, entry: &fs::DirEntry) {
    let name = entry.file_name();
    if unlinkat(directory, &name, AtFlags::empty()).is_ok() {
        return;
    }

    // A directory with a `BackupName` is one that the job has deleted, and that was moved here.
    // Another process may have created files in it since, so remove only Plurix's own, which have
    // `BACKUP_PREFIX`. A directory with any other name was created by Plurix, like all its entries.
    let is_deleted_by_job = BackupName::decode(&name).is_some();
    let prefix = if is_deleted_by_job {
        BACKUP_PREFIX
    } else {
        ANY_PREFIX
    };
    delete_entries(&entry.path(), prefix);
    let _ = unlinkat(directory, &name, AtFlags::REMOVEDIR);
}
