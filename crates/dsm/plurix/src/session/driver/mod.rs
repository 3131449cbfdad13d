//! The I/O driver of a station's protocol: its connection, clock and reconnection logic.
//!
//! The thread that holds the driver lock runs it: the program's thread while it waits, and the
//! service thread while the program computes. A commit or a page miss therefore needs no thread
//! switch.

mod leave;

use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use plurix_memory::HeapMemory;
use plurix_net::{ConnectError, MAX_TIMEOUT, NetError, Spinner};
use plurix_protocol::Time;
use plurix_protocol::station::{State, Station as Machine};
use plurix_wire::message::{SessionRejection, ToStation};
use plurix_wire::{ClusterId, Generation, Term};
use tracing::{debug, info, warn};

use super::driver_lock::Flag;
use super::metrics::Metrics;
use super::options::{HANDSHAKE_TIMEOUT, Options};
use super::{Interrupt, SessionWatch};
use crate::error::{Error, ErrorKind, Result};
use crate::platform::{Link, Platform};

/// Bounds of the back-off between two attempts to reconnect to the page server.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(100);
/// The back-off is the duration of the outage divided by this value, so it lengthens the outage by
/// at most that fraction.
const BACKOFF_DIVISOR: u32 = 8;
/// After this much silence from the leader, the station looks for a new leader in the background.
/// The time doubles whenever the search finds the same leader, which was therefore only slow.
const SEARCH_AFTER: Duration = Duration::from_millis(300);
const SEARCH_AFTER_MAX: Duration = Duration::from_secs(10);
/// If the driver has not run for this long, the process is assumed to have been suspended.
const SUSPENDED_AFTER: Duration = Duration::from_secs(5);
/// An outage of the page server is reported after this time.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// Minimum interval between two updates of the [`SessionWatch`].
const PUBLISH_PERIOD: Duration = Duration::from_millis(5);

/// Maximum time spent busy-polling between two full driver steps.
const SPIN_STEP_INTERVAL: Duration = Duration::from_micros(200);

enum SpinResult {
    Received,
    NoData,
    /// Other threads need the processor.
    CpuContended,
}

/// A station's protocol state machine, together with its connection and platform.
#[derive(Debug)]
pub(crate) struct Driver {
    pub(crate) machine: Machine,
    pub(crate) platform: Box<dyn Platform>,
    connection: Option<Box<dyn Link>>,
    /// An attempt to connect to the leader while `connection` is silent, and when it started.
    search: Option<(Receiver<Box<dyn Link>>, Instant)>,
    /// The longer silence that is tolerated from the leader of this term, after it has been slow.
    slow_leader: Option<(Term, Duration)>,
    watch: SessionWatch,
    /// When `watch` is next updated.
    publish_due: Instant,
    /// Set once a warning has been logged for the current silence of the page server.
    is_reported: bool,
    pub(crate) options: Options,
    /// The cluster that the station is or was last connected to.
    pub(crate) cluster: ClusterId,
    origin: Instant,
    last_step: Instant,
    /// Reconnection state while there is no connection.
    outage: Outage,
    spinner: Spinner,
    interrupt: Arc<Flag>,
    /// The leader's rejection, if the heap has been rolled back since this station joined.
    rolled_back: Option<SessionRejection>,
    /// Set after abandoning a commit whose outcome is unknown.
    abandoned: bool,
    pub(crate) metrics: Metrics,
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    retry_at: Instant,
    backoff: Duration,
    last_error: Option<ConnectError>,
}

impl Outage {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            retry_at: now,
            backoff: BACKOFF_MIN,
            last_error: None,
        }
    }
}

impl Driver {
    /// Connects to the page server through `platform` and requests a session. The first connection
    /// is not retried, so that a wrong address is reported immediately.
    pub(crate) fn open(mut platform: Box<dyn Platform>, options: Options) -> Result<Self> {
        let (connection, cluster) = platform.connect(None)?;
        let now = platform.now();
        let mut driver = Self {
            machine: Machine::new(options.protocol_settings(platform.process_id())),
            platform,
            connection: Some(connection),
            search: None,
            slow_leader: None,
            watch: SessionWatch::default(),
            publish_due: now,
            is_reported: false,
            spinner: Spinner::new(options.spin, now),
            options,
            cluster,
            origin: now,
            last_step: now,
            outage: Outage::new(now),
            interrupt: Arc::default(),
            rolled_back: None,
            abandoned: false,
            metrics: Metrics::default(),
        };
        driver.machine.connected(Time(0));
        Ok(driver)
    }

