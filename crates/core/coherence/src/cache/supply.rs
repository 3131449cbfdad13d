//! Gives pages up: sends copies or ownership to other caches, and frees the frames.
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. A *phase* is the interval between two
//! barriers of the program. `frames` is the memory that the node's threads access. The threads
//! *lose* a page, or write access to it, when another cache needs it. `MEMORY` is the id of the
//! original process's address space, which acts as a cache without threads.
//!
//! A block's `history` learns from faults when lost pages are needed again, so that they can be
//! requested in advance. An *eviction* is a write request that this cache makes up in another
//! node's name, to move pages there and free their memory.

use plurix_wire::mutant::{self, Mutant};

use super::block::Block;
use super::update_push::Moment;
use super::{Cache, Frames, Invalidation, NO_OPTIONAL_PAGES, Outdated};
use crate::{Access, Claim, Contents, MEMORY, Message, Micros, Pages, Phase, Request, Supply};

/// Maximum time for which a node reads a page that it has given up.
const INVALIDATION_DELAY: Micros = 1000;

/// The answer to a request, as masks of pages.
struct Answer {
    /// The pages of which the requester gets read-only copies.
    copied: u64,
    /// The pages of which the requester becomes the owner.
    moved: u64,
    /// The pages whose contents are sent along, because the requester needs them.
    with_contents: u64,
}

/// What a [`Supply`] gives its receiver.
#[derive(Clone, Copy)]
enum Grant {
    Copies,
    /// `modified` is the mask of the pages that may have changed since the last checkpoint.
    Ownership {
        modified: u64,
    },
}

/// The contents of pages that the threads can no longer write, and their state before.
struct Protected {
    contents: Contents,
    was_writable: u64,
    was_mapped: u64,
}

