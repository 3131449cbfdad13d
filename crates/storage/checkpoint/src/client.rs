//! Connects the protocol's [`CheckpointClient`] to the leader and to the shard stores.
//!
//! This adds what the protocol leaves open: retries with a back-off, and a [`ConnectionMonitor`]
//! for connections that fail silently.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError};
use plurix_net::{Connection, Credentials, LeaderLocator, MAX_TIMEOUT, NetError, Traffic};
use plurix_protocol::Time;
use plurix_protocol::team::liveness::{ConnectionAction, ConnectionMonitor};
use plurix_protocol::team::{
    CheckpointClient, CheckpointClientSettings, CheckpointCommand, CheckpointRequest,
};
use plurix_wire::message::peer::Pages;
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, TeamCheckpoint, TeamCheckpointError, TeamCheckpointRequest,
    TeamCheckpointResponse,
};
use plurix_wire::message::{IncarnationTag, PageRange, ToLeader, ToStation};
use plurix_wire::{ClusterId, CommitNumber, Generation, Incarnation};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use tracing::warn;

use super::store_links::StoreLinks;
use crate::admin::wait_until;
use crate::session::{HANDSHAKE_TIMEOUT, SessionWatch};
use crate::team::TeamError;
use crate::team::statistics::wait_time::ns;

/// Minimum and maximum pause between two attempts to reach the page server.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(100);
/// Interval between two checks of a connection's liveness.
pub(super) const CHECK_PERIOD: Duration = Duration::from_millis(50);

/// The queue of jobs from the engine to the checkpoint thread.
#[derive(Debug, Clone)]
pub(crate) struct Mailbox(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    jobs: Mutex<VecDeque<CheckpointRequest>>,
    waker: OwnedFd,
    is_closed: AtomicBool,
}

impl Mailbox {
    pub(crate) fn new() -> std::io::Result<Self> {
        Ok(Self(Arc::new(Shared {
            jobs: Mutex::default(),
            waker: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            is_closed: AtomicBool::new(false),
        })))
    }

    pub(crate) fn post(&self, job: CheckpointRequest) {
        let mut jobs = self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.push_back(job);
        drop(jobs);
        self.wake();
    }

    /// Closes the mailbox, which stops the checkpoint thread.
    pub(crate) fn close(&self) {
        self.0.is_closed.store(true, Ordering::Release);
        self.wake();
    }

    pub(super) fn wake(&self) {
        // The write fails only if the counter is full, in which case a wake-up is already pending.
        let _ = rustix::io::write(&self.0.waker, &1_u64.to_ne_bytes());
    }

    pub(super) fn take(&self) -> VecDeque<CheckpointRequest> {
        let mut count = [0; 8];
        // The read fails if no wake-up is pending.
        let _ = rustix::io::read(&self.0.waker, &mut count);
        std::mem::take(&mut self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Acquire)
    }
}

/// Opens the connections over which a station stores and loads checkpoints.
#[derive(Debug, Clone)]
pub(crate) struct CheckpointConnector {
    pub(crate) route: LeaderLocator,
    pub(crate) cluster: ClusterId,
    pub(crate) credentials: Credentials,
    /// Maximum time for which the page server may be unreachable.
    pub(crate) timeout: Duration,
    pub(crate) session: SessionWatch,
    pub(crate) incarnation: Incarnation,
    pub(crate) generation: Generation,
    pub(crate) settings: CheckpointClientSettings,
    /// Delay between a checkpoint barrier and the collection of its pages, during which the page
    /// server may snoop them.
    pub(crate) delay: Duration,
}

