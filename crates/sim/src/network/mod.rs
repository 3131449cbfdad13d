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

mod hosts;
mod rings;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use plurix_protocol::{ConnectionId, Span, Time};

use crate::random::{Purpose, Random};
use crate::trace::Lane;
use rings::Shared;

/// The longest that a frame travels in a squall, in microseconds.
const SQUALL_US_MAX: u64 = 20_000;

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
pub(crate) enum Parties {
    /// A station has its session on it.
    Session(usize),
    /// A station of a team speaks of recovery lines.
    Lines(usize),
    /// Two stations of a team.
    Team([usize; 2]),
    /// The leader, and one who is no member and not honest.
    Stranger,
}

impl Parties {
    /// Who has this end.
    pub(crate) fn at(self, side: Side) -> Lane {
        match (self, side) {
            (Self::Team(stations), side) => Lane::Station(stations[side as usize]),
            (_, Side::Server) => Lane::Leader,
            (Self::Session(member) | Self::Lines(member), Side::Client) => Lane::Station(member),
            (Self::Stranger, Side::Client) => Lane::Stranger,
        }
    }

    /// The station that the leader is joined with.
    fn member(self) -> Option<usize> {
        match self {
            Self::Session(member) | Self::Lines(member) => Some(member),
            Self::Team(_) | Self::Stranger => None,
        }
    }
}

/// What connections are like.
#[derive(Debug, Clone)]
pub(crate) struct Weather {
    /// Time that a frame travels, in microseconds,
    pub(crate) delay_us: Range<u64>,
    /// and within a team.
    pub(crate) team_us: Range<u64>,
    /// How many of a hundred frames travel as in a squall.
    pub(crate) late_percent: u64,
    /// Time that a slow link takes for a byte, in nanoseconds.
    pub(crate) slow_ns: u64,
    /// How many of a hundred links are slow.
    pub(crate) slow_percent: u64,
    /// How many of a hundred sessions go through memory that both sides share.
    pub(crate) shared_percent: u64,
    /// Bytes under way after which the leader must wait.
    pub(crate) window_bytes: usize,
    /// Time until an end notices that a connection was cut, in microseconds.
    pub(crate) notice_us: Range<u64>,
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
    parties: Parties,
    /// Frames towards the server, and towards the client.
    pipes: [Pipe; 2],
    /// Carries their bytes, if the two share memory.
    shared: Option<Shared>,
    /// Whether the server's and the client's end believe in it.
    open: [bool; 2],
    severed: bool,
    /// The station's process ended, and the leader's kernel knows.
    died: bool,
    byte_ns: u64,
    /// Whether frames towards the server's and the client's end vanish without a word.
    swallows: [bool; 2],
}

/// Stations that are cut off from the leader for a while.
#[derive(Debug)]
struct Wall {
    members: Vec<usize>,
    /// The ends that hear nothing.
    sides: Vec<Side>,
    until: Time,
}

/// All connections.
#[derive(Debug)]
pub(crate) struct Network {
    weather: Weather,
    links: BTreeMap<ConnectionId, Link>,
    connections: u64,
    walls: Vec<Wall>,
    /// Until when packets from one station to another are dropped.
    blocks: BTreeMap<[usize; 2], Time>,
    /// Until then frames take any time of a wide range, each its own.
    squall_until: Time,
    seed: u64,
    /// For strangers; each station's links draw from a stream of their own.
    random: Random,
    randoms: BTreeMap<usize, Random>,
    frames: u64,
    /// Frames that were under way when their connection broke.
    vanished: Vec<u64>,
    /// Ends of shared memory with something to do.
    woken: Vec<(ConnectionId, Side)>,
}

impl Network {
    pub(crate) fn new(weather: Weather, seed: u64) -> Self {
        Self {
            weather,
            links: BTreeMap::new(),
            connections: 0,
            walls: Vec::new(),
            blocks: BTreeMap::new(),
            squall_until: Time(0),
            seed,
            random: Random::new(seed, Purpose::Network),
            randoms: BTreeMap::new(),
            frames: 0,
            vanished: Vec::new(),
            woken: Vec::new(),
        }
    }

    /// Faults are over: links are quick, and connections that swallow frames are cut, as somebody
    /// would in the end; returns which.
    pub(crate) fn calm(&mut self) -> Vec<ConnectionId> {
        (self.weather.slow_percent, self.weather.late_percent) = (0, 0);
        self.weather.delay_us = 20..200;
        self.links.values_mut().for_each(|link| link.byte_ns = 0);
        self.walls.clear();
        self.squall_until = Time(0);
        let holes = self
            .links
            .iter()
            .filter(|(_, link)| link.swallows != [false; 2]);
        holes.map(|(id, _)| *id).collect()
    }

