//! What a station has done for its team, as its engine counts it.

use plurix_wire::message::peer::{SequentialMessage, ToPeer, WeakMessage};

use super::Core;
use crate::plain;
use crate::team::region_counts::RegionCounts;

/// What a station has done for its team.
#[plain]
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Accesses that the protocol was asked for.
    pub faults: u64,
    /// Messages sent to others.
    pub messages: u64,
    /// Bytes of pages and of changes that were sent.
    pub bytes: u64,
    /// Runs of pages that were asked of others.
    pub fetches: u64,
    /// Messages with changed bytes that were sent.
    pub diffs: u64,
    /// Pages that came from others.
    pub pages: u64,
    /// Pages that others told to have written, at barriers, with locks and flags.
    pub write_notices: u64,
    /// Phases and steps that ran again, since others were faster: those of transactional teams.
    pub restarts: u64,
}

impl Counts {
    /// Those of two stations.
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
    /// What the station has done so far.
    pub(in crate::team) fn counts(&self) -> Counts {
        self.counts.merge(&Counts {
            pages: self.peer.pages_fetched(),
            write_notices: self
                .peer
                .invalidation_counts()
                .map(|(_, pages)| pages)
                .sum(),
            ..Counts::default()
        })
    }

    /// The same for each region.
    pub(in crate::team) fn region_counts(&self) -> Vec<RegionCounts> {
        self.regions
            .counts(&self.peer.invalidation_counts().collect::<Vec<_>>())
    }

    /// The protocol begins anew, and forgets what it has counted.
    pub(super) fn carry_counts_over(&mut self) {
        self.counts = self.counts();
        self.regions
            .carry_over(&self.peer.invalidation_counts().collect::<Vec<_>>());
    }

    pub(super) fn record_send(&mut self, message: &ToPeer) {
        self.counts.messages += 1;
        self.regions.record_send(message);
        match message {
            ToPeer::Weak(WeakMessage::Fetch { .. }) => self.counts.fetches += 1,
            ToPeer::Weak(WeakMessage::Pages { pages, .. })
            | ToPeer::Sequential(
                SequentialMessage::ReadCopies(pages) | SequentialMessage::Push(pages),
            ) => {
                self.counts.bytes += pages.bytes.len() as u64;
            }
            ToPeer::Sequential(SequentialMessage::Request(_)) => self.counts.fetches += 1,
            ToPeer::Sequential(SequentialMessage::Grant(grant)) => {
                self.counts.bytes += grant.pages.bytes.len() as u64;
            }
            ToPeer::Weak(WeakMessage::Diffs(diffs)) => {
                self.counts.diffs += 1;
                self.counts.bytes += diffs.diffs.as_bytes().len() as u64;
            }
            _ => {}
        }
    }
}
