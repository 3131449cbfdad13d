//! Turns the faults of a node's threads into requests, and ends their waits.

use std::ops::Range;

use super::migratory::FaultKind;
use super::update_push::Timing;
use super::{Cache, Fault, Frames, NO_OPTIONAL_PAGES};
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

    /// Handles a page fault of one of this node's threads: maps the page if it is already here, or
    /// else requests it, and prefetches the pages that will probably be accessed next.
    ///
    /// The thread retries its access once it no longer [waits](Self::is_waiting), and may then
    /// fault again.
    pub fn on_fault<F: Frames>(
        &mut self,
        frames: &mut F,
        fault: Fault,
        now: Micros,
    ) -> Result<(), F::Error> {
        // The thread has run, so any earlier wait of it is over.
        self.waiting.remove(&fault.thread);

        // The page may have arrived since the fault was raised.
        if self.permits(fault.address, fault.access) {
            return Ok(());
        }
        let mapping = frames.mapping(fault.address);

        // `used` has the faulting page and, during a sweep, the pages ahead of it. `followers` are
        // the faults that came soon after this one last time.
        let used = self.record_and_group(fault, &mapping);
        let mut followers = self.train_predictors(fault, used, now);

        let page = Pages::at(fault.address);
        let block = self.block(page);
        if fault.access == Access::Read && block.valid & page.mask != 0 {
            // The page is here, and was left unmapped only so that this fault reveals its use.
            block.map(frames, used.with(used.mask & block.valid), Access::Read)?;
            self.prefetch(used, Claim::Read);
        } else {
            self.wait_for_page(fault, used, &mapping, now);
        }

        // Writes come first (`false` sorts before `true`), because one request for writing also
        // serves a read of the page.
        followers.sort_by_key(|(_, access)| *access == Access::Read);
        for (page, access) in followers {
            self.prefetch(page, access.into());
        }
        self.read_ahead(fault, used, &mapping);
        Ok(())
    }

    /// Marks the thread of `fault` as waiting, and requests its page unless that is already on its
    /// way.
    ///
    /// `used` has the faulting page and the neighbors that are fetched with it. `mapping` is the
    /// address range of the program's mapping around the fault, which limits prefetching.
    fn wait_for_page(&mut self, fault: Fault, used: Pages, mapping: &Range<u64>, now: Micros) {
        self.waiting.insert(fault.thread, fault);

        // The thread has moved on, so the page of its previous fault need not be retained for it.
        self.hold_windows.close(fault.thread);
        let page = Pages::at(fault.address);
        let phase = self.phase;
        let block = self.block(page);
        let permitted = block.permitted(fault.access);

        // The pages that were already requested, on demand or by a prediction for this phase.
        let coming = block.requested | block.history.expected(phase);

        if permitted & page.mask != 0 {
            // The node owns the page, and has only write-protected it, for example to detect
            // changes after a snapshot. The node's request to itself lifts the protection. To save
            // faults, the request covers the block's other protected pages, except those whose next
            // use the predictor wants to observe.
            let unobserved = permitted & !block.history.unused(fault.access) & !block.writable;
            let mask = used.mask | (unobserved & Pages::within(page.block, mapping).mask);
            self.request(page.with(mask), Claim::Write, NO_OPTIONAL_PAGES);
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
        self.request(pages.with(pages.mask & missing), claim, NO_OPTIONAL_PAGES);
    }

    /// Trains two predictors with `fault`, if it is the first use of a page since another node took
    /// that page. `used` has the faulting page and the neighbors that are fetched with it.
    ///
    /// The page history learns after how many barriers the pages are needed again, so that they can
    /// be pushed in time. The Markov prefetcher learns the order of faults. Returns the faults that
    /// followed this one last time, for prefetching.
    fn train_predictors(&mut self, fault: Fault, used: Pages, now: Micros) -> Vec<(Pages, Access)> {
        let page = Pages::at(fault.address);
        let access = fault.access;
        let phase = self.phase;

        // The time for which the threads have computed since a wait for a page last began or ended.
        let computed = now.saturating_sub(self.stalled_at);

        // If no other thread waits, this fault begins a new wait.
        if self.waiting.is_empty() {
            self.stalled_at = now;
        }
        let was_lost = self.block(page).history.unused(access) & page.mask != 0;

        // Both predictors are keyed by the position in the program, which the call sites of recent
        // barriers identify. Nothing can be learned without one.
        let Some(position) = self.arrivals.position(phase) else {
            return Vec::new();
        };
        if !was_lost {
            return Vec::new();
        }

        let followers = self.markov.on_fault(position, page, access, computed);

        // If a write comes long after the page was read, other nodes may read the page in between.
        // The write must then not be predicted together with that read.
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

    /// Updates two detectors of pages that bounce between nodes, for a `fault` that needs a
    /// transfer.
    ///
    /// A page is *contended*, and is no longer prefetched, if the threads need it almost
    /// immediately after losing it. The node is *thrashing* if it wastes much time on fetching the
    /// same pages again. It then begins a *time slice*, in which it defers other nodes' requests.
    fn detect_contention(&mut self, fault: Fault, now: Micros) {
        // Like a message, a fault takes time from the threads, which counts as wasted.
        self.thrashing.on_message(now);
        let page = Pages::at(fault.address);

        // Losses are timed on a clock that excludes the waits for pages.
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
                // When the page is next invalidated, the threads may keep reading it briefly.
                block.lazy |= page.mask;
            }
        } else {
            block.contended &= !page.mask;
        }

        // A refault is on a page that a fault has already fetched in this phase, and that the node
        // has lost again since the latest barrier.
        let is_refault = block.lost.get(barriers) & block.faulted.get(phase) & page.mask != 0;
        block.faulted.insert(phase, page.mask);
        if !is_refault {
            self.thrashing.on_first_fault();
        } else if self.thrashing.on_refault() {
            // A time slice has begun. It defers the requests that are younger than this timestamp.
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

    /// Requests the page of `fault`, its neighbors in `used`, and the pages that the prefetchers
    /// predict within the address range `mapping`.
    ///
    /// A *contended* page, which bounces between nodes, is requested alone, because prefetching
    /// would take more pages from the competing node. That does not apply in a long *time slice*,
    /// in which this node defers the requests of the others and so keeps what it fetches.
    fn fetch(&mut self, fault: Fault, used: Pages, mapping: &Range<u64>, now: Micros) {
        let page = Pages::at(fault.address);
        let phase = self.phase;
        let is_long_slice = self.is_long_slice();
        let access = self.access_to_request(fault, now);
        let block = self.block(page);

        // Let the page's history learn that the page is needed again, if it was lost.
        block
            .history
            .on_fault(page.mask, access, phase, Timing::Prompt);
        let has_faulted_before = std::mem::replace(&mut block.has_faulted[access], true);
        if !is_long_slice && block.contended & page.mask != 0 {
            return self.request(page, access.into(), NO_OPTIONAL_PAGES);
        }

        // From the second fault in a 64-page block on, also ask for the block's pages that this
        // node has never had. They are optional: their owner sends them only if that is cheap.
        let mut optional = if has_faulted_before { !block.seen } else { 0 };
        // In a long slice, one fault takes back the block's whole working set.
        let working_set = match access {
            _ if !is_long_slice => 0,
            Access::Read => block.faulted.get(phase),
            Access::Write => block.faulted.get(phase) & block.written,
        };

        // Each entry has the wanted pages of one block, starting with the block of the fault.
        let mut wanted = vec![used.with(used.mask | working_set)];
        self.add_predictions(&mut wanted, fault.address, used, access);

        for pages in wanted {
            let allowed = Pages::within(pages.block, mapping).mask
                & !self.excluded_from_prefetch(pages, used, access);

            // The faulting page itself is always requested.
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

    /// Returns the access to request for `fault`, and trains the predictor of *migratory* pages,
    /// which each node reads and then writes. A read fault asks for write access if a write will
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

        // In a long time slice, other nodes' requests are deferred anyway, so a page that this node
        // has written before is taken for writing immediately.
        if self.is_long_slice() && block.written & page.mask != 0 {
            Access::Write
        } else {
            predicted
        }
    }

    /// Trains the sequential and the stride prefetcher with a fault at `address`, and appends the
    /// pages that they predict to `wanted`, whose entries each cover one 64-page block. `used` has
    /// the faulting page and the neighbors that are already fetched with it.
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

        // A sweep passes cached pages without a fault, so the prefetcher needs to know how many of
        // them precede this address.
        let gap = self.cached_pages_below(Pages::at(address), access);
        let sweep = self.sequential.on_fault(address, access, gap);
        for page_number in sweep.positions().flat_map(u64::try_from) {
            add(page_number * PAGE_BYTES);
        }

        // The faults of a long sequential sweep are equally spaced too. They are hidden from the
        // stride prefetcher, which would mistake them for a stride.
        if sweep.window.max(used.mask.count_ones()) < SWEEP_MIN {
            self.strides.on_fault(address, access).for_each(add);
        }
    }

    /// Returns the mask of the pages in the 64-page block of `pages` that must not be prefetched
    /// for `access`. `used` has the pages that the current fault needs.
    fn excluded_from_prefetch(&self, pages: Pages, used: Pages, access: Access) -> u64 {
        // Nothing is excluded in a block that this cache has never touched.
        let Some(block) = self.blocks.get(&pages.block) else {
            return 0;
        };
        let coming = block.requested | block.history.expected(self.phase);

        // Another node has predicted that it needs these pages in this phase, so they are taken
        // back only if the fault needs them.
        let pushed_away = block.pushed.get(self.phase) & !pages.overlap(used);

        // Contended pages bounce between nodes. Prefetching them pays only in a long time slice, in
        // which this node defers the requests of the others.
        let contended = if self.is_long_slice() {
            0
        } else {
            block.contended
        };
        let present = block.permitted(access);
        present | coming | pushed_away | contended
    }

    /// Returns the number of consecutive pages directly below `page` that already permit `access`,
    /// up to 64. An ascending sweep passes such pages without a fault, so the sequential prefetcher
    /// needs this number to recognize that a fault on `page` continues the sweep.
    fn cached_pages_below(&self, page: Pages, access: Access) -> u32 {
        let permitted = |number| {
            let block = self.blocks.get(&number);
            u128::from(block.map_or(0, |it| it.permitted(access)))
        };

        // One bit for each of 128 pages: the block of `page` in the upper half, and the preceding
        // block in the lower half.
        let two_blocks = permitted(page.block) << u64::BITS | permitted(page.block.wrapping_sub(1));

        // Shifting by the index of `page` in its block leaves the 64 pages below `page`, with the
        // nearest one in the highest bit.
        let pages_below = (two_blocks >> page.mask.trailing_zeros()) as u64;
        pages_below.leading_ones()
    }

    /// Requests `pages` from their owners for this cache's own use in the current phase. `claim`
    /// specifies whether a copy or ownership is needed. The mask `optional` has further pages of
    /// the same block, which an owner adds only if that is cheap.
    pub(super) fn request(&mut self, pages: Pages, claim: Claim, optional: u64) {
        if pages.mask == 0 {
            return;
        }
        let block = self.block(pages);
        block.requested |= pages.mask;
        block.seen |= pages.mask | optional;

        // The age is a Lamport timestamp. A thrashing node that is in a time slice defers the
        // requests that are younger than its slice. All requests of a slice have the slice's age,
        // so that the older of two slices wins. Those of `MEMORY`, the original process that
        // executes the system calls, are never deferred.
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

    /// Completes a request of this cache: maps `pages`, for which the protocol now permits
    /// `access`, and ends the waits of the threads that have faulted on them.
    ///
    /// Pages whose use the predictor wants to observe stay unmapped, so that their first access
    /// faults, unless a thread already waits for them.
    pub(super) fn on_permitted<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
        access: Access,
        now: Micros,
    ) -> Result<(), F::Error> {
        let is_served =
            |_: &ThreadId, fault: &mut Fault| Pages::at(fault.address).overlap(pages) != 0;
        let served = Vec::from_iter(
            self.waiting
                .extract_if(.., is_served)
                .map(|(_, fault)| fault),
        );
        let awaited = served
            .iter()
            .fold(0, |mask, fault| mask | Pages::at(fault.address).mask);

        // Marking the awaited pages as used ends their observation, so that they are mapped.
        let block = self.block(pages);
        block.requested &= !pages.mask;
        block.history.set_used(awaited, access);
        let mappable = block.history.on_supply(pages.mask, access);
        block.map(frames, pages.with(mappable), access)?;

        for fault in served {
            self.stalled_at = now;
            let page = Pages::at(fault.address);
            if fault.access <= access {
                // The access suffices (`Read < Write`). Retain the page briefly, so that the thread
                // can repeat its instruction before another node takes the page.
                self.hold_windows.open(fault.thread, page, access);
            } else {
                // Only a copy has arrived, but the thread writes.
                self.waiting.insert(fault.thread, fault);
                self.request(page, Claim::Write, NO_OPTIONAL_PAGES);
            }
        }
        Ok(())
    }
}
