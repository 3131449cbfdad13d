//! Runs some of the program's threads, handles their page faults, and passes their system calls to
//! the home.
//!
//! A [`Node`] does no network I/O. Its driver passes it messages, page faults and `ptrace` events,
//! calls [`Node::advance`], and sends the messages that [`Node::poll`] returns. The module
//! [`thread`] describes the states of a thread.
//!
//! The *home* is the host of the original process. The *shadow process* is the local process in
//! which a node runs the program's threads. The `cache` keeps its pages coherent with those of the
//! other nodes. A *round* lasts from starting the threads on the nodes until they stop again.
//!
//! When another node writes a page, the cache may *delay the invalidation*, and let the threads
//! read the old copy for a while. That is harmful for a thread in a *spin loop*, which waits for
//! the page to change. The node finds such loops by *sampling* its threads' registers.

mod access_recorder;
mod fault_profiler;
mod futex_calls;
mod memory_pressure;
mod openmp_barrier;
mod ptrace_events;
mod receive;
mod report;
mod rounds;
mod scheduling;
mod serial_cost;
mod shadow;
mod spin_detection;
mod stop;
mod thread;

use std::collections::{BTreeMap, VecDeque};

use plurix_coherence::{Access, Cache, Fault, Invalidation, Micros, NodeId};
use rustix::event::{PollFd, PollFlags};

use super::message::{Body, Envelope, ToHome};
use super::{HOME_NODE, Offer, Waiting, earliest, now};
use crate::error::{Context as _, Result};
use crate::sys::Pid;
use crate::tracer::Events;
pub use access_recorder::{RECORDING_VARIABLE, Record};
use fault_profiler::Profiler;
use futex_calls::FutexEmulator;
pub(super) use futex_calls::result_of;
use memory_pressure::Capacity;
pub(super) use memory_pressure::{RESERVE_BYTES, measurement_period, too_small};
use openmp_barrier::TeamBarrier;
use report::{Reporter, Statistics};
use rounds::Rounds;
use scheduling::Scheduling;
use serial_cost::{Serial, Transfer, runs_serial_code};
pub(super) use shadow::Shadow;
use spin_detection::{SampleRate, Sampler};
use thread::Threads;

/// Interval between attempts to stop a thread outside the vDSO.
const STOP_RETRY: Micros = 50;
/// Maximum time for which an idle node polls for a reply instead of sleeping.
const REPLY_SPIN: Micros = 1000;
/// Maximum time for which an idle node polls after a thread has reached an OpenMP barrier. That
/// wait includes the imbalance between the nodes. OpenMP runtimes also spin for milliseconds.
const BARRIER_SPIN: Micros = 20_000;
const ACTION: &str = "control a thread";

/// One node.
#[derive(Debug)]
pub(super) struct Node {
    id: NodeId,
    /// Number of nodes.
    nodes: NodeId,
    rounds: Rounds,
    messages: VecDeque<ToHome>,

    shadow: Shadow,
    cache: Cache,
    invalidation: Invalidation,
    capacity: Capacity,
    /// The number of the snapshot that is being sent.
    snapshot: Option<u64>,

    threads: Threads,
    /// Set from [`ToNode::Stop`](super::message::ToNode::Stop) until it is answered.
    is_stopping: bool,
    scheduling: Scheduling,

    futexes: FutexEmulator,
    barrier: TeamBarrier,

    statistics: Statistics,
    reporter: Reporter,
    serial: Serial,
    sampler: Sampler,
    profiler: Option<Profiler>,
}

