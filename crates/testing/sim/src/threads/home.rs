//! Drives the cache of memory in the same way as `distributed/home` in `plurix-checkpointer`.

use std::collections::BTreeMap;
use std::ops::Range;

use plurix_coherence::{
    Access, Cache, Claim, Contents, Frames, Invalidation, MEMORY, Micros, NodeId, NodeState,
    Outcome, Ownership, PAGE_BYTES, Pages, PinId, Waiter,
};

use super::history::History;
use super::machine::{Page, decode, encode};
use super::program::{DATA, word_index};
use super::{Message, World};
use crate::CoveragePoint;
use crate::oracle::{Result, Violation};

/// Pages by address.
type PageMap = BTreeMap<u64, Page>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Distributed,
    /// Waits for this many nodes to stop. The flag selects gathering instead of a checkpoint.
    Stopping(bool, usize),
    Freezing,
    Gathering(PinId),
}

/// A system call in progress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    address: u64,
    pages: u64,
    claim: Claim,
    pin: Option<PinId>,
    is_pinned: bool,
    /// When the call starts, is cancelled or completes.
    pub(super) due: Option<Micros>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Checkpoint {
    pub(super) memory: PageMap,
    pub(super) history: History,
    /// The position, the phase and the barrier's target of each thread.
    pub(super) positions: Vec<(usize, plurix_coherence::Phase, u64)>,
}

/// The process's own address space. It frees the pages that it gives away.
#[derive(Debug, Default)]
pub(super) struct Memory {
    pub(super) pages: PageMap,
    /// The pages that a call has replaced, and that are being discarded on the nodes.
    replaced: Vec<Range<u64>>,
}

impl Frames for Memory {
    type Error = Violation;

    fn install(&mut self, range: Range<u64>, bytes: &[u8], _: Access) -> Result<()> {
        self.pages.extend(decode((range, bytes)));
        Ok(())
    }

    fn protect(&mut self, _: Pages, _: Access) -> Result<()> {
        Ok(())
    }

    fn read(&mut self, pages: Pages) -> Result<Contents> {
        let read = |it| Ok(self.pages.get(&it).copied().unwrap_or_default());
        encode(pages, read)
    }

    fn evict(&mut self, pages: Pages) -> Result<()> {
        let is_replaced = |address: &u64| self.replaced.iter().any(|it| it.contains(address));
        let freed = Vec::from_iter(pages.addresses().filter(|it| !is_replaced(it)));
        freed.iter().for_each(|it| _ = self.pages.remove(it));
        Ok(())
    }

    fn mapping(&self, _: u64) -> Range<u64> {
        0..0
    }

    /// Every fourth page stands for that of a file.
    fn unneeded(&self, pages: Pages) -> u64 {
        pages.mask & 0x7777_7777_7777_7777
    }
}

#[derive(Debug, Default)]
pub(super) struct Home {
    pub(super) phase: Phase,
    pub(super) memory: Memory,
    pub(super) calls: BTreeMap<usize, Call>,
    /// When the cache has more work.
    pub(super) due: Option<Micros>,
    cache: Cache,
    /// The futex waits of the stopped threads, and the waits that the stopped nodes have ended.
    waits: (Vec<Waiter>, Vec<(Waiter, Outcome)>),
    /// The first round of the caches, and the current one.
    rounds: (u64, u64),
    owners: Vec<Ownership>,
    /// The checkpoint that is being saved, and the number of nodes that still send its pages.
    saving: Option<(Checkpoint, usize)>,
}

impl Home {
    /// Returns whether no checkpoint or gathering is in progress.
    pub(super) fn is_quiet(&self) -> bool {
        self.phase == Phase::Distributed && self.saving.is_none()
    }
}

impl Call {
    fn range(self) -> Range<u64> {
        self.address - DATA..self.address - DATA + self.pages * PAGE_BYTES
    }

    fn is_updating(&self) -> bool {
        self.claim == Claim::Discard && self.pin.is_some()
    }
}

/// Checks that `memory` has the latest version of a word.
fn check(oracle: &'static str, memory: &PageMap, history: &History, address: u64) -> Result<()> {
    let page = memory.get(&(address & !DATA));
    let index = page.map_or(0, |it| it[word_index(address)]);
    if index == history.latest(address) {
        return Ok(());
    }
    let what = format_args!("it has the old version {index} of {address:#x}");
    Err(Violation::new(oracle, what))
}

