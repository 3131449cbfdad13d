//! The same trace for another number of workers.
//!
//! *Fewer*: each does what some neighbours did, between two barriers one after the other. *More*: what one did between two barriers
//! is shared out. Each piece of memory that it touched there is cut into as many parts; locks and counters go round. What the new
//! workers would really need of each other, as the edges of a grid, no trace knows: they share less than if they were recorded.

use std::collections::HashMap;
use std::ops::Range;

use plurix::team::Event;

use super::Trace;
use super::player::{LINE_BYTES, PAGE_BYTES};

impl Trace {
    /// The same accesses, made by so many workers.
    ///
    /// # Panics
    /// If there are none.
    #[must_use]
    pub fn for_workers(self, count: usize) -> Self {
        assert!(count > 0, "somebody must do the work");
        let recorded = self.workers.len();
        let unit = if self.is_by_page {
            PAGE_BYTES
        } else {
            LINE_BYTES
        };
        let share = |(at, events): (usize, &Vec<Event>)| {
            let parts = (at + 1) * count / recorded - at * count / recorded;
            share_out(events, parts, unit as u64)
        };
        let workers = match count.cmp(&recorded) {
            std::cmp::Ordering::Less => join(&self.workers, count),
            std::cmp::Ordering::Equal => self.workers,
            std::cmp::Ordering::Greater => {
                self.workers.iter().enumerate().flat_map(share).collect()
            }
        };
        Self { workers, ..self }
    }
}

fn is_barrier(event: &Event) -> bool {
    matches!(event, Event::Meet | Event::EndPhase)
}

/// What a worker did from barrier to barrier, each time with the barrier.
fn stretches(events: &[Event]) -> impl Iterator<Item = (&[Event], Option<Event>)> {
    events
        .split_inclusive(is_barrier)
        .map(|stretch| match stretch {
            [before @ .., last] if is_barrier(last) => (before, Some(*last)),
            _ => (stretch, None),
        })
}

fn join(workers: &[Vec<Event>], count: usize) -> Vec<Vec<Event>> {
    let mut joined = vec![Vec::new(); count];
    let heir = |recorded: usize| recorded * count / workers.len();
    let mut all: Vec<_> = workers.iter().map(|events| stretches(events)).collect();
    let mut flags = HashMap::new();
    loop {
        let now: Vec<_> = all.iter_mut().map(Iterator::next).collect();
        let Some(barrier) = now.iter().flatten().map(|(_, barrier)| *barrier).next() else {
            return joined;
        };
        // All have to do with others before any goes on alone, as transactions need it.
        let split = now
            .into_iter()
            .map(|it| split_at_last_meeting(it.unwrap_or_default().0));
        let (mut early, late): (Vec<_>, Vec<_>) = split.unzip();
        // In an order in which all could have run on one processor, so that nobody waits for a flag that it raises later.
        let mut has_moved = true;
        while std::mem::take(&mut has_moved) {
            for (recorded, events) in early.iter_mut().enumerate() {
                let done = take_until_flag(events, &mut flags);
                joined[heir(recorded)].extend_from_slice(done);
                has_moved |= !done.is_empty();
            }
        }
        for (recorded, (early, late)) in early.iter().zip(late).enumerate() {
            joined[heir(recorded)].extend(early.iter().chain(late));
        }
        joined.iter_mut().for_each(|events| events.extend(barrier));
    }
}

/// Up to the last thing that a worker did with a lock or a flag, and the rest.
fn split_at_last_meeting(events: &[Event]) -> (&[Event], &[Event]) {
    let meets = |it: &Event| matches!(it, Event::Unlock(_) | Event::Raise(..) | Event::Await(..));
    events.split_at(events.iter().rposition(meets).map_or(0, |at| at + 1))
}

/// Takes events until one waits for a flag that is not so high.
fn take_until_flag<'e>(events: &mut &'e [Event], flags: &mut HashMap<u32, u64>) -> &'e [Event] {
    let can_happen = |event: &&Event| match **event {
        Event::Raise(flag, value) => {
            let now = flags.entry(flag).or_default();
            *now = value.max(*now);
            true
        }
        Event::Await(flag, least) => flags.get(&flag).copied().unwrap_or(0) >= least,
        _ => true,
    };
    let done;
    (done, *events) = events.split_at(events.iter().take_while(can_happen).count());
    done
}

/// The workers among which one's events are shared out.
struct Heirs {
    events: Vec<Vec<Event>>,
    /// Microseconds that the one has worked outside of locks, and those that each has got of them.
    work: u64,
    given: Vec<u64>,
    /// Who has the last lock or counter.
    turn: usize,
}

impl Heirs {
    /// One of them does something with others, once it has had its part of the work so far.
    fn meets(&mut self, heir: usize, event: Event) {
        let due = (self.work + heir as u64) / self.events.len() as u64;
        let work = due - std::mem::replace(&mut self.given[heir], due);
        self.events[heir].extend((work > 0).then_some(Event::Work(work)));
        self.events[heir].push(event);
    }

    fn all_meet(&mut self, event: Event) {
        (0..self.events.len()).for_each(|heir| self.meets(heir, event));
    }

    fn next_turn(&mut self) -> usize {
        self.turn = (self.turn + 1) % self.events.len();
        self.turn
    }

