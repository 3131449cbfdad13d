//! Discarded pages are zero in memory, in checkpoints and after replay, and a late request is
//! harmless.

use plurix_protocol::leader::Event;
use plurix_wire::message::PageRange;
use plurix_wire::message::team_checkpoint::{
    Discard, TeamCheckpointRequest, TeamCheckpointResponse,
};
use plurix_wire::{CheckpointStrategy, CommitNumber, PageNumber, TeamId};

use crate::harness::server::{Server, ZERO, settings};

const DONE: TeamCheckpointResponse = TeamCheckpointResponse::Discarded {
    pages: 2,
    is_logged: true,
};
const RETRY: TeamCheckpointResponse = TeamCheckpointResponse::Discarded {
    pages: 0,
    is_logged: false,
};

/// Discards pages 1 and 2.
fn discard(server: &mut Server, snapshot: CommitNumber) -> TeamCheckpointResponse {
    let request = Discard {
        team: Some(TeamId(64)),
        range: PageRange::new(PageNumber(1), 2),
        snapshot,
    };
    server.ask(TeamCheckpointRequest::Discard(request))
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
                server.checkpoint();
                server.restart(false);
            }
            let snapshot = server.leader.last_commit();
            assert_eq!(discard(&mut server, snapshot), DONE);
            for _ in 0..2 {
                let zero = [0, 1, 2, 3].map(|page| server.page(page) == ZERO);
                assert_eq!(zero, [false, true, true, false]);
                server.restart(false);
                server.checkpoint();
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
