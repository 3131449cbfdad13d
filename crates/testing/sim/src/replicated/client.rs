//! A client of the replicated page servers. It writes increasing numbers to its own cache line and
//! reads the cache lines of the other clients.

use plurix_protocol::{ConnectionId, Span, Time};
use plurix_wire::message::{
    Batch, Commit, FetchedPage, IncarnationTag, Join, PageRange, Request, Resume, SessionRejection,
    StreamItem, ToLeader, ToStation,
};
use plurix_wire::{
    CACHE_LINE_BYTES, CommitNumber, CommitSequence, Generation, PageNumber, WriteSet,
};

use super::{Event, ORACLE, PAGES, ServerEvent, World};
use crate::oracle::{Result, require};

/// Time after which a client stops waiting for a reply and reconnects to a random server.
const REQUEST_TIMEOUT: Span = Span::from_millis(250);

/// The reply that a client is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Pending {
    #[default]
    Nothing,
    /// The acknowledgment of a write of this value.
    Write(u64),
    /// The latest snapshot, before a read: `(writing client, minimum expected value)`.
    Latest(usize, u64),
    /// The page to read: `(writing client, minimum expected value)`.
    Page(usize, u64),
}

/// A connection between a client and one process of a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) client: usize,
    pub(super) server: usize,
    pub(super) process_id: u64,
}

/// The state of one simulated client.
#[derive(Default)]
pub(super) struct Client {
    pub(super) connection: Option<Connection>,
    /// A server that this client cannot reach, and the end of that partition.
    unreachable_server: Option<(usize, Time)>,
    /// The client's incarnation, once it has joined.
    incarnation: Option<IncarnationTag>,
    has_session: bool,
    generation: Generation,
    through: CommitNumber,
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
    /// Partitions the client from `server` until `until`.
    pub(super) fn partition_from(&mut self, server: usize, until: Time) {
        self.unreachable_server = Some((server, until));
        if self.connection.is_some_and(|it| it.server == server) {
            self.disconnect();
        }
    }

    pub(super) fn disconnect(&mut self) {
        (self.connection, self.has_session) = (None, false);
    }

    /// Drops the expectation of the pending read, because a majority has lost power and
    /// acknowledged writes may be lost.
    pub(super) fn allow_data_loss(&mut self) {
        match &mut self.pending {
            Pending::Latest(_, min_value) | Pending::Page(_, min_value) => *min_value = 0,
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
                incarnation: tag.incarnation,
                generation: tag.generation,
                through: self.through,
                ..Resume::default()
            }),
            None => ToLeader::Join(Join {
                generation: self.generation,
                last_seen: self.through,
                ..Join::default()
            }),
        }
    }

    /// Returns the request to send or resend for the pending operation of client `index`.
    fn request(&self, index: usize) -> Option<ToLeader> {
        let request = match self.pending {
            Pending::Nothing => return None,
            Pending::Write(value) => {
                let (page, offset) = slot_of(index);
                Request::Commit(Commit {
                    sequence: CommitSequence(self.sequence),
                    acknowledged: CommitSequence(self.sequence - 1),
                    snapshot: self.through,
                    writes: WriteSet::single(page, offset, &value.to_le_bytes()),
                    ..Commit::default()
                })
            }
            Pending::Latest(..) => Request::Latest,
            Pending::Page(writer, _) => Request::Fetch {
                range: PageRange::new(slot_of(writer).0, 1),
                snapshot: self.through,
            },
        };
        Some(ToLeader::Request(self.incarnation?, request))
    }
}

impl World {
    /// Starts a client's next operation, or reconnects if its pending operation has timed out.
    pub(super) fn tick_client(&mut self, index: usize) {
        let pause = Span::from_micros(self.client_rngs[index].log_uniform(200..50_000));
        self.schedule_after(pause, Event::ClientTick(index));
        if self.is_quiescing {
            return;
        }
        let timed_out = self.now.since(self.clients[index].since) > REQUEST_TIMEOUT;
        let client = &mut self.clients[index];
        let is_waiting = !client.has_session || client.pending != Pending::Nothing;
        if client.connection.is_none() || timed_out && is_waiting {
            return self.connect(index);
        }
        if is_waiting {
            return;
        }
        client.since = self.now;
        // Some clients rarely write, so that they are slow to notice that their server was deposed.
        let writes_percent = if index.is_multiple_of(2) { 60 } else { 2 };
        client.pending = match self.client_rngs[index].chance(writes_percent) {
            true => {
                client.value += 1;
                client.sequence += 1;
                Pending::Write(client.value)
            }
            false => {
                let writer = self.client_rngs[index].index(self.acknowledged.len());
                Pending::Latest(writer, self.acknowledged[writer])
            }
        };
        self.send_request(index);
    }

