//! Decides whether distributing the threads is faster than running all of them at home.
//!
//! The nodes measure how much their threads compute. From that, the balance estimates how long the
//! home alone would have taken. The threads are gathered once distribution has lost as much time as
//! moving them costs (the ski rental rule of Karlin et al., "Competitive snoopy caching",
//! Algorithmica 1988). They are distributed again after a much longer time, because the program may
//! have entered another phase.
//!
//! The *home* is the host of the original process, and the *nodes* run its threads. A *gather*
//! moves all threads and pages to the home, and the *stay* is the time for which they remain there.
//! A page is *pushed* if it is sent to a node at a barrier, before a thread there faults on it.

use plurix_coherence::Micros;

use super::speedup::{Bottleneck, SPEEDUP_MIN};
use crate::distributed::{REPORT_PERIOD_MAX, REPORT_PERIOD_MIN};

/// The loss that is always tolerated, and the cost of moving a cached page there and back.
const LOSS_MIN: f64 = 50_000.0;
const PAGE_COST: f64 = 8.0;
/// The cost of learning when to push a page, and its maximum for all pages.
const LEARNING_COST: f64 = 100.0;
const LEARNING_MAX: f64 = 2_000_000.0;
/// Learning may also cost no more than the threads have computed meanwhile, or than one part in
/// this many of the job's age. A program that starts out slower rarely gains afterwards.
const LEARNING_ONE_IN: Micros = 32;
/// The cost of transferring a page in a slow network.
const TRANSFER_COST: f64 = 25.0;
/// The CPU time that a thread needs to recover from its page faults, relative to its wait for them.
/// It returns from the kernel with cold caches, which would not happen at home.
const FAULT_RECOVERY_SHARE: f64 = 0.25;
/// Maximum gain of earlier phases that makes up for the loss of a later one.
const GAIN_MAX: f64 = 5_000_000.0;
/// The threads *thrash* while the home alone would be this many times as fast.
const THRASHING_SLOWDOWN: f64 = 4.0;
/// The loss that uninterrupted thrashing may add to the cost of moving, despite any earlier gain.
const THRASHING_MAX: f64 = 1_000_000.0;
/// Communication is a bottleneck only if it takes at least this share of a window.
const COMMUNICATION_SHARE_MIN: f64 = 0.1;
/// Bounds of the ratio between the stay at home and the time that the last attempt has lost.
const STAY_FACTOR_MIN: Micros = 64;
const STAY_FACTOR_MAX: Micros = 256;

/// Times that are summed over all threads.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Totals {
    /// CPU time outside spin loops.
    pub(super) computing: Micros,
    /// Time waiting for pages, and for messages that end a futex call.
    pub(super) communicating: Micros,
    /// The part of that time for pages.
    pub(super) faulting: Micros,
    /// The part of that time for pages that a node receives for the first time.
    pub(super) cold_miss_time: Micros,
    pub(super) pushed_pages: u64,
}

/// The decision at the end of a measurement window.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Distribution pays, or its loss is still tolerable.
    RemainDistributed,
    /// The threads should move to the home.
    Gather(Stay),
}

/// For how long the threads should remain at home.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Stay {
    pub(super) duration: Micros,
    /// The extension for each page by which the process grows meanwhile, because the next attempt
    /// has to move that page too.
    pub(super) per_new_page: Micros,
}

/// How one window compares with running at home.
pub(super) struct Estimate {
    /// The time that distribution has saved, in microseconds. A loss is negative.
    pub(super) saved: f64,
    /// The main cause, if distribution has saved little or nothing.
    pub(super) bottleneck: Option<Bottleneck>,
    /// Like `saved`, but without the losses that will not recur.
    gain: f64,
    is_thrashing: bool,
}

impl Totals {
    /// Returns the increase over `earlier` totals.
    fn since(self, earlier: Self) -> Self {
        Self {
            computing: self.computing - earlier.computing,
            communicating: self.communicating - earlier.communicating,
            faulting: self.faulting - earlier.faulting,
            cold_miss_time: self.cold_miss_time - earlier.cold_miss_time,
            pushed_pages: self.pushed_pages - earlier.pushed_pages,
        }
    }

