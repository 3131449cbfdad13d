//! Stores the pages that forked processes still share only once.
//!
//! A *family* is the set of processes that descend from one `execve`. Its *pool* has at most one
//! page for each address. Without privileges, `/proc` shows whether a page is shared, but not with
//! which process, so pages are matched by their [`Digests`].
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

impl Pool {
    /// Creates an empty pool. Its first update searches all pages of the members.
    pub(super) fn new(family: u64) -> Self {
        Self {
            family,
            has_new_members: true,
            digests: Digests::default(),
        }
    }

    /// Moves the shared pages of `members` to the pool. Returns the addresses that the pool now
    /// has, and those whose contents have changed.
    pub(super) fn update(
        &mut self,
        members: &mut [&mut Space],
        job: JobState,
    ) -> io::Result<(RangeSet, RangeSet)> {
        let has_relatives = members.len() > 1;
        let mut used = RangeSet::default();
        for member in members.iter_mut() {
            used = used.union(&member.pooled);
            member.is_exclusive = !has_relatives && job == JobState::Paused;
        }

        let mut changed = RangeSet::default();
        if has_relatives {
            for member in members {
                let candidates = match member.find_shared(&self.searched_mappings(member, job)) {
                    // The process has exited.
                    Err(_) if job == JobState::Running => continue,
                    result => result?,
                };
                let (added, replaced) = self.add(member, &candidates, &used);
                member.pooled = member.pooled.union(&added);
                used = used.union(&added);
                changed = changed.union(&replaced);
            }
        }
        self.has_new_members = false;
        Ok((used, changed))
    }

    /// Returns the mappings of `member` in which pages may have become shared since the last scan.
    fn searched_mappings(&self, member: &Space, job: JobState) -> RangeSet {
        // A tracked page stays exclusive until the family has new members. Untracked pages are
        // examined in every pause, and only then.
        match job {
            JobState::Running if self.has_new_members => {
                member.poolable.difference(&member.untracked)
            }
            JobState::Running => RangeSet::default(),
            JobState::Paused if self.has_new_members => member.poolable.clone(),
            JobState::Paused => member.poolable.intersection(&member.untracked),
        }
    }

    /// Returns the `pages` of `member` that the pool has now, and those among them that are new.
    /// The `used` pages of the pool are not replaced.
    fn add(&mut self, member: &Space, pages: &RangeSet, used: &RangeSet) -> (RangeSet, RangeSet) {
        let mut added = RangeSet::default();
        let mut replaced = RangeSet::default();
        let mut buffer = Vec::new();
        for batch in pages.chunks(BATCH_BYTES) {
            buffer.resize(batch.len() as usize, 0);
            member.read(&Vec::from_iter(batch.iter()), &mut buffer);
            let addresses = batch.iter().flat_map(|it| it.step_by(PAGE_BYTES as usize));
            for (address, bytes) in addresses.zip(buffer.chunks(PAGE_BYTES as usize)) {
                let page = address..address + PAGE_BYTES;
                let is_free = used.within(page.clone()).next().is_none();
                if is_free {
                    if self.digests.update(address, bytes) {
                        replaced.insert(page.clone());
                    }
                    added.insert(page);
                } else if self.digests.matches(address, bytes) {
                    added.insert(page);
                }
            }
        }
        (added, replaced)
    }

    /// Reads some pages from `address` on from a member among `spaces`. Returns the number of
    /// bytes, unless all members have changed the first page.
    pub(super) fn read<'a>(
        &self,
        spaces: impl Iterator<Item = &'a Space>,
        address: u64,
        buffer: &mut [u8],
    ) -> Option<usize> {
        let wanted = address..address + buffer.len() as u64;
        for member in spaces.filter(|space| space.family == self.family) {
            let pooled = member.pooled.within(wanted.clone()).next();
            let Some(range) = pooled.filter(|range| range.start == address) else {
                continue;
            };
            let buffer = &mut buffer[..(range.end - address) as usize];
            member.read(std::slice::from_ref(&range), buffer);
            // A running member may have modified its copy since the scan.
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
