//! Outbox workload: all stations push entries into one outbox and compete to deliver them.
//!
//! The transaction that pushes an entry also records it in a ledger, so the final heap determines
//! which entries must have been delivered.

use std::io;

use plurix::outbox::{Delivery, Entry};
use plurix::{ErrorKind, Ptr, Result, Station};

use super::program::Program;
use super::report::{Env, Report};
use crate::random::Random;

const ORACLE: &str = "outbox";
const NAME: &str = "receipts";
const LEDGER: &str = "ledger";
/// Maximum number of entries in a run. The ledger has one word for each.
const ENTRIES_MAX: usize = 2048;
/// Upper bound of the padding of an entry, in bytes.
const BYTES_MAX: u64 = 300;

/// A program that pushes and delivers outbox entries.
#[derive(Debug)]
pub(super) struct Outbox;

/// Encodes a unique `value` as an entry with `length` bytes of padding.
fn content(value: u64, length: usize) -> Vec<u8> {
    let mut bytes = value.to_le_bytes().to_vec();
    bytes.resize(size_of::<u64>() + length, value as u8);
    bytes
}

/// Decodes the value of an entry, or returns `None` if the entry is corrupt.
fn value(bytes: &[u8]) -> Option<u64> {
    let (first, rest) = bytes.split_first_chunk()?;
    let value = u64::from_le_bytes(*first);
    (bytes == content(value, rest.len())).then_some(value)
}

fn push(station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
    let count = random.log_uniform(1..6);
    let entries: Vec<(u64, usize)> = (0..count)
        .map(|_| (env.unique(), random.below(BYTES_MAX) as usize))
        .collect();
    let aborts = random.chance(5);
    let think = env.think_time(random, 20);
    env.transaction(station, |recorded| {
        let ledger = recorded.root(LEDGER, &[0; ENTRIES_MAX])?;
        for &(value, length) in &entries {
            let mut outbox = recorded.tx.outbox(NAME)?;
            if outbox.pushed()? as usize == ENTRIES_MAX {
                return Ok(());
            }
            let number = outbox.push(&content(value, length))?;
            let word = ledger.get(number as usize - 1);
            recorded.set(word.expect("an index in the ledger"), value)?;
        }
        env.maybe_think(think);
        if aborts {
            return Err(recorded.tx.abort("deliberate abort"));
        }
        Ok(())
    })
}

/// Delivers the pending entries to a sink that is sometimes slow and sometimes fails.
fn deliver(station: &mut Station, env: &Env, random: &mut Random) -> Result<Delivery> {
    let mut until_failure = if random.chance(10) {
        random.below(4)
    } else {
        u64::MAX
    };
    station.deliver(NAME, |entry| {
        if until_failure == 0 {
            return Err(io::Error::other("the sink is full"));
        }
        until_failure -= 1;
        report_delivery(env, entry);
        env.maybe_think(env.think_time(random, 10));
        Ok(())
    })
}

fn report_delivery(env: &Env, entry: &Entry) {
    let number = entry.number;
    let content = &entry.content;
    match value(content) {
        Some(value) => env.report(Report::Delivered(number, value)),
        None => env.report_violation(ORACLE, format!("entry {number} is corrupt: {content:x?}")),
    }
}

impl Program for Outbox {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut Random) -> Result<()> {
        match random.below(10) {
            0..=4 => push(station, env, random),
            5 => station.release_outbox(NAME),
            _ => deliver(station, env, random).map(drop),
        }
    }

    /// Drains the outbox and releases it, so that stations that push later can deliver their
    /// entries.
    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let delivery = station.deliver(NAME, |entry| {
            report_delivery(env, entry);
            Ok(())
        });
        match delivery? {
            Delivery::Done(_) => station.release_outbox(NAME),
            // Another station has claimed the outbox and is also finishing. Retry until that
            // station releases the outbox.
            Delivery::Claimed => Err(ErrorKind::Aborted("the outbox is claimed".into()).into()),
        }
    }

    fn final_check(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let (words, pushed, removed) = env.transaction(station, |recorded| {
            let ledger: Ptr<[u64]> = recorded.root(LEDGER, &[0; ENTRIES_MAX])?;
            let words = recorded.slice(ledger)?;
            let outbox = recorded.tx.outbox(NAME)?;
            Ok((words, outbox.pushed()?, outbox.removed()?))
        })?;
        let message = format_args!("only {removed} of {pushed} entries were removed");
        env.require(removed == pushed, ORACLE, message);
        let entries = words.into_iter().take(pushed as usize);
        env.report(Report::Pushed(entries.collect()));
        Ok(())
    }
}
