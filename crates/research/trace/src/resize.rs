//! Adapts a trace to a different number of workers.
//!
//! With fewer workers, each new worker replays several adjacent recorded workers, one after another
//! within each barrier interval.
//!
//! With more workers, each recorded worker is split. Every extent of memory that it accessed in a
//! barrier interval is divided evenly, and its lock and counter operations are assigned
//! round-robin. The trace does not show which data the new workers would share, such as the halo
//! rows of a grid, so the result has less sharing than a real recording.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::ops::Range;

use plurix::team::Event;

use crate::{CACHE_LINE_BYTES, PAGE_BYTES, Trace};

impl Trace {
    /// Redistributes the trace's events over `count` workers.
    ///
    /// # Panics
    /// If `count` is 0.
    #[must_use]
    pub fn for_workers(self, count: usize) -> Self {
        assert!(count > 0, "at least one worker is required");
        let recorded = self.workers.len();
        let granularity = match self.is_page_granular {
            true => PAGE_BYTES,
            false => CACHE_LINE_BYTES,
        };
        let split = |(at, events): (usize, &Vec<Event>)| {
            let share_count = (at + 1) * count / recorded - at * count / recorded;
            split_worker(events, share_count, granularity as u64)
        };
        let workers = match count.cmp(&recorded) {
            Ordering::Less => merge_workers(&self.workers, count),
            Ordering::Equal => self.workers,
            Ordering::Greater => self.workers.iter().enumerate().flat_map(split).collect(),
        };
        Self { workers, ..self }
    }
}

fn is_barrier(event: &Event) -> bool {
    matches!(event, Event::Barrier | Event::EndPhase)
}

/// Splits a worker's events into barrier intervals, each paired with the barrier that ends it.
fn intervals(events: &[Event]) -> impl Iterator<Item = (&[Event], Option<Event>)> {
    events.split_inclusive(is_barrier).map(|it| match it {
        [before @ .., last] if is_barrier(last) => (before, Some(*last)),
        _ => (it, None),
    })
}

fn merge_workers(workers: &[Vec<Event>], count: usize) -> Vec<Vec<Event>> {
    let mut merged = vec![Vec::new(); count];
    let target = |recorded: usize| recorded * count / workers.len();
    let mut all: Vec<_> = workers.iter().map(|events| intervals(events)).collect();
    let mut flags = HashMap::new();
    loop {
        let current: Vec<_> = all.iter_mut().map(Iterator::next).collect();
        let Some(barrier) = current.iter().flatten().map(|(_, barrier)| *barrier).next() else {
            return merged;
        };
        // Split each worker's events after its last synchronization event, and emit all `early`
        // parts before any `late` part. The transactional model does not allow a worker to
        // synchronize after it has written outside a lock.
        let current = current.into_iter().map(Option::unwrap_or_default);
        let split = current.map(|(events, _)| split_at_last_sync(events));
        let (mut early, late): (Vec<_>, Vec<_>) = split.unzip();
        // Interleave the workers in a valid serial order, so that no merged worker waits for a flag
        // that it sets later.
        let mut progressed = true;
        while std::mem::take(&mut progressed) {
            for (recorded, events) in early.iter_mut().enumerate() {
                let done = take_until_flag(events, &mut flags);
                merged[target(recorded)].extend_from_slice(done);
                progressed |= !done.is_empty();
            }
        }
        for (recorded, (early, late)) in early.iter().zip(late).enumerate() {
            merged[target(recorded)].extend(early.iter().chain(late));
        }
        merged.iter_mut().for_each(|events| events.extend(barrier));
    }
}

/// Splits `events` after the last unlock or flag operation.
fn split_at_last_sync(events: &[Event]) -> (&[Event], &[Event]) {
    use Event::{SetFlag, Unlock, WaitFlag};
    let is_sync = |it: &Event| matches!(it, Unlock(_) | SetFlag(..) | WaitFlag(..));
    events.split_at(events.iter().rposition(is_sync).map_or(0, |at| at + 1))
}

