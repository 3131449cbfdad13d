//! Drives the caches in the same way as `distributed/node` in `plurix-checkpointer`.

use plurix_coherence::Message::{self as PageMessage, Invalidated, Request, Returned, Supply};
use plurix_coherence::{
    Access, Arrival, Barrier, Cache, Claim, Fault, Futex, FutexCommand, Futexes, Invalidation,
    MEMORY, Micros, NodeId, NodeState, Pages, Phase, ThreadId,
};
use plurix_wire::mutant::{self, Mutant};

use super::machine::State;
use super::program::Operation;
use super::{Message, World};
use crate::CoveragePoint;
use crate::oracle::{Result, require};

const ORACLE: &str = "single writer and barrier";

#[derive(Debug, Default)]
pub(super) struct Node {
    pub(super) cache: Cache,
    futexes: Futexes,
    /// The first round of the cache, and the current one.
    rounds: (u64, u64),
    early: Vec<(NodeId, Message)>,
    /// Set while the threads run. It comes with the arrived and the released phase.
    barrier: Option<(Barrier, Phase, Phase)>,
    is_saving: bool,
    is_stopping: bool,
}

impl World {
    /// Runs one iteration of a node's event loop.
    pub(super) fn run_node(
        &mut self,
        id: NodeId,
        message: Option<(NodeId, Message)>,
    ) -> Result<()> {
        let node = usize::from(id);
        (self.machine.node, self.machine.hosts[node].due) = (node, None);
        let mut threads = Vec::from_iter(0..self.machine.threads.len());
        threads.retain(|it| self.machine.threads[*it].node == node);
        message.map_or(Ok(()), |it| self.receive_at_node(id, it, &threads))?;
        for &thread in &threads {
            self.serve_thread(id, thread)?;
        }
        let futex_deadline = self.run_futexes(id)?;
        self.observe_barrier(node, &threads)?;
        let (now, node_state) = (self.machine.now, self.node_state(node, &threads));
        let credit = self.machine.random.pick(&[1, usize::MAX]);
        let cache = &mut self.nodes[node].cache;
        let deadline = cache.advance(&mut self.machine, now, node_state, credit)?;
        (self.machine).cover(CoveragePoint::NodeDelaying, cache.is_delaying());
        let is_fetched = |it: &usize| {
            self.machine.threads[*it].state == State::Fetching && !cache.is_waiting(*it as ThreadId)
        };
        let deadline = threads.iter().any(is_fetched).then_some(now).or(deadline);
        let due = &mut self.machine.hosts[node].due;
        *due = deadline.into_iter().chain(futex_deadline).chain(*due).min();
        self.send_home(id, None);
        self.nodes[node].cache.evict_lost(&mut self.machine)?;
        self.complete_barrier(id, &threads)?;
        let it = &mut self.nodes[node];
        let is_done = it.is_stopping && !it.futexes.is_busy();
        for &thread in threads.iter().filter(|_| it.is_stopping) {
            let state = &mut self.machine.threads[thread].state;
            if is_done || *state != State::Calling {
                *state = State::Stopped;
            }
        }
        if is_done {
            it.cache.forget_threads();
            let (waiters, ended) = it.futexes.stop();
            (it.barrier, it.is_stopping) = (None, false);
            self.machine.hosts[node].due = Some(now);
            self.send_home(id, Some(Message::Stopped(waiters, ended)));
        }
        Ok(())
    }

    /// Executes the commands of a node's wait queues, and returns their deadline.
    fn run_futexes(&mut self, id: NodeId) -> Result<Option<Micros>> {
        let node = usize::from(id);
        let deadline = self.nodes[node].futexes.advance(self.machine.now);
        while let Some(command) = self.nodes[node].futexes.poll() {
            match command {
                FutexCommand::Send(to, message) => {
                    self.send_home(id, None);
                    self.send(id, to, Message::Futex(self.nodes[node].rounds.1, message));
                }
                FutexCommand::Unpin(pin) => self.nodes[node].cache.unpin(pin),
                FutexCommand::Resume(thread, outcome) => {
                    let count = self.machine.progress(thread as usize, outcome)?;
                    self.machine.complete(thread as usize, count, 0)?;
                }
            }
        }
        Ok(deadline)
    }

