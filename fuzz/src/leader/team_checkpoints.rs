//! Generates team checkpoint requests in any order and on any connection, and checks the responses.

use bytes::Bytes;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, PageDigests, ShardHeader, TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{IncarnationTag, PageRange, ToLeader};
use plurix_wire::{CommitNumber, Digest, Generation, PAGE_BYTES, PageNumber, Rank, TeamId};

use super::model::Link;
use super::{PAGES, WEAK_PAGES, World};
use crate::input::Input;

impl World {
    pub(super) fn team_checkpoint_request(&self, input: &mut Input<'_>, link: &Link) -> ToLeader {
        let team = TeamId(input.below(2) as u64);
        let newest = self.history.newest();
        let request = match input.below(9) {
            0 => TeamCheckpointRequest::GetLatest(team),
            1 => TeamCheckpointRequest::Load {
                team,
                checkpoint: CommitNumber(input.near(newest)),
                range: weak_range(input),
            },
            2 => TeamCheckpointRequest::AbortShard(self.shard_header(team, input)),
            3 | 4 => TeamCheckpointRequest::BeginShard(self.shard_header(team, input)),
            5 | 6 => {
                let range = weak_range(input);
                let bytes = match input.rarely(4) || range.count > WEAK_PAGES {
                    true => Bytes::new(),
                    false => vec![input.byte(); range.count as usize * PAGE_BYTES].into(),
                };
                TeamCheckpointRequest::Pages(Pages { range, bytes })
            }
            7 => {
                let range = weak_range(input);
                let digests = vec![Digest([input.byte(); 32]); input.near(1).min(4) as usize];
                TeamCheckpointRequest::Digests(vec![PageDigests { range, digests }])
            }
            _ => TeamCheckpointRequest::EndShard {
                state: vec![input.byte()],
            },
        };
        ToLeader::TeamCheckpoint(
            IncarnationTag::new(
                self.pick_incarnation(input, link),
                Generation(input.near(u64::from(self.generation.0)) as u32),
            ),
            request,
        )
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
            TeamCheckpointResponse::Pages(pages) => {
                let end = u64::from(pages.range.first.0) + u64::from(pages.range.count);
                assert!(
                    end <= u64::from(PAGES + WEAK_PAGES),
                    "page outside the heap"
                );
            }
            TeamCheckpointResponse::Missing(ranges) => {
                let mut pages = ranges.iter().copied().flat_map(PageRange::pages);
                assert!(
                    pages.all(|page| page.0 < PAGES + WEAK_PAGES),
                    "page outside the heap"
                );
            }
            TeamCheckpointResponse::Committed(number) => {
                assert!(*number <= newest, "the checkpoint is not in the WAL")
            }
            TeamCheckpointResponse::Rejected(_)
            | TeamCheckpointResponse::Fatal(_)
            | TeamCheckpointResponse::Pong
            | TeamCheckpointResponse::Discarded { .. } => {}
        }
    }
}

/// Returns a range of the pages reserved for team checkpoints. It may extend beyond the heap.
fn weak_range(input: &mut Input<'_>) -> PageRange {
    let first = u64::from(PAGES) + input.below(WEAK_PAGES as usize) as u64;
    let first = input.near(first) as u32;
    let count = input.near(1) as u32;
    PageRange::new(PageNumber(first.max(PAGES)), count)
}