/// Takes events up to the first wait for a flag that has not yet reached the awaited value.
fn take_until_flag<'e>(events: &mut &'e [Event], flags: &mut HashMap<u32, u64>) -> &'e [Event] {
    let is_enabled = |event: &&Event| match **event {
        Event::SetFlag(flag, value) => {
            let current = flags.entry(flag).or_default();
            *current = value.max(*current);
            true
        }
        Event::WaitFlag(flag, min) => flags.get(&flag).copied().unwrap_or(0) >= min,
        _ => true,
    };
    let done;
    (done, *events) = events.split_at(events.iter().take_while(is_enabled).count());
    done
}

/// Distributes the events of one recorded worker over several new workers.
struct Splitter {
    events: Vec<Vec<Event>>,
    /// The size of the blocks in which extents are measured, in bytes.
    granularity: u64,
    /// The recorded worker's compute time outside of locks so far, in microseconds.
    work: u64,
    /// The part of `work` that each new worker has received.
    assigned_work: Vec<u64>,
    /// The new worker that received the most recent lock or counter operation.
    current: usize,
}

impl Splitter {
    /// Appends a synchronization event to worker `target`, preceded by that worker's outstanding
    /// share of the compute time.
    fn push_sync(&mut self, target: usize, event: Event) {
        let due = (self.work + target as u64) / self.events.len() as u64;
        let work = due - std::mem::replace(&mut self.assigned_work[target], due);
        self.events[target].extend((work > 0).then_some(Event::Compute(work)));
        self.events[target].push(event);
    }

    fn push_to_all(&mut self, event: Event) {
        (0..self.events.len()).for_each(|target| self.push_sync(target, event));
    }

    /// Divides an access among the workers, each of which gets one chunk of the enclosing extent.
    fn push_access(
        &mut self,
        make: fn(u64, u64) -> Event,
        mut bytes: Range<u64>,
        extents: &[Range<u64>],
    ) {
        let granularity = self.granularity;
        let extent = &extents[extents.partition_point(|it| it.end <= bytes.start / granularity)];
        let (count, blocks) = (self.events.len() as u64, extent.end - extent.start);
        // If the extent has fewer blocks than there are workers, vary the first worker with the
        // extent's address. Otherwise, worker 0 would receive all small extents.
        let shift = if blocks < count { extent.start } else { 0 };
        while !bytes.is_empty() {
            let chunk = (bytes.start / granularity - extent.start) * count / blocks;
            let end = (extent.start + ((chunk + 1) * blocks).div_ceil(count)) * granularity;
            let end = end.min(bytes.end);
            self.events[((chunk + shift) % count) as usize]
                .push(make(bytes.start, end - bytes.start));
            bytes.start = end;
        }
    }
}

fn split_worker(events: &[Event], count: usize, granularity: u64) -> Vec<Vec<Event>> {
    let mut splitter = Splitter {
        events: vec![Vec::new(); count],
        granularity,
        work: 0,
        assigned_work: vec![0; count],
        current: 0,
    };
    let mut locks = 0_usize;
    for (interval, barrier) in intervals(events) {
        let extents = extents(interval, granularity);
        for &event in interval {
            match event {
                Event::Region(..) => splitter.events[0].push(event),
                // The trace does not show how the new workers would divide these.
                Event::Prefetch(..)
                | Event::Prefault
                | Event::Overwrite
                | Event::Changed { .. } => {}
                _ if locks > 0 => splitter.events[splitter.current].push(event),
                Event::Read(_, 0) | Event::Write(_, 0) => {}
                Event::Read(at, bytes) => {
                    splitter.push_access(Event::Read, at..at + bytes, &extents)
                }
                Event::Write(at, bytes) => {
                    splitter.push_access(Event::Write, at..at + bytes, &extents)
                }
                Event::Compute(work) => splitter.work += work,
                Event::WaitFlag(..) => splitter.push_to_all(event),
                Event::SetFlag(..) => splitter.push_sync(0, event),
                _ => {
                    splitter.current = (splitter.current + 1) % count;
                    splitter.push_sync(splitter.current, event);
                }
            }
            match event {
                Event::Lock(_) => locks += 1,
                Event::Unlock(_) => locks = locks.saturating_sub(1),
                _ => {}
            }
        }
        if let Some(barrier) = barrier {
            splitter.push_to_all(barrier);
        }
    }
    splitter.events
}

