//! Finds out whether threads are in spin loops, by sampling their registers. A node needs this to
//! end a time slice, or a delayed invalidation, while it only waits for another node.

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

impl Thread {
    /// Returns whether the thread probably waits for another thread or for I/O.
    fn is_idle(&self) -> bool {
        let Registers { orig_rax, rsi, .. } = self.registers;
        let is_wake = orig_rax == libc::SYS_futex && rsi as i32 & 0x7f == libc::FUTEX_WAKE;
        match self.state {
            State::Running => self.is_spinning,
            State::Calling => !is_wake,
            State::Fetching | State::Stopped => true,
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
            let is_running = |it: &(&Pid, &Thread)| it.1.state == State::Running;
            for (tid, _) in self.threads.iter().filter(is_running) {
                if !self.cache.is_waiting(*tid) {
                    ptrace::interrupt(*tid).context(ACTION)?;
                }
            }
        }
        Ok(Some(*due))
    }

    /// Tells the cache which of the recent faults were in spin loops.
    pub(super) fn examine_suspects(&mut self) {
        for fault in std::mem::take(&mut self.suspects) {
            if self
                .shadow
                .instruction(fault.thread)
                .is_some_and(|it| self.has_pause(it))
            {
                self.cache.on_spin_loop(fault.address);
            }
        }
    }

    /// Guesses whether a thread is in a spin loop, from a new sample of its `registers`. Such a
    /// loop has a `pause` instruction, or uses the CPU without changing a register.
    pub(super) fn is_spin_loop(&mut self, tid: Pid, registers: Registers) -> bool {
        let is_unchanged = self.threads.get_mut(&tid).is_some_and(|thread| {
            let time = registers
                .has_same_values(&thread.registers)
                .then(|| cpu_time(tid));
            thread.unchanged_since = time.map(|it| thread.unchanged_since.unwrap_or(it));
            time.zip(thread.unchanged_since)
                .is_some_and(|(now, since)| now > since + UNCHANGED_NANOSECONDS)
        });
        is_unchanged || self.has_pause(registers.rip)
    }

    fn has_pause(&self, instruction: u64) -> bool {
        let start = instruction.saturating_sub(LOOP_BYTES as u64);
        let code = self.shadow.peek::<[u8; 2 * LOOP_BYTES]>(start);
        code.is_ok_and(|it| it.windows(2).any(|it| it == PAUSE))
    }
}
