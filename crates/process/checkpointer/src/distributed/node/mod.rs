//! Runs some of the program's threads, handles their page faults, and passes their system calls to
//! the home.

mod barrier;
mod capacity;
mod futex;
mod profiler;
mod recorder;
mod report;
mod serial;
mod shadow;
mod spinning;
mod stop;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use plurix_coherence::{Access, Cache, Fault, Futexes, Invalidation, Message, Micros, NodeId};
use rustix::event::{PollFd, PollFlags};
use rustix::process::setpriority_process;

use super::affinity::Cpus;
use super::message::{Body, Call, Envelope, ToHome, ToNode};
use super::profile::Usage;
use super::{Offer, REPORT_PERIOD_MIN, earliest, now};
use crate::arch::{Context, Registers};
use crate::error::{Context as _, Error, Result};
use crate::sys::ptrace::{self, ERESTARTNOINTR, Stop};
use crate::sys::{self, Pid};
use crate::tracer::{Backoff, Events};
use barrier::Member;
use capacity::Capacity;
pub(super) use capacity::{RESERVE_BYTES, measurement_period, too_small};
use futex::Step;
pub(super) use futex::result_of;
use profiler::Profiler;
use recorder::Recorder;
pub use recorder::{RECORDING_VARIABLE, Record};
use report::cpu_time;
use serial::Serial;
pub(super) use shadow::Shadow;
use spinning::Sampler;

/// Interval between attempts to stop a thread outside the vDSO.
const STOP_RETRY: Micros = 50;
const ACTION: &str = "control a thread";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    /// Stopped until the home or the futex queues have the result of a system call.
    Calling,
    /// Stopped in a futex call until a page arrives.
    Fetching,
    /// Stopped while the low bits of the OpenMP team's released phase have this value. The thread's
    /// registers have not been read.
    Synchronizing(u32),
    /// Stopped until it moves home.
    Stopped,
}

#[derive(Debug)]
struct Thread {
    /// The id that the program knows.
    id: Pid,
    state: State,
    /// The registers while the thread is stopped.
    registers: Registers,
    /// The CPU time of the shadow thread at the last report, in nanoseconds.
    cpu_time: u64,
    /// The end of the futex wait that the thread is in, which may have begun before it was started.
    deadline: Option<Micros>,
    /// Set by [`ToNode::Signaled`].
    has_signal: bool,
    /// Whether the latest sample has found the thread in a spin loop, and it has not faulted since.
    is_spinning: bool,
    /// The CPU time since which all samples have had the same registers.
    unchanged_since: Option<u64>,
    vdso_backoff: Backoff,
    /// Until when the thread may run to leave the vDSO.
    runs_until: Micros,
    /// When the thread has last stopped.
    stopped_at: Micros,
}

/// One node. Its threads are indexed by their ids in the shadow process.
#[derive(Debug)]
pub(super) struct Node {
    id: NodeId,
    nodes: NodeId,
    shadow: Shadow,
    cache: Cache,
    invalidation: Invalidation,
    capacity: Capacity,
    /// The first round of the current process, and the current round.
    rounds: (u64, u64),
    /// The messages of other nodes from the next round.
    early: Vec<Envelope>,
    member: Option<Member>,
    serial: Serial,
    /// The threads that count as running, but have not been [resumed](Self::resume_released) yet.
    released: Vec<Pid>,
    /// The number of the snapshot that is being sent.
    snapshot: Option<u64>,
    futexes: Futexes,
    threads: BTreeMap<Pid, Thread>,
    /// Stopped threads of the shadow process that can be used again.
    spare: BTreeSet<Pid>,
    /// Set from [`ToNode::Stop`] until it is answered.
    is_stopping: bool,
    messages: VecDeque<ToHome>,
    /// By how many nanoseconds the program's monotonic clock is ahead of the companion's.
    clock_shift: i64,
    usage: Usage,
    accounted_at: Micros,
    /// The time of the latest [report](ToHome::Report), and the available memory in it.
    reported: (Micros, u64),
    report_period: Micros,
    /// The number of modified pages, and when they were counted.
    modified_pages: (u64, Micros),
    /// Since when the threads have been running in a time slice, and when to sample them next.
    sampling: Option<(Micros, Micros)>,
    /// The faults that may be in spin loops. They are examined once their requests are sent.
    suspects: Vec<Fault>,
    /// Number of CPUs that no other node uses.
    cpus: usize,
    /// The nice value for the threads, once the companion's own has been set.
    thread_nice: Option<i32>,
    profiler: Option<Profiler>,
    sampler: Sampler,
}

