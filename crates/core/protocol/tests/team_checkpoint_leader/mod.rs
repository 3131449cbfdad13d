//! Team checkpoints on the leader: when the members' shards are committed as a checkpoint, when
//! they are rejected, and what survives a restart.

mod stores;

use bytes::Bytes;
use plurix_protocol::leader::{Event, Settings};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::shards::{ShardRef, StoreAddress, StoreOrders, StoreReport};
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, Discard, ShardHeader, ShardSummary, TeamCheckpoint, TeamCheckpointError,
    TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToLeader, ToStation};
use plurix_wire::{
    CommitNumber, Durability, HostId, Incarnation, PAGE_BYTES, PageNumber, Rank, TeamId,
};

use crate::harness::server::{Server, checkpoint_request, periodic};

const TEAM: TeamId = TeamId(64);
const PAGES: u64 = 32;
/// The members' session connections. `SHARD` holds their upload connections.
const SESSION: [ConnectionId; 2] = [ConnectionId(1), ConnectionId(2)];
const SHARD: [ConnectionId; 2] = [ConnectionId(11), ConnectionId(12)];

/// The connection of the first shard store. The others have the following numbers.
const FIRST_STORE: u64 = 30;
const CHECKSUM: u64 = 77;

type Responses = Vec<TeamCheckpointResponse>;

/// A leader with two members, on the hosts 0 and 1, and with simulated shard stores.
struct Fixture {
    server: Server,
    epoch: u64,
    /// The state of each store. The addresses are "a", "b" and so on.
    stores: Vec<StoreReport>,
    /// Each member's current shard, with the stores on which the leader has placed it.
    uploads: [Option<(ShardRef, Vec<StoreAddress>)>; 2],
    /// The responses to each member's shards that the test has not consumed yet.
    inboxes: [Responses; 2],
    /// Whether a requested WAL sync completes immediately.
    syncs_log: bool,
}

impl Fixture {
    fn new() -> Self {
        Self::with(|_| {}, &[0])
    }

    /// Creates a fixture with one store on each of `hosts`.
    fn with(adjust: impl FnOnce(&mut Settings), hosts: &[u64]) -> Self {
        let mut settings = settings();
        adjust(&mut settings);
        let mut server = Server::with_member(settings);
        server.join();
        let store = |(address, host): (char, &u64)| StoreReport {
            address: address.to_string(),
            host: HostId(*host),
            ..StoreReport::default()
        };
        let mut fixture = Self {
            server,
            epoch: 0,
            stores: ('a'..).zip(hosts).map(store).collect(),
            uploads: [None, None],
            inboxes: [Vec::new(), Vec::new()],
            syncs_log: true,
        };
        (0..hosts.len()).for_each(|store| drop(fixture.report(store)));
        assert_eq!(fixture.latest(), None);
        fixture
    }

    fn handle(&mut self, event: Event) {
        self.server.handle(event);
        self.settle();
    }

    /// Completes a requested WAL sync, and sorts the responses to the members' shards.
    fn settle(&mut self) {
        let (_, requested) = self.server.syncs;
        if self.syncs_log && requested > self.server.leader.durable() {
            self.server.handle(Event::Durable(requested));
        }
        for rank in [0, 1] {
            for response in self.take_sent_on(SHARD[rank]) {
                match (response, &mut self.uploads[rank]) {
                    (TeamCheckpointResponse::Placed { stores, .. }, Some((_, placed))) => {
                        *placed = stores;
                    }
                    (other, _) => self.inboxes[rank].push(other),
                }
            }
        }
    }

    /// Sends the report of a store, executes the deletions that the leader orders, and returns the
    /// orders.
    fn report(&mut self, store: usize) -> StoreOrders {
        let connection = ConnectionId(FIRST_STORE + store as u64);
        let report = ToLeader::StoreReport(Box::new(self.stores[store].clone()));
        self.handle(Event::Message(connection, report));
        let Some(ToStation::StoreOrders(orders)) = self.server.take_sent_on(connection).pop()
        else {
            panic!("expected the orders for store {store}");
        };
        let shards = &mut self.stores[store].shards;
        shards.retain(|shard| !orders.delete.contains(&shard.id));
        orders
    }

    fn tick(&mut self, now: Time) {
        self.server.now = now;
        self.handle(Event::Tick);
    }

