//! Serves the requests for owned pages, and forwards the others.
//!
//! Requests for a page are served in order, except that those for which the cache
//! [retains](Cache::retained) the page are overtaken. Otherwise, waits could form a cycle.
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. A *phase* is the interval between two
//! barriers of the program. A request's `claim` is for a read-only copy, or for ownership. `frames`
//! is the memory that the node's threads access. In a *time slice*, a thrashing node keeps its
//! pages for a while, and defers other nodes' requests. A *pinned* page is kept here for an access
//! that cannot fault, such as that of a system call. An *eviction* is a write request that this
//! cache makes up in another node's name, to move pages there and free their memory.

use std::collections::BTreeMap;

use plurix_wire::mutant::{self, Mutant};

use super::{Cache, Frames};
use crate::{Access, Claim, Message, Micros, NodeId, Pages, Phase, Request};

/// Smaller transfers wait for the fork's message, because one more message would cost more than
/// their overlap with those of other nodes saves.
pub(super) const JOIN_PUSH_BYTES_MIN: usize = 64 << 10;

impl Cache {
    /// Routes a `request` of this or another cache. The part for pages that this cache owns is
    /// queued, to be served by `advance`, and the rest is sent towards its owners.
    ///
    /// A request for a future phase is a prediction. It is set aside until this node's threads have
    /// arrived at that phase, and have computed for the request's delay.
    pub(super) fn route_request(&mut self, request: Request) {
        // This node asks its parent in the tree of nodes for widely read pages, and not the owner.
        let for_owners = if request.requester == self.id {
            self.redirect_to_relay(request)
        } else {
            request
        };
        let for_this_cache = self.forward_unowned(for_owners);
        if for_this_cache.pages.mask == 0 {
            return;
        }

        let is_due = self.arrived_phase.is_none_or(|it| request.phase <= it);
        if for_this_cache.delay == 0 && is_due {
            self.queue.push(for_this_cache);
        } else {
            self.early_requests.insert(for_this_cache);
        }
    }

    /// Queues the requests that were set aside, and are due since the node's latest arrival.
    pub(super) fn queue_due_requests(&mut self) {
        // If the threads take no part in barriers, nothing waits.
        let arrived = self.arrived_phase.unwrap_or(Phase::MAX);
        self.queue.extend(self.early_requests.take_due(arrived));
        if self.arrivals.is_serial(arrived) {
            self.queue_requests_for_next_region(arrived + 1);
        }
    }

    /// Lets the pages for the parallel region at `phase` leave at the preceding join, unless the
    /// serial code may need them. They then cross those that the other nodes push at the join.
    fn queue_requests_for_next_region(&mut self, phase: Phase) {
        let (mut unused, mut kept): (Vec<_>, Vec<_>) = self
            .early_requests
            .take_due(phase)
            .into_iter()
            .partition(|it| !self.blocks.by_number[&it.pages.block].is_used_by_serial_code);
        let is_push = |it: &Request| it.requester != self.id;
        let pushes = unused.iter().filter(|it| is_push(it));
        if pushes.map(|it| it.pages.bytes()).sum::<usize>() < JOIN_PUSH_BYTES_MIN {
            kept.extend(unused.extract_if(.., |it| is_push(it)));
        }
        self.queue.extend(unused);
        for request in kept {
            self.early_requests.insert(request);
        }
    }

    /// Forwards the part of `request` for pages that this cache does not own to their probable
    /// owners, which are the caches last known to own them. Returns the part for the owned pages.
    fn forward_unowned(&mut self, request: Request) -> Request {
        let owned = self.blocks.of(request.pages).owned;

        // An eviction only serves to move pages out of this cache. For pages that have left
        // already, it is dropped instead of forwarded.
        let foreign = if request.is_eviction() {
            0
        } else {
            request.pages.mask & !owned
        };

        // `owners` splits the mask into one part for each probable owner.
        for owner in self.blocks.by_number[&request.pages.block].owners(foreign) {
            let message = Message::Request(request.with(owner.mask));
            self.messages.push_back((owner.node, message));
        }
        request.with(request.pages.mask & owned)
    }

    /// Returns the mask of the pages of another cache's `request` that must stay here for now,
    /// because this node's threads are using them or they are pinned.
    pub(super) fn retained(&self, request: Request, now: Micros) -> u64 {
        let pages = request.pages;
        let access = Access::from(request.claim);

        // A time slice keeps all pages from the requests made after it began. Otherwise, only the
        // pages that have just arrived for a thread (in a hold window) are in use.
        let is_younger_than_slice = request.age > self.slice_age;
        let is_deferred = self.is_slice_deferring(now) && is_younger_than_slice;
        let in_use = if is_deferred {
            pages.mask
        } else {
            self.hold_windows.held(pages)
        };

        // Sending a copy only write-protects a page, so a reader must wait only for writable ones.
        let block = &self.blocks.by_number[&pages.block];
        let needed_by_threads = match access {
            Access::Read => in_use & block.writable,
            Access::Write => in_use,
        };
        let pinned = self.pins.denied(block, pages, access, |_| true);
        needed_by_threads | pinned
    }

