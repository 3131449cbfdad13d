//! Rogue clients, which violate the protocol or send garbage. The handshake is not simulated, so
//! they get past it. The leader must reject their messages with the correct error, and no other
//! station may be affected.
//!
//! ```text
//!   connect --> invalid first message --> rejected
//!         \---> join --> welcome --> protocol violation --> rejected, incarnation ended
//! ```

use std::collections::BTreeMap;

use plurix_protocol::ConnectionId;
use plurix_wire::message::{
    Commit, FETCH_PAGES_MAX, IncarnationTag, Join, PageCacheLines, PageRange, Request, Resume,
    SessionRejection, ToLeader, ToStation, Violation as Breach, Welcome,
};
use plurix_wire::{
    CacheLineMask, CommitNumber, CommitSequence, Generation, Incarnation, PAGE_BYTES, PageNumber,
    StationId, WriteSet, frame,
};

use crate::network::{Endpoints, Side};
use crate::oracle::rogue_clients::{self, ORACLE, Reply};
use crate::oracle::{Result, Violation, require};
use crate::random::Random;
use crate::world::World;

/// The behavior of a rogue client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Probe {
    /// Requests the status, which any client may do.
    #[default]
    Status,
    /// Requests a checkpoint, which any client may do, and waits for it.
    Checkpoint,
    /// Sends bytes that do not decode as a message.
    Garbage,
    /// Sends a member's request without having a session.
    NoSession,
    /// Resumes an incarnation that the leader never assigned.
    UnknownIncarnation,
    /// Joins with the ID of an existing station.
    TakenStationId,
    /// Joins, then sends the entry of [`invalid_requests`] with this index.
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

/// Returns messages that are invalid or have no effect when a member sends them, each with the
/// reply that the leader must give.
fn invalid_requests(welcome: &Welcome) -> [(ToLeader, Reply); INVALID_REQUEST_COUNT] {
    let (incarnation, generation) = (welcome.incarnation, welcome.generation);
    let tag = IncarnationTag::new(incarnation, generation);
    let other_incarnation = IncarnationTag::new(Incarnation(incarnation.0 ^ 1), generation);
    let other_generation =
        IncarnationTag::new(incarnation, Generation(generation.0.wrapping_add(1)));
    let leave = |sender| ToLeader::Request(sender, Request::Leave);
    let fetch = |first, count, snapshot| {
        let range = PageRange::new(first, count);
        ToLeader::Request(tag, Request::Fetch { range, snapshot })
    };
    let commit = |sequence, snapshot, reads: &[u32], writes| {
        let read = |page: &u32| PageCacheLines::new(PageNumber(*page), CacheLineMask(1));
        let commit = Commit {
            sequence: CommitSequence(sequence),
            snapshot,
            reads: reads.iter().map(read).collect(),
            writes,
            ..Commit::default()
        };
        ToLeader::Request(tag, Request::Commit(commit))
    };
    let write = |page| WriteSet::single(page, 0, &[0xee]);
    let pages = vec![PageNumber(1).into(), PageNumber(0).into()];
    let (page, through, future) = (PageNumber(0), welcome.through, CommitNumber(1 << 60));
    let beyond = PageNumber((welcome.heap_bytes / PAGE_BYTES as u64) as u32);
    let [order, list, heap, time, window] = [
        Breach::OutOfOrder,
        Breach::MalformedList,
        Breach::PageBeyondHeap,
        Breach::SnapshotFromTheFuture,
        Breach::SequenceOutOfWindow,
    ]
    .map(|breach| Reply::Rejected(SessionRejection::Violation(breach)));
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
        (leave(other_incarnation), Reply::Nothing),
        (leave(other_generation), Reply::Nothing),
        (leave(tag), Reply::Nothing),
    ]
}

/// State of one rogue client's connection.
#[derive(Debug, Default)]
struct RogueClient {
    probe: Probe,
    id: Option<Incarnation>,
    /// The reply that the leader must give to the request that the client sent after joining.
    expected: Option<Reply>,
    /// The leader's most recent reply.
    last_reply: Option<Reply>,
    /// The latest commit at the time when the client requested a checkpoint.
    checkpoint_requested_at: Option<CommitNumber>,
}

/// The connected rogue clients.
#[derive(Debug, Default)]
pub(crate) struct RogueClients {
    clients: BTreeMap<ConnectionId, RogueClient>,
}

