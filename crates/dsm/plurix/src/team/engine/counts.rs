//! The protocol counters of a station's engine.

use super::Core;
use crate::plain;
use crate::team::statistics::costs::Costs;
use crate::team::statistics::region_counts::RegionCounts;

/// The protocol counters of one station in a team.
#[plain]
#[derive(Debug, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct Counts {
    /// Page faults handled by the protocol.
    pub faults: u64,
    /// Messages sent to peers.
    pub messages: u64,
    /// Bytes of pages and diffs sent.
    pub bytes: u64,
    /// Page ranges requested from peers.
    pub fetches: u64,
    /// Diff messages sent.
    pub diffs: u64,
    /// Pages received from peers.
    pub pages: u64,
    /// Pages named in the write notices received with barriers, locks and flags.
    pub write_notices: u64,
    /// Transactional phases and atomic sections that were retried after a conflict.
    pub restarts: u64,
}

impl Counts {
    pub(in crate::team) fn merge(self, other: &Self) -> Self {
        Self {
            faults: self.faults + other.faults,
            messages: self.messages + other.messages,
            bytes: self.bytes + other.bytes,
            fetches: self.fetches + other.fetches,
            diffs: self.diffs + other.diffs,
            pages: self.pages + other.pages,
            write_notices: self.write_notices + other.write_notices,
            restarts: self.restarts + other.restarts,
        }
    }
}

impl Core {
    pub(in crate::team) fn counts(&self) -> Counts {
        let invalidated = self.peer.invalidation_counts().map(|(_, pages)| pages);
        self.counts.merge(&Counts {
            pages: self.peer.pages_fetched(),
            write_notices: invalidated.sum(),
            ..Counts::default()
        })
    }

    pub(in crate::team) fn costs(&self, workers: usize) -> Costs {
        let streams = self.links.iter().flatten().map(|it| it.traffic().sent);
        let bytes = streams.chain(self.datagrams.as_ref().map(|it| it.bytes_sent));
        let traffic = (self.counts.messages, bytes.sum());
        Costs::new(traffic, self.checkpoints.lost, workers)
    }

    pub(in crate::team) fn region_counts(&self) -> Vec<RegionCounts> {
        let invalidated: Vec<_> = self.peer.invalidation_counts().collect();
        self.regions.counts(&invalidated)
    }

    /// Saves the protocol's own counters before the protocol is reset.
    pub(super) fn carry_counts_over(&mut self) {
        self.counts = self.counts();
        self.regions.set_counts(self.region_counts());
    }
}