    /// Handles the queued work for other caches and for this one, in four steps: returns the copies
    /// whose leases have expired, relays copies to this node's children in the tree of nodes,
    /// performs the received invalidations, and serves the requests for owned pages.
    ///
    /// Sends about `send_budget` bytes of pages at most. Returns whether a further call could do
    /// more.
    pub(super) fn serve<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        mut send_budget: usize,
    ) -> Result<bool, F::Error> {
        self.return_expired_copies(frames, now)?;
        let mut can_relay_more = self.relay_copies(frames, &mut send_budget)?;
        let invalidations = std::mem::take(&mut self.invalidations);
        if !invalidations.is_empty() {
            for (source, request) in invalidations {
                self.perform_invalidation(frames, source, request, now)?;
            }

            // A child may still wait for pages that were just invalidated here. This second pass
            // requests those pages again. It covers all waiting children, so its result replaces
            // that of the first.
            can_relay_more = self.relay_copies(frames, &mut send_budget)?;
        }
        let can_serve_more = self.serve_queue(frames, now, send_budget)?;
        Ok(can_relay_more || can_serve_more)
    }

    /// Drops this node's copies of the pages of `request`, as demanded by `source`, the cache
    /// that has supplied them. `source` gets its confirmation once any copies that this node has
    /// relayed to others are gone too.
    ///
    /// The invalidation of pages that the node still retains, such as pinned ones, is queued again
    /// for a later `advance`.
    fn perform_invalidation<F: Frames>(
        &mut self,
        frames: &mut F,
        source: NodeId,
        request: Request,
        now: Micros,
    ) -> Result<(), F::Error> {
        // A page stays valid if this node has meanwhile become its owner, or has also received a
        // copy from another cache. Its invalidation is then only confirmed.
        let block = self.blocks.of(request.pages);
        let staying_valid = block.owned | block.copies_received_from(|node| node != source);
        let affected = request.pages.mask & !staying_valid;

        // Postpone the pages that are pinned or in use.
        let retained = self.retained(request.with(affected), now);
        if retained != 0 {
            self.invalidations.push((source, request.with(retained)));
        }

        // All other pages are confirmed, so they no longer count as copies from `source`.
        let to_confirm = request.with(request.pages.mask & !retained);
        self.blocks
            .of(request.pages)
            .remove_source(source, to_confirm.pages.mask);

        // This invalidates the relayed copies of the `dropped` pages, and sends the confirmation,
        // either now or once those copies are gone. Then drop this node's own copies.
        let dropped = affected & !retained;
        self.relay_invalidation(source, to_confirm, dropped);
        self.drop_copies(frames, request.with(dropped), now)
    }

    /// Serves the queued requests for owned pages, oldest first. The parts that cannot be served
    /// yet stay in the queue.
    ///
    /// Requests of other caches wait once `send_budget` bytes have been sent, and while the cache
    /// is frozen for a checkpoint. Returns whether a further call could serve more.
    fn serve_queue<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        mut send_budget: usize,
    ) -> Result<bool, F::Error> {
        let is_frozen = self.snapshot.is_frozen && !mutant::triggers(Mutant::ServeWhileFrozen);
        let mut lacks_budget = false;
        let mut reserved_by_block = BTreeMap::new();
        let mut unserved = Vec::new();
        for request in std::mem::take(&mut self.queue) {
            let is_own = request.requester == self.id;
            if !is_own && is_frozen {
                unserved.push(request);
                continue;
            }
            if !is_own && send_budget == 0 {
                lacks_budget = true;
                unserved.push(request);
                continue;
            }

            // Pages may have left since the request was queued. Forward that part to their owners.
            let request = self.forward_unowned(request);

            // The pages that an earlier request waits for, which later ones must not take.
            let reserved = reserved_by_block.entry(request.pages.block).or_insert(0);
            let served = self.serve_request(frames, request, reserved, &mut send_budget, now)?;
            let rest = request.pages.mask & !served;
            if rest != 0 {
                unserved.push(request.with(rest));
            }
        }

        // Serving may have queued new requests. The older ones are put in front of those.
        let has_new_requests = !self.queue.is_empty();
        self.queue.splice(..0, unserved);
        Ok(lacks_budget || has_new_requests)
    }

    /// Serves as much of a `request` for owned pages as is possible now, and returns the mask of
    /// the served pages. The size of the sent contents is deducted from `send_budget`.
    ///
    /// The mask `reserved` has the pages that earlier requests wait for. A write request adds those
    /// for which it must wait until other nodes' copies are invalidated.
    fn serve_request<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        reserved: &mut u64,
        send_budget: &mut usize,
        now: Micros,
    ) -> Result<u64, F::Error> {
        // Another cache gets neither reserved pages, nor those that this node still needs.
        let is_own = request.requester == self.id;
        let withheld = if is_own {
            0
        } else {
            *reserved | self.retained(request, now)
        };
        let allowed = request.with(request.pages.mask & !withheld);

        let ready = if request.claim == Claim::Read {
            // No new copies are made of a page while its existing ones are being invalidated.
            let invalidating = self.blocks.of(allowed.pages).invalidating();
            allowed.with(allowed.pages.mask & !invalidating)
        } else {
            // A writer gets only the pages of which no other node has a copy. This also starts to
            // invalidate the copies of the rest.
            self.prepare_for_write(frames, allowed, reserved)?
        };
        if ready.pages.mask == 0 {
            return Ok(0);
        }

        if is_own {
            // The pages are already here, so only map them and wake the threads that wait for them.
            self.early_requests
                .cancel(self.id, ready.pages, ready.claim.into());
            self.map_and_wake(frames, ready.pages, ready.claim.into(), now)?;
        } else {
            // Send copies of the pages, or their ownership.
            let sent_bytes = self.supply(frames, ready, now)?;
            *send_budget = send_budget.saturating_sub(sent_bytes);
        }
        Ok(ready.pages.mask)
    }

    /// Prepares the owned pages of a write `request` for being changed, and returns the part of the
    /// request that can be served already. The pages that must wait for an invalidation are added
    /// to the mask `reserved`, so that later requests do not overtake this one.
    fn prepare_for_write<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        reserved: &mut u64,
    ) -> Result<Request, F::Error> {
        let exclusive = self.invalidate_for_writer(request, reserved);

        // A checkpoint's snapshot must copy its pages before they change. If its buffer is full,
        // those pages (`unsaved`) must wait.
        let block = self.blocks.of(exclusive);
        let unsaved = self.snapshot.save_before_change(block, frames, exclusive)?;
        Ok(request.with(exclusive.mask & !unsaved))
    }

    /// Starts to invalidate other nodes' copies of the pages of a write `request`, and adds the
    /// pages that wait for that to the mask `reserved`. Returns the pages that have no such copies.
    fn invalidate_for_writer(&mut self, request: Request, reserved: &mut u64) -> Pages {
        let is_ahead_of_barrier = self.is_ahead_of_barrier(request);
        let is_other_node = |node: NodeId| node != request.requester;
        let block = self.blocks.of(request.pages);

        // A deliberate bug that only mutation tests enable: forget the copies instead of
        // invalidating them.
        if !is_ahead_of_barrier && mutant::triggers(Mutant::SkipInvalidation) {
            block
                .holders
                .retain(|holder| holder.node == request.requester || holder.invalidating != 0);
        }

        // Ahead of a barrier, slower nodes may still use their copies in the current phase. Those
        // pages are left for later, without being invalidated or reserved.
        let other_copies = block.copies(is_other_node);
        let postponed = if is_ahead_of_barrier { other_copies } else { 0 };
        let due = request.pages.mask & !postponed;

        // A page stays shared until each holder has confirmed its invalidation. That includes the
        // requester, if an earlier request has begun to invalidate its copy.
        let still_shared = due & (other_copies | block.invalidating());
        self.invalidate_copies(request.with(due), is_other_node);
        *reserved |= still_shared;
        request.pages.with(due & !still_shared)
    }

    /// Returns whether `request` was made in advance for a phase that is due on this node, while
    /// slower nodes may still be in an earlier phase.
    fn is_ahead_of_barrier(&self, request: Request) -> bool {
        let is_waiting = |arrived| self.phase < arrived && arrived <= request.phase;
        self.arrived_phase.is_some_and(is_waiting)
    }

    /// Sends an invalidation for the pages of `request` to each node that holds a copy from this
    /// cache and passes `filter`, unless one is already on its way. The copies stay recorded until
    /// their holder confirms the invalidation.
    pub(super) fn invalidate_copies(&mut self, request: Request, filter: impl Fn(NodeId) -> bool) {
        let Some(block) = self.blocks.by_number.get_mut(&request.pages.block) else {
            return;
        };
        for holder in block.holders.iter_mut().filter(|it| filter(it.node)) {
            let mask = request.pages.mask & holder.copies & !holder.invalidating;
            if mask != 0 {
                holder.invalidating |= mask;
                self.messages
                    .push_back((holder.node, Message::Invalidate(request.with(mask))));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::NO_OPTIONAL_PAGES;
    use crate::cache::arrivals::JOIN_SITE;
    use crate::cache::testing::Cluster;

    /// Returns whether the pages in `mask`, which the next region needs, leave at a join.
    fn leave_at_join(mask: u64) -> bool {
        let mut cluster = Cluster::new();
        let pages = Pages { block: 0, mask };
        cluster.pass_barrier();
        for address in pages.addresses() {
            cluster.access(0, address, Access::Write);
        }
        cluster.caches[0].route_request(Request {
            requester: 1,
            pages,
            optional: NO_OPTIONAL_PAGES,
            claim: Claim::Read,
            phase: cluster.phase + 2,
            delay: 0,
            age: Request::OLDEST_AGE,
        });
        cluster.site = JOIN_SITE;
        cluster.arrive(0);
        cluster.caches[1].is_mapped(pages.start(), Access::Read)
    }

    #[test]
    fn only_a_large_transfer_gets_a_message_of_its_own_at_a_join() {
        assert_eq!([0b11, u64::MAX].map(leave_at_join), [false, true]);
    }
}
