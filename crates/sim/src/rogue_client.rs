//! Strangers: connections whose other end speaks the protocol but does not keep to it, or not even
//! speaks it. They get past the handshake, which is not simulated. The leader must refuse what they
//! say with the right words, and nobody else may suffer.
//!
//! ```text
//!   comes --> says at once what makes no sense --> refused
//!       \---> joins --> welcome --> breaks the protocol --> refused, its incarnation ended
//! ```

use std::collections::BTreeMap;

use plurix_protocol::ConnectionId;
use plurix_wire::message::{
    Commit, FETCH_PAGES_MAX, IncarnationTag, Join, PageCacheLines, PageRange, Request, Resume,
    ToLeader, ToStation, Violation as Breach, Welcome,
};
use plurix_wire::{
    CacheLineMask, CommitNumber, CommitSequence, Generation, Incarnation, PAGE_BYTES, PageNumber,
    StationId, WriteSet, frame,
};

use crate::network::{Endpoints, Side};
use crate::oracle::Violation;
use crate::oracle::rogue_clients::{self, Reply};
use crate::random::Random;
use crate::trace::MessageClass;
use crate::world::World;

/// What a stranger is about to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probe {
    /// Asks for the status, as anybody may.
    Status,
    /// Asks for a checkpoint, as anybody may, and waits for it.
    Checkpoint,
    /// Sends bytes that are no message.
    Garbage,
    /// Speaks as a member without a session.
    NoSession,
    /// Resumes a life that the leader never gave.
    UnknownIncarnation,
    /// Wants the number of somebody who is there.
    TakenStationId,
    /// Joins, then says one of the [things that members do not say](invalid_requests).
    Member(usize),
}

impl Probe {
    fn draw(random: &mut Random) -> Self {
        let others = [
            Self::Status,
            Self::Checkpoint,
            Self::Garbage,
            Self::NoSession,
            Self::UnknownIncarnation,
            Self::TakenStationId,
        ];
        let members = (0..INVALID_REQUEST_COUNT).map(Self::Member);
        random.pick(&others.into_iter().chain(members).collect::<Vec<_>>())
    }
}

const INVALID_REQUEST_COUNT: usize = 14;

/// What a member may not say, or what changes nothing; and how the leader must take it.
fn invalid_requests(welcome: &Welcome) -> [(ToLeader, Reply); INVALID_REQUEST_COUNT] {
    let (incarnation, generation) = (welcome.incarnation, welcome.generation);
    let tag = IncarnationTag::new(incarnation, generation);
    let other_incarnation = IncarnationTag::new(Incarnation(incarnation.0 ^ 1), generation);
    let other_generation =
        IncarnationTag::new(incarnation, Generation(generation.0.wrapping_add(1)));
    let leave = |sender| ToLeader::Request(sender, Request::Leave);
    let fetch = |first, count, snapshot| {
        let range = PageRange::new(first, count);
        ToLeader::Request(
            tag,
            Request::Fetch {
                range,
                snapshot,
                allow_follower_read: false,
            },
        )
    };
    let commit = |sequence, snapshot, reads: &[u32], writes| {
        let reads = reads
            .iter()
            .map(|page| PageCacheLines::new(PageNumber(*page), CacheLineMask(1)));
        let commit = Commit {
            sequence: CommitSequence(sequence),
            acknowledged: CommitSequence(0),
            snapshot,
            follows: None,
            dirty: Vec::new(),
            reads: reads.collect(),
            writes,
        };
        ToLeader::Request(tag, Request::Commit(commit))
    };
    let write = |page| WriteSet::single(page, 0, &[0xee]);
    let pages = [1, 0]
        .map(|first| PageRange::new(PageNumber(first), 1))
        .to_vec();
    let (page, through, future) = (PageNumber(0), welcome.through, CommitNumber(1 << 60));
    let beyond = PageNumber((welcome.heap_bytes / PAGE_BYTES as u64) as u32);
    let [order, list, heap, time, window] = [
        Breach::OutOfOrder,
        Breach::MalformedList,
        Breach::PageBeyondHeap,
        Breach::SnapshotFromTheFuture,
        Breach::SequenceOutOfWindow,
    ]
    .map(Reply::Violation);
    [
        (ToLeader::Join(Join::default()), order),
        (fetch(page, 0, through), list),
        (fetch(page, FETCH_PAGES_MAX + 1, through), list),
        (fetch(beyond, 1, through), heap),
        (fetch(page, 1, future), time),
        (ToLeader::Request(tag, Request::Evict { pages }), list),
        (commit(1, through, &[], WriteSet::default()), list),
        (commit(1, through, &[], write(beyond)), heap),
        (commit(1, future, &[], write(page)), time),
        (commit(1, through, &[1, 0], write(page)), list),
        (commit(0, through, &[], write(page)), window),
        (leave(other_incarnation), Reply::NoReply),
        (leave(other_generation), Reply::NoReply),
        (leave(tag), Reply::NoReply),
    ]
}

