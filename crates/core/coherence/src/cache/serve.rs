//! Serves the requests for owned pages, and forwards the others.
//!
//! Requests for a page are served in order, except that those for which the cache
//! [retains](Cache::retained) the page are overtaken. Otherwise, waits could form a cycle.

use std::collections::BTreeMap;

use plurix_wire::mutant::{self, Mutant};

use super::eviction::EVICTION_AGE;
use super::{Cache, Frames, Invalidation};
use crate::{Access, Claim, MEMORY, Message, Micros, NodeId, Pages, Request, Supply};

/// Maximum time for which a node reads a page that it has given up.
const INVALIDATION_DELAY: Micros = 1000;

impl Request {
    pub(super) fn with(self, mask: u64) -> Self {
        let pages = self.pages.with(mask);
        Self { pages, ..self }
    }
}

impl Cache {
    /// Queues the part of `request` that concerns owned pages.
    pub(super) fn submit(&mut self, request: Request) {
        let request = match request.requester == self.id {
            true => self.redirect(request),
            false => request,
        };
        let request = self.forward(request);
        match self.arrived {
            _ if request.pages.mask == 0 => {}
            Some(arrived) if request.phase > arrived => {
                let Request { pages, claim, .. } = request;
                let key = (request.phase, pages.block, request.requester, claim);
                self.early.entry(key).or_insert(request).pages.mask |= pages.mask;
            }
            _ => self.queue.push(request),
        }
    }

    /// Forwards `request` for the pages that are not owned, and returns the rest.
    fn forward(&mut self, request: Request) -> Request {
        let owned = self.block(request.pages).owned;
        let foreign = match request.age {
            EVICTION_AGE => 0,
            _ => request.pages.mask & !owned,
        };
        for (owner, mask) in self.blocks[&request.pages.block].owners(foreign) {
            let message = Message::Request(request.with(mask));
            self.messages.push_back((owner, message));
        }
        request.with(request.pages.mask & owned)
    }

    /// Returns the mask of the pages of `request` that the node does not give up for it now.
    fn retained(&self, request: Request, now: Micros) -> u64 {
        let (pages, access) = (request.pages, Access::from(request.claim));
        let held = self.held.values().map(|it| Pages::at(it.0.address));
        let in_use = match self.is_in_slice(now) && request.age > self.slice_age {
            true => pages.mask,
            false => held.fold(0, |all, it| all | pages.overlap(it)),
        };
        let block = &self.blocks[&pages.block];
        let conflicts = [block.writable, !0][access as usize];
        in_use & conflicts | self.pinned(pages, access, |_| true)
    }

