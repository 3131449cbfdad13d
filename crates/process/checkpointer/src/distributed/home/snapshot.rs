//! Adds the pages that the nodes own to a checkpoint.
//!
//! ```text
//!   pause:         Freeze ──► Owned, until no page is in transit ──► Save(the changed pages)
//!   node 0:        Saved ──► checkpoint thread ──► SendSaved ──► Saved ...
//!   other nodes:   Upload(orders) ──► uploader ──► shard stores, and Uploaded(reports) ──► home
//! ```
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *snapshot* is a copy-on-write copy of the nodes' pages. Each
//! other node has an *uploader*, which stores its part. The checkpoint sends it *orders*, and gets
//! *reports* back. Both are opaque here. A *frozen* cache, of a node or of the original process,
//! serves no requests for pages. `Pages` is a set of pages within a 64-page *block*.

use std::collections::{BTreeMap, VecDeque};

use plurix_coherence::{Contents, NodeId, Ownership, Pages};

use super::peers::Peers;
use crate::RangeSet;
use crate::distributed::HOME_NODE;
use crate::distributed::message::ToNode;
use crate::error::Result;

/// Number of blocks that node 0 may send before the checkpoint has taken one.
const WINDOW: usize = 4;

/// The pages of a paused process that are on its nodes, as the process addresses them.
#[derive(Debug, Default)]
pub(crate) struct RemotePages {
    pub(crate) all: RangeSet,
    /// Those that may have changed since the latest snapshot began.
    pub(crate) modified: RangeSet,
}

/// The progress of the nodes that upload their pages for a checkpoint.
#[derive(Debug, Default)]
pub struct UploadProgress {
    /// The new reports of the nodes' [uploaders](crate::distributed::Uploader).
    pub reports: Vec<Vec<u8>>,
    /// Whether any node is still saving pages.
    pub is_active: bool,
}

/// One node's part of a snapshot.
pub(super) struct NodeShare {
    pub(super) addresses: RangeSet,
    pub(super) orders: Vec<Vec<u8>>,
}

/// Which node owns which pages, and the progress of saving those pages for a checkpoint.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// The answers of the frozen nodes.
    owners: BTreeMap<NodeId, Ownership>,
    /// Counts the snapshots, so that late pages of an abandoned one are ignored.
    number: u64,
    /// Whether node 0 has more pages, and the number of other nodes that are still uploading.
    home_node_has_more: bool,
    unfinished_upload_count: usize,
    /// The pages from node 0 that the checkpoint has not taken yet.
    pages: Vec<Contents>,
    /// Number of further requests to node 0 that `WINDOW` allows. Each answer adds one.
    blocks_to_request: usize,
    /// The unsent messages for the uploaders, and the unread ones from them.
    orders: VecDeque<(NodeId, Vec<u8>)>,
    reports: Vec<Vec<u8>>,
}

impl Snapshot {
    /// Asks all nodes to freeze their caches and to list their pages. Forgets any earlier answers.
    pub(super) fn freeze_nodes(&mut self, peers: &mut Peers) -> Result<()> {
        self.owners.clear();
        peers.broadcast(|| ToNode::Freeze)
    }

    /// Stores the answer of `node` to [`freeze_nodes`](Self::freeze_nodes).
    pub(super) fn on_owned(&mut self, node: NodeId, owned: Ownership) {
        self.owners.insert(node, owned);
    }

    pub(super) fn frozen_node_count(&self) -> usize {
        self.owners.len()
    }

    /// Returns the number of transfers that the frozen nodes have sent, minus those that they have
    /// received.
    pub(super) fn net_sent_transfers(&self) -> i64 {
        self.owners.values().map(|it| it.in_transit).sum()
    }

    /// Returns the addresses of the pages that each frozen node owns, indexed by node id.
    pub(super) fn pages_by_node(&self) -> Vec<RangeSet> {
        let addresses_of = |ownership: &Ownership| {
            ownership
                .pages
                .iter()
                .flat_map(|owned| owned.pages.ranges())
                .collect()
        };
        self.owners.values().map(addresses_of).collect()
    }

    /// Starts a snapshot. `shares` is indexed by node id, and has the addresses that each node must
    /// save and the orders for its uploader.
    pub(super) fn begin(&mut self, peers: &mut Peers, shares: Vec<NodeShare>) -> Result<()> {
        self.number += 1;

        // The first share, if any, is node 0's. That node sends its pages here, one block for each
        // request, with up to `WINDOW` requests outstanding. The other nodes upload theirs.
        self.blocks_to_request = WINDOW;
        self.home_node_has_more = !shares.is_empty();
        self.unfinished_upload_count = shares.len().saturating_sub(1);

        for (node, NodeShare { addresses, orders }) in (0..).zip(shares) {
            let pages = addresses.iter().flat_map(Pages::covering).collect();
            peers.send(node, ToNode::Save(self.number, pages))?;

            // The event loop sends the orders when the connections have room.
            self.orders
                .extend(orders.into_iter().map(|order| (node, order)));
        }

        // Ask node 0 for its first pages.
        self.request_pages(peers)
    }

