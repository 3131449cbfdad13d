//! The regions of one consistency model, with a table of per-page protocol state.

use plurix_wire::message::PageRange;
use plurix_wire::{PageNumber, Rank};

use super::{Placement, Region};
use crate::page_set::PageSet;
use crate::team::Settings;

/// Number of consecutive pages of a first-touch region that have the same manager, so that a
/// request for a range usually involves only one manager. All stations must agree on it.
const MANAGER_CHUNK_PAGES: u32 = 256;

/// A set of disjoint regions with an entry of type `E` for each page.
#[derive(Debug, Clone, Default)]
pub(in crate::team) struct Regions<E> {
    pub(super) rank: Rank,
    pub(super) size: u16,
    /// Sorted by first page.
    regions: Vec<(Region, Vec<E>)>,
}

impl<E: Copy> Regions<E> {
    pub(in crate::team) fn new(rank: Rank, size: u16) -> Self {
        Self {
            rank,
            size,
            regions: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Adds a region, which must be [disjoint](Self::is_disjoint) from the others. `new_entry`
    /// receives each page's initial rank, if the placement determines one, and its manager.
    pub(super) fn add(&mut self, region: Region, new_entry: impl Fn(Option<Rank>, Rank) -> E) {
        let entry = |at| new_entry(self.initial_rank(&region, at), self.manager_at(at));
        let entries = (0..region.range.count).map(entry).collect();
        let first = region.range.first;
        let index = self.regions.partition_point(|it| it.0.range.first < first);
        self.regions.insert(index, (region, entries));
    }

    /// Returns whether `region` is non-empty, well formed, and overlaps no existing region.
    pub(super) fn is_disjoint(&self, region: &Region) -> bool {
        let overlaps = |other: &Region| other.range.intersection(region.range).is_some();
        region.range.count > 0
            && region.range.end() <= 1 << 32
            && region.block_pages.is_power_of_two()
            && !self.regions.iter().any(|(other, _)| overlaps(other))
    }

    /// Returns the initial home or owner of page `at` of a region, or `None` for first-touch
    /// placement.
    fn initial_rank(&self, region: &Region, at: u32) -> Option<Rank> {
        let size = u64::from(self.size);
        let rank = match region.placement {
            Placement::FirstTouch => return None,
            Placement::Block => u64::from(at) * size / u64::from(region.range.count),
            Placement::Cyclic(pages) => u64::from(at / pages.max(1)) % size,
        };
        Some(Rank(rank as u16))
    }

    fn manager_at(&self, at: u32) -> Rank {
        Rank((at / MANAGER_CHUNK_PAGES % u32::from(self.size)) as u16)
    }

    /// Returns whether `range` is non-empty and covered by one region or by several adjacent ones.
    pub(super) fn contains(&self, range: PageRange) -> bool {
        let mut page = u64::from(range.first.0);
        while page < range.end() {
            let region = u32::try_from(page).ok().map(PageNumber);
            let Some(region) = region.and_then(|page| self.region(page)) else {
                return false;
            };
            page = region.range.end();
        }
        range.count > 0
    }

    /// Returns the region that contains `page`.
    pub(super) fn region(&self, page: PageNumber) -> Option<&Region> {
        self.index(page).map(|(region, _)| &self.regions[region].0)
    }

    pub(super) fn get(&self, page: PageNumber) -> Option<E> {
        let (region, at) = self.index(page)?;
        Some(self.regions[region].1[at])
    }

    pub(super) fn get_mut(&mut self, page: PageNumber) -> Option<&mut E> {
        let (region, at) = self.index(page)?;
        Some(&mut self.regions[region].1[at])
    }

    /// Returns those of `pages` that are in a region and whose entries satisfy `predicate`.
    pub(super) fn select(
        &self,
        pages: impl Iterator<Item = PageNumber>,
        predicate: impl Fn(E) -> bool,
    ) -> Vec<PageNumber> {
        let is_selected = |page: &PageNumber| self.get(*page).is_some_and(&predicate);
        pages.filter(is_selected).collect()
    }

    /// Iterates over the pages of all regions in ascending order.
    pub(super) fn entries(&self) -> impl Iterator<Item = (PageNumber, E)> {
        let regions = self.regions.iter();
        regions.flat_map(|(region, entries)| region.range.pages().zip(entries.iter().copied()))
    }

    /// Returns the station that assigns the home of a first-touch page.
    pub(super) fn manager(&self, page: PageNumber) -> Option<Rank> {
        let region = self.region(page)?;
        Some(self.manager_at(page.0 - region.range.first.0))
    }

    /// Returns the longest range of up to `max_pages` from `first` whose pages satisfy `predicate`
    /// and have the same region and manager. `first` is always included.
    pub(super) fn range_while(
        &self,
        first: PageNumber,
        max_pages: u32,
        mut predicate: impl FnMut(E) -> bool,
    ) -> PageRange {
        let mut count = 1;
        if let Some((region, at)) = self.index(first) {
            let entries = &self.regions[region].1;
            let managed = MANAGER_CHUNK_PAGES as usize - at % MANAGER_CHUNK_PAGES as usize;
            let end = entries.len().min(at + managed).min(at + max_pages as usize);
            let more = entries.get(at + 1..end).unwrap_or(&[]);
            count += more.iter().take_while(|entry| predicate(**entry)).count() as u32;
        }
        PageRange::new(first, count)
    }

    /// Returns the block that contains `page`.
    pub(super) fn block(&self, page: PageNumber) -> PageRange {
        self.aligned_block(page, 1)
    }

    /// Returns the block that contains `page`, enlarged to at least `min_pages`.
    pub(super) fn aligned_block(&self, page: PageNumber, min_pages: u32) -> PageRange {
        let Some(region) = self.region(page) else {
            return page.into();
        };
        let size = region.block_pages.max(min_pages);
        let at = page.0 - region.range.first.0;
        let begin = at / size * size;
        let first = PageNumber(region.range.first.0 + begin);
        PageRange::new(first, size.min(region.range.count - begin))
    }

    /// Returns this station's checkpoint shard: the resident pages among `dirty`, or all resident
    /// pages if `dirty` is `None`.
    pub(super) fn checkpoint_shard(
        &self,
        dirty: Option<&PageSet>,
        is_resident: impl Fn(E) -> bool,
    ) -> PageSet {
        let resident = |(page, entry): (PageNumber, E)| is_resident(entry).then_some(page);
        let lookup = |page| Some((page, self.get(page)?));
        match dirty {
            Some(it) => it.iter().filter_map(lookup).filter_map(resident).collect(),
            None => self.entries().filter_map(resident).collect(),
        }
    }

    /// Coalesces ascending pages into ranges for a protection change. Short gaps whose pages
    /// already have the target access are included, which saves system calls.
    pub(super) fn coalesce(
        &self,
        pages: Vec<PageNumber>,
        settings: &Settings,
        has_target_access: impl Fn(E) -> bool,
    ) -> Vec<PageRange> {
        let has_target_access = |page| self.get(PageNumber(page)).is_some_and(&has_target_access);
        let max_gap = settings.max_protection_gap;
        let mut ranges: Vec<PageRange> = Vec::new();
        for range in PageRange::coalesce(pages) {
            let end = range.first.0 + (range.count - 1);
            match ranges.last_mut() {
                Some(last)
                    if range.first.0 - last.first.0 - last.count <= max_gap
                        && (last.first.0 + last.count..range.first.0).all(has_target_access) =>
                {
                    last.count = end - last.first.0 + 1;
                }
                _ => ranges.push(range),
            }
        }
        ranges
    }

    fn index(&self, page: PageNumber) -> Option<(usize, usize)> {
        let after = self.regions.partition_point(|it| it.0.range.first <= page);
        let index = after.checked_sub(1)?;
        let (region, entries) = &self.regions[index];
        let at = (page.0 - region.range.first.0) as usize;
        (at < entries.len()).then_some((index, at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use plurix_wire::Consistency;

    fn region(first: u32, count: u32, placement: Placement) -> Region {
        Region {
            range: PageRange::new(PageNumber(first), count),
            consistency: Consistency::default(),
            block_pages: 4,
            placement,
        }
    }

    /// Returns the initial rank and the manager of each page of a region in a team of three.
    fn placements(placement: Placement, count: u32) -> Vec<(Option<u16>, u16)> {
        let mut regions = Regions::new(Rank(1), 3);
        regions.add(region(10, count, placement), |rank, manager| {
            (rank.map(|rank| rank.0), manager.0)
        });
        regions.entries().map(|(_, entry)| entry).collect()
    }

    #[test]
    fn placement_determines_initial_rank_and_manager() {
        let placed = |rank| (Some(rank), 0);
        let (block, cyclic) = (Placement::Block, Placement::Cyclic(2));
        assert_eq!(placements(block, 6), [0, 0, 1, 1, 2, 2].map(placed));
        assert_eq!(placements(cyclic, 7), [0, 0, 1, 1, 2, 2, 0].map(placed));
        let managed = placements(Placement::FirstTouch, 600);
        for (page, manager) in [(255, 0), (256, 1), (599, 2)] {
            assert_eq!(managed[page], (None, manager));
        }
    }

    #[test]
    fn regions_do_not_overlap() {
        let mut regions = Regions::new(Rank(0), 1);
        let mut add = |first, count| {
            let region = region(first, count, Placement::FirstTouch);
            let is_disjoint = regions.is_disjoint(&region);
            if is_disjoint {
                regions.add(region, |_, _| ());
            }
            is_disjoint
        };
        assert!(add(10, 10));
        assert!(!add(19, 1));
        assert!(!add(5, 6));
        assert!(add(20, 1));
        assert!(add(5, 5));
        assert!(!add(30, 0));
        assert!(regions.get(PageNumber(4)).is_none());
        assert!(regions.get(PageNumber(21)).is_none());
        assert_eq!(regions.region(PageNumber(20)).unwrap().range.count, 1);
    }

    #[test]
    fn range_stops_at_region_end_manager_change_or_predicate() {
        let mut regions = Regions::new(Rank(0), 2);
        regions.add(region(0, 600, Placement::FirstTouch), |_, _| true);
        let range = |regions: &Regions<bool>, first, max| {
            regions.range_while(PageNumber(first), max, |it| it).count
        };
        assert_eq!(range(&regions, 0, 10), 10);
        assert_eq!(range(&regions, 250, 100), 6);
        assert_eq!(range(&regions, 590, 100), 10);
        *regions.get_mut(PageNumber(3)).unwrap() = false;
        assert_eq!(range(&regions, 0, 10), 3);
        assert_eq!(regions.block(PageNumber(7)).first, PageNumber(4));
        assert_eq!(regions.block(PageNumber(599)).count, 4);
    }
}