    fn send(&mut self, rank: usize, connection: ConnectionId, request: TeamCheckpointRequest) {
        let message = ToLeader::TeamCheckpoint(self.server.sessions[rank].tag, request);
        self.handle(Event::Message(connection, message));
    }

    /// Removes and returns the responses to a member's shards, except for their placements.
    fn inbox(&mut self, rank: usize) -> Responses {
        std::mem::take(&mut self.inboxes[rank])
    }

    fn take_sent_on(&mut self, connection: ConnectionId) -> Responses {
        let messages = self.server.take_sent_on(connection).into_iter();
        let responses = messages.map(|message| match message {
            ToStation::TeamCheckpoint(response) => response,
            other => panic!("{other:?}"),
        });
        responses.collect()
    }

    /// Sends a request of rank 0 on a separate connection, and returns the response.
    fn ask(&mut self, request: TeamCheckpointRequest) -> TeamCheckpointResponse {
        let response = self.server.ask(request);
        self.settle();
        response
    }

    /// Requests the latest checkpoint, which starts a new epoch.
    fn latest(&mut self) -> Option<TeamCheckpoint> {
        match self.ask(TeamCheckpointRequest::GetLatest(TEAM)) {
            TeamCheckpointResponse::Latest { epoch, checkpoint } => {
                self.epoch = epoch;
                checkpoint
            }
            other => panic!("{other:?}"),
        }
    }

    /// Discards the team's checkpoint and the first `pages` pages.
    fn discard(&mut self, pages: u32) -> TeamCheckpointResponse {
        self.ask(TeamCheckpointRequest::Discard(Discard {
            team: Some(TEAM),
            range: PageRange::new(PageNumber(0), pages),
            snapshot: self.server.leader.last_commit(),
        }))
    }

    fn shard_header(&self, rank: usize, ordinal: u32, base: CheckpointBase) -> ShardHeader {
        ShardHeader {
            team: TEAM,
            epoch: self.epoch,
            ordinal,
            base,
            rank: Rank(rank as u16),
            size: 2,
        }
    }

    /// Announces a member's shard. `avoid` has the addresses of the stores to avoid.
    fn announce(&mut self, header: ShardHeader, avoid: &str) {
        let (rank, id, checksum) = (usize::from(header.rank.0), header.id(), CHECKSUM);
        self.uploads[rank] = Some((ShardRef { id, checksum }, Vec::new()));
        self.send(rank, SHARD[rank], begin_request(header, avoid));
    }

    /// Announces a member's shard, and publishes the page with its rank, filled with `value`.
    fn begin_shard(&mut self, rank: usize, ordinal: u32, base: CheckpointBase, value: u8) {
        self.announce(self.shard_header(rank, ordinal, base), "");
        let pages = TeamCheckpointRequest::Pages(page(rank as u32, value));
        self.send(rank, SHARD[rank], pages);
    }

    /// Completes a member's shard, which consists of the page with its rank.
    fn end_shard(&mut self, rank: usize) {
        self.end_shard_with(rank, vec![PageNumber(rank as u32).into()]);
    }

    /// Adds a member's shard to its stores, and reports it as complete.
    fn end_shard_with(&mut self, rank: usize, ranges: Vec<PageRange>) {
        self.end_shard_with_zeros(rank, ranges, Vec::new());
    }

    /// Like [`Self::end_shard_with`], where `zeros` are those of `ranges` that have no contents.
    fn end_shard_with_zeros(&mut self, rank: usize, ranges: Vec<PageRange>, zeros: Vec<PageRange>) {
        let (shard, placed) = self.uploads[rank].as_ref().expect("a shard was begun");
        for store in self.stores.iter_mut().filter(|_| !ranges.is_empty()) {
            let is_placed = placed.contains(&store.address);
            store.shards.extend(is_placed.then_some(*shard));
        }
        let summary = ShardSummary {
            state: vec![rank as u8 + 7],
            ranges,
            zeros,
            checksum: CHECKSUM,
            snooped_pages: None,
        };
        self.send(rank, SHARD[rank], TeamCheckpointRequest::EndShard(summary));
    }

    fn upload_shard(&mut self, rank: usize, ordinal: u32, base: CheckpointBase, value: u8) {
        self.begin_shard(rank, ordinal, base, value);
        self.end_shard(rank);
    }

