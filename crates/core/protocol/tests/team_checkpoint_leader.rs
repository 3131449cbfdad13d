//! Team checkpoints on the leader: when the members' shards are committed as a checkpoint, when
//! they are rejected, and what survives a restart.
use std::sync::Arc;

use bytes::Bytes;
use plurix_protocol::leader::{CheckpointSettings, Event, Settings, SnoopedPage};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, PageDigests, ShardHeader, TeamCheckpoint, TeamCheckpointError,
    TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToLeader, ToStation};
use plurix_wire::{
    CheckpointStrategy, CommitNumber, Digest, Durability, Incarnation, PAGE_BYTES, PageNumber,
    Rank, TeamId,
};

use crate::harness::server::{Server, checkpoint_request};

const TEAM: TeamId = TeamId(64);
const PAGES: u64 = 32;
/// The members' session connections. `SHARD` holds their upload connections.
const SESSION: [ConnectionId; 2] = [ConnectionId(1), ConnectionId(2)];
const SHARD: [ConnectionId; 2] = [ConnectionId(11), ConnectionId(12)];

/// A leader with two members.
struct Fixture {
    server: Server,
    epoch: u64,
}

impl Fixture {
    fn new() -> Self {
        Self::with(settings())
    }

    fn with(settings: Settings) -> Self {
        let mut server = Server::with_member(settings);
        server.join();
        let mut fixture = Self { server, epoch: 0 };
        assert_eq!(fixture.latest(), None);
        fixture
    }

    fn handle(&mut self, event: Event) {
        self.server.handle(event);
    }

    fn tick(&mut self, now: Time) {
        self.server.now = now;
        self.handle(Event::Tick);
    }

    fn send(&mut self, rank: usize, connection: ConnectionId, request: TeamCheckpointRequest) {
        let message = ToLeader::TeamCheckpoint(self.server.sessions[rank].tag, request);
        self.handle(Event::Message(connection, message));
    }

    /// Removes and returns the responses sent on `connection`.
    fn responses(&mut self, connection: ConnectionId) -> Vec<TeamCheckpointResponse> {
        let messages = self.server.take_sent_on(connection).into_iter();
        let responses = messages.map(|message| match message {
            ToStation::TeamCheckpoint(response) => response,
            other => panic!("{other:?}"),
        });
        responses.collect()
    }

