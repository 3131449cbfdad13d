//! Tests of a station's checkpoint client: the requests that it sends to the leader and the shard
//! stores, and the outcome of each upload and load.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use CheckpointCommand::{Close, Connect, Loaded, Rewrite, SendToStore, StoreFailed, Unavailable};
use bytes::Bytes;
use plurix_protocol::team::{
    CheckpointClient, CheckpointClientSettings, CheckpointCommand, CheckpointRequest, LinkId,
};
use plurix_protocol::{Span, Time};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{Holder, PageDigests, ShardRef, StoreRequest, StoreResponse};
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, CheckpointBase, LocatedShard, ShardHeader, ShardSummary,
    TeamCheckpointError, TeamCheckpointRequest, TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::message::{PageRange, ToStation};
use plurix_wire::{CommitNumber, Digest, HostId, PAGE_BYTES, PageNumber, Rank, TeamId};
use proptest::prelude::*;

const TEAM: TeamId = TeamId(8);
const EPOCH: u64 = 3;
const BASE: CommitNumber = CommitNumber(5);
const NUMBER: CommitNumber = CommitNumber(9);
const CHECKSUM: u64 = 77;
/// The failure timeout, in the unit of [`Time`].
const TIMEOUT: u64 = 1600;
/// The first two connections that a client opens to stores.
const LINKS: [LinkId; 2] = [LinkId(0), LinkId(1)];
const LOCATE: CheckpointCommand = CheckpointCommand::Send(TeamCheckpointRequest::Locate {
    team: TEAM,
    checkpoint: BASE,
});

/// Returns the settings of a station on the host of store "a".
fn settings() -> CheckpointClientSettings {
    CheckpointClientSettings {
        team: TEAM,
        rank: Rank(1),
        size: 4,
        host: host('a'),
        failure_timeout: Span(TIMEOUT),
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

/// Returns a client whose first shard is placed on `stores`, which has one letter per address.
fn uploading(settings: CheckpointClientSettings, stores: &str) -> CheckpointClient {
    let mut client = connected(settings);
    client.submit(upload(1));
    receive(&mut client, placed(1, stores));
    drain(&mut client);
    client
}

/// Returns a client that has sent the first pages of its shard, and a ping, to "a" and "b".
fn started() -> CheckpointClient {
    let mut client = uploading(settings(), "ab");
    client.on_collected(Some((vec![pages(0, 256)], false)));
    drain(&mut client);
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
    CheckpointRequest::Load { checkpoint, range }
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

fn begin(ordinal: u32, avoid: &str) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::BeginShard {
        header: header(ordinal),
        host: host('a'),
        avoid: addresses(avoid),
    })
}

fn abort(ordinal: u32) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::AbortShard(header(ordinal)))
}

fn finished(ordinal: u32, commit: Option<CommitNumber>) -> CheckpointCommand {
    CheckpointCommand::Finished {
        barrier: barrier(ordinal),
        commit,
        snooped_pages: 0,
    }
}

fn read(link: LinkId, first: u32, count: u32) -> CheckpointCommand {
    SendToStore(link, StoreRequest::Read(shard(), range(first, count)))
}

#[test]
fn shard_is_reported_once_all_stores_have_it() {
    let mut client = CheckpointClient::new(CheckpointClientSettings {
        published: vec![range(1, 2)],
        ..settings()
    });
    assert!(client.is_idle());
    client.submit(upload(1));
    assert!(!client.is_idle(), "the client needs a connection");
    client.on_connected();
    assert_eq!(drain(&mut client), [begin(1, "")]);
    assert_eq!(client.wants_pages(), None, "the shard is not placed");
    receive(&mut client, placed(1, "ab"));
    assert_eq!(client.wants_pages(), Some(barrier(1)));
    client.on_collected(Some((vec![pages(0, 2)], true)));
    assert_eq!(client.wants_pages(), None);

    let published = TeamCheckpointRequest::Pages(pages(1, 1));
    let mut expected = vec![CheckpointCommand::Send(published)];
    for (link, address) in LINKS.into_iter().zip(addresses("ab")) {
        expected.push(Connect(link, address));
        expected.push(SendToStore(link, StoreRequest::Begin(header(1).id())));
        expected.push(SendToStore(link, StoreRequest::Pages(pages(0, 2))));
    }
    expected.extend(LINKS.map(|link| SendToStore(link, StoreRequest::Finish { pages: 2 })));
    assert_eq!(drain(&mut client), expected);
    client.handle_store(LINKS[0], StoreResponse::Stored(CHECKSUM));
    assert_eq!(drain(&mut client), []);
    client.handle_store(LINKS[1], StoreResponse::Stored(CHECKSUM));
    let end = TeamCheckpointRequest::EndShard(ShardSummary {
        ranges: vec![range(0, 2)],
        checksum: CHECKSUM,
        ..ShardSummary::default()
    });
    assert_eq!(drain(&mut client), [CheckpointCommand::Send(end)]);

    receive(&mut client, committed(1, &[range(7, 1)]));
    let expected = [Rewrite(vec![range(7, 1)]), finished(1, Some(NUMBER))];
    client.on_disconnected();
    assert_eq!(drain(&mut client), expected, "results survive a disconnect");
    assert!(client.is_idle());
}

