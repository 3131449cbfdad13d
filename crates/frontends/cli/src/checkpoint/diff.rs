//! `plurix checkpoint diff`: shows the pages that differ between two checkpoints.

use std::path::PathBuf;

use clap::Args;
use plurix::CheckpointId;
use plurix::checkpoints::{PageDiff, inspect};
use serde::Serialize;

use super::parse_id;
use super::progress::with_progress;
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix checkpoint diff 16 17 --dir heap
  plurix checkpoint diff 16 17 --dir heap --json | jq '.ranges[0]'

Pages are numbered from 0. Each page has 64 cache lines of 64 bytes.";

/// Maximum number of page ranges in the text output.
const MAX_RANGES_SHOWN: usize = 20;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct DiffOptions {
    /// First checkpoint.
    #[arg(value_name = "A", value_parser = parse_id)]
    a: CheckpointId,
    /// Second checkpoint.
    #[arg(value_name = "B", value_parser = parse_id)]
    b: CheckpointId,
    /// Data directory of the page server, which may be running.
    #[arg(long)]
    dir: PathBuf,
    /// Print JSON, which includes all page ranges.
    #[arg(long)]
    json: bool,
}

/// JSON output of `plurix checkpoint diff`.
#[derive(Debug, Serialize)]
struct DiffOutput {
    a: u32,
    b: u32,
    pages: u64,
    pages_changed: u64,
    cache_lines_changed: u64,
    bytes_changed: u64,
    ranges: Vec<ChangedRange>,
}

/// A range of consecutive pages that differ.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct ChangedRange {
    first_page: u32,
    pages: u32,
    cache_lines: u64,
    bytes: u64,
}

impl ChangedRange {
    /// Merges `pages`, which must be sorted, into maximal ranges.
    fn coalesce(pages: &[PageDiff]) -> Vec<Self> {
        let runs = pages.chunk_by(|a, b| a.page.0 + 1 == b.page.0);
        let cache_lines = |page: &PageDiff| u64::from(page.cache_lines.0.count_ones());
        let range = |run: &[PageDiff]| Self {
            first_page: run[0].page.0,
            pages: run.len() as u32,
            cache_lines: run.iter().map(cache_lines).sum(),
            bytes: run.iter().map(|page| u64::from(page.bytes)).sum(),
        };
        runs.map(range).collect()
    }
}

pub(super) fn diff(options: &DiffOptions) -> anyhow::Result<Exit> {
    let inspector = inspect(&options.dir)?;
    let difference = with_progress("comparing", |progress| {
        inspector.diff(options.a, options.b, progress)
    })?;
    let ranges = ChangedRange::coalesce(&difference.changed);
    let result = DiffOutput {
        a: options.a.0,
        b: options.b.0,
        pages: difference.pages,
        pages_changed: difference.changed.len() as u64,
        cache_lines_changed: ranges.iter().map(|range| range.cache_lines).sum(),
        bytes_changed: ranges.iter().map(|range| range.bytes).sum(),
        ranges,
    };
    output::print_result(options.json, &result, print_text)
}

fn print_text(result: &DiffOutput) {
    let DiffOutput { a, b, pages, .. } = result;
    output::print_line(format_args!(
        "checkpoints {a} and {b}: {} of {pages} pages differ, in {} cache lines and {} bytes",
        result.pages_changed, result.cache_lines_changed, result.bytes_changed
    ));
    if result.ranges.is_empty() {
        return;
    }
    let shown = result.ranges.iter().take(MAX_RANGES_SHOWN);
    let rows = shown.map(|range| {
        let (first, pages) = (range.first_page.into(), range.pages.into());
        let numbers = [first, pages, range.cache_lines, range.bytes];
        numbers.map(|number: u64| number.to_string()).to_vec()
    });
    table::print("first page|pages|cache lines|bytes", rows);
    let more = result.ranges.len().saturating_sub(MAX_RANGES_SHOWN);
    if more > 0 {
        output::print_line(format_args!(
            "and {more} more ranges; use --json to list all"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_pages_form_one_range() {
        let page = |page: u32| PageDiff {
            page: plurix::checkpoints::PageNumber(page),
            cache_lines: plurix::checkpoints::CacheLineMask(0b101),
            bytes: 7,
        };
        let range = |first_page, pages| ChangedRange {
            first_page,
            pages,
            cache_lines: 2 * u64::from(pages),
            bytes: 7 * u64::from(pages),
        };
        let ranges = ChangedRange::coalesce(&[3, 4, 5, 9].map(page));
        assert_eq!(ranges, [range(3, 3), range(9, 1)]);
        assert_eq!(ChangedRange::coalesce(&[]), []);
    }
}