impl Node {
    /// Creates a node with the settings in `offer`, and starts its shadow process.
    ///
    /// The node has no threads or pages yet. Its id and the number of nodes arrive later, with
    /// `ToNode::Prepare`.
    pub(super) fn new(events: &mut Events, offer: &Offer) -> Result<Self> {
        let mut shadow = Shadow::new(events, offer.clock_shifts)?;

        // With `Some`, the shadow saves copies of evicted pages, which the profiler later compares
        // with the returning pages.
        shadow.evicted_copies = offer.is_profiling.then(BTreeMap::new);
        Ok(Self {
            id: 0,
            nodes: 0,
            rounds: Rounds::default(),
            messages: VecDeque::new(),
            shadow,
            cache: Cache::default(),
            invalidation: offer.invalidation,
            capacity: Capacity::default(),
            snapshot: None,
            threads: Threads::default(),
            is_stopping: false,
            scheduling: Scheduling::default(),
            // Futex timeouts need only the first shift, that of `CLOCK_MONOTONIC`.
            futexes: FutexEmulator::new(offer.clock_shifts[0]),
            barrier: TeamBarrier::default(),
            statistics: Statistics::default(),
            reporter: Reporter::new(),
            serial: Serial::default(),
            sampler: Sampler::default(),
            profiler: offer.is_profiling.then(Profiler::default),
        })
    }

    /// Returns whether `tid` belongs to the shadow process.
    pub(super) fn owns(&self, tid: Pid) -> bool {
        tid == shadow::PID
            || self.threads.by_tid.contains_key(&tid)
            || self.threads.spare.contains(&tid)
    }

    /// Returns how this node's event loop should wait for events. Spinning reacts faster, but is
    /// chosen only if the node has threads, and they leave one of its CPUs idle.
    pub(super) fn waiting(&self) -> Waiting {
        let has_threads = !self.threads.by_tid.is_empty();
        let busy_cpus = self.threads.runnable(&self.cache).count();
        if !has_threads || busy_cpus >= self.scheduling.exclusive_cpus {
            return Waiting::Sleep;
        }
        let at_barrier = self.threads.latest_arrival().map(|it| it + BARRIER_SPIN);
        Waiting::SpinUntil(at_barrier.unwrap_or(0).max(now() + REPLY_SPIN))
    }

    /// Returns the number of the snapshot that still has pages.
    pub(super) fn snapshot(&self) -> Option<u64> {
        self.snapshot
    }

    /// Returns the next message for the home or for another node.
    pub(super) fn poll(&mut self) -> Option<ToHome> {
        self.messages.pop_front()
    }