    fn random(&mut self, parties: Parties) -> &mut Random {
        let seed = self.seed;
        match parties {
            Parties::Session(member) | Parties::Lines(member) | Parties::Team([member, _]) => {
                let fresh = || Random::new(seed, Purpose::Links(member));
                self.randoms.entry(member).or_insert_with(fresh)
            }
            Parties::Stranger => &mut self.random,
        }
    }

    fn delay(&mut self, now: Time, id: ConnectionId) -> Option<Span> {
        let parties = self.parties(id)?;
        let range = match parties {
            Parties::Team(_) => self.weather.team_us.clone(),
            _ => self.weather.delay_us.clone(),
        };
        let (is_squall, late_percent) = (now < self.squall_until, self.weather.late_percent);
        let random = self.random(parties);
        Some(match is_squall || random.chance(late_percent) {
            true => Span::from_micros(random.log_within(1..SQUALL_US_MAX)),
            false => random.micros(range),
        })
    }

    /// Until when a station cannot reach the leader, if a wall is between them.
    pub(crate) fn walled_until(&self, now: Time, member: usize) -> Option<Time> {
        let walls = self.walls.iter().filter(|wall| wall.until > now);
        let own = walls.filter(|wall| wall.members.contains(&member));
        own.map(|wall| wall.until).max()
    }

    /// Until when a frame that is due at this end is held by a wall.
    pub(crate) fn held_until(&self, now: Time, id: ConnectionId, at: Side) -> Option<Time> {
        let link = self.links.get(&id).filter(|link| link.shared.is_none())?;
        let Some(member) = link.parties.member() else {
            return self.blocked_until(now, id, at);
        };
        let walls = self.walls.iter().filter(|wall| wall.until > now);
        let own = walls.filter(|w| w.members.contains(&member) && w.sides.contains(&at));
        own.map(|wall| wall.until).max()
    }

    pub(crate) fn connect(&mut self, parties: Parties) -> ConnectionId {
        self.connections += 1;
        let id = ConnectionId(self.connections);
        let percent = self.weather.slow_percent;
        let slow = self.random(parties).chance(percent);
        let percent = self.weather.shared_percent;
        let may_share = percent > 0 && matches!(parties, Parties::Session(_));
        let shares = may_share && self.random(parties).chance(percent);
        let link = Link {
            parties,
            pipes: Default::default(),
            shared: shares.then(Shared::new),
            open: [true; 2],
            severed: false,
            died: false,
            byte_ns: if slow { self.weather.slow_ns } else { 0 },
            swallows: [false; 2],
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
        let mut arrival = (!link.swallows[to as usize]).then_some(pipe.arrived);
        if let (Some(shared), Some(_)) = (&mut link.shared, arrival) {
            // Who is awake sees it without being told.
            arrival = arrival.filter(|_| shared.send(to, &bytes));
        }
        pipe.frames.push_back((self.frames, bytes));
        Some((self.frames, arrival))
    }

    /// The frame that has arrived, unless it was lost, and its number.
    pub(crate) fn receive(&mut self, id: ConnectionId, at: Side) -> Option<(u64, Vec<u8>)> {
        let link = self.links.get_mut(&id)?;
        let shared = link.shared.as_mut().map(|shared| shared.receive(at));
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
            self.vanished.push(frame);
            return None;
        }
        Some((frame, bytes))
    }

