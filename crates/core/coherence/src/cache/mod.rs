//! The pages that one node can access.

mod hold_window;
mod prefetch;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use crate::{Access, Contents, Micros, Pages, Recall, ThreadId, ToCache, ToDirectory};
use hold_window::HoldWindows;
use prefetch::Prefetcher;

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

    /// Guesses whether a thread that has faulted is in a spin loop. This affects only the speed.
    fn is_spinning(&mut self, thread: ThreadId) -> bool;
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
    blocks: BTreeMap<u64, Block>,
    /// The page that each faulting thread waits for.
    waiting: BTreeMap<ThreadId, Pages>,
    /// The recalls that have not been served, because their pages are in a hold window.
    deferred: Vec<Recall>,
    windows: HoldWindows,
    prefetcher: Prefetcher,
    messages: VecDeque<ToDirectory>,
}

impl Cache {
    /// Returns the next message for the directory.
    pub fn poll(&mut self) -> Option<ToDirectory> {
        self.messages.pop_front()
    }

    /// Returns whether the threads can access `address`.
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

    /// Forgets the waiting threads, because they have left the node.
    pub fn forget_threads(&mut self) {
        self.waiting.clear();
    }

    /// Requests the page of a fault, and others that the threads will probably access. The thread
    /// retries once the page is granted, and may then fault again.
    pub fn on_fault(&mut self, frames: &mut impl Frames, fault: Fault, now: Micros) {
        let (page, access) = (Pages::at(fault.address), fault.access);
        let block = *self.blocks.entry(page.block).or_default();
        if block.permitted(access) & page.mask != 0 {
            return;
        }
        self.waiting.insert(fault.thread, page);
        if block.requested & page.mask != 0 {
            return;
        }
        let is_contended = (self.windows).on_fault(fault, now, || frames.is_spinning(fault.thread));
        if is_contended {
            return self.request(page, access);
        }
        let mapping = frames.mapping(fault.address);
        for pages in self.prefetcher.on_fault(page, access, now) {
            let allowed = Pages::within(pages.block, &mapping).mask;
            let wanted = pages.mask & allowed & !self.windows.contended(pages.block, now);
            let demanded = page.mask * u64::from(pages.block == page.block);
            self.request(pages.with(wanted | demanded), access);
        }
    }

    fn request(&mut self, pages: Pages, access: Access) {
        let block = self.blocks.entry(pages.block).or_default();
        let mask = pages.mask & !block.requested & !block.permitted(access);
        if mask != 0 {
            block.requested |= mask;
            (self.messages).push_back(ToDirectory::Request(pages.with(mask), access));
        }
    }

    /// Handles a message from the directory. Call [`serve_recalls`](Self::serve_recalls) afterwards.
    pub fn receive<F: Frames>(
        &mut self,
        frames: &mut F,
        message: ToCache,
        now: Micros,
    ) -> Result<(), F::Error> {
        let (pages, access, contents) = match message {
            ToCache::Grant(pages, access, contents) => (pages, access, contents),
            ToCache::Recall(recall) => {
                self.deferred.push(recall);
                return Ok(());
            }
        };
        let block = self.blocks.entry(pages.block).or_default();
        for contents in &contents {
            frames.install(contents, access)?;
        }
        if access == Access::Write {
            frames.protect(pages.with(pages.mask & block.readable), access)?;
            block.writable |= pages.mask;
        }
        block.readable |= pages.mask;
        block.requested &= !pages.mask;
        self.waiting.retain(|_, page| {
            let is_granted = page.block == pages.block && page.mask & pages.mask != 0;
            if is_granted {
                self.windows.on_grant(*page, now);
            }
            !is_granted
        });
        Ok(())
    }

    /// Serves the recalls whose pages are not in a hold window, and returns when to call this again.
    /// If the node `is_stalled`, no thread can use the pages, so only the minimum window applies.
    pub fn serve_recalls<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        is_stalled: bool,
    ) -> Result<Option<Micros>, F::Error> {
        let mut deadline = None;
        for recall in std::mem::take(&mut self.deferred) {
            let block = self.blocks.entry(recall.pages.block).or_default();
            let pages = recall.pages;
            let lost = match recall.access {
                Access::Read => pages.with(pages.mask & block.writable),
                Access::Write => pages,
            };
            let end = self.windows.end(lost, is_stalled);
            if end > now {
                deadline = Some(deadline.map_or(end, |it: Micros| it.min(end)));
                self.deferred.push(recall);
                continue;
            }
            // Stop the writers before the pages are copied, or their last stores would be lost.
            frames.protect(pages.with(pages.mask & block.writable), Access::Read)?;
            block.writable &= !pages.mask;
            let contents = frames.read(pages.with(recall.supply))?;
            if recall.access == Access::Write {
                frames.evict(pages)?;
                block.readable &= !pages.mask;
            }
            self.windows.on_release(lost, now);
            let transfer = recall.transfer;
            (self.messages).push_back(ToDirectory::Released { transfer, contents });
        }
        Ok(deadline)
    }
}