/// One stranger's connection.
#[derive(Debug)]
struct RogueClient {
    probe: Probe,
    id: Option<Incarnation>,
    /// How the leader must take what it has said as a member.
    expected: Option<Reply>,
    /// What the leader said to it last.
    last_reply: Option<Reply>,
    /// The newest commit when it asked for a checkpoint.
    checkpoint_requested_at: Option<CommitNumber>,
}

/// The strangers that are there.
#[derive(Debug)]
pub(crate) struct RogueClients {
    random: Random,
    clients: BTreeMap<ConnectionId, RogueClient>,
}

impl RogueClients {
    pub(crate) fn new(random: Random) -> Self {
        Self {
            random,
            clients: BTreeMap::new(),
        }
    }

    /// The leader says something; noted for those to strangers.
    pub(crate) fn on_reply(&mut self, connection: ConnectionId, message: &ToStation) {
        if let Some(client) = self.clients.get_mut(&connection) {
            if let ToStation::Welcome(welcome) = message {
                client.id = Some(welcome.incarnation);
            }
            client.last_reply = rogue_clients::classify(message);
        }
    }

    /// The newest commit when a stranger on this connection asked for a checkpoint.
    pub(crate) fn checkpoint_requested_at(&self, connection: ConnectionId) -> Option<CommitNumber> {
        self.clients.get(&connection)?.checkpoint_requested_at
    }

    pub(crate) fn remove(&mut self, connection: ConnectionId) {
        self.clients.remove(&connection);
    }
}

impl World {
    /// A stranger connects and says the first that it has to say.
    pub(crate) fn connect_rogue_client(&mut self) -> Result<(), Violation> {
        let Some(status) = self.status() else {
            return Ok(());
        };
        let probe = Probe::draw(&mut self.rogue_clients.random);
        let connection = self.network.connect(Endpoints::RogueClient);
        self.note(format_args!(
            "a stranger comes as {connection:?}: {probe:?}"
        ));
        let client = RogueClient {
            probe,
            id: None,
            expected: None,
            last_reply: None,
            checkpoint_requested_at: None,
        };
        self.rogue_clients.clients.insert(connection, client);
        let incarnation_at =
            |at: usize| status.stations.get(at).map(|s| Incarnation(s.incarnation));
        let message = match probe {
            Probe::Status => ToLeader::Status,
            Probe::Checkpoint => ToLeader::Checkpoint,
            Probe::Garbage => {
                let length = self.rogue_clients.random.within(1..64);
                let random = &mut self.rogue_clients.random;
                let bytes: Vec<u8> = (0..length).map(|_| random.below(256) as u8).collect();
                let text = format_args!("{length} bytes that are no message");
                self.send_frame(connection, Side::Server, bytes, MessageClass::Session, text);
                return Ok(());
            }
            Probe::NoSession => ToLeader::Request(
                IncarnationTag::new(
                    incarnation_at(0).unwrap_or_default(),
                    Generation(status.generation),
                ),
                Request::Leave,
            ),
            Probe::UnknownIncarnation => ToLeader::Resume(Resume {
                process: 0,
                incarnation: Incarnation(u64::MAX),
                generation: Generation(status.generation),
                through: CommitNumber(0),
                pages: Vec::new(),
            }),
            Probe::TakenStationId => ToLeader::Join(Join {
                station: status.stations.first().map(|s| StationId(s.station)),
                ..Join::default()
            }),
            Probe::Member(_) => ToLeader::Join(Join::default()),
        };
        self.send(connection, Side::Server, &message);
        Ok(())
    }