    fn receive_at_node(
        &mut self,
        id: NodeId,
        (sender, message): (NodeId, Message),
        threads: &[usize],
    ) -> Result<()> {
        let node = usize::from(id);
        let members = Vec::from_iter(0..self.nodes.len() as NodeId);
        let it = &mut self.nodes[node];
        match message {
            Message::Pages(round, _) | Message::Barrier(round, _) | Message::Futex(round, _)
                if round > it.rounds.1 =>
            {
                it.early.push((sender, message));
                return Ok(());
            }
            Message::Pages(round, message) if round >= it.rounds.0 => {
                return self.on_pages(node, sender, message);
            }
            Message::Barrier(round, phase) if round == it.rounds.1 => {
                (it.barrier.iter_mut()).for_each(|it| it.0.receive(sender, phase));
                return Ok(());
            }
            Message::Pages(..) | Message::Barrier(..) => return Ok(()),
            Message::Futex(round, _) if round < it.rounds.1 => return Ok(()),
            _ => {}
        }
        let machine = &mut self.machine;
        it.cache.evict_outdated(machine)?;
        machine.hosts[node].logical_time = machine.tick();
        let mut reply = None;
        match message {
            Message::Start(round, phase, is_new) => {
                if is_new {
                    (it.cache, it.rounds.0) = (Cache::new(id, Invalidation::Adaptive), round);
                    machine.hosts[node].frames.clear();
                }
                it.rounds.1 = round;
                it.barrier = Some((Barrier::new(&members, node, phase), phase, phase));
                it.futexes = Futexes::new(id, members.len() as NodeId);
                it.cache.thaw();
                it.cache.on_release(machine, phase)?;
                it.cache.set_arrived(Some(phase));
                (threads.iter()).try_for_each(|it| machine.complete(*it, 0, 0))?;
                for message in std::mem::take(&mut it.early) {
                    self.receive_at_node(id, message, threads)?;
                }
            }
            // The thread has stopped if this message has crossed `Message::Stopped`.
            Message::Return(id) if machine.threads[id].state == State::Calling => {
                machine.complete(id, 1, 0)?;
            }
            Message::Futex(_, message) => it.futexes.receive(sender, message),
            Message::Stop => it.is_stopping = true,
            Message::Freeze => reply = Some(Message::Owned(it.cache.freeze())),
            Message::Save(pages) => {
                let capacity = machine.random.pick(&[0, usize::MAX]);
                it.cache.begin_snapshot(machine, pages, capacity)?;
                it.is_saving = true;
            }
            Message::SendSaved if it.is_saving => {
                let pages = it.cache.next_saved(machine)?;
                it.is_saving = pages.is_some();
                reply = Some(Message::Saved(pages));
            }
            _ => {}
        }
        self.send_home(id, reply);
        Ok(())
    }

    fn on_pages(&mut self, node: usize, sender: NodeId, message: PageMessage) -> Result<()> {
        let supplied = match &message {
            Supply(it) => Some((it.pages, it.ownership.is_some(), it.is_relayed)),
            _ => None,
        };
        let (cache, machine) = (&mut self.nodes[node].cache, &mut self.machine);
        // The threads learn something new, but not before their outdated pages are gone.
        machine.is_learning = matches!(message, Supply(_) | Invalidated(_) | Returned(_));
        machine.cover(CoveragePoint::CopyReturned, matches!(message, Returned(_)));
        let now = machine.now;
        cache.receive(machine, sender, message, now)?;
        machine.learn();
        let Some((pages, is_moved, is_relayed)) = supplied else {
            return Ok(());
        };
        machine.cover(CoveragePoint::CopyRelayed, is_relayed);
        let own = &self.nodes[node];
        let current = |it: &(usize, &Node)| it.0 != node && it.1.rounds.0 == own.rounds.0;
        for (other, Node { cache, .. }) in self.nodes.iter().enumerate().filter(current) {
            let is_shared = pages.addresses().any(|it| {
                // A new owner may have relayed copies, but only to nodes with higher ids.
                let is_alone = is_moved && other < node || own.cache.is_mapped(it, Access::Write);
                let access = if is_alone {
                    Access::Read
                } else {
                    Access::Write
                };
                cache.is_mapped(it, access)
            });
            require!(!is_shared, "nodes {node} and {other} share {pages:x?}");
        }
        Ok(())
    }

    fn observe_barrier(&mut self, node: usize, threads: &[usize]) -> Result<()> {
        let Node { cache, barrier, .. } = &mut self.nodes[node];
        let (Some((barrier, arrived, released)), machine) = (barrier, &mut self.machine) else {
            return Ok(());
        };
        let lowest = threads.iter().map(|it| machine.threads[*it].phase).min();
        if let Some(phase) = lowest.filter(|it| it > arrived) {
            let is_skipped = |it: &Operation| matches!(it, Operation::Synchronize(1));
            let has_joins = !machine.threads[1].program.iter().any(is_skipped);
            *arrived = phase;
            let (arrival, site) = if has_joins && phase % 2 == 1 {
                (Arrival::Join, 0)
            } else {
                (Arrival::Barrier, 1 + phase % 4)
            };
            barrier.arrive(phase, arrival);
            cache.on_arrival(phase, site);
        }
        cache.set_others_arrived(barrier.others_arrived());
        if barrier.released() > *released {
            *released = barrier.released();
            let is_complete = machine.threads.iter().all(|it| it.phase >= *released);
            require!(
                is_complete,
                "node {node} has released phase {released} early"
            );
            cache.on_release(machine, *released)?;
            machine.hosts[node].logical_time = machine.tick();
        }
        Ok(())
    }

