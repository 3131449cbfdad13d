//! Drives the protocol of one station: connection, clock and reconnection. Whoever holds the baton (the
//! lock around the driver) drives: the program's thread while it waits, the service thread while
//! the program computes. There is no hand-over on the way of a commit or a miss.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use plurix_memory::HeapMemory;
use plurix_net::{ConnectError, FOREVER, NetError, Spinner};
use plurix_protocol::Time;
use plurix_protocol::station::{State, Station as Machine};
use plurix_wire::message::{SessionRefusal, ToStation};
use plurix_wire::{ClusterId, Generation};
use tracing::{debug, info, warn};

use super::Interrupt;
use super::baton::Flag;
use super::copier::Copier;
use super::options::{HANDSHAKE_MAX, Options};
use super::tally::Tally;
use super::watch::SessionWatch;
use crate::error::{ErrorKind, Result};
use crate::host::{Host, Link};

/// The shortest and the longest pause between two attempts to reach the page server.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// A pause takes this part of the outage so far: so it becomes longer by no more than that for having
/// been looked at now and then only.
const PAUSE_SHARE: u32 = 8;
/// A station that ends gives the page server so long to take what is nowhere else.
const GOODBYE_MAX: Duration = Duration::from_secs(10);
/// After this much silence from the leader, the station looks for a new leader in the background.
const SEARCH_AFTER: Duration = Duration::from_millis(300);
/// A gap between two steps that is longer than this means that the process was suspended.
const SUSPENDED_AFTER: Duration = Duration::from_secs(5);
/// An outage of the page server is reported after this time.
const REPORT_AFTER: Duration = Duration::from_secs(5);
/// Minimum interval between two updates of the [`SessionWatch`].
const PUBLISH_PERIOD: Duration = Duration::from_millis(5);

/// Whoever asks whether something has arrived does the rest of what is due so often.
const STEP_EVERY: Duration = Duration::from_micros(200);

/// What came of asking for a while.
enum Asked {
    Received,
    InVain,
    /// Others need the processor.
    TooMuch,
}

/// The protocol of one station and what it needs of the system.
#[derive(Debug)]
pub(crate) struct Driver {
    pub(crate) machine: Machine,
    pub(crate) host: Box<dyn Host>,
    connection: Option<Box<dyn Link>>,
    /// An attempt to connect to the leader while `connection` is silent, and when it started.
    search: Option<(Receiver<Box<dyn Link>>, Instant)>,
    watch: SessionWatch,
    /// When `watch` is next updated.
    publish_due: Instant,
    /// The current silence of the page server has been reported.
    is_reported: bool,
    copier: Copier,
    options: Options,
    cluster: Option<ClusterId>,
    origin: Instant,
    looked: Instant,
    /// Since when there is no connection, and when to try again.
    outage: Outage,
    spinner: Spinner,
    interrupt: Arc<Flag>,
    /// The leader's last word, if the heap went back behind what this handle has seen.
    rolled_back: Option<SessionRefusal>,
    /// It gave up a commit that may have happened.
    abandoned: bool,
    pub(crate) tally: Tally,
}

#[derive(Debug)]
struct Outage {
    since: Instant,
    retry: Instant,
    pause: Duration,
    last: Option<ConnectError>,
}

impl Outage {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            retry: now,
            pause: PAUSE_MIN,
            last: None,
        }
    }
}

