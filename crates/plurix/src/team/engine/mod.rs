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

use plurix_memory::{HostMemory, View};
use plurix_net::{Connection, NetError, SHM_POLLS_PER_SOCKET_POLL, Spinner};
use plurix_protocol::Time;
use plurix_protocol::team::{BarrierKind, Command, Contributions, Error as ProtocolError, Peer};
use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, TeamCheckpointState};
use plurix_wire::{CommitNumber, PageNumber, Rank};
use rustix::event::PollFlags;

use crate::team::TeamError;
use crate::team::checkpoint::Checkpoints;
use crate::team::datagram_transport::DatagramTransport;
use crate::team::mesh::Links;
use crate::team::monitor::{Monitor, StateMachine};
use crate::team::poller::EpollPoller;
use crate::team::region_counts::RegionTable;
use crate::team::wait_time::ns;
pub use counts::Counts;
pub(super) use suspension::ParkedWorkers;

/// A worker that others have taken the processor from sleeps at once for no longer than this: it may be
/// the one that answers for its station.
const SPIN_BACKOFF_MAX: Duration = Duration::from_millis(4);

/// What ties a station to one formation of its team.
pub(super) struct EpochResources {
    pub(super) links: Links,
    pub(super) datagrams: Option<DatagramTransport>,
    pub(super) checkpoints: Checkpoints,
}

/// What whoever has the baton has.
pub(super) struct Core {
    /// Before the memory, which goes slowly: others learn from their ends that this station is gone.
    links: Links,
    /// Takes pages where the page server hears them, if it listens.
    datagrams: Option<DatagramTransport>,
    pub(super) peer: Peer<View>,
    /// Connections that are watched for room as well, by rank.
    write_blocked: u64,
    spinner: Spinner,
    /// Whose connection the last look was at.
    last_polled: usize,
    /// When the protocol's time began.
    origin: Instant,
    /// When the service wakes by itself.
    timer_deadline: Time,
    /// What a worker has just asked for, and nobody has prepared for.
    pub(super) pending_fault: Option<PageNumber>,
    /// A barrier has opened, which others may wait for, and they were not told.
    barrier_released: bool,
    failure: Option<TeamError>,
    /// Is told of it first.
    pub(super) on_failure: Option<fn(&TeamError)>,
    /// Where workers wait who stay when a station is lost, if they can.
    parked: Option<Arc<ParkedWorkers>>,
    /// They have not been sent away by the failure.
    is_suspended: bool,
    local_barrier: LocalBarrier,
    pub(super) checkpoints: Checkpoints,
    pub(super) counts: Counts,
    pub(super) regions: RegionTable,
}

/// The workers of this station at a barrier.
#[derive(Debug, Default)]
struct LocalBarrier {
    arrived: usize,
    /// What each brings.
    contributions: Vec<u8>,
}

/// The engine; workers, the handler of faults and the service share it.
pub(super) struct Engine {
    monitor: Monitor<Core>,
    /// What all stations have in common, if they are on one host.
    pub(super) host_memory: OnceLock<HostMemory>,
}

impl Engine {
    pub(super) fn new(
        peer: Peer<View>,
        EpochResources {
            links,
            datagrams,
            checkpoints,
        }: EpochResources,
        spin: Duration,
    ) -> std::io::Result<Self> {
        let poller = EpollPoller::new(&links)?;
        let core = Core {
            links,
            datagrams,
            peer,
            write_blocked: 0,
            spinner: Spinner::new(spin, Instant::now()).with_max_backoff(SPIN_BACKOFF_MAX),
            last_polled: 0,
            origin: Instant::now(),
            timer_deadline: Time(u64::MAX),
            pending_fault: None,
            barrier_released: false,
            failure: None,
            on_failure: None,
            parked: None,
            is_suspended: false,
            local_barrier: LocalBarrier::default(),
            checkpoints,
            counts: Counts::default(),
            regions: RegionTable::default(),
        };
        // Both sides begin awake.
        core.mark_awake();
        Ok(Self {
            monitor: Monitor::new(core, poller, spin),
            host_memory: OnceLock::new(),
        })
    }

    /// Drives until `ready` returns something, or lets another worker drive who waits as well.
    pub(super) fn wait<R>(
        &self,
        mut ready: impl FnMut(&mut Core) -> Result<Option<R>, TeamError>,
    ) -> Result<R, TeamError> {
        self.monitor.wait(|core| {
            let outcome = core.check_and_flush(&mut ready);
            if let Err(error) = &outcome {
                core.fail(error.clone());
            }
            outcome.transpose()
        })
    }

