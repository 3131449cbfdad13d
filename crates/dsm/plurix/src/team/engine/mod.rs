//! The engine of a team's station: the protocol state machine, its memory view and its peer
//! connections. The thread that holds the driver lock drives all three.
//!
//! ```text
//!   worker    computes ── fault, barrier, lock ──► drives while it waits ── ready ──► computes
//!   service   sleeps on the poller ── input arrives while no worker waits ──► drives
//! ```
//!
//! A waiting worker drives the engine itself. Computing workers are never interrupted, because the
//! service thread handles peer requests in the meantime. The poller is disarmed while a worker
//! waits for a response, since also waking the service thread would cost more than the response
//! itself. It also disarms itself when it wakes the service thread. The thread that releases the
//! driver lock arms it again.

mod access_timer;
mod counts;
pub(super) mod datagram_transport;
mod monitor;
mod poller;
mod suspension;

use std::sync::Arc;
use std::time::{Duration, Instant};

use plurix_memory::View;
use plurix_net::{Connection, NetError, SHM_POLLS_PER_SOCKET_POLL, Spinner};
use plurix_protocol::Time;
use plurix_protocol::team::{BarrierKind, Command, Contributions, Error as ProtocolError, Peer};
use plurix_wire::message::peer::ToPeer;
use plurix_wire::message::team_checkpoint::{CheckpointBarrier, TeamCheckpointState};
use plurix_wire::{CommitNumber, PageNumber, Rank, RankSet};
use rustix::event::PollFlags;

use super::membership::mesh::Links;
use super::recovery::checkpoint::Checkpoints;
use super::statistics::region_counts::RegionTable;
use super::statistics::wait_time::ns;
use crate::team::TeamError;
pub(super) use access_timer::AccessTimer;
pub use counts::Counts;
use datagram_transport::DatagramTransport;
use monitor::{Monitor, StateMachine};
use poller::EpollPoller;
pub(super) use suspension::ParkedWorkers;

/// Maximum time for which a worker sleeps without spinning after it was preempted. The limit is low
/// because a worker that sleeps is slow to answer the requests of other stations.
const SPIN_BACKOFF_MAX: Duration = Duration::from_millis(4);

/// The parts of the engine that are replaced in each membership epoch.
pub(super) struct EpochResources {
    pub(super) links: Links,
    pub(super) datagrams: Option<DatagramTransport>,
    pub(super) checkpoints: Checkpoints,
}

/// The engine state that the driver lock protects.
pub(super) struct Core {
    /// Declared before `peer` so that it is dropped first: unmapping is slow, and peers detect this
    /// station's exit from the closed connections.
    links: Links,
    /// Sends pages as datagrams if snooping is enabled.
    datagrams: Option<DatagramTransport>,
    pub(super) peer: Peer<View>,
    /// The ranks whose connections are also polled for writability.
    write_blocked: RankSet,
    spinner: Spinner,
    /// The rank whose connection was polled last.
    last_polled: usize,
    /// The origin of the protocol's clock.
    origin: Instant,
    /// The time at which the poller's timer wakes the service thread.
    timer_deadline: Time,
    /// A page that a worker has just requested. The CPU cache is warmed for it after the send.
    pub(super) pending_fault: Option<PageNumber>,
    /// Set if a barrier was released and the other waiting workers have not been notified.
    barrier_released: bool,
    /// The cause of the team's failure, if it has failed.
    pub(super) failure: Option<TeamError>,
    /// Set once the next membership epoch has taken the view, which no input may touch from then.
    pub(super) is_retired: bool,
    /// Called on a failure, before the workers continue.
    pub(super) on_failure: Option<fn(&TeamError)>,
    /// Where workers wait during recovery, if message logging allows them to be suspended.
    parked: Option<Arc<ParkedWorkers>>,
    /// Set if the current failure suspended the workers instead of aborting them.
    is_suspended: bool,
    local_barrier: LocalBarrier,
    pub(super) checkpoints: Checkpoints,
    pub(super) counts: Counts,
    pub(super) regions: RegionTable,
}

/// Tracks the local workers that have arrived at the current barrier.
#[derive(Debug, Default)]
struct LocalBarrier {
    arrived: usize,
    /// The workers' contributions, concatenated in worker order.
    contributions: Vec<u8>,
}

