//! Serves the requests for owned pages, and forwards the others.
//!
//! Requests for a page are served in order, except that those for which the cache
//! [retains](Cache::retained) the page are overtaken. Otherwise, waits could form a cycle.

use std::collections::BTreeMap;

use plurix_wire::mutant::{self, Mutant};

use super::{Cache, EarlyKey, Frames};
use crate::{Access, Claim, Message, Micros, NodeId, Request};

impl Cache {
    /// Queues the part of `request` that concerns owned pages, and sends the rest towards its
    /// owners. A request for a phase that the node has not arrived at is set aside until then.
    pub(super) fn submit(&mut self, mut request: Request) {
        if request.requester == self.id {
            request = self.redirect(request);
        }
        let request = self.forward(request);
        if request.pages.mask == 0 {
            return;
        }
        if self.arrived.is_some_and(|arrived| request.phase > arrived) {
            let key = EarlyKey {
                phase: request.phase,
                block: request.pages.block,
                requester: request.requester,
                claim: request.claim,
            };
            self.early.entry(key).or_insert(request).pages.mask |= request.pages.mask;
        } else {
            self.queue.push(request);
        }
    }

    /// Forwards `request` to the probable owners of the pages that are not owned, and returns the
    /// rest. An eviction is not forwarded, because those pages have left already.
    fn forward(&mut self, request: Request) -> Request {
        let owned = self.block(request.pages).owned;
        let foreign = if request.is_eviction() {
            0
        } else {
            request.pages.mask & !owned
        };
        for owner in self.blocks[&request.pages.block].owners(foreign) {
            let message = Message::Request(request.with(owner.mask));
            self.messages.push_back((owner.node, message));
        }
        request.with(request.pages.mask & owned)
    }

    /// Returns the mask of the pages of `request` that the node does not give up for it now, due to
    /// an older time slice, a hold window or a pin.
    pub(super) fn retained(&self, request: Request, now: Micros) -> u64 {
        let pages = request.pages;
        let access = Access::from(request.claim);
        let is_deferred = self.is_in_slice(now) && request.age > self.slice_age;
        let in_use = if is_deferred {
            pages.mask
        } else {
            self.hold_windows.held(pages)
        };
        let block = &self.blocks[&pages.block];
        // Another reader disturbs the threads only if they can write the page.
        let disturbed = match access {
            Access::Read => in_use & block.writable,
            Access::Write => in_use,
        };
        disturbed | self.pins.denied(block, pages, access, |_| true)
    }

    /// Performs the invalidations, and serves requests until `credit` bytes have been supplied.
    /// Returns whether more could be served.
    pub(super) fn serve<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        mut credit: usize,
    ) -> Result<bool, F::Error> {
        let mut can_relay_more = self.relay_copies(frames, &mut credit)?;
        let invalidations = std::mem::take(&mut self.invalidations);
        if !invalidations.is_empty() {
            for (source, request) in invalidations {
                self.perform_invalidation(frames, source, request, now)?;
            }
            // The children may still wait for pages that have just been lost.
            can_relay_more = self.relay_copies(frames, &mut credit)?;
        }
        let can_serve_more = self.serve_queue(frames, now, credit)?;
        Ok(can_relay_more || can_serve_more)
    }

    /// Gives up the copies that `source` invalidates for `request`. The invalidation of those that
    /// the node retains is queued again.
    fn perform_invalidation<F: Frames>(
        &mut self,
        frames: &mut F,
        source: NodeId,
        request: Request,
        now: Micros,
    ) -> Result<(), F::Error> {
        // A page stays valid if the node has become its owner, or has another source for it.
        let block = self.block(request.pages);
        let affected = request.pages.mask & !block.owned & !block.sourced(|it| it != source);
        let retained = self.retained(request.with(affected), now);
        if retained != 0 {
            self.invalidations.push((source, request.with(retained)));
        }

        let performed = request.with(request.pages.mask & !retained);
        let lost = affected & !retained;
        self.block(request.pages)
            .remove_source(source, performed.pages.mask);
        self.relay_invalidation(source, performed, lost);
        self.give_up(frames, request.with(lost), now)
    }

    /// Serves the queued requests oldest first, as far as possible. Those of other caches need
    /// `credit`, and wait while the cache is frozen. Returns whether more could be served.
    fn serve_queue<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        mut credit: usize,
    ) -> Result<bool, F::Error> {
        let is_frozen = self.snapshot.is_frozen && !mutant::triggers(Mutant::ServeWhileFrozen);
        let mut lacks_credit = false;
        // By block, the pages that an earlier request waits for, which later ones must not take.
        let mut reserved = BTreeMap::new();
        let mut unserved = Vec::new();
        for request in std::mem::take(&mut self.queue) {
            let is_own = request.requester == self.id;
            if !is_own && (credit == 0 || is_frozen) {
                lacks_credit |= !is_frozen;
                unserved.push(request);
                continue;
            }

            let request = self.forward(request);
            let reserved = reserved.entry(request.pages.block).or_insert(0);
            let blocked = if is_own {
                0
            } else {
                *reserved | self.retained(request, now)
            };
            let ready = self.prepare(
                frames,
                request.with(request.pages.mask & !blocked),
                reserved,
            )?;
            if ready.pages.mask != 0 {
                if is_own {
                    self.on_permitted(frames, ready.pages, ready.claim.into(), now)?;
                } else {
                    credit = credit.saturating_sub(self.supply(frames, ready, now)?);
                }
            }
            let waiting = request.pages.mask & !ready.pages.mask;
            if waiting != 0 {
                unserved.push(request.with(waiting));
            }
        }
        // Serving may have queued new requests, which come after the old ones.
        let has_new_requests = !self.queue.is_empty();
        self.queue.splice(..0, unserved);
        Ok(lacks_credit || has_new_requests)
    }

    /// Invalidates the copies that prevent `request`, and adds their pages to `reserved`. Returns
    /// the part of the request that can be served now.
    fn prepare<F: Frames>(
        &mut self,
        frames: &mut F,
        mut request: Request,
        reserved: &mut u64,
    ) -> Result<Request, F::Error> {
        // Other nodes may still use their copies if only this one is known to have arrived.
        let is_early = request.phase > self.phase && self.arrived == Some(request.phase);
        let requester = request.requester;
        let block = self.block(request.pages);
        let invalidating = block.invalidating();
        if request.claim == Claim::Read {
            return Ok(request.with(request.pages.mask & !invalidating));
        }

        let mut copies = block.copies(|it| it != requester);
        if is_early {
            request.pages.mask &= !copies;
        } else if mutant::triggers(Mutant::SkipInvalidation) {
            block
                .holders
                .retain(|it| it.node == requester || it.invalidating != 0);
            copies = block.copies(|it| it != requester);
        }
        self.invalidate_copies(request, |it| it != requester);
        *reserved |= request.pages.mask & (copies | invalidating);

        // A snapshot must copy its pages before they change.
        let ready = request.with(request.pages.mask & !copies & !invalidating);
        let unsaved = self.save(frames, ready.pages)?;
        Ok(ready.with(ready.pages.mask & !unsaved))
    }

    /// Sends an invalidation for the pages of `request` to each holder that passes `filter`, unless
    /// one is already on its way.
    pub(super) fn invalidate_copies(&mut self, request: Request, filter: impl Fn(NodeId) -> bool) {
        let Some(block) = self.blocks.get_mut(&request.pages.block) else {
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
