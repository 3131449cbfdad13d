//! The page server's event loop.

use std::io;
use std::time::{Duration, Instant};

use plurix_protocol::leader::Event;
use plurix_protocol::{ConnectionId, Span, Time, replication};
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::{Request, SessionRejection, Status, ToLeader, ToStation};
use plurix_wire::wal_record::Body;
use plurix_wire::{Incarnation, ServerId};
use tracing::{info, trace_span, warn};

use super::core::{CheckpointProgress, Output};
use super::events::ServerEvent;
use super::peers::{PeerEvent, PeerEventKind, RecipientCpu};
use super::{PageServer, ServerError};

/// A placeholder connection id for requests that the server issues itself.
const INTERNAL_CONNECTION: ConnectionId = ConnectionId(0);

/// Minimum number of polls before a leader yields its CPU, while it awaits a reply from a process
/// on another CPU. This many polls take about as long as yielding the CPU and getting it back.
///
/// A follower yields immediately if other threads are runnable, because the station that is waiting
/// for its acknowledgment may be one of them.
const LEADER_POLLS_PER_YIELD: u32 = 64;

/// After a sleep of this length, the server skips spinning once. The next event is probably just as
/// far away, and spinning after each heartbeat would slow down the programs on this host.
const IDLE_SLEEP: Duration = Duration::from_millis(2);
/// Maximum time between two polls of all sockets, unless a single iteration takes longer.
const EPOLL_PERIOD: Span = Span::from_millis(5);

/// What the event loop does after an iteration.
pub(super) enum LoopAction {
    Continue,
    /// Shut down, as requested on this connection.
    Shutdown(ConnectionId),
    /// Shut down this replica only.
    Leave,
    /// Roll the heap back to the latest checkpoint.
    RollBack,
    /// Reopen the store as a follower, after fetching a snapshot from the given server, if any.
    Restart(Option<ServerId>),
}

impl PageServer {
    /// Runs the event loop until the server is stopped.
    ///
    /// # Errors
    /// Returns a [`ServerError`] if the WAL can no longer be written. The outcome of unacknowledged
    /// commits is then unknown, and stations wait for another server to take over.
    pub fn run(mut self) -> Result<(), ServerError> {
        let mut events = Vec::new();
        loop {
            match self.run_iteration(&mut events)? {
                LoopAction::Continue => {}
                LoopAction::Shutdown(connection) => {
                    let server = self.run_final_backup(Some(connection))?;
                    return server.shut_down(connection);
                }
                LoopAction::Leave => return self.run_final_backup(None)?.leave(None),
                LoopAction::RollBack => self = self.roll_back()?,
                LoopAction::Restart(snapshot_source) => self = self.restart(snapshot_source)?,
            }
        }
    }

    /// Waits for events and handles them. Unhandled events remain in `events`, and the next call
    /// handles them first.
    pub(super) fn run_iteration(
        &mut self,
        events: &mut Vec<PeerEvent>,
    ) -> Result<LoopAction, ServerError> {
        if events.is_empty() {
            self.wait_for_events(events)?;
        }
        let now = self.now();
        // Stations that keep the loop busy must not hide new and closed connections.
        if now >= self.epoll_at {
            self.epoll_at = now + EPOLL_PERIOD;
            self.peers.poll_epoll(Duration::ZERO, events)?;
        }
        if self.peers.stopped {
            if self.replicated.is_some() {
                return Ok(LoopAction::Leave);
            }
            let shutdown = Event::Message(INTERNAL_CONNECTION, ToLeader::Shutdown);
            self.core.handle(now, shutdown);
        }
        if std::mem::take(&mut self.peers.stalled)
            && let Some(replica) = self.core.replica()
        {
            let stalled = replication::Event::Message(replica.id(), ToServer::Stalled);
            self.core.handle_replica_event(now, stalled)?;
        }
        let mut pending = events.drain(..);
        while let Some((connection, kind)) = pending.next() {
            let action = self.handle_event(now, connection, kind)?;
            if !matches!(action, LoopAction::Continue) {
                *events = pending.collect();
                return Ok(action);
            }
        }
        drop(pending);
        self.finish_iteration(now)
    }

