//! Turns the faults of a node's threads into requests, and ends their waits.

use std::ops::Range;

use super::{Cache, Fault, Frames};
use crate::{Access, Claim, MEMORY, Micros, NodeId, PAGE_BYTES, Pages, Request, ThreadId};

/// In a time slice of this length, a fault takes back all pages of the block that have faulted.
const LONG_SLICE: Micros = 2000;
/// A page is contended if the threads need it again after computing for less than this.
const REFAULT: Micros = 30;
/// Number of recent losses among which contended pages are looked for.
const LOSSES: usize = 16;
/// A fault that fetches this many consecutive pages is not examined for a stride.
const SWEEP_MIN: u32 = 8;

impl Cache {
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

    /// Returns whether `thread` waits for a page that the node has never lost (a *cold miss*).
    #[must_use]
    pub fn has_cold_miss(&self, thread: ThreadId) -> bool {
        let page = self.waiting.get(&thread).map(|it| Pages::at(it.address));
        let lost = |it: Pages| self.blocks.get(&it.block).map_or(0, |it| it.ever_lost);
        page.is_some_and(|it| lost(it) & it.mask == 0)
    }

    /// Returns those `pages` that a fault has requested, as opposed to a prediction for a phase.
    pub fn requested(&mut self, pages: Pages) -> Pages {
        pages.with(pages.mask & self.block(pages).requested)
    }

    /// Forgets the transfers that were learned in this phase, because the thread that has caused
    /// them moves to its pages.
    pub fn unlearn_phase(&mut self) {
        (self.blocks.values_mut()).for_each(|it| it.history.unlearn(self.phase));
    }

    /// Forgets the waiting threads, because they have left the node.
    pub fn forget_threads(&mut self) {
        self.waiting.clear();
        self.on_barrier();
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
        self.block(page).lazy &= !page.mask;
        self.migratory.forget(page);
        self.on_barrier();
    }

    /// Maps or requests the page of a fault, and others that the threads will probably access. The
    /// thread retries once it no longer [waits](Self::is_waiting), and may then fault again.
    pub fn on_fault<F: Frames>(
        &mut self,
        frames: &mut F,
        fault: Fault,
        now: Micros,
    ) -> Result<(), F::Error> {
        let (page, access, phase) = (Pages::at(fault.address), fault.access, self.phase);
        self.waiting.remove(&fault.thread);
        if self.permits(fault.address, access) {
            return Ok(());
        }
        let mapping = frames.mapping(fault.address);
        let used = self.group(fault, &mapping);
        let mut followers = self.learn(fault, used, now);
        let block = self.block(page);
        let is_permitted = block.permitted(access) & page.mask != 0;
        if is_permitted && access == Access::Read {
            let readable = used.mask & block.permitted(access);
            block.map(frames, used.with(readable), access)?;
            self.prefetch(used, Claim::Read);
        } else {
            let is_pending = (block.requested | block.history.expected(phase)) & page.mask != 0;
            // After a snapshot, one fault per block suffices to find the modified pages.
            let unobserved =
                block.permitted(access) & !block.history.unused(access) & !block.writable;
            self.waiting.insert(fault.thread, fault);
            self.held.remove(&fault.thread);
            if is_permitted {
                let mask = used.mask | unobserved & Pages::within(page.block, &mapping).mask;
                self.request(page.with(mask), Claim::Write, 0);
            } else if !is_pending {
                self.classify(fault, now);
                self.fetch(fault, used, &mapping, now);
            }
        }
        // One request for writing also serves the read that precedes it.
        followers.sort_by_key(|it| it.1 == Access::Read);
        for (page, access) in followers {
            self.prefetch(page, access.into());
        }
        self.read_ahead(fault, used, &mapping);
        Ok(())
    }

    /// Requests those `pages` that are neither present, on their way, nor contended.
    pub(super) fn prefetch(&mut self, pages: Pages, claim: Claim) {
        let (phase, block) = (self.phase, self.block(pages));
        let present = block.permitted(claim.into()) | block.requested;
        let missing = !present & !block.history.expected(phase) & !block.contended;
        self.request(pages.with(pages.mask & missing), claim, 0);
    }

    /// Records a fault on a page that the node has lost, which stands for the `used` pages. Returns
    /// the faults that probably follow.
    fn learn(&mut self, fault: Fault, used: Pages, now: Micros) -> Vec<(Pages, Access)> {
        let (page, access, phase) = (Pages::at(fault.address), fault.access, self.phase);
        let gap = now.saturating_sub(self.stalled_at);
        if self.waiting.is_empty() {
            self.stalled_at = now;
        }
        let was_lost = self.block(page).history.unused(access) & page.mask != 0;
        let Some(position) = self.arrivals.position(phase).filter(|_| was_lost) else {
            return Vec::new();
        };
        let followers = self.sequences.on_fault(position, (page, access), gap);
        let is_late =
            access == Access::Write && !self.is_bulk() && !self.sequences.has_just_read(page);
        let history = &mut self.block(page).history;
        for address in used.addresses() {
            history.on_fault(Pages::at(address).mask, access, phase, is_late);
        }
        followers
    }

    /// Detects contended pages and thrashing.
    fn classify(&mut self, fault: Fault, now: Micros) {
        self.thrashing.on_message(now);
        let (page, barriers, phase) = (Pages::at(fault.address), self.barriers, self.phase);
        let recent = self.thrashing.useful().saturating_sub(REFAULT);
        let is_recent = |(pages, at): &(Pages, Micros)| pages.overlap(page) != 0 && *at >= recent;
        let is_contended = self.losses.iter().any(is_recent);
        let block = self.block(page);
        block.contended &= !page.mask;
        if is_contended {
            block.contended |= page.mask;
            block.lazy |= page.mask * u64::from(fault.access == Access::Read);
        }
        let is_refault = block.lost.get(barriers) & block.faulted.get(phase) & page.mask != 0;
        block.faulted.insert(phase, page.mask);
        if self.thrashing.on_fault(is_refault) {
            self.slice_age = self.new_age();
        }
    }

