//! Pages that are stored to soon after they were loaded from, as the fields of an object are under its lock: to ask for
//! a copy at first, and for the page itself behind that, would be to wait twice. So where that was so with the last ones,
//! a load asks for the page itself. After Stenström, Brorsson and Sandberg, "An adaptive cache coherence protocol optimized
//! for migratory sharing", ISCA 1993; there memory learns it of each block, here a station of the phase that it is in.

use std::fmt;

use plurix_wire::PageNumber;

/// Copies that are watched.
const SAMPLE_SIZE: usize = 4;
/// Of copies that were stored to, so many more than of others tell that the next one will be.
const CONFIDENCE_THRESHOLD: i8 = 3;
/// When that is sure, one load of so many asks for a copy all the same, to see whether it is still so.
const PROBE_INTERVAL: u8 = 8;

/// What a station has learned of its loads. It prints nothing, as [`SequentialPrefetcher`](crate::team::pages::prefetch_sequential::SequentialPrefetcher) do not.
#[derive(Clone, Default)]
pub(super) struct MigratoryDetector {
    /// The last copies that were asked for, and whether they were stored to.
    samples: [Option<(PageNumber, bool)>; SAMPLE_SIZE],
    oldest: usize,
    /// Rises with those that were, falls with others.
    confidence: i8,
    read_faults: u8,
}

impl MigratoryDetector {
    /// A page is missed by a load; returns whether it shall be asked for as if by a store.
    pub(super) fn on_read_fault(&mut self, page: PageNumber) -> bool {
        self.read_faults = (self.read_faults + 1) % PROBE_INTERVAL;
        if self.confidence >= CONFIDENCE_THRESHOLD && self.read_faults != 0 {
            return true;
        }
        let before = self.samples[self.oldest].replace((page, false));
        self.oldest = (self.oldest + 1) % SAMPLE_SIZE;
        self.confidence = match before {
            Some((_, true)) => (self.confidence + 1).min(CONFIDENCE_THRESHOLD + 1),
            Some((_, false)) => (self.confidence - 2).max(0),
            None => self.confidence,
        };
        false
    }

    /// A page is missed by a store.
    pub(super) fn on_write_fault(&mut self, page: PageNumber) {
        for (sampled, was_written) in self.samples.iter_mut().flatten() {
            *was_written |= *sampled == page;
        }
    }

    /// A phase ends: the next one may do other things.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }
}

impl fmt::Debug for MigratoryDetector {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of how many loads each page itself is asked for.
    fn ownership_requests(
        detector: &mut MigratoryDetector,
        pages: std::ops::Range<u32>,
        writes: bool,
    ) -> usize {
        let requests = pages.map(PageNumber).filter(|page| {
            let is_owned = detector.on_read_fault(*page);
            if writes && !is_owned {
                detector.on_write_fault(*page);
            }
            is_owned
        });
        requests.count()
    }

    #[test]
    fn read_then_write_pattern_requests_ownership_on_the_read() {
        let mut detector = MigratoryDetector::default();
        assert_eq!(ownership_requests(&mut detector, 0..100, false), 0);
        assert!(ownership_requests(&mut detector, 100..200, true) > 70);
        // The other way round it is learned as well.
        assert!(ownership_requests(&mut detector, 200..300, false) < 60);
        assert_eq!(ownership_requests(&mut detector, 300..400, false), 0);
        detector.reset();
        assert_eq!(ownership_requests(&mut detector, 0..5, true), 0);
    }
}
