//! Tests of a station's checkpoint client: the requests that it sends to the leader and the shard
//! stores, and the outcome of each upload and load. This file builds the messages for the tests.

mod load;
mod random_operations;
mod upload;

use bytes::Bytes;
use plurix_protocol::Span;
use plurix_protocol::team::{
    CheckpointClient, CheckpointClientSettings, CheckpointCommand, CheckpointRequest, LinkId,
};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{Holder, ShardRef};
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, CheckpointBase, LocatedShard, ShardHeader, TeamCheckpointError,
    TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::message::{PageRange, ToStation};
use plurix_wire::{CommitNumber, HostId, PageNumber, Rank, TeamId};

const TEAM: TeamId = TeamId(8);
const EPOCH: u64 = 3;
const BASE: CommitNumber = CommitNumber(5);
const NUMBER: CommitNumber = CommitNumber(9);
const CHECKSUM: u64 = 77;
/// The failure timeout, in the unit of [`Time`].
const TIMEOUT: u64 = 1600;
/// The first two connections that a client opens to stores.
const LINKS: [LinkId; 2] = [LinkId(0), LinkId(1)];

/// Returns the settings of a station on the host of store "a".
fn settings() -> CheckpointClientSettings {
    CheckpointClientSettings {
        team: TEAM,
        rank: Rank(1),
        size: 4,
        host: host('a'),
        failure_timeout: Span(TIMEOUT),
        bulk_lanes: 4,
        published: Vec::new(),
        digest: None,
    }
}

fn host(store: char) -> HostId {
    HostId(store.into())
}

fn connected(settings: CheckpointClientSettings) -> CheckpointClient {
    let mut client = CheckpointClient::new(settings);
    client.on_connected();
    client
}

fn receive(client: &mut CheckpointClient, response: TeamCheckpointResponse) {
    let result = client.handle(ToStation::TeamCheckpoint(response));
    result.expect("the response was requested");
}

fn drain(client: &mut CheckpointClient) -> Vec<CheckpointCommand> {
    std::iter::from_fn(|| client.poll()).collect()
}

fn reconnect(client: &mut CheckpointClient) -> Vec<CheckpointCommand> {
    client.on_disconnected();
    client.on_connected();
    drain(client)
}

fn barrier(ordinal: u32) -> CheckpointBarrier {
    let base = CheckpointBase::Incremental(BASE);
    CheckpointBarrier { ordinal, base }
}

fn header(ordinal: u32) -> ShardHeader {
    ShardHeader {
        team: TEAM,
        epoch: EPOCH,
        ordinal,
        base: barrier(ordinal).base,
        rank: Rank(1),
        size: 4,
    }
}

fn shard() -> ShardRef {
    let (id, checksum) = (header(0).id(), CHECKSUM);
    ShardRef { id, checksum }
}

fn range(first: u32, count: u32) -> PageRange {
    PageRange::new(PageNumber(first), count)
}

fn pages(first: u32, count: u32) -> Pages {
    let (range, bytes) = (range(first, count), Bytes::new());
    Pages { range, bytes }
}

fn addresses(stores: &str) -> Vec<String> {
    stores.chars().map(String::from).collect()
}

fn upload(ordinal: u32) -> CheckpointRequest {
    CheckpointRequest::Upload {
        epoch: EPOCH,
        barrier: barrier(ordinal),
        state: TeamCheckpointState::default(),
    }
}

fn load(first: u32, count: u32) -> CheckpointRequest {
    let (checkpoint, range) = (BASE, range(first, count));
    let ranges = vec![range];
    CheckpointRequest::Load { checkpoint, ranges }
}

fn placed(ordinal: u32, stores: &str) -> TeamCheckpointResponse {
    let stores = addresses(stores);
    TeamCheckpointResponse::Placed { ordinal, stores }
}

fn committed(ordinal: u32, rewrite: &[PageRange]) -> TeamCheckpointResponse {
    TeamCheckpointResponse::Committed {
        ordinal,
        number: NUMBER,
        rewrite: rewrite.to_vec(),
    }
}

fn rejected(ordinal: u32) -> TeamCheckpointResponse {
    let reason = TeamCheckpointError::Aborted;
    TeamCheckpointResponse::Rejected { ordinal, reason }
}

/// Locates one shard with the pages 10 to 299 on `stores`.
fn located(stores: &str, is_final: bool) -> TeamCheckpointResponse {
    let holder = |store: char| Holder {
        address: store.into(),
        host: host(store),
    };
    let shards = vec![LocatedShard {
        shard: shard(),
        ranges: vec![range(10, 290)],
        holders: stores.chars().map(holder).collect(),
    }];
    TeamCheckpointResponse::Located { shards, is_final }
}