impl CheckpointConnector {
    pub(super) fn client(&self) -> Client<'_> {
        Client {
            credentials: &self.credentials,
            cluster: Some(self.cluster),
            shm_transport: true,
            timeout: HANDSHAKE_TIMEOUT,
            read_only: false,
        }
    }

    fn connect(&self) -> Result<(Connection, Liveness), ConnectError> {
        // Read the leader's term before connecting, so that a leader change during the attempt is
        // detected later. The connection may then be to the old leader.
        let term = self.session.view().term;
        let (connection, _) = self.route.connect(&self.client())?;
        let liveness = Liveness {
            monitor: ConnectionMonitor::new(Time(0), self.session.failure_timeout(), term),
            opened: Instant::now(),
            checked: Instant::now(),
            traffic: connection.traffic(),
            was_full: false,
        };
        Ok((connection, liveness))
    }

    fn request(&self, request: TeamCheckpointRequest) -> ToLeader {
        ToLeader::TeamCheckpoint(
            IncarnationTag::new(self.incarnation, self.generation),
            request,
        )
    }

    /// Asks the page server for the number of the new membership epoch and the team's latest
    /// checkpoint.
    pub(crate) fn get_latest(&self) -> Result<(u64, Option<TeamCheckpoint>), TeamError> {
        let start = Instant::now();
        let mut deadline = start + self.timeout.min(MAX_TIMEOUT);
        loop {
            let answer = self.connect().and_then(|(connection, liveness)| {
                let address = self.route.address();
                self.get_latest_on(connection, liveness, &mut deadline)
                    .map_err(|source| ConnectError::HandshakeFailed { address, source })
            });
            match answer {
                Ok(Some(ToStation::TeamCheckpoint(TeamCheckpointResponse::Latest {
                    epoch,
                    checkpoint,
                }))) => {
                    return Ok((epoch, checkpoint));
                }
                Ok(Some(ToStation::TeamCheckpoint(TeamCheckpointResponse::Fatal(reason)))) => {
                    return Err(match reason {
                        TeamCheckpointError::ShardLost(_) => {
                            TeamError::CheckpointUnavailable(reason)
                        }
                        _ => TeamError::CheckpointLost(reason),
                    });
                }
                Err(error) if error.is_transient() && Instant::now() < deadline => {
                    std::thread::sleep(retry_pause(start));
                }
                Err(error) => return Err(TeamError::Connect(Arc::new(error))),
                Ok(_) => {
                    let error = ConnectError::TimedOut(self.route.address());
                    return Err(TeamError::Connect(Arc::new(error)));
                }
            }
        }
    }

    /// Sends the request of [`get_latest`](Self::get_latest). Returns `None` if `deadline` passes
    /// without a response.
    fn get_latest_on(
        &self,
        mut connection: Connection,
        mut liveness: Liveness,
        deadline: &mut Instant,
    ) -> Result<Option<ToStation>, NetError> {
        let request = self.request(TeamCheckpointRequest::GetLatest(self.settings.team));
        let start = Instant::now();
        connection.queue(&request)?;
        while Instant::now() < *deadline {
            match wait_until(
                &mut connection,
                Instant::now() + CHECK_PERIOD,
                Connection::next,
            )? {
                None | Some(ToStation::TeamCheckpoint(TeamCheckpointResponse::Pong)) => {}
                // The leader limits its own wait for the shard stores.
                Some(ToStation::TeamCheckpoint(TeamCheckpointResponse::Retry)) => {
                    std::thread::sleep(retry_pause(start));
                    *deadline = Instant::now() + self.timeout.min(MAX_TIMEOUT);
                    connection.queue(&request)?;
                }
                answer => return Ok(answer),
            }
            liveness.check(&mut connection, self)?;
        }
        Ok(None)
    }
}

/// The pause before the next attempt to connect, in an outage that began at `since`.
fn retry_pause(since: Instant) -> Duration {
    (since.elapsed() / 8).clamp(RETRY_MIN, RETRY_MAX)
}

/// Feeds the traffic of one connection to its [`ConnectionMonitor`].
struct Liveness {
    monitor: ConnectionMonitor,
    opened: Instant,
    checked: Instant,
    /// The connection's traffic at the previous check.
    traffic: Traffic,
    /// The socket's send buffer was full at the previous check.
    was_full: bool,
}

impl Liveness {
    /// Queues a ping if one is due, and fails if the connection must be replaced.
    fn check(
        &mut self,
        connection: &mut Connection,
        connector: &CheckpointConnector,
    ) -> Result<(), NetError> {
        if self.checked.elapsed() < CHECK_PERIOD {
            return Ok(());
        }
        self.checked = Instant::now();
        let now = Time(ns(self.opened.elapsed()));
        let before = std::mem::replace(&mut self.traffic, connection.traffic());
        // Sent bytes count as progress only if the socket's send buffer was full, because a buffer
        // with free space accepts bytes even if the peer is gone.
        let was_full = std::mem::replace(&mut self.was_full, connection.is_sending());
        if self.traffic.received > before.received || (was_full && self.traffic.sent > before.sent)
        {
            self.monitor.progressed(now);
        }
        match self.monitor.tick(now, &connector.session.view()) {
            None => Ok(()),
            Some(ConnectionAction::Ping) => {
                connection.queue(&connector.request(TeamCheckpointRequest::Ping))
            }
            Some(ConnectionAction::Reconnect) => Err(NetError::Closed),
        }
    }
}