    /// Has the protocol do something for which nobody waits.
    pub(super) fn with_peer<R>(
        &self,
        act: impl FnOnce(&mut Peer<View>) -> Result<R, ProtocolError>,
    ) -> Result<R, TeamError> {
        let mut act = Some(act);
        self.wait(|core| Ok(act.take().map(|act| act(&mut core.peer)).transpose()?))
    }

    /// A barrier of stations, without their workers; returns what each has brought, by rank, if anybody has.
    pub(super) fn station_barrier(
        &self,
        contribution: Option<Vec<u8>>,
    ) -> Result<Contributions, TeamError> {
        let arrive =
            |core: &mut Core| Ok(core.peer.arrive(contribution, BarrierKind::WithinPhase)?);
        self.wait(at_barrier(arrive))?;
        Ok(self.with(|core| core.peer.contributions().clone()))
    }

    /// What the service does: drives when something comes and nobody else does, until the end.
    pub(super) fn serve(&self) {
        self.monitor.serve();
    }

    /// Takes the baton for a moment.
    pub(super) fn with<R>(&self, action: impl FnOnce(&mut Core) -> R) -> R {
        self.monitor.with(action)
    }

    /// Gives the team up, unless it has failed already.
    pub(super) fn abort(&self, reason: TeamError) {
        self.monitor.fail(|core| {
            if core.failure.is_none() {
                core.peer.abort();
                // Others find out by the end of the connection, if not by this.
                let _ = core.flush();
                core.fail(reason);
            }
            core.abort_suspension();
        });
    }

    /// Leaves the team without a word, unless it has failed already: the others find this station lost, and
    /// wait for whoever takes its place.
    pub(super) fn abandon(&self) {
        self.monitor.fail(|core| {
            core.fail(TeamError::WorkerFailed);
            core.abort_suspension();
        });
    }

    /// The team cannot go on as it is, but another one can be formed.
    pub(super) fn report_failure(&self, reason: TeamError) {
        self.monitor.fail(|core| core.fail(reason));
    }

    /// The recovery line of this cut is in the heap as this commit, or nowhere. The page server had heard so many pages of this
    /// station's part before.
    pub(super) fn end_checkpoint(
        &self,
        barrier: CheckpointBarrier,
        number: Option<CommitNumber>,
        snooped: u64,
    ) {
        // If the team cannot go on, nobody wants to know.
        let _ = self.wait(|core| {
            core.checkpoints.end(barrier, number, snooped);
            core.peer.truncate_log(core.checkpoints.phases.committed);
            Ok(Some(()))
        });
    }

    /// Sends a heartbeat to each of `ranks`, and returns the total bytes received from each.
    pub(super) fn send_heartbeats(&self, ranks: &[Rank]) -> Vec<(Rank, u64)> {
        self.with(|core| {
            let heartbeat = |rank: &Rank| {
                let link = core.links[usize::from(rank.0)].as_mut()?;
                // Queued data shows the peer as much as a heartbeat. An error shows in the next read.
                if core.failure.is_none() && !link.is_sending() {
                    let _ = link.send(&ToPeer::Heartbeat);
                }
                Some((*rank, link.traffic().received))
            };
            ranks.iter().filter_map(heartbeat).collect()
        })
    }

    /// Ends the service.
    pub(super) fn shutdown(&self) {
        self.monitor.shutdown();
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
        let barrier_released = Some(core.peer.interval()) > before;
        let contributions = core.peer.contributions().iter().flatten().flatten();
        Ok(barrier_released.then(|| contributions.copied().collect()))
    }
}

impl Core {
    /// Takes the recovery line that the first rank has brought to the barrier before, if there is one;
    /// returns the phase that follows it.
    pub(super) fn resume_from_checkpoint(&mut self) -> Result<u64, TeamError> {
        let contributions = self.peer.contributions().first().and_then(Option::as_ref);
        let Some((epoch, checkpoint)) = contributions.and_then(|bytes| bytes.split_first_chunk())
        else {
            return Ok(0);
        };
        self.checkpoints.begin_epoch(u64::from_le_bytes(*epoch));
        let Some((number, state)) = checkpoint.split_first_chunk() else {
            return Ok(0);
        };
        let number = CommitNumber(u64::from_le_bytes(*number));
        let state = TeamCheckpointState::from_bytes(state)
            .map_err(|_| TeamError::IncompatibleCheckpoint(number))?;
        self.checkpoints.resume_from(number, state.phase);
        self.peer.restore(state.sync_state);
        Ok(state.phase)
    }

