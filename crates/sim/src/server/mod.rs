//! The leader's machine: its disk, and the process that drives the core of the real page server.
//!
//! ```text
//!   none --start--> replay --> lead --> leading --+--> killed, power cut, stopped in order
//!    ^                |             | no room           |
//!    +---- later -----+-------------+-------------------+
//! ```

mod checkpoint;
mod decay;
mod go_back;
mod log;
mod recovery;
mod revealed;

use std::collections::BTreeSet;
use std::sync::Arc;

use plurix_protocol::leader::{self, Leader};
use plurix_protocol::{ConnectionId, Span, Time};
use plurix_server::ServerError;
use plurix_server::core::{Core, Output};
use plurix_store::simulated::{Granularity, Machine, SimulatedDisk};
use plurix_store::{BootId, OpenError, Options, Store};
use plurix_wire::message::recovery_line::LineAnswer;
use plurix_wire::message::{Status, ToLeader, ToStation};
use plurix_wire::{CheckpointId, ClusterId, PageBytes, PageNumber, frame};

use crate::clock::Clock;
use crate::nemesis::Pace;
use crate::network::Side;
use crate::oracle::durability::Loss;
use crate::oracle::replica::Replica;
use crate::oracle::{Violation, bounds, demand};
use crate::plan::Plan;
use crate::queue::{Due, Event};
use crate::scale::Input;
use crate::tally::Mark;
use crate::trace::{Kind, Lane};
use crate::world::World;
use recovery::durable;

const ORACLE: &str = "page server";
/// The only cluster there is.
pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);
/// More batches than this at one moment mean that the leader never comes to rest.
const FLUSHES_MAX: u32 = 50_000;

