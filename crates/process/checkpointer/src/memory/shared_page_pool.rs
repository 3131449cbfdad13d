//! Stores the pages that forked processes still share only once.
//!
//! A *family* is the set of processes that descend from one `execve`. Its *pool* has at most one
//! page for each address. Without privileges, `/proc` shows whether a page is shared, but not with
//! which process, so pages are matched by their [`Digests`].
//!
//! A *member* is a process of the family. A *scan* finds the pages that a checkpoint must store. It
//! updates the pools, either in the checkpoint's pause or ahead of it, while the job runs.
//!
//! **Invariant**: after a scan of a paused job, each [pooled](Space::pooled) page of a member has
//! the digest that the pool has for its address.

use std::io;

use super::write_tracking::Space;
use super::{Digests, JobState, PAGE_BYTES};
use crate::RangeSet;

/// Number of bytes that are read together. They stay in the cache until they are hashed.
const BATCH_BYTES: u64 = 256 << 10;

/// The shared pages of one family.
#[derive(Debug)]
pub(super) struct Pool {
    pub(super) family: u64,
    /// Set if pages may have become shared, which only a `fork` causes.
    pub(super) has_new_members: bool,
    digests: Digests,
}

/// Pages that members leave to a [`Pool`], as the members address them.
#[derive(Default)]
pub(super) struct PooledPages {
    pub(super) all: RangeSet,
    /// The part of `all` for which the pool has new contents, which must be stored again.
    pub(super) changed: RangeSet,
}

/// Chooses how the memory of each of the `members` of one family is read.
pub(super) fn choose_read_method(members: &mut [&mut Space], job: JobState) {
    let has_relatives = members.len() > 1;
    // `process_vm_readv` is fast, but gives a process its own copy of each page that it shares. So
    // only a paused process without relatives is read that way.
    for member in members {
        member.may_use_vm_readv = !has_relatives && job == JobState::Paused;
    }
}

impl Pool {
    /// Creates an empty pool. Its first update searches all pages of the members.
    pub(super) fn new(family: u64) -> Self {
        Self {
            family,
            has_new_members: true,
            digests: Digests::default(),
        }
    }

    /// Updates this pool, which stores the pages that forked processes still share copy-on-write,
    /// so that a checkpoint has them only once. Finds the newly shared pages of the processes
    /// `members`, and adds them to each member's `pooled` set. Returns the pages of all members.
    pub(super) fn update(
        &mut self,
        members: &mut [&mut Space],
        job: JobState,
    ) -> io::Result<PooledPages> {
        // Start with the pages that members have in the pool from earlier scans.
        let mut pooled = PooledPages::default();
        for member in members.iter() {
            pooled.all = pooled.all.union(&member.pooled);
        }

        // Add the pages that have become shared since. A single process shares none.
        if members.len() > 1 {
            for member in members {
                let mappings = self.mappings_to_search(member, job);
                let candidates = match member.find_shared(&mappings) {
                    // A running process may have exited since it was listed, so skip it.
                    Err(_) if job == JobState::Running => continue,
                    result => result?,
                };
                let accepted = self.offer(member, &candidates, &pooled.all);
                member.pooled = member.pooled.union(&accepted.all);
                pooled.all = pooled.all.union(&accepted.all);
                pooled.changed = pooled.changed.union(&accepted.changed);
            }
        }

        // Later scans can skip what was searched now, until the next `fork`.
        self.has_new_members = false;
        Ok(pooled)
    }

    /// Returns the mappings of the process `member` that must be searched for pages that it has
    /// newly come to share copy-on-write with its forked relatives.
    fn mappings_to_search(&self, member: &Space, job: JobState) -> RangeSet {
        // `poolable` is the private anonymous memory, and `pause_only` the memory that cannot be
        // read while the job runs.
        let (poolable, pause_only) = (&member.poolable, &member.pause_only);
        // Only a `fork`, which adds a member to the pool, makes pages shared.
        let has_forked = self.has_new_members;
        match job {
            JobState::Running if has_forked => poolable.difference(pause_only),
            JobState::Running => RangeSet::default(),
            JobState::Paused if has_forked => poolable.clone(),
            // A scan of the running job clears `has_new_members`, but skips the `pause_only`
            // mappings. So search those now, in case there was an earlier `fork`.
            JobState::Paused => poolable.intersection(pause_only),
        }
    }

    /// Tries to add `pages` of the process `member` to this pool, which stores the pages that
    /// forked processes share, at most one for each address. Pages are compared by their digests
    /// (hashes).
    ///
    /// `in_use` are the addresses at which a member already relies on the pool's page. There, a
    /// page is accepted only if it is equal. At any other address, it replaces the pool's page.
    ///
    /// Returns the accepted pages.
    fn offer(&mut self, member: &Space, pages: &RangeSet, in_use: &RangeSet) -> PooledPages {
        let mut accepted = PooledPages::default();
        let mut buffer = Vec::new();
        for batch in pages.chunks(BATCH_BYTES) {
            buffer.resize(batch.len() as usize, 0);
            member.read(&Vec::from_iter(batch.iter()), &mut buffer);
            let addresses = batch.iter().flat_map(|it| it.step_by(PAGE_BYTES as usize));
            for (address, bytes) in addresses.zip(buffer.chunks(PAGE_BYTES as usize)) {
                let page = address..address + PAGE_BYTES;
                if in_use.overlaps(page.clone()) {
                    if self.digests.matches(address, bytes) {
                        accepted.all.insert(page);
                    }
                    continue;
                }
                let has_changed = self.digests.update(address, bytes);
                if has_changed {
                    accepted.changed.insert(page.clone());
                }
                accepted.all.insert(page);
            }
        }
        accepted
    }

    /// Copies consecutive pages of this pool (the pages that forked processes share) from `address`
    /// on to `buffer`. The pool keeps only their digests, so the bytes are read from any process
    /// among `spaces` that belongs to the pool and still has them.
    ///
    /// Returns the number of valid bytes, or `None` if no such process has the first page
    /// unchanged.
    pub(super) fn read<'a>(
        &self,
        spaces: impl Iterator<Item = &'a Space>,
        address: u64,
        buffer: &mut [u8],
    ) -> Option<usize> {
        let wanted = address..address + buffer.len() as u64;
        for member in spaces.filter(|space| space.family == self.family) {
            // The member is of use only if its pooled pages include the first wanted one.
            let pooled = member.pooled.within(wanted.clone()).next();
            let Some(range) = pooled.filter(|range| range.start == address) else {
                continue;
            };
            let buffer = &mut buffer[..(range.end - address) as usize];
            member.read(std::slice::from_ref(&range), buffer);

            // A running member may have modified its copy since the last scan, so accept only the
            // leading pages that still match the pool's digests.
            let unchanged = range
                .step_by(PAGE_BYTES as usize)
                .zip(buffer.chunks(PAGE_BYTES as usize))
                .take_while(|(page, bytes)| self.digests.matches(*page, bytes))
                .count();
            if unchanged > 0 {
                return Some(unchanged * PAGE_BYTES as usize);
            }
        }
        None
    }
}
