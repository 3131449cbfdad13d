//! The simulated network, between the stations and the leader and within a team. Each connection is
//! FIFO, has latency and limited bandwidth, and can break at any time, which drops its frames in
//! flight.
//!
//! ```text
//!   station                                leader
//!     | ---- frames, in order ------------> |     arrival = departure + delay, never reordered
//!     | <--- frames, a bounded window ----- |     departure is limited by the bandwidth
//!     X     break: frames in flight are lost X    each end detects it after its own delay
//!     # ==== partition: frames are held ==== #     they arrive afterward, as TCP retransmits
//!     ( )    black hole: nothing is delivered     only a timeout detects it
//! ```

mod host_faults;
mod shm_link;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_protocol::{ConnectionId, Span, Time};

use crate::random::{Random, RandomStream};
use crate::trace::Lane;
use shm_link::ShmLink;

/// Maximum latency during a delay spike, in microseconds.
const SPIKE_DELAY_US_MAX: u64 = 20_000;

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    /// The leader, a shard store, or the lower-numbered of two stations.
    Server,
    Client,
}

impl Side {
    pub(crate) fn other(self) -> Self {
        match self {
            Self::Server => Self::Client,
            Self::Client => Self::Server,
        }
    }
}

/// The endpoints and purpose of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoints {
    /// A station's session with the leader.
    Session(usize),
    /// A team station's checkpoint connection to the leader.
    TeamCheckpoint(usize),
    /// A link between two stations of a team.
    Team([usize; 2]),
    /// The connection on which a shard store reports to the leader.
    StoreReports(usize),
    /// A connection from a station or a shard store to the shard store with this index.
    Shards(Lane, usize),
    /// A rogue client's connection to the leader.
    RogueClient,
}

impl Endpoints {
    /// Returns the process at this end of the connection.
    pub(crate) fn at(self, side: Side) -> Lane {
        match (self, side) {
            (Self::Team(stations), side) => Lane::Station(stations[side as usize]),
            (Self::Shards(client, _), Side::Client) => client,
            (Self::Shards(_, store), Side::Server) | (Self::StoreReports(store), Side::Client) => {
                Lane::Store(store)
            }
            (_, Side::Server) => Lane::Leader,
            (Self::Session(member) | Self::TeamCheckpoint(member), Side::Client) => {
                Lane::Station(member)
            }
            (Self::RogueClient, Side::Client) => Lane::RogueClient,
        }
    }

    /// Returns the station if this is a connection between a station and a page server.
    fn member(self) -> Option<usize> {
        match self {
            Self::Session(member) | Self::TeamCheckpoint(member) => Some(member),
            Self::Shards(Lane::Station(member), _) => Some(member),
            Self::Team(_) | Self::StoreReports(_) | Self::Shards(..) | Self::RogueClient => None,
        }
    }
}

/// Latency, bandwidth and other parameters of the simulated connections.
#[derive(Debug, Clone)]
pub(crate) struct NetworkConditions {
    /// Latency between a station and the leader, in microseconds.
    pub(crate) delay_us: Range<u64>,
    /// Latency between the stations of a team, in microseconds.
    pub(crate) team_delay_us: Range<u64>,
    /// Percentage of frames that are delayed as in a delay spike.
    pub(crate) late_percent: u64,
    /// Transmission time of a slow link, in nanoseconds per byte.
    pub(crate) slow_ns_per_byte: u64,
    /// Percentage of links that are slow.
    pub(crate) slow_percent: u64,
    /// Percentage of sessions that use the shared-memory transport.
    pub(crate) shm_percent: u64,
    /// Number of bytes in flight at which the leader must stop sending.
    pub(crate) window_bytes: usize,
    /// Time until an end detects a broken connection, in microseconds.
    pub(crate) detection_us: Range<u64>,
}

#[derive(Debug, Default)]
struct Pipe {
    /// Frames in flight, each with its number in the trace.
    frames: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
    /// Departure time of the last frame.
    departed: Time,
    arrived: Time,
}

#[derive(Debug)]
struct Link {
    endpoints: Endpoints,
    /// Frames towards the server, and towards the client.
    pipes: [Pipe; 2],
    /// The rings that carry the bytes, if the link uses the shared-memory transport.
    shm: Option<ShmLink>,
    /// Whether each end considers the connection open, as `[server, client]`.
    open: [bool; 2],
    severed: bool,
    /// Whether the leader's kernel knows that the station's process has exited.
    process_exited: bool,
    byte_ns: u64,
    /// Whether frames toward each end are dropped silently, as `[server, client]`.
    black_holed: [bool; 2],
}