/// How the leader's process ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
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
    pub(crate) life: u64,
    pub(crate) frozen_until: Time,
    pub(crate) pace: Pace,
    pub(crate) clock: Clock,
    /// The next sync takes so long.
    pub(crate) slow_sync: Option<Span>,
    /// The next process takes the heap back to a checkpoint, which this number chooses.
    pub(crate) goes_back: Option<u64>,
    /// The log goes on with commits whose bytes are lost: the next process takes the heap back to the newest
    /// checkpoint.
    lacks_bytes: bool,
    /// The newest checkpoint that repeats an earlier one, as far as is known.
    restored: CheckpointId,
    /// Bits have flipped when the next process starts.
    pub(crate) decays: bool,
    /// What has flipped in an image or manifest.
    pub(crate) flipped: Option<decay::Flipped>,
    loss: Loss,
    /// How often the disk had been used when it will let go of its process.
    doom: Option<u64>,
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
    sync_is_due: bool,
    /// The disk will have done a piece of work.
    job_is_due: bool,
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
            Some(replica) => replica.judge(&self.core, pages),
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
        options.checkpoints_kept = plan.disk.checkpoints_kept;
        options.compression = plan.disk.compression;
        Self {
            machine: Machine::new(),
            options,
            process: None,
            life: 0,
            frozen_until: Time(0),
            pace: Pace::default(),
            clock,
            slow_sync: None,
            goes_back: None,
            lacks_bytes: false,
            restored: CheckpointId(0),
            decays: false,
            flipped: None,
            loss: Loss::Killed { writing: false },
            doom: None,
        }
    }

    /// Ends the process after so many more uses of the disk, be it in the middle of a record.
    pub(crate) fn die_after(&mut self, steps: u64) {
        if self.process.is_some() && self.doom.is_none() {
            self.machine.kill_after(steps);
            self.doom = Some(self.machine.steps() + steps);
        }
    }

    /// Takes back what [`die_after`](Self::die_after) ordered, if it has not come to pass.
    pub(crate) fn live_on(&mut self) {
        if self.doom.is_some() && !self.is_dead() {
            self.machine.live_on();
            self.doom = None;
        }
    }

    /// Whether the process has used up what [`die_after`](Self::die_after) left it.
    fn is_dead(&self) -> bool {
        self.doom.is_some_and(|doom| self.machine.steps() >= doom)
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

fn broken(what: impl std::fmt::Display) -> Violation {
    Violation::new(ORACLE, what)
}

impl World {
    /// Starts a page server on what is on the disk; tries again later if the disk is full.
    pub(crate) fn start_leader(&mut self) -> Result<(), Violation> {
        if self.server.process.is_some() {
            return Ok(());
        }
        if std::mem::take(&mut self.server.decays) && self.decay()? {
            return self.start_leader_later();
        }
        let opened = Store::create_or_open(self.server.machine.disk(), self.server.options.clone());
        let mut store = match opened {
            Ok(store) => store,
            Err(OpenError::NoSpace { .. }) => return self.start_leader_later(),
            Err(_) if self.disk_fails => return self.start_leader_later(),
            Err(error) => return Err(broken(error)),
        };
        let lacks_bytes = std::mem::take(&mut self.server.lacks_bytes);
        let goes_back = self.server.goes_back.take();
        if (lacks_bytes || goes_back.is_some()) && !self.take_back(&mut store, goes_back)? {
            return self.start_leader_later();
        }
        let Some((core, replica)) = self.recover(store)? else {
            return self.start_leader_later();
        };
        self.server.life += 1;
        self.server.process = Some(Process {
            core,
            replica,
            blocked: BTreeSet::new(),
            tick_at: None,
            syncing: None,
            sync_is_due: false,
            job_is_due: false,
        });
        self.lines_restarted()?;
        self.pump_leader()
    }

    fn start_leader_later(&mut self) -> Result<(), Violation> {
        self.remark(Lane::Leader, format_args!("cannot start"));
        self.tally.mark(Mark::LeaderCannotStart);
        self.restart_leader();
        Ok(())
    }

    /// Another process is started later.
    fn restart_leader(&mut self) {
        let span = self.chance.around(self.plan.absence);
        self.queue.push(self.now + span, Event::StartLeader);
    }

    /// Ends the leader's process; another one is started later.
    pub(crate) fn end_leader(&mut self, end: End) {
        if self.server.process.is_none() && end != End::PowerCut {
            return;
        }
        self.tell(Kind::Ended(Lane::Leader), format_args!(": {end:?}"));
        self.tally.leader_ends += 1;
        let writing = self.server.doom.is_some();
        if end == End::PowerCut {
            let granularity =
                self.disk
                    .pick(&[Granularity::Block, Granularity::Word, Granularity::Word]);
            let percent = self.disk.pick(&[0, 50, 90, 97, 100]);
            let disk = &mut self.disk;
            self.server
                .machine
                .power_cut(granularity, |_, _| disk.chance(percent));
            if self.server.loss != Loss::None || self.server.process.is_some() {
                self.server.loss = Loss::PowerCut;
            }
            self.server.reboot();
        } else {
            self.server.machine.kill();
            self.server.loss = Loss::Killed { writing };
        }
        self.server.doom = None;
        self.server.life += 1;
        self.server.frozen_until = Time(0);
        self.server.pace = Pace::default();
        if self.server.process.take().is_none() {
            return;
        }
        let lossy = end == End::PowerCut || (end == End::Kill && self.chance.chance(50));
        for connection in self.network.open(Side::Server) {
            self.close(connection, Side::Server, lossy);
        }
        self.restart_leader();
    }

    /// Asks the leader to end in order.
    pub(crate) fn stop_leader(&mut self) -> Result<(), Violation> {
        let connection = ConnectionId(u64::MAX);
        let message = ToLeader::Shutdown;
        self.tell_leader(leader::Event::Message(connection, message))
    }

    /// Hands an event to the leader and carries out what it wants.
    pub(crate) fn tell_leader(&mut self, event: leader::Event) -> Result<(), Violation> {
        let now = self.server.clock.at(self.now);
        if let Some(process) = &mut self.server.process {
            process.core.handle(now, event);
            self.pump_leader()?;
        }
        Ok(())
    }

    /// A frame has arrived at the leader's end.
    pub(crate) fn leader_receives(
        &mut self,
        connection: ConnectionId,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        let message: ToLeader = frame::decode(bytes).map_err(broken)?;
        self.note_requester(connection, &message);
        self.note_offer(connection, &message);
        self.note_names(&message)?;
        if let Some(meter) = &mut self.meter {
            let now = self.server.clock.at(self.now);
            meter.took(now, Input::Frame(connection, bytes.to_vec()));
        }
        self.tell_leader(leader::Event::Message(connection, message))
    }

    /// The leader's end of a connection can take more.
    pub(crate) fn leader_writable(&mut self, connection: ConnectionId) -> Result<(), Violation> {
        let room = self.network.has_room(connection);
        if let Some(process) = &mut self.server.process
            && room
            && process.blocked.remove(&connection)
        {
            process.core.writable(connection);
            self.pump_leader()?;
        }
        Ok(())
    }

    pub(crate) fn leader_tick(&mut self) -> Result<(), Violation> {
        let now = self.server.clock.at(self.now);
        let Some(process) = &mut self.server.process else {
            return Ok(());
        };
        if process.tick_at.is_some_and(|tick| tick > self.now) {
            return Ok(()); // Another one was scheduled since.
        }
        process.tick_at = None;
        if let Some(meter) = &mut self.meter {
            meter.took(now, Input::Tick);
        }
        process.core.handle(now, leader::Event::Tick);
        bounds::leader(process.leader(), &self.plan)?;
        self.pump_leader()
    }

    /// The page server does what is due by now.
    pub(crate) fn leader_ticks_now(&mut self) -> Result<(), Violation> {
        if let Some(process) = &mut self.server.process {
            process.tick_at = None;
        }
        self.leader_tick()
    }

    /// One turn of the page server: what its leader wants, then what can be sent, and then what nobody waits
    /// for.
    pub(crate) fn pump_leader(&mut self) -> Result<(), Violation> {
        self.carry_out()?;
        self.flush()?;
        self.drive(|core, now| {
            core.maintain(now);
            core.preload();
            Ok(())
        })?;
        if self.has_died() {
            return Ok(());
        }
        self.go_on_with_checkpoint()?;
        self.sync_later()?;
        self.schedule();
        Ok(())
    }

    /// Has the page server do something, and ends it if it cannot go on then.
    fn drive<T>(
        &mut self,
        act: impl FnOnce(&mut Core<SimulatedDisk>, Time) -> Result<T, ServerError>,
    ) -> Result<Option<T>, Violation> {
        let now = self.server.clock.at(self.now);
        let Some(process) = &mut self.server.process else {
            return Ok(None);
        };
        let done = act(&mut process.core, now);
        let synced = durable(&process.core, self.plan.keeps());
        self.oracles.durability.synced(synced);
        match done {
            Ok(done) => Ok(Some(done)),
            Err(_) if self.has_died() => Ok(None),
            Err(error) => self.fail_leader(error).map(|()| None),
        }
    }

    /// Whether the page server has ended, be it just now in the middle of what it did.
    fn has_died(&mut self) -> bool {
        if self.server.is_dead() {
            self.end_leader(End::Kill);
        }
        self.server.process.is_none()
    }

    /// When the page server goes on by itself.
    fn schedule(&mut self) {
        let Some(process) = &mut self.server.process else {
            return;
        };
        let next = self.server.clock.when(process.core.leader().next_timeout());
        let due = next.max(self.now);
        let syncs =
            process.core.store().is_syncing() && !std::mem::replace(&mut process.sync_is_due, true);
        if process.tick_at.is_none_or(|tick| due < tick) {
            process.tick_at = Some(due);
            self.schedule_due(due, Lane::Leader, Due::Tick);
        }
        if syncs {
            let slow = self.server.slow_sync.take();
            let span = slow.unwrap_or_else(|| self.disk.micros(self.plan.disk.sync_us.clone()));
            self.schedule_due(self.now + span, Lane::Leader, Due::SyncedAside);
        }
    }

    /// What the page server says of itself, if there is one.
    pub(crate) fn status(&self) -> Option<Status> {
        let now = self.server.clock.at(self.now);
        let process = self.server.process.as_ref();
        process.map(|process| process.core.status(now))
    }

    /// Carries out the leader's commands.
    fn carry_out(&mut self) -> Result<(), Violation> {
        while let Some(output) = self.drive(Core::poll)?.flatten() {
            self.take(output)?;
            if self.has_died() {
                break;
            }
        }
        Ok(())
    }

    fn take(&mut self, output: Output) -> Result<(), Violation> {
        match output {
            Output::Appended(record) => return self.appended(&record),
            Output::CheckpointBegun { id, cut } => {
                self.oracles.durability.cut(id);
                self.remark(Lane::Leader, format_args!("begins {id} at {}", cut.number));
            }
            Output::Send {
                connection,
                message,
            } => return self.say(connection, &message),
            Output::SendStatus { connection } => {
                let status = self.status().unwrap_or_default();
                return self.say(connection, &ToStation::Status(Box::new(status)));
            }
            Output::Close { connection } => self.close(connection, Side::Server, false),
            Output::Shutdown { .. } => return self.end_in_order(),
            Output::GoBack => {
                self.tally.mark(Mark::LostWithOthers);
                self.end_leader(End::Exit);
            }
            Output::Undone { life, first } => self.undone(life, first),
            Output::SendServer { .. } | Output::Leads(_) | Output::Restart | Output::Copy(_) => {
                unreachable!("there are no other page servers here")
            }
        }
        Ok(())
    }

    /// Sends what is no batch.
    fn say(&mut self, connection: ConnectionId, message: &ToStation) -> Result<(), Violation> {
        if let ToStation::RecoveryLine(answer) = message {
            self.check_answer(connection, answer)?;
        }
        match message {
            ToStation::Welcome(welcome) => {
                let (durability, model) = (&self.oracles.durability, &self.oracles.model);
                durability.revealed(model, self.plan.leader.durability, welcome.through)?;
            }
            ToStation::Checkpointed(Ok(newest)) => {
                let asked_at = self.strangers.asked_at(connection);
                demand!(
                    asked_at.is_none_or(|number| number.0 <= newest.commit),
                    "who asked for a checkpoint at {asked_at:?} was told of one of {}",
                    newest.commit
                );
            }
            ToStation::RecoveryLine(LineAnswer::Taken(number)) => {
                self.line_taken(connection, *number)?;
            }
            _ => {}
        }
        self.strangers.told(connection, message);
        self.send(connection, Side::Client, message);
        Ok(())
    }

    /// The page server takes a last checkpoint, marks its log, and ends.
    fn end_in_order(&mut self) -> Result<(), Violation> {
        let now = self.server.clock.at(self.now);
        while let Some(process) = &mut self.server.process
            && process.core.has_checkpoint_before_end(now)
        {
            self.carry_out()?;
            self.go_on_with_checkpoint()?;
        }
        let Some(process) = self.server.process.take() else {
            return Ok(());
        };
        let closed = process.core.close(now);
        let clean = if closed.is_ok() { "" } else { ", not" };
        let text = format_args!("{clean} in order");
        self.tell(Kind::Ended(Lane::Leader), text);
        for connection in self.network.open(Side::Server) {
            self.close(connection, Side::Server, false);
        }
        self.server.life += 1;
        self.server.machine.kill();
        self.server.loss = match closed {
            Ok(()) if self.server.doom.is_none() => Loss::None,
            _ => Loss::Killed { writing: true },
        };
        self.server.doom = None;
        self.restart_leader();
        Ok(())
    }

    /// Sends batches as far as the windows of the connections reach.
    fn flush(&mut self) -> Result<(), Violation> {
        let now = self.server.clock.at(self.now);
        for _ in 0..FLUSHES_MAX {
            let Some(process) = &mut self.server.process else {
                return Ok(());
            };
            let (network, tally, blocked) = (&self.network, &mut self.tally, &mut process.blocked);
            let batch = process.core.batch(now, |connection| {
                let has_room = network.has_room(connection);
                if !has_room {
                    blocked.insert(connection);
                    tally.mark(Mark::WindowFull);
                }
                has_room
            });
            let Some((connection, message)) = batch else {
                return Ok(());
            };
            self.reveal(&message)?;
            if let Some(meter) = &mut self.meter {
                meter.told(&message);
            }
            if !self.loses_answer(connection, &message) {
                self.send(connection, Side::Client, &message);
            }
        }
        Err(broken("the leader has ever more to send at one moment"))
    }
}
