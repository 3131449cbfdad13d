//! Finds the modified pages of large mapped files outside a checkpoint's pause.
//!
//! A mapped file's *backup* has its contents at the last checkpoint, which started the current
//! *epoch*. The next checkpoint must find the bytes that differ from the backup. A *survey* finds
//! equal bytes while the program runs, and its caller removes the pages to which the program stores
//! meanwhile (*page tracking*). A survey that begins with the epoch *tracks* its files: all bytes
//! are equal at that time, so nothing is read. A survey that begins later compares the files.
//!
//! The *recorder* intercepts the program's system calls on files. The *inventory* has the checksums
//! and stored pages of the files that a checkpoint depends on.
//!
//! **Invariant**: the result for a file is used only if no system call has changed it meanwhile.
//! The recorder reveals those of the program, and inotify those of other processes.
//!
//! Another process's stores cause an event only when it has closed and unmapped the file. A tracked
//! file must therefore also be *exclusive* when the survey ends: the kernel grants a write lease on
//! the program's open file description, which proves that no other one exists.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::{OFlags, fstatfs};

use crate::access::open_as_owner;
use crate::backup::BeforeImage;
use crate::{FileId, Files, Location, RangeSet, Root, nfs, procfs, sys};

/// The epoch of the undo log in which a survey of the mapped files begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Epoch {
    /// The program has run since the epoch started.
    Current,
    /// A checkpoint has started the epoch in this pause.
    New,
}

/// The bytes of large mapped files that equal their backups. The caller must
/// [`exclude`](Self::exclude) the pages that the program has modified since the survey began.
#[derive(Debug)]
pub struct Survey {
    root: Root,
    /// A file can be mapped under several names.
    names: BTreeMap<Location, FileId>,
    files: BTreeMap<FileId, SurveyedFile>,
    /// The files that need no comparison if they are exclusive.
    tracked: BTreeSet<FileId>,
}

#[derive(Debug)]
struct SurveyedFile {
    /// An `O_PATH` descriptor, which does not count as open for a lease.
    handle: File,
    backup: BeforeImage,
    unchanged: RangeSet,
}

impl SurveyedFile {
    fn backed_up_ranges(&self) -> RangeSet {
        self.backup.extents().map(|it| it.range).collect()
    }
}

/// The undo log's side of the current [`Survey`].
#[derive(Debug, Default)]
pub(crate) struct Surveys {
    /// The files whose modified pages the inventory learns only when the survey ends.
    pub(crate) tracked: BTreeSet<FileId>,
    inotify: Option<OwnedFd>,
    watches: BTreeMap<i32, FileId>,
}

impl Survey {
    /// Only a file with more bytes than this is surveyed.
    pub const FILE_BYTES_MIN: u64 = 32 << 20;

    /// Returns whether the survey includes `file`.
    #[must_use]
    pub fn covers(&self, file: &Location) -> bool {
        self.names.contains_key(file)
    }

    /// Compares large mapped files with their backups while the program runs, and notes the equal
    /// bytes, which the checkpoint's pause then need not compare. After an error, no bytes are
    /// noted, so the checkpoint compares that file itself.
    pub fn run(&mut self) {
        for (id, surveyed) in &mut self.files {
            // Page tracking reports the modified pages of this file, so it needs no comparison.
            if self.tracked.contains(id) {
                continue;
            }
            let backed_up = surveyed.backed_up_ranges();
            if let Ok(file) = File::open(procfs::path_of(&surveyed.handle))
                && let Ok(changed) = surveyed.backup.differences(&self.root, &file, &backed_up)
            {
                surveyed.unchanged = backed_up.difference(&changed);
            }
        }
    }

    /// Notes that the program may have modified `bytes` of `file` since the survey began.
    pub fn exclude(&mut self, file: &Location, bytes: &RangeSet) {
        if let Some(it) = self.names.get(file).and_then(|it| self.files.get_mut(it)) {
            it.unchanged = it.unchanged.difference(bytes);
        }
    }

