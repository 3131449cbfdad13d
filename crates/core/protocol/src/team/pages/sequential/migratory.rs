//! Detects migratory sharing, in which a page is written soon after it is read, like an object
//! under its lock. Fetching a copy and then ownership would take two round trips. If recent read
//! faults were followed by writes, a read fault therefore requests ownership directly.
//!
//! See Stenström, Brorsson and Sandberg, "An adaptive cache coherence protocol optimized for
//! migratory sharing", ISCA 1993. That protocol classifies each memory block, whereas this one
//! classifies a station's current phase.

use plurix_wire::PageNumber;

use crate::team::Settings;

/// Number of recent read faults that are monitored for a subsequent write.
const SAMPLE_SIZE: usize = 4;

/// Predicts whether a read fault will be followed by a write.
#[derive(Clone, Default)]
pub(super) struct MigratoryDetector {
    /// The most recently requested copies, and whether each was then written.
    samples: [Option<(PageNumber, bool)>; SAMPLE_SIZE],
    oldest: usize,
    /// Rises when a sampled page was written, and falls when it was not.
    confidence: u8,
    read_faults: u8,
}

impl MigratoryDetector {
    /// Records a read fault and returns whether to request ownership instead of a copy.
    pub(super) fn on_read_fault(&mut self, page: PageNumber, settings: &Settings) -> bool {
        self.read_faults = (self.read_faults + 1) % settings.migratory_probe_interval;
        if self.confidence >= settings.migratory_threshold && self.read_faults != 0 {
            return true;
        }
        let before = self.samples[self.oldest].replace((page, false));
        self.oldest = (self.oldest + 1) % SAMPLE_SIZE;
        self.confidence = match before {
            Some((_, true)) => (self.confidence + 1).min(settings.migratory_threshold + 1),
            Some((_, false)) => self.confidence.saturating_sub(2),
            None => self.confidence,
        };
        false
    }

    /// Records a write fault.
    pub(super) fn on_write_fault(&mut self, page: PageNumber) {
        for (sampled, was_written) in self.samples.iter_mut().flatten() {
            *was_written |= *sampled == page;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    /// Returns how many of the read faults on `pages` request ownership.
    fn upgrades(detector: &mut MigratoryDetector, pages: Range<u32>, writes: bool) -> usize {
        let requests = pages.map(PageNumber).filter(|page| {
            let is_owned = detector.on_read_fault(*page, &Settings::default());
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
        assert_eq!(upgrades(&mut detector, 0..100, false), 0);
        assert!(upgrades(&mut detector, 100..200, true) > 70);
        // Once reads are no longer followed by writes, the detector stops requesting ownership.
        assert!(upgrades(&mut detector, 200..300, false) < 60);
        assert_eq!(upgrades(&mut detector, 300..400, false), 0);
        detector = MigratoryDetector::default();
        assert_eq!(upgrades(&mut detector, 0..5, true), 0);
    }
}
