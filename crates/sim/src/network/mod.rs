//! All connections, between stations and the leader and within a team: ordered each on its own, slow, late,
//! and lost at any moment together with what was under way.
//!
//! ```text
//!   station                                leader
//!     | ---- frames, in order ------------> |     arrival = departure + delay, never overtaking
//!     | <--- frames, a bounded window ----- |     departure waits for the link's speed
//!     X      cut: frames under way vanish   X     each end learns it after a time of its own
//!     # ==== partition: frames are held ==== #     and arrive when it ends, as TCP sends them again
//!     ( )    black hole: accepts, never gives     only silence tells
//! ```

mod host_faults;
mod shm_link;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_protocol::{ConnectionId, Span, Time};

use crate::random::{Random, RandomStream};
use crate::trace::Lane;
use shm_link::ShmLink;

/// The longest that a frame travels in a squall, in microseconds.
const SPIKE_DELAY_US_MAX: u64 = 20_000;

/// One end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// The leader, or the lower one of two stations.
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

/// Whom a connection joins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Endpoints {
    /// A station has its session on it.
    Session(usize),
    /// A station of a team speaks of recovery lines.
    TeamCheckpoint(usize),
    /// Two stations of a team.
    Team([usize; 2]),
    /// The leader, and one who is no member and not honest.
    RogueClient,
}

impl Endpoints {
    /// Who has this end.
    pub(crate) fn at(self, side: Side) -> Lane {
        match (self, side) {
            (Self::Team(stations), side) => Lane::Station(stations[side as usize]),
            (_, Side::Server) => Lane::Leader,
            (Self::Session(member) | Self::TeamCheckpoint(member), Side::Client) => {
                Lane::Station(member)
            }
            (Self::RogueClient, Side::Client) => Lane::RogueClient,
        }
    }

    /// The station that the leader is joined with.
    fn member(self) -> Option<usize> {
        match self {
            Self::Session(member) | Self::TeamCheckpoint(member) => Some(member),
            Self::Team(_) | Self::RogueClient => None,
        }
    }
}

/// What connections are like.
#[derive(Debug, Clone)]
pub(crate) struct NetworkConditions {
    /// Time that a frame travels, in microseconds,
    pub(crate) delay_us: Range<u64>,
    /// and within a team.
    pub(crate) team_delay_us: Range<u64>,
    /// How many of a hundred frames travel as in a squall.
    pub(crate) late_percent: u64,
    /// Time that a slow link takes for a byte, in nanoseconds.
    pub(crate) slow_ns_per_byte: u64,
    /// How many of a hundred links are slow.
    pub(crate) slow_percent: u64,
    /// How many of a hundred sessions go through memory that both sides share.
    pub(crate) shm_percent: u64,
    /// Bytes under way after which the leader must wait.
    pub(crate) window_bytes: usize,
    /// Time until an end notices that a connection was cut, in microseconds.
    pub(crate) detection_us: Range<u64>,
}

#[derive(Debug, Default)]
struct Pipe {
    /// Each with the number by which the trace knows it.
    frames: VecDeque<(u64, Vec<u8>)>,
    bytes: usize,
    /// The last frame's departure and arrival.
    departed: Time,
    arrived: Time,
}

#[derive(Debug)]
struct Link {
    endpoints: Endpoints,
    /// Frames towards the server, and towards the client.
    pipes: [Pipe; 2],
    /// Carries their bytes, if the two share memory.
    shm: Option<ShmLink>,
    /// Whether the server's and the client's end believe in it.
    open: [bool; 2],
    severed: bool,
    /// The station's process ended, and the leader's kernel knows.
    process_exited: bool,
    byte_ns: u64,
    /// Whether frames towards the server's and the client's end vanish without a word.
    black_holed: [bool; 2],
}

/// Stations that are cut off from the leader for a while.
#[derive(Debug)]
struct Partition {
    members: Vec<usize>,
    /// The ends that hear nothing.
    sides: Vec<Side>,
    until: Time,
}

/// All connections.
#[derive(Debug)]
pub(crate) struct Network {
    conditions: NetworkConditions,
    links: BTreeMap<ConnectionId, Link>,
    connections: u64,
    partitions: Vec<Partition>,
    /// Until when packets from one station to another are dropped.
    blocks: BTreeMap<[usize; 2], Time>,
    /// Until then frames take any time of a wide range, each its own.
    delay_spike_until: Time,
    seed: u64,
    /// For strangers; each station's links draw from a stream of their own.
    random: Random,
    randoms: BTreeMap<usize, Random>,
    frames: u64,
    /// Frames that were under way when their connection broke.
    dropped: Vec<u64>,
    /// Ends of shared memory with something to do.
    woken: Vec<(ConnectionId, Side)>,
}

