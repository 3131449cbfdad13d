//! What a leader does for the others: sends them its log, learns how far they are, and knows for how long it leads.
//!
//! Each other server is asked first how far it is. Then it is sent what follows, without waiting for answers, but for
//! a bound on what is under way. If it says that it could not take something, the leader begins anew from the last place
//! that the two logs have in common.
//!
//! A majority is enough for an answer, so the leader first tells no more servers than it takes, as thrifty replicas do
//! (Moraru, Andersen, Kaminsky, "There Is More Consensus in Egalitarian Parliaments", SOSP 2013, section 6.3). The others
//! hear of it a moment later, of many commits at once: each message costs somebody a wake-up.
//!
//! What a witness confirms nobody else may have. So the others come first, and it is sent no more than they have, as long
//! as they answer: then a leader that is lost with its disk takes nothing with it.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use noraft::Message;
use plurix_wire::canary::{self, Canary};
use plurix_wire::message::replication::{Append, Appended, Place, ToServer};
use plurix_wire::record::{Body, Record};
use plurix_wire::servers::Role;
use plurix_wire::{ServerId, Term};

use super::members::LAG_MAX;
use super::{Command, Replica, node_id, position, raft_term};
use crate::{Span, Time};

/// Messages, and bytes of records in them, that may wait for the answer of one server.
const UNDER_WAY_MAX: usize = 64;
/// Heartbeats queue up behind these bytes, so a larger window would cost the lease on a slow link.
const BYTES_UNDER_WAY_MAX: usize = 4 << 20;
/// Heartbeats that a server may leave without an answer before it is asked anew how far it is.
const UNANSWERED_MAX: u32 = 5;

/// Servers that are not needed for a majority hear of records this much later. If one that is needed has not answered by
/// then, another one may take its place.
const LATER: Span = Span::from_millis(2);

/// What one server has been sent.
#[derive(Debug, Clone, Default)]
pub(super) struct Flow {
    /// The end of that; `None` if nothing was.
    sent: Option<Place>,
    /// Counts beginnings.
    round: u32,
    /// It has said in this round how far it is.
    is_placed: bool,
    /// Bytes of records in each message that it has not answered.
    under_way: VecDeque<usize>,
    /// Heartbeats since its last answer.
    pub(super) unanswered: u32,
    /// It was told that it needs a copy.
    is_behind: bool,
    /// It did not answer in time, lately.
    is_slow: bool,
}

impl Flow {
    /// Begins anew at the end of the log: the answer tells where to go on.
    fn probe(&mut self) {
        *self = Self {
            round: self.round + 1,
            ..Self::default()
        };
    }

    /// Whether records are of use now: it is known where they belong, and those before them are taken.
    fn takes_records(&self) -> bool {
        let bytes: usize = self.under_way.iter().sum();
        self.is_placed && self.under_way.len() < UNDER_WAY_MAX && bytes < BYTES_UNDER_WAY_MAX
    }
}

/// A leadership of this server.
#[derive(Debug, Clone)]
pub(super) struct Leadership {
    begun: Time,
    /// It is in force once a majority has so many records.
    opens_at: u64,
    /// When it was last looked whether something is due.
    pub(super) ticked: Option<Time>,
    /// When what each of them has answered was sent.
    pub(super) answered: BTreeMap<ServerId, Time>,
    /// Servers that are not needed hear then of what was written since.
    later: Option<Time>,
    /// When a member last reported that it was blocked on its disk or on a slow link.
    pub(super) stalled: Option<Time>,
}

impl Leadership {
    fn next_heartbeat(&self, heartbeat: Span) -> Time {
        self.ticked.map_or(Time(0), |ticked| ticked + heartbeat)
    }

    pub(super) fn next_timeout(&self, heartbeat: Span) -> Time {
        let next = self.next_heartbeat(heartbeat);
        self.later.map_or(next, |later| later.min(next))
    }
}

impl Replica {
    pub(super) fn begin_to_lead(&mut self, now: Time) {
        let generation = self.generation_due();
        let opens_at = self.log.end().records + 1 + u64::from(generation.is_some());
        self.leadership = Some(Leadership {
            begun: now,
            opens_at,
            ticked: None,
            answered: BTreeMap::new(),
            later: None,
            stalled: None,
        });
        self.leader = None;
        self.peers.values_mut().for_each(|peer| {
            peer.flow = Flow::default();
        });
        let term = self.term();
        self.commands.push_back(Command::Lead { term, generation });
    }

    /// This server has written a record, as the leader that it is.
    ///
    /// # Panics
    /// If it does not lead.
    pub fn wrote(&mut self, record: Record) {
        assert!(self.leadership.is_some(), "only a leader writes");
        let at = self.log.end().records + 1;
        if self.node.log().last_position().index.get() < at {
            // Terms and lists of servers are the library's own, which has them already.
            let position = self.node.propose_command();
            debug_assert_eq!(position.index.get(), at);
        }
        match &record.body {
            Body::Servers(_) => self.servers_at = at,
            Body::Generation => self.generation = record.stamp.generation,
            _ => {}
        }
        self.log.push(record);
    }

