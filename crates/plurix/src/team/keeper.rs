//! Keeps a station's recovery lines: a thread with a connection of its own to the page server, which
//! drives the protocol's [`Keeper`].
//!
//! ```text
//!   engine ── jobs, bell ──────────────────► Keeper ── Offer, Pages …, Complete ──► page server
//!          ◄── collects, a few pages at a time ──┘ ◄── Taken, Refused, Pages ─────┘
//! ```
//!
//! This driver adds what the protocol leaves open: retries with a back-off, a [`ConnectionMonitor`]
//! for connections that fail silently, and the number of pages that are collected at a time.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use plurix_net::handshake::{Client, ConnectError};
use plurix_net::{Connection, Credentials, FOREVER, NetError, Route, Traffic};
use plurix_protocol::Time;
use plurix_protocol::team::liveness::{ConnectionAction, ConnectionMonitor};
use plurix_protocol::team::{Job, Keeper, KeeperCommand, KeeperSettings};
use plurix_wire::message::recovery_line::{LineAnswer, LineRequest, RecoveryLine};
use plurix_wire::message::{Life, ToLeader, ToStation};
use plurix_wire::{ClusterId, Generation, Incarnation};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use super::TeamError;
use super::engine::Engine;
use super::waits::ns;
use crate::admin::hear;
use crate::session::{HANDSHAKE_MAX, SessionWatch};

/// Pages that are collected at a time: some 20 µs, for which a worker may have to wait.
const COLLECTED: usize = 64;
/// Where stations have the same memory, a part may have to wait until others have copied theirs.
const PAUSE_OF_OTHERS: Duration = Duration::from_millis(1);
/// Minimum and maximum pause between two attempts to reach the page server.
const RETRY_MIN: Duration = Duration::from_millis(5);
const RETRY_MAX: Duration = Duration::from_millis(100);
/// Interval between two checks of a connection's liveness.
const CHECK_PERIOD: Duration = Duration::from_millis(50);

/// Where the engine leaves jobs.
#[derive(Debug, Clone)]
pub(super) struct Mailbox(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    jobs: Mutex<VecDeque<Job>>,
    bell: OwnedFd,
    is_over: AtomicBool,
}

impl Mailbox {
    pub(super) fn new() -> std::io::Result<Self> {
        Ok(Self(Arc::new(Shared {
            jobs: Mutex::default(),
            bell: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
            is_over: AtomicBool::new(false),
        })))
    }

    pub(super) fn leave(&self, job: Job) {
        let mut jobs = self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        jobs.push_back(job);
        drop(jobs);
        self.ring();
    }

    /// Nothing will be left any more.
    pub(super) fn end(&self) {
        self.0.is_over.store(true, Ordering::Release);
        self.ring();
    }

    fn ring(&self) {
        // Only a full counter is refused, which wakes as well.
        let _ = rustix::io::write(&self.0.bell, &1_u64.to_ne_bytes());
    }

