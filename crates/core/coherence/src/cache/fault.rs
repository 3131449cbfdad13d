//! Turns the faults of a node's threads into requests, and ends their waits.

use std::ops::Range;

use super::migratory::FaultKind;
use super::update_push::Timing;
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
        let Some(fault) = self.waiting.get(&thread) else {
            return false;
        };
        let page = Pages::at(fault.address);
        self.blocks
            .get(&page.block)
            .is_none_or(|block| block.ever_lost & page.mask == 0)
    }

    /// Returns those `pages` that a fault has requested, as opposed to a prediction for a phase.
    pub fn requested(&mut self, pages: Pages) -> Pages {
        pages.with(pages.mask & self.block(pages).requested)
    }

    /// Forgets the transfers that were learned in this phase, because the thread that has caused
    /// them moves to its pages.
    pub fn unlearn_phase(&mut self) {
        for block in self.blocks.values_mut() {
            block.history.unlearn(self.phase);
        }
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
        self.blocks
            .get(&page.block)
            .is_some_and(|it| it.contended & page.mask != 0)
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
        self.waiting.remove(&fault.thread);
        if self.permits(fault.address, fault.access) {
            return Ok(());
        }
        let mapping = frames.mapping(fault.address);
        let used = self.group(fault, &mapping);
        let mut followers = self.learn(fault, used, now);

        let page = Pages::at(fault.address);
        let block = self.block(page);
        if fault.access == Access::Read && block.valid & page.mask != 0 {
            // The page was left unmapped only to observe its use.
            block.map(frames, used.with(used.mask & block.valid), Access::Read)?;
            self.prefetch(used, Claim::Read);
        } else {
            self.wait_for_page(fault, used, &mapping, now);
        }

        // Writes come first, because one request for writing also serves a read of the page.
        followers.sort_by_key(|(_, access)| *access == Access::Read);
        for (page, access) in followers {
            self.prefetch(page, access.into());
        }
        self.read_ahead(fault, used, &mapping);
        Ok(())
    }

    /// Lets the thread of `fault` wait, and requests the `used` pages of its `mapping` unless its
    /// page is already on its way.
    fn wait_for_page(&mut self, fault: Fault, used: Pages, mapping: &Range<u64>, now: Micros) {
        self.waiting.insert(fault.thread, fault);
        self.hold_windows.close(fault.thread);
        let page = Pages::at(fault.address);
        let phase = self.phase;
        let block = self.block(page);
        let permitted = block.permitted(fault.access);
        let coming = block.requested | block.history.expected(phase);

        if permitted & page.mask != 0 {
            // The node owns the page, and has only write-protected it. After a snapshot, one fault
            // per block suffices to find the modified pages.
            let unobserved = permitted & !block.history.unused(fault.access) & !block.writable;
            let mask = used.mask | (unobserved & Pages::within(page.block, mapping).mask);
            self.request(page.with(mask), Claim::Write, 0);
        } else if coming & page.mask == 0 {
            self.detect_contention(fault, now);
            self.fetch(fault, used, mapping, now);
        }
    }

    /// Requests those `pages` that are neither present, on their way, nor contended.
    pub(super) fn prefetch(&mut self, pages: Pages, claim: Claim) {
        let phase = self.phase;
        let block = self.block(pages);
        let present = block.permitted(claim.into()) | block.requested;
        let missing = !present & !block.history.expected(phase) & !block.contended;
        self.request(pages.with(pages.mask & missing), claim, 0);
    }

    /// If the node has lost the page of `fault`, teaches the update push and the Markov prefetcher
    /// that the `used` pages were needed again. Returns the faults that probably follow.
    fn learn(&mut self, fault: Fault, used: Pages, now: Micros) -> Vec<(Pages, Access)> {
        let page = Pages::at(fault.address);
        let access = fault.access;
        let phase = self.phase;
        let computed = now.saturating_sub(self.stalled_at);
        if self.waiting.is_empty() {
            self.stalled_at = now;
        }
        let was_lost = self.block(page).history.unused(access) & page.mask != 0;
        let Some(position) = self.arrivals.position(phase) else {
            return Vec::new();
        };
        if !was_lost {
            return Vec::new();
        }

        let followers = self.markov.on_fault(position, page, access, computed);
        let is_late_write =
            access == Access::Write && !self.is_bulk() && !self.markov.has_just_read(page);
        let timing = if is_late_write {
            Timing::LateWrite
        } else {
            Timing::Prompt
        };
        let history = &mut self.block(page).history;
        for address in used.addresses() {
            history.on_fault(Pages::at(address).mask, access, phase, timing);
        }
        followers
    }

    /// Marks the page of `fault` as contended if the node has only just lost it, and begins a time
    /// slice if the node is thrashing.
    fn detect_contention(&mut self, fault: Fault, now: Micros) {
        self.thrashing.on_message(now);
        let page = Pages::at(fault.address);
        let recently = self.thrashing.useful().saturating_sub(REFAULT);
        let was_just_lost = self
            .losses
            .iter()
            .any(|(lost, time)| lost.overlap(page) != 0 && *time >= recently);

        let barriers = self.barriers;
        let phase = self.phase;
        let block = self.block(page);
        if was_just_lost {
            block.contended |= page.mask;
            if fault.access == Access::Read {
                block.lazy |= page.mask;
            }
        } else {
            block.contended &= !page.mask;
        }

        // A refault is on a page that a fault has already fetched in this phase.
        let is_refault = block.lost.get(barriers) & block.faulted.get(phase) & page.mask != 0;
        block.faulted.insert(phase, page.mask);
        if !is_refault {
            self.thrashing.on_first_fault();
        } else if self.thrashing.on_refault() {
            self.slice_age = self.new_age();
        }
    }

    /// Returns a unique [age](Request::age): the Lamport time, with the node's id to break ties.
    fn new_age(&mut self) -> u64 {
        self.tick() << NodeId::BITS | u64::from(self.id)
    }

    /// Records that the threads have lost access to `pages`, so that a later fault can tell whether
    /// they are contended.
    pub(super) fn note_loss(&mut self, pages: Pages) {
        let barriers = self.barriers;
        let block = self.block(pages);
        block.lost.insert(barriers, pages.mask);
        block.ever_lost |= pages.mask;
        self.losses.push_front((pages, self.thrashing.useful()));
        self.losses.truncate(LOSSES);
    }

    /// Requests the `used` pages of `fault`, together with the predicted pages in its `mapping`. A
    /// contended page is requested alone, except in a long time slice.
    fn fetch(&mut self, fault: Fault, used: Pages, mapping: &Range<u64>, now: Micros) {
        let page = Pages::at(fault.address);
        let phase = self.phase;
        let is_long_slice = self.is_long_slice();
        let access = self.access_to_request(fault, now);
        let block = self.block(page);
        block
            .history
            .on_fault(page.mask, access, phase, Timing::Prompt);
        let has_faulted_before = std::mem::replace(&mut block.has_faulted[access], true);
        if !is_long_slice && block.contended & page.mask != 0 {
            return self.request(page, access.into(), 0);
        }

        // Pages that the node has never had are taken in bulk once a block has had two faults.
        let mut optional = if has_faulted_before { !block.seen } else { 0 };
        // In a long slice, one fault takes back the block's whole working set.
        let working_set = match access {
            _ if !is_long_slice => 0,
            Access::Read => block.faulted.get(phase),
            Access::Write => block.faulted.get(phase) & block.written,
        };
        let mut wanted = vec![used.with(used.mask | working_set)];
        self.add_predictions(&mut wanted, fault.address, used, access);

        for pages in wanted {
            let allowed =
                Pages::within(pages.block, mapping).mask & !self.unfetchable(pages, used, access);
            let required = pages.with((pages.mask & allowed) | pages.overlap(page));
            self.request(required, access.into(), optional & allowed & !required.mask);
            // Only the first request is for the block of the fault.
            optional = 0;
        }
    }

    fn is_long_slice(&self) -> bool {
        self.thrashing
            .slice()
            .is_some_and(|length| length >= LONG_SLICE)
    }

    /// Returns the access to request for `fault`. A read asks for write access if a write will
    /// probably follow, which saves a second round trip.
    fn access_to_request(&mut self, fault: Fault, now: Micros) -> Access {
        let page = Pages::at(fault.address);
        let block = &self.blocks[&page.block];
        let kind = match fault.access {
            Access::Read => FaultKind::ReadMiss,
            Access::Write if block.valid & page.mask != 0 => FaultKind::Upgrade,
            Access::Write => FaultKind::WriteMiss,
        };
        let predicted = self.migratory.on_fault(page, kind, now);
        if self.is_long_slice() && block.written & page.mask != 0 {
            Access::Write
        } else {
            predicted
        }
    }

    /// Appends the pages that the sequential and the stride prefetcher predict to `wanted`, after a
    /// fault at `address` that stands for the `used` pages.
    fn add_predictions(
        &mut self,
        wanted: &mut Vec<Pages>,
        address: u64,
        used: Pages,
        access: Access,
    ) {
        let mut add = |address: u64| {
            let page = Pages::at(address);
            match wanted.last_mut() {
                Some(last) if last.block == page.block => last.mask |= page.mask,
                _ => wanted.push(page),
            }
        };
        let gap = self.gap(Pages::at(address), access);
        let sweep = self.sequential.on_fault(address, access, gap);
        for page_number in sweep.positions().flat_map(u64::try_from) {
            add(page_number * PAGE_BYTES);
        }
        // The faults of a long sweep are equally spaced too, but are no evidence of a stride.
        if sweep.window.max(used.mask.count_ones()) < SWEEP_MIN {
            self.strides.on_fault(address, access).for_each(add);
        }
    }

    /// Returns the mask of the pages in the block of `pages` that a fault on the `used` pages does
    /// not prefetch: those that are present, on their way, pushed to another node, or contended.
    fn unfetchable(&self, pages: Pages, used: Pages, access: Access) -> u64 {
        let Some(block) = self.blocks.get(&pages.block) else {
            return 0;
        };
        let coming = block.requested | block.history.expected(self.phase);
        let pushed_away = block.pushed.get(self.phase) & !pages.overlap(used);
        let contended = if self.is_long_slice() {
            0
        } else {
            block.contended
        };
        block.permitted(access) | coming | pushed_away | contended
    }

    /// Returns the number of consecutive pages directly below `page` that permit `access`, up to
    /// 64.
    fn gap(&self, page: Pages, access: Access) -> u32 {
        let permitted = |number| {
            let block = self.blocks.get(&number);
            u128::from(block.map_or(0, |it| it.permitted(access)))
        };
        let two_blocks = permitted(page.block) << u64::BITS | permitted(page.block.wrapping_sub(1));
        // The highest bit of this mask is the page directly below.
        let pages_below = (two_blocks >> page.mask.trailing_zeros()) as u64;
        pages_below.leading_ones()
    }

    /// Requests `pages` for the current phase, and those in the mask `optional` if that is cheap.
    /// All requests of a time slice have the slice's age, so that the older of two slices wins.
    pub(super) fn request(&mut self, pages: Pages, claim: Claim, optional: u64) {
        if pages.mask == 0 {
            return;
        }
        let block = self.block(pages);
        block.requested |= pages.mask;
        block.seen |= pages.mask | optional;
        let age = match self.thrashing.slice() {
            _ if self.id == MEMORY => Request::OLDEST_AGE,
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

    /// Maps `pages`, which now permit `access`, and ends the waits for them. Pages whose use is to
    /// be observed stay unmapped, unless a thread waits for them.
    pub(super) fn on_permitted<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
        access: Access,
        now: Micros,
    ) -> Result<(), F::Error> {
        let is_served = |_: &ThreadId, it: &mut Fault| Pages::at(it.address).overlap(pages) != 0;
        let served = Vec::from_iter(
            self.waiting
                .extract_if(.., is_served)
                .map(|(_, fault)| fault),
        );
        let awaited = served
            .iter()
            .fold(0, |mask, fault| mask | Pages::at(fault.address).mask);

        let block = self.block(pages);
        block.requested &= !pages.mask;
        block.history.set_used(awaited, access);
        let mappable = block.history.on_supply(pages.mask, access);
        block.map(frames, pages.with(mappable), access)?;

        for fault in served {
            self.stalled_at = now;
            let page = Pages::at(fault.address);
            if fault.access <= access {
                self.hold_windows.open(fault.thread, page, access);
            } else {
                // Only a copy has arrived, but the thread writes.
                self.waiting.insert(fault.thread, fault);
                self.request(page, Claim::Write, 0);
            }
        }
        Ok(())
    }
}
