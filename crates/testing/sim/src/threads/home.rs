//! Drives the directory in the same way as `distributed/home` in `plurix-process`.

use std::collections::BTreeMap;

use plurix_coherence::{
    Claim, Command, Directory, Futexes, Micros, NodeId, PAGE_BYTES, Pages, PinId,
};

use super::machine::{Page, decode, encode};
use super::program::DATA;
use super::{Message, World};
use crate::CoveragePoint;
use crate::oracle::Violation;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    #[default]
    Distributed,
    /// Waits for this many nodes to stop. [`Claim::Write`] gathers the threads afterwards, and
    /// [`Claim::Read`] takes a checkpoint.
    Stopping(Claim, usize),
    /// Waits until the directory is idle.
    Paused(Claim),
    WritingBack(Claim, PinId),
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

#[derive(Debug, Default)]
pub(super) struct Home {
    pub(super) phase: Phase,
    pub(super) memory: BTreeMap<u64, Page>,
    pub(super) calls: BTreeMap<usize, Call>,
    directory: Directory,
    futexes: Futexes,
}

impl World {
    pub(super) fn receive_at_home(&mut self, node: NodeId, message: Message) {
        let home = &mut self.home;
        match (message, &mut home.phase) {
            (Message::ToDirectory(message), _) => home.directory.receive(node, message),
            (Message::Wait(waiter), _) => home.futexes.wait(waiter, None),
            (Message::Wake(id, wake), _) => {
                for waiter in home.futexes.wake(&wake) {
                    self.machine.cover(CoveragePoint::WaiterWoken, true);
                    let node = self.machine.threads[waiter.thread as usize].node;
                    self.send(node, Message::Woken(waiter));
                }
                if wake.remaining > 0 {
                    self.reply(id, 1);
                }
            }
            (Message::Call(id, address, pages, claim), _) => {
                let (pin, is_pinned, due) = (None, false, Some(self.machine.now));
                home.calls.insert(
                    id,
                    Call {
                        address,
                        pages,
                        claim,
                        pin,
                        is_pinned,
                        due,
                    },
                );
            }
            (_, Phase::Stopping(_, nodes)) => *nodes -= 1,
            _ => {}
        }
    }

    fn reply(&mut self, id: usize, operations: usize) {
        self.send(
            self.machine.threads[id].node,
            Message::Return(id, operations),
        );
    }

    /// Starts, cancels or completes the system call of a thread.
    pub(super) fn advance_call(&mut self, id: usize) -> Result<(), Violation> {
        let mut call = self.home.calls[&id];
        let (start, length) = (call.address - DATA, call.pages * PAGE_BYTES);
        let (range, random) = (start..start + length, &mut self.machine.random);
        let (later, may_cancel) = (
            self.machine.now + random.log_uniform(1..1000),
            random.chance(30),
        );
        let directory = &mut self.home.directory;
        match call.pin {
            None if call.claim == Claim::Discard => {
                let pages = Vec::from_iter(directory.cached(range, call.claim));
                (call.pin, call.due) = (Some(directory.pin(pages)), None);
                self.execute(call.address, call.pages, call.claim)?;
            }
            None => {
                call.pin = Some(directory.pin(Pages::covering(range).map(|it| (it, call.claim))));
                call.due = may_cancel.then_some(later);
            }
            Some(pin)
                if !call.is_pinned
                    || (call.claim != Claim::Discard
                        && may_cancel
                        && directory.is_contended(pin)) =>
            {
                directory.unpin(pin);
                self.machine
                    .cover(CoveragePoint::PinCancelled, !call.is_pinned);
                (call.pin, call.is_pinned, call.due) = (None, false, Some(later));
            }
            Some(pin) => {
                directory.unpin(pin);
                self.home.calls.remove(&id);
                self.reply(id, 1);
                let claim = Some(call.claim).filter(|it| *it != Claim::Discard);
                return claim.map_or(Ok(()), |it| self.execute(call.address, call.pages, it));
            }
        }
        self.home.calls.insert(id, call);
        Ok(())
    }