    /// Uploads both members' shards and returns the responses, which must be the same for both.
    fn checkpoint(&mut self, ordinal: u32, base: CheckpointBase, value: u8) -> Responses {
        for rank in [1, 0] {
            self.upload_shard(rank, ordinal, base, value);
        }
        let responses = self.inbox(0);
        assert_eq!(responses, self.inbox(1), "the members' responses differ");
        responses
    }

    fn last_commit(&self) -> u64 {
        self.server.leader.last_commit().0
    }

    fn first_byte(&self, page: u32) -> u8 {
        self.server.page(page)[0]
    }

    fn close(&mut self, connection: ConnectionId, process_exited: bool) {
        self.handle(Event::Closed {
            connection,
            process_exited,
        });
    }
}

fn settings() -> Settings {
    Settings {
        failure_timeout: Span::from_millis(1 << 20),
        ..Settings::new(PAGES * PAGE_BYTES as u64, Durability::Memory)
    }
}

/// Returns the time `ms` milliseconds after the start of the test.
fn after(ms: u64) -> Time {
    Time(1) + Span::from_millis(ms)
}

fn page(page: u32, value: u8) -> Pages {
    Pages {
        range: PageRange::from(PageNumber(page)),
        bytes: Bytes::from(vec![value; PAGE_BYTES]),
    }
}

fn begin_request(header: ShardHeader, avoid: &str) -> TeamCheckpointRequest {
    TeamCheckpointRequest::BeginShard {
        header,
        host: HostId(header.rank.0.into()),
        avoid: avoid.chars().map(String::from).collect(),
    }
}

fn committed(ordinal: u32, number: u64) -> Responses {
    vec![TeamCheckpointResponse::Committed {
        ordinal,
        number: CommitNumber(number),
        rewrite: Vec::new(),
    }]
}

fn rejected(ordinal: u32, reason: TeamCheckpointError) -> Responses {
    vec![TeamCheckpointResponse::Rejected { ordinal, reason }]
}

fn aborted(ordinal: u32) -> Responses {
    rejected(ordinal, TeamCheckpointError::Aborted)
}

fn incremental(number: u64) -> CheckpointBase {
    CheckpointBase::Incremental(CommitNumber(number))
}

fn cumulative(number: u64) -> CheckpointBase {
    CheckpointBase::Cumulative(CommitNumber(number))
}

#[test]
fn all_shards_form_one_commit() {
    let mut fixture = Fixture::new();
    fixture.upload_shard(0, 1, incremental(0), 5);
    fixture.begin_shard(1, 1, incremental(0), 5);
    assert_eq!(fixture.last_commit(), 0, "one shard is incomplete");
    assert_eq!(fixture.first_byte(0), 0, "uncommitted pages are hidden");
    fixture.end_shard(1);
    assert_eq!(fixture.inbox(0), committed(1, 1));
    assert_eq!(fixture.inbox(1), committed(1, 1));
    assert_eq!((fixture.first_byte(0), fixture.first_byte(1)), (5, 5));
    let latest = fixture.latest().expect("a checkpoint exists");
    assert_eq!(latest.number, CommitNumber(1));
    assert_eq!(latest.state, [7], "the state comes from the coordinator");
}

#[test]
fn failure_or_disconnect_aborts_the_checkpoint() {
    for process_exited in [true, false] {
        let mut fixture = Fixture::new();
        fixture.upload_shard(1, 1, incremental(0), 5);
        fixture.begin_shard(0, 1, incremental(0), 5);
        match process_exited {
            true => fixture.close(SESSION[1], true),
            false => fixture.close(SHARD[1], false),
        }
        fixture.end_shard(0);
        assert_eq!(fixture.inbox(0), aborted(1));
        assert_eq!((fixture.latest(), fixture.first_byte(1)), (None, 0));
    }
}

