//! Finds the pages of a job that have changed since they were last stored.
//!
//! A page is read in one of three ways: from the paused job, from a [`Snapshot`] after the pause,
//! or from the running job before it (*pre-copy*; Clark et al., "Live migration of virtual
//! machines", NSDI 2005).
//!
//! A checkpoint puts all pages into one 64-bit address space. Each process has a range in it that
//! starts at its *base*. So has each *pool*, which stores the pages that the processes of a
//! *family* (those forked from one `execve`) still share. A `Space` tracks the writes of one
//! process. The *inventory* lists the named files that the job uses, and provides the pages of
//! those that a checkpoint includes.
//!
//! **Invariant**: after a [`scan`](Tracker::scan) of a paused job, each *clean* page equals its
//! stored copy. A page that was written, unmapped or moved since it was read is not clean.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use super::Epoch;
use super::mapped_files::MappedFiles;
use super::mapped_objects::Objects;
use super::shared_page_pool::{Pool, choose_read_method};
use super::write_tracking::Space;
use super::{
    FIRST_OBJECT, FIRST_POOL, JobState, NAMED_FILES, PageIndex, SPACE_BYTES, Snapshot, StoredSpace,
    data_pages, extend_shifted, file_address, file_position, read_pages, relative_to, shared_holes,
    shift, whole_pages,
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
    unnamed_files: BTreeMap<usize, File>,
    /// The pages of `unnamed_files`.
    unnamed_file_pages: RangeSet,
    inventory: SharedInventory,
    mapped_files: Option<MappedFiles>,
    clean: RangeSet,
    /// Whether the job was running during the last scan.
    job_state: JobState,
}

/// Chooses the base of a new process or pool: `former` if that is free, or else the lowest free
/// base in `region`. The keys of `entries` are the bases that are taken.
fn unused_base<T>(
    entries: &BTreeMap<u64, T>,
    region: Range<u64>,
    former: Option<u64>,
) -> Result<u64> {
    if let Some(base) = former.filter(|base| !entries.contains_key(base)) {
        return Ok(base);
    }
    // Both sequences ascend, so they first differ at a free base.
    let mut taken = entries.keys();
    let mut candidates = region.step_by(SPACE_BYTES as usize);
    match candidates.find(|base| taken.next() != Some(base)) {
        Some(base) => Ok(base),
        None => unsupported(format!("has more than {} processes", entries.len())),
    }
}

impl Tracker {
    /// Creates the tracker that finds the pages of a job that each checkpoint must store. It has no
    /// processes until `update` adds them, and no page is *clean* (equal to its stored copy) yet.
    pub(crate) fn new(tree: &ProcessTree) -> Self {
        Self {
            spaces: BTreeMap::new(),
            pools: BTreeMap::new(),
            // Code and shared memory keep their addresses from a restored checkpoint, if any.
            objects: Objects::new(&tree.restored.objects, &tree.code),
            unnamed_files: BTreeMap::new(),
            unnamed_file_pages: RangeSet::default(),
            // This clones a handle, so the inventory stays shared with `tree`.
            inventory: tree.files.inventory.clone(),
            mapped_files: None,
            clean: RangeSet::default(),
            job_state: JobState::Paused,
        }
    }

    /// Brings the tracker up to date with the processes of a paused job and their `mappings`, so
    /// that the next scan can find the modified pages. Each process and each mapped object (code or
    /// shared memory) gets a range of addresses in the checkpoint, and new mappings get write
    /// tracking.
    pub(crate) fn update(&mut self, tree: &mut ProcessTree, mappings: &Mappings) -> Result<()> {
        const ACTION: &str = "track the program's memory";
        self.forget_ended(tree);
        // Only the first update after a restore needs the index of the restored checkpoint.
        let restored = std::mem::take(&mut tree.restored);
        self.add_new_processes(tree, mappings, &restored)?;

        for space in self.spaces.values_mut() {
            // With `O_DIRECT`, a device may write to a page unnoticed after it has been
            // write-protected. Pages must therefore not be copied while the program runs.
            if tree.file_calls.uses_direct_io {
                space.can_precopy = false;
            }
            // Enable write tracking for the new mappings.
            space.register(&mappings[&space.pid]).context(ACTION)?;
            // If threads of the process run on other hosts, record which pages are there.
            space.set_remote(&tree.remote_pages(space.pid));
        }

        // Record which files the job now has open or mapped.
        files::update_inventory(&mut tree.files, mappings, &tree.containers);

        // Give addresses to the mapped objects. Shared memory is read through `/proc/PID/mem`.
        let mappings_with_proc_mem = self.spaces.values().flat_map(|space| {
            mappings[&space.pid]
                .iter()
                .map(|mapping| (mapping, &space.memory))
        });
        self.objects
            .update(&mut tree.code, mappings_with_proc_mem)
            .context(ACTION)?;
        self.assert_covers(mappings);
        self.omit_holes(tree, mappings)
    }

