//! The rollback-dependency graph over the checkpoint intervals of all stations.
//!
//! An *interval* is a station's execution between two checkpoints. If one access had to precede
//! another, the interval of the later access depends on that of the earlier one, and must be rolled
//! back whenever that one is. The intervals that survive a failure form the latest recovery line
//! (Wang, Chung, Lin, Fuchs, "Consistent Global Checkpoints That Contain a Given Set of Local
//! Checkpoints", 1997).

use rustc_hash::FxHashMap;

use crate::last_access::IntervalId;

#[derive(Debug, Default)]
struct Interval {
    start_time: u64,
    /// Index of the checkpoint that started the interval, as used by communication-induced
    /// checkpointing.
    ordinal: u32,
    /// For each other station, its first interval that depends on this one.
    dependents: FxHashMap<u32, u32>,
}

/// The checkpoint intervals of all stations, and the dependencies between them.
#[derive(Debug)]
pub(crate) struct DependencyGraph {
    /// The intervals of each station, oldest first. The last one is the current interval.
    stations: Vec<Vec<Interval>>,
}

impl DependencyGraph {
    pub(crate) fn new(stations: usize) -> Self {
        let stations = (0..stations).map(|_| vec![Interval::default()]).collect();
        Self { stations }
    }

    /// Returns the interval that `station` is executing.
    pub(crate) fn current_interval(&self, station: u32) -> IntervalId {
        let interval = self.stations[station as usize].len() as u32 - 1;
        IntervalId { station, interval }
    }

    pub(crate) fn ordinal(&self, id: IntervalId) -> u32 {
        self.stations[id.station as usize][id.interval as usize].ordinal
    }

    pub(crate) fn start_time(&self, id: IntervalId) -> u64 {
        self.stations[id.station as usize][id.interval as usize].start_time
    }

    /// Records a checkpoint of `station`, which starts a new interval.
    pub(crate) fn checkpoint(&mut self, station: u32, now: u64, ordinal: u32) {
        self.stations[station as usize].push(Interval {
            start_time: now,
            ordinal,
            dependents: FxHashMap::default(),
        });
    }

    /// Records that the interval `after` depends on the interval `before`.
    pub(crate) fn add_dependency(&mut self, after: IntervalId, before: IntervalId) {
        let intervals = &mut self.stations[before.station as usize];
        let dependents = &mut intervals[before.interval as usize].dependents;
        let first = dependents.entry(after.station).or_insert(after.interval);
        *first = (*first).min(after.interval);
    }

    /// Returns, for each station, the first interval that it must re-execute if the station
    /// `failed` fails now and restarts from its last checkpoint. `None` means no rollback.
    pub(crate) fn rollback(&self, failed: u32) -> Vec<Option<u32>> {
        let mut from: Vec<Option<u32>> = vec![None; self.stations.len()];
        let mut next = vec![self.current_interval(failed)];
        while let Some(IntervalId { station, interval }) = next.pop() {
            let known = from[station as usize];
            if known.is_some_and(|known| known <= interval) {
                continue;
            }
            from[station as usize] = Some(interval);
            let intervals = &self.stations[station as usize];
            let end = known.map_or(intervals.len(), |known| known as usize);
            for discarded in &intervals[interval as usize..end] {
                for (&station, &interval) in &discarded.dependents {
                    next.push(IntervalId { station, interval });
                }
            }
        }
        from
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const STATIONS: u32 = 3;

    proptest! {
        /// Checks the result against an exhaustive search of all consistent global checkpoints.
        #[test]
        fn rollback_finds_the_latest_recovery_line(
            steps in prop::collection::vec((0..STATIONS, prop::option::of(0..STATIONS)), 0..24),
            failed in 0..STATIONS,
        ) {
            let mut graph = DependencyGraph::new(STATIONS as usize);
            let mut pairs = Vec::new();
            for (now, (station, other)) in steps.into_iter().enumerate() {
                match other {
                    None if graph.current_interval(station).interval < 4 => graph.checkpoint(station, now as u64, 0),
                    Some(other) if other != station => {
                        let (before, after) = (graph.current_interval(other), graph.current_interval(station));
                        graph.add_dependency(after, before);
                        pairs.push((before, after));
                    }
                    _ => {}
                }
            }
            // A global checkpoint is represented by the number of intervals that each station
            // retains.
            let all = |station| graph.current_interval(station).interval + 1;
            let is_kept = |line: &[u32; 3], it: &IntervalId| it.interval < line[it.station as usize];
            let mut latest = [0; 3];
            for a in 0..=all(0) {
                for b in 0..=all(1) {
                    for c in 0..=all(2) {
                        let line = [a, b, c];
                        let loses_own = line[failed as usize] < all(failed);
                        let mut pairs = pairs.iter();
                        let is_consistent = pairs.all(|(before, after)| !is_kept(&line, after) || is_kept(&line, before));
                        if loses_own && is_consistent {
                            // The element-wise maximum of two consistent global checkpoints is also
                            // consistent.
                            latest = std::array::from_fn(|index| latest[index].max(line[index]));
                        }
                    }
                }
            }
            let rollback = graph.rollback(failed);
            let found: Vec<_> = (0..STATIONS).map(|it| rollback[it as usize].unwrap_or(all(it))).collect();
            prop_assert_eq!(found, latest);
        }
    }
}
