//! Tests of the transactional outbox: numbering, ordering, delivery claims and sinks.

use std::time::Duration;
use std::{io, thread};

use plurix::outbox::{Delivery, Entry, Journal, Sink};
use plurix::{ErrorKind, Result, Station};
use proptest::prelude::*;

use crate::common::{assert_error, check_heap, run, run_and_abort, stations};

const NAME: &str = "receipts";

fn push(station: &mut Station, content: &[u8]) -> u64 {
    run(station, |tx| tx.outbox(NAME)?.push(content))
}

fn push_bytes(station: &mut Station, values: std::ops::Range<u8>) {
    for value in values {
        push(station, &[value]);
    }
}

/// Delivers all pending entries and returns them.
fn deliver(station: &mut Station) -> Vec<(u64, Vec<u8>)> {
    station.latest().unwrap();
    let mut received = Vec::new();
    let delivery = station.deliver(NAME, |entry| {
        received.push((entry.number, entry.content.clone()));
        Ok(())
    });
    assert_eq!(delivery.unwrap(), Delivery::Done(received.len() as u64));
    received
}

fn numbers<T>(entries: &[(u64, T)]) -> Vec<u64> {
    entries.iter().map(|(number, _)| *number).collect()
}

#[test]
fn concurrent_pushes_are_delivered_in_order_without_gaps() {
    const ENTRIES_PER_STATION: u64 = 300;
    let ([deliverer, pushers @ ..], _) = &mut stations::<4>();
    let count = ENTRIES_PER_STATION * pushers.len() as u64;
    thread::scope(|scope| {
        for (index, station) in pushers.iter_mut().enumerate() {
            scope.spawn(move || {
                for sequence in 0..ENTRIES_PER_STATION {
                    push(station, format!("{index} {sequence}").as_bytes());
                }
            });
        }
        let mut received: Vec<(u64, String)> = Vec::new();
        while (received.len() as u64) < count {
            let delivery = deliverer.deliver(NAME, |entry| {
                let content = String::from_utf8(entry.content.clone());
                received.push((entry.number, content.unwrap()));
                Ok(())
            });
            assert!(matches!(delivery.unwrap(), Delivery::Done(_)));
            deliverer.wait_for_update(Duration::from_millis(1)).unwrap();
        }
        assert!(numbers(&received).into_iter().eq(1..=count));
        for index in 0..3 {
            let prefix = format!("{index} ");
            let own = received.iter().filter_map(|it| it.1.strip_prefix(&prefix));
            let expected = (0..ENTRIES_PER_STATION).map(|sequence| sequence.to_string());
            assert!(own.eq(expected), "entries are not in push order");
        }
    });
    // The pushers allocated concurrently with the deliverer's frees, so check the allocator.
    check_heap(&mut pushers[0]);
}

#[test]
fn push_and_delivery_rarely_conflict() {
    const BATCH: u64 = 100;
    let ([pusher, deliverer], _) = &mut stations();
    let mut remaining = BATCH;
    for _ in 0..BATCH {
        push(pusher, b"before");
    }
    deliverer.latest().unwrap();
    // Push a new entry for each delivered one. The two stations should conflict only in the
    // allocator, once per batch.
    let delivery = deliverer.deliver(NAME, |_| {
        if remaining > 0 {
            remaining -= 1;
            push(pusher, b"meanwhile");
        }
        Ok(())
    });
    assert_eq!(delivery.unwrap(), Delivery::Done(2 * BATCH));
    let restarts = pusher.statistics().restarts + deliverer.statistics().restarts;
    assert!(restarts < BATCH / 10, "{restarts}");
}

#[test]
fn aborted_push_consumes_no_number() {
    let ([station], _) = &mut stations();
    assert_eq!(push(station, b"one"), 1);
    let discarded = run_and_abort(station, |tx| tx.outbox(NAME)?.push(b"never"));
    assert_eq!(discarded, 2);
    let two = station.transaction(|tx| {
        let mut outbox = tx.outbox(NAME)?;
        Ok((outbox.push(b"two")?, outbox.push(b"three")?))
    });
    assert_eq!(two.unwrap(), (2, 3));
    let received: Vec<_> = deliver(station).into_iter().map(|(_, it)| it).collect();
    assert_eq!(received, [&b"one"[..], b"two", b"three"]);
}

#[test]
fn entries_rejected_by_the_sink_stay_queued() {
    let ([station], _) = &mut stations();
    push_bytes(station, 0..5);
    let failed = station.deliver(NAME, |entry| match entry.number {
        1..=2 => Ok(()),
        _ => Err(io::Error::other("out of paper")),
    });
    assert_error!(failed, ErrorKind::NotDelivered { number: 3, .. });
    assert_eq!(numbers(&deliver(station)), [3, 4, 5]);
    assert!(deliver(station).is_empty());
}

#[test]
fn entries_are_redelivered_after_a_crash_before_removal() {
    let ([station], cluster) = &mut stations();
    push_bytes(station, 0..3);
    // The sink panics during delivery, which simulates a process crash.
    let mut first = cluster.join().unwrap();
    let handle = thread::spawn(move || {
        first.deliver(NAME, |entry| {
            assert!(entry.number < 3, "simulated crash after two entries");
            Ok(())
        })
    });
    assert!(handle.join().is_err());
    assert_eq!(numbers(&deliver(station)), [1, 2, 3]);
}

