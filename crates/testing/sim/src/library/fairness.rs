//! Starvation workload: one long transaction updates words that all other stations update
//! constantly, so it commits only if the system is fair. After the faults end, the other stations
//! keep contending until it has committed. Starvation therefore shows as a run that never ends.

use plurix::{Ptr, Result, Station};
use plurix_protocol::Span;

use super::program::Program;
use super::report::{Env, RecordedTx};
use crate::random::Random;

const ORACLE: &str = "fairness";
const WORDS: &str = "contended words";
/// Root that counts the commits of the long transaction since the faults ended.
const ROUNDS: &str = "long rounds";
/// Number of words that the long transaction updates, each in its own cache line.
const COUNT: usize = 24;
const WORDS_PER_CACHE_LINE: usize = 8;
/// Compute time of the long transaction per word.
const COMPUTE_PER_WORD: Span = Span::from_micros(400);
/// Pause between two short transactions.
const PAUSE: Span = Span::from_micros(200);
/// Number of times that the long transaction must commit after the faults end.
const ROUNDS_MIN: u64 = 2;

/// A program that runs the long transaction on the first station, and short ones on all others.
#[derive(Debug)]
pub(super) struct Fairness;

/// Returns whether this station runs the long transaction.
fn is_long(env: &Env) -> bool {
    env.config.participants.first() == Some(&env.config.index)
}

fn words(recorded: &mut RecordedTx<'_, '_>) -> Result<Ptr<[u64]>> {
    recorded.root(WORDS, &[0; COUNT * WORDS_PER_CACHE_LINE])
}

fn word(words: Ptr<[u64]>, at: usize) -> Ptr<u64> {
    let word = words.get(at * WORDS_PER_CACHE_LINE);
    word.expect("an index below COUNT")
}

/// Runs the long transaction, which slowly increments every word and optionally the round counter.
fn change_all(station: &mut Station, env: &Env, count_round: bool) -> Result<()> {
    env.transaction(station, |recorded| {
        let words = words(recorded)?;
        for at in 0..COUNT {
            let word = word(words, at);
            let value = recorded.get(word)?;
            env.think(COMPUTE_PER_WORD);
            recorded.set(word, value + 1)?;
        }
        if count_round {
            let rounds = recorded.counter(ROUNDS)?;
            recorded.add(rounds, 1)?;
        }
        Ok(())
    })
}

/// Runs a short transaction that increments one word. Returns the round counter.
fn change_one(station: &mut Station, env: &Env, at: usize) -> Result<u64> {
    env.transaction(station, |recorded| {
        let word = word(words(recorded)?, at);
        recorded.add(word, 1)?;
        let rounds = recorded.counter(ROUNDS)?;
        recorded.get(rounds)
    })
}

impl Program for Fairness {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        if is_long(env) {
            return change_all(station, env, false);
        }
        change_one(station, env, random.index(COUNT)).map(drop)
    }

    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        if is_long(env) {
            return (0..ROUNDS_MIN).try_for_each(|_| change_all(station, env, true));
        }
        let mut at = 0;
        while change_one(station, env, at)? < ROUNDS_MIN {
            at = (at + 7) % COUNT;
            env.think(PAUSE);
        }
        Ok(())
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let done = env.transaction(station, |recorded| {
            let rounds = recorded.counter(ROUNDS)?;
            recorded.get(rounds)
        })?;
        let message = format_args!("the long transaction committed only {done} times");
        env.require(done >= ROUNDS_MIN, ORACLE, message);
        Ok(())
    }
}