impl Driver {
    /// Connects to the page server of `host` and asks to join. The first connection is not retried:
    /// a wrong address shall be told at once.
    pub(crate) fn open(mut host: Box<dyn Host>, options: Options) -> Result<Self> {
        let (connection, cluster) = host.connect(None)?;
        let now = host.now();
        let spinner = Spinner::new(options.spin, now);
        let mut driver = Self {
            machine: Machine::new(options.protocol(host.process())),
            host,
            connection: Some(connection),
            search: None,
            watch: SessionWatch::default(),
            publish_due: now,
            is_reported: false,
            copier: Copier::new(now),
            options,
            cluster: Some(cluster),
            origin: now,
            looked: now,
            outage: Outage::new(now),
            spinner,
            interrupt: Arc::new(Flag::new()),
            rolled_back: None,
            abandoned: false,
            tally: Tally::default(),
        };
        driver.machine.connected(Time(0));
        Ok(driver)
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    /// The cluster that it is connected to, or was last.
    pub(crate) fn cluster(&self) -> ClusterId {
        self.cluster.unwrap_or_default()
    }

    /// Makes whoever waits, now or later, stop waiting.
    pub(crate) fn interrupt_handle(&self) -> Interrupt {
        Interrupt(Arc::clone(&self.interrupt))
    }

    /// The generation of the heap that commit numbers belong to.
    pub(crate) fn generation(&self) -> Generation {
        self.machine.generation().unwrap_or_default()
    }

    /// Whether transactions may begin.
    pub(crate) fn check(&self) -> Result<()> {
        if self.interrupt.is_raised() {
            return Err(ErrorKind::Interrupted.into());
        }
        if self.abandoned {
            return Err(ErrorKind::NotRun.into());
        }
        Ok(())
    }

    /// Gives up the commit under way. Memory may lack what it changed, so that no transaction of
    /// this station may begin any more.
    pub(crate) fn abandon(&mut self, pages: &mut HeapMemory) {
        self.machine.give_up(pages);
        self.abandoned = true;
    }

    /// As [`abandon`](Self::abandon), for everything that was submitted.
    pub(crate) fn abandon_pipeline(&mut self, pages: &mut HeapMemory) {
        self.machine.give_up_pipeline(pages);
        self.abandoned = true;
    }

    /// Sends what is due and takes what has arrived, without waiting.
    pub(crate) fn pump(&mut self) -> Result<()> {
        if let Some(connection) = &mut self.connection {
            // A failure shows itself in the next read.
            let _ = connection.notice_end();
        }
        self.step(false)
    }

    /// Sends what is due and takes what has arrived. If something was `received` just now, nobody
    /// asks for more.
    fn step(&mut self, received: bool) -> Result<()> {
        let before = std::mem::replace(&mut self.looked, self.host.now());
        let now = self.now();
        if self.looked > before + SUSPENDED_AFTER {
            // The page server may have been suspended as well, so this time must not count.
            self.machine.reset_silence(now);
            self.outage.since = self.looked;
        }
        // First what has arrived: after a stall of this process it tells that the leader lives.
        let was_active = matches!(self.machine.state(), State::Active);
        let exchanged = self.exchange(now, received).and(self.copy());
        if !was_active && matches!(self.machine.state(), State::Active) {
            self.trace_session();
        }
        if self.machine.wants_numbers(now) {
            let mut numbers = self.tally.numbers(&self.machine);
            numbers.team = self.watch.health();
            self.machine.tell_numbers(now, numbers);
        }
        let silent = self.machine.tick(now);
        let is_lost = self.is_lost(now, silent);
        let told = self.connection.as_mut().map_or(Ok(()), |connection| {
            send(&mut self.machine, &mut **connection)
        });
        let waiting = matches!(self.machine.state(), State::Waiting);
        if exchanged.and(told).is_err() || is_lost || waiting {
            self.disconnect();
        }
        if self.looked >= self.publish_due || !matches!(self.machine.state(), State::Active) {
            self.publish();
            self.handle_silence(now);
        }
        self.judge()?;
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
        self.publish_due = self.looked + PUBLISH_PERIOD;
        if self.watch.is_watched() {
            let mut view = self.machine.cluster_view(self.now());
            // A station that has given up on the page server cannot remain in its team.
            let has_given_up = self.connection.is_none()
                && self.looked.saturating_duration_since(self.outage.since) > self.options.patience;
            view.incarnation = view.incarnation.filter(|_| !has_given_up);
            self.watch.publish(view, self.machine.failure_timeout());
        }
    }

    /// Reports a long silence of the leader, and moves the session to a new connection as soon as a
    /// leader accepts one. The old connection stays open until then, because the leader may only be
    /// slow, and a station without a connection is soon declared failed.
    fn handle_silence(&mut self, now: Time) {
        let silence = Duration::from_nanos(self.machine.silence(now).0);
        let is_long = silence > REPORT_AFTER;
        if is_long && !self.is_reported {
            let cause = self
                .outage
                .last
                .as_ref()
                .filter(|_| self.connection.is_none());
            let cause = cause.map_or("it does not answer".to_owned(), ToString::to_string);
            warn!(target: "plurix::progress", "waiting for the page server: {cause}");
        }
        self.is_reported = is_long;
        if silence <= SEARCH_AFTER || self.connection.is_none() {
            self.search = None;
            return;
        }
        let search = self.search.as_ref();
        match search.map(|(attempt, started)| (attempt.try_recv(), *started)) {
            Some((Ok(connection), _)) => {
                // On a Unix socket, a close without this message would mean that the station died.
                self.machine.hang_up();
                self.dispatch();
                self.disconnect();
                self.search = None;
                self.adopt(connection);
            }
            Some((Err(TryRecvError::Empty), _)) => {}
            Some((Err(TryRecvError::Disconnected), started))
                if self.looked < started + PAUSE_MAX => {}
            Some((Err(TryRecvError::Disconnected), _)) | None => {
                let attempt = self.host.find_leader(self.cluster());
                self.search = attempt.map(|attempt| (attempt, self.looked));
            }
        }
    }

    /// Opens or resumes the session on a new connection.
    fn adopt(&mut self, connection: Box<dyn Link>) {
        // Connecting may have taken seconds, which must not count as silence of the new connection.
        self.looked = self.host.now();
        self.machine.connected(self.now());
        self.tally.reconnected();
        let after = self.looked.saturating_duration_since(self.outage.since);
        info!(target: "plurix::session", ?after, "connected again");
        self.connection = Some(connection);
        self.dispatch();
    }

    /// Sends what is due, and nothing else. A failure shows itself in the next read.
    pub(crate) fn dispatch(&mut self) {
        if let Some(connection) = &mut self.connection {
            let _ = send(&mut self.machine, &mut **connection);
        }
    }

    /// [`pump`](Self::pump), unless that was done a moment ago. Without a session always: a
    /// transaction that was given up for that would else be tried again, and given up again, until
    /// that moment is over.
    pub(crate) fn freshen(&mut self) -> Result<()> {
        let is_active = matches!(self.machine.state(), State::Active);
        if !is_active || self.host.now() - self.looked >= self.options.freshness {
            self.pump()
        } else {
            Ok(())
        }
    }

    /// Drives until `done` holds or `limit` is over; returns whether it holds.
    pub(crate) fn wait(
        &mut self,
        limit: Option<Duration>,
        mut done: impl FnMut(&Machine) -> bool,
    ) -> Result<bool> {
        let begin = self.host.now();
        let mut spin_end = self.spinner.until(begin);
        let end = limit.map(|limit| begin + limit.min(FOREVER));
        let mut received = false;
        loop {
            self.step(received)?;
            if done(&self.machine) {
                self.tally
                    .wait(self.looked.saturating_duration_since(begin));
                return Ok(true);
            }
            if self.interrupt.is_raised() {
                return Err(ErrorKind::Interrupted.into());
            }
            if end.is_some_and(|end| self.looked >= end) {
                self.tally
                    .wait(self.looked.saturating_duration_since(begin));
                return Ok(false);
            }
            received = false;
            if self.looked >= spin_end {
                if spin_end > begin {
                    self.spinner.asked_in_vain(self.looked);
                    spin_end = begin;
                }
                received = self.sleep(end);
            } else {
                let until = end.map_or(spin_end, |end| end.min(spin_end));
                match self.ask(until) {
                    Asked::Received => received = true,
                    Asked::InVain => {}
                    Asked::TooMuch => spin_end = begin,
                }
            }
        }
    }

    /// Waits until the next transaction will see everything that was committed before this call.
    pub(crate) fn catch_up(&mut self) -> Result<()> {
        loop {
            self.wait(None, |machine| matches!(machine.state(), State::Active))?;
            self.machine.ask_latest();
            self.wait(None, |machine| {
                machine.has_latest() || !matches!(machine.state(), State::Active)
            })?;
            // A connection that was lost took the question with it.
            if self.machine.has_latest() {
                return Ok(());
            }
        }
    }

    /// Asks for a while whether something has arrived, and nothing else: each instruction here delays what
    /// arrives in the meantime, and of many who wait in turns each one runs them at each turn.
    fn ask(&mut self, until: Instant) -> Asked {
        let until = until.min(self.looked + STEP_EVERY);
        let connection = &mut self.connection;
        let has_sent_all = connection.as_ref().is_some_and(|it| !it.is_sending());
        let is_all = has_sent_all && !self.copier.is_waiting();
        loop {
            let looks = self.spinner.looks();
            if connection.as_mut().is_some_and(|it| it.look_often(looks)) {
                self.spinner.found();
                return Asked::Received;
            }
            match self.spinner.offer() {
                Some(now) if is_all && now < until => {}
                Some(_) => return Asked::InVain,
                None => return Asked::TooMuch,
            }
        }
    }

    /// Sleeps until something arrives, a heartbeat is due, or `end`; returns whether something was
    /// received. What fails here shows itself in the next read.
    fn sleep(&mut self, end: Option<Instant>) -> bool {
        if self.copier.sleep() {
            return false;
        }
        // Who sleeps in a read of a Unix socket is woken, too, when the other side reads: no harm
        // where the processor has nothing else to do, and a waste where others need it.
        if let (Some(connection), None) = (&mut self.connection, end)
            && !connection.is_sending()
            && !self.spinner.is_resting(self.looked)
        {
            // A heartbeat may be late by the little that this sleeps at most.
            return connection.receive_waiting().unwrap_or(false);
        }
        let due = Duration::from_nanos(self.machine.next_timeout().since(self.now()).0);
        let left = end.map_or(due, |end| {
            due.min(end.saturating_duration_since(self.host.now()))
        });
        match &mut self.connection {
            Some(connection) => drop(connection.wait(left.max(Duration::from_micros(1)))),
            None => self.host.sleep(left.min(self.outage.pause)),
        }
        false
    }

    /// Whether to close a connection on which the leader is `silent`. A Unix socket is closed if the
    /// page server dies, so silence there means a stall, and the station waits much longer.
    fn is_lost(&self, now: Time, silent: bool) -> bool {
        let silence = Duration::from_nanos(self.machine.silence(now).0);
        let connection = self.connection.as_ref().filter(|_| silent);
        connection.is_some_and(|it| !it.end_proves_death() || silence > self.options.patience)
    }

    fn now(&self) -> Time {
        Time(self.looked.duration_since(self.origin).as_nanos() as u64)
    }

    /// Sends what the protocol says, and tells it what has arrived.
    fn exchange(&mut self, now: Time, received: bool) -> Result<(), NetError> {
        let Some(connection) = &mut self.connection else {
            return Ok(());
        };
        // The leader's last word may be there although it takes no more.
        let sent = send(&mut self.machine, &mut **connection);
        let received = if received {
            Ok(true)
        } else {
            connection.look()
        };
        if matches!(received, Ok(true)) {
            // On a slow link, one large message can take longer than the failure timeout.
            self.machine.reset_silence(now);
        }
        while let Some(message) = connection.next()? {
            if let ToStation::Refused(refusal @ SessionRefusal::RolledBack { .. }) = message {
                self.rolled_back = Some(refusal);
            }
            if self.machine.handle(now, message).is_err() {
                return Err(NetError::Closed);
            }
        }
        sent.and(received).map(drop)
    }

    /// Has pages from another page server, if there are several.
    fn copy(&mut self) -> Result<(), NetError> {
        if self.options.snapshot {
            return Ok(());
        }
        let Self {
            machine,
            host,
            copier,
            cluster,
            looked,
            ..
        } = self;
        let copied = copier.turn(machine, &mut **host, *cluster, *looked);
        copied.map_err(|_| NetError::Closed)
    }

    /// Transactions can begin, for the first time or again.
    fn trace_session(&self) {
        info!(
            target: "plurix::session",
            station = self.machine.station().map(|station| station.0),
            snapshot = self.machine.snapshot().0,
            "the session is open"
        );
    }

    fn disconnect(&mut self) {
        if self.connection.take().is_some() {
            self.machine.disconnected();
            warn!(target: "plurix::session", "the connection to the page server is lost");
            self.outage = Outage::new(self.host.now());
        }
    }

    /// Whether the leader's last word leaves any hope.
    fn judge(&mut self) -> Result<()> {
        if let Some(SessionRefusal::RolledBack { generation, cut }) = self.rolled_back {
            return Err(ErrorKind::RolledBack { generation, cut }.into());
        }
        match self.machine.state() {
            // The predecessor's connection may not have been noticed to be gone; ask again.
            State::Ended(SessionRefusal::StationTaken(_))
                if self.host.now() - self.outage.since
                    < self.options.patience.min(HANDSHAKE_MAX * 2) =>
            {
                self.machine.retry();
                self.connection = None;
                self.outage.retry = self.host.now() + PAUSE_MIN;
                Ok(())
            }
            State::Ended(refusal) => Err(ErrorKind::Refused(refusal).into()),
            State::Waiting | State::Opening | State::Active => Ok(()),
        }
    }

    fn reconnect(&mut self) -> Result<()> {
        let now = self.host.now();
        if now < self.outage.retry {
            return Ok(());
        }
        match self.host.connect(self.cluster) {
            Ok((connection, _)) => {
                self.adopt(connection);
                Ok(())
            }
            Err(error) if !error.is_passing() && !error.may_be_forged() => Err(error.into()),
            Err(error) => {
                debug!(target: "plurix::session", %error, "the page server cannot be reached");
                let gone = now.duration_since(self.outage.since);
                if gone > self.options.patience {
                    let (seconds, last) = (gone.as_secs(), Box::new(error));
                    return Err(ErrorKind::Gone { seconds, last }.into());
                }
                self.outage.last = Some(error);
                self.outage.pause = (gone / PAUSE_SHARE).clamp(PAUSE_MIN, PAUSE_MAX);
                self.outage.retry = now + self.outage.pause;
                Ok(())
            }
        }
    }

    /// Ends the session in order, as far as that can be done now.
    pub(crate) fn leave(&mut self) {
        self.bring_changes_back();
        self.machine.leave();
        if let Some(connection) = &mut self.connection {
            // If the leader does not hear it, it notices the closed connection.
            let _ = send(&mut self.machine, &mut **connection);
        }
        self.connection = None;
    }

    /// What own commits have changed may be here alone: waits until the page server has it.
    pub(crate) fn bring_changes_back(&mut self) {
        let begin = self.host.now();
        while self.machine.owes_changes()
            && self.connection.is_some()
            && self.host.now() - begin < GOODBYE_MAX
        {
            self.machine.bring_all_back();
            if self.step(false).is_err() {
                return;
            }
            if let Some(connection) = &mut self.connection {
                let _ = connection.wait(PAUSE_MIN);
            }
        }
    }
}

fn send(machine: &mut Machine, connection: &mut dyn Link) -> Result<(), NetError> {
    while let Some(message) = machine.poll() {
        connection.queue(message)?;
    }
    if connection.is_sending() {
        connection.flush()?;
    }
    Ok(())
}
