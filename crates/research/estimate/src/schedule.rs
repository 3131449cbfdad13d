//! Interleaves the workers' traces in an order that respects barriers, locks and flags. The
//! runnable worker with the lowest virtual time runs next.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use plurix::team::Event;
use rustc_hash::FxHashMap;

use crate::Error;
use crate::script::{Access, Action, Script};

/// Flags and counters are modeled as memory words, at addresses above all program memory.
const FLAGS: u64 = 1 << 62;
const COUNTERS: u64 = 1 << 61;

/// The worker is blocked on a lock or a flag.
struct Blocked;

#[derive(Debug, Default)]
struct Lock {
    is_held: bool,
    waiting: VecDeque<u32>,
}

#[derive(Debug, Default)]
struct Flag {
    value: u64,
    /// The waiting workers, as pairs of the minimum flag value and the worker.
    waiting: Vec<(u64, u32)>,
}

#[derive(Default)]
struct Schedule<'e> {
    /// The remaining actions of each worker.
    scripts: Vec<Script<'e>>,
    /// The runnable workers, ordered by virtual time.
    ready: BinaryHeap<Reverse<(u64, u32)>>,
    /// The workers that have arrived at the current barrier.
    at_barrier: Vec<u32>,
    locks: FxHashMap<u32, Lock>,
    flags: FxHashMap<u32, Flag>,
}

/// Replays all workers in time order, and returns the time at which the last one finishes. Calls
/// `observe` with the worker and the time for each access to memory, a flag or a counter.
pub(crate) fn run(
    workers: &[Vec<Event>],
    mut observe: impl FnMut(u32, u64, &Access),
) -> Result<u64, Error> {
    let mut schedule = Schedule::default();
    for (worker, events) in (0..).zip(workers) {
        schedule.scripts.push(Script::new(events));
        schedule.ready.push(Reverse((0, worker)));
    }
    let mut end = 0;
    while let Some(Reverse((now, worker))) = schedule.ready.pop() {
        end = end.max(now);
        if let Some(next) = schedule.step(now, worker, |it| observe(worker, now, it)) {
            schedule.ready.push(Reverse((next, worker)));
        }
    }
    let unfinished = schedule.scripts.iter().filter(|it| !it.is_finished());
    match unfinished.count() {
        0 => Ok(end),
        waiting => Err(Error::Deadlock { waiting }),
    }
}

impl Schedule<'_> {
    /// Executes a worker's next action. Returns the time at which it continues, or `None` if it has
    /// finished or is blocked.
    fn step(&mut self, now: u64, worker: u32, mut observe: impl FnMut(&Access)) -> Option<u64> {
        let mut script = self.scripts[worker as usize].clone();
        let next = match script.next()? {
            Action::Access(access, work) => {
                observe(&access);
                Some(now + work)
            }
            Action::Work(work) => Some(now + work),
            Action::Borrow { .. } => Some(now),
            Action::Other(Event::Barrier | Event::EndPhase) => {
                self.arrive_at_barrier(now, worker);
                None
            }
            Action::Other(event) => {
                // A blocked worker retries the same action when it is woken.
                let touched = self.execute(now, worker, event).ok()?;
                touched.iter().for_each(observe);
                Some(now)
            }
        };
        self.scripts[worker as usize] = script;
        next
    }

    /// Executes a synchronization event, and returns the word that it accesses, if any.
    fn execute(&mut self, now: u64, worker: u32, event: Event) -> Result<Option<Access>, Blocked> {
        let word =
            |first, number: u32, writes| Some(Access::word(first + 8 * u64::from(number), writes));
        Ok(match event {
            Event::RacyAccess(at) => Some(Access::word(at, true)),
            Event::FetchAdd(counter, _) => word(COUNTERS, counter, true),
            Event::SetFlag(flag, value) => {
                self.set_flag(now, flag, value);
                word(FLAGS, flag, true)
            }
            Event::WaitFlag(flag, min_value) => {
                let state = self.flags.entry(flag).or_default();
                if state.value < min_value {
                    state.waiting.push((min_value, worker));
                    return Err(Blocked);
                }
                word(FLAGS, flag, false)
            }
            Event::Lock(lock) => {
                let lock = self.locks.entry(lock).or_default();
                if std::mem::replace(&mut lock.is_held, true) {
                    lock.waiting.push_back(worker);
                    return Err(Blocked);
                }
                None
            }
            Event::Unlock(lock) => {
                let lock = self.locks.entry(lock).or_default();
                lock.is_held = false;
                let woken = lock.waiting.pop_front();
                self.ready.extend(woken.map(|woken| Reverse((now, woken))));
                None
            }
            _ => None,
        })
    }

    fn set_flag(&mut self, now: u64, flag: u32, value: u64) {
        let state = self.flags.entry(flag).or_default();
        state.value = state.value.max(value);
        let reached = state.value;
        let woken = state.waiting.extract_if(.., |it| it.0 <= reached);
        let woken = woken.map(|(_, worker)| Reverse((now, worker)));
        self.ready.extend(woken);
    }

    /// Releases the barrier when the last worker arrives. Actions run in time order, so `now` is
    /// then the latest arrival time.
    fn arrive_at_barrier(&mut self, now: u64, worker: u32) {
        self.at_barrier.push(worker);
        if self.at_barrier.len() == self.scripts.len() {
            let all = self.at_barrier.drain(..);
            self.ready.extend(all.map(|worker| Reverse((now, worker))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use Event::{EndPhase, Lock, Read, SetFlag, Unlock, WaitFlag, Write};

    /// Returns the worker and the address of each access.
    fn order(workers: &[Vec<Event>]) -> Result<Vec<(u32, u64)>, Error> {
        let mut order = Vec::new();
        let end = run(workers, |id, _, it| order.push((id, it.range.start)))?;
        assert!(end > 0, "work takes time");
        Ok(order)
    }

    #[test]
    fn barriers_locks_and_flags_order_the_accesses() {
        let mut first = vec![Lock(1), Read(0, 5000), Write(1, 1), Unlock(1)];
        first.extend([SetFlag(2, 5), EndPhase, Write(2, 1), EndPhase]);
        let mut second = vec![Read(7, 1), Lock(1), Write(3, 1), Unlock(1)];
        second.extend([WaitFlag(2, 5), Write(4, 1), EndPhase, EndPhase]);
        let order = order(&[first, second]).expect("all workers finish");
        let flag = FLAGS + 16;
        let first: Vec<_> = order.iter().filter(|it| it.0 == 0).map(|it| it.1).collect();
        let second: Vec<_> = order.iter().filter(|it| it.0 == 1).map(|it| it.1).collect();
        assert_eq!(first, [0, 4096, 1, flag, 2]);
        assert_eq!(second, [7, 3, flag, 4]);
        let position = |at| order.iter().position(|it| it.1 == at).unwrap();
        assert!(position(1) < position(3), "the lock: {order:?}");
        assert!(position(flag) < position(4), "the flag: {order:?}");
        assert!(position(4) < position(2), "the barrier: {order:?}");
    }

    #[test]
    fn deadlock_is_reported() {
        let wrong = [vec![WaitFlag(1, 1), EndPhase], vec![]];
        assert_eq!(order(&wrong), Err(Error::Deadlock { waiting: 1 }));
    }
}