    /// Performs the invalidations, and serves requests until `credit` bytes have been supplied.
    /// Returns whether more could be served.
    pub(super) fn serve<F: Frames>(
        &mut self,
        frames: &mut F,
        now: Micros,
        mut credit: usize,
    ) -> Result<bool, F::Error> {
        let mut has_more = self.relay_copies(frames, &mut credit)?;
        let has_invalidations = !self.invalidations.is_empty();
        for (source, request) in std::mem::take(&mut self.invalidations) {
            let block = self.block(request.pages);
            let lost = request.pages.mask & !block.owned & !block.sourced(|it| it != source);
            let retained = self.retained(request.with(lost), now);
            let rest = (retained != 0).then_some((source, request.with(retained)));
            self.invalidations.extend(rest);
            let (request, lost) = (
                request.with(request.pages.mask & !retained),
                lost & !retained,
            );
            (self.block(request.pages)).set_source(source, request.pages.mask, false);
            self.relay_invalidation(source, request, lost);
            self.give_up(frames, request.with(lost), now)?;
        }
        if has_invalidations {
            // The children may still wait for pages that have just been lost.
            has_more = self.relay_copies(frames, &mut credit)?;
        }
        let is_frozen = self.snapshot.is_frozen && !mutant::triggers(Mutant::ServeWhileFrozen);
        let (mut reserved, mut rest) = (BTreeMap::new(), Vec::new());
        for request in std::mem::take(&mut self.queue) {
            let is_own = request.requester == self.id;
            if !is_own && (credit == 0 || is_frozen) {
                has_more |= !is_frozen;
                rest.push(request);
                continue;
            }
            let request = self.forward(request);
            let reserved = reserved.entry(request.pages.block).or_insert(0);
            let startable = match is_own {
                true => request.pages.mask,
                false => request.pages.mask & !*reserved & !self.retained(request, now),
            };
            let ready = self.prepare(frames, request.with(startable), reserved)?;
            match is_own {
                _ if ready.pages.mask == 0 => {}
                true => self.on_permitted(frames, ready.pages, ready.claim.into(), now)?,
                false => credit = credit.saturating_sub(self.supply(frames, ready, now)?),
            }
            let waiting = request.pages.mask & !ready.pages.mask;
            rest.extend((waiting != 0).then_some(request.with(waiting)));
        }
        has_more |= !self.queue.is_empty();
        self.queue.splice(..0, rest);
        Ok(has_more)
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
        let (block, requester) = (self.block(request.pages), request.requester);
        let invalidating = block.invalidating();
        if request.claim == Claim::Read {
            return Ok(request.with(request.pages.mask & !invalidating));
        }
        let mut copies = block.copies(|it| it != requester);
        if is_early {
            request.pages.mask &= !copies;
        } else if mutant::triggers(Mutant::SkipInvalidation) {
            (block.holders).retain(|it| it.node == requester || it.invalidating != 0);
            copies = block.copies(|it| it != requester);
        }
        self.invalidate_copies(request, |it| it != requester);
        *reserved |= request.pages.mask & (copies | invalidating);
        let ready = request.with(request.pages.mask & !copies & !invalidating);
        let unsaved = self.save(frames, ready.pages)?;
        Ok(ready.with(ready.pages.mask & !unsaved))
    }

    /// Invalidates the copies of the pages of `request` at the nodes that pass `filter`.
    pub(super) fn invalidate_copies(&mut self, request: Request, filter: impl Fn(NodeId) -> bool) {
        let block = self.blocks.get_mut(&request.pages.block);
        let holders = block.into_iter().flat_map(|it| &mut it.holders);
        for holder in holders.filter(|it| filter(it.node)) {
            let mask = request.pages.mask & holder.copies & !holder.invalidating;
            holder.invalidating |= mask;
            let message = (holder.node, Message::Invalidate(request.with(mask)));
            self.messages.extend((mask != 0).then_some(message));
        }
    }

