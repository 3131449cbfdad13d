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
//!
//! A *block* is 64 consecutive pages. A `u64` *mask* has one bit for each page of a block, and
//! `pages.with(mask)` selects other pages of the same block. Nodes are arranged in a fixed tree by
//! their ids. A node acts as a *relay* for its children, and a widely read page is *popular*.
//! That mark is stored with the number of the current *period* of `POPULAR_BARRIERS` barriers, and
//! expires with it. A request's `optional` mask has further pages, which are sent only if that is
//! cheap. Its `phase` is the interval between two barriers in which the pages are needed.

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
    requested_for_child: u64,
}

impl Relay {
    /// Queues the `request` of a child, which has come in a [`Message::Relay`].
    pub(super) fn on_request(&mut self, request: Request) {
        self.requests.push(ChildRequest {
            request,
            requested_for_child: 0,
        });
    }

    /// Notes that `pages` have arrived, and so are no longer on their way for any child.
    pub(super) fn on_supply(&mut self, pages: Pages) {
        for child in &mut self.requests {
            child.requested_for_child &= !child.request.pages.overlap(pages);
        }
    }

    /// Returns the mask of the pages of a child's `request` that the relay is already fetching for
    /// other queued requests. Those for a later phase would arrive too late, and do not count.
    fn requested_for_siblings(&self, request: Request) -> u64 {
        let in_time = self
            .requests
            .iter()
            .filter(|it| it.request.phase <= request.phase);
        in_time.fold(0, |mask, sibling| {
            mask | (sibling.request.pages.overlap(request.pages) & sibling.requested_for_child)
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
    /// Sends the part of a read `request` that concerns popular pages to the requester's parent.
    /// Returns the rest, which the caller handles as usual.
    ///
    /// This is called both at the requester and at the owner. It also marks the owned pages of the
    /// block as popular if enough nodes have copies of them.
    pub(super) fn redirect_to_relay(&mut self, request: Request) -> Request {
        // The root of the tree has no parent to ask. Nor has `MEMORY`, the original process's
        // address space, which acts as a cache outside the tree.
        let Some(relay) = relay_of(request.requester) else {
            return request;
        };
        // Only copies can be relayed, and a parent does not redirect its child to itself.
        if relay == self.id || request.claim != Claim::Read {
            return request;
        }
        // The owner may drop a timed request, so a parent must not wait for an answer to it.
        if request.delay > 0 {
            return request;
        }

        self.mark_widely_copied_as_popular(request.pages);
        let redirected = self.pages_to_redirect(request);
        if redirected != 0 {
            self.messages
                .push_back((relay, Message::Relay(request.with(redirected))));
        }
        request.with(request.pages.mask & !redirected)
    }

    /// Marks the owned pages in the block of `pages` as popular if enough nodes have copies of
    /// them. Pages of other owners are marked when a relay supplies them.
    fn mark_widely_copied_as_popular(&mut self, pages: Pages) {
        let period = self.popularity_period();
        let block = self.blocks.of(pages);
        let newly_popular = block.owned & block.widely_copied();
        block.popular.insert(period, newly_popular);
    }

    /// Returns the mask of the pages of a read `request` that the requester's parent should supply.
    fn pages_to_redirect(&self, request: Request) -> u64 {
        let block = &self.blocks.by_number[&request.pages.block];
        let popular = request.pages.mask & block.popular.get(self.popularity_period());
        if request.requester == self.id {
            // The requester asks its parent instead of the owner, unless it is the owner itself.
            popular & !block.owned
        } else {
            // The owner redirects the pages of which it has not given the requester a copy yet.
            let already_copied = block.copies(|node| node == request.requester);
            popular & block.owned & !already_copied
        }
    }

    /// Returns the number of the current period. A page's mark as popular expires with its period.
    fn popularity_period(&self) -> u64 {
        self.barriers / POPULAR_BARRIERS
    }

    /// Updates which of the pages that arrive in `supply` count as *popular* (widely read).
    pub(super) fn learn_popularity_from(&mut self, supply: &Supply) {
        let pages = supply.pages;
        let period = self.popularity_period();
        let popular = &mut self.blocks.of(pages).popular;
        if supply.ownership.is_some() {
            // As the new owner, this node judges popularity by the copies that it hands out.
            popular.remove(pages.mask);
        } else if supply.is_relayed {
            // Until the period ends, this node asks its parent for the pages instead of the owner.
            popular.insert(period, pages.mask);
        }
    }

    /// Serves the read requests of this node's children. The unserved part of each stays queued.
    ///
    /// `send_budget` is the number of bytes that may still be sent, and is reduced accordingly.
    /// Returns whether pages were held back because it was used up.
    pub(super) fn relay_copies<F: Frames>(
        &mut self,
        frames: &mut F,
        send_budget: &mut usize,
    ) -> Result<bool, F::Error> {
        let mut is_holding_back = false;
        for child in std::mem::take(&mut self.relay.requests) {
            let request = child.request;

            // The pages that this node owns are served like those of any other request.
            let owned = request.pages.mask & self.blocks.of(request.pages).owned;
            self.route_request(request.with(owned));
            let unowned = request.pages.mask & !owned;

            // Pass on the copies that this node has, except those that are being invalidated.
            let block = self.blocks.of(request.pages);
            let relayable = block.valid & !block.owned & !block.invalidating();
            let unserved = if unowned & relayable == 0 {
                unowned
            } else if *send_budget == 0 {
                is_holding_back = true;
                unowned
            } else {
                let to_send = (unowned | request.optional) & relayable;
                let sent_bytes = self.relay_to_child(frames, request.with(to_send))?;
                *send_budget = send_budget.saturating_sub(sent_bytes);
                unowned & !relayable
            };

            let missing = self.fetch_for_child(request.with(unserved), child.requested_for_child);
            if unserved != 0 {
                self.relay.requests.push(ChildRequest {
                    request: request.with(unserved),
                    requested_for_child: child.requested_for_child | missing,
                });
            }
        }
        Ok(is_holding_back)
    }

    /// Requests this node's own copies of the pages in a child's `request`, so that it can pass
    /// them on. The mask `requested_for_child` has the pages that earlier calls for this request
    /// have left on their way here. Returns the mask of the request's pages that this node lacks.
    fn fetch_for_child(&mut self, request: Request, requested_for_child: u64) -> u64 {
        let block = self.blocks.of(request.pages);
        let missing = request.pages.mask & !block.valid;
        let optional = request.optional & !block.valid;

        // Skip the pages that are on their way for this node, for this child, or for another one.
        let coming_for_self = block.on_their_way(request.phase);
        let coming =
            coming_for_self | requested_for_child | self.relay.requested_for_siblings(request);

        // Request the rest in this node's own name, so that the copies are sent here.
        self.route_request(Request {
            requester: self.id,
            optional,
            ..request.with(missing & !coming)
        });
        missing
    }

    /// Relays this node's own read-only copies of the pages of `request` to the requester, which is
    /// its child in the tree of nodes. Pages that the child already has are skipped. Returns the
    /// size of the sent pages in bytes.
    fn relay_to_child<F: Frames>(
        &mut self,
        frames: &mut F,
        request: Request,
    ) -> Result<usize, F::Error> {
        let child = request.requester;
        let block = self.blocks.of(request.pages);
        let pages = request
            .pages
            .with(request.pages.mask & !block.certain_copies(child));
        if pages.mask != 0 {
            let supply = Supply {
                pages,
                access: Access::Read,
                ownership: None,
                is_relayed: true,
                contents: block.read(frames, pages)?,
            };

            // The owner does not know about these copies, so this node must invalidate them later.
            block.add_copies(child, pages.mask);
            self.messages.push_back((child, Message::Supply(supply)));
        }
        Ok(pages.bytes())
    }

    /// Passes the invalidation `request`, which came from the cache `source`, on to the children to
    /// which this node has relayed copies. `dropped` is the mask of the request's pages that this
    /// node gives up. The others stay valid, because it owns them or has another source for them.
    ///
    /// Dropped pages of which a child has a copy are confirmed to `source` by
    /// `relay_confirmations`, once the children have confirmed them. All others are confirmed now.
    pub(super) fn relay_invalidation(&mut self, source: NodeId, request: Request, dropped: u64) {
        // This sends the invalidations to all children with copies, and marks those pages as
        // `invalidating` until the children confirm.
        self.invalidate_copies(request.with(dropped), |_child| true);
        let pages = request.pages;
        let mut awaiting_children = dropped & self.blocks.of(pages).invalidating();

        // A deliberate bug that only mutation tests enable: confirm without waiting for the
        // children.
        if awaiting_children != 0 && mutant::triggers(Mutant::ConfirmForChildren) {
            awaiting_children = 0;
        }
        self.relay
            .await_children(source, pages.with(awaiting_children));
        self.confirm(source, pages.with(pages.mask & !awaiting_children));
    }

    /// Confirms the invalidations that all children have confirmed.
    pub(super) fn relay_confirmations(&mut self) {
        for (source, pages) in std::mem::take(&mut self.relay.unconfirmed) {
            let waiting = pages.with(pages.mask & self.blocks.of(pages).invalidating());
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