/// All simulated connections and partitions.
#[derive(Debug)]
pub(crate) struct Network {
    conditions: NetworkConditions,
    links: BTreeMap<ConnectionId, Link>,
    connections: u64,
    /// End time of the partition between a station and the leader in which one side receives
    /// nothing.
    partitions: BTreeMap<(usize, Side), Time>,
    /// End time of the partition that drops packets from one station to another, by `[from, to]`.
    blocks: BTreeMap<[usize; 2], Time>,
    /// End of the current delay spike, during which each frame's latency is drawn from a wide
    /// range.
    pub(crate) delay_spike_until: Time,
    seed: u64,
    /// Random stream for stores and rogue clients. The links of each station have their own stream.
    random: Random,
    randoms: BTreeMap<usize, Random>,
    /// The number of the next frame in the trace.
    pub(crate) next_frame: u64,
    /// Number of frames in flight on team links. A large team has too many links to scan.
    team_frames: usize,
    /// Ends of shared-memory links that the event loop must poll.
    pub(crate) woken: Vec<(ConnectionId, Side)>,
}

impl Network {
    pub(crate) fn new(conditions: NetworkConditions, seed: u64) -> Self {
        Self {
            conditions,
            links: BTreeMap::new(),
            connections: 0,
            partitions: BTreeMap::new(),
            blocks: BTreeMap::new(),
            delay_spike_until: Time(0),
            seed,
            random: Random::new(seed, RandomStream::Network),
            randoms: BTreeMap::new(),
            next_frame: 0,
            team_frames: 0,
            woken: Vec::new(),
        }
    }

    /// Ends all network faults and makes every link fast. Returns the black-holed connections,
    /// which the caller must break.
    pub(crate) fn heal(&mut self) -> Vec<ConnectionId> {
        (self.conditions.slow_percent, self.conditions.late_percent) = (0, 0);
        self.conditions.delay_us = 20..200;
        self.links.values_mut().for_each(|link| link.byte_ns = 0);
        self.partitions.clear();
        self.delay_spike_until = Time(0);
        let links = self.links.iter();
        let holes = links.filter(|(_, link)| link.black_holed != [false; 2]);
        holes.map(|(id, _)| *id).collect()
    }

    fn random(&mut self, endpoints: Endpoints) -> &mut Random {
        let member = match endpoints {
            Endpoints::Team([member, _]) => Some(member),
            _ => endpoints.member(),
        };
        let Some(member) = member else {
            return &mut self.random;
        };
        let fresh = || Random::nth(self.seed, RandomStream::Links, member as u64);
        self.randoms.entry(member).or_insert_with(fresh)
    }

    fn delay(&mut self, now: Time, id: ConnectionId) -> Option<Span> {
        let endpoints = self.endpoints(id)?;
        let range = match endpoints {
            Endpoints::Team(_) => self.conditions.team_delay_us.clone(),
            _ => self.conditions.delay_us.clone(),
        };
        let (is_spike, late_percent) = (now < self.delay_spike_until, self.conditions.late_percent);
        let random = self.random(endpoints);
        Some(match is_spike || random.chance(late_percent) {
            true => Span::from_micros(random.log_uniform(1..SPIKE_DELAY_US_MAX)),
            false => random.micros(range),
        })
    }

    /// Returns the end of the partition between a station and the leader, if there is one.
    pub(crate) fn leader_unreachable_until(&self, now: Time, member: usize) -> Option<Time> {
        let until = |side| self.partitions.get(&(member, side)).copied();
        let end = until(Side::Server).max(until(Side::Client));
        end.filter(|end| *end > now)
    }

    /// Returns the time until which a partition holds back frames for this end.
    pub(crate) fn held_until(&self, now: Time, id: ConnectionId, at: Side) -> Option<Time> {
        let link = self.links.get(&id).filter(|link| link.shm.is_none())?;
        let until = match link.endpoints {
            Endpoints::Team(stations) => {
                let from_to = [at.other(), at].map(|side| stations[side as usize]);
                self.blocks.get(&from_to)
            }
            other => self.partitions.get(&(other.member()?, at)),
        };
        until.copied().filter(|end| *end > now)
    }