    /// Returns a handle that interrupts the current and all future waits.
    pub(crate) fn interrupt_handle(&self) -> Interrupt {
        Interrupt(Arc::clone(&self.interrupt))
    }

    /// The heap generation to which commit numbers refer.
    pub(crate) fn generation(&self) -> Generation {
        self.machine.generation().unwrap_or_default()
    }

    /// Fails if the station has been interrupted or has abandoned a commit.
    pub(crate) fn check_usable(&self) -> Result<()> {
        if self.interrupt.is_set() {
            return Err(ErrorKind::Interrupted.into());
        }
        if self.abandoned {
            return Err(ErrorKind::NotRun.into());
        }
        Ok(())
    }

    /// Abandons the commit in flight. Local memory may now lack its changes, so the station cannot
    /// begin any more transactions.
    pub(crate) fn abandon(&mut self, pages: &mut HeapMemory) {
        self.machine.abandon_transaction(pages);
        self.abandoned = true;
    }

    /// Like [`abandon`](Self::abandon), for all pipelined commits.
    pub(crate) fn abandon_pipeline(&mut self, pages: &mut HeapMemory) {
        self.machine.abandon_pipeline(pages);
        self.abandoned = true;
    }

    /// Sends pending messages and processes received ones, without blocking.
    pub(crate) fn poll(&mut self) -> Result<()> {
        if let Some(connection) = &mut self.connection {
            // Ignore a connection error here, because the next read reports it.
            let _ = connection.check_closed();
        }
        self.step(false)
    }

    /// Sends pending messages, processes received ones and handles timers. If `received` is set,
    /// the caller has just read from the connection, and it is not read again.
    fn step(&mut self, received: bool) -> Result<()> {
        let before = std::mem::replace(&mut self.last_step, self.platform.now());
        let now = self.now();
        if self.last_step > before + SUSPENDED_AFTER {
            // The page server may have been suspended together with this process, so the gap must
            // not count toward any timeout.
            self.machine.reset_leader_timeout(now);
            self.outage.since = self.last_step;
        }
        // Receive before checking timeouts: after a local stall, queued data shows that the leader
        // is alive.
        let was_active = self.is_active();
        let exchanged = self.exchange(now, received);
        if !was_active && self.is_active() {
            let station = self.machine.station().map(|station| station.0);
            let snapshot = self.machine.snapshot().0;
            info!(target: "plurix::session", station, snapshot, "session opened");
        }
        let may_report = self.last_step >= self.publish_due && self.is_active();
        if (may_report && self.watch.take_urgent()) || self.machine.stats_due(now) {
            let mut stats = self.metrics.report(&self.machine);
            stats.team = self.watch.health();
            self.machine.send_stats(now, stats);
        }
        let silent = self.machine.tick(now);
        let is_timed_out = self.should_disconnect(now, silent);
        let sent = self.send();
        let waiting = matches!(self.machine.state(), State::Disconnected);
        if exchanged.and(sent).is_err() || is_timed_out || waiting {
            self.disconnect();
        }
        if self.last_step >= self.publish_due || !self.is_active() {
            self.publish();
            self.handle_silence(now);
        }
        self.check_rejection()?;
        if self.connection.is_none() {
            self.reconnect()?;
        }
        Ok(())
    }

    /// Returns a handle through which other threads follow this session.
    pub(crate) fn watch(&mut self) -> SessionWatch {
        let watch = self.watch.clone();
        self.publish();
        watch
    }

    fn publish(&mut self) {
        self.publish_due = self.last_step + PUBLISH_PERIOD;
        if self.watch.is_watched() {
            let mut view = self.machine.cluster_view(self.now());
            // After `connect_timeout` without a connection to the page server, publish no
            // incarnation, so that this station leaves its team.
            let has_given_up = self.connection.is_none()
                && self.last_step.saturating_duration_since(self.outage.since)
                    > self.options.connect_timeout;
            view.incarnation = view.incarnation.filter(|_| !has_given_up);
            self.watch.publish(view, self.machine.failure_timeout());
        }
    }

