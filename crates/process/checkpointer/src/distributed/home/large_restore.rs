//! Restores a process that is larger than its home, by passing its pages on to the nodes.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. `peers` has the nodes' latest reports. Each node leaves
//! `RESERVE_BYTES` of its host's memory free.

use plurix_coherence::{NodeId, Pages};

use super::Home;
use super::distribute::Preparation;
use crate::RangeSet;
use crate::distributed::node::{RESERVE_BYTES, too_small};
use crate::error::Result;
use crate::memory::{self, PageSource, Shifted};
use crate::sys::Pid;
use crate::tracer::{Host, ProcessTree, Tracee};

/// Number of consecutive bytes that go to one node.
const CHUNK_BYTES: u64 = 8 << 20;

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
    /// The `unloaded` pages are read from the checkpoint `source` in chunks of `CHUNK_BYTES`. Each
    /// chunk is written into the process, handed to the node with the most free memory, and freed
    /// here before the next one.
    pub(crate) fn load_through_process(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        source: &mut dyn PageSource,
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

        let main = Tracee::main(unloaded.pid);

        // The checkpoint stores this process's addresses at an offset.
        let shifted = &mut Shifted(source, unloaded.base);
        for chunk in unloaded.pages.chunks(CHUNK_BYTES) {
            memory::load(shifted, &chunk, |range, bytes| {
                main.write(range.start, bytes)
            })?;

            // `cache` tracks the process's pages. `give_away` only queues their transfer.
            let node = reserve_on_emptiest_node(&mut free_bytes, chunk.len())?;
            for pages in chunk.iter().flat_map(Pages::covering) {
                self.cache.give_away(pages, node);
            }

            // Wait until the pages have been sent, and then free them with injected `madvise`
            // calls.
            self.serve_until(tree, host, |home| home.cache.is_idle())?;
            tree.events
                .run(main, &mut self.memory.take_madvise_calls(&self.cache))?;
        }
        self.resume(tree)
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