/// A [`CheckpointClient`] with its connections.
pub(super) struct ConnectedClient {
    pub(super) machine: CheckpointClient,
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
pub(super) enum Event {
    /// The next checkpoint should include these pages, even if they do not change.
    Rewrite(Vec<PageRange>),
    Loaded(Pages),
    /// A checkpoint was committed or abandoned, with this number of snooped pages.
    Finished(CheckpointBarrier, Option<CommitNumber>, u64),
    Failed(TeamError),
}

impl ConnectedClient {
    pub(super) fn new(connector: CheckpointConnector, mailbox: Mailbox) -> Self {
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

    /// Sends and receives without blocking. Returns the maximum time until the next call, which is
    /// zero if there was progress, or `None` if the client has no connections.
    pub(super) fn advance(&mut self) -> Option<Duration> {
        self.run_commands();
        let is_busy = self.stores.exchange(&mut self.machine);
        self.machine.tick(Time(ns(self.origin.elapsed())));
        self.run_commands();
        let timeout = if self.machine.is_idle() {
            Some(CHECK_PERIOD).filter(|_| !self.stores.is_empty())
        } else if self.connection.is_none() && !self.reconnect() {
            Some(self.failing_since.map_or(RETRY_MIN, retry_pause))
        } else {
            let has_received = self.exchange().inspect_err(|_| self.disconnect());
            Some(CHECK_PERIOD * u32::from(!has_received.unwrap_or(true)))
        };
        if is_busy {
            Some(Duration::ZERO)
        } else {
            timeout
        }
    }

    pub(super) fn next_event(&mut self) -> Option<Event> {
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
        self.connection
            .as_mut()
            .map(Connection::flush)
            .transpose()?;
        Ok(received)
    }

    /// Returns the checkpoint whose pages can be sent without queuing behind earlier ones.
    pub(super) fn wants_pages(&self) -> Option<CheckpointBarrier> {
        let is_congested = self.connection.as_ref().is_some_and(Connection::is_sending);
        let wanted = self.machine.wants_pages();
        wanted.filter(|_| !is_congested && !self.stores.is_congested())
    }

    fn run_commands(&mut self) {
        while let Some(command) = self.machine.poll() {
            match command {
                CheckpointCommand::Send(request) => self.send(&self.connector.request(request)),
                CheckpointCommand::Connect(link, address) => {
                    self.stores.connect(link, address, &self.connector);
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
                    self.fail(TeamError::CheckpointUnavailable(it));
                }
                CheckpointCommand::Unavailable(reason) => {
                    self.fail(TeamError::CheckpointLost(reason))
                }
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

    fn fail(&mut self, reason: TeamError) {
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
                    self.fail(TeamError::Connect(Arc::new(error)));
                }
                false
            }
        }
    }

    /// Sleeps until the mailbox is woken, a connection or one of `others` is ready, or `timeout`
    /// expires. Returns whether one of `others` is readable.
    pub(super) fn sleep(&self, timeout: Option<Duration>, others: &[BorrowedFd<'_>]) -> bool {
        let connections = || self.connection.iter().chain(self.stores.connections());
        let readable = |file| PollFd::from_borrowed_fd(file, PollFlags::IN);
        let mut fds: Vec<_> = others.iter().copied().map(readable).collect();
        fds.push(readable(self.mailbox.0.waker.as_fd()));
        fds.extend(connections().map(|it| PollFd::from_borrowed_fd(it.as_fd(), it.interest())));
        if timeout != Some(Duration::ZERO) && connections().all(Connection::prepare_sleep) {
            // The result is irrelevant, because the caller checks all conditions again.
            let _ = poll(
                &mut fds,
                timeout.and_then(|it| Timespec::try_from(it).ok()).as_ref(),
            );
        }
        connections().for_each(Connection::mark_awake);
        fds[..others.len()]
            .iter()
            .any(|it| !it.revents().is_empty())
    }
}
