//! Decides which shards may be deleted, and which pages are rewritten so that more shards can be.
//!
//! **Invariant**: a shard is deleted only if no state that the heap can return to refers to it.
//! Those states are the latest commit, any commit that a power failure or a leader change can make
//! the latest again, and the leader's heap checkpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use plurix_wire::message::PageRange;
use plurix_wire::message::shards::{ShardId, ShardRef};
use plurix_wire::mutant::{self, Mutant};
use plurix_wire::team_manifest::{LiveShard, page_count};
use plurix_wire::wal_record::Stamp;
use plurix_wire::{CommitNumber, TeamId};

use super::catalog::Catalog;
use crate::ConnectionId;
use crate::leader::context::Context;

/// A shard is compacted when at most this fraction of its pages is live. Compaction then never
/// copies more than it frees, and the shards take at most twice the space of their live pages.
const LIVE_FRACTION_MIN: u64 = 2;
/// That happens only while the team has a superseded page for this many live ones. A few cold pages
/// would otherwise move on forever, because each shard that takes them is soon superseded too.
const LIVE_PER_SUPERSEDED_MAX: u64 = 2;
/// Number of shards per station above which the smallest ones are compacted.
const SHARDS_PER_STATION_MAX: usize = 64;
/// The end of the range of commits of a retired shard that is live again.
const STILL_LIVE: CommitNumber = CommitNumber(u64::MAX);

/// The reasons to retain shards that are not part of a team's latest checkpoint.
#[derive(Debug, Clone, Default)]
pub(super) struct Retention {
    /// The shards that were superseded in this term, with the commits at which they were live. A
    /// shard has several ranges if its team has fallen back to the previous checkpoint.
    retired: BTreeMap<ShardRef, Vec<Range<CommitNumber>>>,
    /// Teams that have started their next checkpoint. They no longer retain the previous one, so
    /// that the disks need space for only two.
    released: BTreeSet<TeamId>,
    /// The shards that clients are reading, for example for a backup.
    pins: BTreeMap<ConnectionId, BTreeSet<ShardId>>,
    /// The connections of the page servers that are writing their final backup.
    pub(super) final_backups: BTreeSet<ConnectionId>,
    /// The positions of the heap checkpoints. `None` if another server may be the leader by now.
    pub(super) heap_checkpoints: Option<Vec<Stamp>>,
}

impl Retention {
    /// Records that commit `number` changed the shards of `team` from `before` to `after`.
    pub(super) fn on_commit(
        &mut self,
        team: TeamId,
        number: CommitNumber,
        before: &[LiveShard],
        after: &[LiveShard],
    ) {
        self.released.remove(&team);
        let live: BTreeSet<_> = after.iter().map(|it| it.shard).collect();
        for old in before.iter().filter(|it| !live.contains(&it.shard)) {
            let ranges = self.retired.entry(old.shard).or_default();
            let revived = ranges.pop_if(|range| range.end == STILL_LIVE);
            ranges.push(revived.map_or(old.added, |range| range.start)..number);
        }
        for shard in &live {
            if let Some(ranges) = self.retired.get_mut(shard)
                && ranges.last().is_some_and(|range| range.end != STILL_LIVE)
            {
                ranges.push(number..STILL_LIVE);
            }
        }
    }

    pub(super) fn release_previous(&mut self, team: TeamId) {
        self.released.insert(team);
    }

    /// Replaces the shards that `connection` protects from deletion.
    pub(super) fn pin(&mut self, connection: ConnectionId, shards: &[ShardRef]) {
        match shards {
            [] => self.pins.remove(&connection),
            _ => (self.pins).insert(connection, shards.iter().map(|it| it.id).collect()),
        };
    }

    /// Forgets the retired shards that are not needed and that no store `holds` any more.
    pub(super) fn prune(&mut self, holds: impl Fn(ShardRef) -> bool, cx: &Context) {
        if let Some(checkpoints) = &self.heap_checkpoints {
            self.retired
                .retain(|it, live| is_reachable(live, checkpoints, cx) || holds(*it));
        }
    }