    /// Waits for events or a timeout. Busy-polls the connections for a while before it sleeps.
    fn wait_for_events(&mut self, events: &mut Vec<PeerEvent>) -> Result<(), ServerError> {
        if self.core.is_busy() {
            return self.peers.poll(events);
        }
        let mut now = Instant::now();
        let begin = now;
        let mut end = match std::mem::take(&mut self.is_idle) {
            true => begin,
            false => self.spinner.spin_deadline(begin),
        };
        let leads = self.replicated.is_some() && self.core.is_leader();
        while now < end {
            let polls = self.spinner.polls_per_yield() * self.peers.polls_per_socket_poll();
            let polls =
                match std::mem::replace(&mut self.peers.recipient_cpu, RecipientCpu::Unknown) {
                    RecipientCpu::Same => 1,
                    RecipientCpu::Other if leads => polls.max(LEADER_POLLS_PER_YIELD),
                    RecipientCpu::Unknown | RecipientCpu::Other => polls,
                };
            for _ in 0..polls {
                self.peers.poll(events)?;
                if !events.is_empty() {
                    self.spinner.on_input();
                    return Ok(());
                }
            }
            let woken = self.peers.stopped || self.peers.synced || self.peers.status_requested;
            if woken || self.next_timeout() <= self.now() {
                return Ok(());
            }
            now = self.spinner.yield_cpu().unwrap_or_else(|| {
                end = begin;
                Instant::now()
            });
        }
        if now > begin {
            // Poll once more, because the last yield may have taken a long time.
            self.peers.poll(events)?;
            if !events.is_empty() {
                self.spinner.on_input();
                return Ok(());
            }
        }
        if end > begin {
            self.spinner.on_spin_timeout(now);
        }
        let due = Duration::from_nanos(self.next_timeout().since(self.now()).0);
        self.peers.wait(due, events)?;
        self.is_idle = now.elapsed() >= IDLE_SLEEP;
        Ok(())
    }

    /// Handles one event from a connection.
    fn handle_event(
        &mut self,
        now: Time,
        connection: ConnectionId,
        kind: PeerEventKind,
    ) -> Result<LoopAction, ServerError> {
        if let PeerEventKind::Message(ToLeader::Request(tag, Request::Stats(stats))) = &kind
            && let Some(warning) = &stats.team.warning
            && self.core.leader().connection_of(tag.incarnation) == Some(connection)
            && self.core.leader().team_warning(tag.incarnation) != Some(warning)
        {
            self.events.emit(ServerEvent::Warning(warning.clone()));
        }
        match kind {
            PeerEventKind::Server(message) => {
                return self.handle_server_message(now, connection, message);
            }
            PeerEventKind::ShardClient => {
                if let Some(connection) = self.peers.remove(connection) {
                    self.shards.serve(connection);
                }
            }
            PeerEventKind::Closed { process_exited } => {
                return self.on_closed(now, connection, process_exited);
            }
            PeerEventKind::Message(message) => {
                return self.handle_station_message(now, connection, message);
            }
            PeerEventKind::Writable => self.core.writable(connection),
        }
        Ok(LoopAction::Continue)
    }

    /// Fires timers, syncs or replicates the WAL, sends batches, and does background work.
    fn finish_iteration(&mut self, now: Time) -> Result<LoopAction, ServerError> {
        if self.next_timeout() <= now {
            if self.core.is_leader() {
                for connection in self.peers.receiving() {
                    self.core.handle(now, Event::Receiving(connection));
                }
            }
            self.peers.blocking(|| self.core.tick(now))?;
            self.memory_release.poll();
            while let Some(it) = (self.shards.take_warning()).or_else(|| self.core.take_warning()) {
                self.events.emit(ServerEvent::Warning(it));
            }
            let mut next = LoopAction::Continue;
            for connection in self.peers.expire() {
                let process_exited = false;
                let closed = PeerEventKind::Closed { process_exited };
                let action = self.handle_event(now, connection, closed)?;
                if !matches!(action, LoopAction::Continue) {
                    next = action;
                }
            }
            if !matches!(next, LoopAction::Continue) {
                return Ok(next);
            }
        }
        if std::mem::take(&mut self.peers.synced) {
            self.core.poll_sync(now)?;
        }
        let action = self.process_outputs(now)?;
        if !matches!(action, LoopAction::Continue) {
            return Ok(action);
        }
        if self.replicated.is_some() {
            let action = self.replicate(now)?;
            if !matches!(action, LoopAction::Continue) {
                return Ok(action);
            }
        } else if self.core.awaits_log() {
            let _traced = trace_span!(target: "plurix::server", "sync").entered();
            let synced = self.core.sync()?;
            self.core.handle(now, synced);
        }
        // A connection that is not ready is skipped until it becomes writable.
        while let Some((connection, batch)) = self.core.batch(now, |it| self.peers.is_ready(it)) {
            self.peers.send(connection, &batch);
        }
        // Background work comes after the replies, to keep it off the critical path.
        let (events, log_dir) = (&mut self.events, &self.log_dir);
        events.report_log_space(self.core.maintain(now), log_dir);
        events.report_pressure(self.core.store().pressure(), log_dir);
        self.core.step_down_if_disk_full(now)?;
        self.advance_checkpoint(now)?;
        if let Some(pages) = self.core.preload() {
            let elapsed = self.origin.elapsed();
            self.events.emit(ServerEvent::Preloaded { pages, elapsed });
        }
        if std::mem::take(&mut self.peers.status_requested) {
            self.monitor.publish(self.status(now));
        }
        self.events.report_lost_commits(self.core.leader());
        Ok(LoopAction::Continue)
    }

