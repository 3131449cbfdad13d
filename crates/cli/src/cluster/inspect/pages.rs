//! `plurix cluster inspect pages`: shows how the heap's pages are allocated, which stations cache
//! them, and which commit last wrote them.

use std::str::FromStr;

use clap::Args;
use plurix::{PageSpan, PageUse};
use serde::Serialize;

use crate::client::observer::ObserverArgs;
use crate::units::{format_pages, or_dash};
use crate::{Exit, output, table};

const EXAMPLES: &str = "\
Examples:
  plurix cluster inspect pages 127.0.0.1:7700
  plurix cluster inspect pages node-1:7700 --range 65568..66000 --json | jq '.[] | select(.use == \"slab\")'

A page is 4 KiB. For a large block, only the first 256 pages are queried, which is marked with '+'.";

/// Maximum number of pages queried per block. One request may cover [`BLOCKS_PER_QUERY`] such
/// ranges.
const QUERY_PAGES_PER_BLOCK: u64 = 256;
const BLOCKS_PER_QUERY: usize = 4096;

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Options {
    #[command(flatten)]
    target: ObserverArgs,
    /// Page range FIRST..END, excluding END. Either bound may be omitted.
    #[arg(long, default_value = "..")]
    range: PageRange,
    /// Maximum number of blocks to show.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: usize,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A half-open range of page numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PageRange {
    first: u32,
    end: u64,
}

impl FromStr for PageRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || format!("invalid page range '{text}': expected 32..100, 32.. or ..100");
        let (first, end) = text.split_once("..").ok_or_else(invalid)?;
        let number = |text: &str, default: u64| match text {
            "" => Ok(default),
            _ => text.parse().map_err(|_| invalid()),
        };
        let first = u32::try_from(number(first, 0)?).map_err(|_| invalid())?;
        let end = number(end, u64::MAX)?;
        if u64::from(first) >= end {
            return Err(invalid());
        }
        Ok(Self { first, end })
    }
}

#[derive(Debug, Serialize)]
struct Output {
    #[serde(flatten)]
    block: PageSpan,
    /// Number of the queried pages that at least one station caches.
    held_pages: u64,
    queried_pages: u64,
    /// Incarnations of the stations that cache any of the queried pages.
    holders: Vec<u64>,
    /// The newest commit that wrote any of the queried pages, or `None` if none was written.
    last_commit: Option<u64>,
}

/// Lists the blocks in a range of pages, and asks the page server which stations cache them.
pub(crate) fn run(options: &Options) -> anyhow::Result<Exit> {
    let PageRange { first, end } = options.range;
    let blocks = (options.target.join_observer()?).page_map(first, end, options.limit)?;
    let (address, credentials) = options.target.resolve()?;
    let mut entries = Vec::new();
    for batch in blocks.chunks(BLOCKS_PER_QUERY) {
        let ranges: Vec<_> = batch.iter().map(query_range).collect();
        let infos = plurix::page_holders(&address, credentials.clone(), &ranges)?;
        let batch = batch.iter().zip(&ranges).zip(&infos);
        entries.extend(batch.map(|((block, range), info)| Output {
            block: block.clone(),
            held_pages: info.held_pages,
            queried_pages: range.1.into(),
            holders: info.holders.iter().map(|holder| holder.0).collect(),
            last_commit: (info.version > 0).then_some(info.version),
        }));
    }
    output::print_result(options.json, &entries, |entries| print_text(entries))
}

/// Returns the first page and the number of pages to query for `block`.
fn query_range(block: &PageSpan) -> (u32, u32) {
    (block.page, block.pages.min(QUERY_PAGES_PER_BLOCK) as u32)
}

/// Prints a table with one row per block.
fn print_text(entries: &[Output]) {
    let rows = entries.iter().map(|entry| {
        let usage = match &entry.block.kind {
            PageUse::Metadata { part } => (*part).to_owned(),
            PageUse::Free => "free".to_owned(),
            PageUse::Idle { arena } => format!("idle, arena {arena}"),
            PageUse::Slab {
                arena,
                block_bytes,
                blocks,
                used,
            } => format!("slab of {block_bytes} B, {used} of {blocks} used, arena {arena}"),
            PageUse::Extent => "block".to_owned(),
            _ => "other".to_owned(),
        };
        let is_partial = entry.block.pages > entry.queried_pages;
        let more = if is_partial { "+" } else { "" };
        vec![
            entry.block.page.to_string(),
            entry.block.pages.to_string(),
            format_pages(entry.block.pages),
            usage,
            format!("{}{more}", entry.held_pages),
            entry.holders.len().to_string(),
            or_dash(entry.last_commit),
        ]
    });
    let header = "page|pages|size|use|cached|stations|last commit";
    table::print(header, rows);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_ranges_are_parsed() {
        let range = |first, end| Ok(PageRange { first, end });
        assert_eq!("3..7".parse(), range(3, 7));
        assert_eq!("3..".parse(), range(3, u64::MAX));
        assert_eq!("..".parse(), range(0, u64::MAX));
        for invalid in ["", "3", "7..3", "3..3", "a..b", "-1..2", "99999999999.."] {
            assert!(invalid.parse::<PageRange>().is_err(), "{invalid}");
        }
    }
}
