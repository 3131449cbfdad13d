//! How a server comes to lead.
//!
//! ```text
//!   leader silent or dead ──► canvass: would you? ── a majority would ──► candidacy ── a majority votes ──► leads
//!                              ▲    │ not yet                                │ not in time
//!                              └────┴────────────────────────────────────────┘
//! ```
//!
//! Whoever hears a leader votes for nobody else, so that its lease holds. No number is drawn: servers wait longer the
//! higher their place in the list, and so do those in doubt.

use std::collections::BTreeSet;

use noraft::Message;
use plurix_wire::message::replication::{Place, ToServer, Vote};
use plurix_wire::servers::Role;
use plurix_wire::{Generation, ServerId, Term};

use super::{Replica, node_id, position, raft_term};
use crate::{Span, Time};

/// How much later the next in the list wants to lead, after a leader's process has ended.
const TURN: Span = Span::from_millis(20);

/// An attempt to lead.
#[derive(Debug, Clone)]
pub(super) struct Campaign {
    /// The term that would begin.
    term: Term,
    /// Who would vote for this server.
    backers: BTreeSet<ServerId>,
    /// Who has,
    votes: BTreeSet<ServerId>,
    /// and who has done so in doubt. These count once it is clear that there are not enough others.
    doubtful: Vec<ServerId>,
    release: Option<Time>,
    /// Who has said nothing yet: it may still have relied on the old leader,
    silent: BTreeSet<ServerId>,
    /// and is asked again then.
    repeat: Option<Time>,
    /// The newest generation that a voter has heard of.
    generation: Generation,
}

impl Campaign {
    /// When something is due for it, once this server stands.
    pub(super) fn next_timeout(&self) -> Option<Time> {
        let repeat = self.repeat.filter(|_| !self.silent.is_empty());
        repeat.into_iter().chain(self.release()).min()
    }

    /// When the votes in doubt count.
    fn release(&self) -> Option<Time> {
        self.release.filter(|_| !self.doubtful.is_empty())
    }
}

impl Replica {
    /// Somebody leads, or may do so soon.
    pub(super) fn wait_for_leader(&mut self, now: Time) {
        self.heard = now;
        self.campaign = None;
        self.offers.clear();
        self.put_off_election(now);
    }

    pub(super) fn put_off_election(&mut self, now: Time) {
        let Span(silence) = self.election_timeout;
        let place = self.place_among(None) * self.settings.heartbeat.0;
        let doubt = u64::from(self.ballot.is_doubtful) * silence;
        self.election = now + Span(silence + place + doubt);
    }

    /// How many others who count come before this server in the list.
    fn place_among(&self, without: Option<ServerId>) -> u64 {
        let others = self.servers.all.iter().filter(|server| {
            server.role != Role::Learner && Some(server.id) != without && server.id < self.id()
        });
        others.count() as u64
    }

    /// Whether there may be a leader that relies on not being replaced.
    fn hears_leader(&self, now: Time) -> bool {
        let hears = !self.is_leader_dead && now.since(self.heard) < self.election_timeout;
        hears || self.may_speak(now)
    }

    /// The connection to a server is lost.
    pub(super) fn parted(&mut self, now: Time, server: ServerId, died: bool) {
        if let Some(peer) = self.peers.get_mut(&server) {
            peer.is_linked = false;
        }
        if self.leadership.is_some() {
            // A witness may have waited for it.
            self.feed(now, false);
        }
        if died && self.leader == Some(server) && !self.is_leader_dead {
            self.is_leader_dead = true;
            let doubt = u64::from(self.ballot.is_doubtful) * self.settings.silence_max.0;
            let turn = self.place_among(Some(server)) * TURN.0;
            self.election = self.election.min(now + Span(turn + doubt));
        }
    }

    /// Whether these are a majority, also after a change under way.
    fn are_majority(&self, servers: &BTreeSet<ServerId>) -> bool {
        self.share(servers, |found, all| 2 * found > all)
    }

    /// Whether no majority is without all of these, so that they have seen whatever was answered. Of four servers,
    /// two are enough for that.
    fn have_seen_all(&self, servers: &BTreeSet<ServerId>) -> bool {
        self.share(servers, |found, all| 2 * found >= all)
    }

