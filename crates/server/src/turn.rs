//! One turn of the page server's loop.

use std::io;
use std::time::{Duration, Instant};

use plurix_protocol::leader::Event;
use plurix_protocol::{ConnectionId, Time, replication};
use plurix_wire::message::replication::ToServer;
use plurix_wire::message::{Request, SessionRefusal, Status, ToLeader, ToStation};
use plurix_wire::record::Body;
use plurix_wire::{Incarnation, ServerId};
use tracing::{info, trace_span, warn};

use super::core::{Output, Progress};
use super::notice::Notice;
use super::peers::{Heard, Told, What};
use super::snooper::Snooper;
use super::{PageServer, ServerError, snapshot};

/// A connection without a member behind it, for what the server tells itself.
const NOBODY: ConnectionId = ConnectionId(0);

/// How often a leader looks for an answer from another processor before it offers its own to somebody else: as long as it
/// takes to give it away and have it back. Whoever follows offers at once what others want: the station that its answer is
/// for may be one of them.
const LOOKS_FOR_OTHERS: u32 = 64;

/// Whether the loop goes on.
pub(super) enum Turn {
    On,
    /// Somebody asked for the end.
    End(ConnectionId),
    /// This one of several page servers ends alone.
    Leave,
    /// Its heap goes back to the newest checkpoint.
    GoBack,
    /// It begins anew from its disk, or with a copy of another server's heap.
    Restart(Option<ServerId>),
}

impl PageServer {
    /// Serves until it is stopped.
    ///
    /// # Errors
    /// [`ServerError`] if the log cannot be written any more; commits that were not answered are
    /// then unknown, and stations wait for a server that takes over.
    pub fn run(mut self) -> Result<(), ServerError> {
        let mut heard = Vec::new();
        loop {
            match self.step(&mut heard)? {
                Turn::On => {}
                Turn::End(connection) => return self.end(connection),
                Turn::Leave => return self.leave(),
                Turn::GoBack => self = self.go_back()?,
                Turn::Restart(copy_from) => self = self.restart(copy_from)?,
            }
        }
    }

    /// Waits for something to do, and does it. What was `heard` and not taken comes first the next time.
    pub(super) fn step(&mut self, heard: &mut Vec<Heard>) -> Result<Turn, ServerError> {
        if heard.is_empty() {
            self.listen(heard)?;
        }
        let now = self.now();
        if self.peers.stopped {
            if self.among.is_some() {
                return Ok(Turn::Leave);
            }
            let message = ToLeader::Shutdown;
            self.core.handle(now, Event::Message(NOBODY, message));
        }
        if std::mem::take(&mut self.peers.stalled)
            && let Some(replica) = self.core.replica()
        {
            let own = replication::Event::Message(replica.id(), ToServer::Stalled);
            self.core.hear_server(now, own)?;
        }
        self.overhear(now);
        let mut news = heard.drain(..);
        while let Some(one) = news.next() {
            let turn = self.hear(now, one)?;
            if !matches!(turn, Turn::On) {
                let rest: Vec<_> = news.collect();
                heard.extend(rest);
                return Ok(turn);
            }
        }
        drop(news);
        self.turn(now)
    }

    /// Tells the leader what has passed between stations: they may be about to name it. Who does not lead leaves that with who
    /// listens, where the newest stays.
    fn overhear(&mut self, now: Time) {
        let snooper = self.peers.snooper.as_ref();
        let heard = snooper.filter(|_| self.core.leads()).map(Snooper::take);
        if let Some(pages) = heard.filter(|pages| !pages.is_empty()) {
            self.core.handle(now, Event::Overheard(pages));
        }
    }

    /// Waits for something to do: asks the sockets for a while, then sleeps.
    fn listen(&mut self, heard: &mut Vec<Heard>) -> Result<(), ServerError> {
        if self.core.is_busy() {
            return self.peers.look(heard);
        }
        let mut now = Instant::now();
        let begin = now;
        let mut end = self.spinner.until(begin);
        let leads = self.among.is_some() && self.core.leads();
        while now < end {
            let looks = self.spinner.looks() * self.peers.glances();
            let looks = match std::mem::replace(&mut self.peers.told, Told::Nobody) {
                Told::Here => 1,
                Told::Elsewhere if leads => looks.max(LOOKS_FOR_OTHERS),
                Told::Nobody | Told::Elsewhere => looks,
            };
            for _ in 0..looks {
                self.peers.look(heard)?;
                if !heard.is_empty() {
                    self.spinner.found();
                    return Ok(());
                }
            }
            let woken = self.peers.stopped || self.peers.synced || self.peers.asked;
            if woken || self.next_timeout() <= self.now() {
                return Ok(());
            }
            now = self.spinner.offer().unwrap_or_else(|| {
                end = begin;
                Instant::now()
            });
        }
        if now > begin {
            // The last offer may have taken long.
            self.peers.look(heard)?;
            if !heard.is_empty() {
                self.spinner.found();
                return Ok(());
            }
        }
        if end > begin {
            self.spinner.asked_in_vain(now);
        }
        let due = Duration::from_nanos(self.next_timeout().since(self.now()).0);
        self.peers.wait(due, heard)
    }

