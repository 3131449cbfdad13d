//! Distributes the copies of a widely read page along the tree of nodes, so that its owner does not
//! become a hub (the distributed copy sets of Li and Hudak, TOCS 1989, section 5.4).
//!
//! ```text
//!   owner ── Supply ──► relay ── Supply ──► child        Invalidate follows the same edges, and
//!         ◄─ Request ──       ◄─ Request ──              Invalidated returns along them.
//! ```
//!
//! An owner that has enough holders redirects a further reader to that reader's parent, which
//! obtains a copy of its own if necessary. The reader then asks its parent directly for a while.
//!
//! **Invariant**: a valid copy has a *source*, which lists it as a holder and either owns the page
//! or has not confirmed the invalidation of its own copy. Sources that are not the owner are
//! parents, so every chain of sources ends at the owner.

use plurix_wire::mutant::{self, Mutant};

use super::{Cache, Frames};
use crate::barrier::parent;
use crate::{Access, Claim, MEMORY, Message, NodeId, Pages, Request, Supply};

/// Number of barriers after which a node forgets that a page is widely read.
const POPULAR_BARRIERS: u64 = 512;

/// The work of a node as a relay.
#[derive(Debug, Default)]
pub(super) struct Relay {
    /// The requests of children, each with the mask of the pages that are on their way here.
    requests: Vec<(Request, u64)>,
    /// The invalidations that wait for children, each with its sender.
    unconfirmed: Vec<(NodeId, Pages)>,
}

impl Cache {
    /// Sends the part of a read `request` for widely read pages to the requester's parent, if this
    /// is the requester or the owner. Returns the rest.
    pub(super) fn redirect(&mut self, request: Request) -> Request {
        let (id, period, requester) =
            (self.id, self.barriers / POPULAR_BARRIERS, request.requester);
        let relay = (requester != MEMORY).then(|| parent(requester.into()));
        let relay = relay.flatten().map(|it| it as NodeId);
        let Some(relay) = relay.filter(|it| *it != id && request.claim == Claim::Read) else {
            return request;
        };
        let block = self.block(request.pages);
        block.popular.insert(period, block.owned & block.crowded());
        let eligible = match requester == id {
            true => !block.owned,
            false => block.owned & !block.copies(|it| it == requester),
        };
        let mask = request.pages.mask & eligible & block.popular.get(period);
        let message = (relay, Message::Relay(request.with(mask)));
        self.messages.extend((mask != 0).then_some(message));
        request.with(request.pages.mask & !mask)
    }

    /// Handles a [`Message::Relay`].
    pub(super) fn on_relay_request(&mut self, request: Request) {
        self.relay.requests.push((request, 0));
    }

    /// Notes that `supply` has arrived.
    pub(super) fn observe_supply(&mut self, supply: &Supply) {
        let (pages, period) = (supply.pages, self.barriers / POPULAR_BARRIERS);
        for (request, ordered) in &mut self.relay.requests {
            *ordered &= !request.pages.overlap(pages);
        }
        let popular = &mut self.block(pages).popular;
        match supply.ownership {
            Some(_) => popular.remove(pages.mask),
            None => popular.insert(period, pages.mask * u64::from(supply.is_relayed)),
        }
    }

    /// Supplies copies to the children while there is `credit`, and requests the missing pages.
    /// Returns whether more could be supplied.
    pub(super) fn relay_copies<F: Frames>(
        &mut self,
        frames: &mut F,
        credit: &mut usize,
    ) -> Result<bool, F::Error> {
        let mut has_more = false;
        for (request, mut ordered) in std::mem::take(&mut self.relay.requests) {
            let owned = request.pages.mask & self.block(request.pages).owned;
            self.submit(request.with(owned));
            let block = self.block(request.pages);
            let (valid, mut rest) = (block.valid, request.pages.mask & !owned);
            let available = valid & !block.owned & !block.invalidating();
            let coming = block.requested | block.history.expected(request.phase);
            if rest & available != 0 && *credit > 0 {
                let mask = (rest | request.optional) & available;
                *credit = credit.saturating_sub(self.copy_to(frames, request.with(mask))?);
                rest &= !available;
            }
            has_more |= rest & available != 0;
            let siblings = self.relay.requests.iter();
            let siblings = siblings.filter(|it| it.0.phase <= request.phase);
            let coming = siblings.fold(coming, |all, (it, ordered)| {
                all | it.pages.overlap(request.pages) & ordered
            });
            self.submit(Request {
                requester: self.id,
                optional: request.optional & !valid,
                ..request.with(rest & !valid & !ordered & !coming)
            });
            ordered |= rest & !valid;
            (self.relay.requests).extend((rest != 0).then_some((request.with(rest), ordered)));
        }
        Ok(has_more)
    }

    /// Sends copies of the copies that `request` asks for, and returns the size of their contents.
    fn copy_to<F: Frames>(&mut self, frames: &mut F, request: Request) -> Result<usize, F::Error> {
        let (child, block) = (request.requester, self.block(request.pages));
        let pages = (request.pages).with(request.pages.mask & !block.copies(|it| it == child));
        if pages.mask != 0 {
            let supply = Supply {
                pages,
                access: Access::Read,
                ownership: None,
                is_relayed: true,
                contents: block.read(frames, pages)?,
            };
            block.add_copies(child, pages.mask);
            self.messages.push_back((child, Message::Supply(supply)));
        }
        Ok(pages.bytes())
    }

    /// Passes an invalidation from `source` on to the holders of the `lost` pages, and confirms it
    /// for the other pages.
    pub(super) fn relay_invalidation(&mut self, source: NodeId, request: Request, lost: u64) {
        self.invalidate_copies(request.with(lost), |_| true);
        let pages = request.pages;
        let mut waiting = lost & self.block(pages).invalidating();
        if waiting != 0 && mutant::triggers(Mutant::ConfirmForChildren) {
            waiting = 0;
        }
        (self.relay.unconfirmed).extend((waiting != 0).then_some((source, pages.with(waiting))));
        self.confirm(source, pages.with(pages.mask & !waiting));
    }

    /// Confirms the invalidations that all children have confirmed.
    pub(super) fn relay_confirmations(&mut self) {
        for (source, pages) in std::mem::take(&mut self.relay.unconfirmed) {
            let waiting = pages.with(pages.mask & self.block(pages).invalidating());
            (self.relay.unconfirmed).extend((waiting.mask != 0).then_some((source, waiting)));
            self.confirm(source, pages.with(pages.mask & !waiting.mask));
        }
    }

    fn confirm(&mut self, source: NodeId, pages: Pages) {
        let message = (source, Message::Invalidated(pages));
        self.messages.extend((pages.mask != 0).then_some(message));
    }
}