#[test]
fn coordinator_sends_its_state_and_an_empty_shard_needs_no_store() {
    let rank = Rank(0);
    let mut client = uploading(CheckpointClientSettings { rank, ..settings() }, "ab");
    client.on_collected(Some((Vec::new(), true)));
    let end = TeamCheckpointRequest::EndShard(ShardSummary {
        state: TeamCheckpointState::default().to_bytes(),
        ..ShardSummary::default()
    });
    assert_eq!(drain(&mut client), [CheckpointCommand::Send(end)]);
}

#[test]
fn only_an_unstarted_shard_survives_a_reconnect() {
    assert_eq!(reconnect(&mut uploading(settings(), "a")), [begin(1, "")]);
    let mut client = started();
    let [first, second] = LINKS.map(|link| SendToStore(link, StoreRequest::Cancel));
    let expected = [first, second, abort(1), finished(1, None)];
    assert_eq!(reconnect(&mut client), expected);
    // The abort is repeated, because the next connection may go to a different page server.
    assert_eq!(reconnect(&mut client), [abort(1)]);
    client.submit(upload(2));
    assert_eq!(reconnect(&mut client), [begin(2, "")]);
}

#[test]
fn rejected_shard_is_aborted_only_on_the_next_connection() {
    let mut client = uploading(settings(), "a");
    receive(&mut client, rejected(1));
    assert_eq!(drain(&mut client), [finished(1, None)]);
    assert_eq!(reconnect(&mut client), [abort(1)]);
}

#[test]
fn stale_and_unsolicited_responses_have_no_effect() {
    let mut client = started();
    client.on_collected(None);
    client.submit(upload(2));
    assert_eq!(drain(&mut client).pop(), Some(begin(2, "")));
    for response in [placed(1, "a"), rejected(1), committed(1, &[])] {
        receive(&mut client, response);
    }
    client.handle_store(LINKS[0], StoreResponse::Failed(String::new()));
    let retry = ToStation::TeamCheckpoint(TeamCheckpointResponse::Retry);
    assert!(client.handle(retry).is_err() && client.handle(ToStation::Stopping).is_err());
    assert_eq!((drain(&mut client), client.wants_pages()), (vec![], None));
    receive(&mut client, placed(2, "a"));
    assert_eq!(client.wants_pages(), Some(barrier(2)));
}

#[test]
fn only_store_gets_more_time_if_it_is_always_slow() {
    let (mut client, mut now) = (connected(settings()), 0);
    for (ordinal, timeouts) in (1..).zip([5, 5, 10, 20]) {
        client.submit(upload(ordinal));
        receive(&mut client, placed(ordinal, "a"));
        client.on_collected(Some((vec![pages(0, 2)], true)));
        client.tick(Time(now));
        drain(&mut client);
        now += timeouts * TIMEOUT + 1;
        client.tick(Time(now - 1));
        assert_eq!(drain(&mut client), []);
        client.tick(Time(now));
        assert!(drain(&mut client).ends_with(&[finished(ordinal, None)]));
    }
}

