//! The workload of a station's program: random scripts of reads and writes.
//!
//! A register is an 8-byte word. Each write to a register stores a value that is unique in the run,
//! so every read identifies its writer. Accounts and counters hold sums instead.
//!
//! ```text
//!   pages 0..40    44..52     56        57               58
//!   registers      accounts   counter   one cache line   cache lines for
//!                                       per station      blind writes
//! ```

mod scripts;

use std::ops::Range;

use plurix_protocol::Span;
use plurix_wire::{CACHE_LINE_BYTES, CACHE_LINES_PER_PAGE, PAGE_BYTES};

use crate::plan::Workload;
use crate::random::Random;
pub(crate) use scripts::ScriptKind;

/// Size of a register.
pub(crate) const REGISTER_BYTES: u64 = 8;
/// Maximum length of a range read or a blind write.
const RANGE_BYTES_MAX: u64 = 200;

/// One step of a transaction. Offsets are heap offsets in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    /// Reads a range.
    Read(Range<u64>),
    /// Reads a register and writes a new value.
    Modify(u64),
    /// Opens a register for writing and writes back its current value.
    SilentStore(u64),
    /// Writes a new value to a register and then restores the old one.
    WriteAndRestore(u64),
    /// Overwrites a range without reading it.
    BlindWrite(Range<u64>),
    /// Adds to the number in a register.
    Add(u64, i64),
    /// Adds the number in a register to the total of this attempt.
    AddToTotal(u64),
    /// Checks that the balances of all accounts sum to zero, as they do in the empty heap. This
    /// detects reads that mix two snapshots, and lost updates, without knowing the commit order
    /// (Kingsbury, "Jepsen: Percona XtraDB Cluster", 2015).
    CheckTotal,
    /// Pauses for the given time.
    Think(Span),
}

/// The station for which a script is generated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Author {
    /// The index of the station.
    pub(crate) index: usize,
    /// Whether the station may write.
    pub(crate) writes: bool,
}

/// The steps of one transaction. If it is rejected, it is retried with new values.
#[derive(Debug, Clone, Default)]
pub(crate) struct Script {
    pub(crate) kind: ScriptKind,
    pub(crate) steps: Vec<Step>,
    /// Whether the program aborts the transaction after the last step.
    pub(crate) abort: bool,
}

impl Script {
    pub(crate) fn draw(workload: &Workload, author: Author, random: &mut Random) -> Self {
        let weights: Vec<u64> = workload.scripts.iter().map(|(_, weight)| *weight).collect();
        let chosen = workload.scripts.get(random.weighted(&weights));
        let kind = chosen.map_or(ScriptKind::default(), |(kind, _)| *kind);
        Self {
            kind,
            steps: kind.steps(workload, author, random),
            abort: random.chance(workload.abort_percent),
        }
    }

    /// Returns the minimal transaction that every station must complete after faults have ended:
    /// one register update, or one read if the station never writes.
    pub(crate) fn liveness_probe(workload: &Workload, author: Author, random: &mut Random) -> Self {
        let at = random_register(workload, random);
        let step = match author.writes {
            true => Step::Modify(at),
            false => Step::Read(at..at + REGISTER_BYTES),
        };
        Self {
            kind: ScriptKind::Registers,
            steps: vec![step],
            abort: false,
        }
    }
}

fn random_step(workload: &Workload, read_only: bool, random: &mut Random) -> Step {
    let writes = if read_only { 0 } else { 1 };
    let weights = [
        workload.read,
        workload.think,
        workload.modify * writes,
        workload.silent * writes,
        workload.restored * writes,
        workload.blind * writes,
    ];
    match random.weighted(&weights) {
        1 => Step::Think(random.micros(workload.think_us.clone())),
        2 => Step::Modify(random_register(workload, random)),
        3 => Step::SilentStore(random_register(workload, random)),
        4 => Step::WriteAndRestore(random_register(workload, random)),
        5 => Step::BlindWrite(random_range(workload, random)),
        _ => Step::Read(random_range(workload, random)),
    }
}

fn random_register(workload: &Workload, random: &mut Random) -> u64 {
    let page = random.below(workload.pages) * PAGE_BYTES as u64;
    let spread = CACHE_LINES_PER_PAGE as u64 / workload.lines;
    let line = random.below(workload.lines) * spread * CACHE_LINE_BYTES as u64;
    page + line + random.below(workload.registers) * REGISTER_BYTES
}

/// Returns the range of a register, or sometimes a longer range that starts within it and may cross
/// a page boundary.
fn random_range(workload: &Workload, random: &mut Random) -> Range<u64> {
    let start = random_register(workload, random);
    if random.chance(70) {
        return start..start + REGISTER_BYTES;
    }
    let start = start + random.below(REGISTER_BYTES);
    let end = workload.pages * PAGE_BYTES as u64;
    let range = start..(start + random.within(1..RANGE_BYTES_MAX)).min(end);
    if workload.aligned {
        let first = range.start - range.start % REGISTER_BYTES;
        return first..range.end.next_multiple_of(REGISTER_BYTES);
    }
    range
}

/// Returns the value that a step writes, which is unique in the run.
pub(crate) fn unique_value(member: usize, attempt: u64, step: usize) -> [u8; 8] {
    let number = (member as u64 + 1) << 48 | attempt << 8 | step as u64;
    number.to_le_bytes()
}

/// Returns the data of a blind write: `value` repeated to `length` bytes.
pub(crate) fn fill(value: [u8; 8], length: usize) -> Vec<u8> {
    value.iter().copied().cycle().take(length).collect()
}
