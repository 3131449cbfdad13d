//! Finds out whether a node's threads are in spin loops. A *sample* is a `ptrace` interrupt, after
//! which the thread's registers are examined. Samples have two purposes:
//!
//! - The node's page `cache` sometimes *delays* other nodes' requests or invalidations, so that the
//!   local threads can use a page for longer. That is useless if they only spin, which a *search*,
//!   a series of frequent samples, finds out.
//! - *Periodic* samples measure how much the threads compute, for the node's statistics (`usage`).

use std::collections::BTreeSet;

use plurix_coherence::{Cache, Fault, Micros, NodeState};

use super::ACTION;
use super::shadow::Shadow;
use super::thread::{State, Thread, Threads};
use crate::arch::Registers;
use crate::arch::spin_loop::{Code, RADIUS, SpinLoop, has_spin_hint};
use crate::distributed::earliest;
use crate::distributed::profile::Usage;
use crate::error::{Context as _, Result};
use crate::sys::{Pid, ptrace};

/// Bounds of the interval between two samples of a search, which grows while the threads compute.
const INTERVAL_MIN: Micros = 20;
const INTERVAL_MAX: Micros = 1000;
/// Number of samples for the node's usage in each report, from all threads together.
const SAMPLES_PER_REPORT: Micros = 5;
/// Interval between two samples of each thread for a profile.
const PROFILE_PERIOD: Micros = 2000;
/// The weight of a new sample in the moving average.
const SAMPLE_WEIGHT: f64 = 0.25;
/// A thread that uses this much CPU time without changing a register is in a spin loop.
const UNCHANGED_NANOSECONDS: u64 = 30_000;

/// Schedules the samples, and estimates the share of the CPU time that is spent in spin loops.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    /// Set while the cache delays something for threads that seem to compute.
    search: Option<Search>,
    /// When the next periodic sample is due.
    periodic_due: Micros,
    /// The threads that have been interrupted for a periodic sample, until they stop.
    pending_periodic: BTreeSet<Pid>,
    /// The moving average of the periodic samples, where a spin loop counts as one.
    spinning_share: f64,
    /// The faults that may be in spin loops. They are examined once their requests are sent.
    pub(super) possible_spin_faults: Vec<Fault>,
}

/// How often the periodic samples are taken.
#[derive(Debug, Clone, Copy)]
pub(super) enum SampleRate {
    /// Each thread is sampled once per [`PROFILE_PERIOD`].
    Profile,
    /// All threads together yield [`SAMPLES_PER_REPORT`] samples in each reporting `period`.
    Reports { period: Micros },
}

/// What the result of a sample is used for.
#[derive(Debug, Clone, Copy)]
pub(super) enum SamplePurpose {
    /// The sample is a periodic one.
    Statistics,
    /// The sample belongs to a search, or is a by-product of any other interrupt.
    Search,
}

/// A series of frequent samples, which find out quickly whether the threads only spin.
#[derive(Debug)]
struct Search {
    start: Micros,
    due: Micros,
}

impl Sampler {
    /// Returns the part of a recent `cpu_time` that was not spent in spin loops.
    pub(super) fn without_spin_loops(&self, cpu_time: Micros) -> Micros {
        (cpu_time as f64 * (1.0 - self.spinning_share)) as Micros
    }

    /// Returns the purpose for which thread `tid` has been interrupted, and forgets it.
    pub(super) fn take_purpose(&mut self, tid: Pid) -> SamplePurpose {
        if self.pending_periodic.remove(&tid) {
            SamplePurpose::Statistics
        } else {
            SamplePurpose::Search
        }
    }

    /// Adds a periodic sample to the node's statistics (`usage`). `spins_at` is the address of the
    /// thread's instruction if it is in a spin loop.
    pub(super) fn count_periodic_sample(
        &mut self,
        usage: &mut Usage,
        shadow: &Shadow,
        spins_at: Option<u64>,
    ) {
        usage.samples += 1;
        if let Some(instruction) = spins_at {
            usage.spinning_samples += 1;

            // A loop is *stubborn* if it never sleeps and cannot be patched to yield, so that it
            // would waste a core if all threads ran on one host.
            usage.stubborn_samples += u64::from(is_stubborn(shadow, instruction));
        }

        // Update the exponential moving average of the share of samples in spin loops.
        let sample = f64::from(spins_at.is_some());
        self.spinning_share += SAMPLE_WEIGHT * (sample - self.spinning_share);
    }

    pub(super) fn restart_search(&mut self) {
        self.search = None;
    }

