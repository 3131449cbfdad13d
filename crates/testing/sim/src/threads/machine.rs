//! The processors and page tables of all nodes. Threads can run before each call to [`Frames`].

use std::collections::BTreeMap;
use std::ops::Range;

use plurix_coherence::{Access, Contents, Frames, Micros, Outcome, PAGE_BYTES, Pages, Phase};

use super::history::History;
use super::program::{BARRIER, DATA, Operation, word_index};
use crate::oracle::{Result, Violation, require};
use crate::{CoveragePoint, Random, RunStats};

const ORACLE: &str = "page tables";

/// The two words of a page, as indices of versions in the [`History`].
pub(super) type Page = [usize; 2];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    /// Executes its next operation at this time.
    Running(Micros),
    /// Waits for the page at an address. The flag is set once the node has seen the fault.
    Faulting(u64, Access, bool),
    /// Has made a system call that the node has not seen yet.
    Trapped,
    /// Waits for the page of a futex.
    Fetching,
    /// Waits for the result of a system call.
    Calling,
    /// Waits at the barrier among the nodes.
    Synchronizing,
    #[default]
    Stopped,
}

#[derive(Debug, Default)]
pub(super) struct Thread {
    pub(super) node: usize,
    pub(super) state: State,
    pub(super) program: Vec<Operation>,
    pub(super) position: usize,
    /// The phase at which it has arrived.
    pub(super) phase: Phase,
    /// The value of the barrier's counter that it waits for.
    pub(super) target: u64,
    /// The address and the expected value of its latest futex wait.
    pub(super) futex: (u64, u64),
    /// Whether a sample has found the thread in a spin loop since its latest fault or call.
    pub(super) is_spinning: bool,
}

#[derive(Debug, Default)]
pub(super) struct Host {
    pub(super) frames: BTreeMap<u64, (Access, Page)>,
    pub(super) logical_time: u64,
    /// When the node's event loop runs next.
    pub(super) due: Option<Micros>,
}

pub(super) struct Machine {
    pub(super) now: Micros,
    pub(super) random: Random,
    pub(super) stats: RunStats,
    pub(super) history: History,
    pub(super) threads: Vec<Thread>,
    pub(super) hosts: Vec<Host>,
    /// The node to which calls to [`Frames`] apply.
    pub(super) node: usize,
    pub(super) logical_time: u64,
    /// Set while the current node receives data that its threads have not been able to access yet.
    pub(super) is_learning: bool,
    /// When a thread has last completed an operation.
    pub(super) progressed_at: Micros,
}

impl Machine {
    pub(super) fn cover(&mut self, point: CoveragePoint, is_reached: bool) {
        self.stats.cover_if(is_reached, point);
    }

    /// Returns a logical time that is later than all previous ones.
    pub(super) fn tick(&mut self) -> u64 {
        self.logical_time += 1;
        self.logical_time
    }

    /// Gives the current node a new logical time if it [is learning](Self::is_learning).
    pub(super) fn learn(&mut self) {
        if std::mem::take(&mut self.is_learning) {
            self.hosts[self.node].logical_time = self.tick();
        }
    }

    /// Executes the next operation of a running thread.
    pub(super) fn step(&mut self, id: usize) -> Result<()> {
        let thread = &self.threads[id];
        let (node, operation) = (thread.node, thread.program.get(thread.position).copied());
        let (address, pages, access) = match operation {
            Some(Operation::Access(address, pages, access)) => (address, pages, access),
            Some(Operation::Lock(address, _) | Operation::Unlock(address)) => {
                (address, 1, Access::Write)
            }
            Some(Operation::Arrive) => (BARRIER, 1, Access::Write),
            Some(Operation::Await(_) | Operation::Meet(_)) => (BARRIER, 1, Access::Read),
            Some(Operation::Compute(time)) => return self.complete(id, 1, time),
            Some(Operation::Wake(..) | Operation::Call(..)) => {
                return self.trap(id, State::Trapped);
            }
            Some(Operation::Synchronize(phase)) => {
                self.threads[id].phase = phase;
                return self.trap(id, State::Synchronizing);
            }
            None => return self.trap(id, State::Stopped),
        };
        let mut words = (0..pages).map(|it| address + it * PAGE_BYTES);
        let frames = &self.hosts[node].frames;
        let is_denied = |it: &u64| frames.get(&(it & !DATA)).is_none_or(|it| it.0 < access);
        if let Some(address) = words.clone().find(is_denied) {
            return self.trap(id, State::Faulting(address, access, false));
        }
        let change = |old| match operation {
            Some(Operation::Lock(..)) => 1,
            Some(Operation::Unlock(_)) => 0,
            _ => old + 1,
        };
        let change = (access == Access::Write).then_some(change);
        let old = words.try_fold(0, |_, it| self.access(node, it, change))?;
        let count = self.threads.len() as u64;
        let spins = match operation {
            Some(Operation::Lock(_, spins)) if old != 0 => spins,
            Some(Operation::Await(spins)) if old < self.threads[id].target => spins,
            Some(Operation::Meet(false)) if old % count == 0 => false,
            Some(Operation::Arrive) => {
                self.threads[id].target = (old + 1).next_multiple_of(count);
                return self.complete(id, 1 + usize::from((old + 1) % count != 0), 0);
            }
            _ => return self.complete(id, 1, 0),
        };
        self.threads[id].futex = (address, old);
        if !spins {
            return self.trap(id, State::Trapped);
        }
        let state = State::Running(self.now + self.random.log_uniform(2..200));
        self.threads[id].state = state;
        if !self.threads[id].is_spinning && self.random.chance(20) {
            self.threads[id].is_spinning = true;
            return self.trap(id, state);
        }
        Ok(())
    }