impl Node {
    pub(super) fn new(events: &mut Events, offer: &Offer) -> Result<Self> {
        let mut shadow = Shadow::new(events, offer.clock_shifts)?;
        shadow.evicted = offer.is_profiling.then(BTreeMap::new);
        Ok(Self {
            id: 0,
            nodes: 0,
            shadow,
            cache: Cache::default(),
            invalidation: offer.invalidation,
            capacity: Capacity::default(),
            rounds: (0, 0),
            early: Vec::new(),
            member: None,
            serial: Serial::default(),
            released: Vec::new(),
            snapshot: None,
            futexes: Futexes::default(),
            threads: BTreeMap::new(),
            spare: BTreeSet::new(),
            is_stopping: false,
            messages: VecDeque::new(),
            clock_shift: offer.clock_shifts[0],
            usage: Usage::default(),
            accounted_at: 0,
            reported: (0, 0),
            report_period: REPORT_PERIOD_MIN,
            modified_pages: (0, 0),
            sampling: None,
            suspects: Vec::new(),
            cpus: 0,
            thread_nice: None,
            sampler: Sampler::default(),
            profiler: offer.is_profiling.then(Profiler::default),
        })
    }

    /// Returns whether `tid` belongs to the shadow process.
    pub(super) fn owns(&self, tid: Pid) -> bool {
        tid == shadow::PID || self.threads.contains_key(&tid) || self.spare.contains(&tid)
    }

    /// Returns whether the companion can poll for messages without taking a CPU from a thread.
    pub(super) fn may_poll(&self) -> bool {
        let is_running =
            |it: &(&Pid, &Thread)| it.1.state == State::Running && !self.cache.is_waiting(*it.0);
        !self.threads.is_empty() && self.threads.iter().filter(is_running).count() < self.cpus
    }

    /// Returns the number of the snapshot that still has pages.
    pub(super) fn snapshot(&self) -> Option<u64> {
        self.snapshot
    }

    /// Returns the next message for the home or for another node.
    pub(super) fn poll(&mut self) -> Option<ToHome> {
        self.messages.pop_front()
    }