    /// Leaves the untouched pages of large shared `mappings` out of the checkpoint.
    fn omit_holes(&mut self, tree: &mut ProcessTree, mappings: &Mappings) -> Result<()> {
        // Many processes may map the same part of an object, and any of them will do.
        let mut large = BTreeMap::new();
        for (&pid, mappings) in mappings {
            for mapping in mappings {
                let Range { start, end } = mapping.offsets();
                if let Some(id) = mapping.shared_memory()
                    && end - start >= shared_holes::SEARCHED_BYTES_MIN
                {
                    large.insert((id, start, end), (pid, mapping));
                }
            }
        }
        if large.is_empty() {
            return Ok(());
        }
        let devices = shared_holes::memory_devices(&tree.containers.views)?;
        for ((id, ..), (pid, mapping)) in large {
            if devices.contains(&id.device) {
                let holes = shared_holes::find(&mut tree.target(pid), mapping)?;
                self.objects.omit(id, &holes);
            } else {
                let reason = "has huge pages or is a deleted file on disk, without a descriptor";
                shared_holes::check_unknown_bytes(mapping.length(), reason)?;
            }
        }
        Ok(())
    }

    /// Asserts that the tracker has exactly the processes in `mappings`, and that each object that
    /// they map (code or shared memory) has addresses in the checkpoint. Otherwise the checkpoint
    /// would lack their pages. This is invariant 7 of the [image](crate::image).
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

