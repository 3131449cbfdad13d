//! Basic transaction tests.

use plurix::{Cluster, Options, Station};

use crate::common::{in_parallel, increment, read, run, run_and_abort, stations, word};

#[test]
fn shm_and_socket_transports_interoperate() {
    let mut cluster = Cluster::local(1).unwrap();
    let mut options = Options::default();
    options.shm_transport = false;
    let mut remote = Station::join(cluster.address(), options).unwrap();
    let (mut writer, mut reader) = (&mut cluster.stations()[0], &mut remote);
    // Use more data than fits into the shm transport's ring buffer or a socket buffer.
    let words: Vec<u64> = (0..100_000).collect();
    for _ in 0..2 {
        let written = run(writer, |tx| tx.alloc_slice_from(&words));
        reader.latest().unwrap();
        let equal = reader.transaction(|tx| Ok(*tx.get(written)? == words[..]));
        assert!(equal.unwrap());
        std::mem::swap(&mut writer, &mut reader);
    }
}

#[test]
fn increments_by_many_stations_are_all_counted() {
    const STATIONS: usize = 4;
    const TIMES: u64 = 500;
    let (all, cluster) = &mut stations::<STATIONS>();
    in_parallel(all, |_, station| {
        for _ in 0..TIMES {
            run(station, |tx| increment(tx, word(3)));
        }
    });
    let count = read(&mut cluster.join().unwrap(), word(3));
    assert_eq!(count, STATIONS as u64 * TIMES);
}

#[test]
fn aborted_transaction_has_no_effect() {
    let ([station], _) = &mut stations();
    run_and_abort(station, |tx| tx.set(word(0), 1));
    assert_eq!(read(station, word(0)), 0);
}

#[test]
fn a_read_only_transaction_fetches_once_and_commits_nothing() {
    let ([station], _) = &mut stations();
    let before = station.statistics();
    for _ in 0..100 {
        run(station, |tx| Ok(*tx.get(word(9))?));
    }
    let after = station.statistics();
    assert_eq!(after.reads - before.reads, 100);
    assert_eq!(after.misses - before.misses, 1);
    assert_eq!(after.commits, before.commits);
}

#[test]
fn attempt_exposes_its_snapshot_and_commit_id() {
    let ([station], _) = &mut stations();
    let mut seen = Vec::new();
    for writes in [true, false, true] {
        let before = station.snapshot();
        let (snapshot, id) = run(station, |tx| {
            if writes {
                *tx.get_mut(word(0))? += 1;
            }
            Ok((tx.snapshot(), tx.id()))
        });
        assert_eq!((snapshot, id.incarnation), (before, station.incarnation()));
        if writes {
            assert_eq!(station.statistics().last_commit, snapshot.next());
        }
        seen.push(id.sequence);
    }
    // A read-only transaction does not consume a commit id.
    assert!(seen[1] == seen[0].next() && seen[2] == seen[1]);
}
