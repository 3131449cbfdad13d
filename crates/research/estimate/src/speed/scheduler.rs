//! Round-robin scheduling of simulated machines that share processors, as the stations of an
//! emulated network share those of their host.
//!
//! **Invariant**: a machine waits in the run queue only while no processor is free.

use std::collections::VecDeque;

use crate::script::MICROSECOND;

/// Time after which a machine yields its processor to a waiting one, in picoseconds.
pub(super) const TIME_SLICE: u64 = 3000 * MICROSECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    /// In the run queue since this time.
    Queued(u64),
    /// On a processor since this time.
    Running(u64),
}

/// Assigns processors to machines. Times are in picoseconds.
#[derive(Debug)]
pub(super) struct Scheduler {
    free_processors: usize,
    states: Vec<State>,
    run_queue: VecDeque<usize>,
}

impl Scheduler {
    pub(super) fn new(machines: usize, processors: usize) -> Self {
        Self {
            free_processors: processors,
            states: vec![State::Idle; machines],
            run_queue: VecDeque::new(),
        }
    }

    /// Requests a processor for `machine`. Returns `false` if the machine has to wait for one.
    pub(super) fn acquire(&mut self, machine: usize, now: u64) -> bool {
        if self.states[machine] == State::Idle {
            if self.free_processors > 0 {
                self.free_processors -= 1;
                self.states[machine] = State::Running(now);
            } else {
                self.run_queue.push_back(machine);
                self.states[machine] = State::Queued(now);
            }
        }
        matches!(self.states[machine], State::Running(_))
    }

    /// Takes the processor from `machine` if it has no work, or if its time slice has expired and
    /// another machine is waiting. Returns that other machine, and how long it has waited.
    pub(super) fn reschedule(
        &mut self,
        machine: usize,
        has_work: bool,
        now: u64,
    ) -> Option<(usize, u64)> {
        let State::Running(since) = self.states[machine] else {
            return None;
        };
        if has_work && (now - since < TIME_SLICE || self.run_queue.is_empty()) {
            return None;
        }
        self.states[machine] = State::Idle;
        let Some(next) = self.run_queue.pop_front() else {
            self.free_processors += 1;
            return None;
        };
        let State::Queued(since) = std::mem::replace(&mut self.states[next], State::Running(now))
        else {
            unreachable!("a machine in the run queue is in the queued state")
        };
        if has_work {
            self.acquire(machine, now);
        }
        Some((next, now - since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_is_handed_over_only_after_a_time_slice_or_when_idle() {
        let mut scheduler = Scheduler::new(3, 1);
        let acquired = [0, 1, 2].map(|it| scheduler.acquire(it, 0));
        assert_eq!(acquired, [true, false, false]);
        assert_eq!(scheduler.reschedule(0, true, TIME_SLICE - 1), None);
        let next = scheduler.reschedule(0, true, TIME_SLICE);
        assert_eq!(next, Some((1, TIME_SLICE)));
        let next = scheduler.reschedule(1, false, TIME_SLICE + 5);
        assert_eq!(next, Some((2, TIME_SLICE + 5)));
        assert_eq!(scheduler.reschedule(2, false, TIME_SLICE + 7), Some((0, 7)));
        assert_eq!(scheduler.reschedule(0, false, TIME_SLICE + 8), None);
        assert!(scheduler.acquire(2, TIME_SLICE + 9));
    }
}
