//! Handles the messages that a node receives from the home and from other nodes.
//!
//! The *home* is the host of the original process. The *shadow process* is the local process in
//! which a node runs the program's threads. The `cache` keeps its pages coherent. A *round* lasts
//! from starting the threads on the nodes until they stop again. A *snapshot* is a copy-on-write
//! copy of the node's pages for a checkpoint.
//!
//! When another node writes a page, the cache may *delay the invalidation*, and let the threads
//! read the outdated copy until they next synchronize. `evict_outdated` removes such copies.

use plurix_coherence::{Cache, Futexes, Message, NodeId, Supply};

use super::Node;
use super::access_recorder::AccessRecorder;
use super::fault_profiler::Profiler;
use super::memory_pressure::{Capacity, RESERVE_BYTES};
use super::openmp_barrier::{Member, store_team};
use super::serial_cost::Transfer;
use super::thread::State;
use crate::distributed::message::{Body, Envelope, Setup, ToHome, ToNode};
use crate::distributed::now;
use crate::distributed::openmp::Team;
use crate::error::Result;
use crate::sys::Pid;
use crate::tracer::Events;

impl Node {
    /// Handles a message from another node or from the home. Any answers are queued for `poll`.
    pub(in crate::distributed) fn receive(
        &mut self,
        events: &mut Events,
        message: ToNode,
    ) -> Result<()> {
        self.statistics.update(&mut self.threads, &self.cache);

        // The threads may still be reading pages whose invalidation was delayed. Evict those before
        // the threads learn anything newer from the home, such as the result of a system call.
        if !matches!(message, ToNode::Peer(_)) {
            self.cache.evict_outdated(&mut self.shadow)?;
        }
        match message {
            ToNode::Peer(envelope) => self.on_envelope(envelope)?,

            // The life cycle of the process, and changes of its mappings.
            ToNode::Clear(round) => self.clear(events, round)?,
            ToNode::Prepare(setup) => self.prepare(events, &setup)?,
            ToNode::Round {
                number,
                team,
                placement,
            } => self.begin_round(number, &team, &placement)?,
            ToNode::Map(regions) => {
                self.shadow.map(events, regions)?;
                self.send(ToHome::Mapped);
            }

            // Threads and their system calls.
            ToNode::Start {
                id,
                context,
                timeout,
            } => self.start(events, id, *context, timeout)?,
            ToNode::Return(id, result) => {
                // The thread is unknown if it has left this node while the result was in transit.
                // The home then applies the result itself.
                if let Some(tid) = self.threads.find(id) {
                    self.finish_call(tid, result)?;
                }
            }
            ToNode::WakeAll(address) => self.futexes.queues.wake_all(address),
            ToNode::Signaled(id) => {
                // The thread will stay stopped after a futex call, so that it can get its signal.
                if let Some(tid) = self.threads.find(id) {
                    self.threads.get(tid)?.has_signal = true;
                }
            }
            ToNode::Exit(id) => self.remove_thread(id),
            // `advance` does the stopping, which may take several attempts.
            ToNode::Stop => self.is_stopping = true,

            // Checkpoints.
            ToNode::Freeze => {
                // No page may leave this node while the home determines which node saves it.
                let owned = self.cache.freeze();
                self.send(ToHome::Owned(owned));
            }
            ToNode::Save(number, pages) => {
                // The snapshot's copy-on-write buffer may take half of the spare memory.
                let room = self.capacity.available.saturating_sub(RESERVE_BYTES) / 2;
                self.cache
                    .begin_snapshot(&mut self.shadow, pages, room as usize)?;
                self.snapshot = Some(number);
            }
            ToNode::SendSaved => self.send_saved()?,
            ToNode::EndSnapshot => {
                self.cache.end_snapshot();
                self.snapshot = None;
            }
            // The node's event loop has already passed these messages to the uploader.
            ToNode::Upload(..) | ToNode::Load(_) => {}

            // OpenMP's primary thread moves, so the cache must stop predicting its page transfers.
            ToNode::Unlearn => self.cache.unlearn_phase(),

            // Statistics.
            ToNode::Available(bytes) => self.capacity.available_by_node = bytes,
            ToNode::ReportEvery(period) => self.reporter.period = period,
            ToNode::GetProfile => {
                let pages = self.profiler.as_mut().map(Profiler::take);
                self.send(ToHome::Profile(pages.unwrap_or_default()));
            }
        }

        // The message may have made the futex queues wake threads, or answer other nodes.
        self.run_futex_commands()
    }

    /// Sets the node up to run the threads of a new process: adopts the node id and the CPUs in
    /// `setup`, and starts with an empty cache and none of the previous process's mappings.
    fn prepare(&mut self, events: &mut Events, setup: &Setup) -> Result<()> {
        self.id = setup.id;
        self.nodes = setup.nodes;
        self.cache = Cache::new(setup.id, self.invalidation);
        self.shadow.reset(events, &setup.vdso, &setup.code)?;
        self.shadow.recorder = AccessRecorder::new(setup.id)?.map(Box::new);
        self.scheduling
            .set_affinity_and_priority(&self.threads, &setup.cpus);
        Ok(())
    }

