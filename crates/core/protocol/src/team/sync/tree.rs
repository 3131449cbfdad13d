//! The combining tree along which a barrier travels, so that the coordinator is not a hub (Yew,
//! Tzeng and Lawrie, "Distributing hot-spot addressing in large-scale multiprocessors", IEEE TC
//! 1987).
//!
//! ```text
//!   station ── Arrivals of its subtree ──► parent ──► ... ──► coordinator
//!   station ◄───────── Release ────────── parent ◄── ... ◄─── coordinator
//! ```
//!
//! A message along the tree can overtake one on the direct connection to the coordinator.
//!
//! **Invariants**
//! 1. The coordinator receives an arrival in order with the other messages of its station. A
//!    station that may exchange such messages in an interval therefore arrives directly, and
//!    reports only its descendants to its parent.
//! 2. A station receives a release in order with the coordinator's other messages. The release of
//!    an interval with flags, counters or determinants therefore goes to each directly.
//! 3. A barrier is released only after every report, so no report outlives its interval.

use std::collections::BTreeSet;

use plurix_wire::Rank;
use plurix_wire::message::peer::{Arrive, FromCoordinator, Release};

use crate::team::{Error, ensure};

/// Maximum number of children of a station.
const FAN_OUT: u16 = 3;

/// Returns the next station on the path to the coordinator.
pub(super) fn parent(rank: Rank) -> Option<Rank> {
    Some(Rank(rank.0.checked_sub(1)? / FAN_OUT))
}

/// Iterates over the children of `rank` in a team of `size` stations.
pub(super) fn children(rank: Rank, size: u16) -> impl Iterator<Item = Rank> {
    let first = rank.0.saturating_mul(FAN_OUT).saturating_add(1);
    (first..first.saturating_add(FAN_OUT).min(size)).map(Rank)
}

/// Returns whether `rank` is `root` or one of its descendants.
fn is_in_subtree(rank: Rank, root: Rank) -> bool {
    std::iter::successors(Some(rank), |it| parent(*it)).any(|it| it == root)
}

/// Returns the part of `release` that station `to` needs.
pub(super) fn release_for(to: Rank, release: &Release) -> FromCoordinator {
    let mut part = release.clone();
    (part.weak.diffs).retain(|it| it.to == to || release.is_relayed && is_in_subtree(it.to, to));
    FromCoordinator::Release(part)
}

/// The reports that a station collects from its subtree.
#[derive(Debug, Clone, Default)]
pub(super) struct Subtree {
    /// The children that have reported, and the station itself once it has arrived.
    reported: BTreeSet<Rank>,
    /// The arrivals that have not been passed to the parent.
    pub(super) arrivals: Vec<(Rank, Arrive)>,
}

impl Subtree {
    /// Checks and counts the report of `from` at station `own`. Returns whether it is the last.
    pub(super) fn on_report(
        &mut self,
        own: Rank,
        size: u16,
        from: Rank,
        arrivals: &[(Rank, Arrive)],
    ) -> Result<bool, Error> {
        let is_valid = (from == own || parent(from) == Some(own))
            && (arrivals.iter()).all(|it| it.0.0 < size && is_in_subtree(it.0, from))
            && self.reported.insert(from);
        ensure(is_valid, from, "unexpected barrier arrival")?;
        let is_last = self.reported.len() > children(own, size).count();
        self.reported.retain(|_| !is_last);
        Ok(is_last)
    }
}
