//! Finds the pages of a job that have changed since they were last stored.
//!
//! A page is read in one of three ways: from the paused job, from a [`Snapshot`] after the pause,
//! or from the running job before it (*pre-copy*; Clark et al., "Live migration of virtual
//! machines", NSDI 2005).
//!
//! **Invariant**: after a [`scan`](Tracker::scan) of a paused job, each *clean* page equals its
//! stored copy. A page that was written, unmapped or moved since it was read is not clean.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::mapped_files::MappedFiles;
use super::objects::Objects;
use super::pool::Pool;
use super::write_tracking::Space;
use super::{
    FIRST_OBJECT, FIRST_POOL, JobState, NAMED_FILES, PageIndex, SPACE_BYTES, Snapshot, StoredSpace,
    data_pages, extend_shifted, file_address, file_position, read_pages, relative_to, shift,
    whole_pages,
};
use crate::RangeSet;
use crate::error::{Context as _, Result, unsupported};
use crate::files::{self, SharedInventory};
use crate::image::{Mapping, Mappings};
use crate::sys::Pid;
use crate::tracer::ProcessTree;

const SCAN: &str = "scan the program's memory";
/// Copying a page takes about this many times as long as forking it.
const COPY_COST: u64 = 16;

/// The write tracking of a job. It may be used on any thread.
#[derive(Debug)]
pub struct Tracker {
    /// The address spaces and the pools, by their first addresses.
    spaces: BTreeMap<u64, Space>,
    pools: BTreeMap<u64, Pool>,
    objects: Objects,
    /// The unnamed files of the last capture, by index.
    files: BTreeMap<usize, File>,
    /// The pages of `files`.
    file_pages: RangeSet,
    inventory: SharedInventory,
    mapped_files: Option<MappedFiles>,
    clean: RangeSet,
    /// Whether the job was running during the last scan.
    job: JobState,
}

/// The epoch of the undo log in which a survey of the mapped files begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Epoch {
    Current,
    /// A checkpoint has started the epoch in this pause.
    New,
}

/// Returns a first address within `region` that is not a key of `entries`, preferably `former`.
fn unused_base<T>(
    entries: &BTreeMap<u64, T>,
    region: Range<u64>,
    former: Option<u64>,
) -> Result<u64> {
    let mut candidates = former
        .into_iter()
        .chain(region.step_by(SPACE_BYTES as usize));
    match candidates.find(|base| !entries.contains_key(base)) {
        Some(base) => Ok(base),
        None => unsupported(format!("has more than {} processes", entries.len())),
    }
}

impl Tracker {
    /// Creates a tracker that has no processes yet, and for which no page is clean.
    pub(crate) fn new(tree: &ProcessTree) -> Self {
        Self {
            spaces: BTreeMap::new(),
            pools: BTreeMap::new(),
            objects: Objects::new(&tree.restored.objects, &tree.code),
            files: BTreeMap::new(),
            file_pages: RangeSet::default(),
            inventory: tree.files.inventory.clone(),
            mapped_files: None,
            clean: RangeSet::default(),
            job: JobState::Paused,
        }
    }

    /// Tracks the `mappings` of all processes of a paused job.
    pub(crate) fn update(&mut self, tree: &mut ProcessTree, mappings: &Mappings) -> Result<()> {
        const ACTION: &str = "track the program's memory";
        self.forget_ended(tree);

        // Pages that have not changed since a restore must keep their addresses, so the restored
        // processes choose first.
        let restored = std::mem::take(&mut tree.restored);
        let mut pids = Vec::from_iter(mappings.keys().copied());
        pids.sort_by_key(|pid| !restored.spaces.contains_key(pid));
        for pid in pids {
            self.add_process(tree, pid, &restored)?;
        }

        for space in self.spaces.values_mut() {
            // A device may still write to a page after it has been protected.
            if tree.file_calls.uses_direct_io {
                space.can_precopy = false;
            }
            space.register(&mappings[&space.pid]).context(ACTION)?;
            space.set_remote(&tree.remote_pages(space.pid));
        }
        files::update_inventory(&mut tree.files, mappings);
        let with_memory = self.spaces.values().flat_map(|space| {
            mappings[&space.pid]
                .iter()
                .map(|mapping| (mapping, &space.memory))
        });
        self.objects
            .update(&mut tree.code, with_memory)
            .context(ACTION)?;
        self.assert_covers(mappings);
        Ok(())
    }