    fn new_age(&mut self) -> u64 {
        self.tick() << NodeId::BITS | u64::from(self.id)
    }

    pub(super) fn note_loss(&mut self, pages: Pages) {
        let barriers = self.barriers;
        let block = self.block(pages);
        block.lost.insert(barriers, pages.mask);
        block.ever_lost |= pages.mask;
        self.losses.push_front((pages, self.thrashing.useful()));
        self.losses.truncate(LOSSES);
    }

    /// Requests the `used` pages of `fault`, together with the predicted pages in its `mapping`.
    fn fetch(&mut self, fault: Fault, used: Pages, mapping: &Range<u64>, now: Micros) {
        let (page, phase) = (Pages::at(fault.address), self.phase);
        let block = &self.blocks[&page.block];
        let (seen, written, faulted) = (block.seen, block.written, block.faulted.get(phase));
        let mut access = (self.migratory).on_fault(fault, block.valid & page.mask != 0, now);
        let is_exclusive = self.thrashing.slice().is_some_and(|it| it >= LONG_SLICE);
        let is_contended = !is_exclusive && block.contended & page.mask != 0;
        if is_exclusive && written & page.mask != 0 {
            access = Access::Write;
        }
        let block = self.block(page);
        block.history.on_fault(page.mask, access, phase, false);
        // Pages that the node has never had are taken in bulk once a block has had two faults.
        let is_busy = std::mem::replace(&mut block.has_faulted[access as usize], true);
        if is_contended {
            return self.request(page, access.into(), 0);
        }
        let mut wanted = vec![used];
        if is_exclusive {
            wanted[0].mask |= faulted & [!0, written][access as usize];
        }
        let gap = self.gap(page, access);
        let sweep = self.prefetcher.on_fault(fault.address, access, gap);
        // The faults of a long sweep are equally spaced too.
        let is_sweep = sweep.window.max(used.mask.count_ones()) >= SWEEP_MIN;
        let strided = (!is_sweep).then(|| self.strides.on_fault(fault.address, access));
        let sweep = sweep
            .positions()
            .flat_map(u64::try_from)
            .map(|it| it * PAGE_BYTES);
        for next in sweep.chain(strided.into_iter().flatten()).map(Pages::at) {
            match wanted.last_mut().filter(|it| it.block == next.block) {
                Some(last) => last.mask |= next.mask,
                None => wanted.push(next),
            }
        }
        let mut optional = if is_busy { !seen } else { 0 };
        for pages in wanted {
            let mut allowed = Pages::within(pages.block, mapping).mask;
            if let Some(block) = self.blocks.get(&pages.block) {
                allowed &= !(block.requested | block.permitted(access));
                let pushed = block.pushed.get(phase) & !pages.overlap(used);
                allowed &= !(block.history.expected(phase) | pushed);
                allowed &= if is_exclusive { !0 } else { !block.contended };
            }
            let pages = pages.with(pages.mask & allowed | pages.overlap(page));
            let optional = std::mem::take(&mut optional) & allowed & !pages.mask;
            self.request(pages, access.into(), optional);
        }
    }

    /// Returns the number of pages directly in front of `page` that permit `access`, up to a block.
    fn gap(&self, page: Pages, access: Access) -> u32 {
        let permitted = |block| self.blocks.get(&block).map_or(0, |it| it.permitted(access));
        let [previous, own] = [page.block.wrapping_sub(1), page.block].map(permitted);
        let before = (u128::from(own) << 64 | u128::from(previous)) >> page.mask.trailing_zeros();
        (before as u64).leading_ones()
    }

    /// Requests pages for the current phase.
    pub(super) fn request(&mut self, pages: Pages, claim: Claim, optional: u64) {
        if pages.mask == 0 {
            return;
        }
        let block = self.block(pages);
        block.requested |= pages.mask;
        block.seen |= pages.mask | optional;
        let age = match self.thrashing.slice() {
            _ if self.id == MEMORY => 0,
            Some(_) => self.slice_age,
            None => self.new_age(),
        };
        self.submit(Request {
            requester: self.id,
            pages,
            optional,
            claim,
            phase: self.phase,
            age,
        });
    }

    /// Maps `pages`, which now permit `access`, and ends the waits for them.
    pub(super) fn on_permitted<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
        access: Access,
        now: Micros,
    ) -> Result<(), F::Error> {
        let is_served = |_: &ThreadId, it: &mut Fault| Pages::at(it.address).overlap(pages) != 0;
        let served = Vec::from_iter(self.waiting.extract_if(.., is_served).map(|it| it.1));
        let awaited = (served.iter()).fold(0, |all, it| all | Pages::at(it.address).mask);
        let block = self.block(pages);
        block.requested &= !pages.mask;
        block.history.set_used(awaited, access);
        let mask = block.history.on_supply(pages.mask, access);
        block.map(frames, pages.with(mask), access)?;
        for fault in served {
            self.stalled_at = now;
            if fault.access <= access {
                self.held
                    .insert(fault.thread, (Fault { access, ..fault }, None));
            } else {
                self.waiting.insert(fault.thread, fault);
                self.request(Pages::at(fault.address), Claim::Write, 0);
            }
        }
        Ok(())
    }
}
