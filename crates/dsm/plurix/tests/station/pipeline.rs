//! Tests of pipelined transactions: ordering, conflicts, errors and opacity.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use plurix::{Commit, ErrorKind, Result, Station, Transaction};

use crate::common::{assert_error, in_parallel, increment, next_random, stations, word};

const ACCOUNTS: u64 = 16;
const TRANSACTIONS_PER_STATION: u64 = 1000;

fn balances(tx: &Transaction<'_>) -> Result<Vec<u64>> {
    let accounts = (0..ACCOUNTS).map(word);
    accounts.map(|account| tx.get(account).copied()).collect()
}

fn random_account(state: &mut u64) -> u64 {
    (next_random(state) >> 33) % ACCOUNTS
}

#[test]
fn each_transaction_sees_writes_of_its_predecessors() -> Result<()> {
    let ([station], _) = &mut stations();
    let counter = station.transaction(|tx| tx.alloc(0u64))?;
    let commits: Vec<_> = (0..500)
        .map(|_| station.submit(move |tx| increment(tx, counter)))
        .collect();
    for (index, commit) in commits.into_iter().enumerate() {
        assert_eq!(commit.wait(station)?, index as u64 + 1);
    }
    assert_eq!(station.statistics().restarts, 0, "unexpected conflict");
    assert_eq!(station.transaction(|tx| tx.get(counter).copied())?, 500);
    Ok(())
}

#[test]
fn increments_of_several_stations_all_count() -> Result<()> {
    let (all, _) = &mut stations::<3>();
    let committed = Arc::new(AtomicU64::new(0));
    in_parallel(all, |mut state, station| {
        for _ in 0..TRANSACTIONS_PER_STATION {
            let slot = word(random_account(&mut state));
            let committed = Arc::clone(&committed);
            let _ = station.submit(move |tx| {
                let committed = Arc::clone(&committed);
                tx.on_commit(move || _ = committed.fetch_add(1, Ordering::Relaxed));
                increment(tx, slot)
            });
        }
        station.flush().unwrap();
        assert_eq!(station.submitted(), 0);
    });
    let sum = all[0].transaction(|tx| {
        tx.latest()?;
        Ok(balances(tx)?.iter().sum::<u64>())
    })?;
    assert_eq!(sum, 3 * TRANSACTIONS_PER_STATION);
    assert_eq!(committed.load(Ordering::Relaxed), sum);
    Ok(())
}

#[test]
fn pipelines_restart_while_a_slow_station_holds_the_token() {
    let (all, _) = &mut stations::<3>();
    let slow_rounds = AtomicU64::new(0);
    in_parallel(all, |index, station| {
        while slow_rounds.load(Ordering::Relaxed) < 40 {
            if index > 0 {
                let _ = station.submit(|tx| increment(tx, word(0)));
                continue;
            }
            let pause = |_| thread::sleep(std::time::Duration::from_millis(5));
            // A failure must not leave the other stations running.
            let _ = station.transaction(|tx| increment(tx, word(0)).map(pause));
            slow_rounds.fetch_add(1, Ordering::Relaxed);
        }
        station.flush().unwrap();
    });
}

/// Tests opacity with transfers between accounts: every attempt, even one that later restarts, must
/// see the correct total.
#[test]
fn every_attempt_sees_a_consistent_snapshot() -> Result<()> {
    let (all, _) = &mut stations::<3>();
    all[0].transaction(|tx| (0..ACCOUNTS).try_for_each(|at| tx.set(word(at), 100)))?;
    in_parallel(all, |seed, station| {
        let mut state = 77 + seed;
        for round in 0..TRANSACTIONS_PER_STATION {
            let (from, to) = (random_account(&mut state), random_account(&mut state));
            let _ = station.submit(move |tx| {
                let all = balances(tx)?;
                let sum: u64 = all.iter().sum();
                assert_eq!(sum, 100 * ACCOUNTS, "an attempt saw half a transfer");
                let (amount, before) = (all[from as usize].min(3), all[to as usize]);
                if from == to || round % 5 == 0 {
                    return Ok(());
                }
                match round % 7 {
                    0 => tx.set(word(to), before + amount)?,
                    _ => *tx.get_mut(word(to))? += amount,
                }
                *tx.get_mut(word(from))? -= amount;
                Ok(())
            });
        }
        station.flush().unwrap();
    });
    Ok(())
}