#[test]
fn one_station_delivers_at_a_time() {
    let ([first, second], _) = &mut stations();
    push(first, b"x");
    assert_eq!(deliver(first).len(), 1);
    push(first, b"y");
    second.latest().unwrap();
    let refused = second.deliver(NAME, |_| unreachable!("the outbox is claimed"));
    assert_eq!(refused.unwrap(), Delivery::Claimed);
    first.release_outbox(NAME).unwrap();
    assert_eq!(deliver(second), [(2, b"y".to_vec())]);
    // `release_outbox` does not release another station's claim.
    push(first, b"z");
    first.release_outbox(NAME).unwrap();
    let refused = first.deliver(NAME, |_| Ok(()));
    assert_eq!(refused.unwrap(), Delivery::Claimed);
}

#[test]
fn missing_outbox_is_treated_as_empty() {
    let ([station], _) = &mut stations();
    assert!(deliver(station).is_empty());
    station.release_outbox(NAME).unwrap();
    run(station, |tx| {
        let word = tx.alloc(0u64)?;
        tx.set_root("word", word)
    });
    let pushed = station.transaction(|tx| tx.outbox("word")?.push(b"x"));
    assert_error!(pushed, ErrorKind::LayoutMismatch { .. });
}

#[test]
fn journal_of_another_heap_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    let mut journal = Journal::open(&path).unwrap();
    let mut deliver = |count| {
        let ([station], _) = &mut stations();
        push_bytes(station, 0..count);
        station.deliver_to(NAME, &mut journal)
    };
    assert_eq!(deliver(2).unwrap(), Delivery::Done(2));
    assert_error!(
        deliver(1),
        ErrorKind::SinkMismatch { last_number, pushed, .. } if (*last_number, *pushed) == (2, 1)
    );
}

#[test]
fn delivered_entries_are_freed() {
    let ([station], _) = &mut stations();
    let mut round = || {
        for length in 0..100 {
            push(station, &vec![1; length * 50]);
        }
        assert_eq!(deliver(station).len(), 100);
        let usage = station.usage().unwrap();
        station.check_heap().unwrap();
        usage
    };
    let first = round();
    (0..3).for_each(|_| assert_eq!(round(), first));
}

/// A sink that accepts `remaining` more entries and optionally reports the last accepted number.
#[derive(Default)]
struct LimitedSink {
    remaining: usize,
    tracks_last_number: bool,
    last_number: u64,
    accepted: Vec<(u64, Vec<u8>)>,
}

impl Sink for LimitedSink {
    fn last_number(&self) -> u64 {
        self.last_number
    }

    fn accept(&mut self, entry: &Entry) -> io::Result<()> {
        let remaining = self.remaining.checked_sub(1);
        self.remaining = remaining.ok_or_else(|| io::Error::other("full"))?;
        if self.tracks_last_number {
            self.last_number = entry.number;
        }
        self.accepted.push((entry.number, entry.content.clone()));
        Ok(())
    }
}

#[test]
fn delivery_skips_entries_that_the_sink_already_has() {
    let ([station], _) = &mut stations();
    push_bytes(station, 0..5);
    let mut sink = LimitedSink {
        remaining: 5,
        tracks_last_number: true,
        last_number: 2,
        ..LimitedSink::default()
    };
    station.deliver_to(NAME, &mut sink).unwrap();
    assert_eq!(numbers(&sink.accepted), [3, 4, 5]);
    assert!(deliver(station).is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn random_events_preserve_ordered_exactly_once_delivery(
        tracks_last_number: bool,
        events in prop::collection::vec((0..10, 0..6usize), 1..40),
    ) {
        let ([station, deliverer], cluster) = &mut stations();
        let content = |number: u64| vec![number as u8; (number * number * 97 % 9_000) as usize];
        let (mut pushed, mut delivered) = (0, 0);
        let mut sink = LimitedSink { tracks_last_number, ..LimitedSink::default() };
        for (kind, count) in events {
            match kind {
                0..4 => {
                    let new = pushed + 1..=pushed + count as u64;
                    let numbers = run(station, |tx| {
                        let mut outbox = tx.outbox(NAME)?;
                        let pushed = new.clone().map(|number| outbox.push(&content(number)));
                        pushed.collect::<Result<Vec<_>>>()
                    });
                    prop_assert!(numbers.into_iter().eq(new));
                    pushed += count as u64;
                }
                4 => _ = run_and_abort(station, |tx| tx.outbox(NAME)?.push(b"never")),
                5..9 => {
                    (sink.remaining, sink.accepted) = (count, Vec::new());
                    let delivery = loop {
                        deliverer.latest().unwrap();
                        match deliverer.deliver_to(NAME, &mut sink) {
                            // Retry until this station sees that the previous deliverer has left
                            // the cluster.
                            Ok(Delivery::Claimed) => {}
                            result => break result,
                        }
                    };
                    let end = pushed.min(delivered + count as u64);
                    prop_assert_eq!(delivery.is_ok(), end == pushed);
                    let expected = (delivered + 1..=end).map(|number| (number, content(number)));
                    prop_assert!(sink.accepted.iter().cloned().eq(expected));
                    delivered = end;
                }
                _ => {
                    if count % 2 == 0 {
                        deliverer.release_outbox(NAME).unwrap();
                    }
                    *deliverer = cluster.join().unwrap();
                }
            }
        }
        check_heap(station);
    }
}
