//! Handles the messages that a node receives from the home and from other nodes.

use plurix_coherence::{Cache, Futexes, Message, NodeId};
use rustix::process::setpriority_process;

use super::access_recorder::Recorder;
use super::fault_profiler::Profiler;
use super::memory_pressure::{Capacity, RESERVE_BYTES};
use super::thread::State;
use super::{ACTION, Node, shadow};
use crate::distributed::affinity::Cpus;
use crate::distributed::message::{Body, Envelope, Setup, ToHome, ToNode};
use crate::distributed::now;
use crate::distributed::openmp::Team;
use crate::error::{Context as _, Result};
use crate::sys::{self, Pid, ptrace};
use crate::tracer::Events;

impl Node {
    /// Handles a message from the home or from another node.
    pub(in crate::distributed) fn receive(
        &mut self,
        events: &mut Events,
        message: ToNode,
    ) -> Result<()> {
        self.account();
        // News from the home ends the delay of invalidations.
        if !matches!(message, ToNode::Peer(_)) {
            self.cache.synchronize(&mut self.shadow)?;
        }
        match message {
            ToNode::Peer(envelope) => self.on_envelope(envelope)?,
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

            ToNode::Start {
                id,
                context,
                timeout,
            } => self.start(events, id, *context, timeout)?,
            ToNode::Return(id, result) => {
                // The thread is unknown if the result has crossed `ToHome::Stopped`.
                if let Some(tid) = self.threads.find(id) {
                    self.finish_call(tid, result)?;
                }
            }
            ToNode::WakeAll(address) => self.futexes.wake_all(address),
            ToNode::Signaled(id) => {
                if let Some(tid) = self.threads.find(id) {
                    self.threads.get(tid)?.has_signal = true;
                }
            }
            ToNode::Exit(id) => self.remove_thread(id),
            ToNode::Stop => self.is_stopping = true,

            ToNode::Freeze => {
                let owned = self.cache.freeze();
                self.send(ToHome::Owned(owned));
            }
            ToNode::Save(number, pages) => {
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
            // The driver passes these to its uploader.
            ToNode::Upload(..) => {}

            ToNode::Unlearn => self.cache.unlearn_phase(),
            ToNode::Available(bytes) => self.capacity.of_nodes = bytes,
            ToNode::ReportEvery(period) => self.reporter.period = period,
            ToNode::GetProfile => {
                let pages = self.profiler.as_mut().map(Profiler::take);
                self.send(ToHome::Profile(pages.unwrap_or_default()));
            }
        }
        self.run_futex_commands()
    }

    /// Sets the node up for a new process.
    fn prepare(&mut self, events: &mut Events, setup: &Setup) -> Result<()> {
        self.id = setup.id;
        self.nodes = setup.nodes;
        self.cache = Cache::new(setup.id, self.invalidation);
        self.shadow.reset(events, &setup.vdso, &setup.code)?;
        self.shadow.recorder = Recorder::new(setup.id)?.map(Box::new);
        self.bind(&setup.cpus);
        Ok(())
    }

    /// Sets the CPUs and the priorities of the companion and of the threads.
    fn bind(&mut self, cpus: &Cpus) {
        cpus.bind(0);
        let nice = *self.thread_nice.get_or_insert_with(sys::prefer_low_latency);
        for tid in self.spare.iter().copied().chain([shadow::PID]) {
            cpus.bind(tid);
            // A failure only costs speed.
            let _ = setpriority_process(rustix::process::Pid::from_raw(tid), nice);
        }
        self.cpus = cpus.exclusive;
    }

    /// Begins a round, and handles the messages of the nodes that have begun it earlier.
    fn begin_round(&mut self, number: u64, team: &Team, placement: &[NodeId]) -> Result<()> {
        assert!(
            self.threads.by_tid.is_empty(),
            "threads remain from the previous round"
        );
        self.round = number;
        self.serial.usage = self.usage;
        self.cache.thaw();
        self.futexes = Futexes::new(self.id, self.nodes);
        self.set_team(team, placement)?;
        for envelope in std::mem::take(&mut self.early) {
            self.on_envelope(envelope)?;
        }
        Ok(())
    }

    /// Reports the last CPU time of a thread that has exited, and keeps its shadow thread.
    fn remove_thread(&mut self, id: Pid) {
        if let Some(tid) = self.threads.find(id) {
            self.report();
            self.threads.by_tid.remove(&tid);
            self.spare.insert(tid);
        }
    }

    /// Sends the next pages of the snapshot, or its end.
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

    /// Discards the state of a process that has ended or has been gathered in `round`.
    fn clear(&mut self, events: &mut Events, round: u64) -> Result<()> {
        self.resume_released()?;
        for (tid, thread) in std::mem::take(&mut self.threads.by_tid) {
            if thread.state == State::Running {
                ptrace::interrupt(tid).context(ACTION)?;
                events.wait_for(tid)?;
            }
            self.spare.insert(tid);
        }
        self.shadow.clear()?;

        self.cache = Cache::default();
        self.futexes = Futexes::default();
        self.capacity = Capacity::default();
        self.member = None;
        self.snapshot = None;
        self.is_stopping = false;
        self.round = round;
        self.cleared_round = round;
        self.early.retain(|it| it.round > round);
        self.send(ToHome::Cleared);
        Ok(())
    }

    /// Handles a message from another cache. Pages stay valid for all rounds of a process, while
    /// barriers and futex queues start again in each round.
    fn on_envelope(&mut self, envelope: Envelope) -> Result<()> {
        match envelope.body {
            _ if envelope.round > self.round => self.early.push(envelope),
            Body::Pages(message) if envelope.round > self.cleared_round => {
                self.on_pages(envelope.sender, message)?;
            }
            Body::Barrier { phase, region } if envelope.round == self.round => {
                self.on_barrier_message(envelope.sender, phase, &region);
            }
            Body::Futex(message) if envelope.round == self.round => {
                self.cache.synchronize(&mut self.shadow)?;
                self.futexes.receive(envelope.sender, message);
            }
            _ => {}
        }
        Ok(())
    }

    /// Passes a message to the cache, and repeats the futex calls whose pages have arrived.
    fn on_pages(&mut self, sender: NodeId, message: Message) -> Result<()> {
        // The message may end a spin loop, so earlier samples no longer count.
        self.sampler.restart_search();
        for thread in self.threads.by_tid.values_mut() {
            thread.unchanged_since = None;
        }
        if let Message::Supply(supply) = &message {
            self.charge_supply(sender, supply.pages);
            self.usage.received_bytes += supply.contents.attachment().len() as u64;
            if let Some(profiler) = &mut self.profiler {
                profiler.on_supply(&mut self.shadow, supply);
            }
        }
        self.cache
            .receive(&mut self.shadow, sender, message, now())?;

        for tid in Vec::from_iter(self.threads.unblocked(State::Fetching, &self.cache)) {
            self.on_call(tid)?;
        }
        Ok(())
    }
}
