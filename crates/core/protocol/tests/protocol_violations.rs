//! Protocol violations. A station returns a typed error for an invalid message and leaves its state
//! unchanged. The leader rejects a misbehaving station. The targets in `fuzz/` cover combinations
//! of these cases.
use plurix_protocol::station::{Miss, Station, StreamError};
use plurix_protocol::{Time, leader};
use plurix_wire::message::{
    Commit, FetchedPage, PageContent, Request, Resume, SessionRejection, StreamItem, ToLeader,
    ToStation, Violation, Welcome,
};
use plurix_wire::{CommitNumber, CommitSequence, Durability, PageNumber};

use crate::harness::cluster::{self, HEAP_BYTES, Memory, write_byte};
use crate::harness::server::Server;

const PAGE: PageNumber = PageNumber(3);

fn welcome(heap_bytes: u64) -> ToStation {
    let welcome = cluster::welcome(5);
    ToStation::Welcome(Welcome {
        heap_bytes,
        ..welcome
    })
}

fn batch(sequence: u64, through: u64, items: Vec<StreamItem>) -> ToStation {
    ToStation::Batch(cluster::batch(sequence, through, items))
}

fn zero_page() -> StreamItem {
    let page = FetchedPage::new(PAGE, CommitNumber(5), PageContent::Zero);
    StreamItem::Page(Box::new(page))
}

/// Returns a station that has joined at commit 5.
fn joined() -> Station {
    cluster::welcomed(cluster::welcome(5))
}

fn assert_accepts(station: &mut Station, message: ToStation) {
    station.handle(Time(0), message).expect("valid message");
}

fn assert_rejects(station: &mut Station, message: ToStation) {
    let error = station.handle(Time(0), message).expect_err("invalid");
    assert!(matches!(error, StreamError::Violation(_)), "{error}");
}

#[test]
fn decreasing_commit_number_is_a_violation() {
    let (mut station, mut memory) = (joined(), Memory::default());
    assert_rejects(&mut station, batch(1, 4, Vec::new()));
    assert_accepts(&mut station, batch(1, 7, Vec::new()));
    assert_rejects(&mut station, batch(2, 6, Vec::new()));
    assert_eq!(station.begin(&mut memory), Some(CommitNumber(7)));
    station.abort(&mut memory);

    station.disconnected();
    station.connected(Time(0));
    assert_accepts(&mut station, welcome(HEAP_BYTES));
    assert_rejects(&mut station, batch(1, 6, Vec::new()));
}

#[test]
fn batch_with_duplicate_page_is_rejected() {
    let (mut station, mut memory) = (joined(), Memory::default());
    station.begin(&mut memory);
    assert_eq!(station.miss(PAGE, &memory), Miss::Pending);
    assert_rejects(&mut station, batch(1, 5, vec![zero_page(), zero_page()]));
    assert_accepts(&mut station, batch(1, 5, vec![zero_page()]));
    assert_eq!(station.miss(PAGE, &memory), Miss::Installed);
    assert_rejects(&mut station, batch(2, 5, vec![zero_page()]));
}

#[test]
fn batch_outside_a_session_is_rejected() {
    let mut station = joined();
    station.disconnected();
    station.connected(Time(0));
    assert_rejects(&mut station, batch(1, 6, Vec::new()));
    assert_accepts(&mut station, welcome(HEAP_BYTES));
    let shutdown = ToStation::Rejected(SessionRejection::ShuttingDown);
    assert_accepts(&mut station, shutdown);
    assert_rejects(&mut station, batch(1, 6, Vec::new()));
}

#[test]
fn heap_size_must_not_change_between_incarnations() {
    let mut station = joined();
    let unknown = SessionRejection::UnknownIncarnation;
    assert_accepts(&mut station, ToStation::Rejected(unknown));
    station.disconnected();
    station.connected(Time(0));
    assert_rejects(&mut station, welcome(2 * HEAP_BYTES));
    assert_eq!(station.incarnation(), None);
    assert_accepts(&mut station, welcome(HEAP_BYTES));
    assert_eq!(station.heap_bytes(), Some(HEAP_BYTES));
}

/// Returns a leader with one member and a low limit on queued replies.
fn leader_with_member() -> Server {
    let mut settings = leader::Settings::new(HEAP_BYTES, Durability::Memory);
    settings.reply_bytes_max = 1000;
    Server::with_member(settings)
}

fn violation_in(responses: &[ToStation]) -> Option<Violation> {
    match responses.last() {
        Some(ToStation::Rejected(SessionRejection::Violation(violation))) => Some(*violation),
        _ => None,
    }
}

#[test]
fn station_that_never_reads_replies_is_removed() {
    let commit = Commit::new(CommitSequence(1), CommitNumber(0), write_byte(3, 1));
    for request in [Request::Latest, Request::Commit(commit)] {
        let mut server = leader_with_member();
        let (connection, tag) = (server.sessions[0].connection, server.sessions[0].tag);
        let mut flood = || {
            let message = ToLeader::Request(tag, request.clone());
            (0..10).find_map(|_| violation_in(&server.exchange(connection, message.clone())))
        };
        assert_eq!(flood(), None);
        assert_eq!(flood(), Some(Violation::TooManyInFlight));
        assert!(server.leader.status(Time(1)).stations.is_empty());
    }
}

#[test]
fn connection_cannot_carry_two_sessions() {
    let mut server = leader_with_member();
    server.join();
    let resume = ToLeader::Resume(Resume {
        incarnation: server.sessions[1].tag.incarnation,
        ..Resume::default()
    });
    let responses = server.exchange(server.sessions[0].connection, resume);
    assert_eq!(violation_in(&responses), Some(Violation::OutOfOrder));
}