    /// Estimates how much time distributing the threads has saved in a measurement window of length
    /// `elapsed`, compared with running them all on the home host's `cpus` cores. `self` has the
    /// threads' summed times in that window.
    ///
    /// Also determines whether the threads *thrash*: they lose time, and the home alone would be
    /// `THRASHING_SLOWDOWN` times as fast.
    fn estimate(self, elapsed: Micros, cpus: f64) -> Estimate {
        let elapsed = elapsed as f64;
        let recovering = FAULT_RECOVERY_SHARE * self.faulting as f64;
        let computing = (self.computing as f64 - recovering).max(0.0);
        let communicating = self.communicating as f64;

        // The number of cores that the threads would keep busy at home, where those that wait for
        // communication here would compute too.
        let parallelism = ((computing + communicating) / elapsed).max(1.0).min(cpus);
        let time_at_home = computing / parallelism;

        // Pushed pages cause no measurable wait, so their cost is estimated.
        let pushing = TRANSFER_COST * self.pushed_pages as f64;

        // A loss is at most the time of the communication, because the rest is idle time, which the
        // home would have as well.
        let loss_max = communicating + pushing;
        let saved = (time_at_home - elapsed).max(-loss_max);

        let bottleneck = if time_at_home >= SPEEDUP_MIN * elapsed {
            None
        } else if loss_max < COMMUNICATION_SHARE_MIN * elapsed {
            Some(Bottleneck::FewBusyThreads)
        } else if self.faulting as f64 + pushing >= loss_max / 2.0 {
            Some(Bottleneck::PageTransfers)
        } else {
            Some(Bottleneck::Synchronization)
        };

        // Fetching pages for the first time is a one-off cost, so it excuses that much of a loss.
        let mut gain = saved;
        if gain < 0.0 {
            gain = (gain + self.cold_miss_time as f64).min(0.0);
        }

        let is_much_slower = THRASHING_SLOWDOWN * computing / parallelism < elapsed;
        Estimate {
            saved,
            bottleneck,
            gain,
            is_thrashing: is_much_slower && gain < 0.0,
        }
    }
}

/// The account of what distribution has gained and lost, over consecutive measurement windows.
#[derive(Debug, Default)]
pub(super) struct Balance {
    /// The start of the current window, and the totals by then.
    window_start: Micros,
    totals_at_window_start: Totals,
    /// The time that distribution has saved, in microseconds. A loss is negative.
    total_gain: f64,
    /// The highest value of `total_gain` in this distribution.
    peak_gain: f64,
    /// The time that has been lost since the threads have begun to thrash.
    thrashing_loss: f64,
    /// The largest number of cached pages in this distribution.
    peak_pages: u64,
    /// The CPU time outside spin loops in this distribution.
    computing_time: Micros,
    /// The ratio of the latest stay, or zero if distribution has paid since.
    stay_factor: Micros,
    /// Whether the nodes learn to push pages, which makes the first iterations slower.
    pub(super) is_learning: bool,
}

impl Balance {
    /// Starts a window, so that the time before `now` does not count.
    pub(super) fn start_window(&mut self, now: Micros, totals: Totals) {
        self.window_start = now;
        self.totals_at_window_start = totals;
    }

    /// Returns when the current window has started.
    pub(super) fn window_start(&self) -> Micros {
        self.window_start
    }

    /// Compares the current window, up to `now`, with running on the home host's `cpus` cores.
    /// `totals` has the threads' times so far.
    pub(super) fn estimate_window(&self, now: Micros, totals: Totals, cpus: f64) -> Estimate {
        let window = totals.since(self.totals_at_window_start);
        window.estimate(now - self.window_start, cpus)
    }

    /// Returns how many microseconds distribution may lose: `LOSS_MIN` plus the cost of moving
    /// `pages` pages home and back. If the nodes learn which pages to push, the cost of learning
    /// applies instead where it is higher.
    fn tolerance(&self, pages: u64) -> f64 {
        let moving = PAGE_COST * pages as f64;
        if !self.is_learning {
            return LOSS_MIN + moving;
        }
        LOSS_MIN + moving.max(self.learning_allowance(pages))
    }

    /// Returns how many microseconds the nodes may spend on learning when to push `pages` pages.
    fn learning_allowance(&self, pages: u64) -> f64 {
        // The clock starts at zero in this process, so a timestamp approximates the job's age.
        let job_age = self.window_start;

        // A program that starts out slower rarely gains later, so a young job may lose only little.
        let limit = self.computing_time.max(job_age / LEARNING_ONE_IN);
        (LEARNING_COST * pages as f64).min(LEARNING_MAX.min(limit as f64))
    }

