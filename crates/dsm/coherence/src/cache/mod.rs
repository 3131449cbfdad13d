//! The pages that one node can access.
//!
//! **Delayed invalidation.** A node may keep reading a page that it has given up, as long as it
//! receives no other data. Its threads then behave as if they had run before the page was recalled,
//! so memory remains sequentially consistent (Afek, Brown and Merritt, "Lazy caching", TOPLAS
//! 1993). This lets threads read variables that share a page with those of a busy writer, such as
//! the shared variables of an OpenMP region on the primary thread's stack.

mod migratory;
mod prefetch;
mod stride;
mod thrashing;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_wire::mutant::{self, Mutant};

use serde::{Deserialize, Serialize};

use crate::{Access, Contents, Grant, Micros, Pages, Recall, ThreadId, ToCache, ToDirectory};
use migratory::Migratory;
use prefetch::Prefetcher;
use stride::Strides;
use thrashing::Thrashing;

/// A node defers the recall of a page for this long after a thread has waited for it, so that the
/// thread can repeat its access.
const READ_HOLD_WINDOW: Micros = 20;
const WRITE_HOLD_WINDOW: Micros = 30;
/// In a time slice of this length, a fault takes back all pages that the node had in the block.
const LONG_SLICE: Micros = 2000;
/// A page is contended if the threads need it again after computing for less than this.
const REFAULT: Micros = 30;
/// Number of recent losses among which contended pages are looked for.
const LOSSES: usize = 16;
/// Maximum time for which a node reads a page that it has given up.
const INVALIDATION_DELAY: Micros = 1000;

/// When a node stops reading a page that it has given up. It affects only the speed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Invalidation {
    /// Delayed for the pages that threads keep reading, except in spin loops.
    #[default]
    Adaptive,
    /// Before the other node can write the page.
    Immediate,
    /// When the node next receives data or waits, or after a millisecond.
    Delayed,
}

/// What a node's threads are doing. It affects only the speed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum NodeState {
    /// All are blocked or in spin loops.
    #[default]
    Idle,
    /// At least half of those that are not idle wait for pages.
    Stalled,
    /// Most of those that are not idle compute.
    Running,
}

/// The memory that a node's threads access. Each method takes effect for all threads before it
/// returns.
pub trait Frames {
    /// The error of an operation.
    type Error;

    /// Makes absent pages accessible, and wakes the threads that wait for them.
    fn install(&mut self, contents: &Contents, access: Access) -> Result<(), Self::Error>;

    /// Changes the permission of present pages. Allowing writes wakes the threads that wait.
    fn protect(&mut self, pages: Pages, access: Access) -> Result<(), Self::Error>;

    /// Copies present pages.
    fn read(&mut self, pages: Pages) -> Result<Contents, Self::Error>;

    /// Makes pages absent.
    fn evict(&mut self, pages: Pages) -> Result<(), Self::Error>;

    /// Returns the addresses of the mapping that contains `address`. It limits prefetching.
    fn mapping(&self, address: u64) -> Range<u64>;
}

/// An access that the cache does not permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// The thread that waits.
    pub thread: ThreadId,
    /// The address of the access.
    pub address: u64,
    /// The kind of the access.
    pub access: Access,
}

/// The state of 64 pages. Each mask has one bit per page.
#[derive(Debug, Clone, Copy, Default)]
struct Block {
    readable: u64,
    writable: u64,
    requested: u64,
    /// The pages that have ever been granted or declined.
    seen: u64,
    /// The pages that have ever been writable.
    written: u64,
    /// The pages that were recalled in one [phase](Cache::phase) of the program, and that phase.
    lost: u64,
    lost_in_phase: u64,
    /// The pages that the threads needed again as soon as they were lost. They are not prefetched.
    contended: u64,
    /// The contended pages that were needed only for reading. Their invalidation is delayed.
    lazy: u64,
    /// Whether a fault has requested pages of the block, for reading and for writing.
    has_faulted: [bool; 2],
}

impl Block {
    fn permitted(&self, access: Access) -> u64 {
        match access {
            Access::Read => self.readable,
            Access::Write => self.writable,
        }
    }
}

