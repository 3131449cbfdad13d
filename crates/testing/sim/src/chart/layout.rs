//! Chart layout: one column per lane and one row per event. The time axis is not linear. The gap
//! between two events grows with the logarithm of the elapsed time, so that microseconds are
//! visible and seconds do not fill the page.

use std::collections::BTreeSet;

use plurix_protocol::{Span, Time};

use crate::trace::{Entry, EntryKind, Lane};

/// Width of the side margins, in pixels. They hold times, faults and the outer lanes' annotations.
pub(super) const MARGIN: f64 = 214.0;
/// Height of the title and the lane headers, in pixels.
pub(super) const HEADER_HEIGHT: f64 = 96.0;
/// Additional height for each tenfold increase of the time between two events.
const PIXELS_PER_DECADE: f64 = 7.0;

/// Positions of all lanes and events.
pub(super) struct Layout {
    /// From left to right: half of the stations, the leader, the other half.
    pub(super) lanes: Vec<Lane>,
    /// Distance between two lanes, in pixels.
    pub(super) gap: f64,
    /// Time and vertical position of each entry.
    rows: Vec<(Time, f64)>,
    pub(super) bottom: f64,
    pub(super) width: f64,
}

impl Layout {
    pub(super) fn new(entries: &[Entry], stations: impl Iterator<Item = usize>) -> Self {
        let mut lanes: Vec<Lane> = stations
            .map(Lane::Station)
            .chain(entries.iter().filter_map(|entry| lane(&entry.kind)))
            .filter(|lane| *lane != Lane::Leader)
            .collect::<BTreeSet<Lane>>()
            .into_iter()
            .collect();
        lanes.insert(lanes.len() / 2, Lane::Leader);
        let gap = match lanes.len() {
            0..=3 => 330.0,
            4..=5 => 270.0,
            _ => 220.0,
        };
        let mut y = HEADER_HEIGHT + 24.0;
        let mut before = entries.first().map_or(Time(0), |entry| entry.time);
        let mut rows = Vec::new();
        for entry in entries {
            let [above, below] = height(&entry.kind);
            y = y + gap_height(entry.time.since(before)) + above;
            rows.push((entry.time, y));
            (before, y) = (entry.time, y + below);
        }
        Self {
            width: 2.0 * MARGIN + gap * (lanes.len() - 1) as f64,
            lanes,
            gap,
            rows,
            bottom: y + 14.0,
        }
    }

    /// Returns the horizontal position of a lane.
    pub(super) fn x(&self, lane: Lane) -> f64 {
        let at = self.lanes.iter().position(|other| *other == lane);
        MARGIN + self.gap * at.unwrap_or_default() as f64
    }

    /// Returns whether a lane is left of the leader, so that its annotations are drawn on the left.
    pub(super) fn is_left(&self, lane: Lane) -> bool {
        self.x(lane) < self.x(Lane::Leader)
    }

    /// Returns the vertical position of an entry.
    pub(super) fn row(&self, index: usize) -> f64 {
        self.rows[index].1
    }

    /// Returns the vertical position of any time, interpolated between the adjacent entries.
    pub(super) fn y(&self, time: Time) -> f64 {
        let after = self.rows.partition_point(|(other, _)| *other < time);
        let Some((next, low)) = self.rows.get(after) else {
            return self.bottom;
        };
        let Some((last, high)) = after.checked_sub(1).map(|at| self.rows[at]) else {
            return *low;
        };
        let whole = next.since(last).0.max(1) as f64;
        high + (low - high) * time.since(last).0 as f64 / whole
    }
}

/// Returns the lane that an event needs in addition to the leader's, if any.
fn lane(kind: &EntryKind) -> Option<Lane> {
    match *kind {
        EntryKind::Sent { from, to, .. } => Some(from.max(to)),
        EntryKind::Delivered { to: lane, .. }
        | EntryKind::Started(lane)
        | EntryKind::Ended(lane)
        | EntryKind::Remark(lane)
        | EntryKind::Frozen { lane, .. } => Some(lane),
        EntryKind::Began { station, .. } | EntryKind::Finished { station, .. } => {
            Some(Lane::Station(station))
        }
        EntryKind::Note
        | EntryKind::Dropped { .. }
        | EntryKind::Fault { .. }
        | EntryKind::Healed
        | EntryKind::Logged { .. } => None,
    }
}

fn gap_height(span: Span) -> f64 {
    PIXELS_PER_DECADE * (1.0 + span.0 as f64 / 1000.0).log10()
}

/// Returns the space that an event needs above and below its row.
fn height(kind: &EntryKind) -> [f64; 2] {
    match kind {
        EntryKind::Dropped { .. } => [0.0, 0.0],
        EntryKind::Delivered { .. } => [3.0, 3.0],
        EntryKind::Fault { .. } | EntryKind::Healed => [12.0, 12.0],
        EntryKind::Sent { .. } => [13.0, 3.0],
        _ => [9.0, 5.0],
    }
}