/// Returns the accessed memory as sorted, maximal ranges of blocks of `granularity` bytes.
fn extents(events: &[Event], granularity: u64) -> Vec<Range<u64>> {
    let blocks = events.iter().filter_map(|event| match *event {
        Event::Read(at, bytes @ 1..) | Event::Write(at, bytes @ 1..) => {
            Some(at / granularity..(at + bytes).div_ceil(granularity))
        }
        _ => None,
    });
    let mut extents: Vec<Range<u64>> = blocks.collect();
    extents.sort_unstable_by_key(|extent| extent.start);
    extents.dedup_by(|next, last| {
        let overlap = next.start <= last.end;
        if overlap {
            last.end = last.end.max(next.end);
        }
        overlap
    });
    extents
}

#[cfg(test)]
mod tests {
    use super::*;
    use Event::{Compute, EndPhase, Lock, Read, SetFlag, Unlock, WaitFlag, Write};

    fn resized(workers: &[&[Event]], count: usize) -> Vec<Vec<Event>> {
        let trace = Trace {
            bytes: 1 << 20,
            is_page_granular: false,
            workers: workers.iter().map(|events| events.to_vec()).collect(),
        };
        trace.for_workers(count).workers
    }

    #[test]
    fn merged_worker_sets_flags_before_waiting_for_them() {
        let first = [WaitFlag(1, 1), SetFlag(2, 1), Write(0, 8), EndPhase];
        let second = [SetFlag(1, 1), WaitFlag(2, 1), Write(8, 8), EndPhase];
        let flags = [SetFlag(1, 1), WaitFlag(1, 1), SetFlag(2, 1), WaitFlag(2, 1)];
        let both = [&flags[..], &[Write(0, 8), Write(8, 8), EndPhase]].concat();
        assert_eq!(resized(&[&first, &second], 1), [both]);
    }

    #[test]
    fn split_assigns_each_byte_and_lock_to_one_worker() {
        let locked = [Lock(4), Write(9000, 8), Compute(1), Unlock(4)];
        let unlocked = [Read(0, 100), Read(100, 156), Write(60, 100)];
        let recorded = [&locked[..], &unlocked, &[Compute(11), EndPhase]].concat();
        let [first, second] = &resized(&[&recorded], 2)[..] else {
            panic!("expected two workers");
        };
        assert_eq!(first[..3], [Read(0, 100), Read(100, 28), Write(60, 68)]);
        assert_eq!(first[3..], [Compute(5), EndPhase]);
        assert_eq!(second[..4], locked);
        assert_eq!(second[4..6], [Read(128, 128), Write(128, 32)]);
        assert_eq!(second[6..], [Compute(6), EndPhase]);
    }

    #[test]
    fn resize_preserves_bytes_work_and_barriers() {
        let worker = |at: u64| [Write(at * 5000, 5000), Compute(100), EndPhase].repeat(2);
        for count in [1, 2, 3, 4, 7, 500] {
            let workers = resized(&[&worker(0), &worker(1), &worker(2)], count);
            assert_eq!(workers.len(), count);
            let sum = |of: fn(&Event) -> u64| workers.iter().flatten().map(of).sum::<u64>();
            let bytes = sum(|it| if let Write(_, bytes) = it { *bytes } else { 0 });
            let work = sum(|it| if let Compute(work) = it { *work } else { 0 });
            assert_eq!((bytes, work), (30_000, 600));
            assert_eq!(sum(|it| is_barrier(it).into()), 2 * count as u64);
        }
    }
}
