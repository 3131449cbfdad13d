//! Collects the measurements of the nodes for a [`Profile`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::peers::{Peer, Peers};
use crate::distributed::layout::Layout;
use crate::distributed::message::ToNode;
use crate::distributed::{NodeProfile, Profile};
use crate::error::Result;
use crate::procfs::{self, Vma};
use crate::sys::Pid;
use crate::tracer::Allocations;

/// Asks the nodes for their page faults, and keeps the mappings to which those faults refer.
#[derive(Debug, Default)]
pub(super) struct ProfileCollector {
    /// The program's mappings when the nodes' page faults were last collected.
    maps: Vec<Vma>,
}

impl ProfileCollector {
    /// Saves the mappings of process `pid`, and asks the stopped nodes for their recorded page
    /// faults. The event loop stores each answer in its [`Peer`].
    pub(super) fn request(&mut self, pid: Pid, peers: &mut Peers) -> Result<()> {
        self.maps = procfs::maps(pid)?;
        peers.ask_all(|| ToNode::GetProfile)
    }

    /// Returns the nodes' measurements, with the mappings and `allocations` that name their
    /// addresses.
    pub(super) fn take(
        &self,
        peers: &mut Peers,
        layout: &Layout,
        allocations: Allocations,
    ) -> Profile {
        Profile {
            nodes: peers.iter_mut().map(take_node_profile).collect(),
            modules: modules(&self.maps),
            main_stack: layout.stack.clone(),
            allocations,
        }
    }
}

/// Returns a node's part of the profile: how its threads have spent their time, and its recorded
/// page faults, which are removed from `peer`.
fn take_node_profile(peer: &mut Peer) -> NodeProfile {
    // A node counts a futex wait as `synchronizing`, and learns only afterwards whether the thread
    // was waiting for a lock. Move the time of such waits to `locking`.
    let mut usage = peer.report.usage;
    let lock_waits = usage.lock_waits.min(usage.synchronizing);
    usage.synchronizing -= lock_waits;
    usage.locking += lock_waits;
    NodeProfile {
        name: peer.name.clone(),
        usage,
        pages: std::mem::take(&mut peer.pages),
    }
}

/// Returns the paths of the mapped files that contain code, by their lowest address.
fn modules(maps: &[Vma]) -> BTreeMap<u64, PathBuf> {
    let is_code = |vma: &&Vma| vma.inode != 0 && vma.protection & libc::PROT_EXEC != 0;
    let modules = maps.iter().filter(is_code).filter_map(|code| {
        let first = maps.iter().find(|vma| vma.name == code.name)?;
        let path = procfs::strip_deleted(&first.name).unwrap_or(&first.name);
        Some((first.range.start, path.to_owned()))
    });
    modules.collect()
}
