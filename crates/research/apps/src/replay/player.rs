//! Replays a trace phase by phase, with one worker per event stream. For each recorded access, the
//! worker reads or increments one byte per cache line.

use std::ops::Range;

use plurix::Result;
use plurix::team::{Event, Phase, Program, Region, Setup, Worker};
use plurix_trace::{CACHE_LINE_BYTES, PAGE_BYTES};

use super::Replay;

/// The shared memory as one replaying worker accesses it.
#[derive(Clone, Copy)]
struct WorkerMemory {
    region: Region<u8>,
    /// For a page-granular trace, the only cache line of each page that this worker accesses.
    /// Recorded workers may have used disjoint bytes of a page concurrently, so replaying the whole
    /// page would introduce data races.
    cache_line: Option<usize>,
}

impl WorkerMemory {
    fn ranges(self, offset: u64, bytes: u64) -> impl Iterator<Item = Range<usize>> {
        let all = offset as usize..(offset + bytes) as usize;
        let step = self.cache_line.map_or(all.len().max(1), |_| PAGE_BYTES);
        let cache_line = |first: usize| first..first + CACHE_LINE_BYTES;
        let starts = all.clone().step_by(step);
        starts.map(move |first| match self.cache_line {
            Some(line) => cache_line(first + line * CACHE_LINE_BYTES),
            None => all.clone(),
        })
    }
}

impl Replay {
    fn phase_ends(&self) -> &[Vec<usize>] {
        let ends = |events: &Vec<Event>| {
            Vec::from_iter((0..events.len()).filter(|it| events[*it] == Event::EndPhase))
        };
        (self.phase_ends).get_or_init(|| self.trace.workers.iter().map(ends).collect())
    }
}

impl Program for Replay {
    type Data = Region<u8>;
    /// The total number of replayed events.
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u8>> {
        setup.region(self.trace.bytes as usize)
    }

    fn phase(
        &self,
        worker: &mut Worker<'_>,
        region: &Region<u8>,
        phase: u64,
    ) -> Result<Phase<u64>> {
        let events = &self.trace.workers[worker.index()];
        if phase == self.phase_ends()[0].len() as u64 {
            let total = worker.reduce(events.len() as u64, |a, b| a + b)?;
            return Ok(Phase::Done(total));
        }
        let line = worker.index() % (PAGE_BYTES / CACHE_LINE_BYTES);
        let memory = WorkerMemory {
            region: *region,
            cache_line: self.trace.is_page_granular.then_some(line),
        };
        let ends = &self.phase_ends()[worker.index()];
        let start = phase.checked_sub(1).map_or(0, |it| ends[it as usize] + 1);
        play_phase(worker, memory, &events[start..ends[phase as usize]])?;
        Ok(Phase::Continue)
    }
}

/// Replays one worker's events for one phase.
fn play_phase(worker: &mut Worker<'_>, memory: WorkerMemory, mut events: &[Event]) -> Result<()> {
    while let [event, rest @ ..] = events {
        events = rest;
        match *event {
            Event::Lock(lock) => {
                let end = rest.iter().position(|event| *event == Event::Unlock(lock));
                let (held, tail) = rest.split_at(end.unwrap_or(rest.len()));
                events = tail.get(1..).unwrap_or_default();
                worker.atomically(lock, |worker| {
                    held.iter()
                        .try_for_each(|event| play_access(worker, memory, event))?;
                    Ok(0_u8)
                })?;
            }
            Event::Barrier => worker.barrier()?,
            Event::SetFlag(flag, value) => worker.set_flag(flag, value)?,
            Event::WaitFlag(flag, min) => worker.wait_flag(flag, min)?,
            ref event => play_access(worker, memory, event)?,
        }
    }
    Ok(())
}

/// Replays an event that does not block on other workers. Fails on a lock, flag or barrier event.
fn play_access(worker: &Worker<'_>, memory: WorkerMemory, event: &Event) -> Result<()> {
    match *event {
        Event::Read(offset, bytes) => {
            for range in memory.ranges(offset, bytes) {
                let slice = worker.read(memory.region, range)?;
                let lines = slice.iter().step_by(CACHE_LINE_BYTES).copied();
                std::hint::black_box(lines.fold(0, u8::wrapping_add));
            }
        }
        Event::Write(offset, bytes) => {
            for range in memory.ranges(offset, bytes) {
                let mut slice = worker.write(memory.region, range)?;
                let lines = slice.iter_mut().step_by(CACHE_LINE_BYTES);
                lines.for_each(|byte| *byte = byte.wrapping_add(1));
            }
        }
        // Not every consistency model permits data races, so replay a racy access as an increment
        // of a team counter.
        Event::RacyAccess(offset) => drop(worker.fetch_add(offset as u32, 1)?),
        Event::FetchAdd(counter, value) => drop(worker.fetch_add(counter, value)?),
        Event::Lock(_) | Event::SetFlag(..) | Event::WaitFlag(..) | Event::Barrier => {
            let reason =
                "cannot replay a trace that acquires a lock or synchronizes while holding a lock";
            return Err(worker.abort(reason));
        }
        Event::Prefetch(offset, bytes) => {
            worker.prefetch(memory.region, offset as usize..(offset + bytes) as usize)?;
        }
        Event::EndPhase | Event::Unlock(_) | Event::Compute(_) => {}
        Event::Region(..) | Event::Prefault | Event::Overwrite | Event::Changed { .. } => {}
    }
    Ok(())
}