    /// Reports a long silence of the leader, and moves the session to a new connection as soon as a
    /// leader accepts one. The old connection stays open until then, because the leader may only be
    /// slow, and a station without a connection is soon declared failed.
    fn handle_silence(&mut self, now: Time) {
        let silence = Duration::from_nanos(self.machine.time_since_leader_contact(now).0);
        let is_long = silence > REPORT_AFTER;
        if is_long && !self.is_reported {
            let cause = self.outage.last_error.as_ref();
            let cause = cause.filter(|_| self.connection.is_none());
            let cause = cause.map_or("no response".to_owned(), ToString::to_string);
            warn!(target: "plurix::progress", "waiting for the page server: {cause}");
        }
        self.is_reported = is_long;
        let is_silent = silence > SEARCH_AFTER && !self.is_leader_only_slow(now, silence);
        if !is_silent || self.connection.is_none() {
            self.search = None;
            return;
        }
        let search = self.search.as_ref();
        match search.map(|(attempt, started)| (attempt.try_recv(), *started)) {
            Some((Ok(connection), _)) => {
                // Reconnecting adds to the load that has made a leader slow, and restarts a join.
                let tolerated = (silence * 2).min(SEARCH_AFTER_MAX);
                self.slow_leader = Some((self.machine.cluster_view(now).term, tolerated));
                // Announce the disconnect. On a Unix socket, the leader would otherwise take the
                // closed connection as proof that this station has crashed.
                self.machine.send_disconnect();
                self.send_pending();
                self.disconnect();
                self.search = None;
                self.use_connection(connection);
            }
            Some((Err(TryRecvError::Empty), _)) => {}
            Some((Err(TryRecvError::Disconnected), started))
                if self.last_step < started + self.backoff_max() => {}
            Some((Err(TryRecvError::Disconnected), _)) | None => {
                let attempt = self.platform.find_leader(self.cluster);
                self.search = attempt.map(|attempt| (attempt, self.last_step));
            }
        }
    }

    /// Whether the current leader has been slow enough before to explain `silence`.
    fn is_leader_only_slow(&self, now: Time, silence: Duration) -> bool {
        let view = self.machine.cluster_view(now);
        // A member must find a new leader before that leader declares it failed.
        let can_wait = view.incarnation.is_none() || silence < self.failure_timeout() / 3;
        let tolerated = self.slow_leader.filter(|(term, _)| *term == view.term);
        can_wait && tolerated.is_some_and(|(_, tolerated)| silence < tolerated)
    }

    pub(crate) fn failure_timeout(&self) -> Duration {
        Duration::from_nanos(self.machine.failure_timeout().0)
    }

    /// Returns the longest pause between two connection attempts.
    fn backoff_max(&self) -> Duration {
        (self.failure_timeout() / 20).clamp(BACKOFF_MAX, 10 * BACKOFF_MAX)
    }

    /// Opens or resumes the session on a new connection.
    fn use_connection(&mut self, connection: Box<dyn Link>) {
        // Connecting may have taken seconds, which must not count as silence of the new connection.
        self.last_step = self.platform.now();
        self.machine.connected(self.now());
        self.metrics.stats.reconnects += 1;
        let after = self.last_step.saturating_duration_since(self.outage.since);
        info!(target: "plurix::session", ?after, "reconnected to the page server");
        self.connection = Some(connection);
        self.send_pending();
    }

    /// Returns the messages of all connections so far, and the bytes of the current one.
    pub(crate) fn traffic(&self) -> (u64, u64) {
        let bytes = self.connection.as_ref().map(|it| it.bytes_exchanged());
        (self.metrics.messages, bytes.unwrap_or(0))
    }

    /// See [`Link::socket`].
    pub(crate) fn socket(&self) -> Option<std::os::fd::OwnedFd> {
        self.connection.as_ref()?.socket()
    }

    /// Sends pending messages without receiving. The next read reports any error.
    pub(crate) fn send_pending(&mut self) {
        let _ = self.send();
    }

