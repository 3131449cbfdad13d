//! Discarded pages are zero in memory, in checkpoints and after replay, and a late request is
//! harmless.

use plurix_protocol::ConnectionId;
use plurix_protocol::leader::Event;
use plurix_wire::message::recovery_line::{
    Basis, Discard, LineAnswer, LineRefusal, LineRequest, Offer,
};
use plurix_wire::message::{PageRun, ToLeader, ToStation};
use plurix_wire::{CheckpointStrategy, CommitNumber, PageNumber, Rank, TeamId};

use crate::harness::server::{Server, ZERO, settings, wanted};

const TEAM: TeamId = TeamId(64);
const DONE: LineAnswer = LineAnswer::Discarded {
    pages: 2,
    is_settled: true,
};
const RETRY: LineAnswer = LineAnswer::Discarded {
    pages: 0,
    is_settled: false,
};

fn say(server: &mut Server, request: LineRequest) -> Option<LineAnswer> {
    let message = ToLeader::RecoveryLine(server.sessions[0].life, request);
    match server.say(ConnectionId(99), message).pop()? {
        ToStation::RecoveryLine(answer) => Some(answer),
        other => panic!("{other:?}"),
    }
}

/// Discards pages 1 and 2, and the checkpoint of [`TEAM`].
fn discard(server: &mut Server, snapshot: CommitNumber) -> LineAnswer {
    let request = Discard {
        team: Some(TEAM),
        run: PageRun::new(PageNumber(1), 2),
        snapshot,
    };
    say(server, LineRequest::Discard(request)).expect("an answer")
}

fn checkpoint(server: &mut Server) {
    server.handle(wanted());
    // None begins if nothing has changed since the last one.
    if server.running.is_some() {
        server.collect(16);
        assert!(server.finish(true));
    }
}

fn filled(strategy: CheckpointStrategy) -> Server {
    let mut server = Server::with_member(settings(strategy));
    (0..4).for_each(|page| server.commit(0, page, 100, &[7]));
    server
}

#[test]
fn pages_in_memory_and_on_disk_become_zero_and_their_neighbours_do_not() {
    for strategy in [CheckpointStrategy::NonBlocking, CheckpointStrategy::Log] {
        for is_on_disk in [false, true] {
            let mut server = filled(strategy);
            if is_on_disk {
                checkpoint(&mut server);
                server.restart(false);
            }
            let snapshot = server.leader.number();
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
    let snapshot = server.leader.number();
    assert_eq!(discard(&mut server, snapshot), DONE);
    server.commit(0, 2, 0, &[9]);
    assert_eq!(discard(&mut server, snapshot), RETRY);
    assert_eq!((server.page(1), server.page(2)[0]), (ZERO, 9));
}

#[test]
fn a_full_log_defers_a_discard() {
    let mut server = filled(CheckpointStrategy::NonBlocking);
    let snapshot = server.leader.number();
    server.handle(Event::Room(8));
    assert_eq!(discard(&mut server, snapshot), RETRY);
    assert_ne!(server.page(1), ZERO);
}

#[test]
fn the_checkpoint_of_a_finished_team_is_forgotten() {
    let mut server = filled(CheckpointStrategy::NonBlocking);
    let empty = server.leader.encode_state();
    let Some(LineAnswer::Newest { formation, .. }) = say(&mut server, LineRequest::Ask(TEAM))
    else {
        panic!("no formation");
    };
    let offer = |cut| {
        LineRequest::Offer(Offer {
            team: TEAM,
            formation,
            cut,
            basis: Basis::All(CommitNumber(0)),
            rank: Rank(0),
            size: 1,
        })
    };
    say(&mut server, offer(1));
    say(&mut server, LineRequest::Complete { state: vec![1] });
    assert!(server.leader.encode_state().len() > empty.len());
    let snapshot = server.leader.number();
    assert_eq!(discard(&mut server, snapshot), DONE);
    assert_eq!(server.leader.encode_state().len(), empty.len());
    assert_eq!(server.recovered().encode_state().len(), empty.len());
    let late = say(&mut server, offer(2));
    assert_eq!(late, Some(LineAnswer::Refused(LineRefusal::Abandoned)));
}
