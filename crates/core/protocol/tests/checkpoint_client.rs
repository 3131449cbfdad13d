//! Tests of a station's checkpoint client: the requests that it sends on each connection, and the
//! outcome of each shard upload.

use bytes::Bytes;
use plurix_protocol::team::{
    CheckpointClient, CheckpointClientSettings, CheckpointCommand, CheckpointRequest,
};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, CheckpointBase, PageDigests, ShardHeader, SyncState, TeamCheckpointError,
    TeamCheckpointRequest, TeamCheckpointResponse, TeamCheckpointState,
};
use plurix_wire::message::{CheckpointStatus, PageRange, ToStation};
use plurix_wire::{CommitNumber, Digest, PAGE_BYTES, PageBytes, PageNumber, Rank, TeamId};
use proptest::prelude::*;

const TEAM: TeamId = TeamId(8);
const EPOCH: u64 = 3;
const BASE_CHECKPOINT: CommitNumber = CommitNumber(5);
const NUMBER: CommitNumber = CommitNumber(9);

fn client_for(rank: Rank, is_blocking: bool) -> CheckpointClient {
    CheckpointClient::new(settings(rank, is_blocking))
}

fn settings(rank: Rank, is_blocking: bool) -> CheckpointClientSettings {
    CheckpointClientSettings {
        team: TEAM,
        rank,
        size: 4,
        is_blocking,
        digest: None,
    }
}

fn new_client() -> CheckpointClient {
    client_for(Rank(1), false)
}

fn barrier(ordinal: u32) -> CheckpointBarrier {
    CheckpointBarrier {
        ordinal,
        base: CheckpointBase::Incremental(BASE_CHECKPOINT),
    }
}

fn state() -> TeamCheckpointState {
    TeamCheckpointState {
        phase: 7,
        sync_state: SyncState::default(),
    }
}

fn upload(ordinal: u32) -> CheckpointRequest {
    CheckpointRequest::Upload {
        epoch: EPOCH,
        barrier: barrier(ordinal),
        state: state(),
    }
}

fn page_range(first: u32, count: u32) -> PageRange {
    PageRange::new(PageNumber(first), count)
}

fn load(first: u32, count: u32) -> CheckpointRequest {
    let range = page_range(first, count);
    CheckpointRequest::Load {
        checkpoint: BASE_CHECKPOINT,
        range,
    }
}

fn pages(first: u32, count: u32) -> Pages {
    Pages {
        range: page_range(first, count),
        bytes: Bytes::new(),
    }
}

fn receive(client: &mut CheckpointClient, response: TeamCheckpointResponse) {
    let result = client.handle(ToStation::TeamCheckpoint(response));
    result.expect("the response was requested");
}

fn receive_heap_checkpoint(client: &mut CheckpointClient, succeeds: bool) {
    let success = Ok(Box::new(CheckpointStatus::default()));
    let outcome = if succeeds {
        success
    } else {
        Err(String::new())
    };
    let result = client.handle(ToStation::Checkpointed(outcome));
    result.expect("the response was requested");
}

fn drain(client: &mut CheckpointClient) -> Vec<CheckpointCommand> {
    std::iter::from_fn(|| client.poll()).collect()
}

fn shard_header(ordinal: u32) -> ShardHeader {
    ShardHeader {
        team: TEAM,
        epoch: EPOCH,
        ordinal,
        base: barrier(ordinal).base,
        rank: Rank(1),
        size: 4,
    }
}

fn ended(ordinal: u32, number: Option<CommitNumber>) -> CheckpointCommand {
    let checkpoint = barrier(ordinal);
    CheckpointCommand::Finished {
        barrier: checkpoint,
        commit: number,
        snooped_pages: 0,
    }
}

fn send_begin_shard(ordinal: u32) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::BeginShard(shard_header(ordinal)))
}

fn send_abort_shard(ordinal: u32) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::AbortShard(shard_header(ordinal)))
}

fn send_pages(first: u32, count: u32) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::Pages(pages(first, count)))
}

fn send_load(first: u32, count: u32) -> CheckpointCommand {
    CheckpointCommand::Send(TeamCheckpointRequest::Load {
        team: TEAM,
        checkpoint: BASE_CHECKPOINT,
        range: page_range(first, count),
    })
}

fn send_end_shard() -> CheckpointCommand {
    let state = Vec::new();
    CheckpointCommand::Send(TeamCheckpointRequest::EndShard { state })
}

