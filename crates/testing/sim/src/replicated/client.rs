//! A client of the replicated page servers. It writes increasing numbers to its own cache line and
//! reads the cache lines of the other clients.

use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{
    Batch, Commit, FetchedPage, FollowerPage, FollowerPages, IncarnationTag, Join, PageContent,
    PageRange, Request, Resume, SessionRejection, StreamItem, ToLeader, ToStation,
};
use plurix_wire::{
    CACHE_LINE_BYTES, CommitNumber, CommitSequence, Generation, PageNumber, Term, WriteSet,
};

use super::{Event, ORACLE, PAGES, World};
use crate::oracle::{Violation, require};
use crate::random::{Random, RandomStream};
use crate::stats::CoveragePoint;

/// Time after which a client stops waiting for a reply and reconnects to a random server.
const REQUEST_TIMEOUT: Span = Span::from_millis(250);

/// The reply that a client is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pending {
    Nothing,
    /// The acknowledgment of a write of this value.
    Write(u64),
    /// The latest snapshot, before a read: `(writing client, minimum expected value)`.
    Latest(usize, u64),
    /// The page to read: `(writing client, minimum expected value)`.
    Page(usize, u64),
    /// The page's contents from a follower: `(writing client, minimum expected value)`.
    FollowerRead(usize, u64),
}

/// The state of one simulated client.
pub(super) struct Client {
    index: usize,
    random: Random,
    /// The server's index, its process ID, and the connection.
    pub(super) connection: Option<(usize, u64, ConnectionId)>,
    /// A server that this client cannot reach, and the end of that partition.
    unreachable_server: Option<(usize, Time)>,
    /// The client's incarnation, once it has joined.
    incarnation: Option<IncarnationTag>,
    has_session: bool,
    term: Term,
    generation: Generation,
    through: CommitNumber,
    /// Whether the current fetch may be redirected to a follower.
    allow_follower_read: bool,
    sequence: u64,
    value: u64,
    pending: Pending,
    since: Time,
    /// Number of operations completed since fault injection ended.
    pub(super) completed_operations: u32,
}

fn slot_of(client: usize) -> (PageNumber, usize) {
    let page = PageNumber(client as u32 % PAGES);
    (page, CACHE_LINE_BYTES * client)
}

impl Client {
    pub(super) fn new(seed: u64, index: usize) -> Self {
        Self {
            index,
            random: Random::new(seed, RandomStream::Servers(16 + index as u64)),
            connection: None,
            unreachable_server: None,
            incarnation: None,
            has_session: false,
            term: Term(0),
            generation: Generation(0),
            through: CommitNumber(0),
            allow_follower_read: false,
            sequence: 0,
            value: 0,
            pending: Pending::Nothing,
            since: Default::default(),
            completed_operations: 0,
        }
    }

    /// Partitions the client from `server` until `until`.
    pub(super) fn partition_from(&mut self, server: usize, until: Time) {
        self.unreachable_server = Some((server, until));
        if self.connection.is_some_and(|(at, ..)| at == server) {
            (self.connection, self.has_session) = (None, false);
        }
    }

    pub(super) fn on_disconnected(&mut self, connection: ConnectionId) {
        if self.connection.is_some_and(|(.., id)| id == connection) {
            (self.connection, self.has_session) = (None, false);
        }
    }

    /// Drops the expectation of the pending read, because a majority has lost power and
    /// acknowledged writes may be lost.
    pub(super) fn allow_data_loss(&mut self) {
        match &mut self.pending {
            Pending::Latest(_, min_value)
            | Pending::Page(_, min_value)
            | Pending::FollowerRead(_, min_value) => *min_value = 0,
            Pending::Nothing | Pending::Write(_) => {}
        }
    }

    /// Discards the session and the pending operation, whose outcome remains unknown.
    fn reset_session(&mut self) {
        (self.incarnation, self.connection, self.has_session) = (None, None, false);
        (self.sequence, self.pending) = (0, Pending::Nothing);
    }

    /// Returns the first message of a connection, which joins or resumes the session.
    fn hello(&self) -> ToLeader {
        match self.incarnation {
            Some(tag) => ToLeader::Resume(Resume {
                process: 0,
                incarnation: tag.incarnation,
                generation: tag.generation,
                through: self.through,
                pages: Vec::new(),
            }),
            None => ToLeader::Join(Join {
                process: 0,
                station: None,
                observer: false,
                generation: self.generation,
                last_seen: self.through,
            }),
        }
    }

