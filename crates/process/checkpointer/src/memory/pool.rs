//! MappedFiles the pages that forked processes still share only once.
//!
//! A *family* is the set of processes that descend from one `execve`. Its *pool* has at most one
//! page for each address. Without privileges, `/proc` shows whether a page is shared, but not with
//! which process, so pages are matched by their [`Digests`].
//!
//! **Invariant**: after a scan of a paused job, each [pooled](Space::pooled) page of a member has
//! the digest that the pool has for its address.

use std::io;

use super::write_tracking::Space;
use super::{Digests, PAGE_BYTES};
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
        is_running: bool,
    ) -> io::Result<(RangeSet, RangeSet)> {
        let mut used = (members.iter()).fold(RangeSet::default(), |all, it| all.union(&it.pooled));
        let (mut changed, count) = (RangeSet::default(), members.len());
        (members.iter_mut()).for_each(|it| it.is_exclusive = count == 1 && !is_running);
        for member in members.iter_mut().filter(|_| count > 1) {
            let candidates = match member.find_shared(self.has_new_members, is_running) {
                // The process has exited.
                Err(_) if is_running => continue,
                result => result?,
            };
            let (added, replaced) = self.add(member, &candidates, &used);
            member.pooled = member.pooled.union(&added);
            (used, changed) = (used.union(&added), changed.union(&replaced));
        }
        self.has_new_members = false;
        Ok((used, changed))
    }

    /// Returns the `pages` of `member` that the pool has now, and those among them that are new.
    /// The `used` pages of the pool are not replaced.
    fn add(&mut self, member: &Space, pages: &RangeSet, used: &RangeSet) -> (RangeSet, RangeSet) {
        let (mut added, mut replaced) = (RangeSet::default(), RangeSet::default());
        let mut buffer = Vec::new();
        for batch in pages.chunks(BATCH_BYTES) {
            buffer.resize(batch.len() as usize, 0);
            member.read(&Vec::from_iter(batch.iter()), &mut buffer);
            let addresses = batch.iter().flat_map(|it| it.step_by(PAGE_BYTES as usize));
            for (address, bytes) in addresses.zip(buffer.chunks(PAGE_BYTES as usize)) {
                let page = address..address + PAGE_BYTES;
                if used.within(page.clone()).next().is_none() {
                    replaced.extend(self.digests.update(address, bytes).then(|| page.clone()));
                } else if !self.digests.matches(address, bytes) {
                    continue;
                }
                added.insert(page);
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
        let mut members = spaces.filter(|it| it.family == self.family);
        members.find_map(|member| {
            let mut pooled = member.pooled.within(address..address + buffer.len() as u64);
            let range = pooled.next().filter(|it| it.start == address)?;
            let buffer = &mut buffer[..(range.end - address) as usize];
            member.read(std::slice::from_ref(&range), buffer);
            let addresses = range.step_by(PAGE_BYTES as usize);
            let pages = addresses.zip(buffer.chunks(PAGE_BYTES as usize));
            let unchanged = pages.take_while(|(it, bytes)| self.digests.matches(*it, bytes));
            Some(unchanged.count() * PAGE_BYTES as usize).filter(|it| *it > 0)
        })
    }
}