impl Cache {
    /// Answers another cache's `request` for owned pages, by sending read-only copies or the
    /// ownership. Conflicting copies must already have been invalidated. Returns the size of the
    /// sent contents in bytes.
    pub(super) fn supply<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        now: Micros,
    ) -> Result<usize, F::Error> {
        // Widely read pages are left to the requester's parent in the tree of nodes, which relays
        // copies of them. Continue with the other pages.
        let request = self.redirect_to_relay(request);
        if request.pages.mask == 0 {
            return Ok(0);
        }
        let Answer {
            copied,
            moved,
            with_contents,
        } = self.choose_answer(frames, request, now);
        let mut size = 0;
        if copied != 0 {
            size += self.supply_copies(frames, request.with(copied), with_contents, now)?;
        }
        if moved != 0 {
            size += self.supply_ownership(frames, request.with(moved), with_contents, now)?;
        }
        Ok(size)
    }

    /// Decides which owned pages to send for `request` as read-only copies, and which with their
    /// ownership.
    fn choose_answer(&self, frames: &impl Frames, request: Request, now: Micros) -> Answer {
        let block = &self.blocks.by_number[&request.pages.block];

        // The requested pages, and those that the requester would like to prefetch and can get.
        let granted_optional = self.grantable_optional(request, now);
        let offered = request.pages.with(request.pages.mask | granted_optional);
        let unneeded = self.unneeded_here(frames, offered);
        let lacking = !block.certain_copies(request.requester);
        match request.claim {
            // A reader gets copies of the offered pages that do not move, unless it has them.
            Claim::Read => Answer {
                copied: offered.mask & !unneeded & lacking,
                moved: unneeded,
                with_contents: lacking,
            },
            // A writer gets optional pages only if they are unneeded here.
            Claim::Write => Answer {
                copied: 0,
                moved: request.pages.mask | unneeded,
                with_contents: lacking,
            },
            // The requester replaces the contents, as after `mmap`, so none are sent.
            Claim::Discard => Answer {
                copied: 0,
                moved: request.pages.mask | unneeded,
                with_contents: 0,
            },
        }
    }

    /// Returns the mask of those `pages` whose ownership moves even to a reader. They are of no use
    /// to this cache, like the anonymous memory of the original process, and are neither pinned nor
    /// shared with another cache.
    fn unneeded_here(&self, frames: &impl Frames, pages: Pages) -> u64 {
        let block = &self.blocks.by_number[&pages.block];
        let pinned = self.pins.denied(block, pages, Access::Write, |_| true);
        // Writing is permitted exactly for the owned pages of which no other cache has a copy.
        let without_copies = block.permitted(Access::Write);
        frames.unneeded(pages) & without_copies & !pinned
    }

    /// Returns the mask of the pages in `request.optional`, which the requester would like to
    /// prefetch, that can be sent without disturbing anything. They are owned, not being
    /// invalidated, not in use here, and not bouncing between nodes (contended).
    fn grantable_optional(&self, request: Request, now: Micros) -> u64 {
        let block = &self.blocks.by_number[&request.pages.block];
        let candidates = request.optional & block.owned & !block.invalidating();
        let in_use = self.retained(request.with(candidates), now);
        candidates & !in_use & !block.contended
    }

    /// Sends read-only copies of the owned pages of `request` to the requester, and write-protects
    /// the pages here. Only the contents of the pages in the mask `with_contents` are sent. Returns
    /// their size in bytes.
    fn supply_copies<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        with_contents: u64,
        now: Micros,
    ) -> Result<usize, F::Error> {
        let pages = request.pages;
        let block = self.blocks.of(pages);
        let protected = protect_and_read(block, frames, pages, with_contents)?;

        // Record the copies, so that they are invalidated before the next write.
        block.add_copies(request.requester, pages.mask);

        // Some pages were left unmapped, so that the `history` learns from a fault whether they are
        // used. `protect_and_read` maps the pages that it copies, so that fault will never come.
        // Count them as used instead.
        let newly_mapped = pages.mask & !protected.was_mapped;
        block.history.set_used(newly_mapped, Access::Read);

        let size = self.send_supply(request, Grant::Copies, protected.contents);

        // The threads have lost write access. Request it for when they will probably need it again.
        self.on_loss(request.with(protected.was_writable), Access::Write, now);
        self.grant_leases(request.requester, pages);
        Ok(size)
    }

    /// Makes the requester the owner of the pages of `request`, and evicts them here. Only the
    /// contents of the pages in the mask `with_contents` are sent. Returns their size in bytes.
    fn supply_ownership<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        with_contents: u64,
        now: Micros,
    ) -> Result<usize, F::Error> {
        let pages = request.pages;
        let block = self.blocks.of(pages);
        let protected = protect_and_read(block, frames, pages, with_contents)?;

        // The new owner must know which pages have changed since the last checkpoint. The process's
        // own memory does not track writes, so all of its pages count as modified.
        let modified = if self.id == MEMORY {
            pages.mask
        } else {
            pages.mask & block.modified
        };
        block.give_up_ownership(request.requester, pages.mask);

        // Besides the ownership, this node may have received a copy from another cache, which
        // still lists it as a holder. Such a page stays valid until that cache invalidates it.
        let kept_as_copies = block.copies_received_from(|_| true);
        let lost = pages.mask & !kept_as_copies;

        // The receiver counts this transfer as -1. A checkpoint waits until the counts of all
        // caches add up to zero, so that no page is in transit.
        self.snapshot.in_transit += 1;
        let size = self.send_supply(request, Grant::Ownership { modified }, protected.contents);
        self.invalidate_locally(frames, pages.with(lost), now)?;

        // The threads have lost even read access to the pages that were mapped. Request those for
        // when they will probably be needed again.
        self.on_loss(request.with(lost & protected.was_mapped), Access::Read, now);
        Ok(size)
    }

    /// Queues the [`Supply`] message that answers `request`, and returns the size of its `contents`
    /// in bytes.
    fn send_supply(&mut self, request: Request, grant: Grant, contents: Contents) -> usize {
        let size = contents.pages.bytes();

        // The receiver has not asked for evicted pages. They are supplied for reading, because it
        // would count writable pages as modified.
        let access = if request.is_eviction() {
            Access::Read
        } else {
            request.claim.into()
        };
        let ownership = match grant {
            Grant::Copies => None,
            Grant::Ownership { modified } => Some(modified),
        };
        self.early_requests
            .cancel(request.requester, request.pages, access);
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

    /// Drops the copies that `request` invalidates. Only the mapped ones count as lost, because the
    /// threads have not accessed the others.
    pub(super) fn drop_copies<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
        now: Micros,
    ) -> Result<(), F::Error> {
        // A leased copy may have been returned already.
        let block = self.blocks.of(request.pages);
        let valid = request.pages.with(request.pages.mask & block.valid);
        let used = valid.mask & block.mapped(Access::Read);
        self.invalidate_locally(frames, valid, now)?;
        self.on_loss(request.with(used), Access::Read, now);
        Ok(())
    }

    /// Marks the read-only `pages` as invalid, and removes them from the threads' memory
    /// (`frames`).
    ///
    /// Depending on the invalidation policy, some stay readable for up to `INVALIDATION_DELAY`, and
    /// `evict_outdated` removes them later. That is still sequentially consistent, because they are
    /// removed before the node receives any newer data.
    fn invalidate_locally<F: Frames>(
        &mut self,
        frames: &mut F,
        pages: Pages,
        now: Micros,
    ) -> Result<(), F::Error> {
        // This counter tracks how much memory the cache occupies.
        self.gained_pages -= i64::from(pages.mask.count_ones());

        // Valid pages may be only buffered. Only the mapped ones are in the frames.
        let block = self.blocks.of(pages);
        let mapped = pages.mask & block.mapped(Access::Read);
        let delayed = match self.invalidation {
            // Delay for the pages that the threads have read again right after losing them.
            Invalidation::Adaptive => mapped & block.invalidate_lazily,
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
        let undelayed = pages.with(mapped & !delayed);
        if self.invalidation == Invalidation::Immediate {
            return frames.evict(undelayed);
        }

        // Freeing a frame takes as long as sending a message, so the other node is answered first.
        if undelayed.mask != 0 {
            self.lost.push(undelayed);
        }
        Ok(())
    }

    /// Records that the threads have lost `access` to the pages of another cache's request `cause`,
    /// and requests them in advance for the time at which they will probably be needed again.
    fn on_loss(&mut self, cause: Request, access: Access, now: Micros) {
        let pages = cause.pages;
        if pages.mask == 0 {
            return;
        }

        // If the threads soon fault on the pages again, this record reveals contention.
        self.note_loss(pages);

        // A request that was made in advance takes the pages for a later phase, so the loss counts
        // for that phase.
        let phase = cause.phase.max(self.phase);
        if cause.is_prediction() {
            // The other node expects to need the pages, so prefetching must not take them back.
            self.blocks.of(pages).pushed_away.insert(phase, pages.mask);
        }

        // Pages that the program has unmapped, or that were evicted, are not requested again.
        let is_final = cause.claim == Claim::Discard || cause.is_eviction();
        // Advance requests are served at barriers, so the threads must take part in those.
        let has_barriers = self.arrived_phase.is_some();
        if !has_barriers || is_final {
            return;
        }

        // A fault has taken these pages back after their push, so a thread that takes no part in
        // the barrier uses them. Another request would take them from that thread immediately.
        let taken_back = if cause.is_prediction() {
            0
        } else {
            self.blocks.of(pages).pushed_ahead.get(self.phase)
        };
        let predictable = pages.mask & !taken_back;
        if predictable != 0 {
            self.request_in_advance(cause.with(predictable), access, phase, now);
        }
    }

    /// Requests the pages of `cause`, to which the threads have lost `access` in `phase`, for the
    /// time at which they were needed after earlier such losses. Their owner then sends them before
    /// that time, usually at a barrier, which saves the faults.
    fn request_in_advance(&mut self, cause: Request, access: Access, phase: Phase, now: Micros) {
        // Losses are comparable only at the same position in the program, which the call sites of
        // the recent barriers identify. `None` means that the threads have not arrived at `phase`.
        let Some(position) = self.arrivals.position(phase) else {
            return;
        };

        // The history records this loss, and predicts which pages need which access in which phase.
        let pages = cause.pages;
        let is_at_barrier = cause.is_prediction() && cause.delay == 0;
        let moment = Moment {
            position,
            phase,
            time: (!is_at_barrier).then(|| self.time_in_phase(now)),
        };
        let history = &mut self.blocks.of(pages).history;
        for prediction in history.on_loss(pages.mask, access, moment) {
            self.route_request(Request {
                requester: self.id,
                pages: pages.with(prediction.mask),
                optional: NO_OPTIONAL_PAGES,
                claim: prediction.access.into(),
                phase: prediction.phase,
                delay: prediction.delay,
                // The oldest timestamp keeps a busy owner from deferring the request.
                age: Request::OLDEST_AGE,
            });
        }
    }
}

