//! Fuzzes the decoder for the leader state in a checkpoint.
//!
//! A leader must either reject the state with a typed error, or operate on it and re-encode it
//! consistently.

use plurix_protocol::leader::{Event, Leader, Settings};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{Commit, IncarnationTag, Join, PageRange, Request, Resume, ToLeader};
use plurix_wire::wal_record::Stamp;
use plurix_wire::{
    CommitNumber, CommitSequence, Durability, Generation, Incarnation, PAGE_BYTES, PageNumber,
    StationId, Term, WriteSet,
};

use crate::Seeds;

const STAMP: Stamp = Stamp::new(Generation(2), Term(5), CommitNumber(100));

fn leader(state: &[u8]) -> Option<Leader> {
    let mut settings = Settings::new(16 * PAGE_BYTES as u64, Durability::Memory);
    settings.stations_max = 3;
    let mut leader = Leader::new(settings);
    // Start without pages, so that the leader never reads a checkpoint file.
    leader.start_from(STAMP, state, []).ok()?;
    Some(leader)
}

/// Checks `bytes` as an encoded leader state.
pub(crate) fn check(bytes: &[u8]) {
    let Some(mut first) = leader(bytes) else {
        return;
    };
    let state = first.encode_state();
    let second = leader(&state).expect("an encoded state can be decoded");
    assert_eq!(second.encode_state(), state);
    exercise(&mut first, &state);
}

/// Resumes the members, repeats their commits and joins new stations, then advances time until the
/// sessions expire.
fn exercise(leader: &mut Leader, state: &[u8]) {
    leader.start(Time(0), Term(6), None);
    let members = leader.status(Time(1)).stations;
    for (connection, member) in (1..).map(ConnectionId).zip(members) {
        let incarnation = Incarnation(member.incarnation);
        let resume = Resume {
            process: 0,
            incarnation,
            generation: leader.generation(),
            through: leader.last_commit(),
            pages: vec![PageRange::new(PageNumber(1), 2)],
        };
        send(leader, connection, ToLeader::Resume(resume));
        for sequence in [1, 2, u64::from_le_bytes(tail(state)), u64::MAX] {
            let writes = WriteSet::single(PageNumber(1), 0, &[7]);
            let commit = Commit::new(CommitSequence(sequence), leader.last_commit(), writes);
            let tag = IncarnationTag::new(incarnation, leader.generation());
            let message = ToLeader::Request(tag, Request::Commit(commit));
            send(leader, connection, message);
        }
    }
    for (connection, generation) in (10..).map(ConnectionId).zip(0..4) {
        let join = Join {
            station: (generation > 2).then_some(StationId(1)),
            generation: Generation(generation),
            last_seen: CommitNumber(90),
            ..Join::default()
        };
        send(leader, connection, ToLeader::Join(join));
    }
    for second in 1..6 {
        leader.handle(Time(0) + Span::from_millis(1000 * second), Event::Tick);
        drain(leader);
    }
}

/// Returns the last eight bytes of `state`, which are usually the commit number that the leader
/// stored as the outcome of a member's request.
fn tail(state: &[u8]) -> [u8; 8] {
    *state.last_chunk().expect("a state has a header")
}

fn send(leader: &mut Leader, connection: ConnectionId, message: ToLeader) {
    leader.handle(Time(1), Event::LogSpace(1 << 16));
    leader.handle(Time(1), Event::Message(connection, message));
    drain(leader);
}

fn drain(leader: &mut Leader) {
    while leader.poll().is_some() {}
    while let Some(connection) = leader.flushable(Time(1)) {
        let _ = leader.batch(Time(1), connection);
    }
}

/// Encodes a state with one rollback point and these members, each given as station, incarnation
/// and outcomes.
fn sample(members: &[(u32, u64, &[u64])]) -> Vec<u8> {
    let mut state = Vec::new();
    let mut put = |bytes: &[u8]| state.extend_from_slice(bytes);
    put(&[3, 0, 0, 0, 1, 0, 0, 0]);
    put(&STAMP.generation.0.to_le_bytes());
    put(&40u64.to_le_bytes());
    put(&(members.len() as u32).to_le_bytes());
    for (station, incarnation, outcomes) in members {
        put(&station.to_le_bytes());
        put(&incarnation.to_le_bytes());
        put(&[0; 4]);
        put(&(outcomes.len() as u64).to_le_bytes());
        put(&[0; 8]);
        put(&(outcomes.len() as u32).to_le_bytes());
        for (sequence, number) in (1u64..).zip(*outcomes) {
            put(&sequence.to_le_bytes());
            put(&number.to_le_bytes());
        }
    }
    // No teams, log records or page servers.
    put(&[0; 16]);
    state
}

pub(crate) fn seeds() -> Seeds {
    let one = (1, Incarnation::of(Term(4), 1).0, &[50u64, 60, 99][..]);
    let two = (2, Incarnation::of(Term(5), 7).0, &[][..]);
    vec![
        ("nobody", sample(&[])),
        ("one", sample(&[one])),
        ("two", sample(&[one, two])),
        ("too-many", sample(&[one, two, (3, 9, &[]), (4, 10, &[])])),
    ]
}