impl Network {
    pub(crate) fn new(conditions: NetworkConditions, seed: u64) -> Self {
        Self {
            conditions,
            links: BTreeMap::new(),
            connections: 0,
            partitions: Vec::new(),
            blocks: BTreeMap::new(),
            delay_spike_until: Time(0),
            seed,
            random: Random::new(seed, RandomStream::Network),
            randoms: BTreeMap::new(),
            frames: 0,
            dropped: Vec::new(),
            woken: Vec::new(),
        }
    }

    /// Faults are over: links are quick, and connections that swallow frames are cut, as somebody
    /// would in the end; returns which.
    pub(crate) fn heal(&mut self) -> Vec<ConnectionId> {
        (self.conditions.slow_percent, self.conditions.late_percent) = (0, 0);
        self.conditions.delay_us = 20..200;
        self.links.values_mut().for_each(|link| link.byte_ns = 0);
        self.partitions.clear();
        self.delay_spike_until = Time(0);
        let holes = self
            .links
            .iter()
            .filter(|(_, link)| link.black_holed != [false; 2]);
        holes.map(|(id, _)| *id).collect()
    }

    fn random(&mut self, endpoints: Endpoints) -> &mut Random {
        let seed = self.seed;
        match endpoints {
            Endpoints::Session(member)
            | Endpoints::TeamCheckpoint(member)
            | Endpoints::Team([member, _]) => {
                let fresh = || Random::new(seed, RandomStream::Links(member));
                self.randoms.entry(member).or_insert_with(fresh)
            }
            Endpoints::RogueClient => &mut self.random,
        }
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

    /// Until when a station cannot reach the leader, if a wall is between them.
    pub(crate) fn leader_unreachable_until(&self, now: Time, member: usize) -> Option<Time> {
        let partitions = self
            .partitions
            .iter()
            .filter(|partition| partition.until > now);
        let own = partitions.filter(|partition| partition.members.contains(&member));
        own.map(|partition| partition.until).max()
    }

    /// Until when a frame that is due at this end is held by a wall.
    pub(crate) fn held_until(&self, now: Time, id: ConnectionId, at: Side) -> Option<Time> {
        let link = self.links.get(&id).filter(|link| link.shm.is_none())?;
        let Some(member) = link.endpoints.member() else {
            return self.blocked_until(now, id, at);
        };
        let partitions = self
            .partitions
            .iter()
            .filter(|partition| partition.until > now);
        let own = partitions.filter(|w| w.members.contains(&member) && w.sides.contains(&at));
        own.map(|partition| partition.until).max()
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
            byte_ns: if slow {
                self.conditions.slow_ns_per_byte
            } else {
                0
            },
            black_holed: [false; 2],
        };
        self.links.insert(id, link);
        id
    }

    /// Puts a frame under way, whatever is in it; returns its number, and when it will arrive, if
    /// ever.
    pub(crate) fn send(
        &mut self,
        now: Time,
        id: ConnectionId,
        to: Side,
        bytes: Vec<u8>,
    ) -> Option<(u64, Option<Time>)> {
        let delay = self.delay(now, id)?;
        let link = self.links.get_mut(&id)?;
        if link.severed || !link.open[to as usize] {
            return None;
        }
        let pipe = &mut link.pipes[to as usize];
        pipe.departed = now.max(pipe.departed) + Span(link.byte_ns * bytes.len() as u64);
        pipe.arrived = pipe.arrived.max(pipe.departed + delay);
        pipe.bytes += bytes.len();
        self.frames += 1;
        let mut arrival = (!link.black_holed[to as usize]).then_some(pipe.arrived);
        if let (Some(shared), Some(_)) = (&mut link.shm, arrival) {
            // Who is awake sees it without being told.
            arrival = arrival.filter(|_| shared.send(to, &bytes));
        }
        pipe.frames.push_back((self.frames, bytes));
        Some((self.frames, arrival))
    }