    /// Accesses the word at `address` in consecutive pages of main memory.
    fn execute(&mut self, address: u64, pages: u64, claim: Claim) -> Result<(), Violation> {
        let time = self.machine.tick();
        for address in (0..pages).map(|it| address + it * PAGE_BYTES) {
            if claim != Claim::Discard {
                self.check_memory("pinning", address)?;
            }
            let (history, page) = (&mut self.machine.history, address - DATA);
            let index = &mut self.home.memory.entry(page).or_default()[1];
            *index = history.latest(address);
            match claim {
                Claim::Read => history.load(address, *index, time)?,
                _ => history.update(address, index, time, |it| it + 1)?,
            };
        }
        Ok(())
    }

    /// Checks that main memory has the latest version of a word.
    fn check_memory(&self, oracle: &'static str, address: u64) -> Result<(), Violation> {
        let page = self.home.memory.get(&(address & !DATA));
        let index = page.map_or(0, |it| it[usize::from(address & DATA != 0)]);
        if index == self.machine.history.latest(address) {
            return Ok(());
        }
        let what = format_args!("main memory has the old version {index} of {address:#x}");
        Err(Violation::new(oracle, what))
    }

    /// Does all work of the home that needs no waiting.
    pub(super) fn settle(&mut self) -> Result<(), Violation> {
        loop {
            while let Some(command) = self.home.directory.poll() {
                self.perform(command)?;
            }
            let Home {
                phase,
                calls,
                directory,
                ..
            } = &mut self.home;
            let is_updating = |it: &Call| it.claim == Claim::Discard && it.pin.is_some();
            match *phase {
                Phase::Stopping(claim, 0) if !calls.values().any(is_updating) => {
                    let pins = std::mem::take(calls).into_values().filter_map(|it| it.pin);
                    pins.for_each(|it| directory.unpin(it));
                    (*phase, self.home.futexes) = (Phase::Paused(claim), Futexes::default());
                }
                Phase::Paused(claim) if directory.is_idle() => {
                    let pages = Vec::from_iter(directory.cached(0..u64::MAX, claim));
                    *phase = Phase::WritingBack(claim, directory.pin(pages));
                }
                _ => return Ok(()),
            }
        }
    }

    fn perform(&mut self, command: Command) -> Result<(), Violation> {
        let home = &mut self.home;
        match (command, home.phase) {
            (Command::Send(node, message), _) => self.send(node, Message::ToCache(message)),
            (Command::Load(id, pages), _) => {
                let read = |it| Ok(home.memory.get(&it).copied().unwrap_or_default());
                home.directory.on_loaded(id, encode(pages, read)?);
            }
            (Command::Store(contents), _) => home.memory.extend(decode(&contents)),
            (Command::Pinned(pin), Phase::WritingBack(claim, id)) if pin == id => {
                home.directory.unpin(pin);
                self.on_written_back(claim)?;
            }
            (Command::Pinned(pin), _) => {
                let due = self.machine.now + self.machine.random.log_uniform(1..500);
                for call in home.calls.values_mut().filter(|it| it.pin == Some(pin)) {
                    (call.is_pinned, call.due) = (true, Some(due));
                }
            }
        }
        Ok(())
    }

    /// Takes a checkpoint, or lets gathered threads write at home. Then resumes the threads.
    fn on_written_back(&mut self, claim: Claim) -> Result<(), Violation> {
        (self.machine.history.addresses())
            .try_for_each(|it| self.check_memory("checkpoints", it))?;
        if claim == Claim::Read {
            self.machine.cover(CoveragePoint::CheckpointTaken, true);
            let positions = self.machine.threads.iter().map(|it| it.position).collect();
            self.checkpoint = (
                self.home.memory.clone(),
                self.machine.history.clone(),
                positions,
            );
        } else {
            self.machine.cover(CoveragePoint::ThreadsGathered, true);
            self.home.directory = Directory::default();
            self.execute(DATA, 200, Claim::Write)?;
        }
        self.home.phase = Phase::Distributed;
        self.broadcast(&Message::Start);
        Ok(())
    }
}
