//! A page server without sockets, clock and threads: the leader, its store, and what is done with each of the
//! leader's commands. The simulator drives the same code on a disk in memory.
//!
//! ```text
//!  open ─► replay ─► lead ─► handle(event) ─► Leader ─► poll ─┬─► Store: log, checkpoints, syncs
//!                              ▲                              └─► Output: for the driver
//!                              └── sync, while awaits_log
//!                            batch: to whom it concerns, once all commands are carried out
//!                            maintain, go_on_with_checkpoint, preload: what nobody waits for
//! ```
//!
//! Each call does one thing, so that a driver can look at everything that leaves, and a simulated machine can
//! die anywhere.
//!
//! **Invariant**: after a page that cannot be read nothing leaves any more.

mod replicated;
mod turns;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use plurix_protocol::leader::{Command, Event, Leader, ReplayError, Settings};
use plurix_protocol::replication::Replica;
use plurix_protocol::{ConnectionId, Time};
use plurix_store::{
    AppendError, Checkpoint, CheckpointError, Cut, Disk, Outlook, Pressure, Recovered, Space,
    Store, StoredPages,
};
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::{Status, ToStation};
use plurix_wire::record::{Body, Record, Stamp};
use plurix_wire::servers::Servers;
use plurix_wire::{
    CheckpointId, CheckpointStrategy, CommitNumber, Durability, Generation, Incarnation,
    PAGE_BYTES, PageBytes, PageNumber, ServerId, Term,
};

use crate::{ServerError, recovery};
pub use replicated::Own;
use turns::Turns;

/// What is left for the driver, or what it may want to know.
#[derive(Debug)]
pub enum Output {
    /// The log has this record now.
    Appended(Record),
    /// A checkpoint of all up to the last record has begun.
    CheckpointBegun {
        /// Its number.
        id: CheckpointId,
        /// The stamp of the last record in it.
        cut: Stamp,
    },
    /// Send this.
    Send {
        /// To whom.
        connection: ConnectionId,
        /// What.
        message: ToStation,
    },
    /// Reply with [`Core::status`], completed by what only the driver knows.
    SendStatus {
        /// To whom.
        connection: ConnectionId,
    },
    /// Send what was queued, then close.
    Close {
        /// Which.
        connection: ConnectionId,
    },
    /// End in order: see [`Core::has_checkpoint_before_end`].
    Shutdown {
        /// Who asked.
        connection: ConnectionId,
    },
    /// Say this to another page server.
    SendServer {
        /// To which.
        server: ServerId,
        /// What.
        message: ToServer,
    },
    /// Commits of a station are lost with it, and nobody else has seen them.
    Undone {
        /// Its life, which has ended.
        life: Incarnation,
        /// The first of them.
        first: CommitNumber,
    },
    /// This page server leads, once [`Core::is_open`] says so.
    Leads(Term),
    /// Commits are lost with the station that had their bytes: open the store again, and have it
    /// [go back](Store::go_back_whole). Nothing else is to be done with this core.
    GoBack,
    /// Open the store again: this server does not lead any more, or its log is cut. Nothing else is to be done with
    /// this core.
    Restart,
    /// The same, with a copy of the heap of another server.
    Copy(ServerId),
}

/// How far a checkpoint has come.
#[derive(Debug)]
pub enum Progress {
    /// There is nothing to be done now.
    Rests,
    /// Everybody waits for it: the disk has done what there was to do, and there may be more.
    Waited,
    /// It has ended.
    Ended(Result<Checkpoint, CheckpointError>),
}

/// See the module's text.
pub struct Core<D: Disk> {
    leader: Leader,
    store: Store<D>,
    /// Where the pages of the newest checkpoint are.
    stored: StoredPages,
    /// What a checkpoint that everybody waits for has left for the driver.
    outputs: VecDeque<Output>,
    /// The generation that begins with the term.
    generation: Option<Generation>,
    /// Pages that are collected or loaded in one go while others want something, too.
    pages_a_turn: usize,
    /// Everybody waits for the running checkpoint.
    blocks: bool,
    /// There are pages to be collected at once.
    collects_more: bool,
    /// Pages from here on are loaded before they are asked for.
    preloads: Option<PageNumber>,
    /// The last checkpoint of all was begun.
    is_last: bool,
    /// If this is one of several page servers.
    replica: Option<Replica>,
    turns: Turns,
    /// Records before the cut of the running checkpoint.
    cut: u64,
    /// There are records that this one of several servers has written, and not yet shared.
    has_written: bool,
    /// Another server is given a copy of a checkpoint, and will ask for the log behind that.
    keeps_log: bool,
}

