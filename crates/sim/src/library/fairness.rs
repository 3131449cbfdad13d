//! A transaction that takes long, on words that everybody else changes all the time. Without fairness
//! it would never commit. When the faults have ended, the others go on until it has: if it starves, the
//! run does not end.

use plurix::{Ptr, Result, Station};
use plurix_protocol::Span;

use super::program::{Program, ProgramConfig, ProgramRandom};
use super::report::{Env, RecordedTx};

const ORACLE: &str = "fairness";
const WORDS: &str = "contended words";
/// How often the long transaction has changed all words, since the faults have ended.
const ROUNDS: &str = "long rounds";
/// Words that the long transaction changes; each is in a line of its own.
const COUNT: usize = 24;
const WORDS_PER_CACHE_LINE: usize = 8;
/// The long transaction computes so long for each word.
const COMPUTE_PER_WORD: Span = Span::from_micros(400);
/// The others pause so long between two short ones.
const PAUSE: Span = Span::from_micros(200);
/// Long rounds that must get done.
const ROUNDS_MIN: u64 = 2;

/// The program of one station.
#[derive(Debug)]
pub(super) struct Fairness {
    is_long: bool,
}

impl Fairness {
    pub(super) fn new(start: &ProgramConfig) -> Self {
        Self {
            is_long: start.participants.first() == Some(&start.index),
        }
    }
}

fn words(recorded: &mut RecordedTx<'_, '_>) -> Result<Ptr<[u64]>> {
    recorded.root(WORDS, &[0; COUNT * WORDS_PER_CACHE_LINE])
}

fn word(words: Ptr<[u64]>, at: usize) -> Ptr<u64> {
    words
        .get(at * WORDS_PER_CACHE_LINE)
        .expect("as many as there are")
}

fn rounds(recorded: &mut RecordedTx<'_, '_>) -> Result<Ptr<u64>> {
    Ok(Ptr::at(recorded.root(ROUNDS, &[0])?.offset()))
}

/// Changes every word, slowly, and counts the round if it is one that must get done.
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
            let rounds = rounds(recorded)?;
            let count = recorded.get(rounds)?;
            recorded.set(rounds, count + 1)?;
        }
        Ok(())
    })
}

/// Changes one word, at once; returns how many rounds the long transaction has done.
fn change_one(station: &mut Station, env: &Env, at: usize) -> Result<u64> {
    env.transaction(station, |recorded| {
        let word = word(words(recorded)?, at);
        let value = recorded.get(word)?;
        recorded.set(word, value + 1)?;
        let rounds = rounds(recorded)?;
        recorded.get(rounds)
    })
}

impl Program for Fairness {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()> {
        if self.is_long {
            return change_all(station, env, false);
        }
        change_one(station, env, random.below(COUNT as u64) as usize).map(drop)
    }

    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        if self.is_long {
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
            let rounds = rounds(recorded)?;
            recorded.get(rounds)
        })?;
        if done < ROUNDS_MIN {
            env.report_violation(
                ORACLE,
                format!("the long transaction was done {done} times"),
            );
        }
        Ok(())
    }
}
