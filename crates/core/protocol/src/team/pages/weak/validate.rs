//! Validates the page metadata in messages. Ranges must be ascending and within weak regions, and
//! ranks must be in the team.

use plurix_wire::message::PageRange;
use plurix_wire::message::peer::FromCoordinator::Release;
use plurix_wire::message::peer::ToCoordinator::{Arrivals, Arrive};
use plurix_wire::message::peer::{DiffCount, Home, Notices, ToPeer, WeakArrival, WeakMessage};

use super::WeakPages;

impl WeakPages {
    pub(super) fn is_valid(&self, message: &ToPeer) -> bool {
        let size = self.regions.size;
        match message {
            ToPeer::Weak(WeakMessage::Claim { range, .. } | WeakMessage::Fetch { range, .. }) => {
                self.regions.contains(*range)
            }
            ToPeer::Weak(WeakMessage::Claimed(homes)) => self.are_valid_homes(homes),
            ToPeer::Weak(WeakMessage::Pages { pages, .. }) => self.regions.contains(pages.range),
            ToPeer::ToCoordinator(Arrive(arrive)) => self.is_valid_arrival(&arrive.weak),
            ToPeer::ToCoordinator(Arrivals(all)) => {
                all.iter().all(|it| self.is_valid_arrival(&it.1.weak))
            }
            ToPeer::FromCoordinator(Release(release)) => {
                let notices = &release.weak.write_notices;
                let written: Vec<PageRange> = notices.iter().map(|it| it.range).collect();
                let mut sole_writers = notices.iter().filter_map(|it| it.sole_writer);
                self.are_valid_ranges(&written)
                    && sole_writers.all(|rank| rank.0 < size)
                    && self.are_valid_homes(&release.weak.migrations)
                    && self.are_valid_counts(&release.weak.diffs)
            }
            _ => message
                .notices()
                .is_none_or(|it| self.are_valid_notices(it)),
        }
    }

    fn are_valid_notices(&self, Notices { clock, pages, .. }: &Notices) -> bool {
        let writers = pages.iter().map(|it| it.writer);
        (writers.chain(clock.iter().map(|it| it.0))).all(|it| it.0 < self.regions.size)
            && pages.is_sorted_by_key(|it| (it.writer, it.release))
            && (pages.iter()).all(|it| it.release < u32::MAX && self.regions.contains(it.range))
    }

    fn is_valid_arrival(&self, arrival: &WeakArrival) -> bool {
        self.are_valid_ranges(&arrival.write_notices)
            && self.are_valid_ranges(&arrival.migration_requests)
            && self.are_valid_counts(&arrival.diffs)
    }

    fn are_valid_counts(&self, counts: &[DiffCount]) -> bool {
        (counts.iter()).all(|it| it.from.0.max(it.to.0) < self.regions.size)
    }

    fn are_valid_homes(&self, homes: &[Home]) -> bool {
        let ranges: Vec<PageRange> = homes.iter().map(|home| home.range).collect();
        self.are_valid_ranges(&ranges) && homes.iter().all(|home| home.rank.0 < self.regions.size)
    }

    fn are_valid_ranges(&self, ranges: &[PageRange]) -> bool {
        ranges.is_sorted_by(|one, next| one.end() <= u64::from(next.first.0))
            && ranges.iter().all(|range| self.regions.contains(*range))
    }
}
