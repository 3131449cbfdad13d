//! Turns the faults of a node's threads into requests, and ends their waits.
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. A *phase* is the interval between two
//! barriers of the program. A page is *lost* when another node takes it, and is *contended* if it
//! is needed again right after that. Each block's `history` learns when lost pages are needed
//! again. In a *time slice*, a thrashing node keeps its pages for a while, and defers other nodes'
//! requests. `MEMORY` is the id of the original process's address space, which acts as a cache
//! without threads.
//!
//! A page is *valid* if this node has its contents. The protocol *permits* reading a valid page,
//! and writing an owned page of which no copies exist. A page is *mapped* if the access causes no
//! fault. A permitted page may be left unmapped, so that a fault reveals its use. A *long* time
//! slice lasts long enough for aggressive prefetching. A *hold window* retains a page for some
//! microseconds after a thread has waited for it, so that the thread can repeat its access.

use std::ops::Range;

use super::update_push::{Timing, Use};
use super::{Cache, Fault, Frames, NO_OPTIONAL_PAGES};
use crate::{Access, Claim, MEMORY, Micros, Pages, Request, ThreadId};

impl Cache {
    /// Returns the number of threads that wait for a page.
    #[must_use]
    pub fn waiting_threads(&self) -> usize {
        self.waits.by_thread.len()
    }

    /// Returns whether `thread` waits for a page.
    #[must_use]
    pub fn is_waiting(&self, thread: ThreadId) -> bool {
        self.waits.by_thread.contains_key(&thread)
    }

    /// Returns whether `thread` waits for a page that the node has never lost (a *cold miss*).
    #[must_use]
    pub fn has_cold_miss(&self, thread: ThreadId) -> bool {
        let Some(fault) = self.waits.by_thread.get(&thread) else {
            return false;
        };
        let page = Pages::at(fault.address);
        self.blocks
            .by_number
            .get(&page.block)
            .is_none_or(|block| block.ever_lost & page.mask == 0)
    }

    /// Returns those `pages` that a fault has requested, as opposed to a prediction for a phase.
    pub fn requested(&mut self, pages: Pages) -> Pages {
        pages.with(pages.mask & self.blocks.of(pages).requested)
    }

    /// Forgets the transfers that were learned in this phase, because the thread that has caused
    /// them moves to its pages.
    pub fn unlearn_phase(&mut self) {
        for block in self.blocks.by_number.values_mut() {
            block.history.unlearn(self.phase);
        }
    }

    /// Forgets the waiting threads, because they have left the node.
    pub fn forget_threads(&mut self) {
        self.waits.by_thread.clear();
        self.on_barrier();
    }

    /// Returns whether `address` is in a page that the threads read again whenever they lose it.
    /// Its invalidation is delayed, unless [`on_spin_loop`](Self::on_spin_loop) is called.
    #[must_use]
    pub fn is_read_repeatedly(&self, address: u64) -> bool {
        let page = Pages::at(address);
        self.blocks
            .by_number
            .get(&page.block)
            .is_some_and(|it| it.invalidate_lazily & page.mask != 0)
    }

    /// Notes that the latest fault at `address` was in a spin loop, which needs every change.
    pub fn on_spin_loop(&mut self, address: u64) {
        let page = Pages::at(address);
        self.blocks.of(page).invalidate_lazily &= !page.mask;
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
        self.waits.by_thread.remove(&fault.thread);

        // The page may have been mapped since the fault was raised.
        if self.is_mapped(fault.address, fault.access) {
            return Ok(());
        }
        // The address range of the program's mapping around the fault, which limits prefetching.
        let mapping = frames.mapping(fault.address);

        // `group` has the faulting page and, during a sweep over memory, the pages ahead of it.
        let group = self.track_sweep_and_group(fault, &mapping);
        let computing_time = self.waits.on_fault(now);
        let is_final = self.observe_final_access(fault, now);
        let predicted_faults = self.train_predictors(fault, group, is_final, computing_time, now);

        let page = Pages::at(fault.address);
        let block = self.blocks.of(page);
        block.is_used_by_serial_code |= self.arrivals.is_serial(self.phase);
        let is_cached = block.valid & page.mask != 0;
        if fault.access == Access::Read && is_cached {
            // The page was left unmapped only so that this fault reveals its use. Map the cached
            // pages of the group, and request the missing ones without waiting for them.
            let cached = group.with(group.mask & block.valid);
            block.map(frames, cached, Access::Read)?;
            self.prefetch(group, Claim::Read);
        } else {
            self.wait_for_page(fault, group, &mapping, is_final, now);
        }

        // Prefetch the pages that followed this fault last time. Those after a final access are
        // final too, so their owners may still need them.
        if !is_final {
            self.prefetch_writes_first(predicted_faults);
        }
        Ok(())
    }

