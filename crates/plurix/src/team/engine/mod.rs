//! The engine of a station in its team: its state machine, its memory and its connections, which whoever has
//! the baton drives.
//!
//! ```text
//!   worker    computes ── fault, barrier, lock ──► waits, and drives meanwhile ── ready ──► computes
//!   service   sleeps at the gate ── something comes while nobody waits ──► drives
//! ```
//!
//! Whoever waits drives, as a station's program does. Those who compute are not disturbed: what others
//! ask of this station meanwhile is the service's, which sleeps on the sockets. They are behind a gate: it
//! is shut while a worker waits for an answer, for to wake the service as well would cost more than the
//! answer, and it shuts itself when it has woken the service. Whoever puts the baton down opens it.

mod counts;
mod suspension;

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use plurix_memory::{CommonMemory, View};
use plurix_net::{Connection, GLANCES, NetError, Spinner};
use plurix_protocol::Time;
use plurix_protocol::team::{Boundary, Brought, Command, Error as ProtocolError, Peer};
use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::recovery_line::{Cut, LineState};
use plurix_wire::{CommitNumber, PageNumber, Rank};
use rustix::event::PollFlags;

use crate::team::TeamError;
use crate::team::courier::Courier;
use crate::team::gate::Sockets;
use crate::team::mesh::Links;
use crate::team::monitor::{Drive, Monitor};
use crate::team::recovery_line::Lines;
use crate::team::region_counts::RegionTable;
use crate::team::waits::ns;
pub use counts::Counts;
pub(super) use suspension::Bench;

/// A worker that others have taken the processor from sleeps at once for no longer than this: it may be
/// the one that answers for its station.
const REST_MAX: Duration = Duration::from_millis(4);

/// What ties a station to one formation of its team.
pub(super) struct Ties {
    pub(super) links: Links,
    pub(super) courier: Option<Courier>,
    pub(super) lines: Lines,
}

/// What whoever has the baton has.
pub(super) struct Core {
    /// Before the memory, which goes slowly: others learn from their ends that this station is gone.
    links: Links,
    /// Takes pages where the page server hears them, if it listens.
    courier: Option<Courier>,
    pub(super) peer: Peer<View>,
    /// Connections that are watched for room as well, by rank.
    full: u64,
    spinner: Spinner,
    /// Whose connection the last look was at.
    looked: usize,
    /// When the protocol's time began.
    origin: Instant,
    /// When the service wakes by itself.
    alarm: Time,
    /// What a worker has just asked for, and nobody has prepared for.
    pub(super) expected: Option<PageNumber>,
    /// A barrier has opened, which others may wait for, and they were not told.
    has_opened: bool,
    failure: Option<TeamError>,
    /// Is told of it first.
    pub(super) on_failure: Option<fn(&TeamError)>,
    /// Where workers wait who stay when a station is lost, if they can.
    bench: Option<Arc<Bench>>,
    /// They have not been sent away by the failure.
    is_suspended: bool,
    roll: Roll,
    pub(super) lines: Lines,
    pub(super) counts: Counts,
    pub(super) regions: RegionTable,
}

/// The workers of this station at a barrier.
#[derive(Debug, Default)]
struct Roll {
    arrived: usize,
    /// What each brings.
    brings: Vec<u8>,
}

/// The engine; workers, the handler of faults and the service share it.
pub(super) struct Engine {
    monitor: Monitor<Core>,
    /// What all stations have in common, if they are on one host.
    pub(super) common: OnceLock<CommonMemory>,
}

impl Engine {
    pub(super) fn new(
        peer: Peer<View>,
        Ties {
            links,
            courier,
            lines,
        }: Ties,
        spin: Duration,
    ) -> std::io::Result<Self> {
        let gate = Sockets::new(&links)?;
        let core = Core {
            links,
            courier,
            peer,
            full: 0,
            spinner: Spinner::new(spin, Instant::now()).resting_at_most(REST_MAX),
            looked: 0,
            origin: Instant::now(),
            alarm: Time(u64::MAX),
            expected: None,
            has_opened: false,
            failure: None,
            on_failure: None,
            bench: None,
            is_suspended: false,
            roll: Roll::default(),
            lines,
            counts: Counts::default(),
            regions: RegionTable::default(),
        };
        // Both sides begin awake.
        core.rouse();
        Ok(Self {
            monitor: Monitor::new(core, gate, spin),
            common: OnceLock::new(),
        })
    }

    /// Drives until `ready` returns something, or lets another worker drive who waits as well.
    pub(super) fn wait<R>(
        &self,
        mut ready: impl FnMut(&mut Core) -> Result<Option<R>, TeamError>,
    ) -> Result<R, TeamError> {
        self.monitor.wait(|core| {
            let outcome = core.ask(&mut ready);
            if let Err(error) = &outcome {
                core.fail(error.clone());
            }
            outcome.transpose()
        })
    }