    /// The frames that vanished since this was last asked.
    pub(crate) fn take_vanished(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.vanished)
    }

    /// The ends of shared memory that have had a reason to look at it since this was last asked.
    pub(crate) fn take_woken(&mut self) -> Vec<(ConnectionId, Side)> {
        std::mem::take(&mut self.woken)
    }

    /// Whether this end has not seen yet all that shared memory has for it.
    pub(crate) fn has_input(&self, id: ConnectionId, at: Side) -> bool {
        let link = self.links.get(&id).filter(|link| link.open[at as usize]);
        let shared = link.and_then(|link| link.shared.as_ref());
        shared.is_some_and(|shared| shared.has_input(at))
    }

    /// Whether the leader may put another batch on its way.
    pub(crate) fn has_room(&self, id: ConnectionId) -> bool {
        self.links.get(&id).is_none_or(|link| match &link.shared {
            Some(shared) => shared.has_sent(Side::Server),
            None => link.pipes[Side::Client as usize].bytes < self.weather.window_bytes,
        })
    }

    pub(crate) fn parties(&self, id: ConnectionId) -> Option<Parties> {
        self.links.get(&id).map(|link| link.parties)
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
            self.vanished.extend(sever(link));
        }
        let other = side.other() as usize;
        let is_told = link.open[other] && !link.swallows[other];
        let when = is_told.then(|| link.pipes[other].arrived.max(now) + delay);
        self.sweep(id);
        when
    }

    /// The station's process ended and its kernel says so.
    pub(crate) fn prove_death(&mut self, id: ConnectionId) {
        if let Some(link) = self.links.get_mut(&id) {
            link.died = true;
        }
    }

    /// The connection breaks; returns when the server's and the client's end will know.
    pub(crate) fn cut(&mut self, now: Time, id: ConnectionId) -> Option<[Time; 2]> {
        let notice = self.weather.notice_us.clone();
        let parties = self.parties(id)?;
        let random = self.random(parties);
        let spans = [random.micros(notice.clone()), random.micros(notice)];
        let link = self.links.get_mut(&id)?;
        self.vanished.extend(sever(link));
        Some(spans.map(|span| now + span))
    }

    /// Frames in these directions are held until `until`, and the stations cannot connect.
    pub(crate) fn part(&mut self, now: Time, members: Vec<usize>, sides: &[Side], until: Time) {
        self.walls.retain(|wall| wall.until > now);
        for link in self.links.values_mut() {
            let member = link.parties.member();
            if member.is_some_and(|member| members.contains(&member)) {
                for side in sides {
                    let pipe = &mut link.pipes[*side as usize];
                    pipe.arrived = pipe.arrived.max(until);
                }
            }
        }
        let sides = sides.to_vec();
        self.walls.push(Wall {
            members,
            sides,
            until,
        });
    }

    /// From now on what is sent towards this end vanishes, and so does the news of a close.
    pub(crate) fn swallow(&mut self, id: ConnectionId, to: Side) {
        if let Some(link) = self.links.get_mut(&id) {
            link.swallows[to as usize] = true;
        }
    }

    /// Until `until` links overtake each other.
    pub(crate) fn squall(&mut self, until: Time) {
        self.squall_until = until;
    }

    /// Nothing arrives at this end before `until`.
    pub(crate) fn stall(&mut self, id: ConnectionId, at: Side, until: Time) {
        if let Some(link) = self.links.get_mut(&id) {
            let pipe = &mut link.pipes[at as usize];
            pipe.arrived = pipe.arrived.max(until);
        }
    }

    /// This end learns of the close; returns whether it did not know, and the station died.
    pub(crate) fn closed(&mut self, id: ConnectionId, side: Side) -> Option<bool> {
        let link = self.links.get_mut(&id)?;
        let died = link.died;
        let news = std::mem::take(&mut link.open[side as usize]);
        self.sweep(id);
        news.then_some(died)
    }

    /// The connections with the leader that this end believes in.
    pub(crate) fn open(&self, side: Side) -> Vec<ConnectionId> {
        let is_open = |link: &Link| link.open[side as usize] && !link.is_of_team();
        let links = self.links.iter();
        links
            .filter_map(|(id, link)| is_open(link).then_some(*id))
            .collect()
    }

    /// Whether anything is under way within a team.
    pub(crate) fn is_team_busy(&self) -> bool {
        let mut links = self.links.values().filter(|link| link.is_of_team());
        links.any(|link| link.pipes.iter().any(|pipe| !pipe.frames.is_empty()))
    }

    /// A team has ended, and all connections in it with what was under way.
    pub(crate) fn part_team(&mut self) {
        let parted = self.links.extract_if(.., |_, link| link.is_of_team());
        for (_, mut link) in parted {
            self.vanished.extend(sever(&mut link));
        }
    }

    fn sweep(&mut self, id: ConnectionId) {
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
    fn is_of_team(&self) -> bool {
        matches!(self.parties, Parties::Team(_))
    }
}

/// Breaks the link; returns the frames that were under way.
fn sever(link: &mut Link) -> Vec<u64> {
    link.severed = true;
    link.shared = None;
    let mut vanished = Vec::new();
    for pipe in &mut link.pipes {
        vanished.extend(pipe.frames.drain(..).map(|(frame, _)| frame));
        pipe.bytes = 0;
    }
    vanished
}
