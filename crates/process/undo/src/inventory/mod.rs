//! The files that a checkpoint depends on: those that the program has written, opened or mapped.
//!
//! The undo log covers only the program's own changes, on the disk where they happened. The
//! inventory lets a restore [detect](verify) all other changes. A checkpoint also
//! [contains](stored_contents) the files in [scratch space](scratch_space) and the small open
//! files, so that they can be [re-created](recreate).
//!
//! The `Catalog` is the list of these files, with one `Entry` for each name. A *scratch* file is
//! in scratch space, and thus local to one host. A *staged* file was in `TMPDIR` before the job.
//! An entry is *touched* if the program has changed the file since its metadata was read, and
//! *suspect* if that metadata was found to be outdated while the program ran.
//!
//! Like memory, files are examined while the program runs ([`Inventory::survey`]), and only the
//! latest changes are examined during the pause ([`Inventory::capture`]).

mod abandoned_files;
mod changes;
mod checksums;
mod entry;
mod inode_numbers;
mod output_files;
mod position_marker;
mod recovery;
mod recreate;
mod scratch_directories;
mod scratch_space;
mod staged_files;
mod stored_contents;
mod verdict;
mod verify;
mod write_ahead_logs;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::SystemTime;

use rustix::fs::OFlags;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::{FileId, Host, Location, Root};
pub(super) use changes::Changes;
pub use changes::Transaction;
use checksums::Written;
use entry::Entry;
pub use inode_numbers::InodeNumbers;
pub use position_marker::History;
pub(super) use position_marker::Marker;
pub(super) use recovery::Recovery;
pub(super) use recreate::Relocation;
pub(super) use scratch_directories::remove_mounted_directories;
pub(super) use scratch_space::ScratchSpace;
pub use scratch_space::is_on_file_server;
pub(super) use staged_files::Names;
use write_ahead_logs::OpenDatabases;

/// Maximum number of bytes that a checkpoint reads for checksums before and during its pause.
const SURVEY_BYTES_MAX: u64 = 512 << 20;
const PAUSE_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of closed files outside scratch space. The oldest are forgotten.
const CLOSED_FILES_MAX: usize = 1000;

/// The strongest lock of `fcntl(2)` that a program holds on a file which it can read and write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum RangeLock {
    #[default]
    None,
    Read,
    Write,
}

/// The metadata of a file, in the form that checkpoints store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Status {
    id: FileId,
    mode: u32,
    size: u64,
    links: u64,
    modified: Option<SystemTime>,
    /// The time of the last status change, unless a restore has changed it.
    changed: Option<[i64; 2]>,
}

impl Status {
    /// Extracts the metadata by which a restore recognizes a file and detects changes to it.
    fn of(metadata: &Metadata) -> Self {
        Self {
            id: FileId::of(metadata),
            mode: metadata.mode(),
            size: metadata.len(),
            links: metadata.nlink(),
            modified: metadata.modified().ok(),
            changed: Some([metadata.ctime(), metadata.ctime_nsec()]),
        }
    }

    fn at(path: &Path) -> Option<Self> {
        fs::symlink_metadata(path).ok().as_ref().map(Self::of)
    }

    fn kind(&self) -> u32 {
        self.mode & libc::S_IFMT
    }
}

/// How the program uses a file at present.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Usage {
    #[default]
    Closed,
    /// The file is open or mapped.
    Open,
    /// The program can change the file without a system call.
    MappedForWriting,
}

/// What the program has done to a file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Role {
    #[default]
    Input,
    /// A directory on the path to a scratch file.
    Parent,
    Changed,
    Created,
}

/// Opens the regular file at `path` with the `access` mode, if it is the file `id`.
fn open(path: &Path, id: FileId, access: OFlags) -> io::Result<File> {
    let file = crate::access::open(path, access | OFlags::NOFOLLOW | OFlags::NONBLOCK)?;
    if FileId::of(&file.metadata()?) != id {
        return Err(io::Error::other("it has been replaced"));
    }
    Ok(file)
}