#[test]
fn failed_store_ends_the_upload_and_is_avoided_for_some_checkpoints() {
    let faults: [fn(&mut CheckpointClient); 4] = [
        |client| client.on_store_closed(LINKS[1], "reset"),
        |client| client.handle_store(LINKS[1], StoreResponse::Failed("full".to_owned())),
        |client| client.handle_store(LINKS[1], StoreResponse::Stored(CHECKSUM + 1)),
        |client| {
            client.tick(Time(0));
            client.tick(Time(5 * TIMEOUT));
            assert_eq!(drain(client), [], "a sync may take this long");
            client.tick(Time(5 * TIMEOUT + 1));
        },
    ];
    for fault in faults {
        let mut client = uploading(settings(), "ab");
        client.on_collected(Some((vec![pages(0, 2)], true)));
        client.handle_store(LINKS[0], StoreResponse::Stored(CHECKSUM));
        drain(&mut client);
        fault(&mut client);
        let commands = drain(&mut client);
        let names_b =
            matches!(&commands[..], [.., StoreFailed { address, .. }, _, _] if address == "b");
        assert!(names_b, "{commands:?}");
        assert!(commands.ends_with(&[abort(1), finished(1, None)]));
        for ordinal in 2..=10 {
            client.submit(upload(ordinal));
            let avoid = if ordinal < 10 { "b" } else { "" };
            assert_eq!(drain(&mut client), [begin(ordinal, avoid)]);
        }
    }
}

#[test]
fn slowest_store_limits_the_data_in_flight() {
    let mut client = started();
    let mut batches = 1;
    while client.wants_pages().is_some() {
        client.handle_store(LINKS[0], StoreResponse::Done);
        client.on_collected(Some((vec![pages(batches * 256, 256)], false)));
        batches += 1;
        assert!(batches < 100, "the second store does not limit the upload");
    }
    client.handle_store(LINKS[1], StoreResponse::Done);
    assert_eq!(client.wants_pages(), Some(barrier(1)));
}

#[test]
fn stalled_upload_finishes_only_when_the_leader_and_the_stores_answer() {
    let mut client = started();
    client.handle_store(LINKS[0], StoreResponse::Done);
    client.submit(CheckpointRequest::Abandon(barrier(1)));
    receive(&mut client, rejected(1));
    assert_eq!(drain(&mut client), [abort(1)]);
    assert_eq!(client.wants_pages(), None);
    client.handle_store(LINKS[1], StoreResponse::Done);
    assert_eq!(drain(&mut client).pop(), Some(finished(1, None)));
    client.submit(upload(2));
    assert_eq!(drain(&mut client), [begin(2, "b")]);
}

#[test]
fn digests_are_sent_first_and_only_missing_pages_follow() {
    let mut settings = settings();
    settings.digest = Some(|bytes| Digest([bytes[0]; 32]));
    let mut client = uploading(settings, "a");
    let filled = |first, values: &[u8]| Pages {
        range: range(first, values.len() as u32),
        bytes: values.iter().flat_map(|it| [*it; PAGE_BYTES]).collect(),
    };
    let send = |request| SendToStore(LINKS[0], request);
    client.on_collected(Some((vec![filled(4, &[1, 2, 3]), pages(20, 2)], true)));
    let digests = StoreRequest::Digests(vec![PageDigests {
        range: range(4, 3),
        digests: [1, 2, 3].map(|value| Digest([value; 32])).to_vec(),
    }]);
    let expected = [StoreRequest::Pages(pages(20, 2)), digests].map(send);
    assert_eq!(drain(&mut client)[2..], expected);

    let missing = StoreResponse::Missing(vec![range(4, 1), range(6, 1)]);
    client.handle_store(LINKS[0], missing);
    let [first, second] = [filled(4, &[1]), filled(6, &[3])].map(StoreRequest::Pages);
    let expected = [first, second, StoreRequest::Finish { pages: 5 }].map(send);
    assert_eq!(drain(&mut client), expected);
    client.handle_store(LINKS[0], StoreResponse::Stored(CHECKSUM));
    receive(&mut client, committed(1, &[]));
    let finished = CheckpointCommand::Finished {
        barrier: barrier(1),
        commit: Some(NUMBER),
        snooped_pages: 1,
    };
    assert_eq!(drain(&mut client).pop(), Some(finished));
}

#[test]
fn pages_are_read_from_the_own_host_or_else_from_all_holders() {
    for (stores, expected) in [("ba", "a"), ("bc", "bc")] {
        let mut client = connected(settings());
        client.submit(load(8, 294));
        assert_eq!(drain(&mut client), [LOCATE]);
        assert_eq!(reconnect(&mut client), [LOCATE]);
        receive(&mut client, located(stores, false));
        let (mut used, mut zeros, mut stored) = (String::new(), Vec::new(), Vec::new());
        for command in drain(&mut client) {
            match command {
                Connect(_, address) => used += &address,
                Loaded(pages) => zeros.push(pages),
                SendToStore(_, StoreRequest::Read(_, range)) => stored.extend(range.pages()),
                other => panic!("{other:?}"),
            }
        }
        assert_eq!(used, expected);
        assert_eq!(zeros, [pages(8, 2), pages(300, 2)]);
        assert_eq!(PageRange::coalesce(stored), [range(10, 290)]);
    }
}

