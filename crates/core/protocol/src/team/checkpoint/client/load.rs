//! Loads pages of the checkpoint that the team resumed from.
//!
//! ```text
//!   waiting ── in no shard ──► loaded as zeros
//!     ▲  └──── a store holds its shard ──► read ──► loaded
//!     └─────── the read fails: drop that holder, and ask the leader again when none is left
//! ```
//!
//! **Invariant**: every requested page is waiting, or part of exactly one outstanding read, until
//! it has been loaded.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use plurix_wire::CommitNumber;
use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Pages, SERVED_PAGES_MAX};
use plurix_wire::message::shards::{Holder, ShardId, ShardRef, StoreRequest, group_into_reads};
use plurix_wire::message::team_checkpoint::{
    LocatedShard, TeamCheckpointError, TeamCheckpointRequest,
};
use plurix_wire::mutant::{self, Mutant};

use super::CheckpointCommand;
use super::links::{Expected, Lane, Links};
use crate::{Span, Time};

/// Maximum number of pages of a load that uses the [main lane](Lane::Main).
const SMALL_LOAD_PAGES: u64 = 64;
/// Number of times per failure timeout that the leader is asked for the holders of a shard.
const LOCATES_PER_TIMEOUT: u64 = 16;
/// Number of failure timeouts without a successful read after which the station gives up.
const TIMEOUTS_UNTIL_UNREACHABLE: u64 = 30;
/// The timeout of a read doubles at most this many times.
const BACK_OFF_STEPS_MAX: u32 = 3;

/// The pages that the station has requested.
#[derive(Debug, Clone, Default)]
pub(super) struct Loads {
    /// The checkpoint that the team resumed from.
    checkpoint: CommitNumber,
    /// The leader's latest answer to a `Locate` request.
    locations: Option<Locations>,
    /// Pages for which no holder is known.
    waiting: VecDeque<PageRange>,
    /// Whether a `Locate` request is outstanding on the current connection to the leader.
    is_locating: bool,
    /// When the holders are requested again, once some pages have run out of them.
    locate_at: Option<Time>,
    /// The last shard that could not be read, and the first tick since which no read has succeeded.
    failing: Option<(ShardId, Option<Time>)>,
    /// Number of connections that have failed since the last successful read.
    failed_links: u32,
}

#[derive(Debug, Clone)]
struct Locations {
    shards: BTreeMap<ShardId, (ShardRef, Vec<Holder>)>,
    /// The ranges of all shards, in ascending order.
    ranges: Vec<(PageRange, ShardId)>,
}