    /// Sends the pages of a prepared `request`, and returns the size of their contents.
    fn supply<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        now: Micros,
    ) -> Result<usize, F::Error> {
        let request = self.redirect(request);
        if request.pages.mask == 0 {
            return Ok(0);
        }
        let (block, requester) = (&self.blocks[&request.pages.block], request.requester);
        let optional = request.with(request.optional & block.owned & !block.invalidating());
        let optional = optional.pages.mask & !self.retained(optional, now) & !block.contended;
        let all = request.pages.with(request.pages.mask | optional);
        let unneeded = frames.unneeded(all) & block.permitted(Access::Write);
        let unneeded = unneeded & !self.pinned(all, Access::Write, |_| true);
        let has_copy = block.copies(|it| it == requester);
        let (copied, moved) = match request.claim {
            Claim::Read => (all.mask & !unneeded & !has_copy, unneeded),
            Claim::Write | Claim::Discard => (0, request.pages.mask | unneeded),
        };
        let lacking = match request.claim {
            Claim::Discard => 0,
            Claim::Read | Claim::Write => !has_copy,
        };
        // Evicted pages must not count as modified.
        let access = match request.age {
            EVICTION_AGE => Access::Read,
            _ => request.claim.into(),
        };
        let mut size = 0;
        for (mask, is_moved) in [(copied, false), (moved, true)] {
            let (pages, id) = (all.with(mask), self.id);
            let block = self.block(pages);
            let needed = pages.with(mask & lacking);
            if mask == 0 {
                continue;
            }
            let is_early = mutant::triggers(Mutant::CopyBeforeProtect);
            let early = is_early.then(|| block.read(frames, needed));
            let (written, used) = (mask & block.writable, block.mapped(Access::Read));
            // Stop the writers before the pages are copied, or their last stores would be lost.
            block.protect(frames, pages)?;
            let contents = early.unwrap_or_else(|| block.read(frames, needed))?;
            // Memory does not observe its modifications.
            let modified = mask & if id == MEMORY { !0 } else { block.modified };
            if is_moved {
                block.remove_copies(requester, mask);
                block.set_owner(requester, mask);
                block.popular.remove(mask);
                (block.owned, block.modified) = (block.owned & !mask, block.modified & !mask);
            } else {
                block.add_copies(requester, mask);
                block.history.set_used(mask & !used, Access::Read);
            }
            // The new owner may list this cache, because it has relayed a copy meanwhile.
            let lost = mask & !block.sourced(|_| true);
            size += contents.pages.bytes();
            self.migratory.on_release(&contents);
            self.snapshot.in_transit += i64::from(is_moved);
            let supply = Supply {
                pages,
                access,
                ownership: is_moved.then_some(modified),
                is_relayed: false,
                contents,
            };
            (self.messages).push_back((requester, Message::Supply(supply)));
            if is_moved {
                self.evict(frames, pages.with(lost), now)?;
                self.on_loss(request.with(lost & used), Access::Read);
            } else {
                self.on_loss(request.with(written), Access::Write);
            }
        }
        Ok(size)
    }

    /// Gives up the copies that `request` invalidates.
    fn give_up<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        now: Micros,
    ) -> Result<(), F::Error> {
        let used = request.pages.mask & self.block(request.pages).mapped(Access::Read);
        self.evict(frames, request.pages, now)?;
        self.on_loss(request.with(used), Access::Read);
        Ok(())
    }

    /// Makes read-only `pages` invalid, and frees their frames now or soon.
    fn evict<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
        now: Micros,
    ) -> Result<(), F::Error> {
        let invalidation = self.invalidation;
        self.gained_pages -= i64::from(pages.mask.count_ones());
        let block = self.block(pages);
        let mapped = pages.mask & block.mapped(Access::Read);
        let lazy = match invalidation {
            Invalidation::Adaptive => block.lazy,
            Invalidation::Immediate => 0,
            Invalidation::Delayed => !0,
        };
        block.invalidate(pages.mask);
        let [lazy, eager] = [lazy, !lazy].map(|it| pages.with(mapped & it));
        (self.outdated).extend((lazy.mask != 0).then_some((lazy, now + INVALIDATION_DELAY)));
        frames.evict(eager)
    }

    /// Records that pages which the threads have used no longer permit `access`, due to `cause`.
    /// Requests those whose next use is predictable.
    fn on_loss(&mut self, cause: Request, access: Access) {
        let (pages, phase) = (cause.pages, cause.phase.max(self.phase));
        if pages.mask == 0 {
            return;
        }
        self.note_loss(pages);
        if cause.age == 0 && cause.requester != MEMORY {
            self.block(pages).pushed.insert(phase, pages.mask);
        }
        // Pages that are unmapped, or evicted for lack of memory, are not requested again.
        let is_shared = cause.claim != Claim::Discard && cause.age != EVICTION_AGE;
        let position = self.arrived.and(self.arrivals.position(phase));
        let Some(position) = position.filter(|_| is_shared) else {
            return;
        };
        let history = &mut self.block(pages).history;
        for it in history.on_loss(pages.mask, access, position, phase) {
            self.submit(Request {
                requester: self.id,
                pages: pages.with(it.mask),
                optional: 0,
                claim: it.access.into(),
                phase: it.phase,
                age: 0,
            });
        }
    }
}