    fn send(&mut self) -> Result<(), NetError> {
        let Some(link) = &mut self.connection else {
            return Ok(());
        };
        while let Some(message) = self.machine.poll() {
            self.metrics.messages += 1;
            link.queue(message)?;
        }
        if link.is_sending() {
            link.flush()?;
        }
        Ok(())
    }

    /// Calls [`poll`](Self::poll) unless the driver ran very recently. Without an active session it
    /// always polls; otherwise a transaction that was aborted for lack of a session would retry in
    /// a tight loop until the interval had passed.
    pub(crate) fn poll_if_stale(&mut self) -> Result<()> {
        if !self.is_active() || self.platform.now() - self.last_step >= self.options.freshness {
            self.poll()?;
        }
        Ok(())
    }

    /// Runs the driver until `done` returns true or `timeout` expires. Returns false on timeout.
    pub(crate) fn wait(
        &mut self,
        timeout: Option<Duration>,
        mut done: impl FnMut(&Machine) -> bool,
    ) -> Result<bool> {
        let begin = self.platform.now();
        let mut spin_end = self.spinner.spin_deadline(begin);
        let end = timeout.map(|timeout| begin + timeout.min(MAX_TIMEOUT));
        let mut received = false;
        loop {
            self.step(received)?;
            let is_done = done(&self.machine);
            if !is_done && self.interrupt.is_set() {
                return Err(ErrorKind::Interrupted.into());
            }
            if is_done || end.is_some_and(|end| self.last_step >= end) {
                let waited = self.last_step.saturating_duration_since(begin);
                self.metrics.record_wait(waited);
                return Ok(is_done);
            }
            received = false;
            if self.last_step >= spin_end {
                if spin_end > begin {
                    self.spinner.on_spin_timeout(self.last_step);
                    spin_end = begin;
                }
                received = self.sleep(end);
            } else {
                let until = end.map_or(spin_end, |end| end.min(spin_end));
                match self.spin(until) {
                    SpinResult::Received => received = true,
                    SpinResult::NoData => {}
                    SpinResult::CpuContended => spin_end = begin,
                }
            }
        }
    }

    /// Waits until the next transaction will see every commit that preceded this call.
    pub(crate) fn catch_up(&mut self) -> Result<()> {
        loop {
            self.wait(None, |machine| matches!(machine.state(), State::Active))?;
            self.machine.request_latest();
            self.wait(None, |machine| {
                machine.has_latest() || !matches!(machine.state(), State::Active)
            })?;
            // If the connection was lost, so was the request, and it must be sent again.
            if self.machine.has_latest() {
                return Ok(());
            }
        }
    }

    /// Busy-polls the connection for a short time. The loop is kept minimal, because every
    /// instruction adds latency, and stations that share a processor each execute it on every
    /// yield.
    fn spin(&mut self, until: Instant) -> SpinResult {
        let until = until.min(self.last_step + SPIN_STEP_INTERVAL);
        let connection = &mut self.connection;
        let has_sent_all = connection.as_ref().is_some_and(|link| !link.is_sending());
        loop {
            let polls = self.spinner.polls_per_yield();
            let link = connection.as_mut();
            if link.is_some_and(|link| link.spin_poll_input(polls)) {
                self.spinner.on_input();
                return SpinResult::Received;
            }
            match self.spinner.yield_cpu() {
                Some(now) if has_sent_all && now < until => {}
                Some(_) => return SpinResult::NoData,
                None => return SpinResult::CpuContended,
            }
        }
    }

    /// Blocks until data arrives, a heartbeat is due, or `end` is reached. Returns whether data was
    /// received. The next read reports any error.
    fn sleep(&mut self, end: Option<Instant>) -> bool {
        // Use a blocking read only if the processor is not contended: on a Unix socket it also
        // wakes up whenever the page server reads, which wastes processor time.
        if let (Some(connection), None) = (&mut self.connection, end)
            && !connection.is_sending()
            && !self.spinner.is_backing_off(self.last_step)
        {
            // The read has a short timeout, so it delays a heartbeat only slightly.
            return connection.receive_blocking().unwrap_or(false);
        }
        let due = Duration::from_nanos(self.machine.next_timeout().since(self.now()).0);
        let left = end.map_or(due, |end| {
            due.min(end.saturating_duration_since(self.platform.now()))
        });
        match &mut self.connection {
            Some(connection) => drop(connection.wait(left.max(Duration::from_micros(1)))),
            None => self.platform.sleep(left.min(self.outage.backoff)),
        }
        false
    }