impl<D: Disk> Core<D> {
    /// A page server that stands at the newest checkpoint of `store`. It collects or loads up to
    /// `pages_a_turn` pages in one go.
    ///
    /// # Errors
    /// [`ReplayError`] if the leader's state in the checkpoint is none of this heap.
    pub fn open(
        mut store: Store<D>,
        settings: Settings,
        pages_a_turn: usize,
    ) -> Result<Self, ReplayError> {
        let (leader, stored) = recovery::start_leader(&mut store, settings)?;
        Ok(Self {
            leader,
            store,
            stored,
            outputs: VecDeque::new(),
            generation: None,
            pages_a_turn,
            blocks: false,
            collects_more: false,
            preloads: None,
            is_last: false,
            replica: None,
            turns: Turns::default(),
            cut: 0,
            has_written: false,
            keeps_log: false,
        })
    }

    /// Reads the log behind the checkpoint; `watch` sees each record.
    pub fn replay(&mut self, watch: impl FnMut(&Record)) -> Result<Recovered, ServerError> {
        let Self {
            store,
            stored,
            leader,
            ..
        } = self;
        let recovered = recovery::replay(store, stored, leader, None, watch)?;
        self.generation = recovered.new_generation;
        Ok(recovered)
    }

    /// Begins the next term.
    pub fn lead(&mut self, now: Time) -> Result<Term, ServerError> {
        let term = self.store.next_term();
        self.leader.start(now, term, self.generation.take());
        if !self.leader.servers().all.is_empty() {
            // Whoever leads alone has no others, whatever there was before.
            self.leader.log_servers(Servers::default());
        }
        // Its record is the first; before it is on disk nothing else may follow from it.
        self.poll(now)?;
        self.handle(now, Event::Durable(self.store.synced()));
        Ok(term)
    }

    /// Loads the checkpoint's pages from now on, before they are asked for.
    pub fn begin_preloading(&mut self) {
        let has_pages = !self.store.checkpoints().is_empty();
        self.preloads = has_pages.then_some(PageNumber(0));
    }

    /// Takes one event; what follows from it comes out of [`poll`](Self::poll).
    pub fn handle(&mut self, now: Time, event: Event) {
        // A commit is refused if it does not fit.
        self.leader.handle(now, Event::Room(self.store.room()));
        self.leader.handle(now, event);
    }

    /// Carries out the leader's commands up to one of which the driver hears.
    ///
    /// # Errors
    /// [`ServerError`] if the page server cannot go on; commits that were not answered are then unknown.
    pub fn poll(&mut self, now: Time) -> Result<Option<Output>, ServerError> {
        if self.leader.should_trim_memory() {
            plurix_memory::release_freed_memory();
        }
        while self.outputs.is_empty()
            && let Some(command) = self.leader.poll()
        {
            let output = self.carry_out(now, command)?;
            self.outputs.extend(output);
        }
        Ok(self.outputs.pop_front())
    }

