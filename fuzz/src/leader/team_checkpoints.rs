//! Generates team checkpoint requests and store reports in any order and on any connection, and
//! checks the responses.

use bytes::Bytes;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{ShardRef, StoreOrders, StoreReport};
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, ShardHeader, ShardSummary, TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{IncarnationTag, PageRange, ToLeader};
use plurix_wire::{CommitNumber, Generation, HostId, PAGE_BYTES, PageNumber, Rank, TeamId};

use super::model::Link;
use super::{PAGES, WEAK_PAGES, World};
use crate::input::Input;

impl World {
    pub(super) fn team_checkpoint_request(&self, input: &mut Input<'_>, link: &Link) -> ToLeader {
        let team = TeamId(input.below(2) as u64);
        let newest = self.history.newest();
        let request = match input.below(9) {
            0 => TeamCheckpointRequest::GetLatest(team),
            1 => TeamCheckpointRequest::Locate {
                team,
                checkpoint: CommitNumber(input.near(newest)),
            },
            2 => TeamCheckpointRequest::AbortShard(self.shard_header(team, input)),
            3 | 4 => TeamCheckpointRequest::BeginShard {
                header: self.shard_header(team, input),
                host: HostId(input.below(3) as u64),
                avoid: (0..input.below(2)).map(|_| store_address(input)).collect(),
            },
            5 | 6 => {
                let range = weak_range(input);
                let bytes = match input.rarely(4) || range.count > WEAK_PAGES {
                    true => Bytes::new(),
                    false => vec![input.byte(); range.count as usize * PAGE_BYTES].into(),
                };
                TeamCheckpointRequest::Pages(Pages { range, bytes })
            }
            7 if input.rarely(4) => return ToLeader::PinShards(self.shards(input)),
            7 => return ToLeader::StoreReport(Box::new(self.store_report(input))),
            _ => TeamCheckpointRequest::EndShard(ShardSummary {
                state: vec![input.byte()],
                ranges: (0..input.below(3)).map(|_| weak_range(input)).collect(),
                zeros: Vec::from_iter(input.rarely(4).then(|| weak_range(input))),
                checksum: input.near(0),
                snooped_pages: input.rarely(4).then(|| input.near(1)),
            }),
        };
        ToLeader::TeamCheckpoint(
            IncarnationTag::new(
                self.pick_incarnation(input, link),
                Generation(input.near(u64::from(self.generation.0)) as u32),
            ),
            request,
        )
    }

    fn store_report(&self, input: &mut Input<'_>) -> StoreReport {
        StoreReport {
            address: store_address(input),
            host: HostId(input.below(3) as u64),
            shards: self.shards(input),
            corrupt: self.shards(input).iter().map(|shard| shard.id).collect(),
            bytes: input.near(0),
            is_unwritable: input.rarely(4),
            is_draining: input.rarely(4),
        }
    }

    /// Returns some of the shards that manifests refer to, and possibly one that they do not.
    fn shards(&self, input: &mut Input<'_>) -> Vec<ShardRef> {
        let manifests = self.leader.team_manifests().map(|(_, it)| it);
        let manifests = manifests.flat_map(|it| it.previous.iter().chain([&it.latest]));
        let known = manifests.flat_map(|it| &it.shards).map(|live| live.shard);
        let mut shards: Vec<_> = known.filter(|_| !input.rarely(4)).collect();
        if input.rarely(2) {
            let id = self.shard_header(TeamId(0), input).id();
            let checksum = input.near(0);
            shards.push(ShardRef { id, checksum });
        }
        shards
    }

    /// Checks that no shard of a team's latest checkpoint is deleted, and that only those are
    /// copied.
    pub(super) fn check_store_orders(&self, orders: &StoreOrders) {
        // The report may have let a checkpoint commit after the leader computed the orders.
        if self.leader.last_commit().0 == self.history.newest() {
            let manifests = self.leader.team_manifests();
            let live = manifests.flat_map(|(_, it)| &it.latest.shards);
            let live: Vec<_> = live.map(|it| it.shard).collect();
            assert!(live.iter().all(|it| !orders.delete.contains(&it.id)));
            assert!(orders.copy.iter().all(|it| live.contains(&it.shard)));
        }
    }

    fn shard_header(&self, team: TeamId, input: &mut Input<'_>) -> ShardHeader {
        let checkpoint = CommitNumber(input.near(self.history.newest()));
        ShardHeader {
            team,
            epoch: input.near(self.epoch),
            ordinal: input.below(3) as u32,
            base: match input.below(2) {
                0 => CheckpointBase::Cumulative(CommitNumber(0)),
                _ => CheckpointBase::Incremental(checkpoint),
            },
            rank: Rank(input.below(3) as u16),
            size: 1 + input.below(2) as u16,
        }
    }

    pub(super) fn check_team_checkpoint_response(&mut self, response: &TeamCheckpointResponse) {
        let newest = CommitNumber(self.history.newest());
        match response {
            TeamCheckpointResponse::Latest { epoch, checkpoint } => {
                self.epoch = *epoch;
                assert!(
                    checkpoint
                        .as_ref()
                        .is_none_or(|checkpoint| checkpoint.number <= newest)
                );
            }
            TeamCheckpointResponse::Located { shards, .. } => {
                let ranges = shards.iter().flat_map(|shard| &shard.ranges);
                let mut pages: Vec<_> = ranges.flat_map(|range| range.pages()).collect();
                pages.sort_unstable();
                assert!(pages.is_sorted_by(|a, b| a < b), "a page is in two shards");
                let is_in_heap = |page: &PageNumber| page.0 < PAGES + WEAK_PAGES;
                assert!(pages.iter().all(is_in_heap), "page outside the heap");
            }
            TeamCheckpointResponse::Placed { stores, .. } => assert!(!stores.is_empty()),
            TeamCheckpointResponse::Committed { number, .. } => {
                assert!(*number <= self.durable(), "the checkpoint is not on disk");
            }
            TeamCheckpointResponse::Rejected { .. }
            | TeamCheckpointResponse::Retry
            | TeamCheckpointResponse::Fatal(_)
            | TeamCheckpointResponse::Pong
            | TeamCheckpointResponse::Discarded { .. } => {}
        }
    }
}

fn store_address(input: &mut Input<'_>) -> String {
    input.below(3).to_string()
}

/// Returns a range of the pages reserved for team checkpoints. It may extend beyond the heap.
fn weak_range(input: &mut Input<'_>) -> PageRange {
    let first = u64::from(PAGES) + input.below(WEAK_PAGES as usize) as u64;
    let first = input.near(first) as u32;
    let count = input.near(1) as u32;
    PageRange::new(PageNumber(first.max(PAGES)), count)
}