/// Write-protects `pages`, and then copies those in the mask `wanted`, so that they can be sent to
/// another node. In the opposite order, a store between the two steps would be lost. Also returns
/// which pages were writable and mapped before.
fn protect_and_read<F: Frames>(
    block: &mut Block,
    frames: &mut F,
    pages: Pages,
    wanted: u64,
) -> Result<Protected, F::Error> {
    let wanted = pages.with(pages.mask & wanted);

    // The mutant is a deliberate bug that only mutation tests enable: it uses the wrong order.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::NodeState;
    use crate::cache::testing::Zeros;

    #[test]
    fn memory_frees_a_page_as_soon_as_it_has_given_it_away() {
        let mut memory = Cache::new(MEMORY, Invalidation::Adaptive);
        let mut frames = Zeros::default();
        let pages = Pages::at(0);
        let request = Request {
            requester: 0,
            pages,
            optional: NO_OPTIONAL_PAGES,
            claim: Claim::Write,
            phase: 0,
            delay: 0,
            age: Request::OLDEST_AGE,
        };
        let Ok(()) = memory.receive(&mut frames, 0, Message::Request(request), 0);
        let Ok(_) = memory.advance(&mut frames, 0, NodeState::Idle, usize::MAX);
        assert_eq!(frames.evicted_bytes, pages.bytes());
    }
}