/// Fills `buffer` with the bytes at `offset`, and with zeros beyond the end of the file.
fn read_padded(mut file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    file.seek(SeekFrom::Start(offset))?;
    file.chain(io::repeat(0)).read_exact(buffer)
}

/// Returns whether the user owns the file, directory or symbolic link at `path`.
pub(super) fn is_own(path: &Path) -> bool {
    let Ok(metadata) = fs::symlink_metadata(path) else {
        return false;
    };
    if metadata.uid() != rustix::process::geteuid().as_raw() {
        return false;
    }
    // The check below opens the file, which would wake a process that waits to write to a named
    // pipe.
    if metadata.file_type().is_fifo() {
        return true;
    }
    // In a user namespace, all unmapped owners appear as the overflow user, which may also be this
    // user's id. So ask the kernel too: it permits `O_NOATIME` only to the real owner.
    let flags = OFlags::NOATIME | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    !matches!(rustix::fs::open(path, flags, 0.into()), Err(Errno::PERM))
}

/// The inventory as a checkpoint contains it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Catalog {
    entries: BTreeMap<Location, Entry>,
    pub(super) scratch_space: ScratchSpace,
    pub(super) abandoned: abandoned_files::Abandoned,
    /// Whether scratch files have been re-created.
    has_moved: bool,
    /// The [staged](staged_files) files that are not in `entries`.
    unlisted: Names,
    /// Number of addresses that have been assigned to the contents of files.
    allocated: u64,
    numbers: InodeNumbers,
    /// The inodes whose link counts may include backups.
    backed_up: BTreeSet<u64>,
}

impl Catalog {
    /// Returns the catalog of a program that is about to start with `environment`.
    pub(super) fn new(root: &Root, environment: &[OsString]) -> Self {
        Self {
            scratch_space: ScratchSpace::new(root, environment),
            ..Self::default()
        }
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &Location> {
        self.entries.keys()
    }

    pub(super) fn files_open_for_reading(&self) -> impl Iterator<Item = &Location> {
        self.files()
            .filter(|file| self.entries[*file].access & libc::S_IRUSR != 0)
    }

    pub(super) fn open_databases(&self) -> OpenDatabases<'_> {
        OpenDatabases::new(&self.entries)
    }

    /// Reads the metadata of the listed files that may have changed since it was last read, and
    /// removes the entries of those that are gone.
    fn refresh_outdated_entries(&mut self, root: &Root) {
        let scratch_space = &self.scratch_space;
        self.entries.retain(|file, entry| {
            // A staged file, which was in `TMPDIR` before the job, may be in use by other jobs.
            entry.is_suspect |= entry.is_staged && Status::at(file.path()) != Some(entry.status);
            let is_open = entry.usage != Usage::Closed;
            if entry.is_touched || entry.is_suspect || is_open {
                entry.refresh(root, scratch_space, file).is_needed()
            } else {
                true
            }
        });
    }

    /// Reduces `backed_up`, the inodes that may have a hard link among the backups, to the listed
    /// files that still have several links.
    fn trim_backed_up_inodes(&mut self) {
        let entries = self.entries.values();
        let linked = entries.filter(|entry| entry.status.links > 1);
        let linked_inodes = BTreeSet::from_iter(linked.map(|entry| entry.status.id.inode));
        let backed_up = &mut self.backed_up;
        backed_up.retain(|inode| linked_inodes.contains(inode));
    }

    /// Adds the directories above the scratch files, which are local to this host, to the
    /// checkpoint's list of files. Another host must re-create these directories before the files.
    fn add_parents(&mut self, root: &Root) {
        for parent in self.missing_parents() {
            let mut entry = Entry {
                role: Role::Parent,
                ..Entry::default()
            };
            if entry
                .refresh(root, &self.scratch_space, &parent)
                .is_needed()
            {
                self.entries.insert(parent, entry);
            }
        }
    }