    fn take(&self) -> VecDeque<Job> {
        let mut count = [0; 8];
        // Nothing is there to be read if nobody has rung.
        let _ = rustix::io::read(&self.0.bell, &mut count);
        std::mem::take(&mut self.0.jobs.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn is_over(&self) -> bool {
        self.0.is_over.load(Ordering::Acquire)
    }
}

/// How a station reaches the page server about its recovery lines.
#[derive(Debug, Clone)]
pub(super) struct LineClient {
    pub(super) route: Route,
    pub(super) cluster: ClusterId,
    pub(super) credentials: Credentials,
    /// How long the page server may be away.
    pub(super) patience: Duration,
    pub(super) session: SessionWatch,
    pub(super) incarnation: Incarnation,
    pub(super) generation: Generation,
    pub(super) settings: KeeperSettings,
    /// From a cut until its pages are collected: meanwhile the page server may hear them pass.
    pub(super) delay: Duration,
}

impl LineClient {
    fn connect(&self) -> Result<(Connection, Liveness), ConnectError> {
        // Read first: if the leader changes during the attempt, this connection may be to the old one.
        let term = self.session.view().term;
        let client = Client {
            credentials: &self.credentials,
            cluster: Some(self.cluster),
            shares_memory: true,
            timeout: HANDSHAKE_MAX,
            reads_only: false,
        };
        let (connection, _) = self.route.connect(&client)?;
        let liveness = Liveness {
            monitor: ConnectionMonitor::new(Time(0), self.session.failure_timeout(), term),
            opened: Instant::now(),
            checked: Instant::now(),
            traffic: connection.traffic(),
            was_full: false,
        };
        Ok((connection, liveness))
    }

    fn request(&self, request: LineRequest) -> ToLeader {
        ToLeader::RecoveryLine(Life::new(self.incarnation, self.generation), request)
    }

    /// What the page server calls the team that begins, and its newest line.
    pub(super) fn ask(&self) -> Result<(u64, Option<RecoveryLine>), TeamError> {
        let begun = Instant::now();
        let deadline = begun + self.patience.min(FOREVER);
        loop {
            let answer = self.connect().and_then(|(connection, liveness)| {
                let address = self.route.address();
                self.ask_on(connection, liveness, deadline)
                    .map_err(|source| ConnectError::Broken { address, source })
            });
            match answer {
                Ok(Some(ToStation::RecoveryLine(LineAnswer::Newest { formation, line }))) => {
                    return Ok((formation, line));
                }
                Ok(Some(ToStation::RecoveryLine(LineAnswer::Lost(why)))) => {
                    return Err(TeamError::LineLost(why));
                }
                Err(error) if error.is_passing() && Instant::now() < deadline => {
                    std::thread::sleep(retry_pause(begun));
                }
                Err(error) => return Err(TeamError::Connect(Arc::new(error))),
                Ok(_) => {
                    let error = ConnectError::Silent(self.route.address());
                    return Err(TeamError::Connect(Arc::new(error)));
                }
            }
        }
    }

    /// Sends the question of [`ask`](Self::ask). Returns `None` if `deadline` passes without an answer.
    fn ask_on(
        &self,
        mut connection: Connection,
        mut liveness: Liveness,
        deadline: Instant,
    ) -> Result<Option<ToStation>, NetError> {
        connection.queue(&self.request(LineRequest::Ask(self.settings.team)))?;
        while Instant::now() < deadline {
            match hear(
                &mut connection,
                Instant::now() + CHECK_PERIOD,
                Connection::next,
            )? {
                None | Some(ToStation::RecoveryLine(LineAnswer::Pong)) => {}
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
    fn check(&mut self, connection: &mut Connection, client: &LineClient) -> Result<(), NetError> {
        if self.checked.elapsed() < CHECK_PERIOD {
            return Ok(());
        }
        self.checked = Instant::now();
        let now = Time(ns(self.opened.elapsed()));
        let before = std::mem::replace(&mut self.traffic, connection.traffic());
        // A buffer with free space accepts bytes even if the peer is gone; a full one does not.
        let was_full = std::mem::replace(&mut self.was_full, connection.is_sending());
        if self.traffic.received > before.received || (was_full && self.traffic.sent > before.sent)
        {
            self.monitor.progressed(now);
        }
        match self.monitor.tick(now, &client.session.view()) {
            None => Ok(()),
            Some(ConnectionAction::Ping) => connection.queue(&client.request(LineRequest::Ping)),
            Some(ConnectionAction::Reconnect) => Err(NetError::Closed),
        }
    }
}

/// The thread's own.
pub(super) struct Driver<'e> {
    engine: &'e Engine,
    mailbox: Mailbox,
    client: &'e LineClient,
    keeper: Keeper,
    connection: Option<Connection>,
    /// Set together with `connection`.
    liveness: Option<Liveness>,
    /// When the first of the current series of attempts to connect failed.
    failing_since: Option<Instant>,
    /// When the pages of the last cut may be collected.
    due: Instant,
}

impl<'e> Driver<'e> {
    pub(super) fn new(engine: &'e Engine, mailbox: Mailbox, client: &'e LineClient) -> Self {
        Self {
            engine,
            mailbox,
            client,
            keeper: Keeper::new(client.settings),
            connection: None,
            liveness: None,
            failing_since: None,
            due: Instant::now(),
        }
    }

    /// Does what the engine wants until that has ended.
    pub(super) fn run(mut self) {
        while !self.mailbox.is_over() {
            for job in self.mailbox.take() {
                if matches!(job, Job::HandOver { .. }) {
                    self.due = Instant::now() + self.client.delay;
                }
                self.keeper.begin(job);
                self.carry_out();
            }
            if self.keeper.is_idle() {
                self.sleep(None);
                continue;
            }
            if self.connection.is_none() && !self.reconnect() {
                self.sleep(Some(self.failing_since.map_or(RETRY_MIN, retry_pause)));
                continue;
            }
            match self.exchange() {
                Ok(true) => {}
                Ok(false) => {
                    self.sleep(Some(self.pause().unwrap_or(CHECK_PERIOD).min(CHECK_PERIOD)))
                }
                Err(_) => self.disconnect(),
            }
        }
    }

    /// Sends, collects and takes what has come; returns whether there may be more to do at once.
    fn exchange(&mut self) -> Result<bool, NetError> {
        let Some(connection) = &mut self.connection else {
            return Ok(false);
        };
        let received = connection.receive()?;
        if let Some(liveness) = &mut self.liveness {
            liveness.check(connection, self.client)?;
        }
        while let Some(answer) = match &mut self.connection {
            Some(connection) => connection.next::<ToStation>()?,
            None => None,
        } {
            if self.keeper.hear(answer).is_err() {
                self.disconnect();
            }
            self.carry_out();
        }
        let Some(connection) = &mut self.connection else {
            return Ok(false);
        };
        let is_sent = connection.flush()?;
        Ok(received || (is_sent && self.collect()))
    }

    /// How long no pages are collected.
    fn delayed(&self) -> Option<Duration> {
        let rest = self.due.saturating_duration_since(Instant::now());
        Some(rest).filter(|rest| !rest.is_zero())
    }

    /// When to look again for pages, if there may be some by then.
    fn pause(&self) -> Option<Duration> {
        let wanted = self.keeper.wants_pages();
        wanted.map(|_| self.delayed().unwrap_or(PAUSE_OF_OTHERS))
    }

    /// Takes some more pages of the part; returns whether any were wanted.
    fn collect(&mut self) -> bool {
        let wanted = self.keeper.wants_pages();
        let Some(cut) = wanted.filter(|_| self.delayed().is_none()) else {
            return false;
        };
        let collected = self.engine.tell(|peer| Ok(peer.collect(cut, COLLECTED)));
        // If the team has ended, there is no part either.
        let collected = collected.unwrap_or_default();
        let is_waiting = matches!(&collected, Some((pages, false)) if pages.is_empty());
        self.keeper.collected(collected);
        self.carry_out();
        !is_waiting
    }

    fn carry_out(&mut self) {
        while let Some(command) = self.keeper.poll() {
            match command {
                KeeperCommand::Say(request) => self.say(&self.client.request(request)),
                KeeperCommand::AskCheckpoint => self.say(&ToLeader::Checkpoint),
                KeeperCommand::Loaded(pages) => {
                    // If the team cannot go on, its workers know.
                    let _ = self.engine.tell(|peer| peer.loaded(&pages));
                }
                KeeperCommand::Ended {
                    cut,
                    number,
                    overheard,
                } => self.engine.end_line(cut, number, overheard),
                KeeperCommand::Lost(why) => self.give_up(TeamError::LineLost(why)),
            }
        }
    }

    /// Sends pages without copying them, as far as the socket takes them; queues what is short.
    fn say(&mut self, message: &ToLeader) {
        let is_long = matches!(message, ToLeader::RecoveryLine(_, LineRequest::Pages(_)));
        let Some(connection) = &mut self.connection else {
            return;
        };
        let said = match is_long {
            true => connection.send(message).map(drop),
            false => connection.queue(message),
        };
        if said.is_err() {
            self.disconnect();
        }
    }

    fn give_up(&self, why: TeamError) {
        self.engine.lose(why);
        self.mailbox.end();
    }

    fn disconnect(&mut self) {
        (self.connection, self.liveness) = (None, None);
        self.keeper.disconnected();
    }

    /// Tries to reach the page server.
    fn reconnect(&mut self) -> bool {
        match self.client.connect() {
            Ok((connection, liveness)) => {
                (self.connection, self.liveness) = (Some(connection), Some(liveness));
                self.failing_since = None;
                self.keeper.connected();
                self.carry_out();
                true
            }
            Err(error) => {
                let since = *self.failing_since.get_or_insert_with(Instant::now);
                if !error.is_passing() || since.elapsed() > self.client.patience {
                    self.give_up(TeamError::Connect(Arc::new(error)));
                }
                false
            }
        }
    }

    /// Sleeps until there is a job, the connection has something, or `limit` is over.
    fn sleep(&self, limit: Option<Duration>) {
        let bell = PollFd::new(&self.mailbox.0.bell, PollFlags::IN);
        let limit = limit.and_then(|limit| Timespec::try_from(limit).ok());
        let mut both = Vec::with_capacity(2);
        both.push(bell);
        if let Some(connection) = &self.connection {
            both.push(PollFd::from_borrowed_fd(
                connection.as_fd(),
                connection.interest(),
            ));
        }
        if self.connection.as_ref().is_none_or(Connection::doze) {
            // Whatever comes of it, everything is looked at again.
            let _ = poll(&mut both, limit.as_ref());
        }
        self.connection.iter().for_each(Connection::rouse);
    }
}
