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

use super::objects::Objects;
use super::pool::Pool;
use super::write_tracking::Space;
use super::mapped_files::MappedFiles;
use super::{
    FIRST_OBJECT, FIRST_POOL, NAMED_FILES, PageIndex, SPACE_BYTES, Snapshot, data_pages,
    file_address, file_position, read_pages, relative_to, shift, whole_pages,
};
use crate::RangeSet;
use crate::error::{Context as _, Result, unsupported};
use crate::files::{self, SharedInventory};
use crate::image::Mappings;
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
    stores: Option<MappedFiles>,
    clean: RangeSet,
    /// Whether the job was running during the last scan.
    is_running: bool,
}

/// Returns the key of the entry that `is_wanted`. If there is none, creates it within `region`,
/// preferably at its `former` key.
fn find_or_insert<T>(
    (entries, region): (&mut BTreeMap<u64, T>, Range<u64>),
    former: Option<u64>,
    is_wanted: impl Fn(&T) -> bool,
    create: impl FnOnce() -> Result<T>,
) -> Result<u64> {
    if let Some((base, _)) = entries.iter().find(|it| is_wanted(it.1)) {
        return Ok(*base);
    }
    let all = region.step_by(SPACE_BYTES as usize);
    let mut bases = former.into_iter().chain(all);
    let Some(base) = bases.find(|it| !entries.contains_key(it)) else {
        return unsupported(format!("has more than {} processes", entries.len()));
    };
    entries.insert(base, create()?);
    Ok(base)
}

impl Tracker {
    pub(crate) fn new(job: &ProcessTree) -> Self {
        Self {
            spaces: BTreeMap::new(),
            pools: BTreeMap::new(),
            objects: Objects::new(&job.restored.objects, &job.code),
            files: BTreeMap::new(),
            file_pages: RangeSet::default(),
            inventory: job.files.inventory.clone(),
            stores: None,
            clean: RangeSet::default(),
            is_running: false,
        }
    }

    /// Tracks the `mappings` of all processes of a paused job.
    pub(crate) fn update(&mut self, job: &mut ProcessTree, mappings: &Mappings) -> Result<()> {
        const ACTION: &str = "track the program's memory";
        let processes = &job.processes.by_id;
        (self.spaces).retain(|_, old| processes.get(&old.pid).is_some_and(|it| it.space == old.id));
        let families = || processes.values().map(|it| it.executable.family);
        (self.pools).retain(|_, old| families().any(|it| it == old.family));
        // Pages that have not changed since a restore must keep their addresses.
        let restored = std::mem::take(&mut job.restored);
        let mut ids = Vec::from_iter(mappings.keys().copied());
        ids.sort_by_key(|it| !restored.spaces.contains_key(it));
        for pid in ids {
            let family = job.processes.get(pid).executable.family;
            let pools = (&mut self.pools, FIRST_POOL..FIRST_OBJECT);
            let former = restored.pools.get(&family).copied();
            let create = || Ok(Pool::new(family));
            let pool = find_or_insert(pools, former, |it| it.family == family, create)?;
            let create = || {
                if let Some(pool) = self.pools.get_mut(&pool) {
                    pool.has_new_members = true;
                }
                Space::new(&mut job.target(pid))
            };
            let spaces = (&mut self.spaces, 0..FIRST_POOL);
            let former = restored.spaces.get(&pid).map(|it| it.0);
            find_or_insert(spaces, former, |it| it.pid == pid, create)?;
        }
        for space in self.spaces.values_mut() {
            // A device may still write to a page after it has been protected.
            space.can_precopy &= !job.file_calls.uses_direct_io;
            space.register(&mappings[&space.pid]).context(ACTION)?;
            space.set_remote(&job.remote_pages(space.pid));
        }
        files::update_inventory(&mut job.files, mappings);
        let all = (self.spaces.values())
            .flat_map(|space| mappings[&space.pid].iter().map(|it| (it, &space.memory)));
        self.objects.update(&mut job.code, all).context(ACTION)
    }

