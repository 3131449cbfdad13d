//! Discarded pages are zero in memory, in checkpoints and after replay, and a late request is
//! harmless.

use plurix_protocol::ConnectionId;
use plurix_protocol::leader::Event;
use plurix_wire::message::team_checkpoint::{
    CheckpointBase, Discard, ShardHeader, ShardSummary, TeamCheckpointError, TeamCheckpointRequest,
    TeamCheckpointResponse,
};
use plurix_wire::message::{PageRange, ToLeader, ToStation};
use plurix_wire::{CheckpointStrategy, CommitNumber, HostId, PageNumber, Rank, TeamId};

use crate::harness::server::{Server, ZERO, checkpoint_request, settings};

const TEAM: TeamId = TeamId(64);
const DONE: TeamCheckpointResponse = TeamCheckpointResponse::Discarded {
    pages: 2,
    is_logged: true,
};
const RETRY: TeamCheckpointResponse = TeamCheckpointResponse::Discarded {
    pages: 0,
    is_logged: false,
};

fn send(server: &mut Server, request: TeamCheckpointRequest) -> Option<TeamCheckpointResponse> {
    let message = ToLeader::TeamCheckpoint(server.sessions[0].tag, request);
    match server.exchange(ConnectionId(99), message).pop()? {
        ToStation::TeamCheckpoint(response) => Some(response),
        other => panic!("{other:?}"),
    }
}

/// Discards pages 1 and 2, and the checkpoint of [`TEAM`].
fn discard(server: &mut Server, snapshot: CommitNumber) -> TeamCheckpointResponse {
    let request = Discard {
        team: Some(TEAM),
        range: PageRange::new(PageNumber(1), 2),
        snapshot,
    };
    send(server, TeamCheckpointRequest::Discard(request)).expect("a response")
}

fn checkpoint(server: &mut Server) {
    server.handle(checkpoint_request());
    // No checkpoint starts if nothing has changed since the last one.
    if server.running.is_some() {
        server.collect(16);
        assert!(server.finish_checkpoint(true));
    }
}

fn filled(strategy: CheckpointStrategy) -> Server {
    let mut server = Server::with_member(settings(strategy));
    (0..4).for_each(|page| server.commit(0, page, 100, &[7]));
    server
}

#[test]
fn discard_zeroes_only_its_range_in_memory_and_on_disk() {
    for strategy in [CheckpointStrategy::NonBlocking, CheckpointStrategy::Log] {
        for is_on_disk in [false, true] {
            let mut server = filled(strategy);
            if is_on_disk {
                checkpoint(&mut server);
                server.restart(false);
            }
            let snapshot = server.leader.last_commit();
            assert_eq!(discard(&mut server, snapshot), DONE);
            for _ in 0..2 {
                let zero = [0, 1, 2, 3].map(|page| server.page(page) == ZERO);
                assert_eq!(zero, [false, true, true, false]);
                server.restart(false);
                checkpoint(&mut server);
            }
        }
    }
}

#[test]
fn a_late_request_does_not_touch_the_next_owners_data() {
    let mut server = filled(CheckpointStrategy::NonBlocking);
    let snapshot = server.leader.last_commit();
    assert_eq!(discard(&mut server, snapshot), DONE);
    server.commit(0, 2, 0, &[9]);
    assert_eq!(discard(&mut server, snapshot), RETRY);
    assert_eq!((server.page(1), server.page(2)[0]), (ZERO, 9));
}

#[test]
fn a_full_log_defers_a_discard() {
    let mut server = filled(CheckpointStrategy::NonBlocking);
    let snapshot = server.leader.last_commit();
    server.handle(Event::LogSpace(8));
    assert_eq!(discard(&mut server, snapshot), RETRY);
    assert_ne!(server.page(1), ZERO);
}

#[test]
fn discard_removes_the_team_checkpoint() {
    let mut server = filled(CheckpointStrategy::NonBlocking);
    let empty = server.leader.encode_state();
    let Some(TeamCheckpointResponse::Latest { epoch, .. }) =
        send(&mut server, TeamCheckpointRequest::GetLatest(TEAM))
    else {
        panic!("expected a `Latest` response");
    };
    let begin_shard = |ordinal| TeamCheckpointRequest::BeginShard {
        host: HostId(0),
        avoid: Vec::new(),
        header: ShardHeader {
            team: TEAM,
            epoch,
            ordinal,
            base: CheckpointBase::Cumulative(CommitNumber(0)),
            rank: Rank(0),
            size: 1,
        },
    };
    server.exchange(ConnectionId(98), ToLeader::StoreReport(Box::default()));
    send(&mut server, begin_shard(1));
    let end_shard = TeamCheckpointRequest::EndShard(ShardSummary {
        state: vec![1],
        ..ShardSummary::default()
    });
    send(&mut server, end_shard);
    assert!(server.leader.encode_state().len() > empty.len());
    let snapshot = server.leader.last_commit();
    assert_eq!(discard(&mut server, snapshot), DONE);
    assert_eq!(server.leader.encode_state().len(), empty.len());
    assert_eq!(server.recovered().encode_state().len(), empty.len());
    let late = send(&mut server, begin_shard(2));
    let aborted = TeamCheckpointResponse::Rejected {
        ordinal: 2,
        reason: TeamCheckpointError::Aborted,
    };
    assert_eq!(late, Some(aborted));
}
