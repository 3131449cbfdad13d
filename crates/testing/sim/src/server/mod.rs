//! The leader's simulated machine: its disk, and a process that drives the core of the real page
//! server.
//!
//! ```text
//!   down --start--> replay --> lead --> leading --+--> killed, power failure, graceful shutdown
//!    ^                |          | disk full               |
//!    +---- later -----+----------+-------------------------+
//! ```

mod batch_checks;
mod bit_rot;
mod checkpoint;
mod recovery;
mod rollback;
mod wal;

use std::collections::BTreeSet;

use plurix_protocol::{ConnectionId, Time, leader};
use plurix_server::ServerError;
use plurix_server::core::{Core, Output};
use plurix_store::simulated::{Granularity, Machine, SimulatedDisk};
use plurix_store::{BootId, Options, Store, StoreError};
use plurix_wire::message::{Status, ToLeader, ToStation};
use plurix_wire::{CheckpointId, ClusterId, PageNumber, frame};

use crate::clock::Clock;
use crate::event_queue::{Event, Timer};
use crate::nemesis::Cpu;
use crate::network::Side;
use crate::oracle::durability::Termination;
use crate::oracle::replica::Replica;
use crate::oracle::{Result, Violation, fail, memory_bounds, require};
use crate::plan::Plan;
use crate::stats::CoveragePoint;
use crate::trace::Lane;
use crate::world::World;
use recovery::last_durable_commit;

const ORACLE: &str = "page server";
/// The ID of the simulated cluster.
pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
/// Number of batches at one virtual time that counts as a livelock of the leader.
const FLUSHES_MAX: u32 = 50_000;

/// How the leader's process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitCause {
    Kill,
    PowerFailure,
    /// The process exited on its own, gracefully or after a disk error.
    Exit,
}

/// The leader's machine.
pub(crate) struct Server {
    pub(crate) machine: Machine,
    options: Options,
    pub(crate) process: Option<Process>,
    pub(crate) cpu: Cpu,
    pub(crate) clock: Clock,
    /// Set if the log contains commits whose data is lost. The next process then rolls the heap
    /// back to the latest checkpoint.
    must_roll_back: bool,
    /// The checkpoint that was created by the latest rollback reported to the oracles.
    restored: CheckpointId,
    /// The bit flip that persists in a checkpoint file or manifest, if any.
    pub(crate) flipped: Option<bit_rot::BitFlip>,
    last_termination: Termination,
    /// The disk's operation count at which the process is killed.
    kill_at_step: Option<u64>,
}

/// The running page server.
pub(crate) struct Process {
    pub(crate) core: Core<SimulatedDisk>,
    /// The shadow replica that only replays the log.
    replica: Option<Replica>,
    /// Connections that have pending output but a full send window.
    blocked: BTreeSet<ConnectionId>,
    pub(crate) tick_at: Option<Time>,
    /// `Some` while a sync is in progress. The inner value is the completion event for the leader,
    /// if the data has already reached the disk.
    syncing: Option<Option<leader::Event>>,
    /// Whether the completion of a background sync is scheduled.
    sync_scheduled: bool,
    /// Whether the completion of a unit of background work is scheduled.
    job_scheduled: bool,
}

impl Process {
    /// Checks that replaying the log reproduces `pages` of the heap.
    pub(crate) fn compare_replica(&self, pages: impl Iterator<Item = PageNumber>) -> Result<()> {
        match &self.replica {
            Some(replica) => replica.check(&self.core, pages),
            None => Ok(()),
        }
    }
}

impl Server {
    pub(crate) fn new(plan: &Plan, clock: Clock) -> Self {
        let mut options = Options::new(plan.leader.heap_bytes, CLUSTER, boot_id(1));
        options.segment_bytes = plan.disk.segment_bytes;
        options.commit_bytes_max = plan.disk.commit_bytes_max;
        options.durability = plan.leader.durability;
        options.keep_checkpoints = plan.disk.checkpoints_kept;
        options.compression = plan.disk.compression;
        Self {
            machine: Machine::new(),
            options,
            process: None,
            cpu: Cpu::default(),
            clock,
            must_roll_back: false,
            restored: CheckpointId(0),
            flipped: None,
            last_termination: Termination::Killed { writing: false },
            kill_at_step: None,
        }
    }

    /// Kills the process after `steps` more disk operations, possibly in the middle of a record.
    pub(crate) fn kill_after(&mut self, steps: u64) {
        if self.process.is_some() && self.kill_at_step.is_none() {
            self.machine.kill_after(steps);
            self.kill_at_step = Some(self.machine.steps() + steps);
        }
    }