    /// Asserts that each process and each object in `mappings` has addresses. This is invariant 7
    /// of the [image](crate::image).
    fn assert_covers(&self, mappings: &Mappings) {
        let mut tracked = Vec::from_iter(self.spaces.values().map(|space| space.pid));
        tracked.sort_unstable();
        assert!(
            tracked.iter().eq(mappings.keys()),
            "image invariant 7: the tracked processes are {tracked:?}"
        );
        for object in mappings.values().flatten().filter_map(Mapping::object) {
            assert!(
                self.objects.contains(object),
                "image invariant 7: {object:?} has no addresses"
            );
        }
    }

    /// Forgets the address spaces that have ended with an exit or an `execve`, and the pools that
    /// have no members left.
    fn forget_ended(&mut self, tree: &ProcessTree) {
        let processes = &tree.processes.by_id;
        self.spaces.retain(|_, space| {
            processes
                .get(&space.pid)
                .is_some_and(|process| process.space == space.id)
        });
        self.pools.retain(|_, pool| {
            processes
                .values()
                .any(|process| process.executable.family == pool.family)
        });
    }

    /// Assigns addresses to process `pid` and to the pool of its family, unless they have some.
    /// Prefers those that they had in the `restored` checkpoint.
    fn add_process(
        &mut self,
        tree: &mut ProcessTree,
        pid: Pid,
        restored: &PageIndex,
    ) -> Result<()> {
        let family = tree.processes.get(pid).executable.family;
        if !self.pools.values().any(|pool| pool.family == family) {
            let former = restored.pools.get(&family).copied();
            let base = unused_base(&self.pools, FIRST_POOL..FIRST_OBJECT, former)?;
            self.pools.insert(base, Pool::new(family));
        }
        if !self.spaces.values().any(|space| space.pid == pid) {
            let former = restored.spaces.get(&pid).map(|space| space.base);
            let base = unused_base(&self.spaces, 0..FIRST_POOL, former)?;
            if let Some(pool) = self.pools.values_mut().find(|pool| pool.family == family) {
                pool.has_new_members = true;
            }
            self.spaces.insert(base, Space::new(&mut tree.target(pid))?);
        }
        Ok(())
    }

    /// Replaces the unnamed files. Each comes with the byte ranges that have changed.
    pub(crate) fn set_files(&mut self, files: Vec<(usize, File, RangeSet)>) -> io::Result<()> {
        let mut changed = RangeSet::default();
        self.files.clear();
        self.file_pages = RangeSet::default();
        for (index, file, written) in files {
            let size = file.metadata()?.len();
            let pages = |range| whole_pages(shift(range, file_address(index)));
            self.file_pages
                .extend(data_pages(&file, 0..size).iter().map(pages));
            changed.extend(written.within(0..size).map(pages));
            self.files.insert(index, file);
        }
        self.clean = self.clean.difference(&changed);
        Ok(())
    }

    /// Prepares [`survey_files`](Self::survey_files) while the job is paused, unless the survey
    /// from the start of the epoch is still valid.
    pub(crate) fn begin_survey(
        &mut self,
        tree: &mut ProcessTree,
        mappings: &Mappings,
        epoch: Epoch,
    ) {
        let mapped_files = self.mapped_files.as_ref();
        if !mapped_files.is_some_and(|it| it.is_valid(tree, mappings)) {
            self.mapped_files = MappedFiles::begin(tree, &self.spaces, mappings, epoch);
        }
    }

    /// Examines the files of the running job, in order to shorten the next pause.
    pub fn survey_files(&mut self) {
        self.inventory.lock().survey();
        if let Some(mapped_files) = &mut self.mapped_files {
            mapped_files.survey();
        }
    }

    /// Returns what is known about the mapped files of the paused job.
    pub(crate) fn end_survey(
        &mut self,
        tree: &mut ProcessTree,
        mappings: &Mappings,
    ) -> Option<plurix_undo::Survey> {
        self.mapped_files.take()?.end(tree, &self.spaces, mappings)
    }

