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

use crate::{FileId, Host, Location, RangeSet, Root};
pub(super) use changes::Changes;
pub use changes::Transaction;
use checksums::{Checksums, Written};
pub use inode_numbers::InodeNumbers;
pub use position_marker::History;
pub(super) use position_marker::Marker;
pub(super) use recovery::Recovery;
pub(super) use recreate::Relocation;
pub(super) use scratch_directories::remove_mounted_directories;
pub(super) use scratch_space::ScratchSpace;
pub use scratch_space::is_on_file_server;
pub(super) use staged_files::Names;
use stored_contents::Stored;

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

/// What a checkpoint knows about one name of a file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Entry {
    status: Status,
    role: Role,
    usage: Usage,
    /// `S_IRUSR` and `S_IWUSR`, if a descriptor or mapping permits reading and writing.
    access: u32,
    /// Whether the program writes the file under locks, and the one that it holds at present.
    uses_locks: bool,
    lock: RangeLock,
    is_scratch: bool,
    /// Set for an [output file](crate::output_files), to the first standard stream that it is on.
    output: Option<usize>,
    /// Whether the file is [staged](staged_files), and the program has not changed it.
    is_staged: bool,
    /// Whether the user owns the file. It is only determined in scratch space.
    is_own: bool,
    /// The target of a symbolic link.
    target: OsString,
    checksums: Checksums,
    stored: Option<Stored>,
    /// Whether the program has changed the file since `status` was read.
    is_touched: bool,
    /// Whether `status` was found to be out of date while the program was running.
    is_suspect: bool,
}

/// Whether an entry still belongs in the catalog after its metadata has been read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Refreshed {
    Needed,
    /// The file is gone, is one of Plurix's hidden files, or is of a kind that a restore ignores.
    Unneeded,
}

impl Refreshed {
    fn is_needed(self) -> bool {
        self == Self::Needed
    }
}

impl Entry {
    fn invalidate(&mut self, bytes: &RangeSet) {
        self.checksums.invalidate(bytes);
        if let Some(stored) = &mut self.stored {
            stored.invalidate(bytes);
        }
    }

    /// Returns whether the job has created or changed the file.
    fn is_written_by_job(&self) -> bool {
        matches!(self.role, Role::Changed | Role::Created)
    }

    /// Returns whether the program has closed the file, which is outside scratch space.
    fn is_closed_permanent_file(&self) -> bool {
        self.usage == Usage::Closed && !self.is_scratch
    }

    /// Returns whether this is a file of the host's operating system that the program only reads.
    fn is_system(&self, location: &Location) -> bool {
        self.role == Role::Input && !self.is_own && scratch_space::is_system(location)
    }

    /// Reads the metadata of the file at `location` into this entry of the checkpoint's file list,
    /// and classifies it again.
    fn refresh(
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
    /// The files that the job has left on other hosts.
    abandoned: recreate::Abandoned,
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