    /// Returns the tracked files that another process may have open. Only a write lease on one of
    /// the program's open file `descriptions` rules that out.
    fn tracked_files_not_exclusive<'a>(
        &self,
        descriptions: impl Iterator<Item = &'a File>,
    ) -> BTreeSet<FileId> {
        let mut remaining = self.tracked.clone();
        for file in descriptions {
            if let Ok(id) = file.metadata().map(|metadata| FileId::of(&metadata))
                && remaining.contains(&id)
                && is_exclusive(file)
            {
                remaining.remove(&id);
            }
        }
        remaining
    }
}

impl Surveys {
    /// Adds an inotify watch for `file`, whose identity is `id`, so that writes by other processes
    /// are noticed. Returns `false` if such writes cannot be observed.
    fn watch(&mut self, id: FileId, file: &File) -> bool {
        let path = procfs::path_of(file);
        // Inotify does not report the changes of other hosts.
        if !nfs::is_local(&path) {
            return false;
        }
        if self.inotify.is_none() {
            self.inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        }
        let Some(inotify) = &self.inotify else {
            return false;
        };
        // Stores to a mapping cause no `MODIFY` event, but closing the file causes `CLOSE_WRITE`.
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        let Ok(watch) = inotify::add_watch(inotify, path, events) else {
            return false;
        };
        self.watches.insert(watch, id);
        true
    }

    /// Drains the inotify queue, and removes each file that has an event from `valid`, the set of
    /// mapped files whose earlier comparison with their backups still holds.
    fn remove_written_files(&self, valid: &mut BTreeSet<FileId>) {
        let Some(inotify) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(inotify, &mut buffer);
        while let Ok(event) = events.next() {
            match self.watches.get(&event.wd()) {
                Some(id) => _ = valid.remove(id),
                // An event without a known watch means that the queue has overflowed, so any file
                // may have changed.
                None => valid.clear(),
            }
        }
    }
}