#[test]
fn aborted_shard_aborts_the_checkpoint() {
    // The abort arrives either before or after the other member begins its shard.
    for is_early in [true, false] {
        let mut fixture = Fixture::new();
        let abort = TeamCheckpointRequest::AbortShard(fixture.shard_header(1, 2, incremental(0)));
        if is_early {
            fixture.send(1, SHARD[1], abort.clone());
        }
        fixture.begin_shard(0, 2, incremental(0), 5);
        if !is_early {
            fixture.send(1, SHARD[1], abort);
        }
        assert_eq!(fixture.inbox(0), aborted(2));
        fixture.end_shard(0);
        assert_eq!(fixture.inbox(0), [], "the shard gets no second response");
        assert_eq!(fixture.checkpoint(3, cumulative(0), 6), committed(3, 1));
    }
}

#[test]
fn late_shard_of_aborted_checkpoint_is_rejected() {
    let mut fixture = Fixture::new();
    fixture.begin_shard(0, 1, incremental(0), 5);
    fixture.close(SHARD[0], false);
    fixture.begin_shard(1, 1, incremental(0), 5);
    assert_eq!(fixture.inbox(1), aborted(1));
}

#[test]
fn later_checkpoint_supersedes_incomplete_one() {
    let mut fixture = Fixture::new();
    fixture.begin_shard(1, 1, incremental(0), 5);
    // Begin a second shard on the same connection before the first has ended. This happens when
    // rank 0's shard was lost and the team starts another checkpoint.
    fixture.begin_shard(1, 2, cumulative(0), 6);
    assert_eq!(fixture.inbox(1), aborted(1));
    fixture.upload_shard(0, 2, cumulative(0), 6);
    fixture.end_shard(1);
    assert_eq!(fixture.inbox(1), committed(2, 1));
    fixture.begin_shard(0, 1, incremental(1), 7);
    assert_eq!(fixture.first_byte(0), 6);
}

#[test]
fn incremental_checkpoint_requires_matching_base() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.checkpoint(1, incremental(0), 5), committed(1, 1));
    let mismatch = TeamCheckpointError::BaseMismatch(CommitNumber(1));
    for (ordinal, base) in [(2, incremental(0)), (3, incremental(2)), (4, cumulative(2))] {
        fixture.begin_shard(0, ordinal, base, 6);
        assert_eq!(fixture.inbox(0), rejected(ordinal, mismatch), "{base:?}");
    }
    assert_eq!(fixture.checkpoint(5, incremental(1), 7), committed(5, 2));
    assert_eq!(fixture.checkpoint(6, cumulative(1), 7), committed(6, 3));
    assert_eq!(fixture.checkpoint(7, cumulative(1), 8), committed(7, 4));
}

#[test]
fn base_is_validated_for_each_shard() {
    let mut fixture = Fixture::new();
    fixture.checkpoint(1, incremental(0), 5);
    // The checkpoint from which the team resumed no longer exists.
    let none = cumulative(0);
    let lost = cumulative(2);
    fixture.upload_shard(1, 2, none, 6);
    fixture.begin_shard(0, 2, lost, 6);
    let mismatch = TeamCheckpointError::BaseMismatch(CommitNumber(1));
    assert_eq!(fixture.inbox(0), rejected(2, mismatch));
    assert_eq!(fixture.inbox(1), aborted(2));
    assert_eq!(fixture.checkpoint(3, none, 7), committed(3, 2));
    // A checkpoint of the team exists again, so a shard that needs a base checkpoint is now
    // accepted.
    fixture.upload_shard(1, 4, none, 8);
    fixture.upload_shard(0, 4, lost, 8);
    assert_eq!(fixture.inbox(0), committed(4, 3));
    assert_eq!(fixture.inbox(1), committed(4, 3));
}

#[test]
fn shards_from_an_old_epoch_are_rejected() {
    let mut fixture = Fixture::new();
    let old = [0, 1].map(|rank| begin_request(fixture.shard_header(rank, 1, incremental(0)), ""));
    fixture.upload_shard(0, 1, incremental(0), 5);
    fixture.begin_shard(1, 1, incremental(0), 5);
    // The same incarnations start a new epoch, and messages of the old epoch arrive afterward.
    assert_eq!(fixture.latest(), None);
    fixture.end_shard(1);
    assert_eq!(fixture.inbox(0), aborted(1));
    fixture.inbox(1);
    for (rank, old) in old.into_iter().enumerate() {
        let connection = ConnectionId(20 + rank as u64);
        fixture.send(rank, connection, old);
        assert_eq!(fixture.take_sent_on(connection), aborted(1));
    }
    assert_eq!(fixture.first_byte(0), 0);
    let next = fixture.checkpoint(1, incremental(0), 6);
    assert_eq!(next, committed(1, 1), "ordinals restart at 1");
}

