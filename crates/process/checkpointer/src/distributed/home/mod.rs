//! The part of the companion that coordinates the nodes, and its event loop.

mod attachment;
mod balance;
mod deputy;
mod memory;
mod migration;
mod primary;
mod profile;
mod restore;
mod signals;
mod snapshot;
mod spinning;
mod syscalls;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZero;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use plurix_coherence::{Cache, MEMORY, Micros, NodeId, NodeState, Outcome, Waiter};
use plurix_net::{Connection, NetError};
use rustix::event::{PollFd, PollFlags};
use rustix::process::{Resource, getrlimit, setrlimit};

use super::affinity::Cpus;
use super::layout::Region;
use super::message::{Body, Envelope, Report, ToHome, ToNode};
use super::node::Node;
use super::team::Team;
use super::{
    Invalidation, Offer, PageProfile, REPORT_PERIOD_MIN, credit, earliest, now, receive, wait,
};
use crate::arch::Context;
use crate::error::{Context as _, Error, Result};
use crate::sys::Pid;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::Stop;
use crate::tracer::{Events, Host, ProcessTree, TimedWait, ignore_gone};
use crate::{CpuFeatures, Image, procfs};
use balance::Balance;
use deputy::Delegation;
use memory::Memory;
use primary::Primary;
use profile::Recorder;
pub(crate) use restore::Unloaded;
pub(crate) use snapshot::RemotePages;
use snapshot::Snapshot;

/// The configuration of a [`Home`].
#[derive(Debug, Clone)]
pub struct HomeOptions {
    /// Names this host's node in the profile.
    pub name: String,
    /// The expected number of threads, if it is known. Each node then gets consecutive threads.
    pub team_size: Option<NonZero<usize>>,
    /// Whether the nodes record their page faults. This makes page faults slower.
    pub is_profiling: bool,
    /// Whether the threads stay distributed even if the home alone would be faster.
    pub always_distributes: bool,
    /// When the nodes stop reading pages that they have given up.
    pub invalidation: Invalidation,
    /// Is set periodically to the number of modified pages that only the nodes have.
    pub modified_pages: Arc<AtomicU64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The threads run at home, and the caches are empty.
    Local,
    Distributed,
    /// The nodes are stopping their threads.
    Stopping,
    /// The threads have stopped, and their deputies are being stopped.
    Pausing,
    /// The deputies are stopped, and have the registers of their threads.
    Paused,
    /// A node has failed, and the job has been killed.
    Ended,
}

/// Why the threads return to their deputies. A later variant includes the earlier ones.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Recall {
    /// A thread enters or leaves a signal handler.
    Signal,
    /// The threads are gathered, with a reason to show to the user.
    Gather(Option<String>),
}

/// A node. It has no connection if it runs in this companion.
#[derive(Debug)]
struct Peer {
    name: String,
    connection: Option<Connection>,
    address: String,
    cpus: Cpus,
    /// The latest report.
    report: Report,
    /// Number of [`ToNode::Clear`] messages that the node has not answered.
    unconfirmed_clears: usize,
    /// Its copy of the OpenMP team, once it has stopped.
    team: Team,
    pages: Vec<PageProfile>,
}

impl Peer {
    fn new(name: String, connection: Option<Connection>, cpus: Cpus) -> Self {
        Self {
            name,
            connection,
            address: String::new(),
            cpus,
            report: Report::default(),
            unconfirmed_clears: 0,
            team: Team::default(),
            pages: Vec::new(),
        }
    }
}

/// A distributed thread.
#[derive(Debug)]
struct Thread {
    node: NodeId,
    /// The result of its latest system call, unless the node is known to have received it.
    result: Option<i64>,
    /// The futex wait in which it has last stopped, and the deadline of that wait.
    waiter: Option<Waiter>,
    deadline: Option<Micros>,
    /// The state of an interrupted call with a timeout, while the deputy is parked.
    timed_wait: Option<TimedWait>,
    /// Its registers, once its node has stopped it.
    context: Option<Context>,
    /// The signals that its deputy has received, and the one that its instruction has raised. They
    /// are delivered once the threads have stopped.
    signals: Vec<SignalInfo>,
    fault: Option<SignalInfo>,
}

