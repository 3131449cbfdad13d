//! Restores a process that is larger than its home, by passing its pages on to the nodes.

use plurix_coherence::{NodeId, Pages};

use super::Home;
use crate::RangeSet;
use crate::distributed::message::ToNode;
use crate::distributed::node::{RESERVE_BYTES, too_small};
use crate::distributed::team::Team;
use crate::error::{Error, Result};
use crate::memory::{self, PageSource, Shifted};
use crate::sys::Pid;
use crate::tracer::{Host, ProcessTree, Tracee};

/// Number of consecutive bytes that go to one node.
const STEP_BYTES: u64 = 8 << 20;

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

    fn scatter(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        source: &mut dyn PageSource,
        Unloaded { pid, base, pages }: Unloaded,
    ) -> Result<()> {
        if !self.prepare_nodes(tree, host, pid)? {
            return Err(too_small());
        }
        self.round += 1;
        let round = self.round;
        self.broadcast(|| ToNode::Round(round, Team::default(), Vec::new()))?;
        self.run_until(tree, host, None, |home, _| {
            Ok(home.peers.iter().all(|it| it.report.available > 0))
        })?;
        let room = |it: &super::Peer| it.report.available.saturating_sub(RESERVE_BYTES);
        let mut rooms = Vec::from_iter(self.peers.iter().map(room));
        if rooms.iter().sum::<u64>() < pages.len() {
            return Err(too_small());
        }
        let (main, source) = (Tracee::main(pid), &mut Shifted(source, base));
        for pages in pages.chunks(STEP_BYTES) {
            memory::load(source, &pages, |range, bytes| {
                main.write(range.start, bytes)
            })?;
            let largest = (0..).zip(&mut rooms).max_by_key(|it| *it.1);
            let (node, room): (NodeId, _) = largest.ok_or_else(too_small)?;
            *room = room.saturating_sub(pages.len());
            let blocks = pages.iter().flat_map(Pages::covering);
            blocks.for_each(|it| self.cache.give(it, node));
            self.run_until(tree, host, None, |home, _| Ok(home.cache.is_idle()))?;
            tree.events.run(main, &mut self.memory.free(&self.cache))?;
        }
        self.resume(tree)
    }
}

impl ProcessTree {
    /// Returns whether the restore has left pages out for lack of [room](Home::room). The job then
    /// needs its nodes, and a call to [`load_on_nodes`](Self::load_on_nodes).
    #[must_use]
    pub fn has_unloaded_pages(&self) -> bool {
        self.unloaded.is_some()
    }

    /// Loads the pages that the restore has left out into the nodes, and resumes the job.
    ///
    /// # Errors
    /// [`Error::Incompatible`] if the nodes are too small.
    pub fn load_on_nodes(
        &mut self,
        host: &mut dyn Host,
        source: &mut dyn PageSource,
    ) -> Result<()> {
        let Some(unloaded) = self.unloaded.take() else {
            return Ok(());
        };
        match self.with_home(|home, process| home.scatter(process, host, source, unloaded)) {
            Err(Error::Unsupported(reason)) => Err(Error::Incompatible(format!(
                "the program {reason}, so it needs all of its memory on one host; resume the job on \
                 a larger host"
            ))),
            result => result,
        }
    }
}