    /// Returns the descriptor that is readable when [`on_faults`](Self::on_faults) has work.
    pub(super) fn poll_faults(&self) -> PollFd<'_> {
        let flags = [PollFlags::IN, PollFlags::empty()][usize::from(self.capacity.is_exhausted())];
        PollFd::new(&self.shadow.userfault, flags)
    }

    /// Queues a message after those of the cache.
    fn send(&mut self, message: Option<ToHome>) {
        while let Some((receiver, message)) = self.cache.poll() {
            self.send_to_peer(receiver, Body::Pages(message));
        }
        self.messages.extend(message);
    }

    fn send_to_peer(&mut self, receiver: NodeId, body: Body) {
        self.messages.push_back(ToHome::Peer(Envelope {
            round: self.rounds.1,
            sender: self.id,
            receiver,
            body,
        }));
    }

    /// Does the work that is due, and returns when to call this again. At most about `credit` bytes
    /// of pages are supplied.
    pub(super) fn advance(&mut self, credit: usize) -> Result<Option<Micros>> {
        let now = self.account();
        let is_in_use = self.rounds.1 > self.rounds.0;
        let mut deadline = is_in_use.then(|| self.check_capacity(now)).transpose()?;
        deadline = earliest(deadline, self.futexes.advance(now));
        self.run_futex_commands()?;
        self.observe_barrier()?;
        let node_state = self.node_state();
        let of_cache = (self.cache).advance(&mut self.shadow, now, node_state, credit)?;
        deadline = earliest(deadline, of_cache);
        self.send(None);
        self.complete_barrier();
        if let Some(profiler) = &mut self.profiler {
            profiler.update(&self.shadow, &self.cache, now);
        }
        deadline = earliest(deadline, self.sample(now)?);
        deadline = earliest(deadline, self.sample_for_usage(now)?);
        if self.is_stopping && !self.try_to_stop()? {
            deadline = earliest(deadline, Some(now + STOP_RETRY));
        }
        if is_in_use {
            deadline = earliest(deadline, Some(self.report_if_due(now)));
        }
        self.send(None);
        if self.messages.is_empty() {
            self.examine_suspects();
            self.send(None);
        }
        Ok(if self.suspects.is_empty() {
            deadline
        } else {
            Some(now)
        })
    }

    /// Handles a message from the home or from another node.
    pub(super) fn receive(&mut self, events: &mut Events, message: ToNode) -> Result<()> {
        self.account();
        if !matches!(message, ToNode::Peer(_)) {
            self.cache.synchronize(&mut self.shadow)?;
        }
        match message {
            ToNode::Peer(envelope) => self.on_envelope(envelope)?,
            ToNode::Clear(round) => self.clear(events, round)?,
            ToNode::Prepare(setup) => {
                (self.id, self.cache) = (setup.id, Cache::new(setup.id, self.invalidation));
                self.nodes = setup.nodes;
                self.shadow.reset(events, &setup.vdso, &setup.code)?;
                self.shadow.recorder = Recorder::new(setup.id)?.map(Box::new);
                self.bind(&setup.cpus);
            }
            ToNode::Round(round, team, nodes) => {
                (self.rounds.1, self.serial.usage) = (round, self.usage);
                self.cache.thaw();
                self.futexes = Futexes::new(self.id, self.nodes);
                self.set_team(&team, &nodes)?;
                (std::mem::take(&mut self.early).into_iter())
                    .try_for_each(|it| self.on_envelope(it))?;
            }
            ToNode::WakeAll(address) => self.futexes.wake_all(address),
            ToNode::Unlearn => self.cache.unlearn_phase(),
            ToNode::Freeze => {
                let owned = self.cache.freeze();
                self.send(Some(ToHome::Owned(owned)));
            }
            ToNode::Save(number, pages) => {
                let room = self.capacity.available.saturating_sub(RESERVE_BYTES) / 2;
                (self.cache).begin_snapshot(&mut self.shadow, pages, room as usize)?;
                self.snapshot = Some(number);
            }
            ToNode::SendSaved => {
                if let Some(number) = self.snapshot {
                    let pages = self.cache.next_saved(&mut self.shadow)?;
                    self.snapshot.take_if(|_| pages.is_none());
                    self.send(Some(ToHome::Saved(number, pages)));
                }
            }
            ToNode::EndSnapshot => {
                self.cache.end_snapshot();
                self.snapshot = None;
            }
            ToNode::Upload(..) => {}
            ToNode::Available(bytes) => self.capacity.of_nodes = bytes,
            ToNode::ReportEvery(period) => self.report_period = period,
            ToNode::Map(regions) => {
                self.shadow.map(events, regions)?;
                self.send(Some(ToHome::Mapped));
            }
            ToNode::Start(id, context, timeout) => self.start(events, id, *context, timeout)?,
            ToNode::Return(id, result) => self.finish_by_id(id, result)?,
            ToNode::Signaled(id) => {
                let threads = self.threads.values_mut();
                threads.for_each(|it| it.has_signal |= it.id == id);
            }
            ToNode::Exit(id) => {
                if let Some(tid) = self.find(id) {
                    self.report();
                    self.threads.remove(&tid);
                    self.spare.insert(tid);
                }
            }
            ToNode::Stop => self.is_stopping = true,
            ToNode::GetProfile => {
                let pages = self.profiler.as_mut().map(Profiler::take);
                self.send(Some(ToHome::Profile(pages.unwrap_or_default())));
            }
        }
        self.run_futex_commands()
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

    /// Discards the state of a process that has ended or has been gathered.
    fn clear(&mut self, events: &mut Events, round: u64) -> Result<()> {
        self.resume_released()?;
        for (tid, thread) in std::mem::take(&mut self.threads) {
            if thread.state == State::Running {
                ptrace::interrupt(tid).context(ACTION)?;
                events.wait_for(tid)?;
            }
            self.spare.insert(tid);
        }
        self.shadow.clear()?;
        (self.cache, self.futexes) = Default::default();
        (self.member, self.snapshot, self.capacity) = Default::default();
        (self.rounds, self.is_stopping) = ((round, round), false);
        self.early.retain(|it| it.round > round);
        self.send(Some(ToHome::Cleared));
        Ok(())
    }

    fn on_envelope(&mut self, envelope: Envelope) -> Result<()> {
        match envelope.body {
            _ if envelope.round > self.rounds.1 => self.early.push(envelope),
            Body::Pages(message) if envelope.round > self.rounds.0 => {
                self.on_pages(envelope.sender, message)?;
            }
            Body::Barrier(phase, region) if envelope.round == self.rounds.1 => {
                self.on_barrier_message(envelope.sender, phase, &region);
            }
            Body::Futex(message) if envelope.round == self.rounds.1 => {
                self.cache.synchronize(&mut self.shadow)?;
                self.futexes.receive(envelope.sender, message);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_pages(&mut self, sender: NodeId, message: Message) -> Result<()> {
        self.sampling = None;
        (self.threads.values_mut()).for_each(|it| it.unchanged_since = None);
        if let Message::Supply(supply) = &message {
            self.charge_supply(sender, supply.pages);
            self.usage.received_bytes += supply.contents.attachment().len() as u64;
            (self.profiler.iter_mut()).for_each(|it| it.on_supply(&mut self.shadow, supply));
        }
        (self.cache).receive(&mut self.shadow, (sender, message), now())?;
        let is_ready = |(tid, thread): &(&Pid, &Thread)| {
            thread.state == State::Fetching && !self.cache.is_waiting(**tid)
        };
        let ready = Vec::from_iter(self.threads.iter().filter(is_ready).map(|it| *it.0));
        ready.into_iter().try_for_each(|tid| self.on_call(tid))
    }

    /// Handles the pending page faults.
    pub(super) fn on_faults(&mut self) -> Result<()> {
        let now = self.account();
        self.update_recorded_phase()?;
        for fault in self.shadow.userfault.faults().context("read page faults")? {
            let fault = Fault {
                thread: fault.thread,
                address: fault.address,
                access: [Access::Read, Access::Write][usize::from(fault.is_write)],
            };
            self.usage.faults += 1;
            if let Some(profiler) = &mut self.profiler {
                profiler.on_fault(&self.shadow, fault, now);
            }
            (self
                .shadow
                .with_recorder(|it, shadow| it.on_fault(shadow, fault)))
            .transpose()?;
            self.cache.on_fault(&mut self.shadow, fault, now)?;
            let thread = self.threads.get_mut(&fault.thread);
            if thread.is_some_and(|it| std::mem::take(&mut it.is_spinning)) {
                self.cache.on_spin_loop(fault.address);
            } else if self.cache.is_contended(fault.address) && fault.access == Access::Read {
                self.suspects.push(fault);
            }
        }
        Ok(())
    }

    /// Handles an event of a thread of the shadow process.
    pub(super) fn on_event(&mut self, events: &Events, tid: Pid, mut stop: Stop) -> Result<()> {
        self.account();
        let killed = || Error::NodeLost("its threads were killed".to_owned());
        let mut is_64_bit = true;
        if stop == Stop::Syscall {
            let call = ptrace::syscall(tid).map_err(|_| killed())?;
            if self.try_to_synchronize(tid, &call) {
                return Ok(());
            }
            (is_64_bit, stop) = (call.is_64_bit(), events.leave_handler(tid, stop));
        }
        // The program receives its signals at home, so one that a process sends here is dropped.
        if let Stop::Signal(_) = stop
            && let Ok(info) = ptrace::signal_info(tid)
            && info.code <= 0
        {
            sys::stop_signals::intercept(&info);
            stop = Stop::Interrupted;
        }
        let registers = ptrace::registers(tid).map_err(|_| killed())?;
        let is_spinning = stop == Stop::Interrupted && self.is_spin_loop(tid, registers);
        let is_sample = stop == Stop::Interrupted
            && self.count_sample(tid, is_spinning.then_some(registers.instruction_pointer()));
        let thread = self.threads.get_mut(&tid).ok_or_else(killed)?;
        (thread.state, thread.registers) = (State::Stopped, registers);
        thread.stopped_at = self.accounted_at;
        if !is_sample {
            thread.is_spinning = is_spinning;
        }
        match stop {
            Stop::Syscall => {
                thread.registers.set_result(-ERESTARTNOINTR);
                if is_64_bit {
                    return self.on_call(tid);
                }
                self.send(Some(ToHome::Gather("runs 32-bit code".to_owned())));
            }
            // The thread may repeat the instruction at home, where its signal handlers are.
            Stop::Signal(signal) => {
                if signal == libc::SIGTRAP {
                    let breakpoint = thread.registers.instruction_pointer() - 1;
                    thread.registers.set_instruction_pointer(breakpoint);
                }
                let fault = ToHome::Fault(thread.id, ptrace::signal_info(tid).context(ACTION)?);
                self.send(Some(fault));
            }
            Stop::Interrupted
                if self.is_stopping
                    && !self.shadow.is_vdso(thread.registers.instruction_pointer()) => {}
            Stop::Interrupted => {
                if self.is_stopping {
                    thread.runs_until =
                        now() + thread.vdso_backoff.next(registers).as_micros() as Micros;
                }
                thread.state = State::Running;
                ptrace::resume_emulating(tid).context(ACTION)?;
            }
            _ => return Err(killed()),
        }
        Ok(())
    }

    fn start(
        &mut self,
        events: &mut Events,
        id: Pid,
        mut context: Context,
        timeout: Option<Micros>,
    ) -> Result<()> {
        let tid = match self.spare.pop_first() {
            Some(tid) => tid,
            None => self.shadow.create_thread(events)?,
        };
        let is_calling = context.registers.is_restarting();
        let thread = Thread {
            id,
            deadline: timeout
                .filter(|_| is_calling)
                .map(|it| now().saturating_add(it)),
            has_signal: false,
            is_spinning: false,
            unchanged_since: None,
            vdso_backoff: Backoff::default(),
            runs_until: 0,
            stopped_at: self.accounted_at,
            state: State::Running,
            registers: context.registers,
            cpu_time: cpu_time(tid),
        };
        self.threads.insert(tid, thread);
        context.registers.cancel_syscall();
        context.write(tid)?;
        match is_calling {
            true => self.on_call(tid),
            false => ptrace::resume_emulating(tid).context(ACTION),
        }
    }

    /// Starts the system call that the registers of a stopped thread describe.
    fn on_call(&mut self, tid: Pid) -> Result<()> {
        let Thread { id, registers, .. } = self.threads[&tid];
        let step = match registers.syscall_number() {
            libc::SYS_futex => self.futex(tid, id, registers.arguments())?,
            libc::SYS_sched_yield => Step::Return(0),
            number => {
                if matches!(
                    number,
                    libc::SYS_clock_gettime | libc::SYS_getrusage | libc::SYS_times
                ) {
                    self.report();
                }
                self.charge_call();
                let is_clone = matches!(number, libc::SYS_clone | libc::SYS_clone3);
                let call = Call {
                    registers,
                    inherited: is_clone
                        .then(|| Context::read(tid, registers))
                        .transpose()?,
                    is_from_vdso: self.shadow.is_vdso(registers.instruction_pointer()),
                };
                Step::Send(ToHome::Call(id, Box::new(call)))
            }
        };
        let (state, message) = match step {
            Step::Return(result) => return self.finish(tid, result),
            Step::Wait => (State::Calling, None),
            Step::Send(message) => (State::Calling, Some(message)),
            Step::Fetch(fault) => {
                self.cache.on_fault(&mut self.shadow, fault, now())?;
                if !self.cache.is_waiting(tid) {
                    return self.on_call(tid);
                }
                (State::Fetching, None)
            }
            Step::ChangeTeam => {
                let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
                thread.registers.finish_syscall(0);
                (State::Stopped, Some(ToHome::TeamChanged))
            }
            Step::Unsupported => {
                let reason = futex::describe(registers.argument(1));
                (State::Stopped, Some(ToHome::Gather(reason)))
            }
        };
        self.threads.entry(tid).and_modify(|it| it.state = state);
        self.send(message);
        self.run_futex_commands()
    }

    /// Returns the shadow thread that runs the program's thread `id`.
    fn find(&self, id: Pid) -> Option<Pid> {
        self.threads.iter().find(|it| it.1.id == id).map(|it| *it.0)
    }

    /// Lets the program's thread `id` continue after its system call. The thread is unknown if the
    /// result has crossed [`ToHome::Stopped`].
    fn finish_by_id(&mut self, id: Pid, result: i64) -> Result<()> {
        self.find(id).map_or(Ok(()), |it| self.finish(it, result))
    }

    /// Lets a thread continue after its system call.
    fn finish(&mut self, tid: Pid, result: i64) -> Result<()> {
        self.update_recorded_phase()?;
        let thread = self.threads.get_mut(&tid).ok_or(Error::Gone)?;
        thread.registers.finish_syscall(result);
        (thread.state, thread.deadline) = (State::Running, None);
        ptrace::set_registers(tid, thread.registers).context(ACTION)?;
        ptrace::resume_emulating(tid).context(ACTION)
    }
}
