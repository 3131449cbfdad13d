//! `plurix cluster inspect conflicts`: shows the cache lines that cause transaction conflicts, the
//! objects that contain them, and suggested fixes.
//!
//! ```text
//!  page server: cache lines, rejected stations, bytes written ──┐
//!  observer: the heap block and root at each address ───────────┴─► kind of conflict, advice
//! ```

use std::collections::{BTreeMap, BTreeSet};

use clap::Args;
use plurix::{AddressInfo, CacheLineConflicts, StationConflicts};
use serde::Serialize;

use crate::client::observer::ObserverArgs;
use crate::units::format_millis;
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix cluster inspect conflicts 127.0.0.1:7700
  plurix cluster inspect conflicts node-1:7700 --reset
      Show the counters and then reset them
  plurix cluster inspect conflicts node-1:7700 --json |
      jq '.cache_lines[] | select(.kind == \"false_sharing\")'

Two transactions conflict if one reads a 64-byte cache line that the other writes, even if they
access different bytes. 'reached from root X (guess)' means that data under the root contains a
value that looks like a pointer to the block.";

const PAGE_BYTES: u64 = 4096;
const CACHE_LINE_BYTES: u64 = 64;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    target: ObserverArgs,
    /// Maximum number of cache lines to show.
    #[arg(long, value_name = "N", default_value_t = 20)]
    limit: u32,
    /// Reset the conflict counters after showing them.
    #[arg(long)]
    reset: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Serialize)]
struct Output {
    rejected: u64,
    since_ms: u64,
    cache_lines: Vec<ContendedLine>,
    advice: Vec<String>,
}

#[derive(Debug, Serialize)]
struct ContendedLine {
    #[serde(flatten)]
    location: AddressInfo,
    page: u32,
    cache_line: u8,
    count: u64,
    error: u64,
    kind: ConflictKind,
    stations: Vec<StationAccess>,
    has_more_stations: bool,
}

/// One station's accesses to a contended cache line.
#[derive(Debug, Serialize)]
struct StationAccess {
    station: u32,
    rejected: u64,
    caused: u64,
    /// Half-open byte ranges that the station writes within the cache line.
    bytes: Vec<(u32, u32)>,
}

/// Why a cache line is contended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
enum ConflictKind {
    /// Stations write the same bytes.
    SameBytes,
    /// Stations write disjoint bytes of the cache line.
    FalseSharing,
    /// One station writes the cache line and others read it.
    ReadWrite,
}

impl ConflictKind {
    /// Classifies a conflict by the masks of the bytes that the `stations` write in the cache line.
    fn classify(stations: &[StationConflicts]) -> Self {
        let mut all = 0u64;
        let mut overlap = 0u64;
        let mut writers = 0;
        for station in stations.iter().filter(|station| station.bytes != 0) {
            overlap |= all & station.bytes;
            all |= station.bytes;
            writers += 1;
        }
        match (writers, overlap) {
            (0 | 1, _) => Self::ReadWrite,
            (_, 0) => Self::FalseSharing,
            _ => Self::SameBytes,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::SameBytes => "same bytes",
            Self::FalseSharing => "false sharing",
            Self::ReadWrite => "read-write",
        }
    }
}

/// Queries the contended cache lines, finds their heap blocks, and prints them with advice.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let (ref address, credentials) = options.target.resolve()?;
    let conflicts = plurix::conflicts(address, credentials.clone(), options.limit, options.reset)?;
    let offsets: Vec<u64> = conflicts.cache_lines.iter().map(offset_of).collect();
    let locations = if offsets.is_empty() {
        Vec::new()
    } else {
        options.target.join_observer()?.locate(&offsets)?
    };
    let lines = conflicts.cache_lines.iter().zip(locations);
    let lines: Vec<_> = lines.map(|(it, at)| ContendedLine::new(it, at)).collect();
    let output = Output {
        rejected: conflicts.rejected,
        since_ms: conflicts.since_ms,
        advice: advice(&lines),
        cache_lines: lines,
    };
    output::print_result(options.json, &output, print_text)
}

/// Returns the heap offset of the first written byte in the cache line, or of the line's start. A
/// cache line can span several blocks, and this byte selects the relevant one.
fn offset_of(line: &CacheLineConflicts) -> u64 {
    let bytes = line.stations.iter().fold(0, |all, it| all | it.bytes);
    // An empty mask has 64 trailing zeros, which selects byte 0.
    let first = bytes.trailing_zeros() % 64;
    let line_begin =
        u64::from(line.page.0) * PAGE_BYTES + u64::from(line.cache_line) * CACHE_LINE_BYTES;
    line_begin + u64::from(first)
}

impl ContendedLine {
    /// Combines the page server's counters for a cache `line` with its `location` in the heap.
    fn new(line: &CacheLineConflicts, location: AddressInfo) -> Self {
        let access = |station: &StationConflicts| StationAccess {
            station: station.station,
            rejected: station.rejected,
            caused: station.caused,
            bytes: bit_ranges(station.bytes),
        };
        Self {
            location,
            page: line.page.0,
            cache_line: line.cache_line,
            count: line.count,
            error: line.error,
            kind: ConflictKind::classify(&line.stations),
            stations: line.stations.iter().map(access).collect(),
            has_more_stations: line.has_more_stations,
        }
    }