    /// Sends the others what was written since the last time. To be called once for all that one turn of a driver
    /// has written.
    pub fn flush(&mut self, now: Time) {
        if self.leadership.is_some() && !self.is_over {
            self.feed(now, false);
            self.settle(now);
        }
    }

    pub(super) fn lead_on(&mut self, now: Time) {
        let heartbeat = self.settings.heartbeat;
        let next = self
            .leadership
            .as_ref()
            .map(|it| it.next_heartbeat(heartbeat));
        if next.is_some_and(|next| now < next) {
            return self.feed(now, false);
        }
        let is_lonely = self.has_lost_quorum(now, self.last_contact(now, true));
        if is_lonely && !canary::strikes(Canary::IgnoreLease) {
            // Others have elected somebody else, or nobody can.
            return self.restart();
        }
        self.tend_members();
        let is_changing = self.is_changing();
        if let Some(order) = self.orders.front_mut().filter(|_| !is_changing) {
            order.probed.get_or_insert(now);
        }
        self.feed(now, true);
        if let Some(leadership) = &mut self.leadership {
            leadership.ticked = Some(now);
        }
    }

    /// Sends each server what it lacks, or shows it that the leader lives.
    pub(super) fn feed(&mut self, now: Time, is_heartbeat: bool) {
        let newest = self.log.end();
        let term = self.term();
        let mut last: Option<(Place, Bytes, Place)> = None;
        let is_for_all = self.take_later(now) || is_heartbeat;
        for index in 0..self.servers.all.len() {
            let server = self.servers.all[index].id;
            if server == self.id() {
                continue;
            }
            let mut shows_life = is_heartbeat;
            let is_witness = self.peers.get(&server).is_some_and(|it| it.is_witness);
            let end = match is_witness {
                true => self.end_for_witness(now, newest),
                false => newest,
            };
            let can_wait = !is_for_all && self.can_wait(server);
            while let Some(peer) = self.peers.get_mut(&server).filter(|it| it.is_linked) {
                let flow = &mut peer.flow;
                if shows_life {
                    flow.unanswered += 1;
                    if flow.is_behind || flow.unanswered > UNANSWERED_MAX {
                        // It may have its copy by now, or has begun anew and lost what it was sent.
                        flow.probe();
                    }
                }
                let after = flow.sent.unwrap_or(end);
                let has_news = after < end && flow.takes_records();
                if has_news && can_wait && flow.sent.is_some() {
                    let leadership = self.leadership.as_mut().expect("only a leader sends");
                    leadership.later.get_or_insert(now + LATER);
                    break;
                }
                let is_due = has_news || shows_life || flow.sent.is_none();
                if !is_due || flow.is_behind {
                    break;
                }
                let found = match &last {
                    _ if !has_news => Some((Bytes::new(), after)),
                    Some((from, records, to)) if *from == after && *to <= end => {
                        Some((records.clone(), *to))
                    }
                    _ => self.log.encode(after, end, self.settings.append_bytes_max),
                };
                let Some((records, to)) = found else {
                    flow.is_behind = true;
                    self.send(server, ToServer::TooFarBehind { last: after });
                    break;
                };
                (flow.sent, shows_life) = (Some(to), false);
                flow.under_way.push_back(records.len());
                let append = Append {
                    term,
                    after,
                    committed: self.committed,
                    end: newest.records,
                    round: flow.round,
                    clock: now.0,
                    election_timeout_ns: self.settings.silence_max.0,
                    records: records.clone(),
                };
                if has_news {
                    last = Some((after, records, to));
                }
                self.send(server, ToServer::Append(append));
            }
        }
    }

    /// Whether those who need not hear of everything at once are to hear of it now. Who was needed and has not answered
    /// since is slow.
    fn take_later(&mut self, now: Time) -> bool {
        let Some(leadership) = &mut self.leadership else {
            return false;
        };
        let is_due = leadership.later.is_some_and(|later| later <= now);
        if is_due {
            leadership.later = None;
            for peer in self.peers.values_mut() {
                peer.flow.is_slow = !peer.flow.under_way.is_empty();
            }
        }
        is_due
    }

    /// Whether others make a majority with this server: of those that answer, those first that do so in time.
    fn can_wait(&self, server: ServerId) -> bool {
        let rank = |server| {
            let peer = self.peers.get(&server)?;
            let answers = peer.is_linked && peer.flow.is_placed && !peer.is_witness;
            answers.then_some((peer.flow.is_slow, server))
        };
        let own = rank(server);
        let (mut voters, mut before) = (0, 0);
        for other in &self.servers.all {
            let counts = other.role == Role::Voter;
            voters += usize::from(counts);
            let comes_first = |it| own.is_none_or(|own| it < own);
            before += usize::from(counts && rank(other.id).is_some_and(comes_first));
        }
        before >= voters / 2 && !self.servers.is_changing()
    }

