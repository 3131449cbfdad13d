//! Stations that wait for each other: each has a letter box, a word in the heap, and waits for a while
//! until somebody puts something in. In the end all meet, and wait without any limit: a wake-up that
//! is lost is a run that does not end.

use std::time::Duration;

use plurix::{ErrorKind, Ptr, Result, Station};
use plurix_protocol::Span;

use super::program::{Program, ProgramConfig, ProgramRandom};
use super::report::{Env, RecordedTx};

const ORACLE: &str = "waiting";
const MAILBOXES: &str = "letter boxes";
const RENDEZVOUS: &str = "meeting";
/// A box, with a neighbour in its line, for each number that a station can have.
const MAILBOXES_MAX: usize = 64;
/// Letters put in, letters taken out.
const WORDS: usize = 2;

/// How long a station computes before it waits for the others: what arrives meanwhile is queued by
/// the library's service, and must wake it too.
const DELAY_BEFORE_WAIT: Span = Span::from_millis(60);

/// The program of one station.
#[derive(Debug)]
pub(super) struct Mailbox {
    index: usize,
    participants: Vec<usize>,
}

impl Mailbox {
    pub(super) fn new(start: &ProgramConfig) -> Self {
        Self {
            index: start.index,
            participants: start.participants.clone(),
        }
    }

    /// The counts of letters put into a station's box, and taken out.
    fn counters(recorded: &mut RecordedTx<'_, '_>, station: usize) -> Result<[Ptr<u64>; WORDS]> {
        let boxes = recorded.root(MAILBOXES, &[0; MAILBOXES_MAX * WORDS])?;
        let word = |at| {
            boxes
                .get(station * WORDS + at)
                .expect("as many as stations")
        };
        Ok([word(0), word(1)])
    }

    fn send(&self, station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()> {
        let to = random.pick(&self.participants);
        let is_durable = random.chance(20);
        env.transaction(station, |recorded| {
            if is_durable {
                recorded.tx.durable();
            }
            let [sent, _] = Self::counters(recorded, to)?;
            let count = recorded.get(sent)?;
            recorded.set(sent, count + 1)
        })?;
        let commit = station.statistics().last_commit;
        if is_durable && station.durable() < commit {
            env.report_violation(
                "durability",
                format!("{commit} is answered, and not durable"),
            );
        }
        Ok(())
    }

    /// Counts its letters as of now: all that this station has sent to itself, or heard of.
    fn check_latest(&self, station: &mut Station, env: &Env, refresh_first: bool) -> Result<()> {
        env.transaction(station, |recorded| {
            if refresh_first {
                recorded.latest()?;
            }
            let [sent, taken] = Self::counters(recorded, self.index)?;
            let (sent, taken) = (recorded.get(sent)?, recorded.get(taken)?);
            if taken > sent {
                env.report_violation(ORACLE, format!("{taken} of {sent} letters were taken"));
            }
            recorded.latest()
        })
    }

    /// Waits for letters, though not for ever: their sender may have died.
    fn receive(
        &self,
        station: &mut Station,
        env: &Env,
        (limit, think): (Duration, Span),
    ) -> Result<()> {
        env.transaction(station, |recorded| {
            let [sent, taken] = Self::counters(recorded, self.index)?;
            let (count, before) = (recorded.get(sent)?, recorded.get(taken)?);
            if before > count {
                let message = format!("{before} of {count} letters were taken");
                env.report_violation(ORACLE, message);
            }
            match count - before {
                0 if recorded.tx.has_timed_out() => Ok(()),
                0 => {
                    // What arrives meanwhile is queued when the wait begins.
                    env.think(think);
                    Err(recorded.tx.wait_for_change_for(limit))
                }
                _ => recorded.set(taken, count),
            }
        })
    }
}

impl Program for Mailbox {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()> {
        match random.below(10) {
            0..6 => self.send(station, env, random),
            6 => self.check_latest(station, env, random.chance(50)),
            _ => {
                let limit = Duration::from_micros(random.log_uniform(1..50_000));
                self.receive(station, env, (limit, random.think()))
            }
        }
    }

    /// Says that it is there, and waits for everybody else.
    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        env.transaction(station, |recorded| {
            let rendezvous = recorded.root(RENDEZVOUS, &[0; MAILBOXES_MAX])?;
            let own = rendezvous.get(self.index).expect("as many as stations");
            recorded.set(own, 1)
        })?;
        env.transaction(station, |recorded| {
            let rendezvous = recorded.root(RENDEZVOUS, &[0; MAILBOXES_MAX])?;
            let present = recorded.slice(rendezvous)?;
            if self.participants.iter().all(|&index| present[index] == 1) {
                return Ok(());
            }
            env.think(DELAY_BEFORE_WAIT);
            Err(recorded.tx.wait_for_change())
        })
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let limited = self.receive(station, env, (Duration::ZERO, Span(0)));
        match limited {
            Err(error) if matches!(error.kind(), ErrorKind::TimedOut { .. }) => {
                env.report_violation(ORACLE, "a wait was not told that its limit is over".into());
                Ok(())
            }
            other => other,
        }
    }
}
