//! Tests of the optional per-transaction guarantees `Transaction::latest` and
//! `Transaction::durable`.

use plurix::Durability;

use crate::common::{read, run, stations, stations_with, word};

#[test]
fn latest_before_any_read_needs_no_restart() {
    let ([writer, reader], _) = &mut stations();
    let mut attempts = 0;
    for value in 1..200 {
        run(writer, |tx| tx.set(word(0), value));
        let seen = reader.transaction(|tx| {
            attempts += 1;
            tx.latest()?;
            tx.latest()?;
            Ok((*tx.get(word(0))?, tx.snapshot()))
        });
        assert_eq!(seen.unwrap(), (value, writer.statistics().last_commit));
    }
    assert_eq!(attempts, 199);
}

#[test]
fn latest_after_a_read_restarts_once_if_stale() {
    let ([writer, reader], _) = &mut stations();
    run(reader, |tx| tx.get(word(0)).copied());
    for (is_newer, expected) in [(true, 2), (false, 1)] {
        let mut attempts = 0;
        let seen = reader.transaction(|tx| {
            attempts += 1;
            let before = *tx.get(word(0))?;
            if attempts == 1 && is_newer {
                writer.transaction(|tx| tx.set(word(0), 5))?;
            }
            tx.latest()?;
            Ok((before, *tx.get(word(0))?))
        });
        assert_eq!((seen.unwrap(), attempts), ((5, 5), expected));
    }
}

#[test]
fn writes_before_latest_are_not_lost() {
    let ([writer, reader], _) = &mut stations();
    for value in 1..50 {
        run(writer, |tx| tx.set(word(0), value));
        run(reader, |tx| {
            tx.set(word(1), value)?;
            tx.latest()?;
            let copied = *tx.get(word(0))?;
            tx.set(word(2), copied)
        });
        assert_eq!([read(writer, word(1)), read(writer, word(2))], [value; 2]);
    }
}

#[test]
fn durable_transaction_returns_after_its_commit_is_on_disk() {
    for durability in [Durability::Memory, Durability::Durable] {
        let ([first, second], _) = &mut stations_with(|it| it.server.durability = durability);
        for value in 0..20 {
            run(first, |tx| {
                tx.durable();
                tx.set(word(0), value)
            });
            assert!(first.durable() >= first.statistics().last_commit);
        }
        run(first, |tx| tx.set(word(0), 77));
        let (value, snapshot) = run(second, |tx| {
            tx.latest()?;
            tx.durable();
            Ok((*tx.get(word(0))?, tx.snapshot()))
        });
        assert_eq!(value, 77);
        assert!(second.durable() >= snapshot, "the snapshot is not durable");
    }
}

#[test]
fn durable_transaction_runs_on_commit_callback_once() {
    let ([station], _) = &mut stations();
    let (send, effects) = std::sync::mpsc::channel();
    run(station, |tx| {
        tx.durable();
        let send = send.clone();
        tx.on_commit(move || send.send(()).unwrap());
        tx.set(word(0), 1)
    });
    assert_eq!(effects.try_iter().count(), 1);
    assert!(station.durable() >= station.statistics().last_commit);
}
