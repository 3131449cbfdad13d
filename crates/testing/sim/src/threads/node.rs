//! Drives the caches in the same way as `distributed/node` in `plurix-process`.

use plurix_coherence::{Access, Fault, Grant, NodeId, NodeState, ThreadId, ToCache, ToDirectory};

use super::machine::State;
use super::program::Operation;
use super::{Message, World};
use crate::CoveragePoint;
use crate::oracle::{Violation, require};

const ORACLE: &str = "single writer";

impl World {
    /// Runs one iteration of a node's event loop.
    pub(super) fn run_node(
        &mut self,
        node: NodeId,
        message: Option<Message>,
    ) -> Result<(), Violation> {
        (self.machine.node, self.machine.hosts[node].due) = (node, None);
        let mut threads = Vec::from_iter(0..self.machine.threads.len());
        threads.retain(|it| self.machine.threads[*it].node == node);
        let is_stopping = matches!(message, Some(Message::Stop));
        message.map_or(Ok(()), |it| self.receive_at_node(node, it, &threads))?;
        for &id in &threads {
            self.serve_thread(node, id)?;
        }
        // Serve all threads first, because a futex wake-up would resume one that has stopped.
        if is_stopping {
            for &id in &threads {
                self.machine.threads[id].state = State::Stopped;
            }
        }
        let (now, node_state) = (self.machine.now, self.node_state(node, &threads));
        let deadline = self.caches[node].advance(&mut self.machine, now, node_state)?;
        let due = &mut self.machine.hosts[node].due;
        *due = deadline.into_iter().chain(*due).min();
        if is_stopping {
            self.caches[node].forget_threads();
            self.futexes[node].clear();
        }
        self.send_home(node, is_stopping.then_some(Message::Stopped));
        Ok(())
    }

    fn receive_at_node(
        &mut self,
        node: NodeId,
        message: Message,
        threads: &[usize],
    ) -> Result<(), Violation> {
        let (now, machine) = (self.machine.now, &mut self.machine);
        if let Message::ToCache(message) = message {
            if let ToCache::Grant(Grant {
                pages,
                access,
                declined,
                ..
            }) = message
            {
                let conflict = [Access::Write, Access::Read][access as usize];
                for (other, cache) in self.caches.iter().enumerate().filter(|it| it.0 != node) {
                    let is_shared = pages.addresses().any(|it| cache.permits(it, conflict));
                    require!(!is_shared, "nodes {node} and {other} share {pages:x?}");
                }
                machine.cover(CoveragePoint::OptionalDeclined, declined != 0);
            }
            return self.caches[node].receive(machine, message, now);
        }
        self.caches[node].synchronize(machine)?;
        machine.hosts[node].logical_time = machine.tick();
        match message {
            Message::Start => threads
                .iter()
                .try_for_each(|it| machine.complete(*it, 0, 0)),
            // The thread has stopped if this message has crossed `Message::Stopped`.
            Message::Return(id, count) if machine.threads[id].state == State::Calling => {
                machine.complete(id, count, 0)
            }
            Message::Woken(waiter) if self.futexes[node].on_woken(waiter) => {
                machine.complete(waiter.thread as usize, 0, 0)
            }
            _ => Ok(()),
        }
    }

    /// Handles a thread's new fault or system call.
    fn serve_thread(&mut self, node: NodeId, id: usize) -> Result<(), Violation> {
        let (cache, it) = (&mut self.caches[node], &mut self.machine.threads[id]);
        let (thread, now) = (id as ThreadId, self.machine.now);
        let fault = |address, access| Fault {
            thread,
            address,
            access,
        };
        match it.state {
            State::Faulting(address, access, false) => {
                it.state = State::Faulting(address, access, true);
                let was_spinning = std::mem::take(&mut it.is_spinning);
                self.machine.stats.misses += 1;
                cache.on_fault(&self.machine, fault(address, access), now);
                let may_predict = access == Access::Read && !cache.is_delaying();
                if was_spinning {
                    cache.on_spin_loop(address);
                }
                let asks_to_write = self.send_home(node, None);
                (self.machine).cover(
                    CoveragePoint::MigratoryPredicted,
                    may_predict && asks_to_write,
                );
                return Ok(());
            }
            State::Trapped => {}
            State::Fetching if !cache.is_waiting(thread) => {}
            _ => return Ok(()),
        }
        (it.state, it.is_spinning) = (State::Calling, false);
        let (address, expected) = it.futex;
        let operation = it.program[it.position];
        let message = match operation {
            Operation::Call(address, pages, claim) => Message::Call(id, address, pages, claim),
            Operation::Wake(address, count) => {
                if count > 1 {
                    cache.on_barrier();
                }
                let wake = self.futexes[node].wake(address, !0, count);
                for waiter in &wake.woken {
                    self.machine.complete(waiter.thread as usize, 0, 0)?;
                }
                if wake.remaining == 0 {
                    self.machine.complete(id, 1, 0)?;
                }
                Message::Wake(id, wake)
            }
            _ if !cache.permits(address, Access::Read) => {
                self.machine.threads[id].state = State::Fetching;
                cache.on_fault(&self.machine, fault(address, Access::Read), now);
                self.send_home(node, None);
                return Ok(());
            }
            _ if self.machine.access(node, address, None::<fn(_) -> _>)? != expected => {
                return self.machine.complete(id, 0, 0);
            }
            _ => Message::Wait(self.futexes[node].wait(thread, address, !0)),
        };
        self.send_home(node, Some(message));
        Ok(())
    }

    fn node_state(&self, node: NodeId, threads: &[usize]) -> NodeState {
        let threads = threads.iter().map(|it| &self.machine.threads[*it]);
        let running = threads.filter(|it| match it.state {
            State::Running(_) | State::Trapped | State::Faulting(.., false) => !it.is_spinning,
            State::Calling => matches!(it.program[it.position], Operation::Wake(..)),
            _ => false,
        });
        match (running.count(), self.caches[node].waiting_threads()) {
            (0, 0) => NodeState::Idle,
            (running, waiting) if running > waiting => NodeState::Running,
            _ => NodeState::Stalled,
        }
    }

    /// Sends the cache's messages and then `last`. Returns whether one is a request for writing.
    fn send_home(&mut self, node: NodeId, last: Option<Message>) -> bool {
        let mut asks_to_write = false;
        while let Some(message) = self.caches[node].poll() {
            let machine = &mut self.machine;
            if let ToDirectory::Request { pages, access, .. } = message {
                asks_to_write |= access == Access::Write;
                machine.cover(CoveragePoint::PagesPrefetched, pages.mask.count_ones() > 1);
            }
            machine.cover(
                CoveragePoint::SliceBegun,
                message == ToDirectory::BeginSlice,
            );
            self.send(node, Message::ToDirectory(message));
        }
        last.into_iter().for_each(|it| self.send(node, it));
        asks_to_write
    }
}