    /// Takes what one connection said.
    fn hear(&mut self, now: Time, heard: Heard) -> Result<Turn, ServerError> {
        let Heard { connection, what } = heard;
        if let What::Message(ToLeader::Request(life, Request::Numbers(numbers))) = &what
            && let Some(warning) = &numbers.team.warning
            && self.core.leader().connection_of(life.incarnation) == Some(connection)
            && self.core.leader().team_warning(life.incarnation) != Some(warning)
        {
            self.notices.tell(Notice::Team(warning.clone()));
        }
        match what {
            What::Server(message) => return self.hear_server(now, connection, message),
            What::Reader(ToLeader::Copies(runs)) => {
                let copies = self.core.copies(&runs)?;
                let _ = self.peers.send(connection, &ToStation::Copies(copies));
            }
            // A snapshot reader opens every file of the checkpoint again.
            What::Reader(_) if self.peers.lacks_descriptors() => {
                let refusal = SessionRefusal::Full(snapshot::readers());
                let _ = self.peers.send(connection, &ToStation::Refused(refusal));
                self.peers.close(connection);
            }
            What::Reader(message) => {
                if let Some(connection) = self.peers.release(connection) {
                    let dir = self
                        .log
                        .parent()
                        .expect("the log is in the heap's directory");
                    snapshot::serve(connection, message, dir);
                }
            }
            What::Closed { died } if self.among.is_some() => {
                return self.closed(now, connection, died);
            }
            What::Message(message) if self.among.is_some() => {
                return self.hear_station(now, connection, message);
            }
            What::Message(message) => {
                let event = Event::Message(connection, message);
                self.core.handle(now, event);
                return self.carry_out(now);
            }
            What::Closed { died } => self.core.handle(now, Event::Closed { connection, died }),
            What::Writable => self.core.writable(connection),
        }
        Ok(Turn::On)
    }

    /// Does what is due: timers, the log, and what can be sent.
    fn turn(&mut self, now: Time) -> Result<Turn, ServerError> {
        if self.next_timeout() <= now {
            if self.core.leads() {
                for connection in self.peers.receiving() {
                    self.core.handle(now, Event::Receiving(connection));
                }
            }
            self.peers.blocking(|| self.core.tick(now))?;
            let mut next = Turn::On;
            for connection in self.peers.expire() {
                let what = What::Closed { died: false };
                let turn = self.hear(now, Heard { connection, what })?;
                if !matches!(turn, Turn::On) {
                    next = turn;
                }
            }
            if !matches!(next, Turn::On) {
                return Ok(next);
            }
        }
        if std::mem::take(&mut self.peers.synced) {
            self.core.poll_sync(now)?;
        }
        let turn = self.carry_out(now)?;
        if !matches!(turn, Turn::On) {
            return Ok(turn);
        }
        if self.among.is_some() {
            let turn = self.share(now)?;
            if !matches!(turn, Turn::On) {
                return Ok(turn);
            }
        } else if self.core.awaits_log() {
            let _traced = trace_span!(target: "plurix::server", "sync").entered();
            let synced = self.core.sync()?;
            self.core.handle(now, synced);
        }
        // A connection that is not ready is named again once it is writable.
        while let Some((connection, batch)) = self.core.batch(now, |it| self.peers.is_ready(it)) {
            // A failed connection shows itself when it is read.
            let _ = self.peers.send(connection, &batch);
        }
        // After the replies have left; nobody waits for this.
        self.notices.space(self.core.maintain(now), &self.log);
        self.notices
            .pressure(self.core.store().pressure(), &self.log);
        self.core.give_way(now)?;
        self.go_on_with_checkpoint(now)?;
        if let Some(pages) = self.core.preload() {
            let took = self.origin.elapsed();
            self.notices.tell(Notice::Preloaded { pages, took });
        }
        if std::mem::take(&mut self.peers.asked) {
            self.monitor.answer(self.status(now));
        }
        self.notices.lost(self.core.leader());
        Ok(Turn::On)
    }

