//! Finds the modified pages of large [mapped](crate::mapped) files outside a checkpoint's pause.
//!
//! A survey knows bytes that equal their backup, and its caller removes the pages to which the
//! program stores meanwhile. One that begins with the epoch *tracks* its files: all bytes are equal
//! at that time, so the cost is that of the modified pages. One that begins later compares them.
//!
//! **Invariant**: the result for a file is used only if no system call has changed it meanwhile.
//! Requests reveal those of the program, and inotify those of other processes.
//!
//! Another process's stores cause an event only when it unmaps the file. Each checkpoint therefore
//! compares one part, and a file with an unexplained change is never tracked again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use crate::backups::Extract;
use crate::mapped::PART_BYTES;
use crate::{FileId, Files, Location, RangeSet, Root, nfs, procfs};

/// The bytes of large mapped files that equal their backups. The caller must
/// [`exclude`](Self::exclude) the pages that the program has modified since the survey began.
#[derive(Debug)]
pub struct Survey {
    root: Root,
    /// A file can be mapped under several names.
    names: BTreeMap<Location, FileId>,
    files: BTreeMap<FileId, (File, Vec<Part>)>,
}

#[derive(Debug)]
struct Part {
    extract: Extract,
    needs_comparison: bool,
    unchanged: RangeSet,
    /// The pages in which the comparison has found a change that the program has not made since.
    unexplained: RangeSet,
}

/// The undo log's side of the current [`Survey`].
#[derive(Debug, Default)]
pub(crate) struct Surveys {
    /// The files that no system call has changed.
    pub(crate) valid: BTreeSet<FileId>,
    /// The files whose modified pages the inventory learns only when the survey ends.
    pub(crate) tracked: BTreeSet<FileId>,
    /// The files that other processes have changed through a mapping.
    shared: BTreeSet<FileId>,
    inotify: Option<OwnedFd>,
    watches: BTreeMap<i32, FileId>,
    /// Number of epochs, which selects the part to compare.
    epochs: usize,
    /// During a checkpoint, the bytes of each backup that are known to equal those of its file.
    pub(crate) unchanged: BTreeMap<Location, RangeSet>,
}

impl Survey {
    /// Returns whether the survey includes `file`.
    #[must_use]
    pub fn covers(&self, file: &Location) -> bool {
        self.names.contains_key(file)
    }

    /// Makes the comparisons while the program runs. The checkpoint repeats one that fails.
    pub fn run(&mut self) {
        for (file, parts) in self.files.values_mut() {
            for part in parts.iter_mut().filter(|it| it.needs_comparison) {
                if let Ok(backup) = part.extract.open(&self.root)
                    && let Some(changed) = part.extract.changed_pages(&backup, file, None, u64::MAX)
                {
                    part.unchanged =
                        RangeSet::from(part.extract.range.clone()).difference(&changed);
                    part.unexplained = changed;
                }
            }
        }
    }

    /// Notes that the program may have modified `bytes` of `file` since the survey began.
    pub fn exclude(&mut self, file: &Location, bytes: &RangeSet) {
        let found = self.names.get(file).and_then(|it| self.files.get_mut(it));
        for part in found.into_iter().flat_map(|it| &mut it.1) {
            for range in bytes.within(part.extract.range.clone()) {
                part.unchanged.remove(range.clone());
                part.unexplained.remove(range);
            }
        }
    }
}

impl Surveys {
    /// Starts to observe the system calls of other processes. Returns `None` if that is impossible.
    fn watch(&mut self, id: FileId, file: &File) -> Option<()> {
        let path = procfs::path_of(file);
        (nfs::is_local(&path) && !self.shared.contains(&id)).then_some(())?;
        if self.inotify.is_none() {
            self.inotify = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
        }
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        let watch = inotify::add_watch(self.inotify.as_ref()?, path, events).ok()?;
        self.watches.insert(watch, id);
        Some(())
    }

    fn read_events(&mut self) {
        let Some(inotify) = &self.inotify else { return };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut events = inotify::Reader::new(inotify, &mut buffer);
        while let Ok(event) = events.next() {
            match self.watches.get(&event.wd()) {
                Some(id) => _ = self.valid.remove(id),
                // The queue has overflowed.
                None => self.valid.clear(),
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
        self.surveys.epochs += usize::from(is_new_epoch);
        let (mut names, mut files) = (BTreeMap::new(), BTreeMap::new());
        for location in BTreeSet::from_iter(mapped) {
            if let Ok(file) = File::open(self.root.resolve(location))
                && let Ok(metadata) = file.metadata()
                && metadata.len() > PART_BYTES
            {
                let id = FileId::of(&metadata);
                let is_tracked = self.surveys.watch(id, &file).is_some() && is_new_epoch;
                if is_tracked {
                    self.surveys.tracked.insert(id);
                    self.changes.on_tracked(id);
                }
                names.insert(location.clone(), id);
                files.insert(id, (file, self.parts_of(id, is_tracked)));
            }
        }
        self.surveys.valid = files.keys().copied().collect();
        let root = self.root.clone();
        Survey { root, names, files }
    }

    /// Returns the latest backup of each part of the mapped file `id`.
    fn parts_of(&self, id: FileId, is_tracked: bool) -> Vec<Part> {
        let backups = self
            .backups
            .iter()
            .filter_map(|it| Some((it.position, it.mapped.as_ref()?)));
        // If the disk was full, a part has only an outdated backup.
        let current =
            backups.filter(|(position, it)| it.0 == id && *position >= self.epoch_position);
        let latest = BTreeMap::from_iter(current.map(|(_, it)| (it.1.range.start, &it.1)));
        let sample = self.surveys.epochs % latest.len().max(1);
        let part = |(index, extract): (usize, &Extract)| Part {
            extract: extract.clone(),
            needs_comparison: !is_tracked || index == sample,
            unchanged: is_tracked
                .then(|| extract.range.clone())
                .into_iter()
                .collect(),
            unexplained: RangeSet::default(),
        };
        latest.into_values().enumerate().map(part).collect()
    }

    /// Returns whether no system call has changed a file of the current `survey`.
    pub fn is_valid(&mut self, survey: &Survey) -> bool {
        self.surveys.read_events();
        survey.files.keys().eq(&self.surveys.valid)
    }

    /// Ends the current survey while the program is paused. Returns [`Surveys::unchanged`].
    pub(crate) fn end_survey(&mut self, survey: Option<Survey>) -> BTreeMap<Location, RangeSet> {
        let (surveys, mut files) = (
            &mut self.surveys,
            survey.map(|it| it.files).unwrap_or_default(),
        );
        surveys.read_events();
        files.retain(|id, _| surveys.valid.contains(id));
        for id in std::mem::take(&mut surveys.tracked) {
            if files
                .get(&id)
                .is_some_and(|it| it.1.iter().any(|it| !it.unexplained.is_empty()))
            {
                surveys.shared.insert(id);
                files.remove(&id);
            }
            let parts = files.get(&id).into_iter().flat_map(|it| &it.1);
            let unchanged = parts.flat_map(|it| it.unchanged.iter()).collect();
            let changed = RangeSet::from(0..u64::MAX).difference(&unchanged);
            self.inventory.lock().invalidate(id, &changed);
        }
        let parts = files.into_values().flat_map(|it| it.1);
        parts.map(|it| (it.extract.backup, it.unchanged)).collect()
    }
}