impl RogueClients {
    /// Records a message from the leader if `connection` belongs to a rogue client.
    pub(crate) fn on_reply(&mut self, connection: ConnectionId, message: &ToStation) {
        if let Some(client) = self.clients.get_mut(&connection) {
            if let ToStation::Welcome(welcome) = message {
                client.id = Some(welcome.incarnation);
            }
            client.last_reply = rogue_clients::classify(message);
        }
    }

    /// Returns the latest commit at the time when the rogue client on `connection` requested a
    /// checkpoint.
    pub(crate) fn checkpoint_requested_at(&self, connection: ConnectionId) -> Option<CommitNumber> {
        self.clients.get(&connection)?.checkpoint_requested_at
    }

    pub(crate) fn remove(&mut self, connection: ConnectionId) {
        self.clients.remove(&connection);
    }
}

impl World {
    /// Connects a new rogue client and sends its first message.
    pub(crate) fn connect_rogue_client(&mut self) -> Result<()> {
        let Some(status) = self.status() else {
            return Ok(());
        };
        let probe = Probe::draw(&mut self.rogue_rng);
        let connection = self.network.connect(Endpoints::RogueClient);
        let text = format_args!("a rogue client connects on {connection:?}: {probe:?}");
        self.note(text);
        let client = self.rogue_clients.clients.entry(connection).or_default();
        client.probe = probe;
        let (first, generation) = (status.stations.first(), Generation(status.generation));
        let message = match probe {
            Probe::Status => ToLeader::Status,
            Probe::Checkpoint => ToLeader::Checkpoint,
            Probe::Garbage => {
                let length = self.rogue_rng.within(1..64);
                let random = &mut self.rogue_rng;
                let bytes: Vec<u8> = (0..length).map(|_| random.below(256) as u8).collect();
                let text = format_args!("{length} bytes of garbage");
                self.send_frame(connection, Side::Server, bytes, text);
                return Ok(());
            }
            Probe::NoSession => {
                let incarnation = first.map(|it| Incarnation(it.incarnation));
                let tag = IncarnationTag::new(incarnation.unwrap_or_default(), generation);
                ToLeader::Request(tag, Request::Leave)
            }
            Probe::UnknownIncarnation => ToLeader::Resume(Resume {
                incarnation: Incarnation(u64::MAX),
                generation,
                ..Resume::default()
            }),
            Probe::TakenStationId => ToLeader::Join(Join {
                station: first.map(|it| StationId(it.station)),
                ..Join::default()
            }),
            Probe::Member(_) => ToLeader::Join(Join::default()),
        };
        self.send(connection, Side::Server, &message);
        Ok(())
    }

    /// Delivers a rogue client's frame to the leader, and checks the leader's reply and state.
    pub(crate) fn on_rogue_frame(&mut self, connection: ConnectionId, bytes: &[u8]) -> Result<()> {
        // Process expired timeouts first, so that their effects are not attributed to this frame.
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
                // Like the real page server, close the connection on an undecodable frame without
                // passing the frame to the leader.
                self.note(format_args!("invalid frame on {connection:?}: {error}"));
                self.close(connection, Side::Server, false);
                return Ok(());
            }
        };
        client.last_reply = None;
        let (own, process) = (client.id.map(|id| id.0), self.server.cpu.process_id);
        let is_member = before.stations.iter().any(|it| Some(it.incarnation) == own);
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
                Reply::Nothing
            }
            (_, ToLeader::Resume(_)) => Reply::Rejected(SessionRejection::UnknownIncarnation),
            _ => Reply::Rejected(SessionRejection::Violation(Breach::OutOfOrder)),
        };
        self.on_leader_frame(connection, bytes)?;
        let (Some(after), true) = (self.status(), self.server.cpu.process_id == process) else {
            return Ok(()); // The leader exited for an unrelated reason.
        };
        let own = self.rogue_clients.clients.get(&connection);
        let reply = own.and_then(|client| client.last_reply);
        let own = own.and_then(|client| client.id);
        let reply = reply.unwrap_or(Reply::Nothing);
        require!(reply == expected, "received {reply:?} for {expected:?}");
        rogue_clients::check_others_unaffected(&before, &after, [own, replaced])
    }

    /// Handles the leader's reply at a rogue client, which sends its invalid request after a
    /// welcome.
    pub(crate) fn on_rogue_reply(&mut self, connection: ConnectionId, bytes: &[u8]) -> Result<()> {
        let message: ToStation =
            frame::decode(bytes).map_err(|error| Violation::new(ORACLE, error))?;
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
