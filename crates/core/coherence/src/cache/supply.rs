//! Gives pages up: sends copies or ownership to other caches, and frees the frames.

use plurix_wire::mutant::{self, Mutant};

use super::block::Block;
use super::{Cache, Frames, Invalidation, Outdated};
use crate::{Access, Claim, Contents, MEMORY, Message, Micros, Pages, Request, Supply};

/// Maximum time for which a node reads a page that it has given up.
const INVALIDATION_DELAY: Micros = 1000;

/// The answer to a request, as masks of pages.
struct Answer {
    /// The pages of which the requester gets copies, and those of which it becomes the owner.
    copied: u64,
    moved: u64,
    /// The pages whose contents the requester needs.
    lacking: u64,
}

/// The contents of pages that the threads can no longer write, and their state before.
struct Protected {
    contents: Contents,
    was_writable: u64,
    was_mapped: u64,
}

impl Cache {
    /// Sends the pages of a prepared `request`, and returns the size of their contents.
    pub(super) fn supply<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        now: Micros,
    ) -> Result<usize, F::Error> {
        let request = self.redirect(request);
        if request.pages.mask == 0 {
            return Ok(0);
        }
        let answer = self.choose_answer(frames, request, now);
        let mut size = 0;
        if answer.copied != 0 {
            size += self.supply_copies(frames, request.with(answer.copied), answer.lacking)?;
        }
        if answer.moved != 0 {
            size +=
                self.supply_ownership(frames, request.with(answer.moved), answer.lacking, now)?;
        }
        Ok(size)
    }

    /// Decides which pages to copy and which to move for `request`. Its optional pages are included
    /// if they are free to go. Pages that this cache does not need move even to a reader.
    fn choose_answer(&self, frames: &impl Frames, request: Request, now: Micros) -> Answer {
        let block = &self.blocks[&request.pages.block];
        let optional = request.optional & block.owned & !block.invalidating();
        let optional = optional & !self.retained(request.with(optional), now) & !block.contended;
        let offered = request.pages.with(request.pages.mask | optional);
        let pinned = self.pins.denied(block, offered, Access::Write, |_| true);
        let unneeded = frames.unneeded(offered) & block.permitted(Access::Write) & !pinned;
        let lacking = !block.copies(|it| it == request.requester);

        match request.claim {
            Claim::Read => Answer {
                copied: offered.mask & !unneeded & lacking,
                moved: unneeded,
                lacking,
            },
            Claim::Write => Answer {
                copied: 0,
                moved: request.pages.mask | unneeded,
                lacking,
            },
            Claim::Discard => Answer {
                copied: 0,
                moved: request.pages.mask | unneeded,
                lacking: 0,
            },
        }
    }

    /// Makes the pages of `request` read-only, and the requester a holder of them. Sends the
    /// contents of those that it is `lacking`, and returns their size.
    fn supply_copies<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        lacking: u64,
    ) -> Result<usize, F::Error> {
        let pages = request.pages;
        let block = self.block(pages);
        let protected = protect_and_read(block, frames, pages, lacking)?;
        block.add_copies(request.requester, pages.mask);
        // Reading has mapped the staged pages, so their use can no longer be observed.
        block
            .history
            .set_used(pages.mask & !protected.was_mapped, Access::Read);

        let size = self.send_supply(request, None, protected.contents);
        self.on_loss(request.with(protected.was_writable), Access::Write);
        Ok(size)
    }

    /// Makes the requester the owner of the pages of `request`, and evicts them here. Sends the
    /// contents of those that it is `lacking`, and returns their size.
    fn supply_ownership<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        lacking: u64,
        now: Micros,
    ) -> Result<usize, F::Error> {
        let pages = request.pages;
        let is_memory = self.id == MEMORY;
        let block = self.block(pages);
        let protected = protect_and_read(block, frames, pages, lacking)?;
        // Memory does not observe its modifications.
        let modified = if is_memory {
            pages.mask
        } else {
            pages.mask & block.modified
        };
        block.remove_copies(request.requester, pages.mask);
        block.set_owner(request.requester, pages.mask);
        block.popular.remove(pages.mask);
        block.owned &= !pages.mask;
        block.modified &= !pages.mask;
        // The new owner may list this cache, because it has relayed a copy meanwhile.
        let lost = pages.mask & !block.sourced(|_| true);

        self.snapshot.in_transit += 1;
        let size = self.send_supply(request, Some(modified), protected.contents);
        self.evict(frames, pages.with(lost), now)?;
        self.on_loss(request.with(lost & protected.was_mapped), Access::Read);
        Ok(size)
    }

    /// Queues the [`Supply`] for `request`, and returns the size of its `contents`.
    fn send_supply(
        &mut self,
        request: Request,
        ownership: Option<u64>,
        contents: Contents,
    ) -> usize {
        self.migratory.on_release(&contents);
        let size = contents.pages.bytes();
        // Evicted pages must not count as modified.
        let access = if request.is_eviction() {
            Access::Read
        } else {
            request.claim.into()
        };
        let supply = Supply {
            pages: request.pages,
            access,
            ownership,
            is_relayed: false,
            contents,
        };
        self.messages
            .push_back((request.requester, Message::Supply(supply)));
        size
    }

    /// Gives up the copies that `request` invalidates.
    pub(super) fn give_up<F: Frames>(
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

    /// Makes read-only `pages` invalid. Frees their frames now, or soon if their invalidation is
    /// delayed.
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
        let delayed = match invalidation {
            Invalidation::Adaptive => mapped & block.lazy,
            Invalidation::Immediate => 0,
            Invalidation::Delayed => mapped,
        };
        block.invalidate(pages.mask);
        if delayed != 0 {
            self.outdated.push(Outdated {
                pages: pages.with(delayed),
                until: now + INVALIDATION_DELAY,
            });
        }
        frames.evict(pages.with(mapped & !delayed))
    }

    /// Records that pages which the threads have used no longer permit `access`, due to `cause`.
    /// Requests those whose next use is predictable, for the phase of that use.
    fn on_loss(&mut self, cause: Request, access: Access) {
        let pages = cause.pages;
        if pages.mask == 0 {
            return;
        }
        self.note_loss(pages);
        let phase = cause.phase.max(self.phase);
        let is_push = cause.age == Request::OLDEST_AGE && cause.requester != MEMORY;
        if is_push {
            self.block(pages).pushed.insert(phase, pages.mask);
        }

        // Pages that are unmapped, or evicted for lack of memory, are not requested again. Without
        // the barrier, there are no phases to request them for.
        if cause.claim == Claim::Discard || cause.is_eviction() || self.arrived.is_none() {
            return;
        }
        let Some(position) = self.arrivals.position(phase) else {
            return;
        };
        let history = &mut self.block(pages).history;
        for prediction in history.on_loss(pages.mask, access, position, phase) {
            self.submit(Request {
                requester: self.id,
                pages: pages.with(prediction.mask),
                optional: 0,
                claim: prediction.access.into(),
                phase: prediction.phase,
                age: Request::OLDEST_AGE,
            });
        }
    }
}

/// Stops the threads from writing `pages`, and then copies those in the mask `wanted`. In the other
/// order, the last stores would be lost.
fn protect_and_read<F: Frames>(
    block: &mut Block,
    frames: &mut F,
    pages: Pages,
    wanted: u64,
) -> Result<Protected, F::Error> {
    let wanted = pages.with(pages.mask & wanted);
    let mut premature_copy = None;
    if mutant::triggers(Mutant::CopyBeforeProtect) {
        premature_copy = Some(block.read(frames, wanted)?);
    }
    let was_writable = pages.mask & block.writable;
    let was_mapped = pages.mask & block.mapped(Access::Read);
    block.protect(frames, pages)?;
    let contents = match premature_copy {
        Some(contents) => contents,
        None => block.read(frames, wanted)?,
    };
    Ok(Protected {
        contents,
        was_writable,
        was_mapped,
    })
}
