//! Restores a process that is larger than its home, by having each node load a part of it.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. `peers` has the nodes' latest reports. Each node leaves
//! `RESERVE_BYTES` of its host's memory free.

use std::collections::VecDeque;
use std::ops::Range;

use plurix_coherence::{NodeId, Pages};

use super::Home;
use super::distribute::Preparation;
use crate::RangeSet;
use crate::distributed::HOME_NODE;
use crate::distributed::message::ToNode;
use crate::distributed::node::{RESERVE_BYTES, too_small};
use crate::error::Result;
use crate::memory::{self, PageSource, Shifted};
use crate::sys::Pid;
use crate::tracer::{Host, ProcessTree, Tracee};

/// Number of consecutive bytes that go to one node.
const CHUNK_BYTES: u64 = 8 << 20;
/// Number of chunks that a node loads before it owns the first of them.
const ORDERS_MAX: usize = 2;

/// A source of a checkpoint's pages that other hosts can read too.
pub trait DelegatingSource: PageSource {
    /// Returns the order with which a node's [`Uploader`](crate::distributed::Uploader) loads the
    /// `pages` of the process whose first address in the checkpoint is `base`. The node has
    /// `remaining` further orders to expect.
    fn delegate(&mut self, pages: &RangeSet, base: u64, remaining: usize) -> Result<Vec<u8>>;

    /// Handles the `report` of a node that has executed an order.
    fn on_loaded(&mut self, report: &[u8]) -> Result<()>;
}

/// The chunks that one node does not own yet.
#[derive(Debug, Default)]
struct Share {
    waiting: VecDeque<RangeSet>,
    /// Those that the node is loading, in the order of its reports.
    ordered: VecDeque<RangeSet>,
}

/// The pages that a restore has left out. The job stays paused until they are loaded.
#[derive(Debug)]
pub(crate) struct Unloaded {
    pub(crate) pid: Pid,
    /// The first address of the process in the checkpoint.
    pub(crate) base: u64,
    pub(crate) pages: RangeSet,
}

impl Home {
    /// Returns the number of bytes that a restore can load on this host.
    #[must_use]
    pub fn room(&self) -> u64 {
        plurix_sys::cgroup::available_memory().saturating_sub(2 * RESERVE_BYTES)
    }

    /// Completes the restore of a process that is too large for this host, and resumes the job.
    ///
    /// The `unloaded` pages are divided into chunks, each of which goes to the node with the most
    /// free memory. All nodes read their chunks from the checkpoint `source` concurrently.
    pub(crate) fn load_on_nodes(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        source: &mut dyn DelegatingSource,
        unloaded: Unloaded,
    ) -> Result<()> {
        // Set up the nodes for this process, without starting its threads.
        if self.prepare_nodes(tree, host, unloaded.pid)? == Preparation::NoRemoteNode {
            return Err(too_small());
        }

        // The nodes accept pages, and report their free memory, only during a round, in which they
        // normally run threads.
        self.peers.announce_round_without_threads()?;
        let mut free_bytes = self.wait_for_free_bytes(tree, host)?;
        let needed_bytes = unloaded.pages.len();
        if free_bytes.iter().sum::<u64>() < needed_bytes {
            return Err(too_small());
        }

        let mut shares = Vec::from_iter(free_bytes.iter().map(|_| Share::default()));
        for chunk in unloaded.pages.chunks(CHUNK_BYTES) {
            let node = reserve_on_emptiest_node(&mut free_bytes, chunk.len())?;
            shares[usize::from(node)].waiting.push_back(chunk);
        }
        let has_work = |it: &Share| !it.waiting.is_empty() || !it.ordered.is_empty();
        while shares.iter().any(has_work) {
            self.order_loads(source, &mut shares, unloaded.base)?;
            match shares[usize::from(HOME_NODE)].waiting.pop_front() {
                Some(chunk) => {
                    // The orders must be on their way before this thread blocks.
                    self.peers.flush()?;
                    let main = Tracee::main(unloaded.pid);
                    let write = |range: Range<u64>, bytes: &[u8]| main.write(range.start, bytes);
                    memory::load(&mut Shifted(source, unloaded.base), &chunk, write)?;
                    self.transfer(tree, host, &chunk, HOME_NODE)?;
                }
                None => self.serve_until(tree, host, |home| !home.load_reports.is_empty())?,
            }
            for (node, report) in std::mem::take(&mut self.load_reports) {
                source.on_loaded(&report)?;
                let chunk = shares[usize::from(node)].ordered.pop_front();
                let chunk = chunk.expect("a node sends one report for each order");
                self.transfer(tree, host, &chunk, node)?;
            }
        }
        self.resume(tree)
    }

    /// Keeps each of the other nodes busy with the next chunks of its share.
    fn order_loads(
        &mut self,
        source: &mut dyn DelegatingSource,
        shares: &mut [Share],
        base: u64,
    ) -> Result<()> {
        for (node, share) in (0..).zip(shares).filter(|(node, _)| *node != HOME_NODE) {
            while share.ordered.len() < ORDERS_MAX
                && let Some(chunk) = share.waiting.pop_front()
            {
                let order = source.delegate(&chunk, base, share.waiting.len())?;
                self.peers.send(node, ToNode::Load(order))?;
                share.ordered.push_back(chunk);
            }
        }
        Ok(())
    }

    /// Makes `node` the owner of the pages in `chunk`, and frees them in the process. Unless that
    /// is the home's own node, the pages are untouched here, and the node
    /// [has their contents](crate::distributed::loaded_pages).
    fn transfer(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        chunk: &RangeSet,
        node: NodeId,
    ) -> Result<()> {
        for pages in chunk.iter().flat_map(Pages::covering) {
            self.cache.give_away(pages, node);
        }
        self.serve_until(tree, host, |home| home.cache.is_idle())?;
        let mut calls = self.memory.take_madvise_calls(&self.cache);
        tree.events.run(Tracee::main(self.memory.pid), &mut calls)
    }

    /// Waits until every node has reported its memory, and returns how many bytes each can accept.
    fn wait_for_free_bytes(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<Vec<u64>> {
        self.serve_until(tree, host, |home| {
            home.peers.iter().all(|it| it.report.available > 0)
        })?;
        let available = self.peers.iter().map(|it| it.report.available);
        Ok(Vec::from_iter(
            available.map(|it| it.saturating_sub(RESERVE_BYTES)),
        ))
    }
}

/// Returns the node with the most `free_bytes`, which are indexed by node id, and deducts `bytes`.
fn reserve_on_emptiest_node(free_bytes: &mut [u64], bytes: u64) -> Result<NodeId> {
    let emptiest = (0..).zip(free_bytes).max_by_key(|(_, free)| **free);
    let (node, free): (NodeId, _) = emptiest.ok_or_else(too_small)?;
    *free = free.saturating_sub(bytes);
    Ok(node)
}