    /// Returns how much more may be lost. Earlier gains replace the tolerance instead of adding to
    /// it, so that a program which has gained ends no slower than at home.
    fn remaining_tolerance(&self, pages: u64) -> f64 {
        self.total_gain + (self.tolerance(pages) - self.peak_gain).max(0.0)
    }

    /// Returns how often the nodes must report, so that a window cannot lose much more than is
    /// tolerated.
    pub(super) fn report_period(&self) -> Micros {
        let factor =
            (self.remaining_tolerance(self.peak_pages) as Micros / 8 / REPORT_PERIOD_MIN).max(1);
        (REPORT_PERIOD_MIN << factor.ilog2()).min(REPORT_PERIOD_MAX)
    }

    /// Ends a measurement window, and decides whether running the threads on several nodes still
    /// pays, compared with running them on the home host's `cpus` cores. `totals` has the threads'
    /// times so far, and `pages` is the number of pages that the nodes cache.
    pub(super) fn end_window(
        &mut self,
        now: Micros,
        totals: Totals,
        cpus: f64,
        pages: u64,
    ) -> Verdict {
        let estimate = self.estimate_window(now, totals, cpus);
        self.computing_time += totals.since(self.totals_at_window_start).computing;
        self.start_window(now, totals);
        self.peak_pages = self.peak_pages.max(pages);
        self.add_estimate(estimate);

        // The tolerated loss is about the cost of moving the threads and their pages.
        let tolerance = self.tolerance(pages);
        if self.total_gain > tolerance {
            // Distribution has paid, so the exponential backoff of the stays at home starts over.
            self.stay_factor = 0;
        }

        if self.is_loss_tolerable(pages) {
            return Verdict::RemainDistributed;
        }
        Verdict::Gather(self.end_distribution(tolerance, pages))
    }

    /// Returns whether the loss so far is within both limits: the general one, which grows with
    /// earlier gains, and the one for uninterrupted thrashing, which does not.
    fn is_loss_tolerable(&self, pages: u64) -> bool {
        let thrashing_limit = THRASHING_MAX + PAGE_COST * pages as f64;
        self.remaining_tolerance(pages) > 0.0 && self.thrashing_loss < thrashing_limit
    }

    /// Adds one measurement window's `gain`, which is negative for a loss, to `total_gain`. Also
    /// tracks the peak of that sum, and the time lost to *thrashing*, during which the home alone
    /// would have been several times faster.
    fn add_estimate(
        &mut self,
        Estimate {
            gain, is_thrashing, ..
        }: Estimate,
    ) {
        // The sum is capped, so that an early gain cannot excuse losses forever.
        self.total_gain = (self.total_gain + gain).min(GAIN_MAX);
        self.peak_gain = self.peak_gain.max(self.total_gain);

        // Only consecutive windows of thrashing add up.
        if is_thrashing {
            self.thrashing_loss -= gain;
        } else {
            self.thrashing_loss = 0.0;
        }
    }