#[test]
fn discard_removes_the_team_checkpoint() {
    let mut fixture = Fixture::new();
    let empty = fixture.server.leader.encode_state().len();
    fixture.checkpoint(1, cumulative(0), 5);
    assert!(fixture.server.leader.encode_state().len() > empty);
    let discarded = TeamCheckpointResponse::Discarded {
        pages: 2,
        is_logged: true,
    };
    assert_eq!(fixture.discard(2), discarded);
    assert_eq!(fixture.server.leader.encode_state().len(), empty);
    assert_eq!(fixture.server.recovered().encode_state().len(), empty);
    fixture.announce(fixture.shard_header(0, 2, cumulative(0)), "");
    assert_eq!(fixture.inbox(0), aborted(2));
}

#[test]
fn non_member_gets_a_fatal_error() {
    let mut fixture = Fixture::new();
    fixture.server.sessions[1].tag.incarnation = Incarnation(77);
    fixture.begin_shard(1, 1, incremental(0), 5);
    let fatal = TeamCheckpointResponse::Fatal(TeamCheckpointError::NotAMember);
    assert_eq!(fixture.inbox(1), vec![fatal.clone(), fatal]);
}

#[test]
fn malformed_shard_is_rejected() {
    let mut fixture = Fixture::new();
    let malformed = |ordinal| rejected(ordinal, TeamCheckpointError::Malformed);
    for (rank, size) in [(2, 2), (0, 0), (0, 1025)] {
        let header = ShardHeader {
            rank: Rank(rank),
            size,
            ..fixture.shard_header(0, 1, incremental(0))
        };
        fixture.send(0, SHARD[0], begin_request(header, ""));
        assert_eq!(fixture.inbox(0), malformed(1), "{rank} of {size}");
    }
    fixture.begin_shard(0, 2, incremental(0), 5);
    let beyond_heap = TeamCheckpointRequest::Pages(page(PAGES as u32, 1));
    fixture.send(0, SHARD[0], beyond_heap);
    assert_eq!(fixture.inbox(0), malformed(2));
    fixture.begin_shard(1, 2, incremental(0), 5);
    assert_eq!(fixture.inbox(1), aborted(2));
    let range = |first, count| PageRange::new(PageNumber(first), count);
    for (ordinal, ranges) in (3..).zip([
        vec![range(4, 2), range(5, 1)],
        vec![range(4, 0)],
        vec![range(1, PAGES as u32)],
    ]) {
        fixture.begin_shard(0, ordinal, incremental(0), 5);
        fixture.end_shard_with(0, ranges);
        assert_eq!(fixture.inbox(0), malformed(ordinal));
    }
}

#[test]
fn full_log_rejects_the_checkpoint() {
    let mut fixture = Fixture::new();
    fixture.upload_shard(0, 1, incremental(0), 5);
    fixture.begin_shard(1, 1, incremental(0), 5);
    let before = fixture.server.log.len();
    fixture.handle(Event::LogSpace(3 * PAGE_BYTES as u64));
    fixture.end_shard(1);
    // One page has been logged. The leader waits for log space for the other one.
    assert_eq!(fixture.server.log.len(), before + 1);
    assert!(fixture.server.leader.next_timeout() <= after(1));
    fixture.tick(after(2_000));
    assert_eq!(fixture.inbox(0), vec![]);
    fixture.tick(after(4_000));
    let full = rejected(1, TeamCheckpointError::LogFull);
    assert_eq!(fixture.inbox(0), full);
    assert_eq!(fixture.inbox(1), full);
    assert_eq!((fixture.last_commit(), fixture.first_byte(0)), (0, 0));
    // With log space available again, the next checkpoint commits, and all of its pages survive a
    // restart.
    fixture.handle(Event::LogSpace(1 << 20));
    assert_eq!(fixture.checkpoint(2, incremental(0), 6), committed(2, 1));
    let page = fixture.server.page(1);
    fixture.server.restart(false);
    assert!(fixture.server.page(1) == page, "the replayed page differs");
}