    /// Returns the directories above each scratch file, up to but excluding the nearest listed
    /// directory, `/` or the job's directory.
    fn missing_parents(&self) -> BTreeSet<Location> {
        let is_missing = |directory: &Location| {
            let is_top = directory.path().parent().is_none();
            !is_top && !self.entries.contains_key(directory)
        };
        let mut missing = BTreeSet::new();
        for (file, entry) in &self.entries {
            // Files of the operating system are never re-created on disk, so they need no parents.
            if entry.is_scratch && !entry.is_system(file) {
                missing.extend(file.ancestors().skip(1).take_while(is_missing));
            }
        }
        missing
    }

    /// Returns a predicate for the entries that stay in the checkpoint's list of files. Of the
    /// closed files outside scratch space, it accepts the [`CLOSED_FILES_MAX`] with the latest
    /// ctime. It accepts all open files and scratch files, because a restore needs them.
    fn retention_filter(&self) -> impl Fn(&Entry) -> bool + use<> {
        // `None` is less than any ctime, so as a threshold it accepts all files.
        let threshold = self.oldest_retained_ctime();
        move |entry| !entry.is_closed_permanent_file() || entry.status.changed >= threshold
    }

    /// Returns the oldest of the [`CLOSED_FILES_MAX`] latest ctimes of the closed files outside
    /// scratch space, or `None` if there are fewer.
    fn oldest_retained_ctime(&self) -> Option<[i64; 2]> {
        let entries = self.entries.values();
        let mut ctimes: Vec<_> = entries
            .filter(|entry| entry.is_closed_permanent_file())
            .map(|entry| entry.status.changed)
            .collect();
        let excess = ctimes.len().checked_sub(CLOSED_FILES_MAX)?;
        // In ascending order, the retained ctimes follow the `excess` oldest ones.
        let (_, ctime, _) = ctimes.select_nth_unstable(excess);
        *ctime
    }
}

/// An [`Inventory`] that the main thread uses only during pauses, so that the program never waits
/// for the checkpoint thread.
#[derive(Debug, Clone)]
pub struct SharedInventory(Arc<Mutex<Inventory>>);

impl SharedInventory {
    pub(super) fn new(root: Root, host: &dyn Host) -> Self {
        Self(Arc::new(Mutex::new(Inventory {
            root,
            is_resumable: host.is_resumable(),
            catalog: Catalog::default(),
            written: Vec::new(),
            pages: stored_contents::Pages::default(),
        })))
    }

    /// Locks the inventory.
    pub fn lock(&self) -> MutexGuard<'_, Inventory> {
        crate::lock(&self.0)
    }
}

/// The files that the program has written, opened or mapped.
#[derive(Debug)]
pub struct Inventory {
    root: Root,
    /// Whether a later command can resume the job, and truncate its output files.
    is_resumable: bool,
    catalog: Catalog,
    /// The bytes that the program has written since the last checkpoint.
    written: Vec<rustc_hash::FxHashMap<FileId, Written>>,
    pages: stored_contents::Pages,
}

impl Inventory {
    /// Reads the metadata, checksums and changed pages of the listed files while the program still
    /// runs, so that little is left for the checkpoint's pause. Results that the program's
    /// concurrent changes make obsolete are discarded later, in [`crate::Files::update_inventory`].
    pub fn survey(&mut self) {
        for (file, entry) in &mut self.catalog.entries {
            let is_up_to_date = if entry.is_touched {
                entry
                    .refresh(&self.root, &self.catalog.scratch_space, file)
                    .is_needed()
            } else {
                Status::at(&self.root.resolve(file)) == Some(entry.status)
            };
            // The running program may just be replacing the file, so leave the decision to
            // `capture`, which examines each suspect entry again during the pause.
            entry.is_suspect = !is_up_to_date;
        }
        self.update_checksums(SURVEY_BYTES_MAX);

        // Collect the changed pages of the files that the checkpoint contains. The running program
        // may move a file, so errors in reading those pages are tolerated.
        self.pages.is_paused = false;
        self.update_pages();
    }