#[test]
fn shard_is_uploaded_and_committed() {
    let mut client = new_client();
    assert!(client.is_idle());
    client.submit(upload(1));
    assert!(!client.is_idle(), "the client needs a connection");
    assert_eq!((drain(&mut client), client.wants_pages()), (vec![], None));
    client.on_connected();
    assert_eq!(drain(&mut client), [send_begin_shard(1)]);
    assert_eq!(client.wants_pages(), Some(barrier(1)));
    client.on_collected(Some((vec![pages(0, 2)], false)));
    assert_eq!(drain(&mut client), [send_pages(0, 2)]);
    assert_eq!(client.wants_pages(), Some(barrier(1)));
    client.on_collected(Some((vec![pages(4, 1)], true)));
    assert_eq!(drain(&mut client), [send_pages(4, 1), send_end_shard()]);
    assert_eq!(client.wants_pages(), None);
    receive(&mut client, TeamCheckpointResponse::Committed(NUMBER));
    assert_eq!(drain(&mut client), [ended(1, Some(NUMBER))]);
    client.on_disconnected();
    assert!(client.is_idle(), "no work is pending");
}

#[test]
fn coordinator_shard_includes_program_state() {
    let mut client = client_for(Rank(0), false);
    client.on_connected();
    client.submit(upload(1));
    client.on_collected(Some((Vec::new(), true)));
    let state = state().to_bytes();
    let complete = CheckpointCommand::Send(TeamCheckpointRequest::EndShard { state });
    assert_eq!(drain(&mut client).pop(), Some(complete));
}

#[test]
fn partly_sent_shard_is_aborted_after_reconnect() {
    let mut client = new_client();
    client.on_connected();
    client.submit(upload(1));
    client.on_collected(Some((vec![pages(0, 2)], false)));
    drain(&mut client);
    client.on_disconnected();
    assert_eq!((drain(&mut client), client.wants_pages()), (vec![], None));
    client.on_connected();
    let aborted = [ended(1, None), send_abort_shard(1)];
    assert_eq!(drain(&mut client), aborted);
    assert_eq!(client.wants_pages(), None);
    // The abort is repeated, because the next connection may go to a different page server.
    client.on_disconnected();
    assert!(!client.is_idle());
    client.on_connected();
    assert_eq!(drain(&mut client), [send_abort_shard(1)]);
    client.submit(upload(2));
    client.on_disconnected();
    client.on_connected();
    assert_eq!(
        drain(&mut client),
        [send_begin_shard(2)],
        "the next shard is not aborted"
    );
}

#[test]
fn shard_without_sent_pages_restarts_after_reconnect() {
    let mut client = new_client();
    client.on_connected();
    client.submit(upload(1));
    drain(&mut client);
    client.on_disconnected();
    client.on_connected();
    assert_eq!(drain(&mut client), [send_begin_shard(1)]);
    receive(&mut client, TeamCheckpointResponse::Committed(NUMBER));
    let committed = [ended(1, Some(NUMBER))];
    assert_eq!(
        drain(&mut client),
        committed,
        "the header sent on the old connection expects no response"
    );
}

#[test]
fn load_resumes_at_first_missing_page() {
    let mut client = new_client();
    client.submit(load(10, 3));
    client.on_connected();
    client.submit(load(40, 2));
    assert_eq!(drain(&mut client), [send_load(10, 3), send_load(40, 2)]);
    receive(&mut client, TeamCheckpointResponse::Pages(pages(10, 1)));
    let loaded = CheckpointCommand::Loaded(pages(10, 1));
    assert_eq!(drain(&mut client), [loaded]);
    client.on_disconnected();
    client.submit(load(7, 1));
    client.on_connected();
    let again = [send_load(11, 2), send_load(40, 2), send_load(7, 1)];
    assert_eq!(drain(&mut client), again);
    for (first, count) in [(11, 2), (40, 2), (7, 1)] {
        receive(
            &mut client,
            TeamCheckpointResponse::Pages(pages(first, count)),
        );
    }
    client.on_disconnected();
    assert!(client.is_idle());
}

#[test]
fn response_to_old_shard_does_not_end_the_new_one() {
    for response in [
        TeamCheckpointResponse::Committed(NUMBER),
        TeamCheckpointResponse::Rejected(TeamCheckpointError::Aborted),
    ] {
        let mut client = new_client();
        client.on_connected();
        client.submit(upload(1));
        client.on_collected(Some((Vec::new(), true)));
        client.submit(upload(2));
        drain(&mut client);
        receive(&mut client, response);
        assert_eq!(drain(&mut client), []);
        assert_eq!(client.wants_pages(), Some(barrier(2)));
        receive(&mut client, TeamCheckpointResponse::Committed(NUMBER));
        assert_eq!(drain(&mut client), [ended(2, Some(NUMBER))]);
    }
}

