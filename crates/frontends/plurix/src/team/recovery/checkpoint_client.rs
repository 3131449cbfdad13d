//! The checkpoint thread of a station. It has its own connections to the leader and to the shard
//! stores, and drives the protocol's [`CheckpointClient`].
//!
//! ```text
//!   engine ── jobs ───────────────────► client ◄── placement, commit ──► leader
//!          ◄── collects pages in batches ──┘   ◄── pages ──────────────► shard stores
//! ```
//!
//! This driver adds what the protocol leaves open: retries with a back-off, a [`ConnectionMonitor`]
//! for connections that fail silently, and the batch size.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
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
use plurix_wire::message::team_checkpoint::{
    CheckpointBarrier, TeamCheckpoint, TeamCheckpointError, TeamCheckpointRequest,
    TeamCheckpointResponse,
};
use plurix_wire::message::{IncarnationTag, ToLeader, ToStation};
use plurix_wire::{ClusterId, Generation, Incarnation};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use tracing::warn;

use super::local::LocalPages;
use super::store_links::StoreLinks;
use crate::admin::wait_until;
use crate::session::{HANDSHAKE_TIMEOUT, SessionWatch};
use crate::team::TeamError;
use crate::team::engine::Engine;
use crate::team::statistics::wait_time::ns;