    /// Whether so many of those who count are enough, also after a change under way.
    fn share(&self, servers: &BTreeSet<ServerId>, is_enough: fn(usize, usize) -> bool) -> bool {
        let are_enough = |roles: [Role; 2]| {
            let counts = self
                .servers
                .all
                .iter()
                .filter(|it| roles.contains(&it.role));
            let (mut all, mut found) = (0, 0);
            counts.for_each(|it| {
                all += 1;
                found += usize::from(servers.contains(&it.id));
            });
            is_enough(found, all)
        };
        are_enough([Role::Voter, Role::Leaving])
            && (!self.servers.is_changing() || are_enough([Role::Voter, Role::Joining]))
    }

    /// Wants to lead, if it is time.
    pub(super) fn look_for_leader(&mut self, now: Time) {
        self.repeat_question(now);
        self.release_votes(now);
        if now < self.election || self.leadership.is_some() {
            return;
        }
        self.put_off_election(now);
        let own = self.servers.get(self.id());
        if self.is_witness || own.is_none_or(|own| own.role == Role::Learner) {
            return;
        }
        let campaign = Campaign {
            term: self.term().next(),
            backers: BTreeSet::from([self.id()]),
            votes: BTreeSet::new(),
            doubtful: Vec::new(),
            release: None,
            silent: BTreeSet::new(),
            repeat: None,
            generation: self.generation,
        };
        let question = ToServer::Canvass {
            term: campaign.term,
            last: self.log.end(),
        };
        let is_enough = self.are_majority(&campaign.backers);
        self.campaign = Some(campaign);
        if is_enough {
            return self.stand(now);
        }
        self.ask_all(&question);
        // Whoever still hears the leader, or has not noticed its death, gives no answer. It will soon.
        let turn = match self.is_leader_dead {
            true => TURN,
            false => self.repeat_pause(),
        };
        let turns = self.place_among(None) + 1;
        self.election = self.election.min(now + Span(turns * turn.0));
    }

    /// Whether this server has asked for votes, and those in doubt may yet count.
    pub(super) fn stands(&self) -> bool {
        let campaign = self.campaign.as_ref();
        campaign.is_some_and(|campaign| campaign.release.is_some())
    }

    fn others(&self) -> BTreeSet<ServerId> {
        let all = self.servers.all.iter().map(|server| server.id);
        all.filter(|server| *server != self.id()).collect()
    }

    fn ask_all(&mut self, question: &ToServer) {
        for server in self.others() {
            self.send(server, question.clone());
        }
    }

    /// Whoever relied on the old leader a moment ago has not answered, and may do so now.
    fn repeat_question(&mut self, now: Time) {
        let last = self.log.end();
        let pause = self.repeat_pause();
        let Some(campaign) = &mut self.campaign else {
            return;
        };
        if campaign.repeat.is_none_or(|repeat| now < repeat) {
            return;
        }
        campaign.repeat = Some(now + pause);
        let term = campaign.term;
        for server in campaign.silent.clone() {
            self.send(server, ToServer::Candidacy { term, last });
        }
    }

    fn repeat_pause(&self) -> Span {
        Span(self.settings.heartbeat.0 / 2)
    }

    pub(super) fn canvassed(&mut self, now: Time, from: ServerId, term: Term, last: Place) {
        if self.hears_leader(now) || self.gives_in(from, last) {
            return;
        }
        if term <= self.term() {
            // Its log may be the only one with which somebody can lead, and it does not know how far the terms are.
            let vote = self.vote(false);
            self.send(from, ToServer::Vote(vote));
        } else if last >= self.log.end() {
            self.send(from, ToServer::Backing { term });
        } else if !self.ballot.is_doubtful && !self.stands() {
            // The other one cannot lead, so it is this one's turn.
            self.election = self.election.min(now);
        }
    }

    /// A witness votes for nobody whose log is shorter than what it has confirmed. But if all who have a log say that
    /// theirs is, a loss of power took the rest, and nobody else ever has it. Then the witness forgets it, too, and is
    /// in doubt; so a new generation begins. Returns whether it does.
    fn gives_in(&mut self, from: ServerId, last: Place) -> bool {
        if !self.is_witness {
            return false;
        }
        self.offers.insert(from, last);
        let mut others = self.servers.all.iter().filter(|server| {
            let counts = server.role != Role::Learner;
            counts && server.id != self.id()
        });
        let have_all_spoken = others.all(|server| self.offers.contains_key(&server.id));
        let longest = self.offers.values().max().copied().unwrap_or_default();
        if !have_all_spoken || longest >= self.log.end() {
            return false;
        }
        let common = self.log.last_before(longest);
        self.ballot.cut = Some(common.map_or(0, |common| common.records));
        self.ballot.is_doubtful = true;
        self.save();
        self.restart();
        true
    }