    /// Has the protocol do something for which nobody waits.
    pub(super) fn tell<R>(
        &self,
        act: impl FnOnce(&mut Peer<View>) -> Result<R, ProtocolError>,
    ) -> Result<R, TeamError> {
        let mut act = Some(act);
        self.wait(|core| Ok(act.take().map(|act| act(&mut core.peer)).transpose()?))
    }

    /// A barrier of stations, without their workers; returns what each has brought, by rank, if anybody has.
    pub(super) fn meet(&self, brings: Option<Vec<u8>>) -> Result<Brought, TeamError> {
        let arrive = |core: &mut Core| Ok(core.peer.arrive(brings, Boundary::Within)?);
        self.wait(at_barrier(arrive))?;
        Ok(self.with(|core| core.peer.brought().clone()))
    }

    /// What the service does: drives when something comes and nobody else does, until the end.
    pub(super) fn serve(&self) {
        self.monitor.serve();
    }

    /// Takes the baton for a moment.
    pub(super) fn with<R>(&self, look: impl FnOnce(&mut Core) -> R) -> R {
        self.monitor.with(look)
    }

    /// Gives the team up, unless it has failed already.
    pub(super) fn give_up(&self, why: TeamError) {
        self.monitor.fail(|core| {
            if core.failure.is_none() {
                core.peer.give_up();
                // Others find out by the end of the connection, if not by this.
                let _ = core.flush();
                core.fail(why);
            }
            core.send_workers_away();
        });
    }

    /// Leaves the team without a word, unless it has failed already: the others find this station lost, and
    /// wait for whoever takes its place.
    pub(super) fn abandon(&self) {
        self.monitor.fail(|core| {
            core.fail(TeamError::WorkerFailed);
            core.send_workers_away();
        });
    }

    /// The team cannot go on as it is, but another one can be formed.
    pub(super) fn lose(&self, why: TeamError) {
        self.monitor.fail(|core| core.fail(why));
    }

    /// The recovery line of this cut is in the heap as this commit, or nowhere. The page server had heard so many pages of this
    /// station's part before.
    pub(super) fn end_line(&self, cut: Cut, number: Option<CommitNumber>, overheard: u64) {
        // If the team cannot go on, nobody wants to know.
        let _ = self.wait(|core| {
            core.lines.end(cut, number, overheard);
            core.peer.forget_before(core.lines.epoch.line);
            Ok(Some(()))
        });
    }

    /// Sends a heartbeat to each of `ranks`, and returns the total bytes received from each.
    pub(super) fn send_heartbeats(&self, ranks: &[Rank]) -> Vec<(Rank, u64)> {
        self.with(|core| {
            let beat = |rank: &Rank| {
                let link = core.links[usize::from(rank.0)].as_mut()?;
                // Queued data shows the peer as much as a heartbeat. An error shows in the next read.
                if core.failure.is_none() && !link.is_sending() {
                    let _ = link.send(&ToPeer::Heartbeat);
                }
                Some((*rank, link.traffic().received))
            };
            ranks.iter().filter_map(beat).collect()
        })
    }

    /// Ends the service.
    pub(super) fn end(&self) {
        self.monitor.end();
    }
}

/// What a wait at a barrier asks: has the protocol `arrive`, once, and returns what all have brought, one
/// after the other, when the barrier has opened.
pub(super) fn at_barrier(
    arrive: impl FnOnce(&mut Core) -> Result<(), TeamError>,
) -> impl FnMut(&mut Core) -> Result<Option<Vec<u8>>, TeamError> {
    let (mut arrive, mut before) = (Some(arrive), None);
    move |core| {
        if let Some(arrive) = arrive.take() {
            before = Some(core.peer.interval());
            arrive(core)?;
        }
        let has_opened = Some(core.peer.interval()) > before;
        let brought = core.peer.brought().iter().flatten().flatten();
        Ok(has_opened.then(|| brought.copied().collect()))
    }
}

impl Core {
    /// Takes the recovery line that the first rank has brought to the barrier before, if there is one;
    /// returns the phase that follows it.
    pub(super) fn go_on_from_line(&mut self) -> Result<u64, TeamError> {
        let brought = self.peer.brought().first().and_then(Option::as_ref);
        let Some((formation, line)) = brought.and_then(|bytes| bytes.split_first_chunk()) else {
            return Ok(0);
        };
        self.lines.begin_formation(u64::from_le_bytes(*formation));
        let Some((number, state)) = line.split_first_chunk() else {
            return Ok(0);
        };
        let number = CommitNumber(u64::from_le_bytes(*number));
        let state = LineState::from_bytes(state).map_err(|_| TeamError::BadLine(number))?;
        self.lines.go_on_from(number, state.phase);
        self.peer.go_on_from(state.marks);
        Ok(state.phase)
    }