    /// Returns the request to send or resend for the pending operation.
    fn request(&self) -> Option<ToLeader> {
        let request = match self.pending {
            Pending::Nothing => return None,
            Pending::Write(value) => {
                let (page, offset) = slot_of(self.index);
                Request::Commit(Commit {
                    sequence: CommitSequence(self.sequence),
                    acknowledged: CommitSequence(self.sequence - 1),
                    snapshot: self.through,
                    follows: None,
                    dirty: Vec::new(),
                    reads: Vec::new(),
                    writes: WriteSet::single(page, offset, &value.to_le_bytes()),
                })
            }
            Pending::Latest(..) => Request::Latest,
            Pending::Page(writer, _) => Request::Fetch {
                range: PageRange::new(slot_of(writer).0, 1),
                snapshot: self.through,
                allow_follower_read: self.allow_follower_read,
            },
            Pending::FollowerRead(..) => return None,
        };
        Some(ToLeader::Request(self.incarnation?, request))
    }
}

impl World {
    /// Starts a client's next operation, or reconnects if its pending operation has timed out.
    pub(super) fn tick_client(&mut self, index: usize) {
        let pause = Span::from_micros(self.clients[index].random.log_uniform(200..50_000));
        self.schedule_after(pause, Event::ClientTick(index));
        if self.is_quiescing {
            return;
        }
        let timed_out = self.now.since(self.clients[index].since) > REQUEST_TIMEOUT;
        let client = &mut self.clients[index];
        if client.connection.is_none() || (timed_out && client.pending != Pending::Nothing) {
            return self.connect(index);
        }
        if !client.has_session {
            if timed_out {
                self.connect(index);
            }
            return;
        }
        if client.pending != Pending::Nothing {
            return;
        }
        client.since = self.now;
        // Some clients rarely write, so that they are slow to notice that their server was deposed.
        let writes_percent = if index.is_multiple_of(2) { 60 } else { 2 };
        client.pending = match client.random.chance(writes_percent) {
            true => {
                client.value += 1;
                client.sequence += 1;
                Pending::Write(client.value)
            }
            false => {
                let writer = client.random.below(self.acknowledged.len() as u64) as usize;
                Pending::Latest(writer, self.acknowledged[writer])
            }
        };
        self.send_request(index);
    }

    fn connect(&mut self, index: usize) {
        let client = &mut self.clients[index];
        // The chosen server may be partitioned from the others without the client knowing.
        let server = client.random.below(self.hosts.len() as u64) as usize;
        self.connections += 1;
        let connection = ConnectionId(self.connections);
        let process_id = self.hosts[server].current_process;
        client.connection = Some((server, process_id, connection));
        (client.has_session, client.since) = (false, self.now);
        if let Pending::FollowerRead(writer, min_value) = client.pending {
            client.pending = Pending::Page(writer, min_value);
        }
        let hello = client.hello();
        let is_partitioned = client
            .unreachable_server
            .is_some_and(|(it, until)| it == server && self.now < until);
        if self.hosts[server].core.is_none() || is_partitioned {
            self.clients[index].connection = None;
            return;
        }
        self.send(index, hello);
    }

    fn send(&mut self, index: usize, message: ToLeader) {
        if let Some((server, process_id, connection)) = self.clients[index].connection {
            let span = self.clients[index].random.micros(100..130);
            let message = Box::new(message);
            let event = Event::ClientRequest {
                server,
                process_id,
                connection,
                message,
            };
            self.schedule_after(span, event);
        }
    }

    fn send_request(&mut self, index: usize) {
        if let Some(request) = self.clients[index].request() {
            self.send(index, request);
        }
    }

    pub(super) fn reply(&mut self, connection: ConnectionId, message: ToStation) {
        let is_owner = |it: &Client| it.connection.is_some_and(|(.., id)| id == connection);
        if let Some(client) = self.clients.iter().position(is_owner) {
            let message = Box::new(message);
            let event = Event::ClientReply {
                client,
                connection,
                message,
            };
            self.schedule_after(Span::from_micros(100), event);
        }
    }

    pub(super) fn on_client_reply(
        &mut self,
        index: usize,
        connection: ConnectionId,
        message: &ToStation,
    ) -> Result<(), Violation> {
        let client = &mut self.clients[index];
        if client.connection.is_none_or(|(.., id)| id != connection) {
            return Ok(());
        }
        match message {
            ToStation::Welcome(welcome) => {
                client.incarnation =
                    Some(IncarnationTag::new(welcome.incarnation, welcome.generation));
                (client.term, client.generation) = (welcome.term, welcome.generation);
                (client.through, client.has_session) = (welcome.through, true);
                self.send_request(index);
            }
            ToStation::Rejected(rejection) => {
                if let SessionRejection::RolledBack { generation, .. } = rejection {
                    require!(
                        self.data_loss_allowed,
                        "client {index} was notified of a rollback, but no majority has lost power"
                    );
                    let client = &mut self.clients[index];
                    (client.generation, client.through) = (*generation, CommitNumber(0));
                }
                self.clients[index].reset_session();
            }
            ToStation::Batch(batch) => self.on_batch(index, batch)?,
            _ => {}
        }
        Ok(())
    }