    /// Marks the thread of `fault` as waiting, and requests its page unless that is already on its
    /// way. The request includes the neighbors in `group`, and other pages of the address range
    /// `mapping`, which is the program's mapping around the fault. A fault that has to fetch its
    /// page also feeds the detection of contention and thrashing. The request for a
    /// [final](super::join_wait) access may be deferred.
    fn wait_for_page(
        &mut self,
        fault: Fault,
        group: Pages,
        mapping: &Range<u64>,
        is_final: bool,
        now: Micros,
    ) {
        self.waits.by_thread.insert(fault.thread, fault);

        // The thread has moved on, so the page of its previous fault need not be retained for it.
        self.hold_windows.close(fault.thread);

        // The caller has handled reads of valid pages, so a permitted access here is a write.
        let page = Pages::at(fault.address);
        let block = self.blocks.of(page);
        let is_only_write_protected = block.permitted(fault.access) & page.mask != 0;
        let is_on_its_way = block.on_their_way(self.phase) & page.mask != 0;

        if is_only_write_protected {
            self.request_unprotection(page, group, mapping);
        } else if !is_on_its_way {
            if !is_final {
                self.check_handover(page);
            } else if self.try_to_defer_request(fault, now) {
                return;
            }
            let access = self.access_to_fetch(fault);
            self.update_contention(fault, now);
            self.update_thrashing(page);
            self.fetch(Fault { access, ..fault }, group, mapping);
        }
    }

    /// Returns the access to request for `fault`.
    ///
    /// A floating-point reduction loads its variable before it replaces it, after another node has
    /// done the same. A node therefore fetches a page for writing if it has lost it in the middle
    /// of a phase, and has written it before. It does so once per phase, in case it only reads.
    pub(super) fn access_to_fetch(&mut self, fault: Fault) -> Access {
        let page = Pages::at(fault.address);
        let block = self.blocks.of(page);
        let lost = block.history.lost_during(self.phase);
        if lost & block.ever_writable & !block.faulted_in_phase.get(self.phase) & page.mask != 0 {
            Access::Write
        } else {
            fault.access
        }
    }

    /// Handles a write fault on a `page` that this node owns, and has protected only to notice the
    /// write. A request to itself lifts that protection, after saving the page for a checkpoint in
    /// progress. To save faults, it includes `group` and the block's other such pages in `mapping`.
    fn request_unprotection(&mut self, page: Pages, group: Pages, mapping: &Range<u64>) {
        let in_mapping = Pages::within(page.block, mapping).mask;
        let others = self.blocks.of(page).needlessly_protected() & in_mapping;
        let pages = page.with(group.mask | others);
        self.request(pages, Claim::Write, NO_OPTIONAL_PAGES);
    }

    /// Requests those `pages` that are neither present, on their way, nor contended.
    pub(super) fn prefetch(&mut self, pages: Pages, claim: Claim) {
        let block = self.blocks.of(pages);
        let present = block.permitted(claim.into());
        let missing = !present & !block.on_their_way(self.phase) & !block.contended;
        self.request(pages.with(pages.mask & missing), claim, NO_OPTIONAL_PAGES);
    }

    /// Prefetches the pages of `faults`. Writes go first, because a request for writing also serves
    /// a read of the same page.
    fn prefetch_writes_first(&mut self, mut faults: Vec<(Pages, Access)>) {
        faults.sort_by_key(|(_, access)| std::cmp::Reverse(*access));
        for (page, access) in faults {
            self.prefetch(page, access.into());
        }
    }

