//! The kinds of transaction scripts. A seed runs one kind or a mix of several.

use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, PAGE_BYTES};

use super::{Author, REGISTER_BYTES, Step, random_range, random_register, random_step};
use crate::grouped_enum::grouped;
use crate::plan::Workload;
use crate::random::Random;

/// Heap offset of the first account. The following constants locate the data of the other scripts.
const BANK_OFFSET: u64 = 44 * PAGE_BYTES as u64;
const COUNTER_OFFSET: u64 = 56 * PAGE_BYTES as u64;
const STATION_LINES_OFFSET: u64 = 57 * PAGE_BYTES as u64;
const BLIND_OFFSET: u64 = 58 * PAGE_BYTES as u64;
/// Number of cache lines that the blind writers share.
const BLIND_LINES: u64 = 3;

grouped! {
/// A kind of script.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum ScriptKind {
    ALL {
        /// Random reads and writes of random registers.
        #[default]
        Registers,
        /// Transfers between accounts, and audits that read all accounts.
        Bank,
        /// Half of the stations run long, slow reads, and the others run short, frequent updates.
        LongReaders,
        /// Blind writes to a few shared cache lines.
        BlindLines,
        /// Writes that leave the value unchanged.
        SilentStores,
        /// Each station writes its own cache line of one shared page.
        MergingWriters,
        /// All stations increment one counter.
        HotCounter,
        /// One transaction in ten writes.
        ReadMostly,
    }
}
}

impl ScriptKind {
    /// Returns whether every register value that the script writes identifies its writer.
    pub(crate) fn writes_unique_values(self) -> bool {
        !matches!(self, Self::Bank | Self::BlindLines | Self::HotCounter)
    }

    /// Generates the steps of one transaction.
    pub(super) fn steps(self, workload: &Workload, by: Author, random: &mut Random) -> Vec<Step> {
        let Author { index, writes } = by;
        let read = |offset, bytes| Step::Read(offset..offset + bytes);
        let line = CACHE_LINE_BYTES as u64;
        match self {
            Self::Registers => {
                let read_only = !writes || random.chance(workload.read_only_percent);
                let count = random.within(1..workload.steps_max + 1);
                let steps = (0..count).map(|_| random_step(workload, read_only, random));
                steps.collect()
            }
            Self::Bank if writes && random.chance(60) => transfers(workload, random),
            Self::Bank => audit(workload, random),
            Self::LongReaders if writes && index % 2 == 1 => {
                vec![Step::Modify(random_register(workload, random))]
            }
            Self::LongReaders => reads(workload, 60, workload.think, random),
            Self::BlindLines if writes => blind_writes(random),
            Self::BlindLines => (0..BLIND_LINES)
                .map(|at| read(BLIND_OFFSET + at * line, line))
                .collect(),
            Self::SilentStores if writes => silent_stores(workload, random),
            Self::MergingWriters if writes => write_own_cache_line(index, random),
            Self::MergingWriters => vec![read(STATION_LINES_OFFSET, PAGE_BYTES as u64)],
            Self::HotCounter if writes => vec![Step::Add(COUNTER_OFFSET, 1)],
            Self::HotCounter => vec![read(COUNTER_OFFSET, REGISTER_BYTES)],
            Self::ReadMostly if writes && random.chance(10) => {
                vec![Step::Modify(random_register(workload, random))]
            }
            Self::SilentStores | Self::ReadMostly => reads(workload, 10, 0, random),
        }
    }
}

fn account(workload: &Workload, number: u64) -> u64 {
    BANK_OFFSET + number * workload.account_stride
}

/// Transfers money between pairs of accounts, and sometimes audits all accounts afterward.
fn transfers(workload: &Workload, random: &mut Random) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..random.within(1..4) {
        let amount = random.within(1..1000) as i64;
        let from = random.below(workload.accounts);
        let to = random.below(workload.accounts);
        steps.push(Step::Add(account(workload, from), -amount));
        steps.extend(pause(workload, workload.think, random));
        steps.push(Step::Add(account(workload, to), amount));
    }
    if random.chance(10) {
        steps.extend(audit(workload, random));
    }
    steps
}

/// Reads every balance, sometimes slowly.
fn audit(workload: &Workload, random: &mut Random) -> Vec<Step> {
    let think = workload.think * u64::from(random.chance(30));
    let mut steps = Vec::new();
    for number in 0..workload.accounts {
        steps.push(Step::AddToTotal(account(workload, number)));
        steps.extend(pause(workload, think, random));
    }
    steps.push(Step::CheckTotal);
    steps
}

/// Returns a think step with a probability of `10 * weight` percent.
fn pause(workload: &Workload, weight: u64, random: &mut Random) -> Option<Step> {
    let thinks = random.chance(10 * weight);
    thinks.then(|| Step::Think(random.micros(workload.think_us.clone())))
}

fn reads(workload: &Workload, max_reads: u64, think: u64, random: &mut Random) -> Vec<Step> {
    let mut steps = Vec::new();
    for _ in 0..random.within(1..max_reads + 1) {
        steps.push(Step::Read(random_range(workload, random)));
        steps.extend(pause(workload, think, random));
    }
    steps
}

/// Generates blind writes to random ranges of the shared cache lines.
fn blind_writes(random: &mut Random) -> Vec<Step> {
    let end = BLIND_LINES * CACHE_LINE_BYTES as u64;
    let one = |random: &mut Random| {
        let from = random.below(end);
        let to = random.within(from + 1..end + 1);
        Step::BlindWrite(BLIND_OFFSET + from..BLIND_OFFSET + to)
    };
    (0..random.within(1..4)).map(|_| one(random)).collect()
}

fn silent_stores(workload: &Workload, random: &mut Random) -> Vec<Step> {
    let one = |random: &mut Random| {
        let at = random_register(workload, random);
        match random.below(10) {
            0..6 => Step::SilentStore(at),
            6..8 => Step::WriteAndRestore(at),
            8 => Step::Read(at..at + REGISTER_BYTES),
            _ => Step::Modify(at),
        }
    };
    (0..random.within(1..6)).map(|_| one(random)).collect()
}

/// Generates writes to the station's own cache line.
fn write_own_cache_line(index: usize, random: &mut Random) -> Vec<Step> {
    let line = index as u64 % CACHE_LINES_PER_PAGE as u64;
    let at = STATION_LINES_OFFSET + line * CACHE_LINE_BYTES as u64;
    let registers = CACHE_LINE_BYTES as u64 / REGISTER_BYTES;
    let one = |random: &mut Random| {
        let at = at + random.below(registers) * REGISTER_BYTES;
        match random.chance(70) {
            true => Step::Modify(at),
            false => Step::BlindWrite(at..at + REGISTER_BYTES),
        }
    };
    (0..random.within(1..4)).map(|_| one(random)).collect()
}
