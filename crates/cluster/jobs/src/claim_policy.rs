//! Decides when a station claims a job's free worker slots, and how many.
//!
//! Stations claim free slots without coordination. Each one raises its [quota] the longer a slot
//! stays free, which spreads the workers evenly and moves a failed station's workers within 0.3 s.

use std::collections::BTreeMap;
use std::time::Duration;

/// Delays after a station failure at which each surviving station's quota of a job's worker slots
/// rises: first to an even share rounded down, then rounded up, and finally to all slots. The first
/// delay gives a restarted station time to take its slots back.
const TAKEOVER_DELAYS_MS: [u128; 3] = [150, 200, 300];
/// Like [`TAKEOVER_DELAYS_MS`], for a new job whose stations may still be starting.
const START_DELAYS_MS: [u128; 3] = [50, 100, 500];
/// How long a worker slot must be free before a station that was excluded from the job takes it.
/// After this delay, no other station is assumed to be available.
const EXCLUDED_DELAY: Duration = Duration::from_secs(5);
/// Stations take an unmodified job in the order of their load, and station 1 before others of the
/// same load. Each rank in that order waits this much longer.
const UNMODIFIED_STAGGER: Duration = Duration::from_millis(30);
const UNMODIFIED_RANK_MAX: u32 = 32;
/// How long the other stations wait if station 1 is preferred. Less than [`EXCLUDED_DELAY`].
pub(crate) const PREFERENCE_DELAY: Duration = Duration::from_secs(3);

/// The first free worker slot of a job, as a station sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Vacancy {
    pub(crate) slot_index: usize,
    /// Whether a failed station has held the slot.
    pub(crate) is_takeover: bool,
    /// How long this station has seen the job with a free slot.
    pub(crate) age: Duration,
    /// Whether the job is an [unmodified](crate::unmodified) one.
    pub(crate) is_unmodified: bool,
    /// Number of the job's worker slots.
    pub(crate) job_slots: usize,
}

/// A station that considers a [`Vacancy`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate {
    /// Whether this is station 1.
    pub(crate) is_first_station: bool,
    /// Whether new unmodified jobs should start on station 1.
    pub(crate) prefers_first_station: bool,
    /// Whether the job has failed on this host before.
    pub(crate) was_excluded: bool,
    /// Number of the workers that this station runs, for all jobs and for this job.
    pub(crate) all_workers: usize,
    pub(crate) job_workers: usize,
    /// Number of stations in the cluster.
    pub(crate) stations: usize,
}

/// Returns how many of a job's free worker slots the station `candidate` may assign to itself now.
/// Stations do not coordinate. Instead, less suitable ones wait until the `vacancy` is older, so
/// that better ones get there first, and the workers spread evenly.
pub(crate) fn claimable_slots(vacancy: Vacancy, candidate: Candidate) -> usize {
    // The job has failed on this host before, so give all other hosts a chance first.
    if candidate.was_excluded && vacancy.age < EXCLUDED_DELAY {
        return 0;
    }
    // An unmodified executable needs at most one worker per station. Only the placement of slot 0
    // matters, because that runs the program's processes.
    if vacancy.is_unmodified {
        let is_too_early =
            vacancy.slot_index == 0 && vacancy.age < program_slot_delay(vacancy, candidate);
        return if is_too_early { 0 } else { 1 };
    }
    // A takeover replaces a failed station. Otherwise the job is just starting.
    let delays = if vacancy.is_takeover {
        TAKEOVER_DELAYS_MS
    } else {
        START_DELAYS_MS
    };
    let quota = quota(vacancy.job_slots, candidate.stations, vacancy.age, delays);
    quota.saturating_sub(candidate.job_workers)
}

/// Returns how long the station `candidate` waits before it takes slot 0 of an unmodified job,
/// which runs the program's processes. The first station to try gets the slot, so the delay grows
/// with the station's load, and the least loaded one wins.
fn program_slot_delay(vacancy: Vacancy, candidate: Candidate) -> Duration {
    let mut delay = Duration::ZERO;
    if candidate.stations > 1 {
        // Among stations with equally many workers, station 1 goes first.
        let tie_breaker = if candidate.is_first_station { 0 } else { 1 };
        let rank = 2 * candidate.all_workers as u32 + tie_breaker;
        delay = UNMODIFIED_STAGGER * rank.min(UNMODIFIED_RANK_MAX);
    }
    // If station 1 is preferred, give it a long head start, except after a station's failure.
    if candidate.prefers_first_station && !candidate.is_first_station && !vacancy.is_takeover {
        delay = delay.max(PREFERENCE_DELAY);
    }
    delay
}