#[test]
fn commit_is_acknowledged_only_when_it_is_on_disk_and_on_a_quorum() {
    let events: [fn(CommitNumber) -> Event; 2] = [Event::Durable, Event::Logged];
    for [first, second] in [events, [events[1], events[0]]] {
        let mut fixture = Fixture::with(|it| it.is_replicated = true, &[0]);
        fixture.syncs_log = false;
        assert_eq!(fixture.checkpoint(1, incremental(0), 5), vec![]);
        assert_eq!(fixture.server.syncs.1, CommitNumber(1), "a sync is running");
        fixture.handle(first(CommitNumber(1)));
        assert_eq!(fixture.inbox(0), vec![]);
        fixture.handle(second(CommitNumber(1)));
        assert_eq!(fixture.inbox(0), committed(1, 1));
        assert_eq!(fixture.inbox(1), committed(1, 1));
    }
}

#[test]
fn checkpoint_waits_until_a_quorum_has_the_previous_one() {
    let mut fixture = Fixture::with(|it| it.is_replicated = true, &[0]);
    fixture.checkpoint(1, incremental(0), 5);
    let records = fixture.server.log.len();
    fixture.checkpoint(2, incremental(1), 6);
    assert!(fixture.server.leader.next_timeout() <= after(1));
    // A wait for replication is not subject to the timeout for a full log.
    fixture.tick(after(5_000));
    assert_eq!(fixture.server.log.len(), records, "no quorum yet");

    fixture.handle(Event::Logged(CommitNumber(1)));
    fixture.tick(after(5_299));
    assert_eq!(fixture.server.log.len(), records, "paused for the lease");
    fixture.tick(after(5_300));
    fixture.handle(Event::Logged(CommitNumber(2)));
    let both = [committed(1, 1), committed(2, 2)].concat();
    assert_eq!(fixture.inbox(0), both);
    assert_eq!(fixture.inbox(1), both);

    // If the previous checkpoint is already replicated, the next one commits without pausing for a
    // lease renewal.
    fixture.checkpoint(3, incremental(2), 7);
    assert_eq!(fixture.last_commit(), 3);
}

#[test]
fn heap_checkpoint_waits_for_partly_logged_team_checkpoint() {
    let mut fixture = Fixture::new();
    for rank in [0, 1] {
        fixture.begin_shard(rank, 1, incremental(0), 5);
        fixture.handle(Event::LogSpace(3 * PAGE_BYTES as u64));
        fixture.end_shard(rank);
    }
    fixture.handle(checkpoint_request());
    assert!(fixture.server.running.is_none());
    fixture.handle(Event::LogSpace(1 << 20));
    fixture.tick(after(1));
    let running = fixture.server.running.expect("a heap checkpoint started");
    assert_eq!(running.position.number, CommitNumber(1));
}

#[test]
fn overdue_heap_checkpoint_does_not_spin_while_log_is_full() {
    let mut fixture = Fixture::with(|it| it.checkpoint = periodic(Span(1), u64::MAX), &[0]);
    fixture.checkpoint(1, incremental(0), 5);
    fixture.handle(checkpoint_request());
    assert!(fixture.server.finish_checkpoint(false));
    for rank in [0, 1] {
        fixture.begin_shard(rank, 2, incremental(1), 6);
        fixture.handle(Event::LogSpace(3 * PAGE_BYTES as u64));
        fixture.end_shard(rank);
    }
    let now = after(1);
    fixture.tick(now);
    while fixture.server.send_batch() {}
    assert!(fixture.server.leader.next_timeout() > now);
}

#[test]
fn restarted_leader_recovers_team_checkpoints() {
    let mut fixture = Fixture::new();
    fixture.checkpoint(1, incremental(0), 5);
    fixture.server.checkpoint();
    assert!(fixture.server.durable.is_some());
    assert_eq!(fixture.checkpoint(2, incremental(1), 6), committed(2, 2));
    fixture.server.restart(false);
    assert_eq!(fixture.last_commit(), 2, "commit numbers are not reused");
    fixture.report(0);
    let latest = fixture.latest().expect("a checkpoint exists");
    assert_eq!((latest.number, latest.state), (CommitNumber(2), vec![7]));
    assert_eq!((fixture.first_byte(0), fixture.first_byte(1)), (6, 6));
    assert_eq!(fixture.checkpoint(1, incremental(2), 7), committed(1, 3));
}