    /// Replaces the unnamed files. Each comes with the byte ranges that have changed.
    pub(crate) fn set_files(&mut self, files: Vec<(usize, File, RangeSet)>) -> io::Result<()> {
        let mut changed = RangeSet::default();
        (self.files, self.file_pages) = Default::default();
        for (index, file, written) in files {
            let size = file.metadata()?.len();
            let pages = |range| whole_pages(shift(range, file_address(index)));
            (self.file_pages).extend(data_pages(&file, 0..size).iter().map(pages));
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
        job: &mut ProcessTree,
        mappings: &Mappings,
        is_new_epoch: bool,
    ) {
        let stores = self.stores.as_ref();
        if !stores.is_some_and(|it| it.is_valid(job, mappings)) {
            self.stores = MappedFiles::begin(job, &self.spaces, mappings, is_new_epoch);
        }
    }

    /// Examines the files of the running job, in order to shorten the next pause.
    pub fn survey_files(&mut self) {
        self.inventory.lock().survey();
        self.stores.iter_mut().for_each(MappedFiles::survey);
    }

    /// Returns what is known about the mapped files of the paused job.
    pub(crate) fn end_survey(
        &mut self,
        job: &mut ProcessTree,
        mappings: &Mappings,
    ) -> Option<plurix_undo::Survey> {
        self.stores.take()?.end(job, &self.spaces, mappings)
    }

    /// Returns the pages that a checkpoint needs, and those among them that are not clean.
    ///
    /// If the job `is_running`, the second set has only pages that are worth copying now.
    pub fn scan(&mut self, is_running: bool) -> Result<(PageIndex, RangeSet)> {
        self.is_running = is_running;
        let [mut needed, mut changed, mut untracked] = [(); 3].map(|()| RangeSet::default());
        let add = |all: &mut RangeSet, set: &RangeSet, base| {
            all.extend(set.iter().map(|it| shift(it, base)));
        };
        let mut index = PageIndex::default();
        for (&base, space) in &mut self.spaces {
            add(&mut changed, &space.scan(is_running).context(SCAN)?, base);
        }
        for (&base, pool) in &mut self.pools {
            let spaces = self.spaces.values_mut();
            let members = spaces.filter(|it| it.family == pool.family);
            let updated = pool.update(&mut Vec::from_iter(members), is_running);
            let (used, replaced) = updated.context(SCAN)?;
            add(&mut index.pages, &used, base);
            add(&mut changed, &replaced, base);
            index.pools.insert(pool.family, base);
        }
        for (&base, space) in &self.spaces {
            add(&mut needed, &space.needed.difference(&space.pooled), base);
            match space.can_precopy {
                true => add(&mut untracked, &space.untracked, base),
                false => untracked.insert(base..base + SPACE_BYTES),
            }
            index.spaces.insert(space.pid, (base, space.pooled.clone()));
        }
        let (named, changed_files) = self.inventory.lock().take_pages();
        let others = [&index.pages, &self.objects.needed, &self.file_pages, &named];
        needed.extend(others.into_iter().flat_map(RangeSet::iter));
        changed.extend(self.objects.shared.iter().chain(changed_files.iter()));
        untracked.extend(self.objects.shared.iter().chain(self.file_pages.iter()));
        self.clean = self.clean.difference(&changed).intersection(&needed);
        let dirty = needed.difference(&self.clean);
        (index.pages, index.objects) = (needed, self.objects.addresses());
        Ok(match is_running {
            true => (index, dirty.difference(&untracked)),
            false => (index, dirty),
        })
    }

    /// Returns those of `pages` that are on other hosts, as their process addresses them, and the
    /// first address of that process. They must be read from a
    /// [remote snapshot](Process::begin_remote_snapshot).
    #[must_use]
    pub fn remote(&self, pages: &RangeSet) -> (RangeSet, u64) {
        let found = self.spaces.iter().find(|it| !it.1.remote.is_empty());
        found.map_or_else(Default::default, |(&base, space)| {
            let pages = RangeSet::from_iter(relative_to(pages, base));
            (pages.intersection(&space.remote), base)
        })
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
            unreadable.extend(space.read(&ranges, part).iter().map(|it| shift(it, base)));
        }
        for range in pages.within(FIRST_POOL..u64::MAX) {
            let part = take(range.end - range.start);
            let read = |at, it: &mut _| self.read_some(at, it);
            read_pages(range.start, part, &mut unreadable, read)
                .context("read a file of the program")?;
        }
        Ok(unreadable)
    }

    /// Reads some bytes that are not in an address space.
    fn read_some(&self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = address % SPACE_BYTES;
        if let Some(pool) = self.pools.get(&(address - offset)) {
            let count = pool.read(self.spaces.values(), offset, buffer);
            let count = count.or(self.is_running.then_some(0));
            return count.ok_or_else(|| io::Error::other("a shared page has changed in the pause"));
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
            forkable.extend(pages.iter().map(|it| shift(it, base)));
        }
        pages.difference(&forkable)
    }

    /// Takes a snapshot of some `pages` of a paused and scanned job. It omits the processes with
    /// fewer than `bytes_min` of them, and all pages but anonymous memory.
    pub fn snapshot(&self, job: &mut ProcessTree, pages: &RangeSet, bytes_min: u64) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (base, pages) in self.forkable(pages, bytes_min) {
            snapshot.add(job, base, &self.spaces[&base], &pages);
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
        (self.clean, self.pools) = Default::default();
        self.spaces
            .values_mut()
            .for_each(|it| it.pooled = RangeSet::default());
    }
}
