//! Restores a process that is larger than its home, by passing its pages on to the nodes.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. `peers` has the nodes' latest reports. Each node leaves
//! `RESERVE_BYTES` of its host's memory free.

use plurix_coherence::{NodeId, Pages};

use super::Home;
use crate::RangeSet;
use crate::distributed::node::{RESERVE_BYTES, too_small};
use crate::distributed::openmp::Team;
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
        let has_remote_nodes = self.prepare_nodes(tree, host, unloaded.pid)?;
        if !has_remote_nodes {
            return Err(too_small());
        }

        // The nodes accept pages, and report their free memory, only during a round, in which they
        // normally run threads. Begin one without threads, and wait for the first reports.
        self.peers.announce_round(&Team::default(), &[])?;
        self.serve_until(tree, host, |home| {
            home.peers.iter().all(|it| it.report.available > 0)
        })?;

        // Fail early if the nodes together lack the room. `pages.len()` is in bytes.
        let available = self.peers.iter().map(|it| it.report.available);
        let mut free_bytes = Vec::from_iter(available.map(|it| it.saturating_sub(RESERVE_BYTES)));
        if free_bytes.iter().sum::<u64>() < unloaded.pages.len() {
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
}

/// Returns the node with the most `free_bytes`, which are indexed by node id, and deducts `bytes`.
fn reserve_on_emptiest_node(free_bytes: &mut [u64], bytes: u64) -> Result<NodeId> {
    let emptiest = (0..).zip(free_bytes).max_by_key(|(_, free)| **free);
    let (node, free): (NodeId, _) = emptiest.ok_or_else(too_small)?;
    *free = free.saturating_sub(bytes);
    Ok(node)
}
