//! Everybody pushes entries into one outbox and delivers it, in turn and on top of each other. Each
//! entry is noted in a ledger by the transaction that pushes it, so that the heap that is there in
//! the end says what must have been delivered.

use std::io;

use plurix::outbox::{Delivery, Entry};
use plurix::{ErrorKind, Ptr, Result, Station};

use super::program::{Program, ProgramRandom};
use super::report::{Env, Report};

const ORACLE: &str = "outbox";
const NAME: &str = "receipts";
const LEDGER: &str = "ledger";
/// Entries of a run; there is a word for each in the ledger.
const ENTRIES_MAX: usize = 2048;
/// The longest entry, in bytes.
const BYTES_MAX: u64 = 300;

/// The program of one station.
#[derive(Debug)]
pub(super) struct Outbox;

/// What is pushed for a value, which nobody else pushes.
fn content(value: u64, length: usize) -> Vec<u8> {
    let mut bytes = value.to_le_bytes().to_vec();
    bytes.resize(size_of::<u64>() + length, value as u8);
    bytes
}

/// The value that an entry was pushed for, if it is whole.
fn value(bytes: &[u8]) -> Option<u64> {
    let (first, rest) = bytes.split_first_chunk()?;
    let value = u64::from_le_bytes(*first);
    (bytes == content(value, rest.len())).then_some(value)
}

fn push(station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()> {
    let count = random.log_uniform(1..6);
    let entries: Vec<(u64, usize)> = (0..count)
        .map(|_| (random.unique(), random.below(BYTES_MAX) as usize))
        .collect();
    let aborts = random.chance(5);
    let think = random.chance(20).then(|| random.think());
    env.transaction(station, |recorded| {
        let ledger = recorded.root(LEDGER, &[0; ENTRIES_MAX])?;
        for &(value, length) in &entries {
            let mut outbox = recorded.tx.outbox(NAME)?;
            if outbox.pushed()? as usize == ENTRIES_MAX {
                return Ok(());
            }
            let number = outbox.push(&content(value, length))?;
            let word = ledger.get(number as usize - 1).expect("there is room");
            recorded.set(word, value)?;
        }
        if let Some(span) = think {
            env.think(span);
        }
        if aborts {
            return Err(recorded.abort("the program has changed its mind"));
        }
        Ok(())
    })
}

/// Delivers what is there; `fails` says before which of the entries the sink fails, and `thinks` how
/// long it takes for one.
fn deliver(station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<Delivery> {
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
        if random.chance(10) {
            env.think(random.think());
        }
        Ok(())
    })
}

fn report_delivery(env: &Env, entry: &Entry) {
    let number = entry.number;
    match value(&entry.content) {
        Some(value) => env.report(Report::Delivered(number, value)),
        None => env.report_violation(ORACLE, format!("entry {number} is {:x?}", entry.content)),
    }
}

impl Program for Outbox {
    fn step(&mut self, station: &mut Station, env: &Env, random: &mut ProgramRandom) -> Result<()> {
        match random.below(10) {
            0..=4 => push(station, env, random),
            5 => station.release_outbox(NAME),
            _ => deliver(station, env, random).map(drop),
        }
    }

    /// Delivers until nothing is left, and lets whoever pushes later deliver that.
    fn finish(&mut self, station: &mut Station, env: &Env) -> Result<()> {
        let delivery = station.deliver(NAME, |entry| {
            report_delivery(env, entry);
            Ok(())
        });
        match delivery? {
            Delivery::Done(_) => station.release_outbox(NAME),
            // Its holder finishes too; until then this one tries again.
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
        if removed != pushed {
            env.report_violation(
                ORACLE,
                format!("{removed} of {pushed} entries were removed"),
            );
        }
        let entries = words.into_iter().take(pushed as usize);
        env.report(Report::Pushed(entries.collect()));
        Ok(())
    }
}
