//! Tests of transactions that block until their read set changes.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use plurix::{ErrorKind, Options, Station};

use crate::common::{assert_error, read, run, stations, word};

/// Waits until `slot` holds a number, then removes and returns it.
fn take(station: &mut Station, slot: u64) -> u64 {
    run(station, |tx| match *tx.get(word(slot))? {
        0 => Err(tx.wait_for_change()),
        number => tx.set(word(slot), 0).map(|()| number),
    })
}

/// Waits until `slot` is empty, then stores `number` in it.
fn put(station: &mut Station, slot: u64, number: u64) {
    run(station, |tx| match *tx.get(word(slot))? {
        0 => tx.get_mut(word(slot)).map(|empty| *empty = number),
        _ => Err(tx.wait_for_change()),
    });
}

#[test]
fn numbers_pass_through_slots_without_a_loss_on_every_transport() {
    const NUMBERS: u64 = 2_000;
    let ([first, middle], cluster) = &mut stations();
    let mut options = Options::default();
    options.shm_transport = false;
    let mut last = Station::join(cluster.address(), options).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| (1..=NUMBERS).for_each(|number| put(first, 0, number)));
        scope.spawn(|| {
            for _ in 0..NUMBERS {
                let number = take(middle, 0);
                put(middle, 1, number * 3);
            }
        });
        for number in 1..=NUMBERS {
            assert_eq!(take(&mut last, 1), number * 3);
        }
    });
}

#[test]
fn competing_consumers_take_each_number_once() {
    const NUMBERS: u64 = 300;
    let ([producer, consumers @ ..], _) = &mut stations::<4>();
    let sum = AtomicU64::new(0);
    std::thread::scope(|scope| {
        for station in consumers {
            let sum = &sum;
            scope.spawn(move || {
                while let number @ 1..=NUMBERS = take(station, 0) {
                    sum.fetch_add(number, Ordering::Relaxed);
                }
            });
        }
        (1..=NUMBERS).for_each(|number| put(producer, 0, number));
        // Stop the three consumers, which exit on a number outside `1..=NUMBERS`.
        (0..3).for_each(|_| put(producer, 0, u64::MAX));
    });
    assert_eq!(sum.into_inner(), NUMBERS * (NUMBERS + 1) / 2);
}

#[test]
fn attempt_result_is_dropped_before_waiting() {
    let ([waiter, writer], _) = &mut stations();
    let (lock, attempts) = (Mutex::new(()), AtomicU64::new(0));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _guard = run(waiter, |tx| {
                let guard = lock.lock().unwrap();
                if *tx.get(word(0))? == 0 {
                    // Calling `wait_for_change` discards this attempt, even though its error is
                    // ignored and the closure returns `Ok`.
                    let _ = tx.wait_for_change();
                }
                attempts.fetch_add(1, Ordering::Release);
                Ok(guard)
            });
        });
        while attempts.load(Ordering::Acquire) == 0 {
            std::thread::yield_now();
        }
        drop(lock.lock().unwrap());
        run(writer, |tx| tx.set(word(0), 1));
    });
}

#[test]
fn writes_to_other_cache_lines_do_not_wake_a_waiter() {
    let ([waiter, writer], _) = &mut stations();
    std::thread::scope(|scope| {
        let waits = scope.spawn(|| {
            take(waiter, 0);
            waiter.statistics().waits
        });
        for number in 0..500 {
            run(writer, |tx| tx.set(word(1), number));
        }
        run(writer, |tx| tx.set(word(0), 1));
        // The waiter wakes at most once. It does not wait at all if the writer finished first.
        assert!(waits.join().unwrap() <= 1);
    });
}

#[test]
fn timed_wait_retries_once_with_timeout_flag_then_fails() {
    let ([station], _) = &mut stations();
    let timeout = Duration::from_millis(20);
    let mut timed_out = Vec::new();
    let result = station.transaction(|tx| {
        tx.get(word(0))?;
        timed_out.push(tx.has_timed_out());
        Err::<(), _>(tx.wait_for_change_for(timeout))
    });
    assert_error!(result, ErrorKind::TimedOut { seconds } if *seconds >= timeout.as_secs_f64());
    assert_eq!(timed_out, [false, true]);
    let next = station.transaction(|tx| Ok(tx.has_timed_out()));
    assert!(!next.unwrap(), "timeout leaked into the next transaction");
}

#[test]
fn a_wait_has_no_effects() {
    let ([station], _) = &mut stations();
    let result = station.transaction(|tx| {
        *tx.get_mut(word(0))? = 9;
        tx.on_commit(|| panic!("the transaction must not commit"));
        Err::<(), _>(tx.wait_for_change_for(Duration::ZERO))
    });
    assert!(result.is_err());
    assert_eq!(read(station, word(0)), 0);
}

#[test]
fn an_interrupt_ends_the_wait() {
    let ([station], _) = &mut stations();
    let interrupt = station.interrupt_handle();
    let mut attempts = 0;
    let result = station.transaction(|tx| {
        attempts += 1;
        tx.get(word(0))?;
        interrupt.interrupt();
        Err::<(), _>(tx.wait_for_change())
    });
    assert_error!(result, ErrorKind::Interrupted);
    assert_eq!(attempts, 1);
}

#[test]
fn waiting_with_an_empty_read_set_fails() {
    let ([station], _) = &mut stations();
    let result = station.transaction(|tx| Err::<(), _>(tx.wait_for_change()));
    assert_error!(result, ErrorKind::NothingToWaitFor);
    run(station, |tx| tx.set(word(0), 1));
}
