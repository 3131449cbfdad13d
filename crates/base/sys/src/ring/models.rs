//! `loom` models of the rings. Loom detects data races and deadlocks, and the models assert that
//! the expected bytes arrive.
//!
//! Each model takes an optional flaw for each side. It must pass without flaws and fail with one.

use super::blocking_endpoint::BlockingEndpoint;
use super::shared::Flaw;
use super::*;
use crate::model_check::{explore, failure_message};

/// The flaws of the creator and the opener, in that order.
type Flaws = [Option<Flaw>; 2];
type Model = fn(Flaws);

const NO_FLAWS: Flaws = [None, None];

fn pair(flaws: Flaws) -> (Rings, Rings) {
    let (creator, opener) = Shared::pair(flaws);
    (Rings::new(creator, 0), Rings::new(opener, 1))
}

/// Both sides poll a few times without sleeping. The creator's writes wrap around the ring.
fn stream(flaws: Flaws) {
    let (mut creator, mut opener) = pair(flaws);
    let writer = loom::thread::spawn(move || {
        let first = creator.push([&[1][..], &[2]]).unwrap();
        assert_eq!(first, 2, "an empty ring accepts a full write");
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

/// The reader sleeps whenever the ring is empty.
fn reader_sleeps(flaws: Flaws) {
    let (mut creator, mut opener) = BlockingEndpoint::pair(pair(flaws));
    let writer = loom::thread::spawn(move || {
        creator.push(&[1]);
        creator.push(&[2]);
    });
    expect(&mut opener, &[1, 2]);
    writer.join().unwrap();
}

/// The writer sleeps when the ring is full, and the reader when it is empty.
fn both_sleep(flaws: Flaws) {
    let (mut creator, mut opener) = BlockingEndpoint::pair(pair(flaws));
    let writer = loom::thread::spawn(move || creator.push(&[1, 2, 3]));
    expect(&mut opener, &[1, 2, 3]);
    writer.join().unwrap();
}

/// The creator sends a request and sleeps until the opener has responded.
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
    explore("rings: polling stream", || stream(NO_FLAWS));
}

#[test]
fn reader_wake_up_is_never_lost() {
    explore("rings: sleeping reader", || reader_sleeps(NO_FLAWS));
}

#[test]
fn writer_wake_up_is_never_lost() {
    explore("rings: sleeping reader and writer", || both_sleep(NO_FLAWS));
}

#[test]
fn request_response_loses_no_wake_up() {
    explore("rings: request and response", || request_response(NO_FLAWS));
}

/// Checks that every release, acquire and fence is necessary, and that loom detects its removal.
#[test]
fn every_injected_flaw_is_detected() {
    const RACE: &str = "Causality violation: Concurrent read and write accesses";
    const LOST_WAKE_UP: &str = "deadlock";
    let creator = |flaw| [Some(flaw), None];
    let opener = |flaw| [None, Some(flaw)];
    let cases: [(Model, Flaws, &str); 8] = [
        // The head publishes written bytes, and the tail publishes free space.
        (stream, creator(Flaw::RelaxedStores), RACE),
        (stream, opener(Flaw::RelaxedLoads), RACE),
        (stream, opener(Flaw::RelaxedStores), RACE),
        (stream, creator(Flaw::RelaxedLoads), RACE),
        // Omit the fence on the waking side or on the sleeping side.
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