/// A station's team engine, shared by the workers, the fault handler and the service thread.
pub(super) struct Engine {
    monitor: Monitor<Core>,
}

impl Engine {
    pub(super) fn new(
        peer: Peer<View>,
        resources: EpochResources,
        spin: Duration,
    ) -> std::io::Result<Self> {
        let poller = EpollPoller::new(&resources.links)?;
        let core = Core {
            links: resources.links,
            datagrams: resources.datagrams,
            peer,
            write_blocked: RankSet::default(),
            spinner: Spinner::new(spin, Instant::now()).with_max_backoff(SPIN_BACKOFF_MAX),
            last_polled: 0,
            origin: Instant::now(),
            timer_deadline: Time(u64::MAX),
            pending_fault: None,
            barrier_released: false,
            failure: None,
            is_retired: false,
            on_failure: None,
            parked: None,
            is_suspended: false,
            local_barrier: LocalBarrier::default(),
            checkpoints: resources.checkpoints,
            counts: Counts::default(),
            regions: RegionTable::default(),
        };
        // Tell the peers that this station is polling, to match a new connection's initial state.
        core.mark_awake();
        let monitor = Monitor::new(core, poller, spin);
        Ok(Self { monitor })
    }

    /// Waits until `ready` returns a value. The caller drives the engine, unless another waiting
    /// worker already does.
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

    /// Runs `act` on the protocol and sends the resulting messages, without waiting for a response.
    pub(super) fn with_peer<R>(
        &self,
        act: impl FnOnce(&mut Peer<View>) -> Result<R, ProtocolError>,
    ) -> Result<R, TeamError> {
        let mut act = Some(act);
        self.wait(|core| Ok(act.take().map(|act| act(&mut core.peer)).transpose()?))
    }

    /// Runs a barrier among the stations, without their workers. Returns the contributions by rank,
    /// or an empty list if no station contributed.
    pub(super) fn station_barrier(
        &self,
        contribution: Option<Vec<u8>>,
    ) -> Result<Contributions, TeamError> {
        let arrive =
            |core: &mut Core| Ok(core.peer.arrive(contribution, BarrierKind::WithinPhase)?);
        self.wait(at_barrier(arrive))?;
        Ok(self.with(|core| core.peer.contributions().clone()))
    }

    /// Runs the service thread, which drives the engine when no worker does, until shutdown.
    pub(super) fn serve(&self) {
        self.monitor.serve();
    }

    /// Runs `action` with the driver lock held.
    pub(super) fn with<R>(&self, action: impl FnOnce(&mut Core) -> R) -> R {
        self.monitor.with(action)
    }

    /// Aborts the team and notifies the peers, unless the team has already failed.
    pub(super) fn abort(&self, reason: TeamError) {
        self.monitor.fail(|core| {
            if core.failure.is_none() {
                core.peer.abort();
                // If this message is lost, the peers notice the closed connection.
                let _ = core.flush();
                core.fail(reason);
            }
            core.abort_suspension();
        });
    }

    /// Leaves the team without notifying the peers, unless it has already failed. The peers treat
    /// this station as failed and wait for a replacement.
    pub(super) fn abandon(&self) {
        self.monitor.fail(|core| {
            core.fail(TeamError::WorkerFailed);
            core.abort_suspension();
        });
    }

    /// Reports a failure that ends the current membership epoch. The team may re-form.
    pub(super) fn report_failure(&self, reason: TeamError) {
        self.monitor.fail(|core| core.fail(reason));
    }

    /// Records the result of a checkpoint: its commit number, or `None` if it was aborted.
    /// `snooped` is the number of pages of this station's shard that a store had snooped.
    pub(super) fn end_checkpoint(
        &self,
        barrier: CheckpointBarrier,
        number: Option<CommitNumber>,
        snooped: u64,
    ) {
        // The result is irrelevant if the team has failed.
        let _ = self.wait(|core| {
            match number {
                Some(_) => core.peer.commit_checkpoint(barrier),
                None => core.peer.abandon_checkpoint(barrier),
            }
            core.checkpoints.end(barrier, number, snooped);
            core.peer.truncate_log(core.checkpoints.committed_phase);
            Ok(Some(()))
        });
    }