    fn carry_out(&mut self, now: Time, command: Command) -> Result<Option<Output>, ServerError> {
        Ok(Some(match command {
            Command::Append(record) => {
                self.store.append(&record)?;
                if let Body::Generation = record.body {
                    // It is on disk, with all before it.
                    self.handle(now, Event::Durable(self.store.synced()));
                }
                if let Some(replica) = &mut self.replica {
                    replica.wrote(record.clone());
                    self.has_written = true;
                }
                Output::Appended(record)
            }
            Command::Sync => {
                self.store.start_sync()?;
                return Ok(None);
            }
            Command::BeginCheckpoint {
                cut,
                state,
                strategy,
                snooped_percent,
            } => {
                self.blocks = strategy == CheckpointStrategy::Blocking || self.is_last;
                self.cut = self.leader.records();
                let id = self.store.begin_checkpoint(Cut {
                    stamp: cut,
                    state,
                    strategy,
                    snooped_percent,
                });
                Output::CheckpointBegun { id, cut }
            }
            Command::Load { page } => {
                let bytes = recovery::load(&mut self.store, &self.stored, page)?;
                self.handle(now, Event::Loaded { page, bytes });
                return Ok(None);
            }
            Command::GoBack => Output::GoBack,
            Command::Undone { life, first } => Output::Undone { life, first },
            Command::Send(connection, message) => Output::Send {
                connection,
                message,
            },
            Command::SendStatus { connection } => Output::SendStatus { connection },
            Command::SendCheckpoint { connection } => {
                let newest = self.store.checkpoints().last();
                let newest = newest.expect("the leader has learnt that there is one");
                Output::Send {
                    connection,
                    message: ToStation::Checkpointed(Ok(Box::new(newest.status()))),
                }
            }
            Command::Close { connection } => Output::Close { connection },
            Command::Shutdown { connection } => Output::Shutdown { connection },
        }))
    }

    /// The next batch for a connection that `is_ready`. One that is not is named again once it is
    /// [`writable`](Self::writable).
    pub fn batch(
        &mut self,
        now: Time,
        mut is_ready: impl FnMut(ConnectionId) -> bool,
    ) -> Option<(ConnectionId, ToStation)> {
        if !self.may_speak(now) {
            return None;
        }
        while let Some(connection) = self.leader.flushable(now) {
            if is_ready(connection)
                && let Some(batch) = self.leader.batch(now, connection)
            {
                return Some((connection, batch));
            }
        }
        None
    }

    /// A connection takes more.
    pub fn writable(&mut self, connection: ConnectionId) {
        self.leader.writable(connection);
    }

    /// Whether something waits for a [`sync`](Self::sync).
    #[must_use]
    pub fn awaits_log(&self) -> bool {
        self.leader.awaits_log()
    }

    /// Brings the log on disk; returns what the leader is to be told then.
    pub fn sync(&mut self) -> Result<Event, AppendError> {
        let through = self.store.sync()?;
        // Beside others this disk alone is not enough to answer: a majority has to have it.
        let is_enough = self.replica.is_none() && self.store.durability() == Durability::Durable;
        Ok(match is_enough {
            true => Event::Logged(through),
            false => Event::Durable(through),
        })
    }

    /// Tells the leader if a sync in the background has ended; returns whether one has.
    pub fn poll_sync(&mut self, now: Time) -> Result<bool, AppendError> {
        let Some(through) = self.store.poll_sync().transpose()? else {
            return Ok(false);
        };
        self.handle(now, Event::Durable(through));
        Ok(true)
    }

    /// Has room prepared in the log in time, and some left for checkpoints. To be called often.
    pub fn maintain(&mut self, now: Time) -> &Space {
        let next = self.leader.unstored_pages().map(|pages| Outlook {
            pages,
            // Who follows cannot refuse a record.
            log_may_wait: self.leads() && !self.leader.is_stalled_within_line(),
        });
        self.store.maintain_for(Duration::from_nanos(now.0), next)
    }

    /// Takes checkpoints early while the disk is nearly full.
    fn relieve_disk(&mut self, now: Time) -> Result<(), ServerError> {
        let pressure = self.store.pressure();
        self.leader.hold_lines(pressure == Pressure::Critical);
        if pressure == Pressure::Low {
            return Ok(());
        }
        self.leader.shorten_log(now);
        self.write(now)
    }

    /// Carries out what the leader wants.
    fn write(&mut self, now: Time) -> Result<(), ServerError> {
        while let Some(command) = self.leader.poll() {
            let output = self.carry_out(now, command)?;
            self.outputs.extend(output);
        }
        Ok(())
    }