    pub(super) fn backed(&mut self, now: Time, from: ServerId, term: Term) {
        let Some(campaign) = self.campaign.as_mut().filter(|it| it.term == term) else {
            return;
        };
        let is_new = campaign.backers.insert(from);
        let backers = campaign.backers.clone();
        let stands = self.term() >= term;
        if is_new && !stands && self.are_majority(&backers) {
            self.stand(now);
        }
    }

    /// Asks for votes.
    fn stand(&mut self, now: Time) {
        let id = self.id();
        let is_doubtful = self.ballot.is_doubtful;
        self.node.handle_election_timeout();
        let (term, last) = (self.term(), self.log.end());
        self.put_off_election(now);
        let grace = Span(self.settings.silence_max.0 / 2);
        let (others, pause) = (self.others(), self.repeat_pause());
        if let Some(campaign) = &mut self.campaign {
            campaign.term = term;
            campaign.release = Some(now + grace);
            campaign.repeat = Some(now + pause);
            campaign.silent = others;
            campaign.votes.extend((!is_doubtful).then_some(id));
        }
        self.ask_all(&ToServer::Candidacy { term, last });
    }

    pub(super) fn asked_for_vote(&mut self, now: Time, from: ServerId, term: Term, last: Place) {
        if self.hears_leader(now) {
            return;
        }
        let call = Message::RequestVoteCall {
            from: node_id(from),
            term: raft_term(term),
            last_position: position(last),
        };
        let handled = self.node.handle_message(&call);
        debug_assert!(handled.is_ok(), "only logs can contradict each other");
        let answer = self.node.actions_mut().send_messages.remove(&node_id(from));
        let Some(Message::RequestVoteReply { vote_granted, .. }) = answer else {
            return;
        };
        if vote_granted {
            self.put_off_election(now);
        }
        let vote = self.vote(vote_granted);
        self.send(from, ToServer::Vote(vote));
    }

    fn vote(&self, is_granted: bool) -> Vote {
        Vote {
            term: self.term(),
            is_granted,
            is_doubtful: self.ballot.is_doubtful,
            generation: self.generation,
        }
    }

    pub(super) fn take_vote(&mut self, from: ServerId, vote: Vote) {
        if vote.term > self.term() {
            return self.count_vote(from, vote.term, false);
        }
        let Some(campaign) = self.campaign.as_mut().filter(|it| it.term == vote.term) else {
            return;
        };
        campaign.silent.remove(&from);
        campaign.generation = campaign.generation.max(vote.generation);
        match (vote.is_granted, vote.is_doubtful) {
            (false, _) => {}
            (true, true) => campaign.doubtful.push(from),
            (true, false) => {
                campaign.votes.insert(from);
                self.count_vote(from, vote.term, true);
            }
        }
    }

    fn count_vote(&mut self, from: ServerId, term: Term, vote_granted: bool) {
        let reply = Message::RequestVoteReply {
            from: node_id(from),
            term: raft_term(term),
            vote_granted,
        };
        let handled = self.node.handle_message(&reply);
        debug_assert!(handled.is_ok(), "only logs can contradict each other");
    }

    /// There are not enough votes without those in doubt.
    fn release_votes(&mut self, now: Time) {
        let Some(campaign) = &mut self.campaign else {
            return;
        };
        if campaign.release().is_some_and(|release| release <= now) {
            let term = campaign.term;
            for from in std::mem::take(&mut campaign.doubtful) {
                self.count_vote(from, term, true);
            }
        }
    }

    /// The generation that must begin with this leadership, because those who elected it may all lack a commit that
    /// was answered.
    pub(super) fn generation_due(&mut self) -> Option<Generation> {
        let campaign = self.campaign.take()?;
        let is_whole = self.have_seen_all(&campaign.votes);
        (!is_whole).then(|| campaign.generation.next())
    }
}