impl Thread {
    fn new(node: NodeId) -> Self {
        Self {
            node,
            result: None,
            waiter: None,
            deadline: None,
            timed_wait: None,
            context: None,
            signals: Vec::new(),
            fault: None,
        }
    }
}

/// Distributes the threads of a [`ProcessTree`] over this host and those that are
/// [attached](Process::attach).
#[derive(Debug)]
pub struct Home {
    options: HomeOptions,
    offer: Offer,
    /// Node 0. It is dropped when the process ends.
    node: Option<Node>,
    /// The messages for node 0.
    inbox: Vec<ToNode>,
    peers: Vec<Peer>,
    /// Nodes that take part from the next distribution on.
    joining: Vec<Peer>,
    phase: Phase,
    /// The number of the current [round](ToNode::Round).
    round: u64,
    /// The addresses of the nodes when they last connected to each other.
    addresses: Vec<String>,
    /// Whether the members of the OpenMP team, or their nodes, must change.
    has_new_team: bool,
    primary: Primary,
    /// The earliest time at which threads that run at home are distributed.
    retry_at: Micros,
    /// The latest process that could have been distributed, and since when.
    waiting: Option<(Pid, Micros)>,
    /// When the available memory was last broadcast.
    broadcast_at: Micros,
    /// When [`run`](Self::run) must next be called while the threads are at home.
    check_at: Micros,
    /// Whether this host was running out of memory at the latest such call.
    is_short: bool,
    /// When the search for spin loops at home is due, and its interval.
    spin_search: (Micros, Micros),
    /// Set if the threads must return to their deputies.
    recall: Option<Recall>,
    /// A signal before this time gathers the threads.
    next_delivery_at: Micros,
    /// The thread that has called `exit_group`.
    exiting: Option<Pid>,
    threads: BTreeMap<Pid, Thread>,
    ranks: BTreeMap<Pid, usize>,
    calls: BTreeMap<Pid, Delegation>,
    /// Deputies that have been asked to stop.
    interrupted: BTreeSet<Pid>,
    /// New deputies whose creation has not been reported yet.
    newborn: BTreeSet<Pid>,
    /// The address space of the process whose threads are distributed, and its cache.
    memory: Memory,
    cache: Cache,
    snapshot: Snapshot,
    /// The futex waits that the stopped nodes have ended.
    ended_waits: Vec<(Waiter, Outcome)>,
    /// Numbers of outstanding answers to [`ToNode::Map`], and to the messages that stop a node.
    unconfirmed_maps: usize,
    unconfirmed_stops: usize,
    /// Whether the event loop must run again before it waits.
    has_work: bool,
    warnings: BTreeSet<String>,
    recorder: Recorder,
    balance: Balance,
    /// The interval at which the nodes report.
    report_period: Micros,
}

impl Home {
    /// Prepares this host. Call this before the process is started, or restored from `image`.
    ///
    /// # Errors
    /// [`Error::Incompatible`] if this host cannot run distributed threads.
    pub fn new(options: HomeOptions, image: Option<&Image>) -> Result<Self> {
        // A write to the program's stack grows it only up to the limit of the writing process.
        let mut limit = getrlimit(Resource::Stack);
        limit.current = limit.maximum;
        setrlimit(Resource::Stack, limit).context("raise the stack limit")?;
        let offer = Offer {
            cpu: image.map_or_else(CpuFeatures::of_host, |it| it.cpu().clone()),
            is_profiling: options.is_profiling,
            invalidation: options.invalidation,
            clock_shifts: image.map_or([0; 2], Image::clock_shifts),
        };
        let node = Node::new(&mut Events::default(), &offer)?;
        let own = Peer::new(options.name.clone(), None, Cpus::current());
        Ok(Self {
            options,
            offer,
            node: Some(node),
            inbox: Vec::new(),
            peers: vec![own],
            joining: Vec::new(),
            phase: Phase::Local,
            round: 0,
            addresses: Vec::new(),
            has_new_team: false,
            primary: Primary::default(),
            retry_at: 0,
            waiting: None,
            broadcast_at: 0,
            check_at: 0,
            is_short: false,
            spin_search: (0, 0),
            recall: None,
            next_delivery_at: 0,
            exiting: None,
            threads: BTreeMap::new(),
            ranks: BTreeMap::new(),
            calls: BTreeMap::new(),
            interrupted: BTreeSet::new(),
            newborn: BTreeSet::new(),
            memory: Memory::default(),
            cache: Cache::default(),
            snapshot: Snapshot::default(),
            ended_waits: Vec::new(),
            unconfirmed_maps: 0,
            unconfirmed_stops: 0,
            has_work: false,
            warnings: BTreeSet::new(),
            recorder: Recorder::default(),
            balance: Balance::default(),
            report_period: REPORT_PERIOD_MIN,
        })
    }

