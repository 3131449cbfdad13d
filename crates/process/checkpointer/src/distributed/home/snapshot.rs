//! Adds the pages that the nodes own to a checkpoint.
//!
//! ```text
//!   pause:         Freeze ──► Owned, until no page is in transit ──► Save(the changed pages)
//!   node 0:        Saved ──► checkpoint thread ──► SendSaved ──► Saved ...
//!   other nodes:   Upload(orders) ──► uploader ──► shard stores, and Uploaded(reports) ──► home
//! ```

use std::collections::{BTreeMap, VecDeque};

use plurix_coherence::{Contents, Micros, NodeId, Ownership, Pages};

use super::peers::Peers;
use super::{Home, Phase};
use crate::RangeSet;
use crate::distributed::message::ToNode;
use crate::distributed::{HOME_NODE, credit, now};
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

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// The answers of the frozen nodes.
    pub(super) owners: BTreeMap<NodeId, Ownership>,
    /// Counts the snapshots, so that late pages of an abandoned one are ignored.
    number: u64,
    /// Whether node 0 has more pages, and the number of other nodes that are still uploading.
    has_more: bool,
    uploaders: usize,
    /// The pages from node 0, and the number of those for which it has not been asked for more.
    pages: Vec<Contents>,
    unanswered: usize,
    /// The unsent messages for the uploaders, and the unread ones from them.
    orders: VecDeque<(NodeId, Vec<u8>)>,
    reports: Vec<Vec<u8>>,
}

impl Snapshot {
    /// Starts a snapshot of this many `nodes`, of which all but node 0 upload their pages.
    fn begin(&mut self, nodes: usize) {
        self.number += 1;
        self.unanswered = WINDOW;
        self.has_more = nodes > 0;
        self.uploaders = nodes.saturating_sub(1);
    }

    /// Returns whether a node still has pages of the snapshot to send.
    pub(super) fn is_active(&self) -> bool {
        self.has_more || self.uploaders > 0
    }

    pub(super) fn has_orders(&self) -> bool {
        !self.orders.is_empty()
    }

    /// Keeps the `pages` that node 0 has sent, unless snapshot `number` has been abandoned. `None`
    /// marks the end of its pages.
    pub(super) fn on_saved(&mut self, number: u64, pages: Option<Contents>) {
        if number == self.number {
            self.has_more = pages.is_some();
            self.unanswered += 1;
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
            self.uploaders = self.uploaders.saturating_sub(1);
        }
    }