    /// The worker at this place, of so many at this station, comes to a barrier and brings some bytes. The barrier may be a cut if it
    /// leads to the `next` phase.
    pub(super) fn arrive_at_barrier(
        &mut self,
        (local_index, local_count): (usize, usize),
        bytes: &[u8],
        next_phase: Option<u64>,
    ) -> Result<(), TeamError> {
        self.local_barrier.arrived += 1;
        if !bytes.is_empty() {
            self.local_barrier
                .contributions
                .resize(local_count * bytes.len(), 0);
            self.local_barrier.contributions[local_index * bytes.len()..][..bytes.len()]
                .copy_from_slice(bytes);
        }
        if self.local_barrier.arrived < local_count {
            return Ok(());
        }
        let LocalBarrier { contributions, .. } = std::mem::take(&mut self.local_barrier);
        let contributions = (!contributions.is_empty()).then_some(contributions);
        let kind = match next_phase {
            Some(phase) => self
                .checkpoints
                .barrier_kind(phase, self.peer.rank() == Rank(0)),
            None => BarrierKind::WithinPhase,
        };
        Ok(self.peer.arrive(contributions, kind)?)
    }

    /// Whether all stations are on this host, and may share memory.
    pub(super) fn all_peers_local(&self) -> bool {
        self.links.iter().flatten().all(Connection::uses_shm)
    }

    /// Has the same memory as all others from now on.
    pub(super) fn adopt_host_memory(
        &mut self,
        memory: &HostMemory,
    ) -> Result<(), plurix_memory::Error> {
        self.peer.view_mut().attach(memory)?;
        self.peer.share_host_memory(Arc::new(memory.clone()));
        Ok(())
    }

    /// Tells the protocol how late it is, if that matters.
    fn tick(&mut self) -> Result<(), TeamError> {
        if self.peer.needs_clock() {
            self.peer.tick(Time(ns(self.origin.elapsed())))?;
        }
        Ok(())
    }

    /// Whether the protocol has put something off until now.
    fn is_timeout_due(&self) -> bool {
        let due = self.peer.next_timeout().0;
        due < u64::MAX && due <= ns(self.origin.elapsed())
    }

