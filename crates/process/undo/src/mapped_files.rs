//! Finds the modified pages of large mapped files outside a checkpoint's pause.
//!
//! A survey knows bytes that equal their backup, and its caller removes the pages to which the
//! program stores meanwhile. One that begins with the epoch *tracks* its files: all bytes are equal
//! at that time, so the cost is that of the modified pages. One that begins later compares them.
//!
//! **Invariant**: the result for a file is used only if no system call has changed it meanwhile.
//! Requests reveal those of the program, and inotify those of other processes.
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

/// The bytes of large mapped files that equal their backups. The caller must
/// [`exclude`](Self::exclude) the pages that the program has modified since the survey began.
#[derive(Debug)]
pub struct Survey {
    root: Root,
    /// A file can be mapped under several names.
    names: BTreeMap<Location, FileId>,
    files: BTreeMap<FileId, Surveyed>,
    /// The files that need no comparison if they are exclusive.
    tracked: BTreeSet<FileId>,
}

#[derive(Debug)]
struct Surveyed {
    /// An `O_PATH` descriptor, which does not count as open for a lease.
    handle: File,
    image: BeforeImage,
    unchanged: RangeSet,
}

impl Surveyed {
    fn saved(&self) -> RangeSet {
        self.image.extents().map(|it| it.range).collect()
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

    /// Makes the comparisons while the program runs. The checkpoint repeats one that fails.
    pub fn run(&mut self) {
        for (id, surveyed) in &mut self.files {
            if self.tracked.contains(id) {
                continue;
            }
            let saved = surveyed.saved();
            if let Ok(file) = File::open(procfs::path_of(&surveyed.handle))
                && let Ok(changed) = surveyed.image.differences(&self.root, &file, &saved)
            {
                surveyed.unchanged = saved.difference(&changed);
            }
        }
    }

    /// Notes that the program may have modified `bytes` of `file` since the survey began.
    pub fn exclude(&mut self, file: &Location, bytes: &RangeSet) {
        if let Some(it) = self.names.get(file).and_then(|it| self.files.get_mut(it)) {
            it.unchanged = it.unchanged.difference(bytes);
        }
    }
}

impl Surveys {
    /// Starts to observe the system calls of other processes. Returns `false` if that is
    /// impossible.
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
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        let Ok(watch) = inotify::add_watch(inotify, path, events) else {
            return false;
        };
        self.watches.insert(watch, id);
        true
    }

    /// Removes the files that other processes have changed from `valid`.
    fn read_events(&self, valid: &mut BTreeSet<FileId>) {
        let Some(inotify) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(inotify, &mut buffer);
        while let Ok(event) = events.next() {
            match self.watches.get(&event.wd()) {
                Some(id) => _ = valid.remove(id),
                // The queue has overflowed.
                None => valid.clear(),
            }
        }
    }
}

impl Files {
    /// Starts a survey while the program is paused. It has the `mapped` files mapped for writing.
    /// Set `is_new_epoch` if it has not run since [`checkpoint`](Self::checkpoint).
    pub fn begin_survey<'a>(
        &mut self,
        mapped: impl Iterator<Item = &'a Location>,
        is_new_epoch: bool,
    ) -> Survey {
        // The events during a checkpoint count for the epoch that it starts.
        if !is_new_epoch {
            self.end_survey(None);
        }
        let mut names = BTreeMap::new();
        let mut files = BTreeMap::new();
        for location in BTreeSet::from_iter(mapped) {
            let Some((id, handle)) = open_if_large(&self.root, location) else {
                continue;
            };
            let is_watched = self.surveys.watch(id, &handle);
            let mut state = self.recorder.state();
            let image = match state.changes.get(id).and_then(|node| node.claim.as_ref()) {
                Some(claim) => claim.contents.clone(),
                None => BeforeImage::new(0),
            };
            let mut surveyed = Surveyed {
                handle,
                image,
                unchanged: RangeSet::default(),
            };
            // At the start of an epoch, the whole file equals its backup.
            if is_watched && is_new_epoch {
                surveyed.unchanged = surveyed.saved();
                self.surveys.tracked.insert(id);
                state.inventory_changes.on_tracked(id);
            }
            names.insert(location.clone(), id);
            files.insert(id, surveyed);
        }
        self.recorder.state().surveyed = files.keys().copied().collect();
        Survey {
            root: self.root.clone(),
            names,
            files,
            tracked: self.surveys.tracked.clone(),
        }
    }

    /// Returns whether the result of `survey` can be used for all its files. Call this while the
    /// program is paused, also before [`checkpoint`](Self::checkpoint). `descriptions` are the open
    /// file descriptions behind its mappings, as far as they are known.
    pub fn validate<'a>(
        &mut self,
        survey: &Survey,
        descriptions: impl Iterator<Item = &'a File>,
    ) -> bool {
        let mut unproven = survey.tracked.clone();
        for file in descriptions {
            if let Ok(id) = file.metadata().map(|it| FileId::of(&it))
                && unproven.contains(&id)
                && is_exclusive(file)
            {
                unproven.remove(&id);
            }
        }
        let valid = &mut self.recorder.state().surveyed;
        valid.retain(|it| !unproven.contains(it));
        // A process that has closed the file before the lease has left an event.
        self.surveys.read_events(valid);
        survey.files.keys().eq(&*valid)
    }

    /// Ends the current survey while the program is paused. Returns the bytes of each file that are
    /// known to equal their backup.
    pub(crate) fn end_survey(&mut self, survey: Option<Survey>) -> BTreeMap<FileId, RangeSet> {
        let mut valid = std::mem::take(&mut self.recorder.state().surveyed);
        self.surveys.read_events(&mut valid);
        let mut unchanged = BTreeMap::new();
        for (id, surveyed) in survey.map(|it| it.files).unwrap_or_default() {
            if valid.contains(&id) {
                unchanged.insert(id, surveyed.unchanged);
            }
        }
        // The inventory has relied on the survey for the tracked files.
        for id in std::mem::take(&mut self.surveys.tracked) {
            let changed = RangeSet::from(0..u64::MAX).difference(unchanged.entry(id).or_default());
            self.inventory.lock().invalidate(id, &changed);
        }
        unchanged
    }
}

/// Returns whether `file` is the only open file description of its inode.
fn is_exclusive(file: &File) -> bool {
    // A mapping on an overlay keeps only the underlying file open.
    let is_direct = fstatfs(file).is_ok_and(|it| it.f_type != libc::OVERLAYFS_SUPER_MAGIC);
    is_direct && sys::probe_write_lease(file).is_ok()
}

/// Returns the identity and an `O_PATH` descriptor of a file that is large enough for a survey.
fn open_if_large(root: &Root, location: &Location) -> Option<(FileId, File)> {
    let handle = open_as_owner(&root.resolve(location), OFlags::PATH).ok()?;
    let metadata = handle.metadata().ok()?;
    (metadata.len() > Survey::FILE_BYTES_MIN).then(|| (FileId::of(&metadata), handle))
}