impl Files {
    /// Starts a survey, which finds the bytes of large `mapped` files that still equal their
    /// backups while the program runs, so that the next checkpoint need not compare them in its
    /// pause.
    ///
    /// Call this while the program is paused, with the files that it has mapped for writing.
    /// `epoch` is `New` if this pause has just taken a checkpoint, and `Current` otherwise.
    pub fn begin_survey<'a>(
        &mut self,
        mapped: impl Iterator<Item = &'a Location>,
        epoch: Epoch,
    ) -> Survey {
        // In mid-epoch, discard the previous survey and its inotify events. In a new epoch, the
        // checkpoint has ended that survey already, and the events since then count for this one.
        if epoch == Epoch::Current {
            self.discard_survey();
        }

        let mut names = BTreeMap::new();
        let mut files = BTreeMap::new();
        for location in BTreeSet::from_iter(mapped) {
            let Some((id, handle)) = open_if_large(&self.root, location) else {
                continue;
            };
            let surveyed = self.begin_file_survey(id, handle, epoch);
            names.insert(location.clone(), id);
            files.insert(id, surveyed);
        }
        self.recorder.state().valid_survey_results = files.keys().copied().collect();
        Survey {
            root: self.root.clone(),
            names,
            files,
            tracked: self.surveys.tracked.clone(),
        }
    }

    /// Starts the survey of the file `id`, which is open as `handle`: watches it with inotify, and
    /// looks up its backup. Also tracks the file if the `epoch` is new and the watch has succeeded.
    fn begin_file_survey(&mut self, id: FileId, handle: File, epoch: Epoch) -> SurveyedFile {
        let is_watched = self.surveys.watch(id, &handle);
        let mut state = self.recorder.state();
        // The backup is part of the `claim`, the undo log's record of the file's old state.
        // Without a claim it is empty, so the survey finds no equal bytes.
        let backup = match state.changes.get(id).and_then(|node| node.claim.as_ref()) {
            Some(claim) => claim.contents.clone(),
            None => BeforeImage::new(0),
        };
        let mut surveyed = SurveyedFile {
            handle,
            backup,
            unchanged: RangeSet::default(),
        };

        // Directly after a checkpoint, the whole file equals its backup. Instead of comparing
        // it, rely on the caller's page tracking, and on inotify for other processes' writes.
        if is_watched && epoch == Epoch::New {
            surveyed.unchanged = surveyed.backed_up_ranges();
            self.surveys.tracked.insert(id);
            // The inventory need not assume that the whole file changes, because `end_survey`
            // reports the modified bytes.
            state.inventory_changes.on_tracked(id);
        }
        surveyed
    }

    /// Invalidates the results of `survey` for the files that another process may have written.
    /// Returns whether the results for all of its files are still valid.
    ///
    /// Call this while the program is paused, also before [`checkpoint`](Self::checkpoint).
    /// `descriptions` are the open files from which the program has made its mappings, if known.
    pub fn validate_survey<'a>(
        &mut self,
        survey: &Survey,
        descriptions: impl Iterator<Item = &'a File>,
    ) -> bool {
        // Page tracking sees only the program's own stores, so the result for a tracked file holds
        // only if no other process has the file open.
        let maybe_shared = survey.tracked_files_not_exclusive(descriptions);
        let valid = &mut self.recorder.state().valid_survey_results;
        valid.retain(|id| !maybe_shared.contains(id));
        // A process that has already closed the file again has left an inotify event.
        self.surveys.remove_written_files(valid);
        survey.files.keys().eq(valid.iter())
    }

    /// Ends the current survey while the program is paused, and reports the modified bytes of the
    /// tracked files to the inventory.
    ///
    /// Returns the bytes of each file that are known to equal their backup. No bytes are known for
    /// a file that a system call or another process has changed meanwhile, or without a `survey`.
    pub(crate) fn end_survey(&mut self, survey: Option<Survey>) -> BTreeMap<FileId, RangeSet> {
        let mut valid = std::mem::take(&mut self.recorder.state().valid_survey_results);
        self.surveys.remove_written_files(&mut valid);
        let mut unchanged = BTreeMap::new();
        for (id, surveyed) in survey.map(|survey| survey.files).unwrap_or_default() {
            if valid.contains(&id) {
                unchanged.insert(id, surveyed.unchanged);
            }
        }

        // The inventory has no other way to learn which checksums and stored pages of a tracked
        // file are outdated. Without a valid result, all of them are.
        let no_bytes = RangeSet::default();
        for id in std::mem::take(&mut self.surveys.tracked) {
            let known_unchanged = unchanged.get(&id).unwrap_or(&no_bytes);
            let changed = RangeSet::from(0..u64::MAX).difference(known_unchanged);
            self.inventory.lock().invalidate(id, &changed);
        }
        unchanged
    }

    /// Ends the current survey without using its results, so that all bytes of the tracked files
    /// count as modified.
    fn discard_survey(&mut self) {
        self.end_survey(None);
    }
}

/// Returns whether `file` is the only open file description of its inode.
fn is_exclusive(file: &File) -> bool {
    // On overlayfs, a lease proves nothing: another process's mapping keeps only the underlying
    // file open.
    let is_direct = fstatfs(file).is_ok_and(|it| it.f_type != libc::OVERLAYFS_SUPER_MAGIC);
    is_direct && sys::probe_write_lease(file).is_ok()
}

/// Returns the identity and an `O_PATH` descriptor of a file that is large enough for a survey.
fn open_if_large(root: &Root, location: &Location) -> Option<(FileId, File)> {
    let handle = open_as_owner(&root.resolve(location), OFlags::PATH).ok()?;
    let metadata = handle.metadata().ok()?;
    (metadata.len() > Survey::FILE_BYTES_MIN).then(|| (FileId::of(&metadata), handle))
}