    /// Cancels a pending [`kill_after`](Self::kill_after) that has not triggered yet.
    pub(crate) fn cancel_kill(&mut self) {
        if self.kill_at_step.is_some() && !self.is_killed() {
            self.machine.cancel_kill();
            self.kill_at_step = None;
        }
    }

    /// Returns whether a [`kill_after`](Self::kill_after) has triggered.
    fn is_killed(&self) -> bool {
        self.kill_at_step
            .is_some_and(|kill_at_step| self.machine.steps() >= kill_at_step)
    }
}

fn boot_id(count: u128) -> BootId {
    BootId(count.to_le_bytes())
}

fn violation(message: impl std::fmt::Display) -> Violation {
    Violation::new(ORACLE, message)
}

impl World {
    /// Starts a page server from the contents of the disk. Retries later if the disk is full or
    /// failing.
    pub(crate) fn start_leader(&mut self) -> Result<()> {
        if self.server.process.is_some() {
            return Ok(());
        }
        if std::mem::take(&mut self.armed_faults.bit_rot) && self.inject_bit_rot()? {
            return self.start_leader_later();
        }
        let opened = Store::create_or_open(self.server.machine.disk(), self.server.options.clone());
        let mut store = match opened {
            Ok(store) => store,
            Err(StoreError::NoSpace(_)) => return self.start_leader_later(),
            Err(_) if self.disk_fails => return self.start_leader_later(),
            Err(error) => return Err(violation(error)),
        };
        let must_roll_back = std::mem::take(&mut self.server.must_roll_back);
        let pending_rollback = self.armed_faults.rollback.take();
        if (must_roll_back || pending_rollback.is_some())
            && !self.roll_back_store(&mut store, pending_rollback)?
        {
            return self.start_leader_later();
        }
        let Some((core, replica)) = self.recover(store)? else {
            return self.start_leader_later();
        };
        self.server.cpu.process_id += 1;
        self.server.process = Some(Process {
            core,
            replica,
            blocked: BTreeSet::new(),
            tick_at: None,
            syncing: None,
            sync_scheduled: false,
            job_scheduled: false,
        });
        self.check_checkpoints_after_restart()?;
        self.pump_leader()
    }

    fn start_leader_later(&mut self) -> Result<()> {
        self.note_at(Lane::Leader, "cannot start");
        self.stats.cover(CoveragePoint::LeaderCannotStart);
        self.restart_leader();
        Ok(())
    }

    /// Schedules the start of a new leader process.
    fn restart_leader(&mut self) {
        let span = self.rng.around(self.plan.restart_delay);
        self.queue.push(self.now + span, Event::StartLeader);
    }

    /// Ends the leader's process and schedules a restart.
    pub(crate) fn end_leader(&mut self, cause: ExitCause) {
        if self.server.process.is_none() && cause != ExitCause::PowerFailure {
            return;
        }
        self.note_at(Lane::Leader, format_args!("ends: {cause:?}"));
        let writing = self.server.kill_at_step.is_some();
        if cause == ExitCause::PowerFailure {
            use Granularity::{Block, Word};
            let (disk, machine) = (&mut self.disk_rng, &self.server.machine);
            let granularity = disk.pick(&[Block, Word, Word]);
            let percent = disk.pick(&[0, 50, 90, 97, 100]);
            machine.power_failure(granularity, |_, _| disk.chance(percent));
            if self.server.last_termination != Termination::Graceful
                || self.server.process.is_some()
            {
                self.server.last_termination = Termination::PowerFailure;
            }
            let boots = u128::from_le_bytes(self.server.options.boot.0);
            self.server.options.boot = boot_id(boots + 1);
        } else {
            self.server.machine.kill();
            self.server.last_termination = Termination::Killed { writing };
        }
        self.server.kill_at_step = None;
        self.server.cpu.process_id += 1;
        self.server.cpu.heal();
        if self.server.process.take().is_none() {
            return;
        }
        let lossy =
            cause == ExitCause::PowerFailure || (cause == ExitCause::Kill && self.rng.chance(50));
        for connection in self.network.open_connections(Side::Server) {
            self.close(connection, Side::Server, lossy);
        }
        self.end_leader_store();
        self.restart_leader();
    }

    /// Requests a graceful shutdown of the leader.
    pub(crate) fn stop_leader(&mut self) -> Result<()> {
        let shutdown = leader::Event::Message(ConnectionId(u64::MAX), ToLeader::Shutdown);
        self.dispatch_to_leader(shutdown)
    }