    /// Scans the paused job. Returns the pages that a checkpoint needs, and those among them that
    /// are not clean.
    pub fn scan(&mut self) -> Result<(PageIndex, RangeSet)> {
        self.job = JobState::Paused;
        let index = self.refresh()?;
        index.assert_consistent();
        for space in self.spaces.values() {
            index.assert_covers(space.pid, space.family);
        }
        let dirty = index.pages.difference(&self.clean);
        Ok((index, dirty))
    }

    /// Scans the running job. Returns the pages that are not clean, and are worth copying now.
    pub fn scan_running(&mut self) -> Result<RangeSet> {
        self.job = JobState::Running;
        let index = self.refresh()?;
        let dirty = index.pages.difference(&self.clean);
        Ok(dirty.difference(&self.untracked()))
    }

    /// Removes the changed and the obsolete pages from the clean ones. Returns the pages that a
    /// checkpoint needs.
    fn refresh(&mut self) -> Result<PageIndex> {
        let mut index = PageIndex::default();
        let mut changed = RangeSet::default();
        for (&base, space) in &mut self.spaces {
            let written = space.scan(self.job).context(SCAN)?;
            extend_shifted(&mut changed, &written, base);
        }

        // The pools take over the pages that processes share.
        let mut pool_pages = RangeSet::default();
        for (&base, pool) in &mut self.pools {
            let members = self
                .spaces
                .values_mut()
                .filter(|space| space.family == pool.family);
            let updated = pool.update(&mut Vec::from_iter(members), self.job);
            let (used, replaced) = updated.context(SCAN)?;
            extend_shifted(&mut pool_pages, &used, base);
            extend_shifted(&mut changed, &replaced, base);
            index.pools.insert(pool.family, base);
        }
        for (&base, space) in &self.spaces {
            extend_shifted(
                &mut index.pages,
                &space.needed.difference(&space.pooled),
                base,
            );
            let pooled = space.pooled.clone();
            index.spaces.insert(space.pid, StoredSpace { base, pooled });
        }

        let (named_pages, changed_named_pages) = self.inventory.lock().take_pages();
        for pages in [
            &pool_pages,
            &self.objects.needed,
            &self.file_pages,
            &named_pages,
        ] {
            index.pages.extend(pages.iter());
        }
        index.objects = self.objects.addresses();

        // Writes to shared memory are not tracked, so it always counts as changed.
        changed.extend(self.objects.shared.iter());
        changed.extend(changed_named_pages.iter());
        self.clean = self.clean.difference(&changed).intersection(&index.pages);
        Ok(index)
    }

    /// Returns the addresses whose contents can only be copied during a pause.
    fn untracked(&self) -> RangeSet {
        let mut untracked = RangeSet::default();
        for (&base, space) in &self.spaces {
            if space.can_precopy {
                extend_shifted(&mut untracked, &space.untracked, base);
            } else {
                untracked.insert(base..base + SPACE_BYTES);
            }
        }
        untracked.extend(self.objects.shared.iter());
        untracked.extend(self.file_pages.iter());
        untracked
    }

    /// Returns those of `pages` that are on other hosts, as their process addresses them, and the
    /// first address of that process. They must be read from a
    /// [remote snapshot](ProcessTree::begin_remote_snapshot).
    #[must_use]
    pub fn remote(&self, pages: &RangeSet) -> (RangeSet, u64) {
        // Only one process of a job can be distributed.
        let found = self
            .spaces
            .iter()
            .find(|(_, space)| !space.remote.is_empty());
        let Some((&base, space)) = found else {
            return (RangeSet::default(), 0);
        };
        let pages = RangeSet::from_iter(relative_to(pages, base));
        (pages.intersection(&space.remote), base)
    }

    /// Removes from `pages` those that the running job has written since the last scan. They would
    /// have to be copied again.
    #[must_use]
    pub fn without_written(&self, pages: &RangeSet) -> RangeSet {
        let mut written = RangeSet::default();
        for (&base, space) in &self.spaces {
            if let Some(span) = relative_to(pages, base).reduce(|first, last| first.start..last.end)
            {
                space.find_written(span, |it| written.insert(shift(it, base)));
            }
        }
        pages.difference(&written)
    }

