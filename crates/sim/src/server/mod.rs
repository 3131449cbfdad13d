//! The leader's machine: its disk, and the process that drives the core of the real page server.
//!
//! ```text
//!   none --start--> replay --> lead --> leading --+--> killed, power cut, stopped in order
//!    ^                |             | no room           |
//!    +---- later -----+-------------+-------------------+
//! ```

mod batch_checks;
mod bit_rot;
mod checkpoint;
mod recovery;
mod rollback;
mod wal;

use std::collections::BTreeSet;
use std::sync::Arc;

use plurix_protocol::leader::{self, Leader};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_server::ServerError;
use plurix_server::core::{Core, Output};
use plurix_store::simulated::{Granularity, Machine, SimulatedDisk};
use plurix_store::{BootId, OpenError, Options, Store};
use plurix_wire::message::team_checkpoint::TeamCheckpointResponse;
use plurix_wire::message::{Status, ToLeader, ToStation};
use plurix_wire::{CheckpointId, ClusterId, PageBytes, PageNumber, frame};

use crate::clock::Clock;
use crate::event_queue::{Event, Timer};
use crate::nemesis::Slowdown;
use crate::network::Side;
use crate::oracle::durability::Termination;
use crate::oracle::replica::Replica;
use crate::oracle::{Violation, demand, memory_bounds};
use crate::plan::Plan;
use crate::scale::Input;
use crate::stats::CoveragePoint;
use crate::trace::{EntryKind, Lane};
use crate::world::World;
use recovery::last_durable_commit;

const ORACLE: &str = "page server";
/// The only cluster there is.
pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
/// More batches than this at one moment mean that the leader never comes to rest.
const FLUSHES_MAX: u32 = 50_000;

/// How the leader's process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExitCause {
    Kill,
    PowerCut,
    /// It ended by itself: in order, or because its disk failed.
    Exit,
}

/// The leader's machine.
pub(crate) struct Server {
    pub(crate) machine: Machine,
    options: Options,
    pub(crate) process: Option<Process>,
    /// Counts processes, to tell a dead one's events.
    pub(crate) process_id: u64,
    pub(crate) frozen_until: Time,
    pub(crate) slowdown: Slowdown,
    pub(crate) clock: Clock,
    /// The next sync takes so long.
    pub(crate) slow_sync: Option<Span>,
    /// The next process takes the heap back to a checkpoint, which this number chooses.
    pub(crate) pending_rollback: Option<u64>,
    /// The log goes on with commits whose bytes are lost: the next process takes the heap back to the newest
    /// checkpoint.
    must_roll_back: bool,
    /// The newest checkpoint that repeats an earlier one, as far as is known.
    restored: CheckpointId,
    /// Bits have flipped when the next process starts.
    pub(crate) pending_bit_rot: bool,
    /// What has flipped in an image or manifest.
    pub(crate) flipped: Option<bit_rot::BitFlip>,
    last_termination: Termination,
    /// How often the disk had been used when it will let go of its process.
    kill_at_step: Option<u64>,
}

/// The running page server.
pub(crate) struct Process {
    core: Core<SimulatedDisk>,
    /// Who reads the log alone.
    replica: Option<Replica>,
    /// Connections whose window was full when there was something to send.
    blocked: BTreeSet<ConnectionId>,
    pub(crate) tick_at: Option<Time>,
    /// A sync is under way. If it has reached the disk already, that is what the leader will hear of it.
    syncing: Option<Option<leader::Event>>,
    /// A sync in the background will have ended.
    sync_scheduled: bool,
    /// The disk will have done a piece of work.
    job_scheduled: bool,
}

impl Process {
    pub(crate) fn leader(&self) -> &Leader {
        self.core.leader()
    }