    /// Passes an event to the leader and executes the resulting commands.
    pub(crate) fn dispatch_to_leader(&mut self, event: leader::Event) -> Result<()> {
        let now = self.server.clock.read(self.now);
        if let Some(process) = &mut self.server.process {
            process.core.handle(now, event);
            self.pump_leader()?;
        }
        Ok(())
    }

    /// Handles a frame that arrived at the leader.
    pub(crate) fn on_leader_frame(&mut self, connection: ConnectionId, bytes: &[u8]) -> Result<()> {
        let message: ToLeader = frame::decode(bytes).map_err(violation)?;
        if let ToLeader::TeamCheckpoint(tag, request) = &message {
            self.observe_team_request(connection, *tag, request);
        }
        self.dispatch_to_leader(leader::Event::Message(connection, message))
    }

    /// Unblocks a connection of the leader if its send window has space again.
    pub(crate) fn leader_writable(&mut self, connection: ConnectionId) -> Result<()> {
        let has_capacity = self.network.has_capacity(connection);
        if let Some(process) = &mut self.server.process
            && has_capacity
            && process.blocked.remove(&connection)
        {
            process.core.writable(connection);
            self.pump_leader()?;
        }
        Ok(())
    }

    pub(crate) fn tick_leader(&mut self) -> Result<()> {
        let now = self.server.clock.read(self.now);
        let Some(process) = &mut self.server.process else {
            return Ok(());
        };
        if process.tick_at.is_some_and(|tick| tick > self.now) {
            return Ok(()); // A later tick supersedes this one.
        }
        process.tick_at = None;
        process.core.handle(now, leader::Event::Tick);
        memory_bounds::check_leader(process.core.leader(), &self.plan)?;
        self.pump_leader()
    }

    /// Ticks the page server immediately, even if its timer is not due.
    pub(crate) fn tick_leader_now(&mut self) -> Result<()> {
        if let Some(process) = &mut self.server.process {
            process.tick_at = None;
        }
        self.tick_leader()
    }

    /// Runs one event-loop iteration of the page server: executes the leader's commands, sends
    /// batches, and then does background work.
    pub(crate) fn pump_leader(&mut self) -> Result<()> {
        self.drain_outputs()?;
        self.flush_batches()?;
        self.with_core(|core, now| {
            core.maintain(now);
            core.preload();
            Ok(())
        })?;
        if self.reap_leader() {
            return Ok(());
        }
        self.advance_checkpoint()?;
        self.begin_sync()?;
        self.schedule_leader_timers();
        Ok(())
    }

    /// Calls `action` on the page server's core, and ends the process on a fatal error. Returns
    /// `None` if the server is down or the action failed.
    fn with_core<T>(
        &mut self,
        action: impl FnOnce(&mut Core<SimulatedDisk>, Time) -> Result<T, ServerError>,
    ) -> Result<Option<T>> {
        let now = self.server.clock.read(self.now);
        let Some(process) = &mut self.server.process else {
            return Ok(None);
        };
        let done = action(&mut process.core, now);
        let synced = last_durable_commit(&process.core, &self.plan);
        self.oracles.durability.on_sync(synced);
        match done {
            Ok(done) => Ok(Some(done)),
            Err(_) if self.reap_leader() => Ok(None),
            Err(error) => self.fail_leader(error).map(|()| None),
        }
    }

    /// Ends the leader's process if a scheduled kill has triggered. Returns whether the server is
    /// down.
    fn reap_leader(&mut self) -> bool {
        if self.server.is_killed() {
            self.end_leader(ExitCause::Kill);
        }
        self.server.process.is_none()
    }

    /// Schedules the page server's next tick and the completion of its background sync.
    fn schedule_leader_timers(&mut self) {
        let Some(process) = &mut self.server.process else {
            return;
        };
        let timeout = process.core.leader().next_timeout();
        let due = self.server.clock.virtual_time_of(timeout).max(self.now);
        let syncs = process.core.store().is_syncing()
            && !std::mem::replace(&mut process.sync_scheduled, true);
        if process.tick_at.is_none_or(|tick| due < tick) {
            process.tick_at = Some(due);
            self.schedule_timer(due, Lane::Leader, Timer::Tick);
        }
        if syncs {
            let slow = self.armed_faults.slow_sync.take();
            let span = slow.unwrap_or_else(|| self.disk_rng.micros(self.plan.disk.sync_us.clone()));
            self.schedule_timer(self.now + span, Lane::Leader, Timer::BackgroundSynced);
        }
    }

    /// Returns the status of the page server, or `None` if it is down.
    pub(crate) fn status(&self) -> Option<Status> {
        let now = self.server.clock.read(self.now);
        let process = self.server.process.as_ref();
        process.map(|process| process.core.status(now))
    }