    /// Returns the descriptor that is readable when [`on_faults`](Self::on_faults) has work. While
    /// the host has no memory left, the faults remain pending.
    pub(super) fn poll_faults(&self) -> PollFd<'_> {
        let flags = if self.capacity.is_exhausted() {
            PollFlags::empty()
        } else {
            PollFlags::IN
        };
        PollFd::new(&self.shadow.userfault, flags)
    }

    /// Queues a message after those of the cache.
    fn send(&mut self, message: ToHome) {
        self.send_cache_messages();
        self.messages.push_back(message);
    }

    /// Moves the cache's messages to the node's queue, so that later messages cannot overtake them.
    fn send_cache_messages(&mut self) {
        while let Some((receiver, message)) = self.cache.poll() {
            self.send_to_peer(receiver, Body::Pages(message));
        }
    }

    /// Queues a message for another node, or for the memory at home.
    fn send_to_peer(&mut self, receiver: NodeId, body: Body) {
        self.messages.push_back(ToHome::Peer(Envelope {
            round: self.rounds.current(),
            sender: self.id,
            receiver,
            body,
        }));
    }

    /// Does this node's pending work: limits its memory, advances the protocols for pages, futexes
    /// and barriers, samples or stops its threads, and reports to the home. Sends about
    /// `send_budget` bytes of pages at most.
    ///
    /// Returns when to call this again. The caller sends the queued messages, which `poll` returns.
    pub(super) fn advance(&mut self, send_budget: usize) -> Result<Option<Micros>> {
        let now = self.statistics.update(&mut self.threads, &self.cache);

        let measurement_due = self.limit_memory(now)?;
        let protocols_due = self.advance_protocols(send_budget, now)?;
        if let Some(profiler) = &mut self.profiler {
            profiler.record_resolved_faults(&self.shadow, &self.cache, now);
        }
        let sample_due = self.sample_threads(now)?;
        let stop_retry_due = self.advance_stop(now)?;
        let report_due = self.rounds.has_process().then(|| self.report_if_due(now));
        self.send_cache_messages();

        // Checking whether recent faults came from spin loops is slow, and must not delay queued
        // messages.
        if self.messages.is_empty() {
            self.sampler
                .examine_possible_spin_faults(&self.shadow, &mut self.cache);
            self.send_cache_messages();
        } else if !self.sampler.possible_spin_faults.is_empty() {
            // Ask for another call immediately after the messages have been sent.
            return Ok(Some(now));
        }

        let deadlines = [
            measurement_due,
            protocols_due,
            sample_due,
            stop_retry_due,
            report_due,
        ];
        Ok(deadlines.into_iter().flatten().min())
    }

    /// Evicts pages if this host is short of memory. Returns when to measure again, or `None` if
    /// the node has no process.
    fn limit_memory(&mut self, now: Micros) -> Result<Option<Micros>> {
        if !self.rounds.has_process() {
            return Ok(None);
        }
        let installed = self.shadow.installed;
        self.capacity
            .measure_and_evict(&mut self.cache, self.id, installed, now)
            .map(Some)
    }

    /// Samples the threads if that is due, and returns when the next sample is.
    fn sample_threads(&mut self, now: Micros) -> Result<Option<Micros>> {
        let rate = match self.profiler {
            Some(_) => SampleRate::Profile,
            None => SampleRate::Reports {
                period: self.reporter.period,
            },
        };
        self.sampler
            .sample_if_due(&self.threads, &self.cache, rate, now)
    }

    /// Tries to stop the threads if the home has asked for them. Returns when to try again, if
    /// that is necessary.
    fn advance_stop(&mut self, now: Micros) -> Result<Option<Micros>> {
        if !self.is_stopping {
            return Ok(None);
        }
        let has_stopped = self.try_to_stop()?;
        Ok((!has_stopped).then_some(now + STOP_RETRY))
    }

    /// Advances the three protocols among the nodes: the futex queues, page coherence (`cache`) and
    /// the OpenMP barrier. Sends about `send_budget` bytes of pages at most, and returns the next
    /// deadline.
    fn advance_protocols(&mut self, send_budget: usize, now: Micros) -> Result<Option<Micros>> {
        let futex_deadline = self.futexes.queues.advance(now);
        self.run_futex_commands()?;

        // If all threads have reached an OpenMP barrier, this informs the cache, whose `advance`
        // then sends the pages that other nodes need next.
        if !self.is_primary_thread_visiting() {
            self.barrier.observe(&mut self.shadow, &mut self.cache)?;
        }

        // How long the cache retains pages depends on whether the threads compute or wait.
        let node_state = self.threads.node_state(&self.cache);
        let cache_deadline = self
            .cache
            .advance(&mut self.shadow, now, node_state, send_budget)?;

        // Queue the pages first, so that they arrive before the barrier releases other nodes.
        self.send_cache_messages();
        while let Some((node, message)) = self.barrier.poll(&self.shadow.team) {
            self.send_to_peer(node, message);
        }
        self.barrier
            .release_threads(&self.shadow.team, &mut self.threads, &mut self.statistics);
        Ok(earliest(futex_deadline, cache_deadline))
    }

    /// Returns whether OpenMP's primary thread, which belongs to the home node, has moved here to
    /// run serial code near its data. This node is then still computing, even if its own threads
    /// have arrived at a barrier.
    fn is_primary_thread_visiting(&self) -> bool {
        self.id != HOME_NODE && runs_serial_code(&self.shadow, &self.threads)
    }

    /// Frees the pages that the node has given up, and resumes the threads that a barrier has
    /// released. Call this after the node's messages have been sent, because other nodes wait for
    /// those.
    pub(in crate::distributed) fn on_flushed(&mut self) -> Result<()> {
        self.cache.evict_lost(&mut self.shadow)?;
        if self.barrier.has_released_threads() {
            self.update_recorded_phase()?;
        }
        self.barrier.resume_released()
    }

    /// Reads the pending page faults of this node's threads from the userfaultfd, and handles each.
    pub(super) fn on_faults(&mut self) -> Result<()> {
        let now = self.statistics.update(&mut self.threads, &self.cache);
        self.update_recorded_phase()?;
        for fault in self.shadow.userfault.faults().context("read page faults")? {
            let fault = Fault {
                thread: fault.thread,
                address: fault.address,
                access: if fault.is_write {
                    Access::Write
                } else {
                    Access::Read
                },
            };
            self.on_fault(fault, now)?;
        }
        Ok(())
    }

    /// Handles a page fault of one of this node's threads. The profiler and the access recorder see
    /// it first, if they are enabled, and the cache then maps or requests the page.
    fn on_fault(&mut self, fault: Fault, now: Micros) -> Result<()> {
        self.statistics.usage.faults += 1;
        if let Some(profiler) = &mut self.profiler {
            profiler.on_fault(&self.shadow, fault, now);
        }
        self.shadow.record_fault(fault)?;
        self.cache.on_fault(&mut self.shadow, fault, now)?;
        self.note_spin_fault(fault);
        Ok(())
    }

    /// Informs the cache, now or later, if `fault` is in a spin loop. The cache must not delay the
    /// invalidation of such a page, because the thread is waiting for the page to change.
    fn note_spin_fault(&mut self, fault: Fault) {
        if let Some(thread) = self.threads.by_tid.get_mut(&fault.thread)
            && thread.is_spinning
        {
            // The latest sample has found the thread spinning. The fault may end that loop, so the
            // thread counts as computing until it is sampled again.
            thread.is_spinning = false;
            self.cache.on_spin_loop(fault.address);
        } else if self.cache.is_read_repeatedly(fault.address) && fault.access == Access::Read {
            // A read of a page that bounces between nodes may be in a spin loop too. Finding out is
            // slow, so `examine_possible_spin_faults` does it after the request has been sent.
            self.sampler.possible_spin_faults.push(fault);
        }
    }

    /// Sends a report if one is due, and returns when the next one is.
    fn report_if_due(&mut self, now: Micros) -> Micros {
        let period = self.reporter.current_period(self.capacity.available);
        if now >= self.reporter.due_at(period) {
            self.report();
        }
        self.reporter.due_at(period)
    }

    /// Sends this node's statistics to the home: how its threads have spent their time, the CPU
    /// time of each since the last report, and the state of its memory. If page accesses are being
    /// recorded, also appends the computing time to that recording.
    fn report(&mut self) {
        let times = self.threads.take_cpu_times();
        self.statistics
            .add_computing_time(&times, &self.sampler, &self.shadow);
        self.statistics.usage.pushed_pages += self.cache.take_pushed_pages();

        let available = self.capacity.available;
        let (usage, active_times) = (self.statistics.usage, self.threads.take_active_times());
        let report = self
            .reporter
            .compose(usage, times, active_times, available, &self.cache);
        self.send(ToHome::Report(Box::new(report)));
        self.reporter.on_reported(available);
    }

    /// If page accesses are being recorded, and the program has passed a barrier on any node,
    /// starts a new phase of this node's recording. Call this before resuming a thread, so that its
    /// accesses are attributed to the right phase.
    fn update_recorded_phase(&mut self) -> Result<()> {
        let Some(recorder) = &self.shadow.recorder else {
            return Ok(());
        };
        let Some(phase) = recorder.next_phase(&self.shadow)? else {
            return Ok(());
        };

        // `report` also appends the threads' CPU time to the recording, for the phase that ends.
        self.report();
        self.shadow.begin_recorded_phase(phase)
    }

    /// Counts a `transfer` towards moving OpenMP's primary thread, if that thread has caused it in
    /// serial code. Large totals are reported to the home, which may then move the thread.
    fn count_serial_transfer(&mut self, transfer: Transfer) {
        let is_already_there = transfer.node == self.id;
        if is_already_there {
            return;
        }
        let usage = &self.statistics.usage;
        if let Some(cost) = self
            .serial
            .count(transfer, &self.shadow, &self.threads, usage)
        {
            self.send(ToHome::SerialCost(cost));
        }
    }
}