impl World {
    /// Starts the stopped threads, with new caches if `is_new` is set.
    pub(super) fn start_round(&mut self, is_new: bool) {
        let home = &mut self.home;
        home.rounds.1 += 1;
        if is_new {
            (home.cache, home.rounds.0) =
                (Cache::new(MEMORY, Invalidation::Immediate), home.rounds.1);
        }
        home.cache.thaw();
        home.phase = Phase::Distributed;
        let phase = self.machine.threads.iter().map(|it| it.phase).min();
        let start = Message::Start(home.rounds.1, phase.unwrap_or(0), is_new);
        self.broadcast(&start);
    }

    pub(super) fn receive_at_home(&mut self, node: NodeId, message: Message) -> Result<()> {
        let (home, now) = (&mut self.home, self.machine.now);
        match (message, &mut home.phase) {
            (Message::Pages(round, message), _) if round >= home.rounds.0 => {
                home.cache.receive(&mut home.memory, node, message, now)?;
            }
            (Message::Call(id, address, pages, claim), _) => {
                let call = Call {
                    address,
                    pages,
                    claim,
                    pin: None,
                    is_pinned: false,
                    due: Some(now),
                };
                home.calls.insert(id, call);
            }
            (Message::Stopped(waiters, ended), Phase::Stopping(_, nodes)) => {
                *nodes -= 1;
                home.waits.0.extend(waiters);
                home.waits.1.extend(ended);
            }
            (Message::Owned(owned), _) => home.owners.push(owned),
            (Message::Saved(pages), _) => return self.on_saved(node, pages),
            _ => {}
        }
        Ok(())
    }

    /// Starts, cancels or completes the system call of a thread.
    pub(super) fn advance_call(&mut self, id: usize) -> Result<()> {
        let (mut call, random) = (self.home.calls[&id], &mut self.machine.random);
        let later = self.machine.now + random.log_uniform(1..1000);
        let may_cancel = random.chance(30);
        let (cache, is_discard) = (&mut self.home.cache, call.claim == Claim::Discard);
        match call.pin {
            None if is_discard && cache.is_requested(call.range()) => call.due = Some(later),
            None if is_discard => {
                let pages =
                    Vec::from_iter(cache.not_exclusive(call.range()).map(|it| (it, call.claim)));
                (call.pin, call.due) = (Some(cache.pin(pages)), None);
                self.home.memory.replaced.push(call.range());
                self.execute(call.address, call.pages, call.claim)?;
            }
            None => {
                let pages = Pages::covering(call.range()).map(|it| (it, call.claim));
                (call.pin, call.due) = (Some(cache.pin(pages)), may_cancel.then_some(later));
            }
            Some(pin)
                if !call.is_pinned
                    || (!is_discard && may_cancel && cache.is_pin_contended(pin)) =>
            {
                cache.unpin(pin);
                (self.machine).cover(CoveragePoint::PinCancelled, !call.is_pinned);
                (call.pin, call.is_pinned, call.due) = (None, false, Some(later));
            }
            Some(pin) => {
                cache.unpin(pin);
                self.home.calls.remove(&id);
                self.home.memory.replaced.retain(|it| *it != call.range());
                let node = self.machine.threads[id].node as NodeId;
                self.send(MEMORY, node, Message::Return(id));
                let claim = (!is_discard).then_some(call.claim);
                return claim.map_or(Ok(()), |it| self.execute(call.address, call.pages, it));
            }
        }
        self.home.calls.insert(id, call);
        Ok(())
    }

    /// Accesses the word at `address` in consecutive pages of memory.
    fn execute(&mut self, address: u64, pages: u64, claim: Claim) -> Result<()> {
        let time = self.machine.tick();
        let (memory, history) = (&mut self.home.memory.pages, &mut self.machine.history);
        for address in (0..pages).map(|it| address + it * PAGE_BYTES) {
            if claim != Claim::Discard {
                check("pinning", memory, history, address)?;
            }
            let index = &mut memory.entry(address - DATA).or_default()[1];
            *index = history.latest(address);
            match claim {
                Claim::Read => history.load(address, *index, time)?,
                _ => history.update(address, index, time, |it| it + 1)?,
            };
        }
        Ok(())
    }