#[test]
fn failed_read_is_repeated_with_another_holder() {
    let faults: [fn(&mut CheckpointClient); 4] = [
        |client| client.on_store_closed(LINKS[0], "reset"),
        |client| client.handle_store(LINKS[0], StoreResponse::Failed("corrupt".to_owned())),
        |client| client.handle_store(LINKS[0], StoreResponse::Pages(pages(11, 2))),
        |client| {
            client.tick(Time(0));
            client.tick(Time(TIMEOUT + 1));
            assert_eq!(client.poll(), Some(Close(LINKS[0])));
        },
    ];
    for fault in faults {
        let mut client = connected(settings());
        client.submit(load(10, 2));
        receive(&mut client, located("ab", true));
        assert_eq!(drain(&mut client).pop(), Some(read(LINKS[0], 10, 2)));
        fault(&mut client);
        let commands = drain(&mut client);
        assert!(commands.contains(&read(LINKS[1], 10, 2)), "{commands:?}");
        client.handle_store(LINKS[1], StoreResponse::Pages(pages(10, 2)));
        assert_eq!(drain(&mut client), [Loaded(pages(10, 2))]);
    }
}

#[test]
fn shard_without_holders_is_lost_once_the_leader_stops_waiting() {
    let mut client = connected(settings());
    client.submit(load(10, 2));
    drain(&mut client);
    receive(&mut client, located("", false));
    client.tick(Time(0));
    assert_eq!(drain(&mut client), []);
    client.tick(Time(TIMEOUT));
    assert_eq!(drain(&mut client), [LOCATE]);
    receive(&mut client, located("", true));
    let lost = TeamCheckpointError::ShardLost(shard().id);
    assert_eq!(drain(&mut client), [Unavailable(lost)]);
}

#[test]
fn load_fails_if_only_the_leader_can_reach_the_holders() {
    let mut client = connected(settings());
    client.submit(load(10, 2));
    let unreachable = TeamCheckpointError::ShardUnreachable(shard().id);
    for timeouts in 0..100 {
        client.tick(Time(timeouts * TIMEOUT));
        while let Some(command) = client.poll() {
            match command {
                Connect(link, _) => client.on_store_closed(link, "refused"),
                Unavailable(reason) => return assert_eq!(reason, unreachable),
                _ if command == LOCATE => receive(&mut client, located("b", true)),
                _ => {}
            }
        }
    }
    panic!("the client retries forever");
}

/// An operation on the checkpoint client.
#[derive(Debug, Clone)]
enum Op {
    Upload,
    Collect {
        is_last: bool,
    },
    Abandon,
    Load(u32),
    Connect,
    Disconnect,
    /// Delivers the leader's next response.
    Leader,
    /// Delivers the next response on one of the links.
    Store(usize),
    CloseStore(usize),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        2 => Just(Op::Upload),
        8 => any::<bool>().prop_map(|is_last| Op::Collect { is_last }),
        1 => Just(Op::Abandon),
        2 => (1..100_u32).prop_map(Op::Load),
        6 => Just(Op::Connect),
        1 => Just(Op::Disconnect),
        8 => Just(Op::Leader),
        8 => (0..2_usize).prop_map(Op::Store),
        1 => (0..2_usize).prop_map(Op::CloseStore),
    ]
}

/// Number of pages that [`Op::Collect`] adds to a shard.
const BATCH_PAGES: u32 = 200;

/// A simulated leader, two stores, and a station that collects and loads consecutive pages.
#[derive(Default)]
struct World {
    now: u64,
    /// The undelivered responses of the leader, if it is connected.
    leader: Option<VecDeque<TeamCheckpointResponse>>,
    links: BTreeMap<LinkId, StoreLink>,
    /// Ordinal of the latest checkpoint.
    ordinal: u32,
    /// Number of pages collected for the latest checkpoint.
    collected: u32,
    /// Number of stores that have all pages of the latest checkpoint.
    copies: u32,
    finished: BTreeSet<u32>,
    requested: u32,
    loaded: BTreeSet<PageNumber>,
}

#[derive(Default)]
struct StoreLink {
    /// Number of pages received for the current shard.
    pages: u32,
    responses: VecDeque<StoreResponse>,
}