    /// The end of what a witness may confirm.
    fn end_for_witness(&self, now: Time, newest: Place) -> Place {
        let Some(leadership) = &self.leadership else {
            return newest;
        };
        let others = self.servers.all.iter().filter(|server| {
            let peer = self.peers.get(&server.id);
            let is_there = peer.is_some_and(|peer| peer.is_linked && !peer.is_witness);
            let answered = leadership.answered.get(&server.id).copied();
            let answered = answered.unwrap_or_default().max(leadership.begun);
            let answers = now.since(answered) <= self.settings.silence_max;
            is_there && answers && matches!(server.role, Role::Voter | Role::Leaving)
        });
        let has = others.filter_map(|server| self.node.follower_match_index(node_id(server.id)));
        let has = has.map(|index| index.get());
        let first = has.filter(|has| has + LAG_MAX >= newest.records).min();
        first.and_then(|has| self.log.place(has)).unwrap_or(newest)
    }

    /// A server has said how far it is.
    pub(super) fn appended(&mut self, now: Time, from: ServerId, appended: Appended) {
        let Appended {
            term,
            last,
            is_taken,
            round,
            clock,
        } = appended;
        let is_newer = term > self.term();
        if !is_newer && (term < self.term() || self.leadership.is_none()) {
            return;
        }
        if is_newer || self.log.contains(last) {
            let reply = Message::AppendEntriesReply {
                from: node_id(from),
                term: raft_term(term),
                last_position: position(last),
            };
            let handled = self.node.handle_message(&reply);
            debug_assert!(handled.is_ok(), "only logs can contradict each other");
        }
        if is_newer {
            return;
        }
        if let Some(leadership) = &mut self.leadership {
            let answered = leadership.answered.entry(from).or_default();
            *answered = (*answered).max(Time(clock));
            // A late answer extends no lease, but shows that the link is congested rather than down.
            if now.since(Time(clock)) > self.settings.silence_max {
                leadership.stalled = Some(now);
            }
        }
        let Some(peer) = self.peers.get_mut(&from) else {
            return;
        };
        let flow = &mut peer.flow;
        flow.unanswered = 0;
        if flow.round != round {
            return;
        }
        flow.is_placed = true;
        flow.under_way.pop_front();
        if !is_taken {
            flow.round = round + 1;
            flow.under_way.clear();
            flow.sent = self.log.last_before(last);
            flow.is_behind = flow.sent.is_none();
            if flow.is_behind {
                self.send(from, ToServer::TooFarBehind { last });
            }
        }
        let of = self.servers.get(from);
        if of.is_some_and(|server| server.role == Role::Learner) {
            self.tend_members();
        }
    }

    /// The latest time for which a majority has shown that it knew of no other leader; if it `counts` the beginning,
    /// no earlier than that.
    fn last_contact(&self, now: Time, counts: bool) -> Time {
        let Some(leadership) = &self.leadership else {
            return Time(0);
        };
        let floor = if counts { leadership.begun } else { Time(0) };
        let of = |roles: [Role; 2]| {
            let counting = self
                .servers
                .all
                .iter()
                .filter(|it| roles.contains(&it.role));
            let mut times: Vec<Time> = counting
                .map(|server| match server.id == self.id() {
                    true => now,
                    false => leadership
                        .answered
                        .get(&server.id)
                        .copied()
                        .unwrap_or_default(),
                })
                .collect();
            times.sort_unstable_by(|a, b| b.cmp(a));
            times.get(times.len() / 2).copied().unwrap_or(now)
        };
        let before = of([Role::Voter, Role::Leaving]);
        let after = match self.servers.is_changing() {
            true => of([Role::Voter, Role::Joining]),
            false => before,
        };
        before.min(after).max(floor)
    }

    /// Whether this server leads, and a majority has all that was there when it began.
    #[must_use]
    pub fn is_open(&self) -> bool {
        let leadership = self.leadership.as_ref();
        leadership.is_some_and(|it| self.committed >= it.opens_at) && !self.is_over
    }

    /// Whether this server may say what the newest state of the heap is: nobody else can lead yet.
    #[must_use]
    pub fn may_speak(&self, now: Time) -> bool {
        let lease = Span(self.settings.silence_max.0 / 2);
        let has_lease = now.since(self.last_contact(now, false)) < lease;
        self.is_open() && (has_lease || canary::strikes(Canary::IgnoreLease))
    }

    /// How many records each of the others has for sure, as far as a leader knows.
    pub fn progress(&self) -> impl Iterator<Item = (ServerId, u64)> {
        let others = self.servers.all.iter().map(|server| server.id);
        others.filter_map(|server| {
            let found = self.node.follower_match_index(node_id(server))?;
            Some((server, found.get()))
        })
    }

    /// The leadership that is in force, if it is this server's.
    #[must_use]
    pub fn leads(&self) -> Option<Term> {
        self.leadership.as_ref().map(|_| self.term())
    }
}