    /// Whether to close a connection on which the leader is `silent`. A Unix socket is closed when
    /// the page server crashes, so silence there means a stall, and the station waits much longer.
    fn should_disconnect(&self, now: Time, silent: bool) -> bool {
        let silence = Duration::from_nanos(self.machine.time_since_leader_contact(now).0);
        let silent = silent && !self.is_leader_only_slow(now, silence);
        let connection = self.connection.as_ref().filter(|_| silent);
        connection.is_some_and(|link| {
            !link.close_proves_failure() || silence > self.options.connect_timeout
        })
    }

    fn is_active(&self) -> bool {
        matches!(self.machine.state(), State::Active)
    }

    fn now(&self) -> Time {
        Time(self.last_step.duration_since(self.origin).as_nanos() as u64)
    }

    /// Sends the state machine's output and feeds it the received messages.
    fn exchange(&mut self, now: Time, received: bool) -> Result<(), NetError> {
        // Receive even if sending fails: the leader may have sent a rejection before closing.
        let sent = self.send();
        let Some(connection) = &mut self.connection else {
            return Ok(());
        };
        let received = if received {
            Ok(true)
        } else {
            connection.poll_input()
        };
        if matches!(received, Ok(true)) {
            // Count any received bytes as contact with the leader, because on a slow link one large
            // message can take longer than the failure timeout.
            self.machine.reset_leader_timeout(now);
        }
        while let Some(message) = connection.next()? {
            self.metrics.messages += 1;
            if let ToStation::Rejected(refusal @ SessionRejection::RolledBack { .. }) = message {
                self.rolled_back = Some(refusal);
            }
            if self.machine.handle(now, message).is_err() {
                return Err(NetError::Closed);
            }
        }
        sent.and(received).map(drop)
    }

    fn disconnect(&mut self) {
        if self.connection.take().is_some() {
            self.machine.disconnected();
            warn!(target: "plurix::session", "lost the connection to the page server");
            self.outage = Outage::new(self.platform.now());
        }
    }

    /// Fails if the leader has rejected the session permanently.
    fn check_rejection(&mut self) -> Result<()> {
        if let Some(SessionRejection::RolledBack {
            generation,
            rollback_point,
        }) = self.rolled_back
        {
            return Err(Error::from(ErrorKind::RolledBack {
                generation,
                rollback_point,
            }));
        }
        match self.machine.state() {
            // The requested station number is in use. Retry, because the leader may not have
            // noticed yet that its previous holder is gone.
            State::Rejected(SessionRejection::StationTaken(_))
                if self.platform.now() - self.outage.since
                    < self.options.connect_timeout.min(HANDSHAKE_TIMEOUT * 2) =>
            {
                self.machine.retry();
                self.connection = None;
                self.outage.retry_at = self.platform.now() + BACKOFF_MIN;
                Ok(())
            }
            State::Rejected(refusal) => Err(ErrorKind::Refused(refusal).into()),
            State::Disconnected | State::Opening | State::Active => Ok(()),
        }
    }

    fn reconnect(&mut self) -> Result<()> {
        let now = self.platform.now();
        if now < self.outage.retry_at {
            return Ok(());
        }
        let error = match self.platform.connect(Some(self.cluster)) {
            Ok((connection, _)) => {
                self.use_connection(connection);
                return Ok(());
            }
            Err(error) if error.is_transient() || error.may_be_forged() => error,
            Err(error) => return Err(error.into()),
        };
        debug!(target: "plurix::session", %error, "cannot reach the page server");
        let outage = now.duration_since(self.outage.since);
        if outage > self.options.connect_timeout {
            return Err(Error::from(ErrorKind::ServerUnreachable {
                seconds: outage.as_secs(),
                last_error: Box::new(error),
            }));
        }
        self.outage.last_error = Some(error);
        self.outage.backoff = (outage / BACKOFF_DIVISOR).clamp(BACKOFF_MIN, self.backoff_max());
        self.outage.retry_at = now + self.outage.backoff;
        Ok(())
    }
}