/// Returns how many of a job's worker `slots` one of `stations` may hold once a slot has been free
/// for `free_for`. The quota starts at one, and rises at each of `delays_ms`: to an even share
/// rounded down, then rounded up, and finally to all slots, in case the other stations take none.
fn quota(slots: usize, stations: usize, free_for: Duration, delays_ms: [u128; 3]) -> usize {
    let stations = stations.max(1);
    let stages = [
        1,
        (slots / stations).max(1),
        slots.div_ceil(stations),
        slots,
    ];
    let passed = delays_ms.iter().filter(|ms| free_for.as_millis() >= **ms);
    stages[passed.count()]
}

/// Returns the indices of the worker slots that must be released so that a job is spread evenly
/// over `stations`. `claims` has for each slot the id of the station that runs it, or zero if it is
/// free.
pub(crate) fn surplus_slots(claims: &[u64], stations: usize) -> Vec<usize> {
    let mut slots_by_owner = BTreeMap::<u64, Vec<usize>>::new();
    for (slot_index, owner) in claims.iter().enumerate() {
        if *owner != 0 {
            slots_by_owner.entry(*owner).or_default().push(slot_index);
        }
    }
    let mut holdings = Vec::from_iter(slots_by_owner.into_values());
    holdings.sort_by_key(|slots| std::cmp::Reverse(slots.len()));

    // If the slots do not divide evenly, the stations with the most slots keep one more.
    let stations = stations.max(1);
    let share = claims.len() / stations;
    let remainder = claims.len() % stations;
    let mut surplus = Vec::new();
    for (rank, slots) in holdings.into_iter().enumerate() {
        let kept = if rank < remainder { share + 1 } else { share };
        surplus.extend(slots.into_iter().skip(kept));
    }
    surplus
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slots_beyond_an_even_share_are_released() {
        assert_eq!(surplus_slots(&[7, 8, 7], 3), [2]);
        assert_eq!(surplus_slots(&[7, 8, 7, 8], 3), [3]);
        assert!(surplus_slots(&[7, 8, 7], 2).is_empty());
        assert!(surplus_slots(&[7, 0, 0], 5).is_empty());
    }

    #[test]
    fn the_best_station_claims_an_unmodified_job_first() {
        let first = Candidate {
            is_first_station: true,
            prefers_first_station: false,
            was_excluded: false,
            all_workers: 0,
            job_workers: 0,
            stations: 3,
        };
        let second = Candidate {
            is_first_station: false,
            ..first
        };
        let busy = Candidate {
            all_workers: 1,
            ..first
        };
        let deferring = Candidate {
            prefers_first_station: true,
            ..second
        };
        let excluded = Candidate {
            was_excluded: true,
            ..first
        };
        for (candidate, expected_ms) in [
            (first, 0),
            (second, 30),
            (busy, 60),
            (deferring, 3000),
            (excluded, 5000),
        ] {
            let vacancy = |ms| Vacancy {
                slot_index: 0,
                is_takeover: false,
                age: Duration::from_millis(ms),
                is_unmodified: true,
                job_slots: 1,
            };
            let claimed_ms = (0..9999).find(|ms| claimable_slots(vacancy(*ms), candidate) == 1);
            assert_eq!(claimed_ms, Some(expected_ms), "{candidate:?}");
        }
    }

    #[test]
    fn survivors_take_over_equal_shares_before_any_takes_more() {
        let quotas = |slots, stations| {
            let times = [0, 150, 200, 300].map(Duration::from_millis);
            times.map(|time| quota(slots, stations, time, TAKEOVER_DELAYS_MS))
        };
        assert_eq!(quotas(64, 3), [1, 21, 22, 64]);
        assert_eq!(quotas(2, 3), [1, 1, 1, 2]);
        assert_eq!(quotas(8, 1), [1, 8, 8, 8]);
    }
}
