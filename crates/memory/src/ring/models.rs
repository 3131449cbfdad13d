//! The rings under `loom`. It objects if two sides touch one byte without order between them, and
//! if nobody is left who could wake the others; the models object if a byte is not the one expected.
//!
//! Each model takes the flaws of the two sides: without any it must hold, with one it must not.

use super::shared::Flaw;
use super::sleeper::BlockingEndpoint;
use super::*;
use crate::model_check::{explore, failure_message};

/// Of the host, and of the guest.
type Flaws = [Option<Flaw>; 2];
type Model = fn(Flaws);

const NO_FLAWS: Flaws = [None, None];

fn pair(flaws: Flaws) -> (Rings, Rings) {
    let (creator, opener) = Shared::pair(flaws);
    (Rings::new(creator, 0), Rings::new(opener, 1))
}

/// Nobody sleeps, and each tries a few times only. The host writes once around the ring.
fn stream(flaws: Flaws) {
    let (mut creator, mut opener) = pair(flaws);
    let writer = loom::thread::spawn(move || {
        let first = creator.push([&[1][..], &[2]]).unwrap();
        assert_eq!(first, 2, "an empty ring has room");
        2 + creator.push([&[3][..]]).unwrap()
    });
    let mut seen = Vec::new();
    let mut pull = |opener: &mut Rings| {
        let mut buffer = [0; 2];
        let count = opener.pull(&mut buffer).unwrap();
        seen.extend_from_slice(&buffer[..count]);
    };
    pull(&mut opener);
    pull(&mut opener);
    let pushed = writer.join().unwrap();
    pull(&mut opener);
    pull(&mut opener);
    assert_eq!(seen, [1, 2, 3][..pushed]);
}

/// The guest sleeps whenever there is nothing.
fn reader_sleeps(flaws: Flaws) {
    let (mut creator, mut opener) = BlockingEndpoint::pair(pair(flaws));
    let writer = loom::thread::spawn(move || {
        creator.push(&[1]);
        creator.push(&[2]);
    });
    expect(&mut opener, &[1, 2]);
    writer.join().unwrap();
}

/// The host sleeps for want of room, the guest for want of bytes.
fn both_sleep(flaws: Flaws) {
    let (mut creator, mut opener) = BlockingEndpoint::pair(pair(flaws));
    let writer = loom::thread::spawn(move || creator.push(&[1, 2, 3]));
    expect(&mut opener, &[1, 2, 3]);
    writer.join().unwrap();
}

/// A question and its answer.
fn request_response(flaws: Flaws) {
    let (mut creator, mut opener) = BlockingEndpoint::pair(pair(flaws));
    let responder = loom::thread::spawn(move || {
        expect(&mut opener, &[1]);
        opener.push(&[2]);
    });
    creator.push(&[1]);
    expect(&mut creator, &[2]);
    responder.join().unwrap();
}

fn expect(side: &mut BlockingEndpoint, bytes: &[u8]) {
    let mut seen = Vec::new();
    while seen.len() < bytes.len() {
        let mut buffer = [0; RING_BYTES];
        let count = side.pull(&mut buffer);
        seen.extend_from_slice(&buffer[..count]);
    }
    assert_eq!(seen, bytes);
}

#[test]
fn bytes_arrive_in_order_without_data_races() {
    explore("rings, a stream of which nobody sleeps", || {
        stream(NO_FLAWS)
    });
}

#[test]
fn reader_wake_up_is_never_lost() {
    explore("rings, a reader that sleeps", || reader_sleeps(NO_FLAWS));
}

#[test]
fn writer_wake_up_is_never_lost() {
    explore("rings, both sleep, one for want of room", || {
        both_sleep(NO_FLAWS)
    });
}

#[test]
fn request_response_loses_no_wake_up() {
    explore("rings, a question and its answer", || {
        request_response(NO_FLAWS)
    });
}

/// Every release, acquire and fence is needed, and loom sees that it is.
#[test]
fn every_injected_flaw_is_detected() {
    const RACE: &str = "Causality violation: Concurrent read and write accesses";
    const LOST_WAKE_UP: &str = "deadlock";
    let creator = |flaw| [Some(flaw), None];
    let opener = |flaw| [None, Some(flaw)];
    let cases: [(Model, Flaws, &str); 8] = [
        // The head says that bytes are there, the tail that they may be overwritten.
        (stream, creator(Flaw::RelaxedStores), RACE),
        (stream, opener(Flaw::RelaxedLoads), RACE),
        (stream, opener(Flaw::RelaxedStores), RACE),
        (stream, creator(Flaw::RelaxedLoads), RACE),
        // A fence is missing where the host wakes, or where the guest goes to sleep.
        (reader_sleeps, creator(Flaw::NoFence), LOST_WAKE_UP),
        (reader_sleeps, opener(Flaw::NoFence), LOST_WAKE_UP),
        (both_sleep, creator(Flaw::NoFence), LOST_WAKE_UP),
        (both_sleep, opener(Flaw::NoFence), LOST_WAKE_UP),
    ];
    for (model, flaws, expected) in cases {
        let failure_message = failure_message(move || model(flaws));
        assert!(
            failure_message.starts_with(expected),
            "{flaws:?}: {failure_message}"
        );
    }
}