    /// What a stranger said reaches the leader; its oracle watches what it does.
    pub(crate) fn on_frame_from_rogue_client(
        &mut self,
        connection: ConnectionId,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        // Else that would happen with what the stranger says, and seem to be its doing.
        self.tick_leader_now()?;
        let Some(before) = self.status() else {
            return Ok(());
        };
        let Some(client) = self.rogue_clients.clients.get_mut(&connection) else {
            return Ok(());
        };
        let message = match frame::decode::<ToLeader>(bytes) {
            Ok(message) => message,
            Err(error) => {
                // The driver closes such a connection without asking the leader.
                self.note(format_args!("{connection:?} is no station: {error}"));
                self.stats.rogue_requests_rejected += 1;
                self.close(connection, Side::Server, false);
                return Ok(());
            }
        };
        client.last_reply = None;
        let (own_incarnation, process) = (client.id, self.server.process_id);
        let is_member = before
            .stations
            .iter()
            .any(|station| Some(station.incarnation) == own_incarnation.map(|id| id.0));
        let mut replaced = None;
        let expected = match (client.expected.filter(|_| is_member), &message) {
            (Some(reply), _) => reply,
            (_, ToLeader::Join(join)) => {
                let stations_max = self.plan.leader.stations_max;
                let (answer, ended) =
                    rogue_clients::expected_join_reply(&before, join, stations_max);
                replaced = ended;
                answer
            }
            (_, ToLeader::Status) => Reply::Status,
            (_, ToLeader::Checkpoint) => {
                client.checkpoint_requested_at = Some(CommitNumber(before.commit));
                Reply::NoReply
            }
            (_, ToLeader::Resume(_)) => Reply::UnknownIncarnation,
            _ => Reply::Violation(Breach::OutOfOrder),
        };
        self.on_leader_frame(connection, bytes)?;
        let (Some(after), true) = (self.status(), self.server.process_id == process) else {
            return Ok(()); // It died of something else.
        };
        let own = self.rogue_clients.clients.get(&connection);
        let reply = own.and_then(|client| client.last_reply);
        let own = own.and_then(|client| client.id);
        self.stats.rogue_requests_rejected += u64::from(matches!(reply, Some(Reply::Violation(_))));
        rogue_clients::check_reply(expected, reply.unwrap_or(Reply::NoReply))?;
        rogue_clients::check_others_unaffected(&before, &after, [own, replaced])
    }

    /// What the leader said reaches a stranger, who goes on if it was welcome.
    pub(crate) fn on_rogue_client_frame(
        &mut self,
        connection: ConnectionId,
        bytes: &[u8],
    ) -> Result<(), Violation> {
        let message: ToStation =
            frame::decode(bytes).map_err(|error| Violation::new(rogue_clients::ORACLE, error))?;
        let client = self.rogue_clients.clients.get_mut(&connection);
        if let (Some(client), ToStation::Welcome(welcome)) = (client, &message)
            && let Probe::Member(which) = client.probe
        {
            let (message, expected) = invalid_requests(welcome)[which].clone();
            client.expected = Some(expected);
            self.send(connection, Side::Server, &message);
        } else if !matches!(message, ToStation::Batch(_)) {
            self.rogue_clients.remove(connection);
            self.close(connection, Side::Client, false);
        }
        Ok(())
    }
}
