//! The event loop that replaces the tracer's while the threads are distributed.

use std::os::fd::BorrowedFd;
use std::time::Duration;

use plurix_coherence::{MEMORY, Micros, NodeId, NodeState};
use rustix::event::{PollFd, PollFlags};

use super::syscall_delegation::Delegation;
use super::{Home, Phase, Recall};
use crate::distributed::message::{Body, Envelope, StoppedThread, ToHome, ToNode};
use crate::distributed::node::Node;
use crate::distributed::{HOME_NODE, REPORT_PERIOD_MIN, credit, earliest, now, wait};
use crate::error::{Error, Result};
use crate::procfs;
use crate::sys::Pid;
use crate::sys::abi::SignalInfo;
use crate::sys::ptrace::Stop;
use crate::tracer::{Host, ProcessTree, ignore_gone};

impl Home {
    /// Returns whether [`run`](Self::run) must be called instead of the local event loop.
    pub(crate) fn is_due(&self, tree: &ProcessTree) -> bool {
        match self.phase {
            Phase::Local => {
                self.peers.has_remote()
                    && tree.tasks.loading.is_none()
                    && self.schedule.is_due(tree)
                    && !tree.tasks.iter().any(|it| it.is_paused)
            }
            Phase::Paused | Phase::Ended => false,
            Phase::Distributed | Phase::Stopping | Phase::Pausing => true,
        }
    }