/// The cache of one node. It is initially empty, and evicts only pages that are recalled.
#[derive(Debug, Default)]
pub struct Cache {
    invalidation: Invalidation,
    blocks: BTreeMap<u64, Block>,
    /// The page that each faulting thread waits for.
    waiting: BTreeMap<ThreadId, Pages>,
    /// For each thread that has just received a page: the page, and the end of its hold window.
    held: BTreeMap<ThreadId, (Pages, Option<Micros>)>,
    /// The recalls that have not been served, because their pages are in a hold window.
    deferred: Vec<Recall>,
    /// The pages that the node has given up but can still read, and until when.
    outdated: Vec<(Pages, Micros)>,
    /// The latest losses of pages, each with the [useful time](Thrashing::useful) at which it was.
    losses: VecDeque<(Pages, Micros)>,
    /// Number of barriers so far.
    phase: u64,
    thrashing: Thrashing,
    migratory: Migratory,
    prefetcher: Prefetcher,
    strides: Strides,
    messages: VecDeque<ToDirectory>,
}

impl Cache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(invalidation: Invalidation) -> Self {
        Self {
            invalidation,
            ..Self::default()
        }
    }

    /// Returns the next message for the directory.
    pub fn poll(&mut self) -> Option<ToDirectory> {
        self.messages.pop_front()
    }

    /// Returns whether the threads can access `address`, and see its latest contents.
    #[must_use]
    pub fn permits(&self, address: u64, access: Access) -> bool {
        let page = Pages::at(address);
        let block = self.blocks.get(&page.block);
        block.is_some_and(|it| it.permitted(access) & page.mask != 0)
    }

    /// Returns the number of threads that wait for a page.
    #[must_use]
    pub fn waiting_threads(&self) -> usize {
        self.waiting.len()
    }

    /// Returns whether `thread` waits for a page.
    #[must_use]
    pub fn is_waiting(&self, thread: ThreadId) -> bool {
        self.waiting.contains_key(&thread)
    }

    /// Forgets the waiting threads, because they have left the node. This ends a time slice, so
    /// that an [idle](crate::Directory::is_idle) directory has no deferred requests.
    pub fn forget_threads(&mut self) {
        self.waiting.clear();
        self.on_barrier();
    }

    /// Returns whether the cache delays another node, or delays news from one. The driver should
    /// then look for threads in spin loops, and report them as [`NodeState::Idle`].
    #[must_use]
    pub fn is_delaying(&self) -> bool {
        self.thrashing.slice().is_some() || !self.outdated.is_empty()
    }

    /// Returns whether `address` is in a page that the threads need again whenever they lose it.
    #[must_use]
    pub fn is_contended(&self, address: u64) -> bool {
        let page = Pages::at(address);
        (self.blocks.get(&page.block)).is_some_and(|it| it.contended & page.mask != 0)
    }

    /// Notes that the latest fault at `address` was in a spin loop, which needs every change.
    pub fn on_spin_loop(&mut self, address: u64) {
        let page = Pages::at(address);
        self.blocks.entry(page.block).or_default().lazy &= !page.mask;
        self.migratory.forget(page);
        self.on_barrier();
    }

    /// Notes that a thread has probably completed a barrier.
    pub fn on_barrier(&mut self) {
        self.phase += 1;
        if self.thrashing.on_barrier() {
            self.messages.push_back(ToDirectory::EndSlice);
        }
    }

    /// Requests the page of a fault, and others that the threads will probably access. The thread
    /// retries once the page is granted, and may then fault again.
    pub fn on_fault(&mut self, frames: &impl Frames, fault: Fault, now: Micros) {
        let page = Pages::at(fault.address);
        let block = self.blocks.entry(page.block).or_default();
        if block.permitted(fault.access) & page.mask != 0 {
            return;
        }
        self.waiting.insert(fault.thread, page);
        self.held.remove(&fault.thread);
        if block.requested & page.mask != 0 {
            return;
        }
        self.thrashing.on_message(now);
        let recent = self.thrashing.useful().saturating_sub(REFAULT);
        let is_recent = |(pages, at): &(Pages, Micros)| pages.overlap(page) != 0 && *at >= recent;
        if self.losses.iter().any(is_recent) {
            block.contended |= page.mask;
            block.lazy |= if fault.access == Access::Read {
                page.mask
            } else {
                0
            };
        } else {
            block.contended &= !page.mask;
        }
        let is_refault = block.lost_in_phase == self.phase && block.lost & page.mask != 0;
        if self.thrashing.on_fault(is_refault) {
            self.messages.push_back(ToDirectory::BeginSlice);
        }
        self.fetch(fault, &frames.mapping(fault.address), now);
    }

    /// Requests the page of `fault`, together with the predicted pages in its `mapping`.
    fn fetch(&mut self, fault: Fault, mapping: &Range<u64>, now: Micros) {
        let page = Pages::at(fault.address);
        let block = self.blocks[&page.block];
        let mut access = self
            .migratory
            .on_fault(fault, block.readable & page.mask != 0, now);
        let is_exclusive = self.thrashing.slice().is_some_and(|it| it >= LONG_SLICE);
        if !is_exclusive && block.contended & page.mask != 0 {
            return self.request(page, access, 0);
        }
        if is_exclusive && block.written & page.mask != 0 {
            access = Access::Write;
        }
        let mut wanted = vec![page];
        if is_exclusive {
            wanted[0].mask |= if access == Access::Write {
                block.written
            } else {
                block.seen
            };
        }
        let (address, is_new_block) = (fault.address, block.seen == 0);
        let sweep = self.prefetcher.on_fault(address, access, is_new_block);
        let strided = self.strides.on_fault(address, access);
        for next in sweep.chain(strided).map(Pages::at) {
            match wanted.last_mut().filter(|it| it.block == next.block) {
                Some(last) => last.mask |= next.mask,
                None => wanted.push(next),
            }
        }
        // Pages that no node has used yet are cheap to take, and spare many faults at the start.
        self.blocks.entry(page.block).or_default().has_faulted[access as usize] = true;
        let is_busy = block.has_faulted[access as usize];
        let mut optional = if is_busy { !block.seen } else { 0 };
        for pages in wanted {
            let block = self.blocks.get(&pages.block).filter(|_| !is_exclusive);
            let allowed =
                Pages::within(pages.block, mapping).mask & !block.map_or(0, |it| it.contended);
            let pages = pages.with(pages.mask & allowed | pages.overlap(page));
            self.request(pages, access, std::mem::take(&mut optional) & allowed);
        }
    }

    fn request(&mut self, pages: Pages, access: Access, optional: u64) {
        let block = self.blocks.entry(pages.block).or_default();
        let missing = !block.requested & !block.permitted(access);
        let (pages, optional) = (
            pages.with(pages.mask & missing),
            optional & missing & !pages.mask,
        );
        if pages.mask != 0 {
            block.requested |= pages.mask | optional;
            self.messages.push_back(ToDirectory::Request {
                pages,
                access,
                optional,
            });
        }
    }

    /// Evicts the pages whose invalidation was delayed. The driver must call this before a thread
    /// learns anything from another node by other means, such as the result of a system call.
    pub fn synchronize<F: Frames>(&mut self, frames: &mut F) -> Result<(), F::Error> {
        for (pages, _) in std::mem::take(&mut self.outdated) {
            frames.evict(pages)?;
            self.on_loss(pages);
        }
        Ok(())
    }

    fn on_loss(&mut self, pages: Pages) {
        let block = self.blocks.entry(pages.block).or_default();
        if std::mem::replace(&mut block.lost_in_phase, self.phase) != self.phase {
            block.lost = 0;
        }
        block.lost |= pages.mask;
        self.losses.push_front((pages, self.thrashing.useful()));
        self.losses.truncate(LOSSES);
    }

    /// Handles a message from the directory. Call [`advance`](Self::advance) afterwards.
    pub fn receive<F: Frames>(
        &mut self,
        frames: &mut F,
        message: ToCache,
        now: Micros,
    ) -> Result<(), F::Error> {
        self.thrashing.on_message(now);
        match message {
            ToCache::Grant(grant) => self.on_grant(frames, &grant)?,
            ToCache::Recall(recall) => self.deferred.push(recall),
        }
        Ok(())
    }

    fn on_grant<F: Frames>(&mut self, frames: &mut F, grant: &Grant) -> Result<(), F::Error> {
        let Grant { pages, access, .. } = *grant;
        if !mutant::triggers(Mutant::KeepOutdated) {
            self.synchronize(frames)?;
        }
        let block = self.blocks.entry(pages.block).or_default();
        for contents in &grant.contents {
            frames.install(contents, access)?;
            self.migratory.on_install(contents);
        }
        if access == Access::Write {
            frames.protect(pages.with(pages.mask & block.readable), access)?;
            block.writable |= pages.mask;
            block.written |= pages.mask;
        }
        block.readable |= pages.mask;
        block.seen |= pages.mask | grant.declined;
        block.requested &= !(pages.mask | grant.declined);
        let mut retries = Vec::new();
        self.waiting.retain(|thread, page| {
            let is_granted = page.overlap(pages) != 0;
            (self.held).extend(is_granted.then_some((*thread, (*page, None))));
            retries.extend((page.overlap(pages.with(grant.declined)) != 0).then_some(*page));
            !is_granted
        });
        retries.retain(|_| !mutant::triggers(Mutant::ForgetDeclined));
        retries
            .into_iter()
            .for_each(|it| self.request(it, access, 0));
        Ok(())
    }

    /// Does the work that is due, and returns when to call this again. Also call it whenever the
    /// `node_state` changes.
    pub fn advance<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        node_state: NodeState,
    ) -> Result<Option<Micros>, F::Error> {
        self.thrashing.observe(node_state, now);
        if self.thrashing.try_to_end_slice() {
            self.messages.push_back(ToDirectory::EndSlice);
        }
        let blocks = &self.blocks;
        self.held.retain(|_, (page, end)| {
            let is_writable = blocks[&page.block].writable & page.mask != 0;
            let window = if is_writable {
                WRITE_HOLD_WINDOW
            } else {
                READ_HOLD_WINDOW
            };
            *end.get_or_insert(now + window) > now && node_state != NodeState::Idle
        });
        let mut deadlines = Vec::from_iter(self.thrashing.deadline());
        for recall in std::mem::take(&mut self.deferred) {
            match self
                .held
                .values()
                .find(|it| it.0.overlap(recall.pages) != 0)
            {
                Some(&(_, end)) => {
                    deadlines.extend(end);
                    self.deferred.push(recall);
                }
                None => self.release(frames, recall, now)?,
            }
        }
        if node_state == NodeState::Idle || self.outdated.first().is_some_and(|it| it.1 <= now) {
            self.synchronize(frames)?;
        }
        deadlines.extend(self.outdated.first().map(|it| it.1));
        Ok(deadlines.into_iter().min())
    }

    fn release<F: Frames>(
        &mut self,
        frames: &mut F,
        recall: Recall,
        now: Micros,
    ) -> Result<(), F::Error> {
        let Recall {
            pages, transfer, ..
        } = recall;
        let block = self.blocks.entry(pages.block).or_default();
        let written = pages.with(pages.mask & block.writable);
        let is_early = mutant::triggers(Mutant::CopyBeforeProtect);
        let early = is_early.then(|| frames.read(pages.with(recall.supply)));
        // Stop the writers before the pages are copied, or their last stores would be lost.
        frames.protect(written, Access::Read)?;
        block.writable &= !pages.mask;
        let contents = early.unwrap_or_else(|| frames.read(pages.with(recall.supply)))?;
        self.migratory.on_release(&contents);
        if recall.access == Access::Write {
            let lazy = match self.invalidation {
                Invalidation::Adaptive => block.lazy,
                Invalidation::Immediate => 0,
                Invalidation::Delayed => !0,
            };
            let [lazy, eager] = [lazy, !lazy].map(|it| pages.with(pages.mask & it));
            (self.outdated).extend((lazy.mask != 0).then_some((lazy, now + INVALIDATION_DELAY)));
            frames.evict(eager)?;
            block.readable &= !pages.mask;
        }
        self.on_loss(if recall.access == Access::Write {
            pages
        } else {
            written
        });
        (self.messages).push_back(ToDirectory::Released { transfer, contents });
        Ok(())
    }
}
