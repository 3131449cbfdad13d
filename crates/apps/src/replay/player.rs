//! The player: each worker does what one of the recorded ones did, phase by phase. Of memory it
//! reads a byte of each line that the program was lent, and changes one of each that it was lent to be changed.

use std::ops::Range;

use plurix::Result;
use plurix::team::{Event, Program, Region, Setup, Turn, Worker};

use super::Replay;

pub(super) const LINE_BYTES: usize = 64;
pub(super) const PAGE_BYTES: usize = 4096;

/// What a recorded worker has of the memory.
#[derive(Clone, Copy)]
struct Share {
    memory: Region<u8>,
    /// Of each page only this line, where nobody knows what was touched of it: others may have touched the same page at the
    /// same time, and not the same bytes.
    line: Option<usize>,
}

impl Share {
    fn ranges(self, at: u64, bytes: u64) -> impl Iterator<Item = Range<usize>> {
        let all = at as usize..(at + bytes) as usize;
        let step = self.line.map_or(all.len().max(1), |_| PAGE_BYTES);
        all.clone().step_by(step).map(move |first| match self.line {
            Some(line) => first + line * LINE_BYTES..first + (line + 1) * LINE_BYTES,
            None => all.clone(),
        })
    }
}

impl Program for Replay {
    type Data = Region<u8>;
    /// How many events all workers have played.
    type Output = u64;

    fn setup(&self, setup: &mut Setup<'_, '_>) -> Result<Region<u8>> {
        setup.region(self.trace.bytes as usize)
    }

    fn phase(&self, worker: &mut Worker<'_>, memory: &Region<u8>, phase: u64) -> Result<Turn<u64>> {
        let events = &self.trace.workers[worker.index()];
        if phase == self.trace.phases() {
            return Ok(Turn::Done(
                worker.reduce(events.len() as u64, |a, b| a + b)?,
            ));
        }
        let line = worker.index() % (PAGE_BYTES / LINE_BYTES);
        let share = Share {
            memory: *memory,
            line: self.trace.is_by_page.then_some(line),
        };
        let mut phases = events.split(|event| *event == Event::EndPhase);
        play(
            worker,
            share,
            phases.nth(phase as usize).unwrap_or_default(),
        )?;
        Ok(Turn::Next)
    }
}

/// Plays what one worker did in a phase.
fn play(worker: &mut Worker<'_>, share: Share, events: &[Event]) -> Result<()> {
    let mut events = events;
    while let [event, rest @ ..] = events {
        events = rest;
        match *event {
            Event::Lock(lock) => {
                let end = rest.iter().position(|event| *event == Event::Unlock(lock));
                let (held, behind) = rest.split_at(end.unwrap_or(rest.len()));
                events = behind.get(1..).unwrap_or_default();
                worker.atomically(lock, |worker| {
                    held.iter()
                        .try_for_each(|event| touch(worker, share, event))?;
                    Ok(0_u8)
                })?;
            }
            Event::Meet => worker.barrier()?,
            Event::Raise(flag, value) => worker.raise(flag, value)?,
            Event::Await(flag, least) => worker.wait_raised(flag, least)?,
            ref event => touch(worker, share, event)?,
        }
    }
    Ok(())
}

/// Does what needs nobody else.
fn touch(worker: &Worker<'_>, share: Share, event: &Event) -> Result<()> {
    match *event {
        Event::Read(at, bytes) => {
            for range in share.ranges(at, bytes) {
                let lent = worker.read(share.memory, range)?;
                let lines = lent.iter().step_by(LINE_BYTES).copied();
                std::hint::black_box(lines.fold(0, u8::wrapping_add));
            }
        }
        Event::Write(at, bytes) => {
            for range in share.ranges(at, bytes) {
                let mut lent = worker.write(share.memory, range)?;
                let lines = lent.iter_mut().step_by(LINE_BYTES);
                lines.for_each(|byte| *byte = byte.wrapping_add(1));
            }
        }
        // Where workers cannot race, a counter of the team is the same to the others.
        Event::Race(at) => drop(worker.fetch_add(at as u32, 1)?),
        Event::Count(counter, value) => drop(worker.fetch_add(counter, value)?),
        Event::Lock(_) | Event::Raise(..) | Event::Await(..) | Event::Meet => {
            let why = "it takes a lock, or waits, while it has another lock: that is not played";
            return Err(worker.abort(why));
        }
        Event::EndPhase | Event::Unlock(_) | Event::Work(_) => {}
    }
    Ok(())
}