    /// Returns the time after which [`is_due`](Self::is_due) must be checked again.
    pub(crate) fn retry_delay(&self) -> Option<Duration> {
        let delay = self
            .schedule
            .check_at
            .checked_sub(now())
            .unwrap_or(REPORT_PERIOD_MIN);
        self.peers
            .has_remote()
            .then_some(Duration::from_micros(delay))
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
            self.try_to_distribute(tree, host)?;
            return Ok(false);
        }
        self.run_until(tree, host, Some(wake), |home, tree| {
            Ok(home.must_end_round() || tree.has_ended())
        })?;
        if !self.must_end_round() {
            return Ok(true);
        }
        self.end_round(tree, host)?;
        self.resume(tree)?;
        Ok(false)
    }

    /// Returns whether the threads must stop: to be placed again, to exit, or to return to their
    /// deputies.
    fn must_end_round(&self) -> bool {
        self.has_new_team || self.exiting.is_some() || self.is_recall_due()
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

    /// Handles events until `is_done` holds or `wake` is readable.
    pub(super) fn run_until(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        wake: Option<BorrowedFd<'_>>,
        mut is_done: impl FnMut(&mut Self, &mut ProcessTree) -> Result<bool>,
    ) -> Result<()> {
        loop {
            self.check_balance(host)?;
            let deadline = self.settle(tree, host)?;
            self.monitor
                .check_communication(&self.peers, &self.options, host);
            if is_done(self, tree)? || self.wait_for_events(tree, host, wake, deadline)? {
                return Ok(());
            }
        }
    }

    /// Waits for events until the `deadline`, and handles them. Returns whether `wake` is readable.
    fn wait_for_events(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        wake: Option<BorrowedFd<'_>>,
        deadline: Option<Micros>,
    ) -> Result<bool> {
        // The index of each node's descriptor is its id. That of node 0 reports page faults.
        let home_node = self.node.as_ref().ok_or(Error::Gone)?;
        let mut fds = vec![home_node.poll_faults()];
        fds.extend(
            self.peers
                .connections()
                .map(|it| PollFd::new(it, it.interest())),
        );
        let children_index = fds.len();
        fds.push(tree.namespaces.poll_children());
        let wake_index = fds.len();
        fds.extend(wake.iter().map(|it| PollFd::new(it, PollFlags::IN)));
        let ready = wait(&mut fds, deadline, home_node.waiting())?;

        for node in self.peers.ids() {
            if node != HOME_NODE && ready[usize::from(node)] {
                for message in self.peers.receive(node)? {
                    self.on_message(tree, node, message)?;
                }
            }
        }
        if ready[usize::from(HOME_NODE)] {
            self.with_node(Node::on_faults)?;
        }
        if ready[children_index] {
            tree.namespaces.reset_children();
            while let Some((tid, stop)) = tree.events.try_next()? {
                self.on_event(tree, host, tid, stop)?;
            }
        }
        Ok(wake.is_some() && ready[wake_index])
    }

    /// Does all work that needs no waiting, and returns when more is due.
    pub(super) fn settle(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
    ) -> Result<Option<Micros>> {
        let initial_credit = credit(self.peers.connections());
        loop {
            self.has_work = false;
            self.peers.has_new_inbox = false;
            while let Some((tid, stop)) = tree.events.next_deferred() {
                self.on_event(tree, host, tid, stop)?;
            }
            self.deliver_inbox(tree)?;
            let credit_left = credit(self.peers.connections());
            let deadline = self.advance(tree, credit_left)?;
            if self.has_work || self.peers.has_new_inbox || tree.events.has_deferred() {
                continue;
            }

            self.peers.flush()?;
            self.with_node(Node::resume_released)?;
            // If the flush has ended a congestion, the delayed work can continue immediately.
            let was_congested =
                initial_credit == 0 || credit_left == 0 || self.snapshot.has_orders();
            if was_congested && credit(self.peers.connections()) > 0 {
                return Ok(Some(0));
            }
            return Ok(earliest(deadline, self.report_deadline()));
        }
    }

    /// Passes the queued messages to node 0.
    pub(super) fn deliver_inbox(&mut self, tree: &mut ProcessTree) -> Result<()> {
        for message in self.peers.take_inbox() {
            self.with_node(|node| node.receive(&mut tree.events, message))?;
        }
        Ok(())
    }

    /// Advances node 0, the memory, the system calls and the snapshot once, and returns the
    /// earliest of their deadlines. Each cache supplies at most about `credit` bytes of pages.
    fn advance(&mut self, tree: &mut ProcessTree, credit: usize) -> Result<Option<Micros>> {
        let mut deadline = self.with_node(|node| node.advance(credit))?;
        while let Some(message) = self.node.as_mut().and_then(Node::poll) {
            self.on_message(tree, HOME_NODE, message)?;
        }
        deadline = earliest(deadline, self.advance_memory(credit)?);
        deadline = earliest(deadline, self.advance_calls(tree)?);
        if matches!(self.phase, Phase::Stopping | Phase::Pausing) {
            self.snapshot.request_pages(&mut self.peers)?;
        }
        self.snapshot.send_orders(&mut self.peers)?;
        Ok(deadline)
    }

    /// Lets the cache of the process's own memory serve requests, and sends its messages.
    fn advance_memory(&mut self, credit: usize) -> Result<Option<Micros>> {
        let deadline = self
            .cache
            .advance(&mut self.memory, now(), NodeState::Idle, credit)?;
        while let Some((receiver, message)) = self.cache.poll() {
            let envelope = Envelope {
                round: self.round,
                sender: MEMORY,
                receiver,
                body: Body::Pages(message),
            };
            self.peers.send(receiver, ToNode::Peer(envelope))?;
        }
        Ok(deadline)
    }

    /// Passes a `ptrace` event to node 0, to the deputies, or to the tracer of other processes.
    fn on_event(
        &mut self,
        tree: &mut ProcessTree,
        host: &mut dyn Host,
        tid: Pid,
        stop: Stop,
    ) -> Result<()> {
        let is_new_deputy = || {
            !tree.tasks.by_id.contains_key(&tid)
                && procfs::process_and_parent(tid).is_some_and(|(pid, _)| pid == self.memory.pid)
        };
        if self.node.as_ref().is_some_and(|it| it.owns(tid)) {
            self.with_node(|node| node.on_event(&tree.events, tid, stop))
        } else if self.threads.contains_key(&tid) || is_new_deputy() {
            self.on_deputy_event(tree, host, tid, stop)
        } else {
            ignore_gone(tree.handle(host, tid, stop))
        }
    }

    /// Handles a message from `node`.
    fn on_message(&mut self, tree: &mut ProcessTree, node: NodeId, message: ToHome) -> Result<()> {
        let peer = &mut self.peers[usize::from(node)];
        match message {
            ToHome::Cleared => peer.unconfirmed_clears -= 1,
            // The message belongs to an earlier distribution.
            _ if peer.unconfirmed_clears > 0 => {}
            ToHome::Peer(envelope) => self.on_envelope(node, envelope)?,
            ToHome::Unreachable(reason) => {
                let text = format!("{} cannot reach another station: {reason}", peer.name);
                return Err(Error::NodeLost(text));
            }
            ToHome::TeamChanged => self.has_new_team = true,
            ToHome::SerialCost(cost) => {
                if self.primary.on_cost(cost) {
                    self.has_new_team = true;
                    self.peers.send(node, ToNode::Unlearn)?;
                }
            }
            ToHome::Owned(owned) => _ = self.snapshot.owners.insert(node, owned),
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
            ToHome::Mapped => self.unconfirmed_maps = self.unconfirmed_maps.saturating_sub(1),
            ToHome::Call(tid, call) => {
                // The node has evidently received the result of the previous call.
                self.threads.entry(tid).and_modify(|it| it.result = None);
                self.calls.by_tid.insert(tid, Delegation::new(*call));
            }
            ToHome::Gather(reason) => self.request_gather(Some(reason)),
            ToHome::Fault(tid, info) => self.on_fault(tid, info),
            ToHome::Stopped {
                threads,
                team,
                ended_waits,
            } => {
                peer.team = team;
                self.ended_waits.extend(ended_waits);
                for stopped in threads {
                    self.on_thread_stopped(stopped);
                }
                self.unconfirmed_stops = self.unconfirmed_stops.saturating_sub(1);
            }
            ToHome::Report(report) => self.on_report(tree, node, *report)?,
            ToHome::Profile(pages) => {
                peer.pages.extend(pages);
                self.unconfirmed_stops = self.unconfirmed_stops.saturating_sub(1);
            }
        }
        Ok(())
    }

    /// Passes a message from `node` to the memory's cache, or forwards it to its receiver.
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

    /// Handles a signal that an instruction of thread `tid` has raised.
    fn on_fault(&mut self, tid: Pid, info: SignalInfo) {
        // The node has moved the thread back to a breakpoint, which it then repeats at home.
        let (fault, recall) = if info.signal == libc::SIGTRAP {
            (None, Recall::Gather(None))
        } else {
            (Some(info), Recall::Signal)
        };
        self.threads.entry(tid).and_modify(|it| it.fault = fault);
        self.request_recall(recall);
    }

    /// Keeps the state of a thread that has left its node, until its deputy has stopped too.
    fn on_thread_stopped(&mut self, stopped: StoppedThread) {
        let Some(thread) = self.threads.get_mut(&stopped.id) else {
            return;
        };
        // The result still applies only if it has crossed the node's message.
        let awaits_deputy = stopped.awaits_result && stopped.waiter.is_none();
        if !awaits_deputy {
            thread.result = None;
        }
        thread.waiter = stopped.waiter;
        thread.deadline = stopped.timeout.map(|it| now().saturating_add(it));
        thread.context = Some(stopped.context);
    }
}
