//! Finds out whether threads are in spin loops, by sampling their registers. A node needs this to
//! end a time slice, or a delayed invalidation, while it only waits for another node, and to
//! measure how much its threads compute.

use std::collections::BTreeSet;

use plurix_coherence::{Micros, NodeState};

use super::{ACTION, Node, State, Thread, cpu_time};
use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::sys::ptrace::{self, Registers};

/// Bounds of the interval between two samples, which grows while the threads compute.
const INTERVAL_MIN: Micros = 20;
const INTERVAL_MAX: Micros = 1000;
/// Maximum distance of a spin loop's instructions from its `pause`, in bytes.
const LOOP_BYTES: usize = 24;
const UNCHANGED_NANOSECONDS: u64 = 30_000;
const PAUSE: [u8; 2] = [0xf3, 0x90];

/// Interval between two samples for the node's usage, multiplied by the number of running threads.
const USAGE_PERIOD: Micros = 4000;
/// The same interval for a profile, whatever the number of threads.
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
        let Registers { orig_rax, rsi, .. } = self.registers;
        let is_wake = orig_rax == libc::SYS_futex && rsi as i32 & 0x7f == libc::FUTEX_WAKE;
        match self.state {
            State::Running => self.is_spinning,
            State::Calling => !is_wake,
            State::Fetching | State::Synchronizing | State::Stopped => true,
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
            let period = (self.profiler.as_ref()).map_or(count * USAGE_PERIOD, |_| PROFILE_PERIOD);
            self.sampler.due = now + period;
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

    /// Returns whether a thread has been interrupted for the usage, and counts the sample.
    pub(super) fn count_sample(&mut self, tid: Pid, is_spinning: bool) -> bool {
        if !self.sampler.interrupted.remove(&tid) {
            return false;
        }
        self.usage.samples += 1;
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
        is_unchanged || self.is_spin_code(registers.rip)
    }

    fn is_spin_code(&self, instruction: u64) -> bool {
        let start = instruction.saturating_sub(LOOP_BYTES as u64);
        let code = self.shadow.peek::<[u8; 2 * LOOP_BYTES]>(start);
        code.is_ok_and(|it| it.windows(2).any(|it| it == PAUSE) || is_polling(&it, LOOP_BYTES))
    }
}

/// Returns whether `code[position]` is in a loop that only loads and compares.
fn is_polling(code: &[u8], position: usize) -> bool {
    let jump = skip_comparisons(code, position);
    let Some(&[0x70..=0x7f, offset]) = code.get(jump..jump + 2) else {
        return false;
    };
    let start = (jump + 2).checked_add_signed(isize::from(offset as i8));
    start.is_some_and(|it| it <= position && it < jump && skip_comparisons(code, it) == jump)
}

/// Returns the position of the first instruction from `position` on that is not a load, `cmp` or
/// `test`.
fn skip_comparisons(code: &[u8], mut position: usize) -> usize {
    while let Some(length) = code.get(position..).and_then(comparison_length) {
        position += length;
    }
    position
}

fn comparison_length(code: &[u8]) -> Option<usize> {
    let prefix = usize::from(matches!(code.first()?, 0x40..=0x4f));
    let (opcode, immediate) = match code[prefix..] {
        [0x38..=0x3b | 0x84 | 0x85 | 0x8b, ..] => (1, 0),
        [0x0f, 0xb6 | 0xb7, ..] => (2, 0),
        [0x80 | 0x83, modrm, ..] if modrm >> 3 & 7 == 7 => (1, 1),
        _ => return None,
    };
    let modrm = code.get(prefix + opcode)?;
    let displacement = match (modrm >> 6, modrm & 7) {
        (0, 5) | (2, _) => 4,
        (1, _) => 1,
        _ => 0,
    };
    let sib = usize::from(modrm >> 6 != 3 && modrm & 7 == 4);
    Some(prefix + opcode + 1 + sib + displacement + immediate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_loop_without_other_work_is_polling() {
        // mov eax, [rip + 1]; cmp eax, edx; je start
        let polling = [0x8b, 0x05, 1, 0, 0, 0, 0x39, 0xd0, 0x74, 0xf6];
        assert!([0, 6, 8].iter().all(|it| is_polling(&polling, *it)));
        // add rax, 4; cmp [rax], edx; jne start
        let search = [0x48, 0x83, 0xc0, 4, 0x39, 0x10, 0x75, 0xf8];
        assert!([0, 4, 6].iter().all(|it| !is_polling(&search, *it)));
    }
}
