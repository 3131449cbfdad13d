//! Oracle: a committed team checkpoint survives the loss of any `replicas - 1` hosts with their
//! disks.
//!
//! - When a checkpoint commits, each new shard has been read back from the disks of `replicas`
//!   different hosts, or of all hosts that were available when it was placed.
//! - No shard is deleted while the heap can return to a checkpoint that has it.
//! - A shard is reported as lost only if faults have destroyed all of its copies.
//!
//! Source: the double checkpoint of Zheng, Shi and Kalé, "FTC-Charm++", IEEE Cluster 2004.

use std::collections::{BTreeMap, BTreeSet};

use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::ShardId;
use plurix_wire::team_manifest::Manifest;
use plurix_wire::{HostId, PageBytes, PageNumber};

use crate::oracle::{Result, Violation, require};

pub(crate) const ORACLE: &str = "shards";

/// Ground truth about the shards that the stores have written.
#[derive(Debug, Default)]
pub(crate) struct ShardModel {
    shards: BTreeMap<ShardId, Shard>,
    /// The shards whose last copy a fault has destroyed.
    lost: BTreeSet<ShardId>,
}

#[derive(Debug, Default)]
struct Shard {
    /// Number of hosts that must store the shard before its checkpoint commits.
    required: usize,
    /// The host of each store that has written the shard and was not ordered to delete it.
    holders: BTreeMap<usize, HostId>,
    contents: Vec<Pages>,
}

impl ShardModel {
    pub(crate) fn on_placed(&mut self, id: ShardId, required: usize) {
        self.shards.entry(id).or_default().required = required;
    }

    /// Records that `pages` were read back from the disk of `store`.
    pub(crate) fn on_stored(&mut self, id: ShardId, store: usize, host: HostId, pages: Vec<Pages>) {
        let shard = self.shards.entry(id).or_default();
        shard.holders.insert(store, host);
        shard.contents = pages;
    }

    pub(crate) fn on_deleted(&mut self, id: ShardId, store: usize) {
        self.shards.entry(id).or_default().holders.remove(&store);
    }

    pub(crate) fn on_lost(&mut self, id: ShardId) {
        self.lost.insert(id);
    }

    pub(crate) fn is_lost(&self, id: ShardId) -> bool {
        self.lost.contains(&id)
    }

    /// Returns whether faults have destroyed a shard of `manifest`.
    pub(crate) fn has_lost_shard(&self, manifest: Option<&Manifest>) -> bool {
        let mut shards = manifest.iter().flat_map(|manifest| &manifest.shards);
        shards.any(|live| self.is_lost(live.shard.id))
    }

    /// Checks a shard that the leader has reported as lost.
    pub(crate) fn check_lost(&self, id: ShardId) -> Result<()> {
        require!(
            self.is_lost(id),
            "shard {id} is reported as lost, but no fault has destroyed its last copy"
        );
        Ok(())
    }

    /// Checks the number of copies of a new shard whose checkpoint commits.
    pub(crate) fn check_committed(&self, id: ShardId) -> Result<()> {
        let shard = self.shards.get(&id);
        let hosts: BTreeSet<_> = shard.iter().flat_map(|it| it.holders.values()).collect();
        let (found, required) = (hosts.len(), shard.map_or(1, |shard| shard.required));
        require!(
            found >= required,
            "shard {id} is committed although it is on {found} of {required} hosts"
        );
        Ok(())
    }

    /// Returns the contents of `page` in the checkpoint of `manifest`, or `None` if it is zero.
    pub(crate) fn page(&self, manifest: &Manifest, page: PageNumber) -> Result<Option<&PageBytes>> {
        let mut shards = manifest.shards.iter();
        let Some(live) = shards.find(|it| it.ranges.iter().any(|range| range.contains(page)))
        else {
            return Ok(None);
        };
        let id = live.shard.id;
        let contents = self.shards.get(&id).into_iter().flat_map(|it| &it.contents);
        let found = contents.flat_map(Pages::iter).find(|(at, _)| *at == page);
        let missing = || Violation::new(ORACLE, format_args!("shard {id} lacks page {page}"));
        Ok(found.ok_or_else(missing)?.1)
    }
}