    /// Carries out the leader's commands, in order.
    pub(super) fn carry_out(&mut self, now: Time) -> Result<Turn, ServerError> {
        while let Some(output) = self.core.poll(now)? {
            match output {
                Output::Appended(record) => match record.body {
                    Body::Commit { .. }
                    | Body::Kept { .. }
                    | Body::LinePages { .. }
                    | Body::RecoveryLine { .. } => {}
                    change @ (Body::Joined(_) | Body::Left(_)) => {
                        info!(target: "plurix::server", ?change, "membership");
                    }
                    change => info!(target: "plurix::server", ?change, "leadership"),
                },
                Output::CheckpointBegun { id, cut } => {
                    let commit = cut.number;
                    self.notices.tell(Notice::CheckpointBegun { id, commit });
                }
                Output::Send {
                    connection,
                    message,
                } => {
                    if let ToStation::Refused(why) = &message
                        && *why != SessionRefusal::ShuttingDown
                        && self.peers.is_open(connection)
                    {
                        warn!(target: "plurix::server", connection = connection.0, %why, "refused");
                    }
                    let _ = self.peers.send(connection, &message);
                }
                Output::SendStatus { connection } => self.send_status(now, connection),
                Output::Close { connection } => self.peers.close(connection),
                Output::Shutdown { connection } => return Ok(Turn::End(connection)),
                Output::SendServer { server, message } => {
                    if let Some(among) = &self.among {
                        among.others.send(&mut self.peers, server, &message);
                    }
                }
                Output::Leads(term) => self.notices.tell(Notice::Leads { term }),
                Output::GoBack => return Ok(Turn::GoBack),
                Output::Undone { first, .. } => self.notices.tell(Notice::Undone { first }),
                Output::Restart => return Ok(Turn::Restart(None)),
                Output::Copy(from) => return Ok(Turn::Restart(Some(from))),
            }
        }
        Ok(Turn::On)
    }

    /// Lets the running checkpoint go on. Returns at once, unless everybody is to wait for it.
    fn go_on_with_checkpoint(&mut self, now: Time) -> Result<(), ServerError> {
        loop {
            let now = now.max(self.now());
            match self
                .peers
                .blocking(|| self.core.go_on_with_checkpoint(now))?
            {
                Progress::Rests => return Ok(()),
                Progress::Waited => {}
                Progress::Ended(outcome) => self.notices.checkpoint(outcome),
            }
        }
    }

    fn send_status(&mut self, now: Time, connection: ConnectionId) {
        let status = self.status(now);
        let _ = self
            .peers
            .send(connection, &ToStation::Status(Box::new(status)));
    }

    /// What the leader knows, and what only its driver does.
    pub(super) fn status(&self, now: Time) -> Status {
        let mut status = self.core.status(now);
        status.log_bytes = bytes_in(&self.log).unwrap_or(0);
        for station in &mut status.stations {
            let connection = self
                .core
                .leader()
                .connection_of(Incarnation(station.incarnation));
            if let Some((kind, traffic)) = connection.and_then(|id| self.peers.traffic(id)) {
                station.transport = kind.to_owned();
                station.bytes_in = traffic.received;
                station.bytes_out = traffic.sent;
            }
        }
        status
    }

    /// When there is something to do though nothing has happened.
    fn next_timeout(&self) -> Time {
        let due = self.core.next_timeout();
        let among = self.among.as_ref();
        among.map_or(due, |among| due.min(among.next_timeout(self.origin)))
    }

    /// Ends in order: the log is marked clean, and whoever asked is told.
    fn end(mut self, connection: ConnectionId) -> Result<(), ServerError> {
        if self.among.is_some() {
            return self.end_all(connection);
        }
        while self.core.has_checkpoint_before_end(self.now()) {
            self.carry_out(self.now())?;
            self.go_on_with_checkpoint(self.now())?;
        }
        let now = self.now();
        self.core.close(now)?;
        let _ = self.peers.send(connection, &ToStation::Stopping);
        self.peers.end();
        Ok(())
    }

    pub(super) fn now(&self) -> Time {
        Time(self.origin.elapsed().as_nanos() as u64)
    }
}

/// Bytes of all files in a directory.
fn bytes_in(directory: &std::path::Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(directory)? {
        bytes += entry?.metadata()?.len();
    }
    Ok(bytes)
}