    /// Does all work of the home that needs no waiting.
    pub(super) fn settle(&mut self) -> Result<()> {
        let (home, now) = (&mut self.home, self.machine.now);
        match home.phase {
            Phase::Stopping(is_gathering, 0) if !home.calls.values().any(Call::is_updating) => {
                let pins = std::mem::take(&mut home.calls).into_values();
                (pins.filter_map(|it| it.pin)).for_each(|it| home.cache.unpin(it));
                let (waiters, ended) = std::mem::take(&mut home.waits);
                for (waiter, outcome) in ended.iter().filter(|it| waiters.contains(&it.0)) {
                    let id = waiter.thread as usize;
                    self.machine.threads[id].position += self.machine.progress(id, *outcome)?;
                }
                home.cache.freeze();
                if is_gathering {
                    let pages = home
                        .cache
                        .not_exclusive(0..u64::MAX)
                        .map(|it| (it, Claim::Write));
                    home.phase = Phase::Gathering(home.cache.pin(Vec::from_iter(pages)));
                } else {
                    home.phase = Phase::Freezing;
                    self.broadcast(&Message::Freeze);
                }
            }
            Phase::Freezing if home.owners.len() == self.nodes.len() => self.on_frozen(),
            _ => {}
        }
        let home = &mut self.home;
        home.due = (home.cache).advance(&mut home.memory, now, NodeState::Idle, usize::MAX)?;
        while let Some((node, message)) = self.home.cache.poll() {
            self.send(MEMORY, node, Message::Pages(self.home.rounds.1, message));
        }
        let home = &mut self.home;
        for call in home.calls.values_mut().filter(|it| !it.is_pinned) {
            if call.pin.is_some_and(|it| home.cache.is_pinned(it)) {
                let due = now + self.machine.random.log_uniform(1..500);
                (call.is_pinned, call.due) = (true, Some(due));
            }
        }
        if matches!(home.phase, Phase::Gathering(pin) if home.cache.is_pinned(pin)) {
            let memory = &home.memory.pages;
            let history = &self.machine.history;
            (history.addresses()).try_for_each(|it| check("gathering", memory, history, it))?;
            self.machine.cover(CoveragePoint::ThreadsGathered, true);
            self.execute(DATA, 200, Claim::Write)?;
            self.start_round(true);
        }
        Ok(())
    }

    /// Starts an incremental checkpoint, unless pages are still in transit.
    fn on_frozen(&mut self) {
        let owners = std::mem::take(&mut self.home.owners);
        let own = self.home.cache.freeze();
        if owners.iter().map(|it| it.in_transit).sum::<i64>() + own.in_transit != 0 {
            return self.broadcast(&Message::Freeze);
        }
        let remote = owners.iter().flat_map(|it| &it.pages);
        let mut memory = self.home.memory.pages.clone();
        for address in remote.clone().flat_map(|it| it.pages.addresses()) {
            let stored = self.checkpoint.memory.get(&address);
            memory.insert(address, stored.copied().unwrap_or_default());
        }
        let threads = self.machine.threads.iter();
        let positions = threads.map(|it| (it.position, it.phase, it.target));
        let checkpoint = Checkpoint {
            memory,
            history: self.machine.history.clone(),
            positions: positions.collect(),
        };
        self.home.saving = Some((checkpoint, self.nodes.len()));
        self.broadcast(&Message::Save(
            remote.map(|it| it.pages.with(it.modified)).collect(),
        ));
        self.start_round(false);
        self.broadcast(&Message::SendSaved);
    }

    fn on_saved(&mut self, node: NodeId, pages: Option<Contents>) -> Result<()> {
        let Some((checkpoint, senders)) = &mut self.home.saving else {
            return Ok(());
        };
        if let Some(pages) = pages {
            checkpoint.memory.extend(pages.runs().flat_map(decode));
            self.send(MEMORY, node, Message::SendSaved);
            return Ok(());
        }
        *senders -= 1;
        if let Some((checkpoint, _)) = self.home.saving.take_if(|it| it.1 == 0) {
            let memory = &checkpoint.memory;
            let history = &checkpoint.history;
            (history.addresses()).try_for_each(|it| check("checkpoints", memory, history, it))?;
            self.machine.cover(CoveragePoint::CheckpointTaken, true);
            self.checkpoint = checkpoint;
        }
        Ok(())
    }
}