    /// Returns what [`Link::open`](super::Link::open) offers to other hosts.
    #[must_use]
    pub fn offer(&self) -> &Offer {
        &self.offer
    }

    /// Returns whether [`run`](Self::run) must be called instead of the local event loop.
    pub(crate) fn is_due(&self, tree: &ProcessTree) -> bool {
        match self.phase {
            Phase::Local => {
                self.has_nodes()
                    && tree.tasks.loading.is_none()
                    && (now() >= self.check_at
                        || now() >= self.retry_at && self.candidate(tree).is_some())
                    && !tree.tasks.iter().any(|it| it.is_paused)
            }
            Phase::Paused | Phase::Ended => false,
            _ => true,
        }
    }

    fn has_nodes(&self) -> bool {
        self.peers.len() + self.joining.len() > 1
    }

    /// Returns the time after which [`is_due`](Self::is_due) must be checked again.
    pub(crate) fn retry_delay(&self) -> Option<Duration> {
        let delay = self.check_at.checked_sub(now());
        (self.has_nodes()).then_some(Duration::from_micros(delay.unwrap_or(REPORT_PERIOD_MIN)))
    }

    /// Distributes the threads and serves them. Returns `true` when `wake` is readable, and `false`
    /// when the threads run at home.
    pub(crate) fn run(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        wake: BorrowedFd<'_>,
    ) -> Result<bool> {
        if self.phase == Phase::Local {
            return self.try_to_distribute(tree, host).map(|()| false);
        }
        let must_stop =
            |home: &Self| home.has_new_team || home.exiting.is_some() || home.must_gather();
        self.run_until(tree, host, Some(wake), |home, tree| {
            Ok(must_stop(home) || tree.has_ended())
        })?;
        if !must_stop(self) {
            return Ok(true);
        }
        self.bring_home(tree, host)?;
        self.resume(tree).map(|()| false)
    }

    /// A snapshot must end first, because it delays the pages that it contains.
    fn must_gather(&self) -> bool {
        self.recall.is_some() && !self.snapshot.is_active()
    }

    /// Handles events until `is_done` holds or `wake` is readable.
    fn run_until(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        wake: Option<BorrowedFd<'_>>,
        mut is_done: impl FnMut(&mut Self, &mut ProcessTree) -> Result<bool>,
    ) -> Result<()> {
        loop {
            self.check_balance(host)?;
            let deadline = self.settle(tree, host)?;
            self.check_communication(host);
            if is_done(self, tree)? {
                return Ok(());
            }
            let node = self.node.as_ref().ok_or(Error::Gone)?;
            let mut fds = vec![node.poll_faults()];
            fds.extend(self.connections().map(|it| PollFd::new(it, it.interest())));
            fds.push(tree.namespaces.poll_children());
            fds.extend(wake.iter().map(|it| PollFd::new(it, PollFlags::IN)));
            let (ready, nodes) = (wait(&mut fds, deadline, node.may_poll())?, self.peers.len());
            for node in (1..nodes).filter(|it| ready[*it]) {
                for message in self.with_connection(node as NodeId, receive)? {
                    self.receive(tree, node as NodeId, message)?;
                }
            }
            if ready[0] {
                self.with_node(Node::on_faults)?;
            }
            if ready[nodes] {
                tree.namespaces.reset_children();
                while let Some((tid, stop)) = tree.events.next(false)? {
                    self.on_event(tree, host, tid, stop)?;
                }
            }
            if ready.get(nodes + 1) == Some(&true) {
                return Ok(());
            }
        }
    }