    /// Acts on the core's outputs, in the order in which they were produced.
    pub(super) fn process_outputs(&mut self, now: Time) -> Result<LoopAction, ServerError> {
        while let Some(output) = self.core.poll(now)? {
            match output {
                Output::Appended(record) => match record.body {
                    Body::Commit { .. }
                    | Body::RetainedCommit { .. }
                    | Body::TeamCheckpointChunk { .. }
                    | Body::TeamCheckpoint { .. } => {}
                    change @ (Body::Joined(_) | Body::Left(_)) => {
                        info!(target: "plurix::server", ?change, "membership");
                    }
                    change => info!(target: "plurix::server", ?change, "leadership"),
                },
                Output::CheckpointStarted { id, stamp } => {
                    let commit = stamp.number;
                    self.events
                        .emit(ServerEvent::CheckpointStarted { id, commit });
                }
                Output::Send {
                    connection,
                    message,
                } => {
                    if let ToStation::Rejected(reason) = &message
                        && *reason != SessionRejection::ShuttingDown
                        && self.peers.is_open(connection)
                    {
                        warn!(target: "plurix::server", connection = connection.0, %reason, "refused");
                    }
                    self.peers.send(connection, &message);
                }
                Output::SendStatus { connection } => {
                    let status = Box::new(self.status(now));
                    self.peers.send(connection, &ToStation::Status(status));
                }
                Output::Close { connection } => self.peers.close(connection),
                Output::Shutdown { connection } => return Ok(LoopAction::Shutdown(connection)),
                Output::SendServer { server, message } => {
                    if let Some(replicated) = &self.replicated {
                        replicated.links.send(&mut self.peers, server, &message);
                    }
                }
                Output::BecameLeader(term) => self.events.emit(ServerEvent::BecameLeader { term }),
                Output::RollBack => return Ok(LoopAction::RollBack),
                Output::CommitsDiscarded { first, .. } => {
                    self.events.emit(ServerEvent::Notice(format!(
                        "a station failed while it held the only copy of its commits from {} \
                         onward; no other station had seen them, so no rollback is needed",
                        first.0
                    )));
                }
                Output::Restart => return Ok(LoopAction::Restart(None)),
                Output::FetchSnapshot(from) => return Ok(LoopAction::Restart(Some(from))),
            }
        }
        Ok(LoopAction::Continue)
    }

    /// Advances the running checkpoint. Returns immediately unless the checkpoint has to block all
    /// commits.
    fn advance_checkpoint(&mut self, now: Time) -> Result<(), ServerError> {
        loop {
            let now = now.max(self.now());
            match self.peers.blocking(|| self.core.advance_checkpoint(now))? {
                CheckpointProgress::Idle => return Ok(()),
                CheckpointProgress::Blocking => {}
                CheckpointProgress::Finished(outcome) => self.events.report_checkpoint(outcome),
            }
        }
    }

    /// Returns the core's status, completed with the WAL size and the traffic of each station.
    pub(super) fn status(&self, now: Time) -> Status {
        let mut status = self.core.status(now);
        status.log_bytes = directory_size(&self.log_dir).unwrap_or(0);
        for station in &mut status.stations {
            let incarnation = Incarnation(station.incarnation);
            let connection = self.core.leader().connection_of(incarnation);
            if let Some((transport, traffic)) = connection.and_then(|id| self.peers.traffic(id)) {
                station.transport = transport.to_owned();
                station.bytes_in = traffic.received;
                station.bytes_out = traffic.sent;
            }
        }
        status
    }

    /// Returns the time at which the next timer is due.
    fn next_timeout(&self) -> Time {
        let due = self.core.next_timeout();
        match &self.replicated {
            Some(replicated) => due.min(replicated.next_timeout(self.origin)),
            None => due,
        }
    }

    /// Shuts down gracefully: takes a final checkpoint, marks the WAL as clean, and notifies the
    /// requester.
    fn shut_down(mut self, connection: ConnectionId) -> Result<(), ServerError> {
        if self.replicated.is_some() {
            return self.leave(Some(connection));
        }
        while self.core.poll_final_checkpoint(self.now()) {
            self.process_outputs(self.now())?;
            self.advance_checkpoint(self.now())?;
        }
        let now = self.now();
        drop(self.shards);
        self.core.close(now)?;
        self.peers.send(connection, &ToStation::Stopping);
        self.peers.shut_down();
        Ok(())
    }

    pub(super) fn now(&self) -> Time {
        Time(self.origin.elapsed().as_nanos() as u64)
    }
}

/// Returns the total size of the files in `directory`, in bytes.
fn directory_size(directory: &std::path::Path) -> io::Result<u64> {
    let entries = std::fs::read_dir(directory)?;
    entries.map(|entry| Ok(entry?.metadata()?.len())).sum()
}