    /// Copies `pages` to `buffer`, which has their size. Returns the pages that cannot be read,
    /// because they were unmapped or lie beyond the end of a file. Their bytes are zero.
    pub fn read(&self, pages: &RangeSet, mut buffer: &mut [u8]) -> Result<RangeSet> {
        let mut unreadable = RangeSet::default();
        let mut take = |size: u64| buffer.split_off_mut(..size as usize).unwrap_or_default();
        for (&base, space) in &self.spaces {
            let ranges = Vec::from_iter(relative_to(pages, base));
            let part = take(ranges.iter().map(|it| it.end - it.start).sum());
            extend_shifted(&mut unreadable, &space.read(&ranges, part), base);
        }
        for range in pages.within(FIRST_POOL..u64::MAX) {
            let part = take(range.end - range.start);
            let read = |address, bytes: &mut _| self.read_some(address, bytes);
            read_pages(range.start, part, &mut unreadable, read)
                .context("read a file of the program")?;
        }
        Ok(unreadable)
    }

    /// Reads some bytes of a pool, an object or a file. Returns their number, which is zero for an
    /// unreadable page.
    fn read_some(&self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = address % SPACE_BYTES;
        if let Some(pool) = self.pools.get(&(address - offset)) {
            return match pool.read(self.spaces.values(), offset, buffer) {
                Some(count) => Ok(count),
                None if self.job == JobState::Running => Ok(0),
                None => Err(io::Error::other("a shared page has changed in the pause")),
            };
        }
        match file_position(address) {
            _ if address >= NAMED_FILES => self.inventory.lock().read(address, buffer),
            Some((index, offset)) => self.files[&index].read_at(buffer, offset),
            None => self.objects.read(address, buffer),
        }
    }

    /// Returns the size of the shared memory in bytes, which can only be copied during a pause.
    #[must_use]
    pub fn shared_bytes(&self) -> u64 {
        self.objects.shared.len()
    }

    /// Iterates over the address spaces with at least `bytes_min` of `pages`, if forking is faster
    /// than copying those pages.
    fn forkable(&self, pages: &RangeSet, bytes_min: u64) -> impl Iterator<Item = (u64, RangeSet)> {
        self.spaces.iter().filter_map(move |(&base, space)| {
            let pages = RangeSet::from_iter(relative_to(pages, base)).intersection(&space.forkable);
            (pages.len() >= bytes_min.max(space.needed.len() / COPY_COST)).then_some((base, pages))
        })
    }

    /// Removes from `pages` those that a [snapshot](Self::snapshot) would contain.
    #[must_use]
    pub fn without_forkable(&self, pages: &RangeSet, bytes_min: u64) -> RangeSet {
        let mut forkable = RangeSet::default();
        for (base, pages) in self.forkable(pages, bytes_min) {
            extend_shifted(&mut forkable, &pages, base);
        }
        pages.difference(&forkable)
    }

    /// Takes a snapshot of some `pages` of a paused and scanned job. It omits the processes with
    /// fewer than `bytes_min` of them, and all pages but anonymous memory.
    pub fn snapshot(&self, tree: &mut ProcessTree, pages: &RangeSet, bytes_min: u64) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (base, pages) in self.forkable(pages, bytes_min) {
            snapshot.add(tree, base, &self.spaces[&base], &pages);
        }
        snapshot
    }

    /// Records that `pages` were read after the last scan, and are being stored.
    pub fn mark_clean(&mut self, pages: &RangeSet) {
        self.clean = self.clean.union(pages);
    }

    /// Records that `pages` must be stored again, even if they do not change.
    pub fn mark_dirty(&mut self, pages: &RangeSet) {
        self.clean = self.clean.difference(pages);
    }

    /// Forgets what has been stored, because a checkpoint has failed.
    pub fn reset(&mut self) {
        self.clean = RangeSet::default();
        self.pools.clear();
        for space in self.spaces.values_mut() {
            space.pooled = RangeSet::default();
        }
    }
}
