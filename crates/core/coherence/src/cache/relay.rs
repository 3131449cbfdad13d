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
    requests: Vec<ChildRequest>,
    /// The invalidations that wait for children, each with its sender.
    unconfirmed: Vec<(NodeId, Pages)>,
}

/// The part of a child's request that has not been served.
#[derive(Debug, Clone, Copy)]
struct ChildRequest {
    request: Request,
    /// The mask of the pages that are on their way to the relay.
    ordered: u64,
}

impl Relay {
    /// Returns the mask of the pages of `request` that will arrive in time for other children.
    fn ordered_for_siblings(&self, request: Request) -> u64 {
        let in_time = self
            .requests
            .iter()
            .filter(|it| it.request.phase <= request.phase);
        in_time.fold(0, |mask, sibling| {
            mask | (sibling.request.pages.overlap(request.pages) & sibling.ordered)
        })
    }

    /// Delays the confirmation to `source` until the children have confirmed `pages`.
    fn await_children(&mut self, source: NodeId, pages: Pages) {
        if pages.mask != 0 {
            self.unconfirmed.push((source, pages));
        }
    }
}

/// Returns the node that relays copies to `node`, which is its parent in the tree.
fn relay_of(node: NodeId) -> Option<NodeId> {
    if node == MEMORY {
        return None;
    }
    parent(node.into()).map(|index| index as NodeId)
}

impl Cache {
    /// Sends the part of a read `request` for widely read pages to the requester's parent, if this
    /// is the requester or the owner. Returns the rest.
    pub(super) fn redirect(&mut self, request: Request) -> Request {
        let requester = request.requester;
        let Some(relay) = relay_of(requester) else {
            return request;
        };
        if relay == self.id || request.claim != Claim::Read {
            return request;
        }

        let is_own = requester == self.id;
        let period = self.barriers / POPULAR_BARRIERS;
        let block = self.block(request.pages);
        block.popular.insert(period, block.owned & block.crowded());
        let eligible = if is_own {
            !block.owned
        } else {
            block.owned & !block.copies(|it| it == requester)
        };
        let redirected = request.pages.mask & eligible & block.popular.get(period);
        if redirected != 0 {
            self.messages
                .push_back((relay, Message::Relay(request.with(redirected))));
        }
        request.with(request.pages.mask & !redirected)
    }

    /// Handles a [`Message::Relay`].
    pub(super) fn on_relay_request(&mut self, request: Request) {
        self.relay.requests.push(ChildRequest {
            request,
            ordered: 0,
        });
    }

    /// Notes that the pages of `supply` are no longer on their way. They count as widely read if
    /// they were relayed, and no longer do if this node becomes their owner.
    pub(super) fn observe_supply(&mut self, supply: &Supply) {
        let pages = supply.pages;
        for child in &mut self.relay.requests {
            child.ordered &= !child.request.pages.overlap(pages);
        }
        let period = self.barriers / POPULAR_BARRIERS;
        let popular = &mut self.block(pages).popular;
        if supply.ownership.is_some() {
            popular.remove(pages.mask);
        } else if supply.is_relayed {
            popular.insert(period, pages.mask);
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
        for ChildRequest { request, ordered } in std::mem::take(&mut self.relay.requests) {
            // The pages that this node owns are served like those of any other request.
            let owned = request.pages.mask & self.block(request.pages).owned;
            self.submit(request.with(owned));

            let block = self.block(request.pages);
            let valid = block.valid;
            let available = valid & !block.owned & !block.invalidating();
            let requested = block.requested | block.history.expected(request.phase);
            let mut unserved = request.pages.mask & !owned;
            if unserved & available != 0 && *credit > 0 {
                let mask = (unserved | request.optional) & available;
                *credit = credit.saturating_sub(self.copy_to(frames, request.with(mask))?);
                unserved &= !available;
            }
            has_more |= unserved & available != 0;

            // The relay needs its own copies of the other pages first.
            let missing = unserved & !valid;
            let coming = requested | ordered | self.relay.ordered_for_siblings(request);
            self.submit(Request {
                requester: self.id,
                optional: request.optional & !valid,
                ..request.with(missing & !coming)
            });
            if unserved != 0 {
                self.relay.requests.push(ChildRequest {
                    request: request.with(unserved),
                    ordered: ordered | missing,
                });
            }
        }
        Ok(has_more)
    }

    /// Supplies a child with the pages of `request` that it lacks, from this node's own copies.
    /// Returns the size of their contents.
    fn copy_to<F: Frames>(&mut self, frames: &mut F, request: Request) -> Result<usize, F::Error> {
        let child = request.requester;
        let block = self.block(request.pages);
        let pages = request
            .pages
            .with(request.pages.mask & !block.copies(|it| it == child));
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
        self.relay.await_children(source, pages.with(waiting));
        self.confirm(source, pages.with(pages.mask & !waiting));
    }

    /// Confirms the invalidations that all children have confirmed.
    pub(super) fn relay_confirmations(&mut self) {
        for (source, pages) in std::mem::take(&mut self.relay.unconfirmed) {
            let waiting = pages.with(pages.mask & self.block(pages).invalidating());
            self.relay.await_children(source, waiting);
            self.confirm(source, pages.with(pages.mask & !waiting.mask));
        }
    }

    /// Confirms to `source` that neither this node nor its children have copies of `pages`.
    fn confirm(&mut self, source: NodeId, pages: Pages) {
        if pages.mask != 0 {
            self.messages
                .push_back((source, Message::Invalidated(pages)));
        }
    }
}