#[test]
fn error_does_not_affect_later_transactions() -> Result<()> {
    let ([station], _) = &mut stations();
    let counter = station.transaction(|tx| tx.alloc(0u64))?;
    let add = move |station: &mut Station, limit: u64| {
        station.submit(move |tx| match increment(tx, counter)? {
            count if count > limit => Err(tx.abort("enough")),
            _ => Ok(()),
        })
    };
    let (first, second, third) = (add(station, 5), add(station, 1), add(station, 5));
    third.wait(station)?;
    first.wait(station)?;
    assert_error!(second.wait(station), ErrorKind::Aborted(_));
    assert_eq!(station.transaction(|tx| tx.get(counter).copied())?, 2);

    drop(add(station, 0));
    let unobserved = station.flush().unwrap_err();
    assert!(unobserved.to_string().contains("enough"), "{unobserved}");
    station.flush()
}

#[test]
fn latest_durable_and_waiting_transactions_can_be_submitted() -> Result<()> {
    let ([station, other], _) = &mut stations();
    let (first, second) = station.transaction(|tx| Ok((tx.alloc(0u64)?, tx.alloc(0u64)?)))?;
    let _ = station.submit(move |tx| tx.set(first, 1));
    let latest = station.submit(move |tx| {
        tx.latest()?;
        tx.get(first).copied()
    });
    let durable = station.submit(move |tx| {
        tx.durable();
        tx.set(second, 2)
    });
    assert_eq!(latest.wait(station)?, 1);
    durable.wait(station)?;
    assert!(station.durable() >= station.statistics().last_commit);

    // A transaction that waits for a change must not delay sending the earlier ones.
    let _ = station.submit(move |tx| tx.set(first, 5));
    thread::scope(|scope| {
        scope.spawn(|| {
            other.latest().unwrap();
            other.transaction(|tx| match *tx.get(first)? {
                5 => tx.set(second, 9),
                _ => Err(tx.wait_for_change()),
            })
        });
        let waited = station.submit(move |tx| match *tx.get(second)? {
            9 => Ok(()),
            _ => Err(tx.wait_for_change()),
        });
        waited.wait(station)
    })
}

#[test]
fn panic_affects_only_its_own_transaction() -> Result<()> {
    let ([station], _) = &mut stations();
    let counter = station.transaction(|tx| tx.alloc(0u64))?;
    let before = station.submit(move |tx| tx.set(counter, 1));
    let panicked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        let _ = station.submit::<()>(|_| panic!("intentional panic"));
    }));
    assert!(panicked.is_err());
    let after = station.submit(move |tx| increment(tx, counter));
    before.wait(station)?;
    after.wait(station)?;
    assert_eq!(station.transaction(|tx| tx.get(counter).copied())?, 2);
    Ok(())
}

#[test]
fn waiting_on_another_stations_handle_does_not_hang() -> Result<()> {
    let ([one, other], _) = &mut stations();
    let commit = one.submit(|tx| tx.alloc(1u64));
    let error = commit.wait(other);
    assert!(error.is_ok() || matches!(error.unwrap_err().kind(), ErrorKind::NotRun));
    one.flush()
}

/// Interrupts `station` while it has commits in flight whose handles were dropped. Returns the
/// handle of the submission that notices the interrupt.
fn interrupt_pipeline(station: &mut Station) -> Result<Commit<u64>> {
    let counter = station.transaction(|tx| tx.alloc(0u64))?;
    for _ in 0..3 {
        drop(station.submit(move |tx| increment(tx, counter)));
    }
    station.interrupt_handle().interrupt();
    Ok(station.submit(move |tx| increment(tx, counter)))
}

#[test]
fn flush_reports_the_cause_of_unknown_outcomes() -> Result<()> {
    let ([station], _) = &mut stations();
    drop(interrupt_pipeline(station)?);
    assert_error!(station.flush(), ErrorKind::Interrupted);
    Ok(())
}

#[test]
fn cause_of_a_failure_goes_to_the_first_call_that_waits() -> Result<()> {
    let ([flushes, waits], _) = &mut stations();
    let commit = interrupt_pipeline(flushes)?;
    assert_error!(flushes.flush(), ErrorKind::Interrupted);
    assert_error!(commit.wait(flushes), ErrorKind::NotRun);

    let commit = interrupt_pipeline(waits)?;
    assert_error!(commit.wait(waits), ErrorKind::Interrupted);
    Ok(())
}
