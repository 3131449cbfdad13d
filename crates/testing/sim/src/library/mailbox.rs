//! Wake-up workload: each station has a mailbox in the heap and waits, with a timeout, for another
//! station to write to it. At the end, all stations wait for each other without a timeout, so a
//! lost wake-up shows as a run that never ends.

use std::time::Duration;

use plurix::{ErrorKind, Ptr, Result, Station};
use plurix_protocol::Span;

use super::program::Program;
use super::report::{Env, RecordedTx};
use crate::random::Random;

const ORACLE: &str = "waiting";
const MAILBOXES: &str = "letter boxes";
const RENDEZVOUS: &str = "meeting";
/// Number of mailboxes, one per possible station. Adjacent mailboxes share a cache line.
const MAILBOXES_MAX: usize = 64;
/// Words per mailbox: the counts of sent and of received messages.
const WORDS: usize = 2;

/// Compute time before a station waits for the others. Updates that the library's service queues
/// during this time must also wake the station.
const DELAY_BEFORE_WAIT: Span = Span::from_millis(60);

/// A program that sends messages through the heap and waits for them.
#[derive(Debug)]
pub(super) struct Mailbox;

/// Returns the counters of messages sent to and received by `station`.
fn counters(recorded: &mut RecordedTx<'_, '_>, station: usize) -> Result<[Ptr<u64>; WORDS]> {
    let boxes = recorded.root(MAILBOXES, &[0; MAILBOXES_MAX * WORDS])?;
    Ok([0, 1].map(|at| boxes.get(station * WORDS + at).expect("one per station")))
}

/// Returns this station's counter of received messages, and the number of unread messages.
fn unread(recorded: &mut RecordedTx<'_, '_>, env: &Env) -> Result<(Ptr<u64>, u64)> {
    let [sent, received] = counters(recorded, env.config.index)?;
    let (sent, count) = (recorded.get(sent)?, recorded.get(received)?);
    let message = format_args!("received {count} of {sent} messages");
    env.require(count <= sent, ORACLE, message);
    Ok((received, sent.saturating_sub(count)))
}

fn send(station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
    let to = random.pick(&env.config.participants);
    let is_durable = random.chance(20);
    env.transaction(station, |recorded| {
        if is_durable {
            recorded.tx.durable();
        }
        let [sent, _] = counters(recorded, to)?;
        recorded.add(sent, 1)
    })?;
    let commit = station.statistics().last_commit;
    let message = format_args!("{commit} was acknowledged but is not durable");
    let is_valid = !is_durable || station.durable() >= commit;
    env.require(is_valid, "durability", message);
    Ok(())
}

/// Checks this station's mailbox, and requests the latest snapshot after reading it. With
/// `refresh_first`, also requests the latest snapshot before reading.
fn check_latest(station: &mut Station, env: &Env, refresh_first: bool) -> Result<()> {
    env.transaction(station, |recorded| {
        if refresh_first {
            recorded.latest()?;
        }
        unread(recorded, env)?;
        recorded.latest()
    })
}

/// Waits for messages. The wait has a timeout because their sender may have failed.
fn receive(station: &mut Station, env: &Env, limit: Duration, think: Span) -> Result<()> {
    env.transaction(station, |recorded| match unread(recorded, env)? {
        (_, 0) if recorded.tx.has_timed_out() => Ok(()),
        (_, 0) => {
            // Updates that arrive during this delay are already queued when the wait begins.
            env.think(think);
            Err(recorded.tx.wait_for_change_for(limit))
        }
        (received, count) => recorded.add(received, count),
    })
}

impl Program for Mailbox {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        match random.below(10) {
            0..6 => send(station, env, random),
            6 => check_latest(station, env, random.chance(50)),
            _ => {
                let limit = Duration::from_micros(random.log_uniform(1..50_000));
                receive(
                    station,
                    env,
                    limit,
                    random.micros(env.config.think_us.clone()),
                )
            }
        }
    }

    /// Announces this station's arrival, and waits for all other stations.
    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        env.transaction(station, |recorded| {
            let rendezvous = recorded.root(RENDEZVOUS, &[0; MAILBOXES_MAX])?;
            let own = rendezvous
                .get(env.config.index)
                .expect("one word per station");
            recorded.set(own, 1)
        })?;
        env.transaction(station, |recorded| {
            let rendezvous = recorded.root(RENDEZVOUS, &[0; MAILBOXES_MAX])?;
            let present = recorded.slice(rendezvous)?;
            if env.config.participants.iter().all(|&it| present[it] == 1) {
                return Ok(());
            }
            env.think(DELAY_BEFORE_WAIT);
            Err(recorded.tx.wait_for_change())
        })
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        match receive(station, env, Duration::ZERO, Span(0)) {
            Err(error) if matches!(error.kind(), ErrorKind::TimedOut { .. }) => {
                env.report_violation(ORACLE, "a transaction did not see its wait time out");
                Ok(())
            }
            other => other,
        }
    }
}