    fn complete_barrier(&mut self, id: NodeId, threads: &[usize]) -> Result<()> {
        let node = &mut self.nodes[usize::from(id)];
        let Some((barrier, _, released)) = &mut node.barrier else {
            return Ok(());
        };
        let round = node.rounds.1;
        let released = *released;
        for (node, phase) in Vec::from_iter(std::iter::from_fn(|| barrier.poll())) {
            self.send(id, node, Message::Barrier(round, phase));
        }
        for &thread in threads {
            let it = &self.machine.threads[thread];
            if it.state == State::Synchronizing && it.phase <= released {
                self.machine.complete(thread, 1, 0)?;
            }
        }
        Ok(())
    }

    /// Handles a thread's new fault or system call.
    fn serve_thread(&mut self, node: NodeId, id: usize) -> Result<()> {
        let Node { cache, futexes, .. } = &mut self.nodes[usize::from(node)];
        let thread = id as ThreadId;
        let now = self.machine.now;
        let it = &mut self.machine.threads[id];
        let fault = |address, access| Fault {
            thread,
            address,
            access,
        };
        match it.state {
            State::Faulting(address, access, false) => {
                it.state = State::Faulting(address, access, true);
                let was_spinning = std::mem::take(&mut it.is_spinning);
                cache.on_fault(&mut self.machine, fault(address, access), now)?;
                if was_spinning {
                    cache.on_spin_loop(address);
                }
                self.send_home(node, None);
                return Ok(());
            }
            State::Trapped => {}
            State::Fetching if !cache.is_waiting(thread) => {}
            _ => return Ok(()),
        }
        (it.state, it.is_spinning) = (State::Calling, false);
        let (address, expected) = it.futex;
        let (operation, host) = (it.program[it.position], it.node);
        match operation {
            Operation::Call(address, pages, claim) => {
                self.send_home(node, Some(Message::Call(id, address, pages, claim)));
            }
            Operation::Wake(address, count) => {
                if count > 1 {
                    cache.on_barrier();
                }
                futexes.wake(
                    thread,
                    Futex {
                        address,
                        bitset: !0,
                    },
                    count,
                );
            }
            Operation::Meet(_) => futexes.arrive(thread, address, self.machine.threads.len(), now),
            _ if !cache.is_mapped(address, Access::Read) => {
                self.machine.threads[id].state = State::Fetching;
                cache.on_fault(&mut self.machine, fault(address, Access::Read), now)?;
            }
            _ if self.machine.access(host, address, None::<fn(_) -> _>)? != expected => {
                self.machine.complete(id, 0, 0)?;
            }
            _ => {
                let pages = Some((Pages::at(address), Claim::Read));
                let pin = cache.pin(pages.filter(|_| !mutant::triggers(Mutant::LateWaiter)));
                // A timeout would hide a lost wake-up, so only some waits have one.
                let random = &mut self.machine.random;
                let deadline = random.chance(10).then(|| now + random.log_uniform(1..2000));
                futexes.wait(
                    thread,
                    Futex {
                        address,
                        bitset: !0,
                    },
                    deadline,
                    pin,
                );
            }
        }
        Ok(())
    }

    fn node_state(&self, node: usize, threads: &[usize]) -> NodeState {
        let threads = threads.iter().map(|it| &self.machine.threads[*it]);
        let running = threads.filter(|it| match it.state {
            State::Running(_) | State::Trapped | State::Faulting(.., false) => !it.is_spinning,
            State::Calling => matches!(it.program[it.position], Operation::Wake(..)),
            _ => false,
        });
        match (running.count(), self.nodes[node].cache.waiting_threads()) {
            (0, 0) => NodeState::Idle,
            (running, waiting) if running > waiting => NodeState::Running,
            _ => NodeState::Stalled,
        }
    }

    /// Sends the cache's messages, and then `last` to the home.
    fn send_home(&mut self, id: NodeId, last: Option<Message>) {
        let node = usize::from(id);
        while let Some((receiver, message)) = self.nodes[node].cache.poll() {
            let (machine, it) = (&mut self.machine, &self.nodes[node]);
            if let Request(request) = message {
                let is_early = it.barrier.as_ref().is_some_and(|it| request.phase > it.1);
                let is_own = request.requester == id;
                machine.cover(CoveragePoint::PushRequested, is_early && is_own);
                machine.cover(CoveragePoint::TimedPushRequested, request.delay > 0);
                machine.cover(CoveragePoint::OwnerMissed, !is_own);
                machine.cover(CoveragePoint::PagesPrefetched, request.pages.bytes() > 4096);
            }
            self.send(id, receiver, Message::Pages(it.rounds.1, message));
        }
        last.into_iter().for_each(|it| self.send(id, MEMORY, it));
    }
}
