//! Serves the requests for owned pages, and forwards the others.
//!
//! Requests for a page are served in order, except that those for which the cache
//! [retains](Cache::retained) the page are overtaken. Otherwise, waits could form a cycle.

use std::collections::BTreeMap;

use plurix_wire::mutant::{self, Mutant};

use super::{Cache, EarlyKey, Frames};
use crate::{Access, Claim, Message, Micros, NodeId, Request};

impl Cache {
    /// Routes a `request` of this or another cache. The part for pages that this cache owns is
    /// queued, to be served by `advance`, and the rest is sent towards its owners.
    ///
    /// A request for a future phase (an interval between barriers) is a prediction. It is set aside
    /// until this node's threads have arrived at that phase.
    pub(super) fn submit(&mut self, mut request: Request) {
        if request.requester == self.id {
            // Widely read pages are requested from this node's parent instead of their owner.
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

            // Merge it with similar requests, so that their pages are sent in one message.
            self.early.entry(key).or_insert(request).pages.mask |= request.pages.mask;
        } else {
            self.queue.push(request);
        }
    }

    /// Forwards the part of `request` for pages that this cache does not own to their probable
    /// owners, which are the caches last known to own them. Returns the part for the owned pages.
    fn forward(&mut self, request: Request) -> Request {
        let owned = self.block(request.pages).owned;

        // An eviction only serves to move pages out of this cache. For pages that have left
        // already, it is dropped instead of forwarded.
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

    /// Returns the mask of the pages of `request` that this node does not give up for it yet.
    ///
    /// During a *time slice*, which counters thrashing, the node retains all pages against requests
    /// that are younger than the slice. Otherwise, it retains those that have just arrived for a
    /// thread (their *hold window*). Pinned pages are retained in either case.
    pub(super) fn retained(&self, request: Request, now: Micros) -> u64 {
        let pages = request.pages;
        let access = Access::from(request.claim);

        // An age is a timestamp, so a higher one is younger.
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

    /// Handles the queued work for other caches and for this one, in three steps: relays copies to
    /// this node's children in the tree of nodes, performs the received invalidations, and serves
    /// the requests for owned pages.
    ///
    /// Sends about `credit` bytes of pages at most. Returns whether a further call could do more.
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

            // A child may still wait for pages that were just invalidated here. This second pass
            // requests those pages again.
            can_relay_more = self.relay_copies(frames, &mut credit)?;
        }
        let can_serve_more = self.serve_queue(frames, now, credit)?;
        Ok(can_relay_more || can_serve_more)
    }

    /// Gives up this node's copies of the pages of `request`, as demanded by `source`, the cache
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

    /// Serves the queued requests for owned pages, oldest first. The parts that cannot be served
    /// yet stay in the queue.
    ///
    /// Requests of other caches wait once `credit` bytes have been sent, and while the cache is
    /// frozen for a checkpoint. Returns whether a further call could serve more.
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
                // More credit lets a further call proceed, whereas a frozen cache must first thaw.
                lacks_credit |= !is_frozen;
                unserved.push(request);
                continue;
            }

            // Some of the pages may have changed their owner since the request was queued.
            let request = self.forward(request);
            let reserved = reserved.entry(request.pages.block).or_insert(0);

            // This node never retains pages against its own requests.
            let blocked = if is_own {
                0
            } else {
                *reserved | self.retained(request, now)
            };

            // Start to invalidate conflicting copies. `ready` is the part that need not wait for
            // that.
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

    /// Makes the owned pages of `request` ready to be sent, and returns the part of the request
    /// that can be served now.
    ///
    /// A write needs the only copy, so this starts to invalidate the copies of all other nodes. The
    /// pages that wait for that are added to the mask `reserved`, so that later requests do not
    /// overtake this one.
    fn prepare<F: Frames>(
        &mut self,
        frames: &mut F,
        mut request: Request,
        reserved: &mut u64,
    ) -> Result<Request, F::Error> {
        // The request is for the next phase, but the barrier before that phase is not complete.
        // Other nodes may still be using their copies, so those are not invalidated yet.
        let is_early = request.phase > self.phase && self.arrived == Some(request.phase);
        let requester = request.requester;
        let block = self.block(request.pages);
        let invalidating = block.invalidating();
        if request.claim == Claim::Read {
            // No new copies are made of a page while its existing ones are being invalidated.
            return Ok(request.with(request.pages.mask & !invalidating));
        }

        let mut copies = block.copies(|it| it != requester);
        if is_early {
            request.pages.mask &= !copies;
        } else if mutant::triggers(Mutant::SkipInvalidation) {
            // A deliberate bug that only mutation tests enable: forget the copies instead of
            // invalidating them.
            block
                .holders
                .retain(|it| it.node == requester || it.invalidating != 0);
            copies = block.copies(|it| it != requester);
        }
        self.invalidate_copies(request, |it| it != requester);
        *reserved |= request.pages.mask & (copies | invalidating);

        // A checkpoint's snapshot must copy its pages before they change. If its buffer is full,
        // those pages (`unsaved`) must wait.
        let ready = request.with(request.pages.mask & !copies & !invalidating);
        let unsaved = self.save(frames, ready.pages)?;
        Ok(ready.with(ready.pages.mask & !unsaved))
    }

    /// Sends an invalidation for the pages of `request` to each node that holds a copy from this
    /// cache and passes `filter`, unless one is already on its way. The copies stay recorded until
    /// their holder confirms the invalidation.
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
