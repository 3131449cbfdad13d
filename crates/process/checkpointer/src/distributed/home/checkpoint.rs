//! Pauses the distributed threads for a checkpoint, and runs the event loop while that checkpoint
//! reads the nodes' pages from a [snapshot](super::snapshot).
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *frozen* cache, of a node or of the original process, serves no
//! requests for pages.

use plurix_coherence::{Contents, Micros};

use super::snapshot::NodeShare;
use super::{Home, Phase, RemotePages, UploadProgress};
use crate::RangeSet;
use crate::distributed::now;
use crate::error::Result;
use crate::sys::Pid;
use crate::tracer::{Host, ProcessTree};

/// Time after which a paused job stops waiting for reports, so that its caller can send heartbeats.
const REPORT_WAIT: Micros = 20_000;

impl Home {
    /// Stops the distributed threads, and all transfers of their pages, for a checkpoint. A pending
    /// gather or exit is carried out first, which leaves no pages on the nodes to freeze.
    pub(crate) fn pause(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        if self.phase == Phase::Distributed {
            self.stop_and_handle_reason(tree, host)?;
            if self.phase == Phase::Paused {
                self.freeze(tree, host)?;
            }
        }
        Ok(())
    }

    /// Stops all transfers of pages, and stores in `snapshot` which pages each node owns, so
    /// that a checkpoint finds each page exactly once. The threads must be stopped.
    fn freeze(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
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
    /// has stored each node's answer in `snapshot`.
    fn freeze_all_caches(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<()> {
        self.cache.freeze();
        self.snapshot.freeze_nodes(&mut self.peers)?;
        self.serve_until(tree, host, |home| {
            home.snapshot.frozen_node_count() == home.peers.len()
        })
    }

    /// Returns the number of transfers that the frozen caches have sent, minus those that they have
    /// received.
    fn transfers_in_transit(&mut self) -> i64 {
        let nodes_net_sent = self.snapshot.net_sent_transfers();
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
            self.snapshot.remote_pages(&self.memory.shared.uncached)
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
        self.snapshot.pages_by_node()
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
        if self.snapshot.home_node_has_more() {
            self.serve_until(tree, host, |home| {
                home.snapshot.has_pages() || !home.snapshot.home_node_has_more()
            })?;
        }
        self.snapshot.take_pages(&mut self.peers)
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
        Ok(self.snapshot.take_progress())
    }

    pub(crate) fn end_snapshot(&mut self) -> Result<()> {
        self.snapshot.end(&mut self.peers)
    }
}