    fn on_batch(&mut self, index: usize, batch: &Batch) -> Result<(), Violation> {
        if batch.last {
            self.clients[index].through = batch.through;
        }
        for item in &batch.items {
            let client = &mut self.clients[index];
            match (item, client.pending) {
                (StreamItem::Committed { sequence, .. }, Pending::Write(value))
                    if sequence.0 == client.sequence =>
                {
                    client.pending = Pending::Nothing;
                    client.completed_operations += 1;
                    self.acknowledged[index] = self.acknowledged[index].max(value);
                    self.stats.acknowledged += 1;
                }
                (StreamItem::Rejected { sequence, .. }, Pending::Write(_))
                    if sequence.0 == client.sequence =>
                {
                    client.pending = Pending::Nothing;
                    self.stats.log_full += 1;
                }
                (StreamItem::Latest, Pending::Latest(writer, min_value)) => {
                    client.pending = Pending::Page(writer, min_value);
                    client.allow_follower_read = client.random.chance(50);
                    self.send_request(index);
                }
                (StreamItem::Page(page), Pending::Page(writer, min_value))
                    if matches!(page.content, PageContent::OnFollower(_)) =>
                {
                    client.pending = Pending::FollowerRead(writer, min_value);
                    self.request_follower_read(index, page);
                }
                (StreamItem::Page(page), Pending::Page(writer, min_value))
                    if page.page == slot_of(writer).0 =>
                {
                    self.check_read(index, page, (writer, min_value))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Completes a read, and checks that it observes every write acknowledged before it began.
    fn check_read(
        &mut self,
        index: usize,
        page: &FetchedPage,
        (writer, min_value): (usize, u64),
    ) -> Result<(), Violation> {
        let client = &mut self.clients[index];
        client.pending = Pending::Nothing;
        client.completed_operations += 1;
        let tag = client.incarnation;
        self.stats.read_only += 1;
        let found = value(page, writer);
        self.note(format_args!(
            "client {index} reads {found} from client {writer}"
        ));
        require!(
            found >= min_value,
            "stale read: client {index} reads {found} after client {writer} wrote {min_value}"
        );
        let pages = vec![page.page.into()];
        if let Some(tag) = tag {
            self.send(index, ToLeader::Request(tag, Request::Evict { pages }));
        }
        Ok(())
    }

    /// Requests a page from a random server, after the leader redirected the fetch to a follower.
    fn request_follower_read(&mut self, index: usize, page: &FetchedPage) {
        let Some((.., connection)) = self.clients[index].connection else {
            return;
        };
        let client = &mut self.clients[index];
        let server = client.random.below(self.hosts.len() as u64) as usize;
        let span = client.random.micros(100..3_000);
        let event = Event::FollowerReadRequest {
            server,
            client: index,
            connection,
            page: Box::new(page.clone()),
        };
        self.schedule_after(span, event);
    }

    /// Completes a read with a follower's page, or fetches from the leader again if that page is
    /// not valid.
    pub(super) fn on_follower_read_reply(
        &mut self,
        index: usize,
        connection: ConnectionId,
        mut page: FetchedPage,
        reply: &FollowerPages,
    ) -> Result<(), Violation> {
        let client = &mut self.clients[index];
        let Pending::FollowerRead(writer, min_value) = client.pending else {
            return Ok(());
        };
        if client.connection.is_none_or(|(.., id)| id != connection) {
            return Ok(());
        }
        let PageContent::OnFollower(since) = page.content else {
            return Ok(());
        };
        let now = (client.term, client.generation);
        let is_valid =
            |candidate: &&FollowerPage| reply.is_valid(candidate, now, (since, page.base));
        match reply.pages.first().filter(is_valid) {
            Some(candidate) => {
                page.content = candidate.content.clone();
                self.stats.cover(CoveragePoint::FollowerRead);
                self.check_read(index, &page, (writer, min_value))
            }
            None => {
                (client.pending, client.allow_follower_read) =
                    (Pending::Page(writer, min_value), false);
                self.send_request(index);
                Ok(())
            }
        }
    }
}

/// Returns the value of client `writer` in a fetched page, after applying the page's deltas.
fn value(page: &FetchedPage, writer: usize) -> u64 {
    let mut bytes = page.content.to_page();
    for delta in &page.deltas {
        for section in delta.writes.sections() {
            section.apply(&mut bytes);
        }
    }
    let at = slot_of(writer).1;
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}
