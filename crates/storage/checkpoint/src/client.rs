//! Connects the protocol's [`CheckpointClient`] to the leader and to the shard stores.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd};
use std::time::{Duration, Instant};

use plurix_net::{Connection, NetError};
use plurix_protocol::Time;
use plurix_protocol::team::{CheckpointClient, CheckpointCommand};
use plurix_wire::CommitNumber;
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, TeamCheckpointError, TeamCheckpointRequest,
};
use plurix_wire::message::{PageRange, ToLeader, ToStation};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing::warn;

use crate::connector::{Liveness, RETRY_MIN, retry_pause};
use crate::store_links::StoreLinks;
use crate::{CHECK_PERIOD, CheckpointConnector, Error, Mailbox};

/// A [`CheckpointClient`] with its connections.
pub struct ConnectedClient {
    /// The state machine, to which the caller submits requests and pages.
    pub machine: CheckpointClient,
    connector: CheckpointConnector,
    mailbox: Mailbox,
    connection: Option<Connection>,
    /// Set together with `connection`.
    liveness: Option<Liveness>,
    stores: StoreLinks,
    /// The origin of the client's clock.
    origin: Instant,
    /// When the first of the current series of attempts to connect failed.
    failing_since: Option<Instant>,
    events: VecDeque<Event>,
}

/// A result of a [`ConnectedClient`].
#[derive(Debug)]
pub enum Event {
    /// The next checkpoint should include these pages, even if they do not change.
    Rewrite(Vec<PageRange>),
    /// Requested pages have arrived.
    Loaded(Pages),
    /// A checkpoint was committed or abandoned, with this number of snooped pages.
    Finished(CheckpointBarrier, Option<CommitNumber>, u64),
    /// The client cannot continue.
    Failed(Error),
}

impl ConnectedClient {
    /// Creates a client that connects on demand. `mailbox` interrupts [`sleep`](Self::sleep).
    pub fn new(connector: CheckpointConnector, mailbox: Mailbox) -> Self {
        Self {
            machine: CheckpointClient::new(connector.settings.clone()),
            connector,
            stores: StoreLinks::new(mailbox.clone()),
            mailbox,
            connection: None,
            liveness: None,
            origin: Instant::now(),
            failing_since: None,
            events: VecDeque::new(),
        }
    }

    /// Returns the connector with which the client was created.
    #[must_use]
    pub fn connector(&self) -> &CheckpointConnector {
        &self.connector
    }

    /// Sends and receives without blocking. Returns the maximum time until the next call, which is
    /// zero if there was progress, or `None` if the client has no connections.
    pub fn advance(&mut self) -> Option<Duration> {
        self.run_commands();
        let is_busy = self.stores.exchange(&mut self.machine);
        self.machine
            .tick(Time(self.origin.elapsed().as_nanos() as u64));
        self.run_commands();
        let timeout = if self.machine.is_idle() {
            (!self.stores.is_empty()).then_some(CHECK_PERIOD)
        } else if self.connection.is_none() && !self.reconnect() {
            Some(self.failing_since.map_or(RETRY_MIN, retry_pause))
        } else {
            let has_received = self.exchange().inspect_err(|_| self.disconnect());
            Some(CHECK_PERIOD * u32::from(!has_received.unwrap_or(true)))
        };
        is_busy.then_some(Duration::ZERO).or(timeout)
    }

    /// Removes the oldest result.
    pub fn next_event(&mut self) -> Option<Event> {
        self.run_commands();
        self.events.pop_front()
    }

    /// Handles the leader's responses and flushes its connection. Returns whether any input
    /// arrived.
    fn exchange(&mut self) -> Result<bool, NetError> {
        let Some(connection) = &mut self.connection else {
            return Ok(false);
        };
        let received = connection.receive()?;
        if let Some(liveness) = &mut self.liveness {
            liveness.check(connection, &self.connector)?;
        }
        while let Some(answer) = match &mut self.connection {
            Some(connection) => connection.next::<ToStation>()?,
            None => None,
        } {
            if self.machine.handle(answer).is_err() {
                self.disconnect();
            }
            self.run_commands();
        }
        if let Some(connection) = &mut self.connection {
            connection.flush()?;
        }
        Ok(received)
    }