    /// Returns a predicate for the shards that may be deleted, unless they are being uploaded.
    pub(super) fn garbage(
        &self,
        catalog: &Catalog,
        cx: &Context,
    ) -> impl Fn(ShardId) -> bool + use<> {
        let checkpoints = self.heap_checkpoints.as_deref().unwrap_or_default();
        let mut needed: BTreeSet<_> = self.pins.values().flatten().copied().collect();
        for (team, manifests) in catalog.iter() {
            let previous = manifests.previous.iter();
            let previous = previous.filter(|_| !self.released.contains(&team));
            let retained = previous.chain([&manifests.latest]);
            needed.extend(retained.flat_map(|it| &it.shards).map(|it| it.shard.id));
        }
        let mut retired = BTreeSet::new();
        for (shard, live) in &self.retired {
            match is_reachable(live, checkpoints, cx) || mutant::triggers(Mutant::KeepRetiredShard)
            {
                true => needed.insert(shard.id),
                false => retired.insert(shard.id),
            };
        }
        // Any other shard was never committed, or was superseded in an earlier term.
        let term = cx.log.stamp().term;
        let needs_earlier_terms = cx.log.term_start.is_none_or(|start| start > cx.stable())
            || checkpoints.iter().any(|position| position.term < term);
        let is_leader = self.heap_checkpoints.is_some();
        move |id| {
            let is_unused = retired.contains(&id) || id.term() == term || !needs_earlier_terms;
            is_leader && is_unused && !needed.contains(&id)
        }
    }
}

/// Returns whether the heap can return to one of the commits in `live`.
fn is_reachable(live: &[Range<CommitNumber>], checkpoints: &[Stamp], cx: &Context) -> bool {
    live.iter().any(|range| {
        let is_checkpointed = checkpoints.iter().any(|it| range.contains(&it.number));
        range.end > cx.stable() || is_checkpointed && !mutant::triggers(Mutant::DeleteNeededShard)
    })
}

/// Returns the live pages of the shards that a team of `stations` should compact.
///
/// The stations still have these pages in memory and add them to their next shards. Compaction
/// therefore needs no disk reads, and no agreement among the stores on a new set of files.
pub(super) fn pages_to_rewrite(shards: &[LiveShard], stations: usize) -> Vec<PageRange> {
    let live = |shard: &LiveShard| page_count(&shard.ranges);
    let superseded = |shard: &LiveShard| shard.pages.saturating_sub(live(shard));
    let all_live: u64 = shards.iter().map(live).sum();
    let all_superseded: u64 = shards.iter().map(superseded).sum();
    let wastes_space = all_superseded * LIVE_PER_SUPERSEDED_MAX >= all_live;

    let is_sparse = |shard: &LiveShard| live(shard) * LIVE_FRACTION_MIN <= shard.pages;
    let (mut compacted, mut others): (Vec<&LiveShard>, Vec<&LiveShard>) = shards
        .iter()
        .partition(|shard| wastes_space && is_sparse(shard));

    // If too many shards remain, also compact those with the fewest live pages.
    let excess = others
        .len()
        .saturating_sub(SHARDS_PER_STATION_MAX * stations);
    others.sort_by_cached_key(|shard| live(shard));
    compacted.extend(others.drain(..excess));
    compacted
        .into_iter()
        .flat_map(|shard| &shard.ranges)
        .copied()
        .collect()
}

#[cfg(test)]
mod tests {
    use plurix_wire::Rank;

    use super::*;

    #[test]
    fn a_shard_is_not_live_between_its_replacement_and_a_fallback() {
        let team = TeamId(1);
        let id = ShardId {
            team,
            epoch: 1,
            ordinal: 1,
            rank: Rank(0),
        };
        let shard = ShardRef { id, checksum: 0 };
        let live = [LiveShard {
            shard,
            added: CommitNumber(5),
            pages: 0,
            ranges: Vec::new(),
        }];
        let mut retention = Retention::default();
        retention.on_commit(team, CommitNumber(6), &live, &[]);
        retention.on_commit(team, CommitNumber(7), &[], &live);
        retention.on_commit(team, CommitNumber(8), &live, &live);
        retention.on_commit(team, CommitNumber(9), &live, &[]);
        let expected = [5..6, 7..9].map(|it| CommitNumber(it.start)..CommitNumber(it.end));
        assert_eq!(retention.retired[&shard], expected);
    }
}