    /// The worker at this place, of so many at this station, comes to a barrier and brings some bytes. The barrier may be a cut if it
    /// leads to the `next` phase.
    pub(super) fn call_roll(
        &mut self,
        (place, crew): (usize, usize),
        bytes: &[u8],
        next: Option<u64>,
    ) -> Result<(), TeamError> {
        self.roll.arrived += 1;
        if !bytes.is_empty() {
            self.roll.brings.resize(crew * bytes.len(), 0);
            self.roll.brings[place * bytes.len()..][..bytes.len()].copy_from_slice(bytes);
        }
        if self.roll.arrived < crew {
            return Ok(());
        }
        let Roll { brings, .. } = std::mem::take(&mut self.roll);
        let brings = (!brings.is_empty()).then_some(brings);
        let boundary = match next {
            Some(phase) => self.lines.boundary(phase, self.peer.rank() == Rank(0)),
            None => Boundary::Within,
        };
        Ok(self.peer.arrive(brings, boundary)?)
    }

    /// Whether all stations are on this host, and may share memory.
    pub(super) fn is_near(&self) -> bool {
        self.links.iter().flatten().all(Connection::shares_memory)
    }

    /// Has the same memory as all others from now on.
    pub(super) fn adopt(&mut self, common: &CommonMemory) -> Result<(), plurix_memory::Error> {
        self.peer.view_mut().adopt(common)?;
        self.peer.share_memory(Arc::new(common.clone()));
        Ok(())
    }

    /// Tells the protocol how late it is, if that matters.
    fn tick(&mut self) -> Result<(), TeamError> {
        if self.peer.minds_time() {
            self.peer.tick(Time(ns(self.origin.elapsed())))?;
        }
        Ok(())
    }

    /// Whether the protocol has put something off until now.
    fn is_due(&self) -> bool {
        let due = self.peer.next_timeout().0;
        due < u64::MAX && due <= ns(self.origin.elapsed())
    }

    /// Asks whether a wait is over, unless the team has failed.
    fn attempt<R>(
        &mut self,
        ready: &mut impl FnMut(&mut Self) -> Result<Option<R>, TeamError>,
    ) -> Result<Option<R>, TeamError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        self.tick()?;
        let answer = ready(self)?;
        self.check_memory()?;
        Ok(answer)
    }

    /// Asks whether a wait is over, and sends what that has led to.
    fn ask<R>(
        &mut self,
        ready: &mut impl FnMut(&mut Self) -> Result<Option<R>, TeamError>,
    ) -> Result<Option<R>, TeamError> {
        let mut has_opened = false;
        loop {
            let answer = self.attempt(ready);
            let opens = self.flush()?;
            if let Some(page) = self.expected.take() {
                self.peer.view_mut().expect(page);
            }
            let goes_on = matches!(answer, Ok(None));
            if !opens || !goes_on {
                // Who has an answer tells the others anyway.
                self.has_opened = has_opened && goes_on;
                return answer;
            }
            has_opened = true;
        }
    }

    /// Whether the kernel has done all that the protocol asked of the memory.
    fn check_memory(&mut self) -> Result<(), TeamError> {
        match self.peer.view_mut().take_failure() {
            Some(error) => Err(TeamError::Memory(Arc::new(error))),
            None => Ok(()),
        }
    }

    /// Why the team cannot go on, if it cannot.
    pub(super) fn failure(&self) -> Option<&TeamError> {
        self.failure.as_ref()
    }

    /// Takes what has come.
    fn receive(&mut self) -> Result<(), TeamError> {
        for rank in 0..self.links.len() {
            let Some(link) = &mut self.links[rank] else {
                continue;
            };
            let looked = link.look();
            self.handle(rank)?;
            let from = Rank(rank as u16);
            match looked {
                Ok(_) => {}
                Err(_) if self.peer.has_left(from) => self.links[rank] = None,
                Err(source) => return Err(TeamError::lost(from, &source)),
            }
        }
        Ok(())
    }

    /// Takes those messages of another station that were read; returns whether there was one.
    fn handle(&mut self, rank: usize) -> Result<bool, TeamError> {
        self.tick()?;
        let Some(link) = &mut self.links[rank] else {
            return Ok(false);
        };
        let from = Rank(rank as u16);
        let mut has_come = false;
        let lost = |source: NetError| TeamError::lost(from, &source);
        while let Some(message) = match &mut self.courier {
            Some(courier) => courier.next(from, link)?,
            None => link.next::<ToPeer>().map_err(lost)?,
        } {
            self.peer.handle(from, message)?;
            has_come = true;
        }
        self.check_memory()?;
        Ok(has_come)
    }

    /// Sends what is due, as far as the connections take it; returns whether a barrier has opened by that.
    fn flush(&mut self) -> Result<bool, TeamError> {
        // Workers that were sent away store anywhere, and others who stay must not get such pages.
        if self.failure.is_some() {
            return Ok(false);
        }
        let mut has_opened = false;
        while let Some(command) = self.peer.poll() {
            match command {
                Command::Tell(rank, mut message) => {
                    self.count(&message);
                    if let Some(link) = &mut self.links[usize::from(rank.0)] {
                        if let Some(courier) = &mut self.courier {
                            courier.pack(rank, link, &mut message)?;
                        }
                        let sent = match message.can_wait() {
                            true => link.send_quietly(&message),
                            false => link.send(&message),
                        };
                        sent.map_err(|source| TeamError::lost(rank, &source))?;
                    }
                }
                Command::Open => {
                    self.peer.open_barrier()?;
                    has_opened = true;
                }
                Command::Load(run) => self.lines.load(run),
                Command::Cut { cut, pages, marks } => self.lines.begin(cut, pages, marks),
            }
        }
        for (rank, link) in self.links.iter_mut().enumerate() {
            if let Some(link) = link.as_mut().filter(|link| link.is_sending()) {
                link.flush()
                    .map_err(|source| TeamError::lost(Rank(rank as u16), &source))?;
            }
        }
        Ok(has_opened)
    }

    fn note(&mut self, outcome: Result<(), TeamError>) {
        if let Err(error) = outcome {
            self.fail(error);
        }
    }
}

