//! Finds out whether threads are in spin loops, by sampling their registers. A node needs this to
//! end a time slice, or a delayed invalidation, while it only waits for another node, and to
//! measure how much its threads compute.

use std::collections::BTreeSet;

use plurix_coherence::{Micros, NodeState};

use super::{ACTION, Node, State, Thread, cpu_time};
use crate::arch::Registers;
use crate::arch::spin_loop::{Code, RADIUS, SpinLoop};
use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::sys::ptrace;

/// Bounds of the interval between two samples, which grows while the threads compute.
const INTERVAL_MIN: Micros = 20;
const INTERVAL_MAX: Micros = 1000;
/// Maximum distance of a spin loop's instructions from its `pause`, in bytes.
const PAUSE_DISTANCE: usize = 24;
const UNCHANGED_NANOSECONDS: u64 = 30_000;
const PAUSE: [u8; 2] = [0xf3, 0x90];

/// Number of samples for the node's usage in each report, from all threads together.
const SAMPLES_PER_REPORT: Micros = 5;
/// Interval between two samples of each thread for a profile.
const PROFILE_PERIOD: Micros = 2000;

/// Estimates the share of the CPU time that is spent in spin loops.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    due: Micros,
    /// The threads that have been interrupted for a sample.
    interrupted: BTreeSet<Pid>,
    /// The moving average of the samples, where a spin loop counts as one.
    spinning: f64,
}

impl Sampler {
    /// Returns the part of a recent `cpu_time` that was not spent in spin loops.
    pub(super) fn without_spin_loops(&self, cpu_time: Micros) -> Micros {
        (cpu_time as f64 * (1.0 - self.spinning)) as Micros
    }
}

impl Thread {
    /// Returns whether the thread probably waits for another thread or for I/O.
    fn is_idle(&self) -> bool {
        let is_wake = self.registers.syscall_number() == libc::SYS_futex
            && self.registers.argument(1) as i32 & 0x7f == libc::FUTEX_WAKE;
        match self.state {
            State::Running => self.is_spinning,
            State::Calling => !is_wake,
            State::Fetching | State::Synchronizing(_) | State::Stopped => true,
        }
    }
}

impl Node {
    /// Returns the numbers of threads that compute, and of those that wait for a page.
    pub(super) fn busy_threads(&self) -> (usize, usize) {
        let is_running = |it: &(&Pid, &Thread)| !it.1.is_idle() && !self.cache.is_waiting(*it.0);
        let running = self.threads.iter().filter(is_running).count();
        (running, self.cache.waiting_threads())
    }

    pub(super) fn node_state(&self) -> NodeState {
        match self.busy_threads() {
            (0, 0) => NodeState::Idle,
            (running, waiting) if running > waiting => NodeState::Running,
            _ => NodeState::Stalled,
        }
    }

    /// Interrupts the running threads if a sample is due, and returns when the next one is.
    pub(super) fn sample(&mut self, now: Micros) -> Result<Option<Micros>> {
        if !self.cache.is_delaying() || self.node_state() != NodeState::Running {
            self.sampling = None;
            return Ok(None);
        }
        let (start, due) = self.sampling.get_or_insert((now, now + INTERVAL_MIN));
        if now >= *due {
            *due = now + (now - *start).clamp(2 * INTERVAL_MIN, INTERVAL_MAX);
            self.interrupt_running()?;
        }
        Ok(self.sampling.map(|it| it.1))
    }

    /// Like [`sample`](Self::sample), but at regular intervals, so that the samples are unbiased.
    pub(super) fn sample_for_usage(&mut self, now: Micros) -> Result<Option<Micros>> {
        if !self.threads.values().any(|it| it.state == State::Running) {
            return Ok(None);
        }
        if now >= self.sampler.due {
            self.sampler.interrupted = self.interrupt_running()?;
            let count = self.sampler.interrupted.len().max(1) as Micros;
            let period = count * self.report_period / SAMPLES_PER_REPORT;
            self.sampler.due = now + self.profiler.as_ref().map_or(period, |_| PROFILE_PERIOD);
        }
        Ok(Some(self.sampler.due))
    }

    /// Interrupts and returns the threads that are neither stopped nor waiting for a page.
    fn interrupt_running(&self) -> Result<BTreeSet<Pid>> {
        let is_running =
            |it: &(&Pid, &Thread)| it.1.state == State::Running && !self.cache.is_waiting(*it.0);
        let interrupt = |(&tid, _)| ptrace::interrupt(tid).context(ACTION).map(|()| tid);
        self.threads
            .iter()
            .filter(is_running)
            .map(interrupt)
            .collect()
    }

    /// Returns whether a thread has been interrupted for the usage, and counts the sample. It may
    /// have found the thread in a spin loop, at an instruction.
    pub(super) fn count_sample(&mut self, tid: Pid, spins_at: Option<u64>) -> bool {
        if !self.sampler.interrupted.remove(&tid) {
            return false;
        }
        let is_spinning = spins_at.is_some();
        self.usage.samples += 1;
        self.usage.stubborn_samples += u64::from(spins_at.is_some_and(|it| self.is_stubborn(it)));
        self.usage.spinning_samples += u64::from(is_spinning);
        self.sampler.spinning += (f64::from(is_spinning) - self.sampler.spinning) / 4.0;
        true
    }

    /// Tells the cache which of the recent faults were in spin loops.
    pub(super) fn examine_suspects(&mut self) {
        for fault in std::mem::take(&mut self.suspects) {
            if self
                .shadow
                .instruction(fault.thread)
                .is_some_and(|it| self.is_spin_code(it))
            {
                self.cache.on_spin_loop(fault.address);
            }
        }
    }

    /// Guesses whether a thread is in a spin loop, from a new sample of its `registers`. Such a
    /// loop has typical instructions, or uses the CPU without changing a register.
    pub(super) fn is_spin_loop(&mut self, tid: Pid, registers: Registers) -> bool {
        let is_unchanged = self.threads.get_mut(&tid).is_some_and(|thread| {
            let time = registers
                .has_same_values(&thread.registers)
                .then(|| cpu_time(tid));
            thread.unchanged_since = time.map(|it| thread.unchanged_since.unwrap_or(it));
            time.zip(thread.unchanged_since)
                .is_some_and(|(now, since)| now > since + UNCHANGED_NANOSECONDS)
        });
        is_unchanged || self.is_spin_code(registers.instruction_pointer())
    }

    fn code_at(&self, instruction: u64) -> Code {
        let code = self.shadow.peek(instruction.saturating_sub(RADIUS));
        code.unwrap_or([0; _])
    }

    fn is_spin_code(&self, instruction: u64) -> bool {
        let code = self.code_at(instruction);
        has_pause(&code) || SpinLoop::find(&code, instruction).is_some()
    }

    /// Returns whether a thread that spins at `instruction` would keep its core at home. A loop
    /// that is not recognized but pauses is assumed to count its iterations, and then to sleep.
    fn is_stubborn(&self, instruction: u64) -> bool {
        let code = self.code_at(instruction);
        SpinLoop::find(&code, instruction).map_or(!has_pause(&code), |it| it.site().is_none())
    }
}

fn has_pause(code: &Code) -> bool {
    let near = &code[RADIUS as usize - PAUSE_DISTANCE..][..2 * PAUSE_DISTANCE];
    near.windows(2).any(|it| it == PAUSE)
}