    /// Resets the measurements after running the threads on several nodes has proved slower than on
    /// one, and returns how long they should stay on the home host before the next attempt.
    ///
    /// The stay is a multiple of what this attempt has cost: the lost time, plus the transfer of
    /// the nodes' `pages`. `tolerance` is the loss that was acceptable.
    fn end_distribution(&mut self, tolerance: f64, pages: u64) -> Stay {
        // The loss is the decline from the highest gain, or that of the recent thrashing. It is
        // capped, because a single long stall, as during a network outage, is not typical of the
        // program.
        let decline = self.peak_gain - self.total_gain;
        let loss = decline.max(self.thrashing_loss).min(2.0 * tolerance);
        let cost_of_attempt = (loss + TRANSFER_COST * pages as f64) as Micros;

        // Back off exponentially after consecutive failures.
        self.stay_factor = (2 * self.stay_factor).clamp(STAY_FACTOR_MIN, STAY_FACTOR_MAX);
        self.peak_pages = 0;
        self.computing_time = 0;
        self.total_gain = 0.0;
        self.peak_gain = 0.0;
        self.thrashing_loss = 0.0;
        Stay {
            duration: self.stay_factor * cost_of_attempt,
            per_new_page: self.stay_factor * TRANSFER_COST as Micros,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Micros = 2 * REPORT_PERIOD_MIN;

    /// Runs phases of `(windows, computing threads, communicating threads)`, and returns the stays.
    fn stays(cpus: f64, pages: u64, phases: &[(usize, f64, f64)]) -> Vec<Micros> {
        let (mut balance, mut totals, mut now) = (Balance::default(), Totals::default(), 0);
        let windows = phases.iter().flat_map(|it| std::iter::repeat_n(it, it.0));
        let stays = windows.filter_map(|(_, computing, communicating)| {
            now += WINDOW;
            totals.computing += (computing * WINDOW as f64) as Micros;
            totals.communicating += (communicating * WINDOW as f64) as Micros;
            match balance.end_window(now, totals, cpus, pages) {
                Verdict::RemainDistributed => None,
                Verdict::Gather(stay) => Some(stay.duration),
            }
        });
        stays.collect()
    }

    #[test]
    fn threads_stay_distributed_unless_the_home_alone_is_faster() {
        let (idle, serial, faster) = ((999, 0.0, 0.0), (999, 1.0, 0.0), (999, 20.0, 44.0));
        assert_eq!(stays(16.0, 0, &[idle, serial, faster]), []);
        assert_ne!(stays(16.0, 0, &[(10, 8.0, 56.0)]), []);
    }

    #[test]
    fn cold_caches_and_short_phases_are_tolerated() {
        let (slow, fast) = ((10, 0.0, 2.0), (20, 2.0, 0.0));
        assert_eq!(stays(1.0, 100_000, &[slow, fast]), []);
        assert_eq!(stays(1.0, 0, &[fast, slow, fast, slow]), []);
    }

    #[test]
    fn only_cold_misses_and_idle_time_are_excused() {
        let gathers = |cold_miss_time, communicating, pushed_pages| {
            let totals = Totals {
                computing: 0,
                communicating,
                faulting: communicating,
                cold_miss_time,
                pushed_pages,
            };
            let verdict = Balance::default().end_window(1_000_000, totals, 1.0, 0);
            matches!(verdict, Verdict::Gather(_))
        };
        assert!(!gathers(0, 0, 0) && !gathers(900_000, 900_000, 0));
        assert!(gathers(0, 900_000, 0) && gathers(0, 0, 10_000));
    }

    #[test]
    fn threads_that_fault_for_half_of_their_time_are_slower_than_one_core() {
        let totals = Totals {
            computing: 1000,
            communicating: 1000,
            faulting: 1000,
            ..Totals::default()
        };
        assert!(totals.estimate(1000, 1.0).gain < 0.0);
    }

    #[test]
    fn a_window_without_a_gain_names_its_bottleneck() {
        let cases = [
            (1900, 100, 100, None),
            (1000, 50, 50, Some(Bottleneck::FewBusyThreads)),
            (800, 1200, 900, Some(Bottleneck::PageTransfers)),
            (800, 1200, 300, Some(Bottleneck::Synchronization)),
        ];
        for (computing, communicating, faulting, expected) in cases {
            let totals = Totals {
                computing,
                communicating,
                faulting,
                ..Totals::default()
            };
            assert_eq!(totals.estimate(1000, 1.0).bottleneck, expected);
        }
    }

    #[test]
    fn earlier_gains_do_not_excuse_long_thrashing() {
        let fast = (999, 2.0, 0.0);
        assert_eq!(stays(1.0, 0, &[fast, (40, 0.5, 1.5)]), []);
        assert_ne!(stays(1.0, 0, &[fast, (40, 0.1, 1.9)]), []);
    }

    #[test]
    fn stays_grow_until_distribution_pays() {
        let (slow, fast) = ((2, 0.0, 2.0), (2, 2.0, 0.0));
        let stays = stays(1.0, 0, &[(10, 0.0, 2.0), fast, slow, slow]);
        let factors = stays.iter().map(|it| it / (2 * WINDOW));
        // The gain resets the factor, and is lost again in the first of the two slow phases.
        assert_eq!(Vec::from_iter(factors), [64, 128, 256, 256, 256, 64, 128]);
    }
}