    pub(crate) fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        self.core.page(page)
    }

    /// Judges whether the log says all that there is in the heap.
    pub(crate) fn compare_replica(
        &self,
        pages: impl Iterator<Item = PageNumber>,
    ) -> Result<(), Violation> {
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
            process_id: 0,
            frozen_until: Time(0),
            slowdown: Slowdown::default(),
            clock,
            slow_sync: None,
            pending_rollback: None,
            must_roll_back: false,
            restored: CheckpointId(0),
            pending_bit_rot: false,
            flipped: None,
            last_termination: Termination::Killed { writing: false },
            kill_at_step: None,
        }
    }

    /// Ends the process after so many more uses of the disk, be it in the middle of a record.
    pub(crate) fn kill_after(&mut self, steps: u64) {
        if self.process.is_some() && self.kill_at_step.is_none() {
            self.machine.kill_after(steps);
            self.kill_at_step = Some(self.machine.steps() + steps);
        }
    }

    /// Takes back what [`kill_after`](Self::kill_after) ordered, if it has not come to pass.
    pub(crate) fn cancel_kill(&mut self) {
        if self.kill_at_step.is_some() && !self.is_killed() {
            self.machine.cancel_kill();
            self.kill_at_step = None;
        }
    }

    /// Whether the process has used up what [`kill_after`](Self::kill_after) left it.
    fn is_killed(&self) -> bool {
        self.kill_at_step
            .is_some_and(|kill_at_step| self.machine.steps() >= kill_at_step)
    }

    fn reboot(&mut self) {
        let count = u64::from_le_bytes(self.options.boot.0[..8].try_into().expect("eight bytes"));
        self.options.boot = boot_id(count + 1);
    }
}

fn boot_id(count: u64) -> BootId {
    let mut id = [0; 16];
    id[..8].copy_from_slice(&count.to_le_bytes());
    BootId(id)
}

fn violation(message: impl std::fmt::Display) -> Violation {
    Violation::new(ORACLE, message)
}

