//! Validates the page metadata in messages. Ranges must be ascending and within weak regions, ranks
//! must be in the team, and per-rank lists must have one entry for each station.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::{Home, WeakArrival, WeakRelease};
use plurix_wire::{PageNumber, Rank};

use super::WeakPages;

impl WeakPages {
    pub(super) fn is_valid_arrival(&self, arrival: &WeakArrival) -> bool {
        self.are_valid_ranges(&arrival.write_notices)
            && self.are_valid_ranges(&arrival.migration_requests)
            && arrival.diffs_sent.len() == usize::from(self.regions.size)
    }

    pub(super) fn is_valid_release(&self, release: &WeakRelease) -> bool {
        let written: Vec<PageRange> = release
            .write_notices
            .iter()
            .map(|written| written.range)
            .collect();
        let mut sole_writers = release
            .write_notices
            .iter()
            .filter_map(|written| written.sole_writer);
        self.are_valid_ranges(&written)
            && sole_writers.all(|rank| self.is_valid_rank(rank))
            && self.are_valid_homes(&release.migrations)
            && release.diffs_expected.len() == usize::from(self.regions.size)
    }

    pub(super) fn are_valid_homes(&self, homes: &[Home]) -> bool {
        let ranges: Vec<PageRange> = homes.iter().map(|home| home.range).collect();
        self.are_valid_ranges(&ranges) && homes.iter().all(|home| self.is_valid_rank(home.rank))
    }

    pub(super) fn are_valid_ranges(&self, ranges: &[PageRange]) -> bool {
        let end = |range: &PageRange| u64::from(range.first.0) + u64::from(range.count);
        let start = |page: PageNumber| u64::from(page.0);
        let is_ascending = ranges
            .windows(2)
            .all(|pair| end(&pair[0]) <= start(pair[1].first));
        is_ascending && ranges.iter().all(|range| self.regions.contains(*range))
    }

    fn is_valid_rank(&self, rank: Rank) -> bool {
        rank.0 < self.regions.size
    }
}