#[test]
fn rejected_shard_is_aborted_on_the_next_connection() {
    let mut client = new_client();
    client.on_connected();
    client.submit(upload(1));
    drain(&mut client);
    let rejected = TeamCheckpointResponse::Rejected(TeamCheckpointError::Aborted);
    receive(&mut client, rejected);
    assert_eq!(
        drain(&mut client),
        [ended(1, None)],
        "the page server that rejected the shard needs no abort"
    );
    assert_eq!(client.wants_pages(), None);
    client.on_disconnected();
    client.on_connected();
    assert_eq!(drain(&mut client), [send_abort_shard(1)]);
}

#[test]
fn blocking_checkpoint_waits_for_heap_checkpoint() {
    for (succeeds, number) in [(true, Some(NUMBER)), (false, None)] {
        let mut client = client_for(Rank(1), true);
        client.on_connected();
        client.submit(upload(1));
        client.on_collected(Some((Vec::new(), true)));
        receive_heap_checkpoint(&mut client, true);
        drain(&mut client);
        receive(&mut client, TeamCheckpointResponse::Committed(NUMBER));
        assert_eq!(
            drain(&mut client),
            [CheckpointCommand::RequestHeapCheckpoint]
        );
        receive_heap_checkpoint(&mut client, succeeds);
        assert_eq!(drain(&mut client), [ended(1, number)]);
        receive_heap_checkpoint(&mut client, succeeds);
        assert_eq!(drain(&mut client), []);
    }
}

#[test]
fn blocking_checkpoint_fails_on_disconnect() {
    let mut client = client_for(Rank(1), true);
    client.on_connected();
    client.submit(upload(1));
    client.on_collected(Some((Vec::new(), true)));
    receive(&mut client, TeamCheckpointResponse::Committed(NUMBER));
    client.on_disconnected();
    assert_eq!(drain(&mut client), [], "unsent requests are dropped");
    client.on_connected();
    let aborted = [ended(1, None), send_abort_shard(1)];
    assert_eq!(drain(&mut client), aborted);
}

#[test]
fn superseded_shard_is_dropped() {
    let mut client = new_client();
    client.on_connected();
    client.submit(upload(1));
    drain(&mut client);
    client.on_collected(None);
    assert_eq!((drain(&mut client), client.wants_pages()), (vec![], None));
    client.submit(upload(2));
    receive(
        &mut client,
        TeamCheckpointResponse::Rejected(TeamCheckpointError::Aborted),
    );
    assert_eq!(drain(&mut client), [send_begin_shard(2)]);
    assert_eq!(client.wants_pages(), Some(barrier(2)));
}

#[test]
fn received_results_survive_disconnect() {
    let mut client = new_client();
    client.on_connected();
    client.submit(load(1, 1));
    client.submit(upload(1));
    receive(&mut client, TeamCheckpointResponse::Pages(pages(1, 1)));
    receive(&mut client, TeamCheckpointResponse::Committed(NUMBER));
    receive(
        &mut client,
        TeamCheckpointResponse::Fatal(TeamCheckpointError::NotAMember),
    );
    client.on_disconnected();
    let expected = [
        CheckpointCommand::Loaded(pages(1, 1)),
        ended(1, Some(NUMBER)),
        CheckpointCommand::Unavailable(TeamCheckpointError::NotAMember),
    ];
    assert_eq!(drain(&mut client), expected);
}

#[test]
fn unsolicited_response_has_no_effect() {
    let mut client = new_client();
    client.on_connected();
    client.submit(upload(1));
    let latest = TeamCheckpointResponse::Latest {
        epoch: EPOCH,
        checkpoint: None,
    };
    for response in [ToStation::TeamCheckpoint(latest), ToStation::Stopping] {
        assert!(client.handle(response).is_err());
    }
    assert_eq!(drain(&mut client), [send_begin_shard(1)]);
    assert_eq!(client.wants_pages(), Some(barrier(1)));
}