    /// Does all work that needs no waiting, and returns when more is due.
    fn settle(&mut self, tree: &mut ProcessTree, host: &mut dyn Host) -> Result<Option<Micros>> {
        let granted = credit(self.connections());
        loop {
            self.has_work = false;
            while let Some((tid, stop)) = tree.events.next_deferred() {
                self.on_event(tree, host, tid, stop)?;
            }
            for message in std::mem::take(&mut self.inbox) {
                self.with_node(|node| node.receive(&mut tree.events, message))?;
            }
            let credit_left = credit(self.connections());
            let mut deadline = self.with_node(|node| node.advance(credit_left))?;
            while let Some(message) = self.node.as_mut().and_then(Node::poll) {
                self.receive(tree, 0, message)?;
            }
            deadline = earliest(deadline, self.advance_memory(credit_left)?);
            deadline = earliest(deadline, self.advance_calls(tree)?);
            if matches!(self.phase, Phase::Stopping | Phase::Pausing) {
                self.request_saved()?;
            }
            self.send_orders()?;
            if !self.has_work && !tree.events.has_deferred() {
                let is_congested = granted == 0 || credit_left == 0;
                self.flush()?;
                self.with_node(Node::resume_released)?;

                let is_congested = is_congested || self.snapshot.has_orders();
                let has_room = is_congested && credit(self.connections()) > 0;
                let deadline = earliest(deadline, self.report_deadline());
                return Ok(has_room.then_some(0).or(deadline));
            }
        }
    }

    fn advance_memory(&mut self, credit: usize) -> Result<Option<Micros>> {
        let deadline = (self.cache).advance(&mut self.memory, now(), NodeState::Idle, credit)?;
        while let Some((receiver, message)) = self.cache.poll() {
            let envelope = Envelope {
                round: self.round,
                sender: MEMORY,
                receiver,
                body: Body::Pages(message),
            };
            self.send(receiver, ToNode::Peer(envelope))?;
        }
        Ok(deadline)
    }

    fn connections(&self) -> impl Iterator<Item = &Connection> {
        self.peers.iter().filter_map(|it| it.connection.as_ref())
    }

    fn flush(&mut self) -> Result<()> {
        let mut nodes = 1..self.peers.len() as NodeId;
        nodes.try_for_each(|it| self.with_connection(it, Connection::flush).map(drop))
    }

    /// Calls a method of node 0. The end of its shadow process is not the end of the program.
    fn with_node<T>(&mut self, method: impl FnOnce(&mut Node) -> Result<T>) -> Result<T> {
        method(self.node.as_mut().ok_or(Error::Gone)?).map_err(|error| match error {
            Error::Gone => Error::NodeLost("its threads were killed".to_owned()),
            error => error,
        })
    }

    fn on_event(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        stop: Stop,
    ) -> Result<()> {
        let is_newborn = || {
            let process_of = procfs::process_and_parent(tid).map(|it| it.0);
            !tree.tasks.by_id.contains_key(&tid) && process_of == Some(self.memory.pid)
        };
        if self.node.as_ref().is_some_and(|it| it.owns(tid)) {
            self.with_node(|node| node.on_event(&tree.events, tid, stop))
        } else if self.threads.contains_key(&tid) || is_newborn() {
            self.on_deputy_event(tree, host, tid, stop)
        } else {
            ignore_gone(tree.handle(host, tid, stop))
        }
    }

    fn with_connection<T: Default>(
        &mut self,
        node: NodeId,
        operation: impl FnOnce(&mut Connection) -> Result<T, NetError>,
    ) -> Result<T> {
        let Peer {
            name, connection, ..
        } = &mut self.peers[usize::from(node)];
        let result = connection
            .as_mut()
            .map_or_else(|| Ok(T::default()), operation);
        result.map_err(|error| Error::NodeLost(format!("{name}: {error}")))
    }

    /// Queues a message, which [`settle`](Self::settle) sends.
    fn send(&mut self, node: NodeId, mut message: ToNode) -> Result<()> {
        if node == 0 {
            self.inbox.push(message);
            self.has_work = true;
            return Ok(());
        }
        if let ToNode::Peer(envelope) = &mut message {
            envelope.pack();
        }
        self.with_connection(node, |it| it.queue(&message))
    }

    fn broadcast(&mut self, message: impl Fn() -> ToNode) -> Result<()> {
        (0..self.peers.len() as NodeId).try_for_each(|node| self.send(node, message()))
    }