impl World {
    fn apply(&mut self, client: &mut CheckpointClient, op: &Op) {
        let link = |index: usize| self.links.keys().copied().cycle().nth(index);
        match *op {
            Op::Upload => {
                (self.ordinal, self.collected, self.copies) = (self.ordinal + 1, 0, 0);
                client.submit(upload(self.ordinal));
            }
            Op::Collect { is_last } if client.wants_pages().is_some() => {
                client.on_collected(Some((vec![pages(self.collected, BATCH_PAGES)], is_last)));
                self.collected += BATCH_PAGES;
            }
            Op::Abandon => client.submit(CheckpointRequest::Abandon(barrier(self.ordinal))),
            Op::Load(count) => {
                client.submit(load(self.requested, count));
                self.requested += count;
            }
            Op::Connect if self.leader.is_none() => {
                self.leader = Some(VecDeque::new());
                client.on_connected();
            }
            Op::Collect { .. } | Op::Connect => {}
            Op::Disconnect => {
                self.leader = None;
                client.on_disconnected();
            }
            Op::Leader => {
                if let Some(response) = self.leader.as_mut().and_then(VecDeque::pop_front) {
                    receive(client, response);
                }
            }
            Op::Store(index) => {
                if let Some(id) = link(index)
                    && let Some(response) = self.links.entry(id).or_default().responses.pop_front()
                {
                    client.handle_store(id, response);
                }
            }
            Op::CloseStore(index) => {
                if let Some(id) = link(index) {
                    client.on_store_closed(id, "reset");
                }
            }
        }
        while let Some(command) = client.poll() {
            self.execute(command);
        }
    }

    fn execute(&mut self, command: CheckpointCommand) {
        match command {
            CheckpointCommand::Send(request) => {
                let response = match request {
                    TeamCheckpointRequest::BeginShard { .. } => placed(self.ordinal, "ab"),
                    TeamCheckpointRequest::AbortShard(header) => rejected(header.ordinal),
                    TeamCheckpointRequest::Locate { .. } => located("ab", true),
                    TeamCheckpointRequest::EndShard(summary) => {
                        assert_eq!(summary.ranges, [range(0, self.collected)]);
                        assert_eq!(self.copies, 2);
                        committed(self.ordinal, &[])
                    }
                    other => panic!("{other:?}"),
                };
                let responses = self.leader.as_mut().expect("the leader is connected");
                responses.push_back(response);
            }
            Connect(id, _) => drop(self.links.insert(id, StoreLink::default())),
            Close(id) => drop(self.links.remove(&id)),
            SendToStore(id, request) => {
                let link = self.links.get_mut(&id).expect("the link is open");
                match request {
                    StoreRequest::Begin(_) | StoreRequest::Cancel => link.pages = 0,
                    StoreRequest::Pages(pages) => link.pages += pages.range.count,
                    StoreRequest::Ping => link.responses.push_back(StoreResponse::Done),
                    StoreRequest::Finish { pages } => {
                        assert_eq!((pages, link.pages), (self.collected.into(), self.collected));
                        self.copies += 1;
                        link.responses.push_back(StoreResponse::Stored(CHECKSUM));
                    }
                    StoreRequest::Read(_, range) => {
                        let pages = pages(range.first.0, range.count);
                        link.responses.push_back(StoreResponse::Pages(pages));
                    }
                    other => panic!("{other:?}"),
                }
            }
            CheckpointCommand::Finished { barrier, .. } => {
                assert_eq!(barrier.ordinal, self.ordinal);
                assert!(self.finished.insert(self.ordinal), "finished twice");
            }
            Loaded(pages) => assert!(pages.range.pages().all(|it| self.loaded.insert(it))),
            StoreFailed { .. } => {}
            other => panic!("{other:?}"),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn shards_are_complete_and_all_loads_finish(
        ops in proptest::collection::vec(op(), 1..120),
    ) {
        let (mut world, mut client) = (World::default(), CheckpointClient::new(settings()));
        ops.iter().for_each(|op| world.apply(&mut client, op));
        // Finally, the leader and the stores answer all requests.
        for _ in 0..100 {
            let collect = Op::Collect { is_last: true };
            for op in [Op::Connect, Op::Leader, collect, Op::Store(0), Op::Store(1)] {
                world.apply(&mut client, &op);
            }
            world.now += TIMEOUT / 16;
            client.tick(Time(world.now));
        }
        prop_assert_eq!(world.loaded.len(), world.requested as usize);
        prop_assert!(world.ordinal == 0 || world.finished.contains(&world.ordinal));
    }
}
