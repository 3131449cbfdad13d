//! Adds the pages that the nodes own to a checkpoint.
//!
//! ```text
//!   pause:       Freeze ──► Owned, until no page is in transit ──► Save(the changed pages)
//!   afterwards:  Saved ──► checkpoint thread ──► SendSaved ──► Saved ...
//! ```
//!
//! The pages pass through the home, but it holds only a few of them at a time.

use std::collections::VecDeque;

use plurix_coherence::{Contents, NodeId, Ownership, Pages};

use super::{Home, Phase};
use crate::RangeSet;
use crate::distributed::message::ToNode;
use crate::error::Result;
use crate::sys::Pid;
use crate::tracer::{Host, Process};

/// Number of blocks that each node may send before the checkpoint has taken one.
const WINDOW: usize = 4;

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
    pub(super) owners: Vec<Ownership>,
    /// Counts the snapshots, so that late pages of an abandoned one are ignored.
    number: u64,
    /// Number of nodes that have not sent all their pages.
    senders: usize,
    /// The received pages. Each has its sender, unless that has been asked for more.
    pages: VecDeque<(Option<NodeId>, Contents)>,
}

impl Snapshot {
    pub(super) fn is_active(&self) -> bool {
        self.senders > 0
    }
}

impl Home {
    /// Finds the owner of each page. The threads must be stopped.
    pub(super) fn freeze(&mut self, process: &mut Process, host: &mut dyn Host) -> Result<()> {
        loop {
            self.cache.freeze();
            self.snapshot.owners.clear();
            self.broadcast(|| ToNode::Freeze)?;
            self.run_until(process, host, None, |home, _| {
                Ok(home.snapshot.owners.len() == home.peers.len())
            })?;
            let counts = self.snapshot.owners.iter().map(|it| it.in_transit);
            if counts.sum::<i64>() + self.cache.freeze().in_transit == 0 {
                return Ok(());
            }
        }
    }

    pub(super) fn on_saved(&mut self, node: NodeId, number: u64, pages: Option<Contents>) {
        match pages {
            _ if number != self.snapshot.number => {}
            Some(pages) => self.snapshot.pages.push_back((Some(node), pages)),
            None => self.snapshot.senders -= 1,
        }
    }

    /// Asks for more pages although none have been taken. Otherwise, a thread could wait for room
    /// in its node's buffer while the home waits for that thread.
    pub(super) fn drain_senders(&mut self) -> Result<()> {
        let senders = self.snapshot.pages.iter_mut().filter_map(|it| it.0.take());
        (Vec::from_iter(senders).into_iter()).try_for_each(|it| self.send(it, ToNode::SendSaved))
    }
}

impl Process {
    /// Returns the pages that process `pid` lacks. The job must be paused.
    pub(crate) fn remote_pages(&self, pid: Pid) -> RemotePages {
        let home = self.home.iter().filter(|it| it.phase == Phase::Paused);
        let owners = home.filter(|it| it.memory.pid == pid);
        let owners = owners.flat_map(|it| &it.snapshot.owners);
        let mut pages = Vec::from_iter(owners.flat_map(|it| &it.pages));
        pages.sort_by_key(|it| it.0.block);
        let modified = pages.iter().flat_map(|it| it.0.with(it.1).ranges());
        RemotePages {
            all: pages.iter().flat_map(|it| it.0.ranges()).collect(),
            modified: modified.collect(),
        }
    }

    /// Takes a snapshot of some of the [remote pages](crate::Tracker::remote) of the paused job.
    /// Call this after every [scan](crate::Tracker::scan) that follows a capture.
    pub fn begin_remote_snapshot(&mut self, pages: &RangeSet) -> Result<()> {
        self.with_home(|home, _| {
            if home.phase != Phase::Paused {
                return Ok(());
            }
            let pages = Vec::from_iter(pages.iter().flat_map(Pages::covering));
            home.snapshot.number += 1;
            home.snapshot.senders = home.peers.len();
            let number = home.snapshot.number;
            home.broadcast(|| ToNode::Save(number, pages.clone()))?;
            (0..WINDOW).try_for_each(|_| home.broadcast(|| ToNode::SendSaved))
        })
    }

    /// Waits for more pages of the remote snapshot. Returns none at its end.
    pub fn read_remote_snapshot(&mut self, host: &mut dyn Host) -> Result<Vec<Contents>> {
        self.with_home(|home, process| {
            if home.snapshot.is_active() {
                home.run_until(process, host, None, |home, _| {
                    Ok(!home.snapshot.pages.is_empty() || !home.snapshot.is_active())
                })?;
            }
            home.drain_senders()?;
            Ok(home.snapshot.pages.drain(..).map(|it| it.1).collect())
        })
    }

    /// Discards the pages of the remote snapshot that have not been read.
    pub fn end_remote_snapshot(&mut self) -> Result<()> {
        self.with_home(|home, _| home.end_snapshot())
    }
}

impl Home {
    pub(super) fn end_snapshot(&mut self) -> Result<()> {
        let was_active = self.snapshot.is_active();
        self.snapshot.number += 1;
        (self.snapshot.senders, self.snapshot.pages) = Default::default();
        match was_active {
            true => self.broadcast(|| ToNode::EndSnapshot),
            false => Ok(()),
        }
    }
}
