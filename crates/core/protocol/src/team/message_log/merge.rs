//! Merges the determinant logs of the surviving stations into one replay order.
//!
//! Each station has a prefix of the failed epoch's order, followed by the unconfirmed determinants
//! of its own workers. The merged order is the longest prefix, followed by the remaining
//! determinants of each station. These remainders cannot depend on each other, because such a
//! dependency would have passed through the coordinator, which would have confirmed the
//! determinant.

use plurix_wire::message::peer::{
    DETERMINANTS_MAX, Determinant, DeterminantLog, PhaseDeterminants,
};

/// Returns the merged determinants of each phase. The last list belongs to the unfinished interval.
/// Returns `None` if `logs` is empty or malformed, or if the result is too long.
pub(super) fn merge(logs: Vec<DeterminantLog>) -> Option<Vec<PhaseDeterminants>> {
    let ends: Vec<LogEnd> = logs.iter().map(LogEnd::of).collect::<Option<_>>()?;
    let (longest, end) = logs.iter().zip(&ends).max_by_key(|(_, end)| **end)?;
    let mut merged = longest.phases.clone();
    let open = merged.last_mut()?.last_mut()?;
    for (log, log_end) in logs.iter().zip(&ends) {
        // Skip stations that stopped at an earlier barrier. They had reported all their
        // determinants before that barrier opened.
        if log_end.barrier == end.barrier {
            let remaining = strip_known(&log.unconfirmed, &open[log_end.determinants..]);
            open.extend_from_slice(remaining);
        }
    }
    (open.len() <= DETERMINANTS_MAX).then_some(merged)
}

/// The length of a station's prefix of the determinant order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct LogEnd {
    /// Number of phases, and number of intervals in the last phase.
    barrier: (usize, usize),
    determinants: usize,
}

impl LogEnd {
    fn of(log: &DeterminantLog) -> Option<Self> {
        let phases = &log.phases;
        let is_well_formed = !phases.iter().any(Vec::is_empty);
        let last = phases.last().filter(|_| is_well_formed)?;
        Some(Self {
            barrier: (phases.len(), last.len()),
            determinants: last.last()?.len(),
        })
    }
}

/// Returns the determinants in `own` that are not already in `known`.
fn strip_known<'o>(own: &'o [Determinant], known: &[Determinant]) -> &'o [Determinant] {
    known.iter().fold(own, |own, determinant| match own {
        [first, rest @ ..] if first == determinant => rest,
        _ => own,
    })
}

#[cfg(test)]
mod tests {
    use plurix_wire::SyncId;
    use plurix_wire::message::peer::SyncEvent;

    use super::*;

    fn locks(workers: &[u32]) -> Vec<Determinant> {
        let event = SyncEvent::Lock(SyncId(1));
        let determinant = |&worker| Determinant { worker, event };
        workers.iter().map(determinant).collect()
    }

    /// Builds the log of a station that is in the first phase.
    fn station_log(lists: &[&[u32]], own: &[u32]) -> DeterminantLog {
        DeterminantLog {
            phases: vec![lists.iter().map(|list| locks(list)).collect()],
            unconfirmed: locks(own),
        }
    }

    #[test]
    fn merge_contains_each_determinant_once() {
        let logs = vec![
            station_log(&[&[9], &[0]], &[0, 0, 0]),
            station_log(&[&[9], &[0, 0, 9, 0, 1]], &[1]),
            station_log(&[&[]], &[9]),
        ];
        let all = station_log(&[&[9], &[0, 0, 9, 0, 1, 0, 1]], &[]);
        assert_eq!(merge(logs), Some(all.phases));
    }

    #[test]
    fn merge_rejects_empty_malformed_and_oversized_logs() {
        assert_eq!(merge(Vec::new()), None);
        assert_eq!(merge(vec![DeterminantLog::default()]), None);
        assert_eq!(merge(vec![station_log(&[], &[1])]), None);
        let oversized = station_log(&[&[1]], &[2; DETERMINANTS_MAX]);
        assert_eq!(merge(vec![oversized]), None);
    }
}
