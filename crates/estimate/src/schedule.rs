//! Does what all workers did, in an order that barriers, locks and flags allow: whoever has worked least is next.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};

use plurix::team::Event;
use rustc_hash::FxHashMap;

use crate::Error;
use crate::script::{Access, Action, Script, paces};

/// Flags and counters are memory, too: words behind all that a program can have.
const FLAGS: u64 = 1 << 62;
const COUNTERS: u64 = 1 << 61;

/// Who follows what the workers do.
pub(crate) trait Watch {
    /// A worker touches memory, a flag or a counter.
    fn touch(&mut self, worker: u32, now: u64, access: &Access);
}

/// A worker cannot go on now.
struct Waits;

#[derive(Debug, Default)]
struct Lock {
    is_taken: bool,
    waiting: VecDeque<u32>,
}

#[derive(Debug, Default)]
struct Flag {
    value: u64,
    /// Each with the least value that it waits for.
    waiting: Vec<(u64, u32)>,
}

struct Schedule<'e> {
    /// What each worker has yet to do.
    scripts: Vec<Script<'e>>,
    /// Who can go on, and when.
    ready: BinaryHeap<Reverse<(u64, u32)>>,
    /// Who has come to the barrier.
    met: Vec<u32>,
    locks: FxHashMap<u32, Lock>,
    flags: FxHashMap<u32, Flag>,
}

/// Does what all workers did, in order of time; returns when the last one ends.
pub(crate) fn run(workers: &[Vec<Event>], watch: &mut impl Watch) -> Result<u64, Error> {
    let paces: Vec<_> = workers.iter().map(|events| paces(events)).collect();
    let scripts = workers.iter().zip(&paces);
    let mut schedule = Schedule {
        scripts: scripts
            .map(|(events, paces)| Script::new(events, paces))
            .collect(),
        ready: (0..workers.len())
            .map(|it| Reverse((0, it as u32)))
            .collect(),
        met: Vec::new(),
        locks: FxHashMap::default(),
        flags: FxHashMap::default(),
    };
    let mut end = 0;
    while let Some(Reverse((now, worker))) = schedule.ready.pop() {
        end = end.max(now);
        if let Some(next) = schedule.step(now, worker, watch) {
            schedule.ready.push(Reverse((next, worker)));
        }
    }
    let waiting = schedule.scripts.iter().filter(|it| !it.is_over()).count();
    match waiting {
        0 => Ok(end),
        _ => Err(Error::Stuck { waiting }),
    }
}

impl Schedule<'_> {
    /// Does the next thing that a worker did; returns when it goes on, unless it ends or waits for others.
    fn step(&mut self, now: u64, worker: u32, watch: &mut impl Watch) -> Option<u64> {
        let mut script = self.scripts[worker as usize].clone();
        let next = match script.next()? {
            Action::Touch(access, work) => {
                watch.touch(worker, now, &access);
                Some(now + work)
            }
            Action::Work(work) => Some(now + work),
            Action::Other(Event::Meet | Event::EndPhase) => {
                self.meet(now, worker);
                None
            }
            Action::Other(event) => {
                // Who has to wait looks again when it is woken.
                let touched = self.synchronise(now, worker, event).ok()?;
                touched.iter().for_each(|it| watch.touch(worker, now, it));
                Some(now)
            }
        };
        self.scripts[worker as usize] = script;
        next
    }

    /// Does something with others; returns which word that touches.
    fn synchronise(
        &mut self,
        now: u64,
        worker: u32,
        event: Event,
    ) -> Result<Option<Access>, Waits> {
        let word =
            |first, number: u32, writes| Some(Access::word(first + 8 * u64::from(number), writes));
        Ok(match event {
            Event::Race(at) => Some(Access::word(at, true)),
            Event::Count(counter, _) => word(COUNTERS, counter, true),
            Event::Raise(flag, value) => {
                self.raise(now, flag, value);
                word(FLAGS, flag, true)
            }
            Event::Await(flag, least) => {
                let state = self.flags.entry(flag).or_default();
                if state.value < least {
                    state.waiting.push((least, worker));
                    return Err(Waits);
                }
                word(FLAGS, flag, false)
            }
            Event::Lock(lock) => {
                let lock = self.locks.entry(lock).or_default();
                if std::mem::replace(&mut lock.is_taken, true) {
                    lock.waiting.push_back(worker);
                    return Err(Waits);
                }
                None
            }
            Event::Unlock(lock) => {
                let lock = self.locks.entry(lock).or_default();
                lock.is_taken = false;
                let woken = lock.waiting.pop_front();
                self.ready.extend(woken.map(|woken| Reverse((now, woken))));
                None
            }
            _ => None,
        })
    }

    fn raise(&mut self, now: u64, flag: u32, value: u64) {
        let state = self.flags.entry(flag).or_default();
        state.value = state.value.max(value);
        let reached = state.value;
        let woken = state.waiting.extract_if(.., |(least, _)| *least <= reached);
        let woken = woken.map(|(_, worker)| Reverse((now, worker)));
        self.ready.extend(woken);
    }

    /// The last one to come is the latest, as all is done in order of time.
    fn meet(&mut self, now: u64, worker: u32) {
        self.met.push(worker);
        if self.met.len() == self.scripts.len() {
            let all = self.met.drain(..);
            self.ready.extend(all.map(|worker| Reverse((now, worker))));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Who touches what.
    struct Order(Vec<(u32, u64)>);

    impl Watch for Order {
        fn touch(&mut self, worker: u32, _: u64, access: &Access) {
            self.0.push((worker, access.range.start));
        }
    }

    fn order(workers: &[Vec<Event>]) -> Result<Vec<(u32, u64)>, Error> {
        let mut order = Order(Vec::new());
        let end = run(workers, &mut order)?;
        assert!(end > 0, "work takes time");
        Ok(order.0)
    }

    #[test]
    fn barriers_locks_and_flags_put_workers_in_order() {
        let long = Event::Read(0, 5000);
        let first = vec![
            Event::Lock(1),
            long,
            Event::Write(1, 1),
            Event::Unlock(1),
            Event::Raise(2, 5),
            Event::EndPhase,
            Event::Write(2, 1),
            Event::EndPhase,
        ];
        let second = vec![
            Event::Read(7, 1),
            Event::Lock(1),
            Event::Write(3, 1),
            Event::Unlock(1),
            Event::Await(2, 5),
            Event::Write(4, 1),
            Event::EndPhase,
            Event::EndPhase,
        ];
        let order = order(&[first, second]).expect("they come to their end");
        let flag = FLAGS + 16;
        let first: Vec<_> = order.iter().filter(|it| it.0 == 0).map(|it| it.1).collect();
        let second: Vec<_> = order.iter().filter(|it| it.0 == 1).map(|it| it.1).collect();
        assert_eq!(first, [0, 4096, 1, flag, 2]);
        assert_eq!(second, [7, 3, flag, 4]);
        let place = |at| order.iter().position(|it| it.1 == at).expect("it is done");
        assert!(place(1) < place(3), "the lock: {order:?}");
        assert!(place(flag) < place(4), "the flag: {order:?}");
        assert!(place(4) < place(2), "the barrier: {order:?}");
    }

    #[test]
    fn who_waits_for_ever_is_told_of() {
        let wrong = [vec![Event::Await(1, 1), Event::EndPhase], vec![]];
        assert_eq!(order(&wrong), Err(Error::Stuck { waiting: 1 }));
    }
}