    /// Loads a word from a node's frames, applies `change` atomically, and returns the old value.
    pub(super) fn access(
        &mut self,
        node: usize,
        address: u64,
        change: Option<impl FnOnce(u64) -> u64>,
    ) -> Result<u64> {
        let host = &mut self.hosts[node];
        let frames = &mut host.frames;
        let time = host.logical_time;
        let index = &mut frame(frames, address & !DATA)?.1[word_index(address)];
        let is_outdated = *index != self.history.latest(address);
        let old = match change {
            Some(change) => self.history.update(address, index, time, change),
            None => self.history.load(address, *index, time),
        };
        self.cover(CoveragePoint::OutdatedRead, is_outdated);
        old
    }

    /// Lets a thread continue `count` operations further on, after computing for `time`.
    pub(super) fn complete(&mut self, id: usize, count: usize, time: Micros) -> Result<()> {
        self.threads[id].position += count;
        self.threads[id].state = State::Running(self.now + time + self.random.log_uniform(1..8));
        if count > 0 {
            self.progressed_at = self.now;
        }
        Ok(())
    }

    /// Returns how many operations the `outcome` of a futex call completes. Checks that all threads
    /// have reached a barrier that has opened.
    pub(super) fn progress(&mut self, id: usize, outcome: Outcome) -> Result<usize> {
        let meetings = |it: &Thread| {
            let reached = it.program.iter().take(it.position + 1);
            let meetings = reached.filter(|it| matches!(it, Operation::Meet(_)));
            meetings.count()
        };
        let is_managed = matches!(outcome, Outcome::Woken { is_managed, .. } if is_managed);
        self.cover(CoveragePoint::WaiterWoken, is_managed);
        self.cover(CoveragePoint::ArrivalRefused, outcome == Outcome::Refused);
        Ok(match outcome {
            Outcome::Passed { .. } => {
                let own = meetings(&self.threads[id]);
                if self.threads.iter().any(|it| meetings(it) < own) {
                    return Err(Violation::new("barrier", format_args!("{id} passes early")));
                }
                4
            }
            Outcome::Woke(_) => 1,
            _ => 0,
        })
    }

    /// Changes the state of a thread, and schedules its node's event loop.
    fn trap(&mut self, id: usize, state: State) -> Result<()> {
        self.threads[id].state = state;
        let time = self.now + self.random.below(10);
        let due = &mut self.hosts[self.threads[id].node].due;
        *due = Some(due.map_or(time, |it| it.min(time)));
        Ok(())
    }

    /// Runs some of the current node's threads for one operation, and returns the node's frames.
    fn interleave(&mut self) -> Result<&mut BTreeMap<u64, (Access, Page)>> {
        for id in 0..self.threads.len() {
            let Thread { node, state, .. } = self.threads[id];
            let is_ready = matches!(state, State::Running(at) if at < self.now + 10);
            if node == self.node && is_ready && self.random.chance(50) {
                self.step(id)?;
            }
        }
        Ok(&mut self.hosts[self.node].frames)
    }

    /// Wakes the threads of the current node that wait for `pages`.
    fn wake(&mut self, pages: Pages) {
        self.learn();
        for thread in self.threads.iter_mut().filter(|it| it.node == self.node) {
            if matches!(thread.state, State::Faulting(at, ..) if Pages::at(at).overlap(pages) != 0)
            {
                thread.state = State::Running(self.now + self.random.log_uniform(1..40));
            }
        }
    }
}

impl Frames for Machine {
    type Error = Violation;

    fn install(&mut self, range: Range<u64>, bytes: &[u8], access: Access) -> Result<()> {
        let frames = self.interleave()?;
        for (address, page) in decode((range.clone(), bytes)) {
            let old = frames.insert(address, (access, page));
            require!(old.is_none(), "page {address:#x} is installed twice");
        }
        Pages::covering(range).for_each(|it| self.wake(it));
        Ok(())
    }

    fn protect(&mut self, pages: Pages, access: Access) -> Result<()> {
        let frames = self.interleave()?;
        for address in pages.addresses() {
            frame(frames, address)?.0 = access;
        }
        if access == Access::Write {
            self.wake(pages);
        }
        Ok(())
    }

    fn read(&mut self, pages: Pages) -> Result<Contents> {
        let frames = self.interleave()?;
        encode(pages, |address| frame(frames, address).map(|it| it.1))
    }

    fn evict(&mut self, pages: Pages) -> Result<()> {
        let frames = self.interleave()?;
        pages.addresses().for_each(|it| _ = frames.remove(&it));
        Ok(())
    }

    fn mapping(&self, _address: u64) -> Range<u64> {
        0..1600 * PAGE_BYTES
    }
}

fn frame<T>(frames: &mut BTreeMap<u64, T>, address: u64) -> Result<&mut T> {
    let absent = || Violation::new(ORACLE, format_args!("page {address:#x} is absent"));
    frames.get_mut(&address).ok_or_else(absent)
}

pub(super) fn encode(pages: Pages, mut read: impl FnMut(u64) -> Result<Page>) -> Result<Contents> {
    let mut bytes = vec![0; pages.bytes()];
    for (address, page) in pages.addresses().zip(bytes.chunks_mut(PAGE_BYTES as usize)) {
        page[..16].copy_from_slice(read(address)?.map(usize::to_le_bytes).as_flattened());
    }
    Ok(Contents::new(pages, bytes))
}

pub(super) fn decode((range, bytes): (Range<u64>, &[u8])) -> impl Iterator<Item = (u64, Page)> {
    let words = |page: &[u8]| [0, 1].map(|it| usize::from_le_bytes(page.as_chunks().0[it]));
    let size = PAGE_BYTES as usize;
    range.step_by(size).zip(bytes.chunks(size).map(words))
}