impl Drive for Core {
    type Gate = Sockets;
    /// Until when.
    type Patience = Instant;

    fn patience(&self) -> Instant {
        self.spinner.until(Instant::now())
    }

    fn is_patient(&mut self, until: &mut Instant) -> bool {
        Instant::now() < *until && self.spinner.offer().is_some()
    }

    fn has_come(&mut self) -> bool {
        if self.is_due() {
            return true;
        }
        let looks = self.spinner.looks();
        for _ in 0..looks {
            for _ in 0..self.links.len() {
                // Behind the last one, so that nobody who says much keeps others from being heard.
                self.looked = (self.looked + 1) % self.links.len();
                let Some(link) = &mut self.links[self.looked] else {
                    continue;
                };
                let glances = if link.shares_memory() { GLANCES } else { 1 };
                // What fails shows itself when it is pumped.
                if (0..glances).any(|_| link.look().unwrap_or(true)) {
                    self.spinner.found();
                    return true;
                }
            }
        }
        false
    }

    /// What the last look has read. To look once more would cost a system call in which most often
    /// nothing is found.
    fn pump(&mut self) {
        let received = match self.handle(self.looked) {
            // A part of a message, or the end of a connection.
            Ok(false) => self.receive(),
            handled => handled.map(drop),
        };
        self.note(received);
    }

    fn answer(&mut self) {
        let answered = self.receive().and_then(|()| self.flush().map(drop));
        self.note(answered);
    }

    fn attend(&mut self) {
        for link in self.links.iter_mut().flatten() {
            // A failure shows itself in the next read.
            let _ = link.notice_end();
        }
        self.answer();
    }

    fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_opened)
    }

    fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Through shared memory nothing comes that could wake the service.
    fn may_wake(&self) -> bool {
        let mut links = self.links.iter().flatten();
        !links.all(Connection::shares_memory)
    }

    /// Watches those connections for room that want some, and sets the alarm.
    fn want(&mut self, gate: &Sockets) {
        let due = self.peer.next_timeout();
        if due != std::mem::replace(&mut self.alarm, due) {
            let now = Time(ns(self.origin.elapsed()));
            let span = (due.0 < u64::MAX).then(|| Duration::from_nanos(due.since(now).0));
            gate.set_alarm(span);
        }
        for (rank, link) in self.links.iter().enumerate() {
            let Some(link) = link else { continue };
            let is_full = link.interest().contains(PollFlags::OUT);
            if is_full != (self.full >> rank & 1 == 1) {
                gate.want_room(Rank(rank as u16), link, is_full);
                self.full ^= 1 << rank;
            }
        }
    }

    fn doze(&self, is_awaited: bool) -> bool {
        let doze = match is_awaited || self.peer.awaits_news() {
            true => Connection::doze,
            false => Connection::doze_deeply,
        };
        self.links.iter().flatten().all(doze)
    }

    fn rouse(&self) {
        self.links.iter().flatten().for_each(Connection::rouse);
    }
}
