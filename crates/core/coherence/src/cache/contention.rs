//! Detects *contended* pages, which bounce between nodes: the threads need such a page again almost
//! immediately after a *loss*, in which another node has taken it.
//!
//! All times are [useful times](super::thrashing::Thrashing::useful), which exclude the waits for
//! pages.

use std::collections::VecDeque;

use crate::{Micros, Pages};

/// A page is contended if the threads need it again after computing for no longer than this. The
/// time includes the switch to a thread and the report of its fault, which take more than 30 µs in
/// some virtual machines.
const CONTENDED_WITHIN: Micros = 100;
/// Number of recent losses among which contended pages are looked for.
const LOSSES: usize = 16;

/// The latest losses with their times, newest first.
#[derive(Debug, Default)]
pub(super) struct RecentLosses(VecDeque<(Pages, Micros)>);

impl RecentLosses {
    pub(super) fn push(&mut self, pages: Pages, time: Micros) {
        self.0.push_front((pages, time));
        self.0.truncate(LOSSES);
    }

    /// Returns whether `page` was lost so shortly before `time` that it is contended.
    pub(super) fn was_just_lost(&self, page: Pages, time: Micros) -> bool {
        let cutoff = time.saturating_sub(CONTENDED_WITHIN);
        self.0
            .iter()
            .any(|(lost, lost_at)| lost.overlap(page) != 0 && *lost_at >= cutoff)
    }
}