    /// Learns from `fault` if it is the first use of a page since another node took that page.
    /// `group` has the faulting page and the neighbors that are fetched with it.
    /// `computing_time` is how long the threads have computed before the fault. A
    /// [final](super::join_wait) access counts for the next phase.
    ///
    /// Returns the faults that followed this one last time, so that their pages can be prefetched.
    fn train_predictors(
        &mut self,
        fault: Fault,
        group: Pages,
        is_final: bool,
        computing_time: Micros,
        now: Micros,
    ) -> Vec<(Pages, Access)> {
        let page = Pages::at(fault.address);
        let access = fault.access;
        let phase = self.phase;

        let was_lost = self.blocks.of(page).history.lost_and_unused(access) & page.mask != 0;
        if !was_lost {
            return Vec::new();
        }

        // Predictions apply when the program is at the same position again, which the call sites of
        // its recent barriers identify. Nothing can be learned without barriers.
        let Some(position) = self.arrivals.position(phase) else {
            return Vec::new();
        };

        // The Markov predictor learns the order of the faults, and returns this one's successors.
        let next_faults = self.markov.on_fault(position, page, access, computing_time);

        // Learn how many barriers after their loss the pages are needed again.
        let delay = self.delay_for_fault(now);
        let first_use = Use {
            access,
            phase,
            delay,
            timing: self.timing_of(page, access, delay),
        };
        let history = &mut self.blocks.of(page).history;
        if is_final {
            history.on_fault(page.mask, first_use.at_next_barrier());
        }
        for address in group.addresses() {
            history.on_fault(Pages::at(address).mask, first_use);
        }
        next_faults
    }

    /// Classifies the latest fault. A write is *late* unless its page has just been read, or the
    /// phase is serial or has too many faults to observe each page. Other nodes may read the page
    /// before a late write, so that write must not be predicted along with a read.
    ///
    /// If a timed push with a `delay` suits the fault, a read before that push is not recent.
    fn timing_of(&self, page: Pages, access: Access, delay: Micros) -> Timing {
        let recent = if delay > 0 { delay } else { Micros::MAX };
        let is_prompt = access == Access::Read
            || self.arrivals.is_serial(self.phase)
            || self.has_many_faults()
            || self.markov.has_just_read(page, recent);
        if is_prompt {
            Timing::Prompt
        } else {
            Timing::LateWrite
        }
    }

    /// Marks the page of `fault` as contended if the node has only just lost it, and otherwise
    /// clears that mark. Contended pages are normally not prefetched.
    fn update_contention(&mut self, fault: Fault, now: Micros) {
        // The time since a loss is measured on the thrashing detector's clock `useful`, which runs
        // only while the threads compute. Report the fault first, to bring that clock up to date.
        self.thrashing.on_interruption(now);
        let page = Pages::at(fault.address);

        let was_just_lost = self.losses.was_just_lost(page, self.thrashing.useful());
        let block = self.blocks.of(page);
        block.contended &= !page.mask;
        block.invalidate_lazily &= !page.mask;
        if !was_just_lost {
            return;
        }
        block.contended |= page.mask;

        // Delay the page's next invalidation if the threads would have gone on reading it. A
        // barrier would have ended that delay. A single fault per phase is usually a reduction.
        let lost = block.lost_since_barrier.get(self.barriers);
        let is_refault = block.faulted_in_phase.get(self.phase) & lost & page.mask != 0;
        if fault.access == Access::Read && is_refault {
            block.invalidate_lazily |= page.mask;
        }
    }

    /// Reports a fault on `page` to the detector of thrashing, which begins a time slice if the
    /// node wastes much time on *refaults*: faults on pages that it has just fetched and lost.
    fn update_thrashing(&mut self, page: Pages) {
        let block = self.blocks.of(page);
        // `get` returns only the pages that were inserted since the given counter last advanced.
        // `phase` counts only OpenMP barriers, and `barriers` also probable ones of other kinds,
        // such as spin loops.
        let fetched = block.faulted_in_phase.get(self.phase);
        let lost = block.lost_since_barrier.get(self.barriers);
        let is_refault = fetched & lost & page.mask != 0;

        // Record this fault, so that a later one can be recognized as a refault.
        block.faulted_in_phase.insert(self.phase, page.mask);

        if !is_refault {
            self.thrashing.on_first_fault();
            return;
        }
        let has_slice_begun = self.thrashing.on_refault();
        if has_slice_begun {
            // The slice defers the requests that are made after this logical time.
            self.slice_age = self.clock.new_age(self.id);
        }
    }