    /// Asks whether a wait is over, unless the team has failed.
    fn check_ready<R>(
        &mut self,
        ready: &mut impl FnMut(&mut Self) -> Result<Option<R>, TeamError>,
    ) -> Result<Option<R>, TeamError> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        self.tick()?;
        let result = ready(self)?;
        self.check_memory()?;
        Ok(result)
    }

    /// Asks whether a wait is over, and sends what that has led to.
    fn check_and_flush<R>(
        &mut self,
        ready: &mut impl FnMut(&mut Self) -> Result<Option<R>, TeamError>,
    ) -> Result<Option<R>, TeamError> {
        let mut barrier_released = false;
        loop {
            let result = self.check_ready(ready);
            let released = self.flush()?;
            if let Some(page) = self.pending_fault.take() {
                self.peer.view_mut().warm_cache(page);
            }
            let still_waiting = matches!(result, Ok(None));
            if !released || !still_waiting {
                // Who has an answer tells the others anyway.
                self.barrier_released = barrier_released && still_waiting;
                return result;
            }
            barrier_released = true;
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
            let polled = link.poll_input();
            self.handle(rank)?;
            let from = Rank(rank as u16);
            match polled {
                Ok(_) => {}
                Err(_) if self.peer.has_left(from) => self.links[rank] = None,
                Err(source) => return Err(TeamError::peer_failed(from, &source)),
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
        let mut has_message = false;
        let lost = |source: NetError| TeamError::peer_failed(from, &source);
        while let Some(message) = match &mut self.datagrams {
            Some(datagrams) => datagrams.receive(from, link)?,
            None => link.next::<ToPeer>().map_err(lost)?,
        } {
            self.peer.handle(from, message)?;
            has_message = true;
        }
        self.check_memory()?;
        Ok(has_message)
    }

    /// Sends what is due, as far as the connections take it; returns whether a barrier has opened by that.
    fn flush(&mut self) -> Result<bool, TeamError> {
        // Workers that were sent away store anywhere, and others who stay must not get such pages.
        if self.failure.is_some() {
            return Ok(false);
        }
        let mut barrier_released = false;
        while let Some(command) = self.peer.poll() {
            match command {
                Command::Send(rank, mut message) => {
                    self.record_send(&message);
                    if let Some(link) = &mut self.links[usize::from(rank.0)] {
                        if let Some(datagrams) = &mut self.datagrams {
                            datagrams.send_pages(rank, link, &mut message)?;
                        }
                        let sent = match message.can_wait() {
                            true => link.send_deferrable(&message),
                            false => link.send(&message),
                        };
                        sent.map_err(|source| TeamError::peer_failed(rank, &source))?;
                    }
                }
                Command::OpenBarrier => {
                    self.peer.open_barrier()?;
                    barrier_released = true;
                }
                Command::Load(range) => self.checkpoints.load(range),
                Command::Checkpoint {
                    barrier,
                    pages,
                    sync_state,
                } => self.checkpoints.begin(barrier, pages, sync_state),
            }
        }
        for (rank, link) in self.links.iter_mut().enumerate() {
            if let Some(link) = link.as_mut().filter(|link| link.is_sending()) {
                link.flush()
                    .map_err(|source| TeamError::peer_failed(Rank(rank as u16), &source))?;
            }
        }
        Ok(barrier_released)
    }

    fn fail_on_error(&mut self, outcome: Result<(), TeamError>) {
        if let Err(error) = outcome {
            self.fail(error);
        }
    }
}

impl StateMachine for Core {
    type Poller = EpollPoller;
    /// Until when.
    type SpinBudget = Instant;

    fn spin_budget(&self) -> Instant {
        self.spinner.spin_deadline(Instant::now())
    }

    fn keep_spinning(&mut self, until: &mut Instant) -> bool {
        Instant::now() < *until && self.spinner.yield_cpu().is_some()
    }

    fn poll_input(&mut self) -> bool {
        if self.is_timeout_due() {
            return true;
        }
        let rounds = self.spinner.polls_per_yield();
        for _ in 0..rounds {
            for _ in 0..self.links.len() {
                // Behind the last one, so that nobody who says much keeps others from being heard.
                self.last_polled = (self.last_polled + 1) % self.links.len();
                let Some(link) = &mut self.links[self.last_polled] else {
                    continue;
                };
                let polls = if link.uses_shm() {
                    SHM_POLLS_PER_SOCKET_POLL
                } else {
                    1
                };
                // What fails shows itself when it is pumped.
                if (0..polls).any(|_| link.poll_input().unwrap_or(true)) {
                    self.spinner.on_input();
                    return true;
                }
            }
        }
        false
    }

    /// What the last look has read. To look once more would cost a system call in which most often
    /// nothing is found.
    fn process_input(&mut self) {
        let received = match self.handle(self.last_polled) {
            // A part of a message, or the end of a connection.
            Ok(false) => self.receive(),
            handled => handled.map(drop),
        };
        self.fail_on_error(received);
    }

    fn process_io(&mut self) {
        let result = self.receive().and_then(|()| self.flush().map(drop));
        self.fail_on_error(result);
    }

    fn on_wakeup(&mut self) {
        for link in self.links.iter_mut().flatten() {
            // A failure shows itself in the next read.
            let _ = link.check_closed();
        }
        self.process_io();
    }

    fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.barrier_released)
    }

    fn has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Through shared memory nothing comes that could wake the service.
    fn can_wake_poller(&self) -> bool {
        let mut links = self.links.iter().flatten();
        !links.all(Connection::uses_shm)
    }

    /// Watches those connections for room that want some, and sets the alarm.
    fn update_interest(&mut self, poller: &EpollPoller) {
        let due = self.peer.next_timeout();
        if due != std::mem::replace(&mut self.timer_deadline, due) {
            let now = Time(ns(self.origin.elapsed()));
            let delay = (due.0 < u64::MAX).then(|| Duration::from_nanos(due.since(now).0));
            poller.set_timer(delay);
        }
        for (rank, link) in self.links.iter().enumerate() {
            let Some(link) = link else { continue };
            let is_full = link.interest().contains(PollFlags::OUT);
            if is_full != (self.write_blocked >> rank & 1 == 1) {
                poller.set_write_interest(Rank(rank as u16), link, is_full);
                self.write_blocked ^= 1 << rank;
            }
        }
    }

    fn prepare_sleep(&self, has_waiters: bool) -> bool {
        let prepare = match has_waiters || self.peer.has_deferred_work() {
            true => Connection::prepare_sleep,
            false => Connection::prepare_deep_sleep,
        };
        self.links.iter().flatten().all(prepare)
    }

    fn mark_awake(&self) {
        self.links.iter().flatten().for_each(Connection::mark_awake);
    }
}