    /// The frame that has arrived, unless it was lost, and its number.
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
                assert!(bytes == sent.1, "shared memory gives what was put in");
                sent
            }
            None => pipe.frames.pop_front()?,
        };
        pipe.bytes -= bytes.len();
        if !link.open[at as usize] {
            self.dropped.push(frame);
            return None;
        }
        Some((frame, bytes))
    }

    /// The frames that vanished since this was last asked.
    pub(crate) fn take_dropped(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.dropped)
    }

    /// The ends of shared memory that have had a reason to look at it since this was last asked.
    pub(crate) fn take_woken(&mut self) -> Vec<(ConnectionId, Side)> {
        std::mem::take(&mut self.woken)
    }

    /// Whether this end has not seen yet all that shared memory has for it.
    pub(crate) fn has_input(&self, id: ConnectionId, at: Side) -> bool {
        let link = self.links.get(&id).filter(|link| link.open[at as usize]);
        let shared = link.and_then(|link| link.shm.as_ref());
        shared.is_some_and(|shared| shared.has_input(at))
    }

    /// Whether the leader may put another batch on its way.
    pub(crate) fn has_capacity(&self, id: ConnectionId) -> bool {
        self.links.get(&id).is_none_or(|link| match &link.shm {
            Some(shared) => shared.is_flushed(Side::Server),
            None => link.pipes[Side::Client as usize].bytes < self.conditions.window_bytes,
        })
    }

    pub(crate) fn endpoints(&self, id: ConnectionId) -> Option<Endpoints> {
        self.links.get(&id).map(|link| link.endpoints)
    }

    /// This end closes. Returns when the other one will know; what it had sent arrives before, unless
    /// `lossy`.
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
            self.dropped.extend(sever(link));
        }
        let other = side.other() as usize;
        let is_notified = link.open[other] && !link.black_holed[other];
        let when = is_notified.then(|| link.pipes[other].arrived.max(now) + delay);
        self.remove_if_closed(id);
        when
    }

    /// The station's process ended and its kernel says so.
    pub(crate) fn mark_process_exited(&mut self, id: ConnectionId) {
        if let Some(link) = self.links.get_mut(&id) {
            link.process_exited = true;
        }
    }

    /// The connection breaks; returns when the server's and the client's end will know.
    pub(crate) fn cut(&mut self, now: Time, id: ConnectionId) -> Option<[Time; 2]> {
        let detection = self.conditions.detection_us.clone();
        let endpoints = self.endpoints(id)?;
        let random = self.random(endpoints);
        let spans = [random.micros(detection.clone()), random.micros(detection)];
        let link = self.links.get_mut(&id)?;
        self.dropped.extend(sever(link));
        Some(spans.map(|span| now + span))
    }

    /// Frames in these directions are held until `until`, and the stations cannot connect.
    pub(crate) fn partition(
        &mut self,
        now: Time,
        members: Vec<usize>,
        sides: &[Side],
        until: Time,
    ) {
        self.partitions.retain(|partition| partition.until > now);
        for link in self.links.values_mut() {
            let member = link.endpoints.member();
            if member.is_some_and(|member| members.contains(&member)) {
                for side in sides {
                    let pipe = &mut link.pipes[*side as usize];
                    pipe.arrived = pipe.arrived.max(until);
                }
            }
        }
        let sides = sides.to_vec();
        self.partitions.push(Partition {
            members,
            sides,
            until,
        });
    }

    /// From now on what is sent towards this end vanishes, and so does the news of a close.
    pub(crate) fn black_hole(&mut self, id: ConnectionId, to: Side) {
        if let Some(link) = self.links.get_mut(&id) {
            link.black_holed[to as usize] = true;
        }
    }

    /// Until `until` links overtake each other.
    pub(crate) fn delay_spike(&mut self, until: Time) {
        self.delay_spike_until = until;
    }

    /// Nothing arrives at this end before `until`.
    pub(crate) fn stall(&mut self, id: ConnectionId, at: Side, until: Time) {
        if let Some(link) = self.links.get_mut(&id) {
            let pipe = &mut link.pipes[at as usize];
            pipe.arrived = pipe.arrived.max(until);
        }
    }

    /// This end learns of the close; returns whether it did not know, and the station died.
    pub(crate) fn observe_close(&mut self, id: ConnectionId, side: Side) -> Option<bool> {
        let link = self.links.get_mut(&id)?;
        let process_exited = link.process_exited;
        let was_open = std::mem::take(&mut link.open[side as usize]);
        self.remove_if_closed(id);
        was_open.then_some(process_exited)
    }

    /// The connections with the leader that this end believes in.
    pub(crate) fn open_connections(&self, side: Side) -> Vec<ConnectionId> {
        let is_open = |link: &Link| link.open[side as usize] && !link.is_team_link();
        let links = self.links.iter();
        links
            .filter_map(|(id, link)| is_open(link).then_some(*id))
            .collect()
    }

    /// Whether anything is under way within a team.
    pub(crate) fn has_team_traffic(&self) -> bool {
        let mut links = self.links.values().filter(|link| link.is_team_link());
        links.any(|link| link.pipes.iter().any(|pipe| !pipe.frames.is_empty()))
    }

    /// A team has ended, and all connections in it with what was under way.
    pub(crate) fn remove_team_links(&mut self) {
        let removed = self.links.extract_if(.., |_, link| link.is_team_link());
        for (_, mut link) in removed {
            self.dropped.extend(sever(&mut link));
        }
    }

    fn remove_if_closed(&mut self, id: ConnectionId) {
        if self
            .links
            .get(&id)
            .is_some_and(|link| link.open == [false; 2])
        {
            self.links.remove(&id);
        }
    }
}

impl Link {
    fn is_team_link(&self) -> bool {
        matches!(self.endpoints, Endpoints::Team(_))
    }
}

/// Breaks the link; returns the frames that were under way.
fn sever(link: &mut Link) -> Vec<u64> {
    link.severed = true;
    link.shm = None;
    let mut dropped = Vec::new();
    for pipe in &mut link.pipes {
        dropped.extend(pipe.frames.drain(..).map(|(frame, _)| frame));
        pipe.bytes = 0;
    }
    dropped
}