    /// Sends changes of the layout to all nodes.
    fn map(&mut self, changes: Vec<Region>) -> Result<()> {
        if changes.is_empty() {
            return Ok(());
        }
        self.unconfirmed_maps += self.peers.len();
        self.broadcast(|| ToNode::Map(changes.clone()))
    }

    fn receive(&mut self, tree: &mut ProcessTree, node: NodeId, message: ToHome) -> Result<()> {
        let peer = &mut self.peers[usize::from(node)];
        match message {
            ToHome::Cleared => peer.unconfirmed_clears -= 1,
            _ if peer.unconfirmed_clears > 0 => {}
            ToHome::Peer(envelope) => match (envelope.receiver, envelope.body) {
                (MEMORY, Body::Pages(message)) => {
                    (self.cache).receive(&mut self.memory, (node, message), now())?;
                }
                (receiver, body) => {
                    self.send(receiver, ToNode::Peer(Envelope { body, ..envelope }))?;
                }
            },
            ToHome::Unreachable(reason) => {
                let text = format!("{} cannot reach another station: {reason}", peer.name);
                return Err(Error::NodeLost(text));
            }
            ToHome::TeamChanged => self.has_new_team = true,
            ToHome::SerialCost(cost) => {
                if self.primary.on_cost(cost) {
                    self.has_new_team = true;
                    self.send(node, ToNode::Unlearn)?;
                }
            }
            ToHome::Owned(owned) => _ = self.snapshot.owners.insert(node, owned),
            ToHome::Saved(number, pages) => self.snapshot.on_saved(number, pages),
            ToHome::Uploaded(number, message, is_last) => {
                self.snapshot.on_uploaded(number, message, is_last);
            }
            ToHome::Mapped => self.unconfirmed_maps = self.unconfirmed_maps.saturating_sub(1),
            ToHome::Call(tid, call) => {
                self.threads.entry(tid).and_modify(|it| it.result = None);
                self.on_call(tid, *call);
            }
            ToHome::Gather(reason) => self.gather(Some(reason)),
            ToHome::Fault(tid, info) => {
                // A node has moved the thread back to its breakpoint.
                let fault = (info.signal != libc::SIGTRAP).then_some(info);
                self.threads.entry(tid).and_modify(|it| it.fault = fault);
                self.schedule(fault.map_or(Recall::Gather(None), |_| Recall::Signal));
            }
            ToHome::Stopped(threads, team, mut ended) => {
                peer.team = team;
                self.ended_waits.append(&mut ended);
                for stopped in threads {
                    if let Some(thread) = self.threads.get_mut(&stopped.id) {
                        let is_delegated = stopped.awaits_result && stopped.waiter.is_none();
                        thread.result.take_if(|_| !is_delegated);
                        thread.waiter = stopped.waiter;
                        thread.deadline = stopped.timeout.map(|it| now().saturating_add(it));
                        thread.context = Some(stopped.context);
                    }
                }
                self.unconfirmed_stops = self.unconfirmed_stops.saturating_sub(1);
            }
            ToHome::Report(report) => {
                peer.report = *report;
                for (tid, time) in std::mem::take(&mut peer.report.times) {
                    let program = tree.processes.by_id.entry(self.memory.pid);
                    program.and_modify(|it| it.cpu_time[0].add_user(time));
                    (tree.tasks.by_id.entry(tid)).and_modify(|it| it.cpu_time.add_user(time));
                }
                self.share_reports()?;
            }
            ToHome::Profile(pages) => {
                peer.pages.extend(pages);
                self.unconfirmed_stops = self.unconfirmed_stops.saturating_sub(1);
            }
        }
        Ok(())
    }

    /// Schedules the return of all threads to the home.
    fn gather(&mut self, reason: Option<String>) {
        self.schedule(Recall::Gather(reason));
    }

    fn schedule(&mut self, recall: Recall) {
        self.recall = self.recall.take().max(Some(recall));
        self.has_work = true;
    }

    /// Shows a warning, unless it has been shown before.
    fn warn(&mut self, host: &mut dyn Host, text: String) {
        if self.warnings.insert(text.clone()) {
            host.warn(text);
        }
    }
}