    /// Returns the checkpoint whose pages can be sent without queuing behind earlier ones.
    pub fn wants_pages(&self) -> Option<CheckpointBarrier> {
        let is_congested = self.connection.as_ref().is_some_and(Connection::is_sending);
        let wanted = self.machine.wants_pages();
        wanted.filter(|_| !is_congested && !self.stores.is_congested())
    }

    fn run_commands(&mut self) {
        while let Some(command) = self.machine.poll() {
            match command {
                CheckpointCommand::Send(request) => self.send(&self.connector.request(request)),
                CheckpointCommand::Connect(link, address, lane) => {
                    self.stores.connect(link, address, lane, &self.connector);
                }
                CheckpointCommand::SendToStore(link, request) => self.stores.send(link, request),
                CheckpointCommand::Close(link) => self.stores.close(link),
                CheckpointCommand::StoreFailed { address, reason } => {
                    warn!(target: "plurix::team", store = address, reason, "shard store failed");
                }
                CheckpointCommand::Rewrite(ranges) => self.events.push_back(Event::Rewrite(ranges)),
                CheckpointCommand::Loaded(pages) => self.events.push_back(Event::Loaded(pages)),
                CheckpointCommand::Finished {
                    barrier,
                    commit,
                    snooped_pages,
                } => (self.events).push_back(Event::Finished(barrier, commit, snooped_pages)),
                CheckpointCommand::Unavailable(it @ TeamCheckpointError::ShardUnreachable(_)) => {
                    self.fail(Error::Unavailable(it));
                }
                CheckpointCommand::Unavailable(reason) => self.fail(Error::Lost(reason)),
            }
        }
    }

    /// Sends page data directly, without a copy while the socket has space. Queues other messages.
    fn send(&mut self, message: &ToLeader) {
        let has_pages = matches!(
            message,
            ToLeader::TeamCheckpoint(_, TeamCheckpointRequest::Pages(_))
        );
        let Some(connection) = &mut self.connection else {
            return;
        };
        let sent = match has_pages {
            true => connection.send(message).map(drop),
            false => connection.queue(message),
        };
        if sent.is_err() {
            self.disconnect();
        }
    }

    fn fail(&mut self, reason: Error) {
        self.events.push_back(Event::Failed(reason));
    }

    fn disconnect(&mut self) {
        (self.connection, self.liveness) = (None, None);
        self.machine.on_disconnected();
    }

    /// Tries to connect to the page server, and returns whether it succeeded.
    fn reconnect(&mut self) -> bool {
        match self.connector.connect() {
            Ok((connection, liveness)) => {
                (self.connection, self.liveness) = (Some(connection), Some(liveness));
                self.failing_since = None;
                self.machine.on_connected();
                self.run_commands();
                true
            }
            Err(error) => {
                let since = *self.failing_since.get_or_insert_with(Instant::now);
                if !error.is_transient() || since.elapsed() > self.connector.timeout {
                    self.fail(Error::Connect(error));
                }
                false
            }
        }
    }

    /// Sleeps until the mailbox is woken, a connection or one of `others` is ready, or `timeout`
    /// expires. Returns whether one of `others` is readable.
    pub fn sleep(&self, timeout: Option<Duration>, others: &[BorrowedFd<'_>]) -> bool {
        let connections = || self.connection.iter().chain(self.stores.connections());
        let readable = |file| PollFd::from_borrowed_fd(file, PollFlags::IN);
        let mut fds: Vec<_> = others.iter().copied().map(readable).collect();
        fds.push(readable(self.mailbox.waker()));
        fds.extend(connections().map(|it| PollFd::from_borrowed_fd(it.as_fd(), it.interest())));
        if timeout != Some(Duration::ZERO) && connections().all(Connection::prepare_sleep) {
            let timeout = timeout.and_then(|it| Timespec::try_from(it).ok());
            // The result is irrelevant, because the caller checks all conditions again.
            let _ = poll(&mut fds, timeout.as_ref());
        }
        connections().for_each(Connection::mark_awake);
        fds.truncate(others.len());
        fds.iter().any(|it| !it.revents().is_empty())
    }
}