#[test]
fn digests_are_sent_first_and_only_missing_pages_follow() {
    let digest = |bytes: &PageBytes| Digest([bytes[0]; 32]);
    let mut client = CheckpointClient::new(CheckpointClientSettings {
        digest: Some(digest),
        ..settings(Rank(1), false)
    });
    client.on_connected();
    client.submit(upload(1));
    let full = |first, values: &[u8]| {
        let bytes = values.iter().flat_map(|value| [*value; PAGE_BYTES]);
        Pages {
            range: page_range(first, values.len() as u32),
            bytes: bytes.collect(),
        }
    };
    let (some, more) = (full(4, &[1, 2, 3]), full(7, &[4]));
    client.on_collected(Some((vec![some, pages(20, 2), more], true)));
    assert_eq!(client.wants_pages(), None, "all pages have been collected");
    let digests_of = |first, values: &[u8]| PageDigests {
        range: page_range(first, values.len() as u32),
        digests: values.iter().map(|value| Digest([*value; 32])).collect(),
    };
    let digests =
        TeamCheckpointRequest::Digests(vec![digests_of(4, &[1, 2, 3]), digests_of(7, &[4])]);
    let expected = [
        send_begin_shard(1),
        CheckpointCommand::Send(digests),
        send_pages(20, 2),
    ];
    assert_eq!(drain(&mut client), expected);

    receive(
        &mut client,
        TeamCheckpointResponse::Missing(vec![page_range(4, 1), page_range(6, 2)]),
    );
    let sent = [full(4, &[1]), full(6, &[3]), full(7, &[4])];
    let sent = sent.map(|pages| CheckpointCommand::Send(TeamCheckpointRequest::Pages(pages)));
    let expected: Vec<_> = sent.into_iter().chain([send_end_shard()]).collect();
    assert_eq!(drain(&mut client), expected);

    receive(&mut client, TeamCheckpointResponse::Committed(NUMBER));
    let ended = CheckpointCommand::Finished {
        barrier: barrier(1),
        commit: Some(NUMBER),
        snooped_pages: 1,
    };
    assert_eq!(drain(&mut client), [ended]);
}

/// An operation on the checkpoint client.
#[derive(Debug, Clone)]
enum Op {
    Upload,
    Collect { is_last: bool },
    Supersede,
    Load(u32),
    Connect,
    Disconnect,
    Commit,
    Reject,
    Serve(u32),
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        2 => Just(Op::Upload),
        6 => any::<bool>().prop_map(|is_last| Op::Collect { is_last }),
        1 => Just(Op::Supersede),
        2 => (1..4_u32).prop_map(Op::Load),
        6 => Just(Op::Connect),
        2 => Just(Op::Disconnect),
        2 => Just(Op::Commit),
        1 => Just(Op::Reject),
        3 => (1..3_u32).prop_map(Op::Serve),
    ]
}

/// A checkpoint client with a simulated page server, and a simulated station that collects pages 0,
/// 1, ... for each shard.
struct Fixture {
    client: CheckpointClient,
    is_connected: bool,
    latest_ordinal: u32,
    /// Number of pages collected for the latest checkpoint.
    collected: u32,
    /// Ordinals of the checkpoints that ended while they were the latest.
    ended: Vec<u32>,
    /// Shards begun on this connection that have no response yet.
    open_shards: Vec<u32>,
    /// Number of pages received for the latest shard.
    pages_received: u32,
    /// Ranges requested on this connection and not yet served.
    pending_loads: Vec<PageRange>,
    /// Total number of pages requested by loads.
    requested: u32,
    served: u32,
}

impl Fixture {
    fn new() -> Self {
        Self {
            client: new_client(),
            is_connected: false,
            latest_ordinal: 0,
            collected: 0,
            ended: Vec::new(),
            open_shards: Vec::new(),
            pages_received: 0,
            pending_loads: Vec::new(),
            requested: 0,
            served: 0,
        }
    }

    fn apply(&mut self, op: &Op) {
        match *op {
            Op::Upload => {
                self.latest_ordinal += 1;
                self.collected = 0;
                self.client.submit(upload(self.latest_ordinal));
            }
            Op::Collect { is_last } => {
                if let Some(checkpoint) = self.client.wants_pages() {
                    assert_eq!(checkpoint, barrier(self.latest_ordinal));
                    let pages = pages(self.collected, 1);
                    self.collected += 1;
                    self.client.on_collected(Some((vec![pages], is_last)));
                }
            }
            Op::Supersede => {
                if self.client.wants_pages().is_some() {
                    self.client.on_collected(None);
                    self.ended.push(self.latest_ordinal);
                }
            }
            Op::Load(count) => {
                self.client.submit(load(self.requested, count));
                self.requested += count;
            }
            Op::Connect if !self.is_connected => {
                self.is_connected = true;
                self.client.on_connected();
            }
            Op::Connect => {}
            Op::Disconnect => {
                self.is_connected = false;
                self.open_shards.clear();
                self.pending_loads.clear();
                self.client.on_disconnected();
            }
            Op::Commit => self.respond(TeamCheckpointResponse::Committed(NUMBER)),
            Op::Reject => self.respond(TeamCheckpointResponse::Rejected(
                TeamCheckpointError::Aborted,
            )),
            Op::Serve(max_pages) => self.serve(max_pages),
        }
        self.run_commands();
    }

