//! The event loop that replaces the tracer's while the threads are distributed.
//!
//! The *home* is the host of the original process. It coordinates the *nodes*, which run the
//! threads, and is itself node 0. A *deputy* is a thread of the original process. It executes the
//! system calls of its thread, which runs on a node. `tree` is the ordinary tracer of the job's
//! processes, and `host` receives its notifications, such as warnings for the user. A *gather*
//! moves all threads and pages back to the home. `peers` has the connections to the nodes, and
//! `cache` tracks which pages the original process has. A checkpoint reads the nodes' pages from a
//! copy-on-write `snapshot`. The remote nodes upload their part, following *orders* from the home.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use plurix_coherence::{MEMORY, Micros, NodeId, NodeState};
use rustix::event::{PollFd, PollFlags};

use super::delegated_call::Delegation;
use super::monitor::add_cpu_times;
use super::syscall_delegation::ACTION;
use super::thread::HomeAction;
use super::{Home, Phase, StopReason};
use crate::arch::stub;
use crate::distributed::message::{Body, Envelope, SerialCost, ToHome, ToNode};
use crate::distributed::node::Node;
use crate::distributed::{
    HOME_NODE, IMMEDIATELY, REPORT_PERIOD_MIN, Readiness, earliest, now, send_budget, wait,
};
use crate::error::{Context as _, Error, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::{self, Stop};
use crate::tracer::{Host, ProcessTree, RESERVED, ignore_gone};

/// What the event loop has found ready in one poll.
struct Ready {
    /// Indexed by node id: whether node 0 has page faults, or a remote node has sent messages.
    nodes: Vec<Readiness>,
    has_ptrace_events: bool,
    /// Whether the caller's descriptor `wake` is readable.
    is_woken: bool,
}

impl Ready {
    fn has_node(&self, node: NodeId) -> bool {
        self.nodes[usize::from(node)] == Readiness::Ready
    }
}

impl Home {
    /// Returns whether the tracer must call [`run`](Self::run) instead of its own event loop:
    /// because the program's threads are running on the nodes, or because it is time to try to move
    /// them there.
    pub(crate) fn is_due(&self, tree: &ProcessTree) -> bool {
        match self.phase {
            Phase::Local => {
                // The threads cannot move while a restore is still loading their pages, or while
                // the tracer has paused them.
                let is_loading_memory = tree.tasks.loading.is_some();
                self.peers.has_remote()
                    && !is_loading_memory
                    && self.schedule.is_due(tree)
                    && !tree.tasks.iter().any(|task| task.is_paused)
            }
            // No thread runs: the job is paused, as for a checkpoint, or has been killed.
            Phase::Paused | Phase::Ended => false,
            Phase::Distributed | Phase::Stopping | Phase::Pausing => true,
        }
    }

    /// Returns how long the tracer's own event loop may sleep before it must ask
    /// [`is_due`](Self::is_due) again whether to distribute the threads. Returns `None`, for no
    /// limit, if there is no other host to distribute them to.
    pub(crate) fn retry_delay(&self) -> Option<Duration> {
        // An overdue check is being held up by something else, such as a pause. A short delay then
        // avoids a busy loop. Its exact length is unimportant.
        let delay_if_overdue = REPORT_PERIOD_MIN;
        let until_check = self.schedule.check_at.checked_sub(now());
        let delay = until_check.unwrap_or(delay_if_overdue);
        self.peers
            .has_remote()
            .then_some(Duration::from_micros(delay))
    }

    /// Replaces the tracer's event loop while the threads are distributed, or about to be. If the
    /// threads still run on this host, only tries to move them to the nodes. Otherwise, serves the
    /// nodes until the threads must stop, handles the reason for that, and resumes them.
    ///
    /// Returns `true` if the descriptor `wake` is readable or the job has ended, and no stop is
    /// due. Returns `false` after an attempt to distribute or a stop, so that the tracer's loop
    /// continues.
    pub(crate) fn run(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        wake: BorrowedFd<'_>,
    ) -> Result<bool> {
        if self.phase == Phase::Local {
            self.try_to_distribute(tree, host)?;
            return Ok(false);
        }
        self.run_until(tree, host, Some(wake), |home, tree| {
            Ok(home.stops.is_any_due(&home.snapshot) || tree.has_ended())
        })?;
        if !self.stops.is_any_due(&self.snapshot) {
            // The loop has returned because `wake` is readable or the job has ended.
            return Ok(true);
        }
        self.stop_and_handle_reason(tree, host)?;
        self.resume(tree)?;
        Ok(false)
    }

    /// Handles events until `is_done` holds.
    pub(super) fn serve_until(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<()> {
        self.run_until(tree, host, None, |home, _| Ok(is_done(home)))
    }

    /// Runs the event loop for distributed threads, which handles the nodes' messages, page faults
    /// and `ptrace` events, until `is_done` holds or the descriptor `wake` is readable.
    ///
    /// Meanwhile, monitors the threads' speed: requests a gather if the home alone would be faster,
    /// and warns the user if they mostly communicate.
    pub(super) fn run_until(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        wake: Option<BorrowedFd<'_>>,
        mut is_done: impl FnMut(&mut Self, &mut ProcessTree) -> Result<bool>,
    ) -> Result<()> {
        loop {
            self.gather_if_slower(host)?;
            self.balance_load();

            // Do all work that needs no waiting, so that `is_done` sees its effects.
            let deadline = self.do_pending_work(tree, host)?;
            self.monitor
                .warn_if_communication_dominates(&self.peers, &self.options, host);
            if is_done(self, tree)? {
                return Ok(());
            }
            let is_woken = self.wait_for_events(tree, host, wake, deadline)?;
            if is_woken {
                return Ok(());
            }
        }
    }

    /// Polls until the `deadline`, and handles what is ready: messages from remote nodes, page
    /// faults of the threads on this host's node, and `ptrace` events. Returns whether the caller's
    /// descriptor `wake` is readable.
    fn wait_for_events(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        wake: Option<BorrowedFd<'_>>,
        deadline: Option<Micros>,
    ) -> Result<bool> {
        let ready = self.poll_sources(tree, wake, deadline)?;
        for node in self.peers.ids() {
            if node != HOME_NODE && ready.has_node(node) {
                for message in self.peers.receive(node)? {
                    self.on_message(tree, node, message)?;
                }
            }
        }
        if ready.has_node(HOME_NODE) {
            self.with_home_node(Node::on_faults)?;
        }
        if ready.has_ptrace_events {
            // Clear the notification first, so that an event during the loop sets it again.
            tree.namespaces.drain_signals();
            while let Some((tid, stop)) = tree.events.try_next()? {
                self.on_ptrace_event(tree, host, tid, stop)?;
            }
        }
        Ok(ready.is_woken)
    }

    /// Waits until a node, a traced thread or `wake` has an event, or the `deadline` has passed.
    fn poll_sources(
        &self,
        tree: &ProcessTree,
        wake: Option<BorrowedFd<'_>>,
        deadline: Option<Micros>,
    ) -> Result<Ready> {
        // The index of each node's descriptor equals its id. Node 0 runs in this process and has no
        // connection, so its entry is the descriptor that reports its page faults.
        let home_node = self.node.as_ref().ok_or(Error::Gone)?;
        let mut fds = vec![home_node.poll_faults()];
        fds.extend(
            self.peers
                .connections()
                .map(|it| PollFd::new(it, it.interest())),
        );

        // Then follow the descriptor that announces `ptrace` events (SIGCHLD), and `wake`.
        let ptrace_index = fds.len();
        fds.push(tree.namespaces.poll_children());
        let wake_index = fds.len();
        fds.extend(wake.iter().map(|it| PollFd::new(it, PollFlags::IN)));

        // Node 0 decides whether to spin before sleeping, because it knows whether a core is idle.
        let wait_mode = home_node.waiting();
        let mut polled = wait(&mut fds, deadline, wait_mode)?;

        let has_ptrace_events = polled[ptrace_index] == Readiness::Ready;
        let is_woken = wake.is_some() && polled[wake_index] == Readiness::Ready;
        polled.truncate(ptrace_index);
        Ok(Ready {
            nodes: polled,
            has_ptrace_events,
            is_woken,
        })
    }

    /// Does all work that needs no waiting, until none is left, and then flushes the messages to
    /// the nodes. Returns the time at which to call this again, unless an event comes first.
    pub(super) fn do_pending_work(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<Option<Micros>> {
        let was_congested_at_start = self.peers.is_congested();
        let (deadline, last_send_budget) = self.advance_until_idle(tree, host)?;
        let was_congested_at_end = last_send_budget == 0;
        self.peers.flush()?;

        // Threads that have passed a barrier resume only now, so that they do not delay the
        // messages that other nodes are waiting for.
        self.with_home_node(Node::on_flushed)?;

        // A congestion holds back pages and the snapshot's orders. If the flush has ended it, they
        // can be sent immediately.
        let may_have_unsent =
            was_congested_at_start || was_congested_at_end || self.snapshot.has_orders();
        if may_have_unsent && !self.peers.is_congested() {
            return Ok(Some(IMMEDIATELY));
        }

        // A paused job waits only for a limited time for the reports of uploading nodes.
        Ok(earliest(deadline, self.upload_report_deadline()))
    }

    /// Handles the `ptrace` events and the messages that are queued in this process, and advances
    /// its state machines, until these steps no longer create work for each other.
    ///
    /// Returns the next deadline, and how many bytes of pages the last pass was allowed to send.
    fn advance_until_idle(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<(Option<Micros>, usize)> {
        loop {
            // A step that creates further work sets one of these flags again.
            self.calls.has_work = false;
            self.stops.has_new_reason = false;
            self.peers.has_new_inbox = false;

            // Deferred events have arrived while the tracer was waiting for one particular thread.
            while let Some((tid, stop)) = tree.events.next_deferred() {
                self.on_ptrace_event(tree, host, tid, stop)?;
            }

            // The inbox has the messages for node 0, which runs in this process.
            self.deliver_inbox(tree)?;
            let budget = send_budget(self.peers.connections());
            let deadline = self.advance(tree, budget)?;

            let has_more = self.calls.has_work
                || self.stops.has_new_reason
                || self.peers.has_new_inbox
                || tree.events.has_deferred();
            if !has_more {
                return Ok((deadline, budget));
            }
        }
    }

    /// Passes the queued messages to node 0.
    pub(super) fn deliver_inbox(&mut self, tree: &mut ProcessTree) -> Result<()> {
        for message in self.peers.take_inbox() {
            self.with_home_node(|node| node.receive(&mut tree.events, message))?;
        }
        Ok(())
    }

    /// Makes one pass over the components that run in this process: node 0 (this host's share of
    /// the threads), the original process's memory, the delegated system calls, and the transfers
    /// for a checkpoint. Returns the earliest of their deadlines.
    ///
    /// Node 0 and the memory each send about `send_budget` bytes of pages at most.
    fn advance(&mut self, tree: &mut ProcessTree, send_budget: usize) -> Result<Option<Micros>> {
        let mut deadline = self.with_home_node(|node| node.advance(send_budget))?;

        // Node 0 has no connection, so take its outgoing messages directly.
        while let Some(message) = self.node.as_mut().and_then(Node::poll) {
            self.on_message(tree, HOME_NODE, message)?;
        }
        deadline = earliest(deadline, self.advance_memory(send_budget)?);
        let (calls, mut parts) = self.calls_and_parts();
        deadline = earliest(deadline, calls.advance_calls(&mut parts, tree)?);

        // During a checkpoint, a thread's write can wait for room in node 0's copy-on-write buffer.
        // Such a thread cannot stop, so while the threads are being stopped, drain that buffer by
        // requesting its pages.
        if matches!(self.phase, Phase::Stopping | Phase::Pausing) {
            self.snapshot.request_pages(&mut self.peers)?;
        }
        self.snapshot.send_orders(&mut self.peers)?;
        Ok(deadline)
    }

    /// Lets the original process's memory, which takes part in the coherence protocol as the cache
    /// `MEMORY`, serve about `send_budget` bytes of page requests. Queues the resulting messages
    /// for the nodes, and returns the cache's next deadline.
    fn advance_memory(&mut self, send_budget: usize) -> Result<Option<Micros>> {
        // No thread computes in this memory, so its state is always idle.
        let deadline = self
            .cache
            .advance(&mut self.memory, now(), NodeState::Idle, send_budget)?;
        while let Some((receiver, message)) = self.cache.poll() {
            let envelope = Envelope {
                round: self.peers.round(),
                sender: MEMORY,
                receiver,
                body: Body::Pages(message),
            };
            self.peers.send(receiver, ToNode::Peer(envelope))?;
        }
        Ok(deadline)
    }

    /// Dispatches a `ptrace` event of thread `tid`, which is one of three kinds: a thread that runs
    /// the program's code on this host's node, a *deputy* (a thread of the original process, which
    /// executes system calls for a distributed one), or a thread of another process of the job.
    fn on_ptrace_event(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        stop: Stop,
    ) -> Result<()> {
        // A thread can report its first stop before the tracer knows of its creation.
        let is_new_deputy = || {
            !tree.tasks.by_id.contains_key(&tid)
                && procfs::process_and_parent(tid).is_some_and(|(pid, _)| pid == self.memory.pid)
        };
        if self.node.as_ref().is_some_and(|it| it.owns(tid)) {
            self.with_home_node(|node| node.on_event(&tree.events, tid, stop))
        } else if self.deputies.contains(tid) || is_new_deputy() {
            self.on_deputy_event(tree, host, tid, stop)
        } else {
            // Another process may exit at any time, which must not end the distribution.
            ignore_gone(tree.handle(host, tid, stop))
        }
    }

    /// Handles a `ptrace` event of deputy `tid`. Events that need no special treatment go to the
    /// ordinary tracer (`tree.handle`).
    fn on_deputy_event(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        stop: Stop,
    ) -> Result<()> {
        self.deputies.on_event(tid);
        let (calls, mut parts) = self.calls_and_parts();
        match stop {
            Stop::Exited(_) | Stop::Killed(_) => {
                tree.handle(host, tid, stop)?;
                calls.on_deputy_exit(&mut parts, tid, stop)
            }
            // A new thread has stopped before its creator has reported it. It stays stopped until
            // `on_spawned` handles the creator's event.
            _ if !parts.deputies.contains(tid) => {
                parts.deputies.on_early_first_stop(tid);
                Ok(())
            }
            // The deputy has executed `clone`. The ordinary tracer must register the thread too.
            Stop::Spawned => {
                self.on_spawned(tree, tid)?;
                tree.handle(host, tid, stop)
            }
            Stop::Signal(_) => {
                parts.deputies.defer_signal(tid, parts.peers, parts.stops)?;
                calls.on_deputy_stopped(&mut parts, tree, tid)
            }
            Stop::Interrupted => calls.on_deputy_stopped(&mut parts, tree, tid),
            Stop::Seccomp => {
                // The injected stub reports the end of a delegated call by making another call at
                // `CALL_END`. Any other seccomp stop is one that the tracer handles for every
                // thread.
                let registers = ptrace::registers(tid).context(ACTION)?;
                if registers.instruction_pointer() != RESERVED.start + stub::CALL_END {
                    return tree.handle(host, tid, stop);
                }
                calls.on_call_result(&mut parts, tree, tid, stub::call_result(&registers))?;
                parts.deputies.park(tree, tid)
            }
            _ => tree.handle(host, tid, stop),
        }
    }

    /// Handles a `clone` that the deputy `parent` has executed at home for a thread on a node. The
    /// new kernel thread becomes a sleeping deputy too, and the program's new thread is started on
    /// a node, with the registers that it inherits from the calling thread.
    ///
    /// Requests a gather if the program now has far more threads than the nodes have cores.
    fn on_spawned(&mut self, tree: &mut ProcessTree, parent: Pid) -> Result<()> {
        let tid = ptrace::child(parent).context(ACTION)?;
        self.deputies.wait_for_first_stop(tree, tid)?;

        let clone_call = self.calls.by_tid.get(&parent).ok_or(Error::Gone)?;
        let context = clone_call.context_of_new_thread(tid)?;
        self.deputies
            .add_thread(tid, context, self.phase, &mut self.peers)?;

        // One host is faster for so many threads, provided that it has room for all pages.
        if self.is_oversubscribed(self.deputies.count()) && self.fits_at_home() {
            self.stops.request_gather();
        }
        self.deputies.park(tree, tid)
    }

    /// Handles a message that `node` has sent to the home, which coordinates the nodes. Most
    /// messages only update state here, on which the event loop acts afterwards.
    fn on_message(&mut self, tree: &mut ProcessTree, node: NodeId, message: ToHome) -> Result<()> {
        let peer = &mut self.peers[usize::from(node)];
        match message {
            ToHome::Cleared => peer.unconfirmed_clears -= 1,
            // Until the node confirms `ToNode::Clear`, its messages are from an ended distribution.
            _ if peer.unconfirmed_clears > 0 => {}
            ToHome::Peer(envelope) => self.on_envelope(node, envelope)?,
            ToHome::Unreachable(reason) => {
                let text = format!("{} cannot reach another station: {reason}", peer.name);
                return Err(Error::NodeLost(text));
            }
            // The set of OpenMP threads has changed, so the event loop must place them again.
            ToHome::TeamChanged => self.stops.needs_new_placement = true,
            ToHome::SerialCost(cost) => self.on_serial_cost(node, cost)?,
            // For a checkpoint, the nodes list the pages that they own. Node 0 then sends its part
            // of the snapshot (`Saved`), and the others report on their uploads (`Uploaded`).
            ToHome::Owned(owned) => self.snapshot.on_owned(node, owned),
            ToHome::Saved(number, pages) => self.snapshot.on_saved(number, pages),
            ToHome::Uploaded {
                snapshot,
                report,
                is_last,
            } => {
                self.snapshot.on_uploaded(snapshot, report);
                if is_last {
                    self.snapshot.on_upload_ended(snapshot);
                }
            }
            ToHome::Loaded(report) => self.load_reports.push((node, report)),
            ToHome::Mapped => self.peers.on_mapped(),
            ToHome::Call(tid, call) => self.on_delegated_call(tid, Delegation::new(*call)),
            ToHome::Gather(action) => self.stops.request_gather_for_action(action),
            ToHome::Fault(tid, info) => self.on_fault_signal(tid, info),
            ToHome::Stopped {
                threads,
                team,
                ended_waits,
            } => {
                peer.team = team;
                self.deputies.on_node_stopped(threads, ended_waits);
                self.peers.on_answer();
            }
            ToHome::Report(mut report) => {
                add_cpu_times(tree, self.memory.pid, std::mem::take(&mut report.times));
                self.load_balancer
                    .add(std::mem::take(&mut report.active_times));
                peer.report = *report;
                self.monitor.share_reports(&mut self.peers, &self.options)?;
                // A thread may poll a mapped file without any system call.
                if node == HOME_NODE && self.phase == Phase::Distributed {
                    self.stops.request_gather_if_changed(&self.memory.shared);
                }
            }
            ToHome::Profile(pages) => {
                peer.pages.extend(pages);
                self.peers.on_answer();
            }
        }
        Ok(())
    }

    /// Handles the report of `node` that OpenMP's primary thread, which runs serial code there,
    /// fetches much data from `cost.node`. It may be faster to move the thread to that data.
    fn on_serial_cost(&mut self, node: NodeId, cost: SerialCost) -> Result<()> {
        let is_moving = self.primary.consider_move(cost);
        if is_moving {
            self.stops.needs_new_placement = true;
            // The node must not learn to predict these transfers, because the move ends them.
            self.peers.send(node, ToNode::Unlearn)?;
        }
        Ok(())
    }

    /// Queues a system `call` of thread `tid` for its deputy.
    fn on_delegated_call(&mut self, tid: Pid, call: Delegation) {
        // The previous result was kept in case the thread stopped before receiving it.
        if let Some(thread) = self.deputies.thread(tid) {
            thread.result = None;
        }
        self.calls.by_tid.insert(tid, call);
    }

    /// Routes a message that `node` has addressed to another participant. Page messages for the
    /// original process's memory (`MEMORY`) are handled here, and all others are forwarded to the
    /// receiving node.
    fn on_envelope(&mut self, node: NodeId, envelope: Envelope) -> Result<()> {
        match (envelope.receiver, envelope.body) {
            (MEMORY, Body::Pages(message)) => {
                self.cache.receive(&mut self.memory, node, message, now())
            }
            (receiver, body) => self
                .peers
                .send(receiver, ToNode::Peer(Envelope { body, ..envelope })),
        }
    }

    /// Handles a signal, such as `SIGSEGV`, that an instruction of thread `tid` has raised on its
    /// node. Signals are delivered only by the original process, so this requests that the threads
    /// stop and return their registers to it.
    fn on_fault_signal(&mut self, tid: Pid, info: SignalInfo) {
        let is_shared = |address: u64| {
            self.memory
                .shared
                .overlaps(address..address.saturating_add(1))
        };
        let Some(thread) = self.deputies.thread(tid) else {
            return;
        };
        if info.signal == libc::SIGTRAP {
            // The node has moved the thread back to the breakpoint, which it repeats at home.
            return self.stops.request_gather();
        }
        if info.signal == libc::SIGSEGV && is_shared(info.fault_address()) {
            thread.home_action = Some(HomeAction::SharedAccess);
        } else {
            thread.fault_signal = Some(info);
        }
        self.stops.add(StopReason::Pause);
    }
}