    /// Asks node 0 for one more block of pages for each that it has sent.
    ///
    /// While the threads stop, the home does so even if the checkpoint has not taken those pages.
    /// Otherwise, a thread could wait for room in the node's buffer while the home waits for it.
    pub(super) fn request_pages(&mut self, peers: &mut Peers) -> Result<()> {
        let count = std::mem::take(&mut self.unanswered);
        if self.has_more {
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
            && credit(peers.connections()) > 0
            && let Some((node, order)) = self.orders.pop_front()
        {
            peers.send(node, ToNode::Upload(self.number, order))?;
        }
        Ok(())
    }

    /// Discards the rest of the snapshot, here and on the nodes.
    pub(super) fn end(&mut self, peers: &mut Peers) -> Result<()> {
        let was_active = self.is_active();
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
    /// Stops all transfers of pages, and asks each node which pages it owns, so that a checkpoint
    /// finds each page exactly once. The threads must be stopped.
    pub(super) fn freeze(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        assert_eq!(
            self.phase,
            Phase::Paused,
            "running threads would move their pages"
        );
        // Pages that were in transit arrive meanwhile, and appear in the next answers.
        loop {
            self.cache.freeze();
            self.snapshot.owners.clear();
            self.peers.broadcast(|| ToNode::Freeze)?;
            self.serve_until(tree, host, |home| {
                home.snapshot.owners.len() == home.peers.len()
            })?;
            let of_nodes: i64 = self.snapshot.owners.values().map(|it| it.in_transit).sum();
            if of_nodes + self.cache.freeze().in_transit == 0 {
                return Ok(());
            }
        }
    }

    /// Returns when a paused job must check again whether its wait for reports is over.
    pub(super) fn report_deadline(&self) -> Option<Micros> {
        (self.phase == Phase::Paused && self.snapshot.is_active()).then(|| now() + REPORT_WAIT)
    }
}

impl ProcessTree {
    /// Returns the home while the distributed threads are paused.
    fn paused_home(&self) -> Option<&Home> {
        self.home
            .as_deref()
            .filter(|home| home.phase == Phase::Paused)
    }

    /// Returns the pages that process `pid` lacks. The job must be paused.
    pub(crate) fn remote_pages(&self, pid: Pid) -> RemotePages {
        let Some(home) = self.paused_home().filter(|home| home.memory.pid == pid) else {
            return RemotePages::default();
        };
        let mut owned = Vec::from_iter(home.snapshot.owners.values().flat_map(|it| &it.pages));
        owned.sort_by_key(|it| it.pages.block);
        let modified = owned
            .iter()
            .flat_map(|it| it.pages.with(it.modified).ranges());
        RemotePages {
            all: owned.iter().flat_map(|it| it.pages.ranges()).collect(),
            modified: modified.collect(),
        }
    }

    /// Returns the number of nodes that the threads are distributed over, or else 1.
    #[must_use]
    pub fn node_count(&self) -> usize {
        let home = self.home.as_ref().filter(|it| it.phase != Phase::Local);
        home.map_or(1, |it| it.peers.len())
    }

    /// Returns the pages that each node owns while the job is paused, as their process addresses
    /// them. The list is empty if the threads are at home.
    #[must_use]
    pub fn pages_by_node(&self) -> Vec<RangeSet> {
        let Some(home) = self.paused_home() else {
            return Vec::new();
        };
        let ranges = |owned: &Ownership| {
            owned
                .pages
                .iter()
                .flat_map(|it| it.pages.ranges())
                .collect()
        };
        home.snapshot.owners.values().map(ranges).collect()
    }

    /// Takes a snapshot of some of the [remote pages](crate::Tracker::remote) of the paused job.
    /// Call this after every [scan](crate::Tracker::scan) that follows a capture.
    ///
    /// `shares` has an entry for each [node](Self::pages_by_node): its pages, and at least one
    /// order for its [`Uploader`](crate::distributed::Uploader). Node 0 has no uploader, so its
    /// pages must be [read](Self::read_remote_snapshot).
    pub fn begin_remote_snapshot(&mut self, shares: Vec<(RangeSet, Vec<Vec<u8>>)>) -> Result<()> {
        self.with_home(|home, _| {
            home.snapshot.begin(shares.len());
            for (node, (pages, orders)) in (0..).zip(shares) {
                let pages = pages.iter().flat_map(Pages::covering).collect();
                home.peers
                    .send(node, ToNode::Save(home.snapshot.number, pages))?;
                home.snapshot
                    .orders
                    .extend(orders.into_iter().map(|order| (node, order)));
            }
            home.snapshot.request_pages(&mut home.peers)
        })
    }

    /// Waits for more of the snapshot's pages on node 0. Returns none at their end.
    pub fn read_remote_snapshot(&mut self, host: &mut dyn Host) -> Result<Vec<Contents>> {
        self.with_home(|home, tree| {
            if home.snapshot.has_more {
                home.serve_until(tree, host, |home| {
                    !home.snapshot.pages.is_empty() || !home.snapshot.has_more
                })?;
            }
            home.snapshot.request_pages(&mut home.peers)?;
            Ok(std::mem::take(&mut home.snapshot.pages))
        })
    }

    /// Returns the new reports of the uploaders, and whether more will follow. If the job is
    /// paused, serves the nodes briefly.
    pub fn read_upload_reports(&mut self, host: &mut dyn Host) -> Result<(Vec<Vec<u8>>, bool)> {
        self.with_home(|home, tree| {
            if home.phase == Phase::Paused {
                let deadline = now() + REPORT_WAIT;
                home.serve_until(tree, host, |home| {
                    !home.snapshot.is_active() || now() >= deadline
                })?;
            }
            let reports = std::mem::take(&mut home.snapshot.reports);
            Ok((reports, home.snapshot.is_active()))
        })
    }

    /// Discards the rest of the remote snapshot.
    pub fn end_remote_snapshot(&mut self) -> Result<()> {
        self.with_home(|home, _| home.snapshot.end(&mut home.peers))
    }
}