/// Number of pages to collect per batch. A batch holds the driver lock for about 20 µs, which may
/// delay a worker.
const COLLECT_BATCH_PAGES: usize = 64;
/// Retry interval while a shard waits for other stations to copy theirs. This occurs only with
/// host-shared memory.
const COLLECT_RETRY_PERIOD: Duration = Duration::from_millis(1);
/// Minimum and maximum pause between two attempts to reach the page server.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(100);
/// Interval between two checks of a connection's liveness.
const CHECK_PERIOD: Duration = Duration::from_millis(50);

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

    fn take(&self) -> VecDeque<CheckpointRequest> {
        let mut count = [0; 8];
        // The read fails if no wake-up is pending.
        let _ = rustix::io::read(&self.0.waker, &mut count);
        std::mem::take(&mut self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn is_closed(&self) -> bool {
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

/// The state of the checkpoint thread.
pub(crate) struct CheckpointDriver<'e> {
    engine: &'e Engine,
    mailbox: Mailbox,
    connector: &'e CheckpointConnector,
    machine: CheckpointClient,
    connection: Option<Connection>,
    /// Set together with `connection`.
    liveness: Option<Liveness>,
    stores: StoreLinks,
    local_pages: Option<LocalPages>,
    /// The origin of the client's clock.
    origin: Instant,
    /// When the first of the current series of attempts to connect failed.
    failing_since: Option<Instant>,
    /// The earliest time at which pages of the current checkpoint may be collected.
    collect_at: Instant,
}

impl<'e> CheckpointDriver<'e> {
    pub(crate) fn new(
        engine: &'e Engine,
        mailbox: Mailbox,
        connector: &'e CheckpointConnector,
    ) -> Self {
        Self {
            engine,
            stores: StoreLinks::new(mailbox.clone()),
            local_pages: engine.with(|core| core.checkpoints.local_pages.take()),
            origin: Instant::now(),
            mailbox,
            connector,
            machine: CheckpointClient::new(connector.settings.clone()),
            connection: None,
            liveness: None,
            failing_since: None,
            collect_at: Instant::now(),
        }
    }

    /// Processes jobs from the engine until the mailbox is closed.
    pub(crate) fn run(mut self) {
        while !self.mailbox.is_closed() {
            for job in self.mailbox.take() {
                self.submit(job);
                self.run_commands();
            }
            self.local_pages.take_if(LocalPages::is_expired);
            let mut is_busy = self.stores.exchange(&mut self.machine);
            self.machine.tick(Time(ns(self.origin.elapsed())));
            self.run_commands();
            let mut timeout = Some(CHECK_PERIOD);
            if self.machine.is_idle() {
                timeout = timeout.filter(|_| !self.stores.is_empty() || self.local_pages.is_some());
            } else if self.connection.is_none() && !self.reconnect() {
                timeout = Some(self.failing_since.map_or(RETRY_MIN, retry_pause));
            } else if let Ok(has_received) = self.exchange() {
                is_busy |= has_received | self.collect();
                timeout = timeout.min(self.next_collect_in().or(timeout));
            } else {
                self.disconnect();
                continue;
            }
            if !is_busy {
                self.sleep(timeout);
            }
        }
    }

    fn submit(&mut self, job: CheckpointRequest) {
        match job {
            CheckpointRequest::Load { checkpoint, range } => {
                let (found, rest) =
                    LocalPages::split_load(&mut self.local_pages, checkpoint, range);
                for range in rest {
                    (self.machine).submit(CheckpointRequest::Load { checkpoint, range });
                }
                for pages in found {
                    // Ignore a failure of the team, which the workers report.
                    let _ = self.engine.wait(|core| {
                        core.checkpoints.retained += u64::from(pages.range.count);
                        Ok(Some(core.peer.on_pages_loaded(&pages)?))
                    });
                }
            }
            CheckpointRequest::Upload { .. } => {
                self.collect_at = Instant::now() + self.connector.delay;
                self.machine.submit(job);
            }
            CheckpointRequest::Abandon(_) => self.machine.submit(job),
        }
    }

    /// Handles the leader's responses and flushes its connection. Returns whether any input
    /// arrived.
    fn exchange(&mut self) -> Result<bool, NetError> {
        let Some(connection) = &mut self.connection else {
            return Ok(false);
        };
        let received = connection.receive()?;
        if let Some(liveness) = &mut self.liveness {
            liveness.check(connection, self.connector)?;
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
    fn wants_pages(&self) -> Option<CheckpointBarrier> {
        let is_congested = self.connection.as_ref().is_some_and(Connection::is_sending);
        let wanted = self.machine.wants_pages();
        wanted.filter(|_| !is_congested && !self.stores.is_congested())
    }

    /// Returns the time until pages may be collected, if it is not zero.
    fn remaining_delay(&self) -> Option<Duration> {
        let remaining = self.collect_at.saturating_duration_since(Instant::now());
        Some(remaining).filter(|remaining| !remaining.is_zero())
    }

    /// Returns the time until the next attempt to collect pages, or `None` if none are needed.
    fn next_collect_in(&self) -> Option<Duration> {
        let wanted = self.wants_pages();
        wanted.map(|_| self.remaining_delay().unwrap_or(COLLECT_RETRY_PERIOD))
    }

    /// Collects the next batch of pages of this station's shard. Returns whether it made progress.
    fn collect(&mut self) -> bool {
        let wanted = self.wants_pages();
        if self.remaining_delay().is_some()
            && self
                .engine
                .with(|core| core.peer.is_checkpoint_buffer_full())
        {
            // The full copy-on-write buffer blocks the workers, so upload now instead of giving the
            // page server more time to snoop the pages.
            self.collect_at = Instant::now();
        }
        let Some(barrier) = wanted.filter(|_| self.remaining_delay().is_none()) else {
            return false;
        };
        let collected = self
            .engine
            .with_peer(|peer| Ok(peer.collect(barrier, COLLECT_BATCH_PAGES)));
        // A failed team has no shard to upload.
        let collected = collected.unwrap_or_default();
        let is_waiting = matches!(&collected, Some((pages, false)) if pages.is_empty());
        self.machine.on_collected(collected);
        self.run_commands();
        !is_waiting
    }

    fn run_commands(&mut self) {
        while let Some(command) = self.machine.poll() {
            match command {
                CheckpointCommand::Send(request) => self.send(&self.connector.request(request)),
                CheckpointCommand::Connect(link, address) => {
                    self.stores.connect(link, address, self.connector);
                }
                CheckpointCommand::SendToStore(link, request) => self.stores.send(link, request),
                CheckpointCommand::Close(link) => self.stores.close(link),
                CheckpointCommand::StoreFailed { address, reason } => {
                    warn!(target: "plurix::team", store = address, reason, "shard store failed");
                }
                CheckpointCommand::Rewrite(ranges) => {
                    self.engine.with(|core| core.peer.rewrite(ranges));
                }
                CheckpointCommand::Loaded(pages) => {
                    // Ignore a failure of the team, which the workers report.
                    let _ = self.engine.with_peer(|peer| peer.on_pages_loaded(&pages));
                }
                CheckpointCommand::Finished {
                    barrier,
                    commit: number,
                    snooped_pages: snooped,
                } => self.engine.end_checkpoint(barrier, number, snooped),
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

    fn fail(&self, reason: TeamError) {
        self.engine.report_failure(reason);
        self.mailbox.close();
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

    /// Sleeps until a job arrives, a connection is ready, or `timeout` expires.
    fn sleep(&self, timeout: Option<Duration>) {
        let connections = || self.connection.iter().chain(self.stores.connections());
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        let mut fds = vec![PollFd::new(&self.mailbox.0.waker, PollFlags::IN)];
        fds.extend(connections().map(|it| PollFd::from_borrowed_fd(it.as_fd(), it.interest())));
        if connections().all(Connection::prepare_sleep) {
            // The result is irrelevant, because the caller checks all conditions again.
            let _ = poll(&mut fds, timeout.as_ref());
        }
        connections().for_each(Connection::mark_awake);
    }
}