    pub(crate) fn connect(&mut self, endpoints: Endpoints) -> ConnectionId {
        self.connections += 1;
        let id = ConnectionId(self.connections);
        let percent = self.conditions.slow_percent;
        let slow = self.random(endpoints).chance(percent);
        let percent = self.conditions.shm_percent;
        let may_share = percent > 0 && matches!(endpoints, Endpoints::Session(_));
        let shares = may_share && self.random(endpoints).chance(percent);
        let link = Link {
            endpoints,
            pipes: Default::default(),
            shm: shares.then(ShmLink::new),
            open: [true; 2],
            severed: false,
            process_exited: false,
            byte_ns: u64::from(slow) * self.conditions.slow_ns_per_byte,
            black_holed: [false; 2],
        };
        self.links.insert(id, link);
        id
    }

    /// Sends a frame without inspecting it. Returns its arrival time if a delivery must be
    /// scheduled.
    pub(crate) fn send(
        &mut self,
        now: Time,
        id: ConnectionId,
        to: Side,
        bytes: Vec<u8>,
    ) -> Option<Time> {
        let number = self.next_frame;
        self.next_frame += 1;
        let delay = self.delay(now, id)?;
        let link = self.links.get_mut(&id)?;
        if link.severed || !link.open[to as usize] {
            return None;
        }
        self.team_frames += usize::from(link.is_team_link());
        let pipe = &mut link.pipes[to as usize];
        pipe.departed = now.max(pipe.departed) + Span(link.byte_ns * bytes.len() as u64);
        pipe.arrived = pipe.arrived.max(pipe.departed + delay);
        pipe.bytes += bytes.len();
        let mut arrival = (!link.black_holed[to as usize]).then_some(pipe.arrived);
        if let (Some(shared), Some(_)) = (&mut link.shm, arrival) {
            // Schedule a delivery only if the receiver sleeps. Otherwise its next poll finds the
            // frame.
            arrival = arrival.filter(|_| shared.send(to, &bytes));
        }
        pipe.frames.push_back((number, bytes));
        arrival
    }

    /// Returns the next frame at this end and its number, unless it was lost.
    pub(crate) fn receive(&mut self, id: ConnectionId, at: Side) -> Option<(u64, Vec<u8>)> {
        let link = self.links.get_mut(&id)?;
        let shared = link.shm.as_mut().map(|shared| shared.receive(at));
        if let Some((_, woken)) = &shared {
            self.woken.extend(woken.iter().map(|side| (id, *side)));
        }
        let pipe = &mut link.pipes[at as usize];
        let (frame, bytes) = match shared {
            Some((bytes, _)) => {
                let bytes = bytes?;
                let sent = pipe.frames.pop_front()?;
                assert!(bytes == sent.1, "the shared-memory ring corrupted a frame");
                sent
            }
            None => pipe.frames.pop_front()?,
        };
        pipe.bytes -= bytes.len();
        self.team_frames -= usize::from(link.is_team_link());
        link.open[at as usize].then_some((frame, bytes))
    }

    /// Returns whether this end has unread input in its shared-memory ring.
    pub(crate) fn has_input(&self, id: ConnectionId, at: Side) -> bool {
        let link = self.links.get(&id).filter(|link| link.open[at as usize]);
        let shared = link.and_then(|link| link.shm.as_ref());
        shared.is_some_and(|shared| shared.has_input(at))
    }

    /// Returns whether the send window allows the leader to send another batch.
    pub(crate) fn has_capacity(&self, id: ConnectionId) -> bool {
        self.links.get(&id).is_none_or(|link| match &link.shm {
            Some(shared) => shared.is_flushed(Side::Server),
            None => link.pipes[Side::Client as usize].bytes < self.conditions.window_bytes,
        })
    }

    pub(crate) fn endpoints(&self, id: ConnectionId) -> Option<Endpoints> {
        self.links.get(&id).map(|link| link.endpoints)
    }

    /// Closes one end, and returns when the other end will detect it. Frames that were already sent
    /// arrive first, unless `lossy` is set.
    pub(crate) fn close(
        &mut self,
        now: Time,
        id: ConnectionId,
        side: Side,
        lossy: bool,
    ) -> Option<Time> {
        let delay = self.delay(now, id)?;
        let link = self.links.get_mut(&id)?;
        link.open[side as usize] = false;
        if lossy {
            self.team_frames -= link.sever();
        }
        let other = side.other() as usize;
        let is_notified = link.open[other] && !link.black_holed[other];
        let when = is_notified.then(|| link.pipes[other].arrived.max(now) + delay);
        self.remove_if_closed(id);
        when
    }