    /// Begins round `number`. Cached pages outlive a round, but the futex queues and the OpenMP
    /// barrier start afresh. `placement` has the node of each thread of the `team`.
    fn begin_round(&mut self, number: u64, team: &Team, placement: &[NodeId]) -> Result<()> {
        assert!(
            self.threads.by_tid.is_empty(),
            "threads remain from the previous round"
        );
        let early_messages = self.rounds.begin(number);

        self.serial.begin_round(self.statistics.usage);

        // Serve other nodes' page requests again, if `ToNode::Freeze` has suspended that.
        self.cache.thaw();
        self.futexes.queues = Futexes::new(self.id, self.nodes);
        self.set_team(team, placement)?;

        // Other nodes may have begun the round earlier, and their messages were set aside.
        for envelope in early_messages {
            self.on_envelope(envelope)?;
        }
        Ok(())
    }

    /// Installs this node's copy of the OpenMP `team` state, through which its threads synchronize,
    /// before they start. `placement` has the node of each thread, by its number in the team.
    ///
    /// If the team spans this node and others, also sets up this node's part of the barrier among
    /// them.
    fn set_team(&mut self, team: &Team, placement: &[NodeId]) -> Result<()> {
        store_team(&self.shadow.team, self.id, team, placement);
        if let Some(member) = Member::new(self.id, team, placement) {
            let cpus = self.scheduling.exclusive_cpus;
            return self
                .barrier
                .join(member, cpus, &mut self.shadow, &mut self.cache);
        }

        // This node has all of the team's threads or none, so it never arrives at a barrier among
        // nodes. With `None`, the cache serves requests without waiting for an arrival.
        self.cache.set_arrived(None);
        Ok(())
    }

    /// Reports the last CPU time of a thread that has exited, and keeps its shadow thread.
    fn remove_thread(&mut self, id: Pid) {
        if let Some(tid) = self.threads.find(id) {
            self.report();
            self.threads.by_tid.remove(&tid);
            self.threads.spare.insert(tid);
        }
    }

    /// Answers a request for the next pages of the checkpoint's snapshot on this node. A message
    /// without pages marks the snapshot's end. The request is ignored if the snapshot has already
    /// ended.
    fn send_saved(&mut self) -> Result<()> {
        let Some(number) = self.snapshot else {
            return Ok(());
        };
        let pages = self.cache.next_saved(&mut self.shadow)?;
        if pages.is_none() {
            self.snapshot = None;
        }
        self.send(ToHome::Saved(number, pages));
        Ok(())
    }

    /// Discards this node's threads, pages and protocol state, because the program has ended or has
    /// moved back home, and confirms that to the home. From now on, other nodes' messages of the
    /// rounds up to `round` are dropped.
    fn clear(&mut self, events: &mut Events, round: u64) -> Result<()> {
        // Threads that a barrier has released count as running, but are still stopped. Resume them,
        // so that they can be interrupted like the others.
        self.on_flushed()?;
        self.threads.discard_all(events)?;
        self.shadow.clear()?;

        self.cache = Cache::default();
        self.futexes.queues = Futexes::default();
        self.capacity = Capacity::default();
        self.barrier.leave();
        self.snapshot = None;
        self.is_stopping = false;
        self.rounds.clear(round);
        self.send(ToHome::Cleared);
        Ok(())
    }

    /// Handles a message from another node, or from the original process's memory.
    fn on_envelope(&mut self, envelope: Envelope) -> Result<()> {
        // A message of a future round is set aside, and an outdated one is dropped.
        let Some(envelope) = self.rounds.admit(envelope) else {
            return Ok(());
        };
        match envelope.body {
            Body::Pages(message) => {
                self.on_pages(envelope.sender, message)?;
            }
            Body::Barrier { phase, region } => {
                self.barrier
                    .on_message(envelope.sender, phase, &region, &self.shadow.team);
            }
            Body::Futex(message) => {
                // A woken thread must not read pages whose invalidation was delayed.
                self.cache.evict_outdated(&mut self.shadow)?;
                self.futexes.queues.receive(envelope.sender, message);
            }
        }
        Ok(())
    }

    /// Passes a page coherence message from `sender` to the cache, after updating the measurements.
    /// Then repeats the futex calls that were waiting for a page which has now arrived.
    fn on_pages(&mut self, sender: NodeId, message: Message) -> Result<()> {
        // The message may change the value that a thread is spinning on, so the detection of spin
        // loops starts over.
        self.sampler.restart_search();
        self.threads.forget_samples();

        if let Message::Supply(supply) = &message {
            self.count_supply(sender, supply);
        }
        self.cache
            .receive(&mut self.shadow, sender, message, now())?;

        // A `Fetching` thread is stopped in a futex call whose arguments were not cached.
        for tid in Vec::from_iter(self.threads.unblocked(State::Fetching, &self.cache)) {
            self.on_call(tid)?;
        }
        Ok(())
    }

    /// Adds the page contents that arrive from `sender` to the statistics and the profile.
    fn count_supply(&mut self, sender: NodeId, supply: &Supply) {
        // If OpenMP's serial code fetches many pages from `sender`, the home may move it there.
        let transfer = Transfer::of_pages(supply.pages, sender, &mut self.cache);
        self.count_serial_transfer(transfer);
        self.statistics.usage.received_bytes += supply.contents.attachment().len() as u64;
        if let Some(profiler) = &mut self.profiler {
            profiler.on_supply(&mut self.shadow, supply);
        }
    }
}