    /// Records that the threads have lost access to `pages`, so that a later fault can tell whether
    /// they are contended.
    pub(super) fn note_loss(&mut self, pages: Pages) {
        let block = self.blocks.of(pages);
        block.lost_since_barrier.insert(self.barriers, pages.mask);
        block.ever_lost |= pages.mask;
        self.losses.push(pages, self.thrashing.useful());
    }

    /// Requests the page of `fault`. Normally also prefetches its neighbors in `group`, and
    /// further pages in the address range `mapping` that will probably be needed.
    fn fetch(&mut self, fault: Fault, group: Pages, mapping: &Range<u64>) {
        let page = Pages::at(fault.address);
        let is_long_slice = self.thrashing.is_long_slice();
        let block = self.blocks.of(page);

        // During a long time slice, this node defers other nodes' requests for its pages anyway. It
        // therefore takes a page that it has written before for writing, to save a later fault.
        let access = if is_long_slice && block.ever_writable & page.mask != 0 {
            Access::Write
        } else {
            fault.access
        };

        // From the block's second fetch on, its never requested pages are *optional*: the owner
        // sends them along only if that is cheap. This counts the fetch, so it precedes the return.
        let optional = block.note_fetch_and_choose_optional(access);

        // Prefetching around a contended page would take more pages from the competing node. That
        // pays only in a long time slice, in which this node keeps what it fetches.
        if !is_long_slice && block.contended & page.mask != 0 {
            self.request(page, access.into(), NO_OPTIONAL_PAGES);
            return;
        }
        self.request_with_prefetching(fault, group, mapping, access, optional);
    }

    /// Requests `access` to the page of `fault`, its neighbors in `group`, and the pages in
    /// `mapping` that the prefetcher predicts, with one request per block. The mask `optional` has
    /// further pages of the faulting block, which the owner adds only if that is cheap.
    fn request_with_prefetching(
        &mut self,
        fault: Fault,
        group: Pages,
        mapping: &Range<u64>,
        access: Access,
        optional: u64,
    ) {
        let page = Pages::at(fault.address);
        let wanted = self.predict_wanted_pages(fault, group, access);
        for (index, pages) in wanted.into_iter().enumerate() {
            let in_mapping = Pages::within(pages.block, mapping).mask;
            let prefetchable = in_mapping & !self.excluded_from_prefetch(pages, group, access);
            // The faulting page is never excluded. This mask is empty for other blocks.
            let faulting_page = pages.overlap(page);
            let required = faulting_page | (pages.mask & prefetchable);
            let is_faulting_block = index == 0;
            let optional_in_block = if is_faulting_block {
                optional & prefetchable & !required
            } else {
                NO_OPTIONAL_PAGES
            };
            self.request(pages.with(required), access.into(), optional_in_block);
        }
    }

    /// Trains the sequential prefetcher with `fault`, and returns the pages that will
    /// probably need `access`, with one entry per block. The first entry includes `group`, which
    /// has the faulting page and its neighbors.
    fn predict_wanted_pages(&mut self, fault: Fault, group: Pages, access: Access) -> Vec<Pages> {
        let page = Pages::at(fault.address);

        // A long time slice adds the block's pages that have already faulted in this phase.
        let mut wanted_in_block = group;
        if self.thrashing.is_long_slice() {
            wanted_in_block.mask |= self.blocks.of(page).working_set(self.phase, access);
        }
        let mut wanted = vec![wanted_in_block];

        // The prefetcher needs the number of cached pages directly below the fault, because a sweep
        // passes those without faulting.
        let cached_below = self.blocks.cached_pages_below(page, access);
        self.sequential
            .add_predictions(&mut wanted, fault.address, access, cached_below);
        wanted
    }