    /// Lets the running checkpoint go on. Waits for the disk only if everybody is to wait.
    pub fn go_on_with_checkpoint(&mut self, now: Time) -> Result<Progress, ServerError> {
        self.relieve_disk(now)?;
        if !self.store.is_checkpointing() {
            return Ok(Progress::Rests);
        }
        self.collect(now)?;
        let is_final = self.is_final(self.cut);
        if let Some(outcome) = self.store.poll_checkpoint(is_final) {
            let event = match &outcome {
                Ok(_) => Event::Checkpointed,
                Err(error) => Event::CheckpointFailed {
                    why: error.to_string(),
                },
            };
            self.blocks = false;
            if let (Ok(_), Some(replica)) = (&outcome, &mut self.replica) {
                replica.checkpointed(self.cut, self.keeps_log);
            }
            self.handle(now, event);
            if outcome.is_ok() {
                self.tell_of_checkpoint();
            }
            return Ok(Progress::Ended(outcome));
        }
        // A majority is not waited for: it has to be heard.
        if !is_final || !self.blocks && !self.leader.must_wait() {
            return Ok(Progress::Rests);
        }
        self.store.drain();
        let synced = self.sync()?;
        self.handle(now, synced);
        Ok(Progress::Waited)
    }

    /// Hands the store the pages that it takes and whose time has come.
    fn collect(&mut self, now: Time) -> Result<(), ServerError> {
        let room = self.store.checkpoint_room();
        let most = match self.blocks {
            true => room,
            false => room.min(self.pages_a_turn),
        };
        self.collects_more = false;
        if most == 0 {
            return Ok(());
        }
        let Some((pages, is_last)) = self.leader.collect(now, most) else {
            return Ok(());
        };
        // Pages that are on disk can be collected once they are loaded.
        self.collects_more = pages.len() == most && most < room || self.leader.has_commands();
        self.write(now)?;
        if !pages.is_empty() {
            self.store.add_to_checkpoint(pages);
        }
        if is_last {
            self.store.finish_checkpoint()?;
        }
        Ok(())
    }

    /// Loads a few more pages, if that is wished; returns how many are in memory once there are enough.
    pub fn preload(&mut self) -> Option<usize> {
        self.preloads = self.leader.preload(self.preloads?, self.pages_a_turn);
        let is_done = self.preloads.is_none();
        is_done.then(|| self.leader.pages_in_memory())
    }

    /// Whether there is something to do although nothing has happened.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let is_told = self.outputs.is_empty() && !self.leader.has_commands();
        self.collects_more || self.preloads.is_some() || !is_told
    }

    /// Before the end everybody waits for a running checkpoint, and then for a last one, so that the next
    /// start has no log to replay. Returns whether there is one to go on with; then [`close`](Self::close).
    pub fn has_checkpoint_before_end(&mut self, now: Time) -> bool {
        self.blocks = true;
        self.leader.hurry_checkpoint();
        self.store.is_checkpointing()
            || !std::mem::replace(&mut self.is_last, true) && self.leader.checkpoint_before_end(now)
    }

    /// Marks the log clean.
    ///
    /// # Errors
    /// [`ServerError`]; the log then ends as if the process had been killed.
    pub fn close(mut self, now: Time) -> Result<(), ServerError> {
        self.leader.end();
        while self.poll(now)?.is_some() {}
        Ok(())
    }

    /// What leader and store know.
    #[must_use]
    pub fn status(&self, now: Time) -> Status {
        let newest = self.store.checkpoints().last();
        Status {
            cluster: self.store.cluster().to_string(),
            checkpoint: newest.map(Checkpoint::status),
            servers: self.servers_status(),
            ..self.leader.status(now)
        }
    }

    /// The newest bytes of a page, in memory or on disk, or `None` while it is all zero. For oracles.
    #[must_use]
    pub fn page(&self, page: PageNumber) -> Option<Arc<PageBytes>> {
        let read = |page| self.stored.read(page).ok().flatten();
        let read = |page| read(page).unwrap_or_else(|| Arc::new([0; PAGE_BYTES]));
        self.leader.page_from(page, read)
    }

    /// The leader, to be looked at.
    #[must_use]
    pub fn leader(&self) -> &Leader {
        &self.leader
    }

    /// The store, to be looked at.
    #[must_use]
    pub fn store(&self) -> &Store<D> {
        &self.store
    }
}