    fn writers(&self) -> Vec<u32> {
        let writers = self.stations.iter().filter(|it| !it.bytes.is_empty());
        writers.map(|access| access.station).collect()
    }

    /// Describes the heap block that contains the cache line, and the root that leads to it.
    fn describe_location(&self) -> String {
        let block = &self.location.description;
        match (&self.location.root, self.location.guessed_hops) {
            (Some(root), None) => format!("{block}: root {root}"),
            (Some(root), Some(_)) => format!("{block}: reached from root {root} (guess)"),
            (None, _) => block.clone(),
        }
    }
}

/// Returns the half-open ranges of consecutive set bits.
fn bit_ranges(mut bits: u64) -> Vec<(u32, u32)> {
    let mut ranges = Vec::new();
    let mut at = 0;
    while bits != 0 {
        let skip = bits.trailing_zeros();
        bits >>= skip;
        let length = bits.trailing_ones();
        ranges.push((at + skip, at + skip + length));
        at += skip + length;
        bits = bits.checked_shr(length).unwrap_or(0);
    }
    ranges
}

/// Returns suggestions for reducing the conflicts, starting with the most contended cache line.
fn advice(lines: &[ContendedLine]) -> Vec<String> {
    let mut advice = Vec::new();
    let mut blocks: BTreeMap<u64, Vec<&ContendedLine>> = BTreeMap::new();
    for line in lines {
        let Some(block) = line.location.block else {
            continue;
        };
        blocks.entry(block).or_default().push(line);
        let stations = format_stations(&line.writers());
        let at = format!("{:#x}", line.location.offset);
        match line.kind {
            ConflictKind::FalseSharing => advice.push(format!(
                "{at}: stations {stations} write different bytes of one cache line; give each its \
                 own cache line with #[repr(align(64))], or use a striped Counter"
            )),
            ConflictKind::SameBytes => advice.push(format!(
                "{at}: stations {stations} write the same bytes; keep one value per station and \
                 sum them on read (a striped Counter), write without reading (tx.set), or use a \
                 single writer"
            )),
            ConflictKind::ReadWrite => advice.push(format!(
                "{at}: one station writes a cache line that others read; move frequently written \
                 fields to a separate cache line"
            )),
        }
    }
    for (block, lines) in blocks {
        let writers = BTreeSet::from_iter(lines.iter().flat_map(|line| line.writers()));
        if lines.len() > 1 && writers.len() > 1 {
            advice.push(format!(
                "block {block:#x}: {} cache lines are contended by stations {}; partition the \
                 block by station, or split it into several blocks",
                lines.len(),
                format_stations(&Vec::from_iter(writers))
            ));
        }
    }
    advice
}

fn format_stations(stations: &[u32]) -> String {
    let stations: Vec<_> = stations.iter().map(u32::to_string).collect();
    match stations.as_slice() {
        [] => "(unknown)".to_owned(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// Prints a table of the contended cache lines, followed by the advice.
fn print_text(output: &Output) {
    let rejected = output.rejected;
    let since = format_millis(output.since_ms);
    output::print_line(format!("{rejected} transactions were rejected in {since}"));
    if output.cache_lines.is_empty() {
        return;
    }
    let rows = output.cache_lines.iter().map(row);
    table::print("conflicts|address|kind|stations|location", rows);
    output.advice.iter().for_each(output::print_line);
}

/// Returns the cells of a cache `line` in the table of conflicts.
fn row(line: &ContendedLine) -> Vec<String> {
    // The page server may have overestimated the count by up to `error`.
    let count = match line.error {
        0 => line.count.to_string(),
        error => format!("{}..{}", line.count - error.min(line.count), line.count),
    };
    let access = |access: &StationAccess| {
        let ranges = access.bytes.iter();
        let bytes: Vec<_> = ranges.map(|(a, b)| format!("{a}..{b}")).collect();
        if bytes.is_empty() {
            format!("{} reads", access.station)
        } else {
            format!("{} writes {}", access.station, bytes.join("+"))
        }
    };
    let mut parts: Vec<_> = line.stations.iter().map(access).collect();
    if line.has_more_stations {
        parts.push("others".to_owned());
    }
    vec![
        count,
        format!("{:#x}", line.location.offset),
        line.kind.name().to_owned(),
        parts.join(", "),
        line.describe_location(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn false_sharing_is_distinguished_from_true_conflicts() {
        for (bytes, kind) in [
            ([0xff, 0xff00], ConflictKind::FalseSharing),
            ([0xff, 0x0f], ConflictKind::SameBytes),
            ([0xff, 0], ConflictKind::ReadWrite),
        ] {
            let stations = [0, 1].map(|index| StationConflicts {
                station: index as u32 + 1,
                bytes: bytes[index],
                ..StationConflicts::default()
            });
            assert_eq!(ConflictKind::classify(&stations), kind, "{bytes:x?}");
        }
    }

    #[test]
    fn byte_mask_is_converted_to_ranges() {
        assert_eq!(bit_ranges(0), []);
        assert_eq!(bit_ranges(0xf00f), [(0, 4), (12, 16)]);
        assert_eq!(bit_ranges(u64::MAX), [(0, 64)]);
        assert_eq!(bit_ranges(1 << 63), [(63, 64)]);
        assert_eq!(format_stations(&[1]), "1".to_owned());
        assert_eq!(format_stations(&[1, 3]), "1 and 3".to_owned());
    }
}