    /// Interrupts the running threads frequently while `cache` delays requests or invalidations for
    /// their sake. If the samples show that they only spin, the cache ends that delay. Such a
    /// series of samples is a *search*.
    ///
    /// Returns when the next sample is due, or `None` if no such samples are needed.
    fn advance_search(
        &mut self,
        threads: &Threads,
        cache: &Cache,
        now: Micros,
    ) -> Result<Option<Micros>> {
        // Samples are needed only while there is a delay, and the threads still seem to compute.
        if !cache.is_delaying() || threads.node_state(cache) != NodeState::Running {
            self.search = None;
            return Ok(None);
        }
        let search = self.search.get_or_insert(Search {
            start: now,
            due: now + INTERVAL_MIN,
        });
        if now >= search.due {
            // The interval equals the age of the search, so it doubles while the threads keep
            // computing.
            let age = now - search.start;
            search.due = now + age.clamp(2 * INTERVAL_MIN, INTERVAL_MAX);
            interrupt_runnable(threads, cache)?;
        }
        Ok(Some(search.due))
    }

    /// Interrupts the running threads if a sample of their registers is due, and returns when the
    /// next one is. The resulting `ptrace` stops reveal whether they are in spin loops.
    pub(super) fn sample_if_due(
        &mut self,
        threads: &Threads,
        cache: &Cache,
        rate: SampleRate,
        now: Micros,
    ) -> Result<Option<Micros>> {
        let search_due = self.advance_search(threads, cache, now)?;
        let periodic_due = self.advance_periodic_samples(threads, cache, rate, now)?;
        Ok(earliest(search_due, periodic_due))
    }

    /// Interrupts the running threads at regular intervals, so that the statistics are unbiased.
    /// Returns when the next such sample is due, or `None` if no thread is running.
    fn advance_periodic_samples(
        &mut self,
        threads: &Threads,
        cache: &Cache,
        rate: SampleRate,
        now: Micros,
    ) -> Result<Option<Micros>> {
        let is_running = |thread: &Thread| thread.state == State::Running;
        if !threads.by_tid.values().any(is_running) {
            return Ok(None);
        }
        if now >= self.periodic_due {
            self.pending_periodic = interrupt_runnable(threads, cache)?;
            let sampled_threads = self.pending_periodic.len().max(1) as Micros;
            let interval = match rate {
                SampleRate::Profile => PROFILE_PERIOD,
                // Each thread yields one sample, so the interval grows with their number.
                SampleRate::Reports { period } => sampled_threads * period / SAMPLES_PER_REPORT,
            };
            self.periodic_due = now + interval;
        }
        Ok(Some(self.periodic_due))
    }

    /// Reports to the cache which of the recent faults were in spin loops.
    pub(super) fn examine_possible_spin_faults(&mut self, shadow: &Shadow, cache: &mut Cache) {
        for fault in std::mem::take(&mut self.possible_spin_faults) {
            if let Some(instruction) = shadow.instruction(fault.thread)
                && is_spin_code(shadow, instruction)
            {
                cache.on_spin_loop(fault.address);
            }
        }
    }
}

/// Adds a sample of the `registers` of thread `tid` to its state in `threads`, and guesses whether
/// the thread is in a spin loop. Such a loop uses the CPU without changing a register, or has
/// typical instructions.
pub(super) fn detect_spin_loop(
    threads: &mut Threads,
    shadow: &Shadow,
    tid: Pid,
    registers: Registers,
) -> bool {
    let thread = threads.by_tid.get_mut(&tid);
    let unchanged_for = thread.map_or(0, |it| it.track_unchanged_time(tid, &registers));
    unchanged_for > UNCHANGED_NANOSECONDS || is_spin_code(shadow, registers.instruction_pointer())
}

/// Interrupts and returns the threads that are neither stopped nor waiting for a page.
fn interrupt_runnable(threads: &Threads, cache: &Cache) -> Result<BTreeSet<Pid>> {
    let runnable = BTreeSet::from_iter(threads.runnable(cache));
    for tid in &runnable {
        ptrace::interrupt(*tid).context(ACTION)?;
    }
    Ok(runnable)
}

/// Reads the cached code on both sides of `instruction`. Absent pages read as zeros.
fn code_around(shadow: &Shadow, instruction: u64) -> Code {
    shadow
        .peek(instruction.saturating_sub(RADIUS))
        .unwrap_or([0; _])
}

/// Returns whether the code around `instruction` looks like a spin loop.
fn is_spin_code(shadow: &Shadow, instruction: u64) -> bool {
    let code = code_around(shadow, instruction);
    has_spin_hint(&code) || SpinLoop::find(&code, instruction).is_some()
}

/// Returns whether the spin loop at `instruction` neither sleeps nor can be patched to yield.
fn is_stubborn(shadow: &Shadow, instruction: u64) -> bool {
    let code = code_around(shadow, instruction);
    match SpinLoop::find(&code, instruction) {
        // The site is the instruction that the patch would replace.
        Some(spin_loop) => spin_loop.site().is_none(),
        // An unrecognized loop with a hint such as `pause` is assumed to sleep eventually.
        None => !has_spin_hint(&code),
    }
}