    /// Completes the list of files that a checkpoint depends on while the program is paused,
    /// including their checksums and contents. Returns the copy that the checkpoint stores.
    pub(super) fn capture(&mut self, host: &dyn Host) -> Catalog {
        self.catalog.refresh_outdated_entries(&self.root);
        self.catalog.trim_backed_up_inodes();
        self.catalog.add_parents(&self.root);
        // Forget the oldest closed files, to bound the size of the list.
        let is_retained = self.catalog.retention_filter();
        self.catalog.entries.retain(|_, entry| is_retained(entry));

        self.update_checksums(PAUSE_BYTES_MAX);
        // The checksums now account for the written ranges. Free them without prolonging the pause.
        let file_count = self.written.iter().map(|files| files.len()).sum();
        crate::checkpoint_files::drop_without_delay(std::mem::take(&mut self.written), file_count);

        // Collect the changed pages of the files that the checkpoint contains, and warn if it must
        // omit a scratch file. During the pause, an error in reading those pages is a failure.
        self.pages.is_paused = true;
        self.update_pages();
        self.pages.warn_if_incomplete(host);
        self.catalog.clone()
    }

    /// Computes the missing checksums by which a restore detects changes to the listed regular
    /// files. Reads about `budget` bytes, and starts with the smallest files so that most files are
    /// covered.
    fn update_checksums(&mut self, mut budget: u64) {
        let is_retained = self.catalog.retention_filter();
        let mut files = Vec::from_iter(self.catalog.entries.iter_mut().filter(|(_, entry)| {
            // Skip the entries that the checkpoint will drop to bound its list, and the staged
            // files that the program does not use, which a restore never compares.
            is_retained(entry)
                && entry.status.kind() == libc::S_IFREG
                && !entry.is_unused_staged_file()
        }));
        files.sort_by_key(|(_, entry)| entry.status.size);
        for (file, entry) in files {
            let Status { id, size, .. } = entry.status;
            // The bytes that the program has written are checksummed separately from the rest.
            for written in self.written.iter().filter_map(|by_file| by_file.get(&id)) {
                entry.checksums.add_own(written);
            }
            // A change to a closed file outside scratch space causes only a warning at a restore,
            // so its metadata suffices.
            if entry.is_closed_permanent_file() {
                continue;
            }
            // Errors are ignored, because a file without checksums is compared by its metadata.
            let open_file = || open(&self.root.resolve(file), id, OFlags::RDONLY);
            let _ = entry.checksums.update(open_file, size, &mut budget);
        }
    }

    /// Warns at the end of the job if its scratch files were re-created from a checkpoint, because
    /// the user may otherwise look for them on the wrong host. `changes` are the program's
    /// operations since the last checkpoint.
    pub(super) fn report_remaining(&mut self, host: &dyn Host, changes: Changes) {
        if !self.catalog.has_moved {
            return;
        }
        // The program has ended, so it has no open files and no working directories.
        self.apply(changes, BTreeMap::new(), Vec::new());
        let is_scratch_file = |file: &&Location| {
            !file.is_hidden()
                && self.catalog.scratch_space.is_scratch(file)
                && self.root.resolve(file).is_file()
        };
        let Some(example) = self.catalog.files().find(is_scratch_file) else {
            return;
        };
        let host_name = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let mut warning = format!(
            "the program's node-local files, such as {}, were re-created from a checkpoint; their \
             final versions are on host {}",
            self.root.describe(example),
            host_name.trim(),
        );
        // If a restore has mounted a substitute for a scratch directory, the files are in there.
        if let Some(directory) = scratch_directories::mounted_directories(&self.root).next() {
            warning += &format!(", in {}", directory.display());
        }
        host.warn(warning);
    }
}