    /// Requests the latest checkpoint on behalf of rank 0, which starts a new epoch.
    fn latest(&mut self) -> Option<TeamCheckpoint> {
        let connection = ConnectionId(99);
        self.send(0, connection, TeamCheckpointRequest::GetLatest(TEAM));
        match self.responses(connection).pop() {
            Some(TeamCheckpointResponse::Latest {
                epoch,
                checkpoint: latest,
            }) => {
                self.epoch = epoch;
                latest
            }
            other => panic!("{other:?}"),
        }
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

    /// Begins a member's shard and uploads one page filled with `value`.
    fn begin_shard(&mut self, rank: usize, ordinal: u32, base: CheckpointBase, value: u8) {
        let header = self.shard_header(rank, ordinal, base);
        self.send(rank, SHARD[rank], TeamCheckpointRequest::BeginShard(header));
        let pages = TeamCheckpointRequest::Pages(page(rank as u32, value));
        self.send(rank, SHARD[rank], pages);
    }

    fn end_shard(&mut self, rank: usize) {
        let state = vec![rank as u8 + 7];
        self.send(rank, SHARD[rank], TeamCheckpointRequest::EndShard { state });
    }

    /// Uploads both members' shards and returns the responses, which must be the same for both.
    fn checkpoint(
        &mut self,
        ordinal: u32,
        base: CheckpointBase,
        value: u8,
    ) -> Vec<TeamCheckpointResponse> {
        for rank in [1, 0] {
            self.begin_shard(rank, ordinal, base, value);
            self.end_shard(rank);
        }
        let responses = [self.responses(SHARD[0]), self.responses(SHARD[1])];
        assert_eq!(
            responses[0], responses[1],
            "both members get the same response"
        );
        responses.concat().split_off(responses[1].len())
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

fn committed(number: u64) -> Vec<TeamCheckpointResponse> {
    vec![TeamCheckpointResponse::Committed(CommitNumber(number))]
}

fn aborted() -> Vec<TeamCheckpointResponse> {
    vec![TeamCheckpointResponse::Rejected(
        TeamCheckpointError::Aborted,
    )]
}

fn incremental(number: u64) -> CheckpointBase {
    CheckpointBase::Incremental(CommitNumber(number))
}

#[test]
fn all_shards_form_one_commit() {
    let mut fixture = Fixture::new();
    fixture.begin_shard(0, 1, incremental(0), 5);
    fixture.end_shard(0);
    fixture.begin_shard(1, 1, incremental(0), 5);
    assert_eq!(
        fixture.server.leader.last_commit(),
        CommitNumber(0),
        "one shard is incomplete"
    );
    assert_eq!(
        fixture.first_byte(0),
        0,
        "uncommitted pages are not visible"
    );
    fixture.end_shard(1);
    assert_eq!(fixture.responses(SHARD[0]), committed(1));
    assert_eq!(fixture.responses(SHARD[1]), committed(1));
    assert_eq!((fixture.first_byte(0), fixture.first_byte(1)), (5, 5));
    let latest = fixture.latest().expect("a checkpoint exists");
    assert_eq!(
        (latest.number, latest.state),
        (CommitNumber(1), vec![7]),
        "the state comes from the coordinator"
    );
}

#[test]
fn failure_or_disconnect_aborts_the_checkpoint() {
    for process_exited in [true, false] {
        let mut fixture = Fixture::new();
        fixture.begin_shard(1, 1, incremental(0), 5);
        fixture.end_shard(1);
        fixture.begin_shard(0, 1, incremental(0), 5);
        match process_exited {
            true => fixture.close(SESSION[1], true),
            false => fixture.close(SHARD[1], false),
        }
        fixture.end_shard(0);
        assert_eq!(fixture.responses(SHARD[0]), aborted());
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
        assert_eq!(fixture.responses(SHARD[0]), aborted());
        fixture.end_shard(0);
        assert_eq!(
            fixture.responses(SHARD[0]),
            vec![],
            "the aborted shard gets no second response"
        );
        let cumulative = CheckpointBase::Cumulative(CommitNumber(0));
        let next = fixture.checkpoint(3, cumulative, 6);
        assert_eq!(next, committed(1));
    }
}

#[test]
fn late_shard_of_aborted_checkpoint_is_rejected() {
    let mut fixture = Fixture::new();
    fixture.begin_shard(0, 1, incremental(0), 5);
    fixture.close(SHARD[0], false);
    fixture.begin_shard(1, 1, incremental(0), 5);
    assert_eq!(fixture.responses(SHARD[1]), aborted());
}

#[test]
fn later_checkpoint_supersedes_incomplete_one() {
    let mut fixture = Fixture::new();
    fixture.begin_shard(1, 1, incremental(0), 5);
    // Begin a second shard on the same connection before the first has ended. This happens when
    // rank 0's shard was lost and the team starts another checkpoint.
    let cumulative = CheckpointBase::Cumulative(CommitNumber(0));
    fixture.begin_shard(1, 2, cumulative, 6);
    assert_eq!(
        fixture.responses(SHARD[1]),
        aborted(),
        "the earlier checkpoint is aborted"
    );
    fixture.begin_shard(0, 2, cumulative, 6);
    fixture.end_shard(0);
    fixture.end_shard(1);
    assert_eq!(fixture.responses(SHARD[1]), committed(1));
    fixture.begin_shard(0, 1, incremental(1), 7);
    assert_eq!(fixture.first_byte(0), 6);
}

#[test]
fn incremental_checkpoint_requires_matching_base() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.checkpoint(1, incremental(0), 5), committed(1));
    let mismatch =
        TeamCheckpointResponse::Rejected(TeamCheckpointError::BaseMismatch(CommitNumber(1)));
    for (ordinal, base) in [
        (2, incremental(0)),
        (3, incremental(2)),
        (4, CheckpointBase::Cumulative(CommitNumber(2))),
    ] {
        fixture.begin_shard(0, ordinal, base, 6);
        assert_eq!(
            fixture.responses(SHARD[0]),
            vec![mismatch.clone()],
            "{base:?}"
        );
    }
    for (ordinal, base) in [
        (5, incremental(1)),
        (6, CheckpointBase::Cumulative(CommitNumber(1))),
    ] {
        let number = u64::from(ordinal) - 3;
        assert_eq!(fixture.checkpoint(ordinal, base, 7), committed(number));
    }
    let cumulative = CheckpointBase::Cumulative(CommitNumber(1));
    assert_eq!(fixture.checkpoint(7, cumulative, 8), committed(4));
}

#[test]
fn base_is_validated_for_each_shard() {
    let mut fixture = Fixture::new();
    fixture.checkpoint(1, incremental(0), 5);
    // The checkpoint from which the team resumed no longer exists.
    let (none, lost) = (
        CheckpointBase::Cumulative(CommitNumber(0)),
        CheckpointBase::Cumulative(CommitNumber(2)),
    );
    fixture.begin_shard(1, 2, none, 6);
    fixture.end_shard(1);
    fixture.begin_shard(0, 2, lost, 6);
    let mismatch =
        TeamCheckpointResponse::Rejected(TeamCheckpointError::BaseMismatch(CommitNumber(1)));
    assert_eq!(fixture.responses(SHARD[0]), vec![mismatch]);
    assert_eq!(fixture.responses(SHARD[1]), aborted());
    assert_eq!(fixture.checkpoint(3, none, 7), committed(2));
    // A checkpoint of the team exists again, so a shard that needs a base checkpoint is now
    // accepted.
    fixture.begin_shard(1, 4, none, 8);
    fixture.end_shard(1);
    fixture.begin_shard(0, 4, lost, 8);
    fixture.end_shard(0);
    assert_eq!(fixture.responses(SHARD[0]), committed(3));
    assert_eq!(fixture.responses(SHARD[1]), committed(3));
}

#[test]
fn shards_from_an_old_epoch_are_rejected() {
    let mut fixture = Fixture::new();
    let old = [0, 1].map(|rank| {
        TeamCheckpointRequest::BeginShard(fixture.shard_header(rank, 1, incremental(0)))
    });
    fixture.begin_shard(0, 1, incremental(0), 5);
    fixture.end_shard(0);
    fixture.begin_shard(1, 1, incremental(0), 5);
    // The same incarnations start a new epoch, and messages of the old epoch arrive afterward.
    assert_eq!(fixture.latest(), None);
    fixture.end_shard(1);
    assert_eq!(fixture.responses(SHARD[0]), aborted());
    fixture.responses(SHARD[1]);
    for (rank, old) in old.into_iter().enumerate() {
        fixture.send(rank, ConnectionId(20 + rank as u64), old);
        let response = fixture.responses(ConnectionId(20 + rank as u64));
        assert_eq!(response, aborted());
    }
    assert_eq!(fixture.first_byte(0), 0);
    let next = fixture.checkpoint(1, incremental(0), 6);
    assert_eq!(next, committed(1), "ordinals restart at 1");
}

#[test]
fn non_member_gets_a_fatal_error() {
    let mut fixture = Fixture::new();
    fixture.server.sessions[1].tag.incarnation = Incarnation(77);
    fixture.begin_shard(1, 1, incremental(0), 5);
    let fatal = TeamCheckpointResponse::Fatal(TeamCheckpointError::NotAMember);
    assert_eq!(fixture.responses(SHARD[1]), vec![fatal.clone(), fatal]);
}

#[test]
fn malformed_shard_is_rejected() {
    let mut fixture = Fixture::new();
    let malformed = vec![TeamCheckpointResponse::Rejected(
        TeamCheckpointError::Malformed,
    )];
    for (rank, size) in [(2, 2), (0, 0), (0, 65)] {
        let header = ShardHeader {
            rank: Rank(rank),
            size,
            ..fixture.shard_header(0, 1, incremental(0))
        };
        fixture.send(0, SHARD[0], TeamCheckpointRequest::BeginShard(header));
        assert_eq!(fixture.responses(SHARD[0]), malformed, "{rank} of {size}");
    }
    fixture.begin_shard(0, 2, incremental(0), 5);
    fixture.send(
        0,
        SHARD[0],
        TeamCheckpointRequest::Pages(page(PAGES as u32, 1)),
    );
    assert_eq!(
        fixture.responses(SHARD[0]),
        malformed,
        "the page is outside the heap"
    );
    fixture.begin_shard(1, 2, incremental(0), 5);
    assert_eq!(
        fixture.responses(SHARD[1]),
        aborted(),
        "the checkpoint is aborted"
    );
}

#[test]
fn full_log_rejects_the_checkpoint() {
    let mut fixture = Fixture::new();
    fixture.begin_shard(0, 1, incremental(0), 5);
    fixture.end_shard(0);
    fixture.begin_shard(1, 1, incremental(0), 5);
    let before = fixture.server.log.len();
    fixture.handle(Event::LogSpace(3 * PAGE_BYTES as u64));
    fixture.end_shard(1);
    // One page has been logged. The leader waits for log space for the other one.
    assert_eq!(fixture.server.log.len(), before + 1);
    assert!(fixture.server.leader.next_timeout() <= after(1));
    fixture.tick(after(2_000));
    assert_eq!(fixture.responses(SHARD[0]), vec![]);
    fixture.tick(after(4_000));
    let full = vec![TeamCheckpointResponse::Rejected(
        TeamCheckpointError::LogFull,
    )];
    assert_eq!(
        (fixture.responses(SHARD[0]), fixture.responses(SHARD[1])),
        (full.clone(), full)
    );
    assert_eq!(
        (fixture.server.leader.last_commit(), fixture.first_byte(0)),
        (CommitNumber(0), 0)
    );
    // With log space available again, the next checkpoint commits, and all of its pages survive a
    // restart.
    fixture.handle(Event::LogSpace(1 << 20));
    assert_eq!(fixture.checkpoint(2, incremental(0), 6), committed(1));
    let page = fixture.server.page(1);
    let (log, term) = (
        fixture.server.log.clone(),
        fixture.server.leader.term().next(),
    );
    fixture.server.restart_from_log(&log, term, None);
    assert!(
        fixture.server.page(1) == page,
        "replaying the log restores the page"
    );
}

#[test]
fn checkpoint_waits_until_a_quorum_has_the_previous_one() {
    let mut fixture = Fixture::with(Settings {
        is_replicated: true,
        ..settings()
    });
    assert_eq!(fixture.checkpoint(1, incremental(0), 5), committed(1));
    let records = fixture.server.log.len();
    assert_eq!(fixture.checkpoint(2, incremental(1), 6), vec![]);
    assert!(fixture.server.leader.next_timeout() <= after(1));
    // A wait for replication is not subject to the timeout for a full log.
    fixture.tick(after(5_000));
    assert_eq!(fixture.server.log.len(), records, "no quorum yet");

    fixture.handle(Event::Logged(CommitNumber(1)));
    fixture.tick(after(5_299));
    assert_eq!(fixture.server.log.len(), records, "paused for the lease");
    fixture.tick(after(5_300));
    assert_eq!(SHARD.map(|to| fixture.responses(to)), [2, 2].map(committed));

    // If the previous checkpoint is already replicated, the next one commits without pausing for a
    // lease renewal.
    fixture.handle(Event::Logged(CommitNumber(2)));
    assert_eq!(fixture.checkpoint(3, incremental(2), 7), committed(3));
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
    let running = fixture
        .server
        .running
        .expect("the team checkpoint is complete");
    assert_eq!(running.position.number, CommitNumber(1));
}

#[test]
fn overdue_heap_checkpoint_does_not_spin_while_log_is_full() {
    let mut fixture = Fixture::with(Settings {
        checkpoint: Some(CheckpointSettings {
            strategy: CheckpointStrategy::NonBlocking,
            interval: Span(1),
            changed_bytes: u64::MAX,
        }),
        ..settings()
    });
    fixture.checkpoint(1, incremental(0), 5);
    fixture.handle(checkpoint_request());
    assert!(
        fixture.server.finish_checkpoint(false),
        "a heap checkpoint was running"
    );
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
fn load_returns_pages_unless_checkpoint_was_lost() {
    let mut fixture = Fixture::new();
    fixture.checkpoint(1, incremental(0), 5);
    let load = |number| TeamCheckpointRequest::Load {
        team: TEAM,
        checkpoint: CommitNumber(number),
        range: PageRange::new(PageNumber(0), 3),
    };
    fixture.send(0, SHARD[0], load(1));
    let mut found = Vec::new();
    for response in fixture.responses(SHARD[0]) {
        let TeamCheckpointResponse::Pages(pages) = response else {
            panic!("{response:?}");
        };
        found.extend(
            pages
                .iter()
                .map(|(page, bytes)| (page.0, bytes.map(|it| it[0]))),
        );
    }
    assert_eq!(found, [(0, Some(5)), (1, Some(5)), (2, None)]);
    fixture.send(0, SHARD[0], load(2));
    let fatal = TeamCheckpointResponse::Fatal(TeamCheckpointError::BaseMismatch(CommitNumber(1)));
    assert_eq!(fixture.responses(SHARD[0]), vec![fatal]);
}

#[test]
fn restarted_leader_recovers_team_checkpoints() {
    let mut fixture = Fixture::new();
    fixture.checkpoint(1, incremental(0), 5);
    fixture.handle(checkpoint_request());
    fixture.server.collect(64);
    assert!(
        fixture.server.finish_checkpoint(true),
        "a heap checkpoint was requested"
    );
    assert_eq!(fixture.checkpoint(2, incremental(1), 6), committed(2));
    fixture.server.restart(false);
    assert_eq!(
        fixture.server.leader.last_commit(),
        CommitNumber(2),
        "commit numbers are not reused"
    );
    let latest = fixture.latest().expect("a checkpoint exists");
    assert_eq!((latest.number, latest.state), (CommitNumber(2), vec![7]));
    assert_eq!((fixture.first_byte(0), fixture.first_byte(1)), (6, 6));
    assert_eq!(fixture.checkpoint(1, incremental(2), 7), committed(3));
}

#[test]
fn leader_requests_only_pages_it_did_not_snoop() {
    let mut fixture = Fixture::new();
    let snooped = |number: u32, value: u8| SnoopedPage {
        page: PageNumber(number),
        digest: Digest([value; 32]),
        bytes: Arc::new([value; PAGE_BYTES]),
    };
    fixture.handle(Event::Snooped(vec![
        snooped(0, 5),
        snooped(0, 6),
        snooped(1, 5),
    ]));
    let header = fixture.shard_header(0, 1, incremental(0));
    fixture.send(0, SHARD[0], TeamCheckpointRequest::BeginShard(header));
    let digests = PageDigests {
        range: PageRange::new(PageNumber(0), 3),
        digests: [5, 6, 7].map(|value| Digest([value; 32])).to_vec(),
    };
    fixture.send(0, SHARD[0], TeamCheckpointRequest::Digests(vec![digests]));
    let missing = PageRange::new(PageNumber(1), 2);
    assert_eq!(
        fixture.responses(SHARD[0]),
        [TeamCheckpointResponse::Missing(vec![missing])]
    );
    for (number, value) in [(1, 6), (2, 7)] {
        let pages = TeamCheckpointRequest::Pages(page(number, value));
        fixture.send(0, SHARD[0], pages);
    }
    fixture.end_shard(0);
    let header = fixture.shard_header(1, 1, incremental(0));
    fixture.send(1, SHARD[1], TeamCheckpointRequest::BeginShard(header));
    fixture.end_shard(1);
    assert_eq!(fixture.responses(SHARD[1]), committed(1));
    assert_eq!([0, 1, 2].map(|page| fixture.first_byte(page)), [5, 6, 7]);

    let digests = PageDigests {
        range: PageRange::new(PageNumber(0), 3),
        digests: Vec::new(),
    };
    let header = fixture.shard_header(0, 2, CheckpointBase::Incremental(CommitNumber(1)));
    fixture.send(0, SHARD[0], TeamCheckpointRequest::BeginShard(header));
    fixture.send(0, SHARD[0], TeamCheckpointRequest::Digests(vec![digests]));
    let malformed = TeamCheckpointResponse::Rejected(TeamCheckpointError::Malformed);
    assert_eq!(fixture.responses(SHARD[0]).last(), Some(&malformed));
}
