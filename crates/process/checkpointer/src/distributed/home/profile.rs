//! Collects the measurements of the nodes for a [`Profile`].

use std::collections::BTreeMap;
use std::path::PathBuf;

use super::Home;
use super::peers::Peer;
use crate::distributed::message::ToNode;
use crate::distributed::{NodeProfile, Profile};
use crate::error::Result;
use crate::procfs::{self, Vma};
use crate::tracer::{Allocations, Host, ProcessTree};

impl Home {
    /// If profiling is enabled, fetches the page faults that the stopped nodes have recorded into
    /// each [`Peer`]. Also saves the process's mappings, to which the faults' addresses refer.
    pub(super) fn collect_profile(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<()> {
        if !self.options.is_profiling {
            return Ok(());
        }
        self.profiled_maps = procfs::maps(self.memory.pid)?;
        self.peers.ask_all(|| ToNode::GetProfile)?;
        self.serve_until(tree, host, |home| home.peers.have_all_answered())
    }

    /// Returns the nodes' measurements, with the mappings and `allocations` that name their
    /// addresses.
    pub(crate) fn take_profile(&mut self, allocations: Allocations) -> Profile {
        Profile {
            nodes: self.peers.iter_mut().map(take_node_profile).collect(),
            modules: modules(&self.profiled_maps),
            main_stack: self.memory.layout.stack.clone(),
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
