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

use plurix_coherence::{Contents, Micros, NodeId, Ownership, Pages};

use super::peers::Peers;
use super::{Home, Phase};
use crate::RangeSet;
use crate::distributed::message::ToNode;
use crate::distributed::{HOME_NODE, now};
use crate::error::Result;
use crate::sys::Pid;
use crate::tracer::{Host, ProcessTree};

/// Number of blocks that node 0 may send before the checkpoint has taken one.
const WINDOW: usize = 4;
/// Time after which a paused job stops waiting for reports, so that its caller can send heartbeats.
const REPORT_WAIT: Micros = 20_000;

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
struct NodeShare {
    addresses: RangeSet,
    orders: Vec<Vec<u8>>,
}

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// The answers of the frozen nodes.
    pub(super) owners: BTreeMap<NodeId, Ownership>,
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
    /// Starts a snapshot. `shares` is indexed by node id, and has the addresses that each node must
    /// save and the orders for its uploader.
    fn begin(&mut self, peers: &mut Peers, shares: Vec<NodeShare>) -> Result<()> {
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
    fn remote_pages(&self) -> RemotePages {
        // Each entry has the owned pages of one block, and the mask of those that may have changed
        // since the last checkpoint.
        let mut owned = Vec::from_iter(self.owners.values().flat_map(|it| &it.pages));

        // Ascending order makes the sets cheaper to build.
        owned.sort_by_key(|it| it.pages.block);

        // `with` selects the pages of the same block that are in a mask.
        let modified = owned
            .iter()
            .flat_map(|it| it.pages.with(it.modified).ranges());
        RemotePages {
            all: owned.iter().flat_map(|it| it.pages.ranges()).collect(),
            modified: modified.collect(),
        }
    }

    /// Returns whether a node still has pages of the snapshot to send.
    pub(super) fn is_active(&self) -> bool {
        self.home_node_has_more || self.unfinished_upload_count > 0
    }

    pub(super) fn has_orders(&self) -> bool {
        !self.orders.is_empty()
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

impl Home {
    /// Stops all transfers of pages, and stores in `snapshot.owners` which pages each node owns, so
    /// that a checkpoint finds each page exactly once. The threads must be stopped.
    pub(super) fn freeze(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        assert_eq!(
            self.phase,
            Phase::Paused,
            "running threads would move their pages"
        );

        // A page that is in transit is in no node's list, so ask again until all have arrived.
        loop {
            self.freeze_all_caches(tree, host)?;
            if self.transfers_in_transit() == 0 {
                return Ok(());
            }
        }
    }

    /// Freezes the original process's cache and those of the nodes, and waits until the event loop
    /// has stored each node's answer in `snapshot.owners`.
    fn freeze_all_caches(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        self.cache.freeze();
        self.snapshot.owners.clear();
        self.peers.broadcast(|| ToNode::Freeze)?;
        self.serve_until(tree, host, |home| {
            home.snapshot.owners.len() == home.peers.len()
        })
    }

    /// Returns the number of transfers that the frozen caches have sent, minus those that they have
    /// received.
    fn transfers_in_transit(&mut self) -> i64 {
        let nodes_net_sent: i64 = self.snapshot.owners.values().map(|it| it.in_transit).sum();
        // This cache is already frozen, so the call only reads its count.
        let own_net_sent = self.cache.freeze().in_transit;
        nodes_net_sent + own_net_sent
    }

    /// Returns when a paused job must check again whether its wait for reports is over.
    pub(super) fn upload_report_deadline(&self) -> Option<Micros> {
        (self.phase == Phase::Paused && self.snapshot.is_active()).then(|| now() + REPORT_WAIT)
    }

    /// Returns the pages of process `pid` that the nodes own, if its threads are paused there.
    pub(crate) fn remote_pages(&self, pid: Pid) -> RemotePages {
        if self.phase == Phase::Paused && self.memory.pid == pid {
            self.snapshot.remote_pages()
        } else {
            RemotePages::default()
        }
    }

    /// Returns the addresses of the pages that each node owned at the latest `freeze`, indexed by
    /// node id. The list is empty unless the distributed threads are paused.
    pub(crate) fn pages_by_node(&self) -> Vec<RangeSet> {
        if self.phase != Phase::Paused {
            return Vec::new();
        }
        let addresses_of = |ownership: &Ownership| {
            ownership
                .pages
                .iter()
                .flat_map(|owned| owned.pages.ranges())
                .collect()
        };
        self.snapshot.owners.values().map(addresses_of).collect()
    }

    pub(crate) fn begin_snapshot(&mut self, shares: Vec<(RangeSet, Vec<Vec<u8>>)>) -> Result<()> {
        let shares = shares
            .into_iter()
            .map(|(addresses, orders)| NodeShare { addresses, orders });
        self.snapshot.begin(&mut self.peers, shares.collect())
    }

    /// Waits for the next pages of node 0's snapshot. An empty list marks their end.
    pub(crate) fn read_snapshot(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<Vec<Contents>> {
        if self.snapshot.home_node_has_more {
            self.serve_until(tree, host, |home| {
                !home.snapshot.pages.is_empty() || !home.snapshot.home_node_has_more
            })?;
        }

        // Ask for as many further pages as are taken now, so that few are buffered here.
        self.snapshot.request_pages(&mut self.peers)?;
        Ok(std::mem::take(&mut self.snapshot.pages))
    }

    /// Takes the uploaders' new reports, and returns them with whether any node is still saving
    /// pages. If the job is paused, first waits about `REPORT_WAIT` for the snapshot to end.
    pub(crate) fn read_upload_reports(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<UploadProgress> {
        if self.phase == Phase::Paused {
            // Nothing else runs the event loop while the job is paused. Run it only briefly, so
            // that the caller can send its heartbeats.
            let deadline = now() + REPORT_WAIT;
            self.serve_until(tree, host, |home| {
                !home.snapshot.is_active() || now() >= deadline
            })?;
        }
        let reports = std::mem::take(&mut self.snapshot.reports);
        Ok(UploadProgress {
            reports,
            is_active: self.snapshot.is_active(),
        })
    }

    pub(crate) fn end_snapshot(&mut self) -> Result<()> {
        self.snapshot.end(&mut self.peers)
    }
}