    /// Returns the mask of the pages in the 64-page block of `pages` that must not be prefetched
    /// for `access`. `group` has the pages that the current fault needs.
    fn excluded_from_prefetch(&self, pages: Pages, group: Pages, access: Access) -> u64 {
        // Nothing is excluded in a block that this cache has never touched.
        let Some(block) = self.blocks.by_number.get(&pages.block) else {
            return 0;
        };
        let coming = block.on_their_way(self.phase);

        // Another node has predicted that it needs these pages in this phase, so they are taken
        // back only if the fault needs them.
        let needed_here = pages.overlap(group);
        let needed_by_others = block.pushed_away.get(self.phase) & !needed_here;

        // Contended pages bounce between nodes. Prefetching them pays only in a long time slice, in
        // which this node defers the requests of the others.
        let contended = if self.thrashing.is_long_slice() {
            0
        } else {
            block.contended
        };
        let present = block.permitted(access);
        present | coming | needed_by_others | contended
    }

    /// Requests `pages` from their owners for this cache's own use in the current phase. `claim`
    /// specifies whether a copy or ownership is needed. The mask `optional` has further pages of
    /// the same block, which an owner adds only if that is cheap.
    pub(super) fn request(&mut self, pages: Pages, claim: Claim, optional: u64) {
        if pages.mask == 0 {
            return;
        }
        let block = self.blocks.of(pages);
        // Only the required pages are certain to arrive. The optional ones are recorded so that
        // they are not asked for optionally again.
        block.requested |= pages.mask;
        block.ever_requested |= pages.mask | optional;

        let age = self.timestamp_for_request();
        // Queue the part for pages that this cache owns, and send the rest towards their owners.
        self.route_request(Request {
            requester: self.id,
            pages,
            optional,
            claim,
            phase: self.phase,
            delay: 0,
            age,
        });
    }

    /// Returns the Lamport timestamp (`age`) for a new request, which is lower for an older one. A
    /// node in a time slice defers the requests that are younger than that slice.
    fn timestamp_for_request(&mut self) -> u64 {
        if self.id == MEMORY {
            // The original process needs pages for system calls, which must never be deferred.
            Request::OLDEST_AGE
        } else if self.thrashing.slice().is_some() {
            // If two nodes in slices need each other's pages, the older slice wins.
            self.slice_age
        } else {
            self.clock.new_age(self.id)
        }
    }

    /// Completes a request of this cache: maps `pages`, for which the protocol now permits
    /// `access`, and ends the waits of the threads that have faulted on them. A thread that
    /// needs to write a page that has arrived read-only keeps waiting, for a new request.
    pub(super) fn map_and_wake<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
        access: Access,
        now: Micros,
    ) -> Result<(), F::Error> {
        let ended_waits = self.waits.end(pages, now);
        let mut awaited = 0;
        for fault in &ended_waits {
            awaited |= Pages::at(fault.address).mask;
        }

        let block = self.blocks.of(pages);
        let pushed = pages.mask & !block.requested;
        block.requested &= !pages.mask;
        let ahead = pushed & block.history.predicted_after(self.phase);
        block.pushed_ahead.insert(self.phase, ahead);

        // A lost page that returns may stay unmapped, so that the `history` learns from a fault
        // whether it is used. `on_supply` omits such pages from its result. Marking the awaited
        // pages as used first ensures that they are mapped.
        block.history.set_used(awaited, access);
        let mappable = block.history.on_supply(pages.mask, pushed, access);
        block.map(frames, pages.with(mappable), access)?;

        for fault in ended_waits {
            self.resume_or_keep_waiting(fault, access);
        }
        Ok(())
    }

    /// Lets the thread of `fault` resume, now that its page has arrived with `access`. If only a
    /// copy has arrived but the thread writes, makes it wait again, for a new request.
    fn resume_or_keep_waiting(&mut self, fault: Fault, access: Access) {
        let page = Pages::at(fault.address);
        if fault.access <= access {
            // The access suffices (`Read < Write`). Retain the page briefly, so that the thread
            // can repeat its instruction before another node takes the page.
            self.hold_windows.open(fault.thread, page, access);
        } else {
            self.waits.by_thread.insert(fault.thread, fault);
            self.request(page, Claim::Write, NO_OPTIONAL_PAGES);
        }
    }
}