    /// Sends a heartbeat to each of `ranks`, and returns the total bytes received from each.
    pub(super) fn send_heartbeats(&self, ranks: &[Rank]) -> Vec<(Rank, u64)> {
        self.with(|core| {
            let heartbeat = |rank: &Rank| {
                let link = core.links[usize::from(rank.0)].as_mut()?;
                // Queued data serves as a heartbeat. The next read reports any send error.
                if core.failure.is_none() && !link.is_sending() {
                    let _ = link.send(&ToPeer::Heartbeat);
                }
                Some((*rank, link.traffic().received))
            };
            ranks.iter().filter_map(heartbeat).collect()
        })
    }

    pub(super) fn shutdown(&self) {
        self.monitor.shutdown();
    }
}

/// Builds the wait condition for a barrier. It calls `arrive` once, and returns the concatenated
/// contributions when the barrier is released.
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
    /// Resumes from the checkpoint that rank 0 has described in `bytes`, if there is one. Returns
    /// the phase to run next.
    pub(super) fn resume_from_checkpoint(&mut self, bytes: &[u8]) -> Result<u64, TeamError> {
        let Some((epoch, checkpoint)) = bytes.split_first_chunk() else {
            return Ok(0);
        };
        let epoch = u64::from_le_bytes(*epoch);
        self.checkpoints.chain.begin_epoch(epoch);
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

    /// Registers a local worker at a barrier with its contribution `bytes`. When all local workers
    /// have arrived, the station arrives. A barrier with a `next_phase` may become a checkpoint
    /// barrier.
    pub(super) fn arrive_at_barrier(
        &mut self,
        (local_index, local_count): (usize, usize),
        bytes: &[u8],
        next_phase: Option<u64>,
    ) -> Result<(), TeamError> {
        let local = &mut self.local_barrier;
        local.arrived += 1;
        if !bytes.is_empty() {
            local.contributions.resize(local_count * bytes.len(), 0);
            local.contributions[local_index * bytes.len()..][..bytes.len()].copy_from_slice(bytes);
        }
        if local.arrived < local_count {
            return Ok(());
        }
        let LocalBarrier { contributions, .. } = std::mem::take(local);
        let contributions = (!contributions.is_empty()).then_some(contributions);
        let kind = match next_phase {
            Some(phase) => {
                let is_due = self.is_checkpoint_due();
                self.checkpoints.chain.barrier_kind(phase, is_due)
            }
            None => BarrierKind::WithinPhase,
        };
        Ok(self.peer.arrive(contributions, kind)?)
    }

    /// Returns whether this station should start a checkpoint. Only the coordinator (rank 0) does,
    /// so the other stations do not read the clock.
    pub(super) fn is_checkpoint_due(&self) -> bool {
        self.peer.rank() == Rank(0) && self.checkpoints.is_due(self.peer.dirty_pages())
    }

    /// Advances the protocol's clock, if the protocol currently needs the time.
    fn tick(&mut self) -> Result<(), TeamError> {
        if self.peer.needs_clock() {
            self.peer.tick(Time(ns(self.origin.elapsed())))?;
        }
        Ok(())
    }

    /// Evaluates the wait condition `ready`, or returns the team's failure.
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

    /// Evaluates the wait condition `ready`, and sends the resulting messages.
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
                // Flag a released barrier only if the wait continues. Otherwise the monitor
                // notifies the other workers anyway.
                self.barrier_released = barrier_released && still_waiting;
                return result;
            }
            barrier_released = true;
        }
    }

    /// Fails if the kernel rejected a memory operation of the protocol.
    fn check_memory(&mut self) -> Result<(), TeamError> {
        match self.peer.view_mut().take_failure() {
            Some(error) => Err(TeamError::Memory(Arc::new(error))),
            None => Ok(()),
        }
    }

    /// Reads and handles the pending input on all connections.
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

    /// Handles the buffered messages from `rank`. Returns whether there were any.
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
            self.checkpoints.before_input();
            self.peer.handle(from, message)?;
            has_message = true;
        }
        self.check_memory()?;
        Ok(has_message)
    }

    /// Executes the protocol's pending commands and flushes the connections without blocking.
    /// Returns whether that released a barrier.
    fn flush(&mut self) -> Result<bool, TeamError> {
        // Send nothing after a failure, because aborted workers may have corrupted any page.
        if self.failure.is_some() {
            return Ok(false);
        }
        let mut barrier_released = false;
        while let Some(command) = self.peer.poll() {
            match command {
                Command::Send(rank, mut message) => {
                    self.regions.record_send(&message, &mut self.counts);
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
                    self.checkpoints.before_input();
                    self.peer.open_barrier()?;
                    barrier_released = true;
                }
                Command::AbandonCheckpoint(barrier) => self.checkpoints.abandon(barrier),
                Command::Load(range) => self.load(range)?,
                Command::Checkpoint {
                    barrier,
                    pages,
                    sync_state,
                } => {
                    let limits = self.checkpoints.buffer_limits(pages, self.links.len());
                    self.peer.limit_checkpoint_buffer(limits);
                    self.checkpoints.begin(barrier, pages, sync_state);
                    if let Some(datagrams) = &mut self.datagrams {
                        datagrams.start_window();
                    }
                }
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
}

impl StateMachine for Core {
    type Poller = EpollPoller;
    /// The time at which spinning ends.
    type SpinBudget = Instant;

    fn spin_budget(&self) -> Instant {
        self.spinner.spin_deadline(Instant::now())
    }

    fn keep_spinning(&mut self, until: &mut Instant) -> bool {
        // A store takes far longer than a wake-up, and its threads may need this core.
        !self.checkpoints.loads.is_waiting_for_store
            && Instant::now() < *until
            && self.spinner.yield_cpu().is_some()
    }

    fn poll_input(&mut self) -> bool {
        let due = self.peer.next_timeout().0;
        if due < u64::MAX && due <= ns(self.origin.elapsed()) {
            return true;
        }
        for _ in 0..self.spinner.polls_per_yield() {
            for _ in 0..self.links.len() {
                // Poll round-robin, so that a busy peer cannot starve the others.
                self.last_polled = (self.last_polled + 1) % self.links.len();
                let Some(link) = &mut self.links[self.last_polled] else {
                    continue;
                };
                let polls = if link.uses_shm() {
                    SHM_POLLS_PER_SOCKET_POLL
                } else {
                    1
                };
                // An error counts as input, so that `process_input` reports it.
                if (0..polls).any(|_| link.poll_input().unwrap_or(true)) {
                    self.spinner.on_input();
                    return true;
                }
            }
        }
        false
    }

    /// Handles only what the last poll has read, to save a system call that usually finds nothing.
    fn process_input(&mut self) {
        let received = match self.handle(self.last_polled) {
            // The poll found a partial message or a closed connection.
            Ok(false) => self.receive(),
            handled => handled.map(drop),
        };
        self.fail_on_error(received);
    }

    fn process_io(&mut self) {
        if self.is_retired {
            return;
        }
        let result = self.receive().and_then(|()| self.flush().map(drop));
        self.fail_on_error(result);
    }

    fn on_wakeup(&mut self) {
        for link in self.links.iter_mut().flatten() {
            // Ignore a connection error here, because the next read reports it.
            let _ = link.check_closed();
        }
        self.process_io();
    }

    fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.barrier_released)
    }

    fn has_failed(&self) -> bool {
        self.failure.is_some() || self.is_retired
    }

    /// Only connections without the shm transport wake the poller while a thread is polling them.
    fn can_wake_poller(&self) -> bool {
        let are_all_peers_local = self.links.iter().flatten().all(Connection::uses_shm);
        !are_all_peers_local
    }

    /// Updates the poller's timer and each connection's write interest.
    fn update_interest(&mut self, poller: &EpollPoller) {
        let due = self.peer.next_timeout();
        if due != std::mem::replace(&mut self.timer_deadline, due) {
            let now = Time(ns(self.origin.elapsed()));
            let delay = (due.0 < u64::MAX).then(|| Duration::from_nanos(due.since(now).0));
            poller.set_timer(delay);
        }
        for (rank, link) in (0..).map(Rank).zip(&self.links) {
            let Some(link) = link else { continue };
            let is_full = link.interest().contains(PollFlags::OUT);
            if is_full != self.write_blocked.remove(rank) {
                poller.set_write_interest(rank, link, is_full);
            }
            if is_full {
                self.write_blocked.insert(rank);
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