    fn respond(&mut self, response: TeamCheckpointResponse) {
        if !self.open_shards.is_empty() {
            self.open_shards.remove(0);
            receive(&mut self.client, response);
        }
    }

    fn serve(&mut self, max_pages: u32) {
        let Some(first) = self.pending_loads.first_mut() else {
            return;
        };
        assert_eq!(
            first.first.0, self.served,
            "pages are requested consecutively"
        );
        let count = max_pages.min(first.count);
        self.served += count;
        let response = pages(first.first.0, count);
        *first = page_range(first.first.0 + count, first.count - count);
        self.pending_loads.retain(|range| range.count > 0);
        receive(&mut self.client, TeamCheckpointResponse::Pages(response));
    }

    fn run_commands(&mut self) {
        while let Some(command) = self.client.poll() {
            let CheckpointCommand::Send(request) = command else {
                if let CheckpointCommand::Finished {
                    barrier: checkpoint,
                    ..
                } = command
                {
                    assert_eq!(checkpoint.ordinal, self.latest_ordinal);
                    assert!(
                        !self.ended.contains(&self.latest_ordinal),
                        "checkpoint {} ended twice",
                        self.latest_ordinal
                    );
                    self.ended.push(self.latest_ordinal);
                }
                continue;
            };
            assert!(self.is_connected, "{request:?} sent while disconnected");
            match request {
                TeamCheckpointRequest::BeginShard(header) => {
                    assert_eq!(header.ordinal, self.latest_ordinal);
                    self.open_shards.push(header.ordinal);
                    self.pages_received = 0;
                }
                TeamCheckpointRequest::Pages(pages) => {
                    assert_eq!(
                        pages.range.first.0, self.pages_received,
                        "pages are sent without gaps"
                    );
                    self.pages_received += 1;
                }
                TeamCheckpointRequest::EndShard { .. } => {
                    assert_eq!(self.pages_received, self.collected)
                }
                TeamCheckpointRequest::AbortShard(header) => {
                    assert!(self.open_shards.is_empty() && self.ended.contains(&header.ordinal));
                }
                TeamCheckpointRequest::Load { range, .. } => self.pending_loads.push(range),
                TeamCheckpointRequest::GetLatest(_)
                | TeamCheckpointRequest::Digests(_)
                | TeamCheckpointRequest::Ping
                | TeamCheckpointRequest::Discard(_) => panic!("unexpected request"),
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn shards_are_complete_and_all_loads_finish(
        ops in proptest::collection::vec(op(), 1..80),
    ) {
        let mut fixture = Fixture::new();
        ops.iter().for_each(|op| fixture.apply(op));
        // Finally, a page server responds to all outstanding requests.
        fixture.apply(&Op::Connect);
        fixture.apply(&Op::Collect { is_last: true });
        while !fixture.open_shards.is_empty() {
            fixture.apply(&Op::Commit);
        }
        while !fixture.pending_loads.is_empty() {
            fixture.apply(&Op::Serve(9));
        }
        prop_assert_eq!(fixture.served, fixture.requested);
        prop_assert!(fixture.latest_ordinal == 0 || fixture.ended.contains(&fixture.latest_ordinal));
    }
}

#[test]
fn stalled_upload_finishes_only_when_the_page_server_answers() {
    for reconnects in [false, true] {
        let mut client = new_client();
        client.on_connected();
        client.submit(upload(1));
        drain(&mut client);
        client.submit(CheckpointRequest::Abandon(barrier(1)));
        let sent = drain(&mut client);
        let is_abort = matches!(
            sent[..],
            [CheckpointCommand::Send(TeamCheckpointRequest::AbortShard(
                _
            ))]
        );
        assert!(is_abort, "{sent:?}");
        assert_eq!(client.wants_pages(), None);
        if reconnects {
            client.on_disconnected();
            client.on_connected();
        } else {
            receive(
                &mut client,
                TeamCheckpointResponse::Rejected(TeamCheckpointError::Aborted),
            );
        }
        let first = client.poll();
        let has_failed = matches!(
            first,
            Some(CheckpointCommand::Finished { commit: None, .. })
        );
        assert!(has_failed, "{first:?}");
    }
}