    /// Records that the leader's kernel reports the exit of the station's process.
    pub(crate) fn mark_process_exited(&mut self, id: ConnectionId) {
        if let Some(link) = self.links.get_mut(&id) {
            link.process_exited = true;
        }
    }

    /// Breaks a connection. Returns when the server and the client will detect it.
    pub(crate) fn break_link(&mut self, now: Time, id: ConnectionId) -> Option<[Time; 2]> {
        let detection = self.conditions.detection_us.clone();
        let endpoints = self.endpoints(id)?;
        let random = self.random(endpoints);
        let spans = [random.micros(detection.clone()), random.micros(detection)];
        let link = self.links.get_mut(&id)?;
        self.team_frames -= link.sever();
        Some(spans.map(|span| now + span))
    }

    /// Partitions `members` from the leader until `until`. Frames toward `sides` are held back, and
    /// the stations cannot connect.
    pub(crate) fn partition(&mut self, members: &[usize], sides: &[Side], until: Time) {
        for (&member, &side) in members
            .iter()
            .flat_map(|it| std::iter::repeat(it).zip(sides))
        {
            let end = self.partitions.entry((member, side)).or_default();
            *end = until.max(*end);
            let links = self.links.values_mut();
            for link in links.filter(|link| link.endpoints.member() == Some(member)) {
                let pipe = &mut link.pipes[side as usize];
                pipe.arrived = pipe.arrived.max(until);
            }
        }
    }

    /// Silently drops all further frames toward this end, as well as the notification of a close.
    pub(crate) fn black_hole(&mut self, id: ConnectionId, to: Side) {
        if let Some(link) = self.links.get_mut(&id) {
            link.black_holed[to as usize] = true;
        }
    }

    /// Delays all further frames toward this end until `until`.
    pub(crate) fn stall(&mut self, id: ConnectionId, at: Side, until: Time) {
        if let Some(link) = self.links.get_mut(&id) {
            let pipe = &mut link.pipes[at as usize];
            pipe.arrived = pipe.arrived.max(until);
        }
    }

    /// Marks this end as closed. Returns whether the station's process exited, or `None` if the end
    /// was already closed.
    pub(crate) fn observe_close(&mut self, id: ConnectionId, side: Side) -> Option<bool> {
        let link = self.links.get_mut(&id)?;
        let process_exited = link.process_exited;
        let was_open = std::mem::take(&mut link.open[side as usize]);
        self.remove_if_closed(id);
        was_open.then_some(process_exited)
    }

    /// Returns the connections with the leader that `side` considers open.
    pub(crate) fn open_connections(&self, side: Side) -> Vec<ConnectionId> {
        let is_open = |link: &Link| {
            link.open[side as usize] && link.endpoints.at(Side::Server) == Lane::Leader
        };
        let open = self.links.iter().filter(|(_, link)| is_open(link));
        open.map(|(id, _)| *id).collect()
    }

    /// Returns whether any frame is in flight between the stations of a team.
    pub(crate) fn has_team_traffic(&self) -> bool {
        self.team_frames > 0
    }

    /// Removes all links of a team that has ended, and drops their frames in flight.
    pub(crate) fn remove_team_links(&mut self) {
        self.team_frames = 0;
        self.links.retain(|_, link| !link.is_team_link());
    }

    fn remove_if_closed(&mut self, id: ConnectionId) {
        if let Some(link) = self.links.get_mut(&id).filter(|it| it.open == [false; 2]) {
            self.team_frames -= link.sever();
            self.links.remove(&id);
        }
    }
}

impl Link {
    fn is_team_link(&self) -> bool {
        matches!(self.endpoints, Endpoints::Team(_))
    }

    /// Breaks the link and drops its frames in flight. Returns their share of
    /// [`Network::team_frames`].
    fn sever(&mut self) -> usize {
        (self.severed, self.shm) = (true, None);
        let mut dropped = 0;
        for pipe in &mut self.pipes {
            dropped += pipe.frames.drain(..).count();
            pipe.bytes = 0;
        }
        if self.is_team_link() { dropped } else { 0 }
    }
}