    /// Executes all pending outputs of the core.
    fn drain_outputs(&mut self) -> Result<()> {
        while let Some(output) = self.with_core(Core::poll)?.flatten() {
            self.handle_output(output)?;
            if self.reap_leader() {
                break;
            }
        }
        Ok(())
    }

    fn handle_output(&mut self, output: Output) -> Result<()> {
        match output {
            Output::Appended(record) => return self.on_wal_append(&record),
            Output::CheckpointStarted { id, stamp } => {
                self.oracles.durability.on_checkpoint_begin(id);
                let number = stamp.number;
                self.note_at(Lane::Leader, format_args!("begins {id} at {number}"));
            }
            Output::Send {
                connection,
                message,
            } => return self.send_reply(connection, &message),
            Output::SendStatus { connection } => {
                let status = self.status().unwrap_or_default();
                return self.send_reply(connection, &ToStation::Status(Box::new(status)));
            }
            Output::Close { connection } => self.close(connection, Side::Server, false),
            Output::Shutdown { .. } => return self.shut_down_leader(),
            Output::RollBack => {
                self.stats.cover(CoveragePoint::ObservedCommitsLost);
                self.end_leader(ExitCause::Exit);
            }
            Output::CommitsDiscarded { incarnation, first } => {
                self.on_commits_lost(incarnation, first)
            }
            Output::SendServer { .. }
            | Output::BecameLeader(_)
            | Output::Restart
            | Output::FetchSnapshot(_) => {
                unreachable!("there are no other page servers here")
            }
        }
        Ok(())
    }

    /// Checks and sends a message other than a batch.
    fn send_reply(&mut self, connection: ConnectionId, message: &ToStation) -> Result<()> {
        match message {
            ToStation::Welcome(welcome) => {
                let (durability, model) = (&self.oracles.durability, &self.oracles.model);
                durability.check_visible(model, self.plan.leader.durability, welcome.through)?;
            }
            ToStation::Checkpointed(Ok(latest)) => {
                let requested_at = self.rogue_clients.checkpoint_requested_at(connection);
                require!(
                    requested_at.is_none_or(|number| number.0 <= latest.commit),
                    "a checkpoint requested at {requested_at:?} only covers commit {}",
                    latest.commit
                );
            }
            ToStation::TeamCheckpoint(response) => {
                self.check_team_response(connection, response)?
            }
            ToStation::StoreOrders(orders) => self.check_orders(connection, orders)?,
            _ => {}
        }
        self.rogue_clients.on_reply(connection, message);
        self.send(connection, Side::Client, message);
        Ok(())
    }

    /// Shuts the page server down gracefully, with a final checkpoint and a clean-shutdown record.
    fn shut_down_leader(&mut self) -> Result<()> {
        let now = self.server.clock.read(self.now);
        while let Some(process) = &mut self.server.process
            && process.core.poll_final_checkpoint(now)
        {
            self.drain_outputs()?;
            self.advance_checkpoint()?;
        }
        let Some(process) = self.server.process.take() else {
            return Ok(());
        };
        let closed = process.core.close(now);
        self.note_at(Lane::Leader, format_args!("shuts down: {closed:?}"));
        for connection in self.network.open_connections(Side::Server) {
            self.close(connection, Side::Server, false);
        }
        self.server.cpu.process_id += 1;
        self.server.machine.kill();
        self.server.last_termination = match closed {
            Ok(()) if self.server.kill_at_step.is_none() => Termination::Graceful,
            _ => Termination::Killed { writing: true },
        };
        self.server.kill_at_step = None;
        self.restart_leader();
        Ok(())
    }

    /// Sends batches until none is pending or the send windows are full.
    fn flush_batches(&mut self) -> Result<()> {
        let now = self.server.clock.read(self.now);
        for _ in 0..FLUSHES_MAX {
            let Some(process) = &mut self.server.process else {
                return Ok(());
            };
            let (network, stats, blocked) = (&self.network, &mut self.stats, &mut process.blocked);
            let batch = process.core.batch(now, |connection| {
                let has_capacity = network.has_capacity(connection);
                if !has_capacity {
                    blocked.insert(connection);
                    stats.cover(CoveragePoint::WindowFull);
                }
                has_capacity
            });
            let Some((connection, message)) = batch else {
                return Ok(());
            };
            self.check_batch(&message)?;
            if !self.drop_commit_reply(connection, &message) {
                self.send(connection, Side::Client, &message);
            }
        }
        fail!("livelock: the leader keeps sending batches without time advancing")
    }
}
