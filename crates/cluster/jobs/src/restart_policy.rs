//! The restart policy for worker processes, stations and page servers: back-off and limits.
//!
//! Only failures since the job last made progress count, so a long job survives any number of them.

use std::time::Duration;

/// An interrupted process is restarted without delay, unless more than this many processes
/// in a row have each ended within [`QUICK`] of starting.
const IMMEDIATE_RESTARTS: u32 = 10;
const QUICK: Duration = Duration::from_secs(1);
/// Maximum number of interruptions that one recovery normally causes.
const ORDINARY_INTERRUPTIONS: u32 = 2;
const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Why a process ended, if another attempt may succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// The process lost a peer or its session, or was killed.
    Interrupted,
    /// The process reported an error that no peer caused.
    Error,
    /// The kernel's OOM killer ended the process.
    OutOfMemory,
}

impl Cause {
    /// Returns how many failures with this cause fail the job if it makes no progress in between.
    fn limit(self) -> u32 {
        match self {
            Self::Interrupted => 50,
            Self::Error => 5,
            Self::OutOfMemory => 3,
        }
    }
}

/// The failures of one worker slot or member since the job last made progress.
#[derive(Debug, Default)]
pub struct Restarts {
    /// The highest value of the job's progress counter so far. Repeating work after a rollback does
    /// not count as progress.
    progress: u64,
    /// Number of failures, indexed by [`Cause`].
    failures: [u32; 3],
    /// Number of consecutive processes that ended within [`QUICK`] of starting.
    quick_exits: u32,
}

impl Restarts {
    /// Records the job's progress counter, and resets the failure counts if it has a new maximum.
    pub(crate) fn observe(&mut self, progress: u64) {
        if progress > self.progress {
            *self = Self {
                progress,
                ..Self::default()
            };
        }
    }

    /// Number of failures since the job last made progress.
    pub fn count(&self) -> u32 {
        self.failures.iter().sum()
    }

    /// Whether the failures look like a loop: there are more interruptions than an ordinary
    /// recovery causes, or there is a failure with any other cause.
    pub(crate) fn is_looping(&self) -> bool {
        let interruptions = self.failures[Cause::Interrupted as usize];
        self.count() > interruptions.min(ORDINARY_INTERRUPTIONS)
    }

    /// Records that a process has failed because of `cause`, after running for `lifetime`. Returns
    /// the delay before its restart, which doubles with repeated failures. Returns `None` if this
    /// cause has occurred too often since the job last made progress, so that the job must fail.
    pub fn fail(&mut self, cause: Cause, lifetime: Duration) -> Option<Duration> {
        // Count the consecutive processes that have ended soon after their start.
        self.quick_exits = if lifetime < QUICK {
            self.quick_exits + 1
        } else {
            0
        };
        self.failures[cause as usize] += 1;
        let failures = self.failures[cause as usize];
        if failures >= cause.limit() {
            return None;
        }
        let doublings = match cause {
            // An interruption is not the process's fault, so back off only in a rapid loop.
            Cause::Interrupted if self.quick_exits <= IMMEDIATE_RESTARTS => {
                return Some(Duration::ZERO);
            }
            Cause::Interrupted => self.quick_exits - IMMEDIATE_RESTARTS - 1,
            Cause::Error | Cause::OutOfMemory => failures - 1,
        };
        // The exponent is capped, so that the shift cannot overflow.
        Some(BACKOFF_MAX.min(BACKOFF_MIN * (1 << doublings.min(8))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CAUSES: [Cause; 3] = [Cause::Interrupted, Cause::Error, Cause::OutOfMemory];

    fn delays(cause: Cause, lifetime: Duration) -> Vec<Duration> {
        let mut restarts = Restarts::default();
        let next = || {
            // Simulate a job that rolls back and then reaches the same progress count in every
            // attempt.
            restarts.observe(0);
            restarts.observe(7);
            restarts.fail(cause, lifetime)
        };
        std::iter::from_fn(next).take(1000).collect()
    }

    #[test]
    fn every_loop_backs_off_and_ends() {
        for cause in CAUSES {
            let delays = delays(cause, Duration::ZERO);
            assert_eq!(delays.len() as u32 + 1, cause.limit());
            assert!(delays.is_sorted() && delays.last() > Some(&BACKOFF_MIN));
        }
    }

    #[test]
    fn recovery_from_a_lost_peer_is_not_delayed() {
        let slow = delays(Cause::Interrupted, QUICK);
        assert!(slow.iter().all(Duration::is_zero));
        assert!(delays(Cause::Interrupted, Duration::ZERO)[0].is_zero());
    }

    #[test]
    fn a_job_that_makes_progress_never_reaches_a_limit() {
        for cause in CAUSES {
            let mut restarts = Restarts::default();
            for progress in 1..1000 {
                restarts.observe(progress);
                assert!(restarts.fail(cause, Duration::ZERO) <= Some(BACKOFF_MIN));
                assert_eq!(restarts.count(), 1);
            }
        }
    }
}