    /// Cuts an access where the parts of its `piece` end, which is counted in units.
    fn touch(
        &mut self,
        make: fn(u64, u64) -> Event,
        mut bytes: Range<u64>,
        piece: &Range<u64>,
        unit: u64,
    ) {
        let (parts, units) = (self.events.len() as u64, piece.end - piece.start);
        // Else the first one had all that is small.
        let shift = if units < parts { piece.start } else { 0 };
        while !bytes.is_empty() {
            let part = (bytes.start / unit - piece.start) * parts / units;
            let end = (piece.start + ((part + 1) * units).div_ceil(parts)) * unit;
            let end = end.min(bytes.end);
            self.events[((part + shift) % parts) as usize]
                .push(make(bytes.start, end - bytes.start));
            bytes.start = end;
        }
    }
}

fn share_out(events: &[Event], parts: usize, unit: u64) -> Vec<Vec<Event>> {
    let mut heirs = Heirs {
        events: vec![Vec::new(); parts],
        work: 0,
        given: vec![0; parts],
        turn: 0,
    };
    let mut locks = 0_usize;
    for (stretch, barrier) in stretches(events) {
        let pieces = pieces(stretch, unit);
        let piece = |at: u64| &pieces[pieces.partition_point(|piece| piece.end <= at / unit)];
        for &event in stretch {
            match event {
                _ if locks > 0 => heirs.events[heirs.turn].push(event),
                Event::Read(_, 0) | Event::Write(_, 0) => {}
                Event::Read(at, bytes) => heirs.touch(Event::Read, at..at + bytes, piece(at), unit),
                Event::Write(at, bytes) => {
                    heirs.touch(Event::Write, at..at + bytes, piece(at), unit)
                }
                Event::Work(work) => heirs.work += work,
                Event::Await(..) => heirs.all_meet(event),
                Event::Raise(..) => heirs.meets(0, event),
                _ => {
                    let heir = heirs.next_turn();
                    heirs.meets(heir, event);
                }
            }
            match event {
                Event::Lock(_) => locks += 1,
                Event::Unlock(_) => locks = locks.saturating_sub(1),
                _ => {}
            }
        }
        barrier
            .into_iter()
            .for_each(|barrier| heirs.all_meet(barrier));
    }
    heirs.events
}

/// The units of memory that are touched, ascending, in as few ranges as can be.
fn pieces(events: &[Event], unit: u64) -> Vec<Range<u64>> {
    let units = events.iter().filter_map(|event| match *event {
        Event::Read(at, bytes @ 1..) | Event::Write(at, bytes @ 1..) => {
            Some(at / unit..(at + bytes).div_ceil(unit))
        }
        _ => None,
    });
    let mut pieces: Vec<Range<u64>> = units.collect();
    pieces.sort_unstable_by_key(|piece| piece.start);
    pieces.dedup_by(|next, last| {
        let overlap = next.start <= last.end;
        if overlap {
            last.end = last.end.max(next.end);
        }
        overlap
    });
    pieces
}

#[cfg(test)]
mod tests {
    use super::*;
    use Event::{Await, EndPhase, Lock, Raise, Read, Unlock, Work, Write};

    fn resized(workers: &[&[Event]], count: usize) -> Vec<Vec<Event>> {
        let trace = Trace {
            bytes: 1 << 20,
            is_by_page: false,
            workers: workers.iter().map(|events| events.to_vec()).collect(),
        };
        trace.for_workers(count).workers
    }

    #[test]
    fn who_plays_several_waits_for_no_flag_that_it_raises_later() {
        let first = [Await(1, 1), Raise(2, 1), Write(0, 8), EndPhase];
        let second = [Raise(1, 1), Await(2, 1), Write(8, 8), EndPhase];
        let both = [
            Raise(1, 1),
            Await(1, 1),
            Raise(2, 1),
            Await(2, 1),
            Write(0, 8),
            Write(8, 8),
            EndPhase,
        ];
        assert_eq!(resized(&[&first, &second], 1), [both]);
    }

    #[test]
    fn each_byte_and_each_lock_goes_to_one_of_several() {
        let locked = [Lock(4), Write(9000, 8), Work(1), Unlock(4)];
        let alone = [
            Read(0, 100),
            Read(100, 156),
            Write(60, 100),
            Work(11),
            EndPhase,
        ];
        let [first, second] = &resized(&[&[&locked[..], &alone].concat()], 2)[..] else {
            panic!("there are two");
        };
        assert_eq!(
            *first,
            [
                Read(0, 100),
                Read(100, 28),
                Write(60, 68),
                Work(5),
                EndPhase
            ]
        );
        assert_eq!(second[..4], locked);
        assert_eq!(
            second[4..],
            [Read(128, 128), Write(128, 32), Work(6), EndPhase]
        );
    }

    #[test]
    fn any_number_does_all_and_meets_as_often() {
        let worker = |at: u64| [Write(at * 5000, 5000), Work(100), EndPhase].repeat(2);
        for count in [1, 2, 3, 4, 7, 500] {
            let workers = resized(&[&worker(0), &worker(1), &worker(2)], count);
            assert_eq!(workers.len(), count);
            let sum = |of: fn(&Event) -> u64| workers.iter().flatten().map(of).sum::<u64>();
            assert_eq!(
                sum(|it| if let Write(_, bytes) = it { *bytes } else { 0 }),
                30_000
            );
            assert_eq!(sum(|it| if let Work(work) = it { *work } else { 0 }), 600);
            assert_eq!(sum(|it| is_barrier(it).into()), 2 * count as u64);
        }
    }
}