    fn connect(&mut self, index: usize) {
        let client = &mut self.clients[index];
        // Pick any server, even one that is partitioned from the others, which a client cannot
        // know.
        let server = self.client_rngs[index].index(self.hosts.len());
        self.connections += 1;
        client.connection = Some(Connection {
            id: ConnectionId(self.connections),
            client: index,
            server,
            process_id: self.hosts[server].current_process,
        });
        (client.has_session, client.since) = (false, self.now);
        let hello = client.hello();
        let partition = client.unreachable_server;
        let is_partitioned = partition.is_some_and(|(it, until)| it == server && self.now < until);
        if self.hosts[server].core.is_none() || is_partitioned {
            self.clients[index].connection = None;
            return;
        }
        self.send(index, hello);
    }

    fn send(&mut self, index: usize, message: ToLeader) {
        if let Some(connection) = self.clients[index].connection {
            let span = self.client_rngs[index].micros(100..130);
            let request = ServerEvent::Request(connection, Box::new(message));
            self.schedule_after(span, Event::Server(connection.server, request));
        }
    }

    fn send_request(&mut self, index: usize) {
        if let Some(request) = self.clients[index].request(index) {
            self.send(index, request);
        }
    }

    /// Returns the connection with this ID, unless its client has abandoned it.
    pub(super) fn connection(&self, id: ConnectionId) -> Option<Connection> {
        let mut open = self.clients.iter().filter_map(|client| client.connection);
        open.find(|connection| connection.id == id)
    }

    pub(super) fn reply(&mut self, id: ConnectionId, message: ToStation) {
        if let Some(connection) = self.connection(id) {
            let reply = Some(Box::new(message));
            self.schedule_after(Span::from_micros(100), Event::Client(connection, reply));
        }
    }

    pub(super) fn on_reply(&mut self, index: usize, message: &ToStation) -> Result<()> {
        let client = &mut self.clients[index];
        match message {
            ToStation::Welcome(welcome) => {
                let tag = IncarnationTag::new(welcome.incarnation, welcome.generation);
                client.incarnation = Some(tag);
                client.generation = welcome.generation;
                (client.through, client.has_session) = (welcome.through, true);
                self.send_request(index);
            }
            ToStation::Rejected(rejection) => {
                if let SessionRejection::RolledBack { generation, .. } = rejection {
                    require!(
                        self.data_loss_allowed,
                        "client {index} was notified of a rollback, but no majority has lost power"
                    );
                    (client.generation, client.through) = (*generation, CommitNumber(0));
                }
                client.reset_session();
            }
            ToStation::Batch(batch) => self.on_batch(index, batch)?,
            _ => {}
        }
        Ok(())
    }

    fn on_batch(&mut self, index: usize, batch: &Batch) -> Result<()> {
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
                }
                (StreamItem::Rejected { sequence, .. }, Pending::Write(_))
                    if sequence.0 == client.sequence =>
                {
                    client.pending = Pending::Nothing;
                }
                (StreamItem::Latest, Pending::Latest(writer, min_value)) => {
                    client.pending = Pending::Page(writer, min_value);
                    self.send_request(index);
                }
                (StreamItem::Page(page), Pending::Page(writer, min_value))
                    if page.page == slot_of(writer).0 =>
                {
                    self.check_read(index, writer, value(page, writer), min_value)?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Completes a read, and checks that it observes every write acknowledged before it began.
    fn check_read(&mut self, index: usize, writer: usize, found: u64, min: u64) -> Result<()> {
        let client = &mut self.clients[index];
        client.pending = Pending::Nothing;
        client.completed_operations += 1;
        let tag = client.incarnation;
        let text = format_args!("client {index} reads {found} from client {writer}");
        self.note(text);
        require!(
            found >= min,
            "stale read: client {index} reads {found} after client {writer} wrote {min}"
        );
        let pages = vec![slot_of(writer).0.into()];
        if let Some(tag) = tag {
            self.send(index, ToLeader::Request(tag, Request::Evict { pages }));
        }
        Ok(())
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