impl World {
    /// Starts a page server on what is on the disk; tries again later if the disk is full.
    pub(crate) fn start_leader(&mut self) -> Result<(), Violation> {
        if self.server.process.is_some() {
            return Ok(());
        }
        if std::mem::take(&mut self.server.pending_bit_rot) && self.inject_bit_rot()? {
            return self.start_leader_later();
        }
        let opened = Store::create_or_open(self.server.machine.disk(), self.server.options.clone());
        let mut store = match opened {
            Ok(store) => store,
            Err(OpenError::NoSpace { .. }) => return self.start_leader_later(),
            Err(_) if self.disk_fails => return self.start_leader_later(),
            Err(error) => return Err(violation(error)),
        };
        let must_roll_back = std::mem::take(&mut self.server.must_roll_back);
        let pending_rollback = self.server.pending_rollback.take();
        if (must_roll_back || pending_rollback.is_some())
            && !self.roll_back_store(&mut store, pending_rollback)?
        {
            return self.start_leader_later();
        }
        let Some((core, replica)) = self.recover(store)? else {
            return self.start_leader_later();
        };
        self.server.process_id += 1;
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

    fn start_leader_later(&mut self) -> Result<(), Violation> {
        self.note_at(Lane::Leader, format_args!("cannot start"));
        self.stats.cover(CoveragePoint::LeaderCannotStart);
        self.restart_leader();
        Ok(())
    }

    /// Another process is started later.
    fn restart_leader(&mut self) {
        let span = self.rng.around(self.plan.restart_delay);
        self.queue.push(self.now + span, Event::StartLeader);
    }

    /// Ends the leader's process; another one is started later.
    pub(crate) fn end_leader(&mut self, cause: ExitCause) {
        if self.server.process.is_none() && cause != ExitCause::PowerCut {
            return;
        }
        self.record(EntryKind::Ended(Lane::Leader), format_args!(": {cause:?}"));
        self.stats.leader_exits += 1;
        let writing = self.server.kill_at_step.is_some();
        if cause == ExitCause::PowerCut {
            let granularity =
                self.disk_rng
                    .pick(&[Granularity::Block, Granularity::Word, Granularity::Word]);
            let percent = self.disk_rng.pick(&[0, 50, 90, 97, 100]);
            let disk = &mut self.disk_rng;
            self.server
                .machine
                .power_cut(granularity, |_, _| disk.chance(percent));
            if self.server.last_termination != Termination::Graceful
                || self.server.process.is_some()
            {
                self.server.last_termination = Termination::PowerCut;
            }
            self.server.reboot();
        } else {
            self.server.machine.kill();
            self.server.last_termination = Termination::Killed { writing };
        }
        self.server.kill_at_step = None;
        self.server.process_id += 1;
        self.server.frozen_until = Time(0);
        self.server.slowdown = Slowdown::default();
        if self.server.process.take().is_none() {
            return;
        }
        let lossy =
            cause == ExitCause::PowerCut || (cause == ExitCause::Kill && self.rng.chance(50));
        for connection in self.network.open_connections(Side::Server) {
            self.close(connection, Side::Server, lossy);
        }
        self.restart_leader();
    }

    /// Asks the leader to end in order.
    pub(crate) fn stop_leader(&mut self) -> Result<(), Violation> {
        let connection = ConnectionId(u64::MAX);
        let message = ToLeader::Shutdown;
        self.dispatch_to_leader(leader::Event::Message(connection, message))
    }

    /// Hands an event to the leader and carries out what it wants.
    pub(crate) fn dispatch_to_leader(&mut self, event: leader::Event) -> Result<(), Violation> {
        let now = self.server.clock.read(self.now);
        if let Some(process) = &mut self.server.process {
            process.core.handle(now, event);
            self.pump_leader()?;
        }
        Ok(())
    }

    /// A frame has arrived at the leader's end.
    pub(crate) fn on_leader_frame(
        &mut self,
        connection: ConnectionId,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        let message: ToLeader = frame::decode(bytes).map_err(violation)?;
        self.observe_requester(connection, &message);
        self.observe_shard_header(connection, &message);
        self.observe_digests(&message)?;
        if let Some(meter) = &mut self.meter {
            let now = self.server.clock.read(self.now);
            meter.on_leader_input(now, Input::Frame(connection, bytes.to_vec()));
        }
        self.dispatch_to_leader(leader::Event::Message(connection, message))
    }

    /// The leader's end of a connection can take more.
    pub(crate) fn leader_writable(&mut self, connection: ConnectionId) -> Result<(), Violation> {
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

    pub(crate) fn tick_leader(&mut self) -> Result<(), Violation> {
        let now = self.server.clock.read(self.now);
        let Some(process) = &mut self.server.process else {
            return Ok(());
        };
        if process.tick_at.is_some_and(|tick| tick > self.now) {
            return Ok(()); // Another one was scheduled since.
        }
        process.tick_at = None;
        if let Some(meter) = &mut self.meter {
            meter.on_leader_input(now, Input::Tick);
        }
        process.core.handle(now, leader::Event::Tick);
        memory_bounds::check_leader(process.leader(), &self.plan)?;
        self.pump_leader()
    }

    /// The page server does what is due by now.
    pub(crate) fn tick_leader_now(&mut self) -> Result<(), Violation> {
        if let Some(process) = &mut self.server.process {
            process.tick_at = None;
        }
        self.tick_leader()
    }

    /// One turn of the page server: what its leader wants, then what can be sent, and then what nobody waits
    /// for.
    pub(crate) fn pump_leader(&mut self) -> Result<(), Violation> {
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

    /// Has the page server do something, and ends it if it cannot go on then.
    fn with_core<T>(
        &mut self,
        action: impl FnOnce(&mut Core<SimulatedDisk>, Time) -> Result<T, ServerError>,
    ) -> Result<Option<T>, Violation> {
        let now = self.server.clock.read(self.now);
        let Some(process) = &mut self.server.process else {
            return Ok(None);
        };
        let done = action(&mut process.core, now);
        let synced = last_durable_commit(&process.core, self.plan.is_invalidate_mode());
        self.oracles.durability.on_sync(synced);
        match done {
            Ok(done) => Ok(Some(done)),
            Err(_) if self.reap_leader() => Ok(None),
            Err(error) => self.fail_leader(error).map(|()| None),
        }
    }

    /// Whether the page server has ended, be it just now in the middle of what it did.
    fn reap_leader(&mut self) -> bool {
        if self.server.is_killed() {
            self.end_leader(ExitCause::Kill);
        }
        self.server.process.is_none()
    }

    /// When the page server goes on by itself.
    fn schedule_leader_timers(&mut self) {
        let Some(process) = &mut self.server.process else {
            return;
        };
        let next = self
            .server
            .clock
            .virtual_time_of(process.core.leader().next_timeout());
        let due = next.max(self.now);
        let syncs = process.core.store().is_syncing()
            && !std::mem::replace(&mut process.sync_scheduled, true);
        if process.tick_at.is_none_or(|tick| due < tick) {
            process.tick_at = Some(due);
            self.schedule_timer(due, Lane::Leader, Timer::Tick);
        }
        if syncs {
            let slow = self.server.slow_sync.take();
            let span = slow.unwrap_or_else(|| self.disk_rng.micros(self.plan.disk.sync_us.clone()));
            self.schedule_timer(self.now + span, Lane::Leader, Timer::BackgroundSynced);
        }
    }

    /// What the page server says of itself, if there is one.
    pub(crate) fn status(&self) -> Option<Status> {
        let now = self.server.clock.read(self.now);
        let process = self.server.process.as_ref();
        process.map(|process| process.core.status(now))
    }

    /// Carries out the leader's commands.
    fn drain_outputs(&mut self) -> Result<(), Violation> {
        while let Some(output) = self.with_core(Core::poll)?.flatten() {
            self.handle_output(output)?;
            if self.reap_leader() {
                break;
            }
        }
        Ok(())
    }

    fn handle_output(&mut self, output: Output) -> Result<(), Violation> {
        match output {
            Output::Appended(record) => return self.on_wal_append(&record),
            Output::CheckpointStarted {
                id,
                stamp: position,
            } => {
                self.oracles.durability.on_checkpoint_begin(id);
                self.note_at(
                    Lane::Leader,
                    format_args!("begins {id} at {}", position.number),
                );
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

    /// Sends what is no batch.
    fn send_reply(
        &mut self,
        connection: ConnectionId,
        message: &ToStation,
    ) -> Result<(), Violation> {
        if let ToStation::TeamCheckpoint(response) = message {
            self.check_fencing(connection, response)?;
        }
        match message {
            ToStation::Welcome(welcome) => {
                let (durability, model) = (&self.oracles.durability, &self.oracles.model);
                durability.check_visible(model, self.plan.leader.durability, welcome.through)?;
            }
            ToStation::Checkpointed(Ok(newest)) => {
                let requested_at = self.rogue_clients.checkpoint_requested_at(connection);
                demand!(
                    requested_at.is_none_or(|number| number.0 <= newest.commit),
                    "who asked for a checkpoint at {requested_at:?} was told of one of {}",
                    newest.commit
                );
            }
            ToStation::TeamCheckpoint(TeamCheckpointResponse::Committed(number)) => {
                self.on_team_checkpoint_committed(connection, *number)?;
            }
            _ => {}
        }
        self.rogue_clients.on_reply(connection, message);
        self.send(connection, Side::Client, message);
        Ok(())
    }

    /// The page server takes a last checkpoint, marks its log, and ends.
    fn shut_down_leader(&mut self) -> Result<(), Violation> {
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
        let clean = if closed.is_ok() { "" } else { ", not" };
        let text = format_args!("{clean} in order");
        self.record(EntryKind::Ended(Lane::Leader), text);
        for connection in self.network.open_connections(Side::Server) {
            self.close(connection, Side::Server, false);
        }
        self.server.process_id += 1;
        self.server.machine.kill();
        self.server.last_termination = match closed {
            Ok(()) if self.server.kill_at_step.is_none() => Termination::Graceful,
            _ => Termination::Killed { writing: true },
        };
        self.server.kill_at_step = None;
        self.restart_leader();
        Ok(())
    }

    /// Sends batches as far as the windows of the connections reach.
    fn flush_batches(&mut self) -> Result<(), Violation> {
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
            if let Some(meter) = &mut self.meter {
                meter.on_message_to_station(&message);
            }
            if !self.drop_commit_reply(connection, &message) {
                self.send(connection, Side::Client, &message);
            }
        }
        Err(violation("the leader has ever more to send at one moment"))
    }
}