    /// Returns the addresses of the pages that the frozen nodes own, and of the modified ones.
    pub(super) fn remote_pages(&self, uncached: &RangeSet) -> RemotePages {
        // Each entry has the owned pages of one block, and the mask of those that may have changed
        // since the last checkpoint.
        let mut owned = Vec::from_iter(self.owners.values().flat_map(|it| &it.pages));

        // Ascending order makes the sets cheaper to build.
        owned.sort_by_key(|it| it.pages.block);

        // `with` selects the pages of the same block that are in a mask.
        let modified = owned
            .iter()
            .flat_map(|it| it.pages.with(it.modified).ranges());
        let all = RangeSet::from_iter(owned.iter().flat_map(|it| it.pages.ranges()));
        RemotePages {
            // A node's page in an `uncached` shared mapping is left over from an earlier mapping.
            all: all.difference(uncached),
            modified: RangeSet::from_iter(modified).difference(uncached),
        }
    }

    /// Returns whether a node still has pages of the snapshot to send.
    pub(super) fn is_active(&self) -> bool {
        self.home_node_has_more || self.unfinished_upload_count > 0
    }

    pub(super) fn has_orders(&self) -> bool {
        !self.orders.is_empty()
    }

    /// Returns whether node 0 has not yet sent the end of its pages.
    pub(super) fn home_node_has_more(&self) -> bool {
        self.home_node_has_more
    }

    /// Returns whether pages from node 0 are ready to be taken.
    pub(super) fn has_pages(&self) -> bool {
        !self.pages.is_empty()
    }

    /// Takes the pages that node 0 has sent.
    pub(super) fn take_pages(&mut self, peers: &mut Peers) -> Result<Vec<Contents>> {
        // Ask for as many further pages as are taken now, so that few are buffered here.
        self.request_pages(peers)?;
        Ok(std::mem::take(&mut self.pages))
    }

    /// Takes the uploaders' new reports.
    pub(super) fn take_progress(&mut self) -> UploadProgress {
        UploadProgress {
            reports: std::mem::take(&mut self.reports),
            is_active: self.is_active(),
        }
    }

    /// Keeps the `pages` that node 0 has sent, unless snapshot `number` has been abandoned. `None`
    /// marks the end of its pages.
    pub(super) fn on_saved(&mut self, number: u64, pages: Option<Contents>) {
        if number == self.number {
            self.home_node_has_more = pages.is_some();
            self.blocks_to_request += 1;
            self.pages.extend(pages);
        }
    }

    /// Keeps the `report` of an uploader, unless snapshot `number` has been abandoned.
    pub(super) fn on_uploaded(&mut self, number: u64, report: Vec<u8>) {
        if number == self.number {
            self.reports.push(report);
        }
    }

    /// Notes that an uploader has sent its last report for snapshot `number`.
    pub(super) fn on_upload_ended(&mut self, number: u64) {
        if number == self.number {
            self.unfinished_upload_count = self.unfinished_upload_count.saturating_sub(1);
        }
    }

    /// Asks node 0 for further blocks of pages, so that `WINDOW` requests are outstanding.
    ///
    /// While the threads stop, the home does so even if the checkpoint has not taken those pages.
    /// Otherwise, a thread could wait for room in the node's buffer while the home waits for it.
    pub(super) fn request_pages(&mut self, peers: &mut Peers) -> Result<()> {
        let count = std::mem::take(&mut self.blocks_to_request);
        if self.home_node_has_more {
            for _ in 0..count {
                peers.send(HOME_NODE, ToNode::SendSaved)?;
            }
        }
        Ok(())
    }

    /// Sends orders to the uploaders while the connections have room, so that they do not delay the
    /// threads' messages.
    pub(super) fn send_orders(&mut self, peers: &mut Peers) -> Result<()> {
        while self.has_orders()
            && !peers.is_congested()
            && let Some((node, order)) = self.orders.pop_front()
        {
            peers.send(node, ToNode::Upload(self.number, order))?;
        }
        Ok(())
    }

    /// Abandons the rest of the snapshot through which a checkpoint reads the nodes' pages, here
    /// and, if they are still sending, on the nodes.
    pub(super) fn end(&mut self, peers: &mut Peers) -> Result<()> {
        let was_active = self.is_active();

        // Messages carry the snapshot's number, so incrementing it discards those that arrive late.
        // The list of which node owns which pages does not belong to the transfer, and is kept.
        *self = Self {
            owners: std::mem::take(&mut self.owners),
            number: self.number + 1,
            ..Self::default()
        };
        if was_active {
            peers.broadcast(|| ToNode::EndSnapshot)?;
        }
        Ok(())
    }
}
