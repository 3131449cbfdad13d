//! Restores a process that is larger than its home, by having each node load a part of it.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0.

use std::collections::VecDeque;

use plurix_coherence::NodeId;

use super::peers::Peers;
use crate::RangeSet;
use crate::distributed::HOME_NODE;
use crate::distributed::message::ToNode;
use crate::distributed::node::too_small;
use crate::error::Result;
use crate::memory::PageSource;
use crate::sys::Pid;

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

/// The chunks that remain to be loaded, and the node that loads each.
#[derive(Debug)]
pub(super) struct LoadPlan {
    /// Indexed by node id.
    shares: Vec<Share>,
    /// The first address of the process in the checkpoint.
    base: u64,
}

impl LoadPlan {
    /// Divides the `unloaded` pages into chunks, each of which goes to the node with the most
    /// `free_bytes`. Fails if the nodes are too small.
    pub(super) fn new(unloaded: &Unloaded, mut free_bytes: Vec<u64>) -> Result<Self> {
        let needed_bytes = unloaded.pages.len();
        if free_bytes.iter().sum::<u64>() < needed_bytes {
            return Err(too_small());
        }

        let mut shares = Vec::from_iter(free_bytes.iter().map(|_| Share::default()));
        for chunk in unloaded.pages.chunks(CHUNK_BYTES) {
            let node = reserve_on_emptiest_node(&mut free_bytes, chunk.len())?;
            shares[usize::from(node)].waiting.push_back(chunk);
        }
        Ok(Self {
            shares,
            base: unloaded.base,
        })
    }

    pub(super) fn is_complete(&self) -> bool {
        self.shares
            .iter()
            .all(|it| it.waiting.is_empty() && it.ordered.is_empty())
    }

    /// Keeps each of the other nodes busy with the next chunks of its share.
    pub(super) fn order_loads(
        &mut self,
        source: &mut dyn DelegatingSource,
        peers: &mut Peers,
    ) -> Result<()> {
        let shares = (0..).zip(&mut self.shares);
        for (node, share) in shares.filter(|(node, _)| *node != HOME_NODE) {
            while share.ordered.len() < ORDERS_MAX
                && let Some(chunk) = share.waiting.pop_front()
            {
                let order = source.delegate(&chunk, self.base, share.waiting.len())?;
                peers.send(node, ToNode::Load(order))?;
                share.ordered.push_back(chunk);
            }
        }
        Ok(())
    }

    /// Removes the next chunk that the home must load itself.
    pub(super) fn take_home_chunk(&mut self) -> Option<RangeSet> {
        self.shares[usize::from(HOME_NODE)].waiting.pop_front()
    }

    /// Removes the chunk whose loading `node` has just reported.
    pub(super) fn take_loaded_chunk(&mut self, node: NodeId) -> RangeSet {
        let chunk = self.shares[usize::from(node)].ordered.pop_front();
        chunk.expect("a node sends one report for each order")
    }
}

/// Returns the node with the most `free_bytes`, which are indexed by node id, and deducts `bytes`.
fn reserve_on_emptiest_node(free_bytes: &mut [u64], bytes: u64) -> Result<NodeId> {
    let emptiest = (0..).zip(free_bytes).max_by_key(|(_, free)| **free);
    let (node, free): (NodeId, _) = emptiest.ok_or_else(too_small)?;
    *free = free.saturating_sub(bytes);
    Ok(node)
}