    /// Stops tracking the address spaces that have ended, and drops each pool of shared pages whose
    /// *family* (the processes forked from one `execve`) has no process left.
    fn forget_ended(&mut self, tree: &ProcessTree) {
        let processes = &tree.processes.by_id;
        // After an `execve` the process still exists, but its address space has a new id.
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

    /// Starts to track the processes in `mappings` that are new, and the pools of their families.
    ///
    /// Each gets a range of addresses in the checkpoint. It prefers the range that it had in the
    /// `restored` checkpoint, so that its unchanged pages need not be stored again.
    fn add_new_processes(
        &mut self,
        tree: &mut ProcessTree,
        mappings: &Mappings,
        restored: &PageIndex,
    ) -> Result<()> {
        // Add the restored processes first, before another one can take their range.
        let pids = mappings.keys().copied();
        let (restored_pids, other_pids): (Vec<Pid>, Vec<Pid>) =
            pids.partition(|pid| restored.spaces.contains_key(pid));
        let tracked = BTreeSet::from_iter(self.spaces.values().map(|space| space.pid));
        for pid in restored_pids.into_iter().chain(other_pids) {
            let family = tree.processes.get(pid).executable.family;
            self.add_pool_if_absent(family, restored)?;
            if !tracked.contains(&pid) {
                self.add_space(tree, pid, family, restored)?;
            }
        }
        Ok(())
    }

    fn add_pool_if_absent(&mut self, family: u64, restored: &PageIndex) -> Result<()> {
        if self.pools.values().any(|pool| pool.family == family) {
            return Ok(());
        }
        let former = restored.pools.get(&family).copied();
        let base = unused_base(&self.pools, FIRST_POOL..FIRST_OBJECT, former)?;
        self.pools.insert(base, Pool::new(family));
        Ok(())
    }

    /// Starts to track the writes of process `pid`, a member of `family`.
    fn add_space(
        &mut self,
        tree: &mut ProcessTree,
        pid: Pid,
        family: u64,
        restored: &PageIndex,
    ) -> Result<()> {
        let former = restored.spaces.get(&pid).map(|space| space.base);
        let base = unused_base(&self.spaces, 0..FIRST_POOL, former)?;
        // The process may share pages with its parent, so the pool must search for them again.
        if let Some(pool) = self.pools.values_mut().find(|pool| pool.family == family) {
            pool.has_new_members = true;
        }
        self.spaces.insert(base, Space::new(&mut tree.target(pid))?);
        Ok(())
    }

    /// Sets the unnamed files, such as deleted files and memfds, whose contents the next checkpoint
    /// stores as pages. Each comes with its index, which determines its addresses in the
    /// checkpoint, and with the byte ranges that were written since the last checkpoint.
    pub(crate) fn set_unnamed_files(
        &mut self,
        files: Vec<(usize, File, RangeSet)>,
    ) -> io::Result<()> {
        // The caller does not report these writes again, so nothing is clean after an error.
        let clean = std::mem::take(&mut self.clean);
        let mut changed = RangeSet::default();
        self.unnamed_files.clear();
        self.unnamed_file_pages = RangeSet::default();
        for (index, file, written) in files {
            let size = file.metadata()?.len();
            let to_checkpoint_pages = |range| whole_pages(shift(range, file_address(index)));
            // Holes are not stored.
            self.unnamed_file_pages
                .extend(data_pages(&file, 0..size).iter().map(to_checkpoint_pages));
            changed.extend(written.within(0..size).map(to_checkpoint_pages));
            self.unnamed_files.insert(index, file);
        }

        // The written pages no longer equal their stored copies.
        self.clean = clean.difference(&changed);
        Ok(())
    }

    /// Begins a *survey*, in which [`survey_files`](Self::survey_files) compares large mapped files
    /// with their backups while the job runs. Keeps an earlier survey that is still valid. The job
    /// must be paused.
    pub(crate) fn begin_survey(
        &mut self,
        tree: &mut ProcessTree,
        mappings: &Mappings,
        epoch: Epoch,
    ) {
        let mapped_files = self.mapped_files.as_ref();
        let can_continue = mapped_files.is_some_and(|it| it.revalidate(tree, mappings));
        if !can_continue {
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

    /// Scans the memory of the paused job for a checkpoint. Returns the index of all pages that the
    /// checkpoint consists of, and the dirty ones among them: those that must be copied because
    /// they have no up-to-date stored copy.
    pub fn scan(&mut self) -> Result<(PageIndex, RangeSet)> {
        self.job_state = JobState::Paused;
        let index = self.collect_changes().inspect_err(|_| self.reset())?;
        // An inconsistent index would only be noticed at a restore, so check it now.
        index.assert_consistent();
        for space in self.spaces.values() {
            index.assert_covers(space.pid, space.family);
        }
        let dirty = index.pages.difference(&self.clean);
        Ok((index, dirty))
    }

    /// Scans the running job. Returns the pages that are not clean, and are worth copying now.
    pub fn scan_running(&mut self) -> Result<RangeSet> {
        self.job_state = JobState::Running;
        let index = self.collect_changes().inspect_err(|_| self.reset())?;
        let dirty = index.pages.difference(&self.clean);
        Ok(dirty.difference(&self.pause_only()))
    }

    /// Collects the job's changes since the last scan, and returns the index of all pages that a
    /// checkpoint now needs. Pages that have changed or are no longer needed are removed from
    /// `self.clean`, the pages that equal their stored copies.
    ///
    /// An error loses the changes that have been collected, so the caller must
    /// [reset](Self::reset).
    ///
    /// All sets here use the addresses of the checkpoint, in which each process and pool starts at
    /// its `base`.
    fn collect_changes(&mut self) -> Result<PageIndex> {
        let mut index = PageIndex::default();
        let mut changed = RangeSet::default();
        // Collect each process's writes. This also updates `space.needed`, its pages to store.
        for (&base, space) in &mut self.spaces {
            let written = space.scan(self.job_state).context(SCAN)?;
            extend_shifted(&mut changed, &written, base);
        }

        // Pages that forked processes share are stored once, in a pool. This updates
        // `space.pooled`, the part of `space.needed` that is in the pool.
        let pool_pages = self.update_pools(&mut index, &mut changed)?;

        // Each process stores the rest of its pages itself.
        for (&base, space) in &self.spaces {
            let own_pages = space.needed.difference(&space.pooled);
            extend_shifted(&mut index.pages, &own_pages, base);
            let pooled = space.pooled.clone();
            index.spaces.insert(space.pid, StoredSpace { base, pooled });
        }

        // Add the pages outside the processes: pools, code and shared memory (`objects`), unnamed
        // files, and the named files whose contents the checkpoint includes.
        let (named_pages, changed_named_pages) = self.inventory.lock().take_pages();
        for pages in [
            &pool_pages,
            &self.objects.needed,
            &self.unnamed_file_pages,
            &named_pages,
        ] {
            index.pages.extend(pages.iter());
        }
        index.objects = self.objects.addresses();

        // Writes to shared memory are not tracked, so it always counts as changed.
        changed.extend(self.objects.shared.iter());
        changed.extend(std::mem::take(&mut self.objects.possibly_rewritten).iter());
        changed.extend(changed_named_pages.iter());
        self.clean = self.clean.difference(&changed).intersection(&index.pages);
        Ok(index)
    }

    /// Updates the *pool* of each *family* (the processes forked from one `execve`), which stores
    /// the pages that those processes still share. Records each pool's address in `index`, and adds
    /// its changed pages to `changed`. Returns the pages of all pools, as checkpoint addresses.
    fn update_pools(&mut self, index: &mut PageIndex, changed: &mut RangeSet) -> Result<RangeSet> {
        let mut pool_pages = RangeSet::default();
        for (&base, pool) in &mut self.pools {
            let spaces = self.spaces.values_mut();
            let mut members = Vec::from_iter(spaces.filter(|space| space.family == pool.family));
            choose_read_method(&mut members, self.job_state);
            let pooled = pool.update(&mut members, self.job_state).context(SCAN)?;
            extend_shifted(&mut pool_pages, &pooled.all, base);
            extend_shifted(changed, &pooled.changed, base);
            index.pools.insert(pool.family, base);
        }
        Ok(pool_pages)
    }

    /// Returns the addresses in the checkpoint whose pages must be copied while the job is paused.
    /// A write to them would not be noticed, so a copy taken while the job runs could be stale.
    fn pause_only(&self) -> RangeSet {
        let mut pause_only = RangeSet::default();
        for (&base, space) in &self.spaces {
            if space.can_precopy {
                extend_shifted(&mut pause_only, &space.pause_only, base);
            } else {
                // The process has no reliable write tracking at all, so this is its whole range.
                pause_only.insert(base..base + SPACE_BYTES);
            }
        }
        // Writes to shared memory are not tracked, and those to unnamed files, such as memfds, are
        // only reported during a pause.
        pause_only.extend(self.objects.shared.iter());
        pause_only.extend(self.unnamed_file_pages.iter());
        pause_only
    }

    /// Selects those of the checkpoint's `pages` that are on other hosts, because a process's
    /// threads are distributed. They must be read from a [remote
    /// snapshot](ProcessTree::begin_remote_snapshot).
    ///
    /// Returns their addresses within that process, and the base to add to get addresses in the
    /// checkpoint. If no process is distributed, the set is empty and the base is meaningless.
    #[must_use]
    pub fn remote(&self, pages: &RangeSet) -> (RangeSet, u64) {
        // Only one process of a job can be distributed, so the first match is the only one.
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

    /// Returns `pages` without those that the running job has written since the last scan. Copying
    /// those ahead of the pause would be wasted, because they must be copied again anyway.
    #[must_use]
    pub fn without_written(&self, pages: &RangeSet) -> RangeSet {
        let mut written = RangeSet::default();
        for (&base, space) in &self.spaces {
            // Query each process once, from the first to the last of its pages in the set.
            let span = relative_to(pages, base).reduce(|first, last| first.start..last.end);
            if let Some(span) = span {
                space.find_written(span, |it| written.insert(shift(it, base)));
            }
        }
        pages.difference(&written)
    }

    /// Copies the job's `pages`, given by their addresses in the checkpoint, to `buffer` in
    /// ascending order. `buffer` must have exactly their size.
    ///
    /// Returns the pages that cannot be read, because they were unmapped or lie beyond the end of a
    /// file. Their bytes in `buffer` are zero.
    pub fn read(&self, pages: &RangeSet, mut buffer: &mut [u8]) -> Result<RangeSet> {
        let mut unreadable = RangeSet::default();
        // Splits the next `size` bytes off the front of `buffer`.
        let mut next_part = |size: u64| buffer.split_off_mut(..size as usize).unwrap_or_default();

        // The memory of the processes has the lowest addresses, and therefore comes first.
        for (&base, space) in &self.spaces {
            let ranges = Vec::from_iter(relative_to(pages, base));
            let part = next_part(ranges.iter().map(|it| it.end - it.start).sum());
            extend_shifted(&mut unreadable, &space.read(&ranges, part), base);
        }

        // Everything from `FIRST_POOL` on is shared between processes or belongs to a file.
        for range in pages.within(FIRST_POOL..u64::MAX) {
            let part = next_part(range.end - range.start);
            let read = |address, bytes: &mut _| self.read_outside_processes(address, bytes);
            read_pages(range.start, part, &mut unreadable, read)
                .context("read a file of the program")?;
        }
        Ok(unreadable)
    }

    /// Reads from an `address` in the checkpoint that is not in one process's own memory. It
    /// belongs to a pool (pages that forked processes share), a mapped object (code or shared
    /// memory), or a file. Returns the number of bytes, which is zero for an unreadable page.
    fn read_outside_processes(&self, address: u64, buffer: &mut [u8]) -> io::Result<usize> {
        // Each pool has an aligned range of `SPACE_BYTES`, and is keyed by its first address.
        let offset = address % SPACE_BYTES;
        if let Some(pool) = self.pools.get(&(address - offset)) {
            return match pool.read(self.spaces.values(), offset, buffer) {
                Some(count) => Ok(count),
                // All processes have modified the page since the scan. That is normal while they
                // run, but impossible while they are paused.
                None if self.job_state == JobState::Running => Ok(0),
                None => Err(io::Error::other("a shared page has changed in the pause")),
            };
        }

        // From the highest addresses down: named files, unnamed files, and mapped objects.
        if address >= NAMED_FILES {
            self.inventory.lock().read(address, buffer)
        } else if let Some((index, offset)) = file_position(address) {
            self.unnamed_files[&index].read_at(buffer, offset)
        } else {
            self.objects.read(address, buffer)
        }
    }

    /// Returns the size of the shared memory in bytes, which can only be copied during a pause.
    #[must_use]
    pub fn shared_bytes(&self) -> u64 {
        self.objects.shared.len()
    }

    /// Iterates over the processes that are worth forking for a snapshot of `pages`. Yields each
    /// one's base, and its part of `pages` that a fork would contain, as the process addresses it.
    ///
    /// That part must have at least `bytes_min` bytes, and take at least as long to copy as the
    /// whole process takes to fork.
    fn worth_forking(
        &self,
        pages: &RangeSet,
        bytes_min: u64,
    ) -> impl Iterator<Item = (u64, RangeSet)> {
        self.spaces.iter().filter_map(move |(&base, space)| {
            let pages = RangeSet::from_iter(relative_to(pages, base)).intersection(&space.forkable);
            // Forking a page is about `COPY_COST` times as fast as copying it.
            let break_even_bytes = space.needed.len() / COPY_COST;
            (pages.len() >= bytes_min.max(break_even_bytes)).then_some((base, pages))
        })
    }

    /// Removes from `pages` those that a [snapshot](Self::snapshot) would contain.
    #[must_use]
    pub fn without_forkable(&self, pages: &RangeSet, bytes_min: u64) -> RangeSet {
        let mut forkable = RangeSet::default();
        for (base, pages) in self.worth_forking(pages, bytes_min) {
            extend_shifted(&mut forkable, &pages, base);
        }
        pages.difference(&forkable)
    }

    /// Takes a snapshot of some `pages` of a paused and scanned job. It omits the processes with
    /// fewer than `bytes_min` of them, and all pages but anonymous memory.
    pub fn snapshot(&self, tree: &mut ProcessTree, pages: &RangeSet, bytes_min: u64) -> Snapshot {
        let mut snapshot = Snapshot::default();
        for (base, pages) in self.worth_forking(pages, bytes_min) {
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