impl Loads {
    pub(super) fn needs_leader(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the time after which a store that has not answered a read is considered failed.
    pub(super) fn timeout(&self, failure_timeout: Span) -> Span {
        let factor = 1 << self.failed_links.min(BACK_OFF_STEPS_MAX);
        Span(failure_timeout.0.saturating_mul(factor))
    }

    pub(super) fn request(
        &mut self,
        checkpoint: CommitNumber,
        ranges: &[PageRange],
        links: &mut Links,
    ) {
        self.checkpoint = checkpoint;
        self.read(ranges, links);
        if self.locations.is_none() {
            self.locate(links);
        }
    }

    pub(super) fn on_leader_connected(&mut self, links: &mut Links) {
        self.is_locating &= mutant::triggers(Mutant::ForgetLoad);
        self.locate(links);
    }

    pub(super) fn on_located(
        &mut self,
        shards: Vec<LocatedShard>,
        is_final: bool,
        links: &mut Links,
    ) {
        self.is_locating = false;
        let mut ranges = Vec::new();
        let shards = shards.into_iter().map(|located| {
            let id = located.shard.id;
            ranges.extend(located.ranges.iter().map(|range| (*range, id)));
            (id, (located.shard, located.holders))
        });
        let shards = shards.collect();
        ranges.sort_unstable_by_key(|(range, _)| range.first);
        self.locations = Some(Locations { shards, ranges });
        for range in std::mem::take(&mut self.waiting) {
            self.read(&[range], links);
        }
        if let Some((shard, _)) = self.failing.filter(|_| is_final && self.needs_leader()) {
            let lost = TeamCheckpointError::ShardLost(shard);
            links.emit(CheckpointCommand::Unavailable(lost));
        }
    }

    pub(super) fn on_loaded(&mut self, pages: Vec<Pages>, links: &mut Links) {
        self.failing.take_if(|_| self.waiting.is_empty());
        self.failed_links = 0;
        for pages in pages {
            links.emit(CheckpointCommand::Loaded(pages));
        }
    }

    /// Repeats a read of `shard` that the store at `address` has failed, with another holder.
    pub(super) fn on_read_failed(
        &mut self,
        address: &str,
        shard: ShardId,
        ranges: &[PageRange],
        links: &mut Links,
    ) {
        let locations = self.locations.as_mut();
        if let Some((_, holders)) = locations.and_then(|it| it.shards.get_mut(&shard)) {
            holders.retain(|holder| holder.address != address);
        }
        self.read(ranges, links);
    }

    /// Stops reading from the store at `address`, whose connection has failed during a read.
    pub(super) fn on_store_failed(&mut self, address: &str) {
        self.failed_links += 1;
        let locations = self.locations.iter_mut();
        for (_, holders) in locations.flat_map(|it| it.shards.values_mut()) {
            holders.retain(|holder| holder.address != address);
        }
    }

    pub(super) fn tick(&mut self, now: Time, links: &mut Links) {
        let Span(timeout) = links.settings.failure_timeout;
        if self.needs_leader() && !self.is_locating {
            let pause = Span(timeout / LOCATES_PER_TIMEOUT);
            if now >= *self.locate_at.get_or_insert(now + pause) {
                self.locate(links);
            }
        }
        if let Some((shard, since)) = &mut self.failing {
            // An outage of the leader has its own timeout.
            since.take_if(|_| !links.is_leader_connected);
            let waited = now.since(*since.get_or_insert(now));
            if waited.0 > timeout.saturating_mul(TIMEOUTS_UNTIL_UNREACHABLE) {
                let unreachable = TeamCheckpointError::ShardUnreachable(*shard);
                links.emit(CheckpointCommand::Unavailable(unreachable));
                self.failing = None;
            }
        }
    }

    fn locate(&mut self, links: &mut Links) {
        if self.needs_leader() && !self.is_locating && links.is_leader_connected {
            (self.is_locating, self.locate_at) = (true, None);
            let team = links.settings.team;
            let checkpoint = self.checkpoint;
            links.send_to_leader(TeamCheckpointRequest::Locate { team, checkpoint });
        }
    }

    /// Reads each part of `requested` from a holder of its shard, or adds the part to `waiting`.
    ///
    /// Incremental checkpoints scatter a range over many shards. The parts in each shard are
    /// requested together, so that its store can read them with few accesses to the disk.
    fn read(&mut self, requested: &[PageRange], links: &mut Links) {
        let Some(Locations { shards, ranges }) = &self.locations else {
            return self.waiting.extend(requested);
        };
        let load_zeros = |links: &mut Links, first: u64, end: u64| {
            if let Some(range) = PageRange::between(first, end) {
                let bytes = Bytes::new();
                links.emit(CheckpointCommand::Loaded(Pages { range, bytes }));
            }
        };
        let mut parts_by_shard = BTreeMap::<ShardId, Vec<PageRange>>::new();
        for &range in requested {
            let mut next = u64::from(range.first.0);
            let following = ranges[ranges.partition_point(|(it, _)| it.end() <= next)..].iter();
            for (part, id) in following.map_while(|(it, id)| Some((it.intersection(range)?, *id))) {
                load_zeros(links, next, part.first.0.into());
                next = part.end();
                parts_by_shard.entry(id).or_default().push(part);
            }
            load_zeros(links, next, range.end());
        }

        let pages: u64 = requested.iter().map(|it| u64::from(it.count)).sum();
        let is_small = pages <= SMALL_LOAD_PAGES;
        for (id, parts) in parts_by_shard {
            let (shard, holders) = &shards[&id];
            if holders.is_empty() {
                self.failing = Some((id, self.failing.and_then(|(_, since)| since)));
                self.waiting.extend(parts);
                continue;
            }
            for read in group_into_reads(parts) {
                let (holder, bulk_lane) = choose_holder(holders, read[0], links);
                let link = links.open(
                    &holder.address,
                    if is_small { Lane::Main } else { bulk_lane },
                );
                let request = StoreRequest::Read(*shard, read.clone());
                links.send(link, request, Some(Expected::Read(id, read)));
            }
        }
    }
}

/// Returns the holder and the bulk lane for a read that starts with `first`. A holder on this host
/// is preferred. Otherwise consecutive reads are striped over all `holders`.
fn choose_holder<'a>(holders: &'a [Holder], first: PageRange, links: &Links) -> (&'a Holder, Lane) {
    let stripe = (first.first.0 / SERVED_PAGES_MAX) as usize;
    let (holder, index_at_holder) = match holders.iter().find(|it| it.host == links.settings.host) {
        Some(local) => (local, stripe),
        None => (&holders[stripe % holders.len()], stripe / holders.len()),
    };
    let lane = index_at_holder % links.settings.bulk_lanes;
    (holder, Lane::Bulk(lane))
}
