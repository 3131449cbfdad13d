//! Model-based tests of `HeapQueue` against `VecDeque`.

use std::collections::VecDeque;

use plurix::collections::HeapQueue;
use plurix::{Result, Transaction};
use proptest::prelude::*;

use super::{Op, Program, Value, compare_with_model, programs, stations};
use crate::common::run;

fn apply<V: Value>(
    tx: &mut Transaction<'_>,
    queue: HeapQueue<V>,
    model: &mut VecDeque<V>,
    &[kind, number, ..]: &Op,
) -> Result<()> {
    let count = number % 300;
    match kind % 17 {
        0..6 => {
            queue.push(tx, V::of(number))?;
            model.push_back(V::of(number));
        }
        6..11 => assert_eq!(queue.pop(tx)?, model.pop_front()),
        11 => assert_eq!(queue.peek(tx)?, model.front()),
        12..14 => {
            queue.extend(tx, (0..count).map(V::of))?;
            model.extend((0..count).map(V::of));
        }
        14..16 => {
            let drained = model.len().min(count as usize);
            let expected: Vec<V> = model.drain(..drained).collect();
            assert_eq!(queue.drain(tx, count as usize)?, expected);
        }
        _ => {
            queue.clear(tx)?;
            model.clear();
        }
    }
    assert_eq!(queue.len(tx)?, model.len() as u64);
    assert_eq!(queue.is_empty(tx)?, model.is_empty());
    Ok(())
}

fn check<V: Value>(programs: &[Program<Op>]) {
    compare_with_model(programs, apply::<V>, |tx, queue, model| {
        let values = queue.iter(tx)?.map(|value| value.copied());
        assert_eq!(values.collect::<Result<VecDeque<_>>>()?, *model);
        Ok(())
    });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn queues_of_small_large_and_aligned_values_match_model(programs in programs(any::<Op>(), 40)) {
        check::<u64>(&programs);
        check::<[u64; 40]>(&programs);
        check::<u128>(&programs);
    }
}

#[test]
fn pop_wait_blocks_until_an_element_arrives() {
    const JOBS: u64 = 1000;
    let ([producer, consumer], _) = &mut stations();
    let (jobs, answers) = run(producer, |tx| {
        let jobs = tx.named::<HeapQueue<u64>>("jobs")?;
        Ok((jobs, tx.named::<HeapQueue<u64>>("answers")?))
    });
    consumer.latest().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for _ in 0..JOBS {
                run(consumer, |tx| {
                    let job = jobs.pop_wait(tx)?;
                    answers.push(tx, job * 2)
                });
            }
        });
        // Send one job at a time, so that both queues repeatedly become empty.
        for job in 0..JOBS {
            run(producer, |tx| jobs.push(tx, job));
            assert_eq!(run(producer, |tx| answers.pop_wait(tx)), job * 2);
        }
    });
}

#[test]
fn pop_wait_for_times_out_or_returns_the_first_element() {
    use std::time::Duration;
    let ([producer, consumer], _) = &mut stations();
    let jobs = run(producer, |tx| tx.named::<HeapQueue<u64>>("jobs"));
    consumer.latest().unwrap();
    let none = consumer.transaction(|tx| jobs.pop_wait_for(tx, Duration::from_millis(1)));
    assert_eq!(none.unwrap(), None);
    let long = Duration::from_secs(600);
    std::thread::scope(|scope| {
        let job = scope.spawn(|| consumer.transaction(|tx| jobs.pop_wait_for(tx, long)));
        run(producer, |tx| jobs.push(tx, 7));
        assert_eq!(job.join().unwrap().unwrap(), Some(7));
    });
}
