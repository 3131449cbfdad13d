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
use plurix_wire::message::replication::{LogId, ToServer, Vote};
use plurix_wire::server_membership::Role;
use plurix_wire::{Generation, ServerId, Term};

use super::{Replica, node_id, raft_term, to_raft_position};
use crate::{Span, Time};

/// How much later the next in the list wants to lead, after a leader's process has ended.
const ELECTION_STAGGER: Span = Span::from_millis(20);

/// An attempt to lead.
#[derive(Debug, Clone)]
pub(super) struct Campaign {
    /// The term that would begin.
    term: Term,
    /// Who would vote for this server.
    pre_votes: BTreeSet<ServerId>,
    /// Who has,
    votes: BTreeSet<ServerId>,
    /// and who has done so in doubt. These count once it is clear that there are not enough others.
    recovering_votes: Vec<ServerId>,
    grace_deadline: Option<Time>,
    /// Who has said nothing yet: it may still have relied on the old leader,
    unanswered: BTreeSet<ServerId>,
    /// and is asked again then.
    retry_at: Option<Time>,
    /// The newest generation that a voter has heard of.
    generation: Generation,
}

impl Campaign {
    /// When something is due for it, once this server stands.
    pub(super) fn next_timeout(&self) -> Option<Time> {
        let retry_at = self.retry_at.filter(|_| !self.unanswered.is_empty());
        retry_at
            .into_iter()
            .chain(self.recovering_votes_due())
            .min()
    }

    /// When the votes in doubt count.
    fn recovering_votes_due(&self) -> Option<Time> {
        self.grace_deadline
            .filter(|_| !self.recovering_votes.is_empty())
    }
}

impl Replica {
    /// Somebody leads, or may do so soon.
    pub(super) fn wait_for_leader(&mut self, now: Time) {
        self.last_leader_contact = now;
        self.campaign = None;
        self.candidate_positions.clear();
        self.reset_election_timer(now);
    }

    pub(super) fn reset_election_timer(&mut self, now: Time) {
        let Span(timeout) = self.election_timeout;
        let stagger = self.election_rank(None) * self.settings.heartbeat_interval.0;
        let recovery_delay = u64::from(self.hard_state.is_recovering) * timeout;
        self.election_deadline = now + Span(timeout + stagger + recovery_delay);
    }

    /// How many others who count come before this server in the list.
    fn election_rank(&self, without: Option<ServerId>) -> u64 {
        let ahead = self.servers.all.iter().filter(|server| {
            server.role != Role::Learner && Some(server.id) != without && server.id < self.id()
        });
        ahead.count() as u64
    }

    /// Whether there may be a leader that relies on not being replaced.
    fn may_have_live_leader(&self, now: Time) -> bool {
        let has_recent_contact =
            !self.has_leader_exited && now.since(self.last_leader_contact) < self.election_timeout;
        has_recent_contact || self.has_lease(now)
    }

    /// The connection to a server is lost.
    pub(super) fn on_disconnected(&mut self, now: Time, server: ServerId, process_exited: bool) {
        if let Some(peer) = self.peers.get_mut(&server) {
            peer.is_connected = false;
        }
        if self.leadership.is_some() {
            // A witness may have waited for it.
            self.replicate(now, false);
        }
        if process_exited && self.leader == Some(server) && !self.has_leader_exited {
            self.has_leader_exited = true;
            let recovery_delay =
                u64::from(self.hard_state.is_recovering) * self.settings.election_timeout.0;
            let stagger = self.election_rank(Some(server)) * ELECTION_STAGGER.0;
            self.election_deadline = self
                .election_deadline
                .min(now + Span(stagger + recovery_delay));
        }
    }

    /// Whether these are a majority, also after a change under way.
    fn is_quorum(&self, servers: &BTreeSet<ServerId>) -> bool {
        self.has_enough_voters(servers, |found, all| 2 * found > all)
    }

    /// Whether no majority is without all of these, so that they have seen whatever was answered. Of four servers,
    /// two are enough for that.
    fn intersects_every_quorum(&self, servers: &BTreeSet<ServerId>) -> bool {
        self.has_enough_voters(servers, |found, all| 2 * found >= all)
    }

    /// Whether so many of those who count are enough, also after a change under way.
    fn has_enough_voters(
        &self,
        servers: &BTreeSet<ServerId>,
        is_enough: fn(usize, usize) -> bool,
    ) -> bool {
        let are_enough = |roles: [Role; 2]| {
            let voters = self
                .servers
                .all
                .iter()
                .filter(|it| roles.contains(&it.role));
            let (mut all, mut found) = (0, 0);
            voters.for_each(|it| {
                all += 1;
                found += usize::from(servers.contains(&it.id));
            });
            is_enough(found, all)
        };
        are_enough([Role::Voter, Role::Leaving])
            && (!self.servers.is_changing() || are_enough([Role::Voter, Role::Joining]))
    }

    /// Wants to lead, if it is time.
    pub(super) fn tick_election(&mut self, now: Time) {
        self.retry_vote_requests(now);
        self.count_recovering_votes(now);
        if now < self.election_deadline || self.leadership.is_some() {
            return;
        }
        self.reset_election_timer(now);
        let own = self.servers.get(self.id());
        if self.is_witness || own.is_none_or(|own| own.role == Role::Learner) {
            return;
        }
        let campaign = Campaign {
            term: self.term().next(),
            pre_votes: BTreeSet::from([self.id()]),
            votes: BTreeSet::new(),
            recovering_votes: Vec::new(),
            grace_deadline: None,
            unanswered: BTreeSet::new(),
            retry_at: None,
            generation: self.generation,
        };
        let request = ToServer::PreVote {
            term: campaign.term,
            last: self.log.last_position(),
        };
        let is_enough = self.is_quorum(&campaign.pre_votes);
        self.campaign = Some(campaign);
        if is_enough {
            return self.become_candidate(now);
        }
        self.broadcast(&request);
        // Whoever still hears the leader, or has not noticed its death, gives no answer. It will soon.
        let stagger = match self.has_leader_exited {
            true => ELECTION_STAGGER,
            false => self.retry_interval(),
        };
        let slots = self.election_rank(None) + 1;
        self.election_deadline = self.election_deadline.min(now + Span(slots * stagger.0));
    }

    /// Whether this server has asked for votes, and those in doubt may yet count.
    pub(super) fn is_candidate(&self) -> bool {
        let campaign = self.campaign.as_ref();
        campaign.is_some_and(|campaign| campaign.grace_deadline.is_some())
    }

    fn peer_ids(&self) -> BTreeSet<ServerId> {
        let all = self.servers.all.iter().map(|server| server.id);
        all.filter(|server| *server != self.id()).collect()
    }

    fn broadcast(&mut self, request: &ToServer) {
        for server in self.peer_ids() {
            self.send(server, request.clone());
        }
    }

    /// Whoever relied on the old leader a moment ago has not answered, and may do so now.
    fn retry_vote_requests(&mut self, now: Time) {
        let last = self.log.last_position();
        let interval = self.retry_interval();
        let Some(campaign) = &mut self.campaign else {
            return;
        };
        if campaign.retry_at.is_none_or(|retry_at| now < retry_at) {
            return;
        }
        campaign.retry_at = Some(now + interval);
        let term = campaign.term;
        for server in campaign.unanswered.clone() {
            self.send(server, ToServer::RequestVote { term, last });
        }
    }

    fn retry_interval(&self) -> Span {
        Span(self.settings.heartbeat_interval.0 / 2)
    }

    pub(super) fn handle_pre_vote_request(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        last: LogId,
    ) {
        if self.may_have_live_leader(now) || self.truncate_witness_log(from, last) {
            return;
        }
        if term <= self.term() {
            // Its log may be the only one with which somebody can lead, and it does not know how far the terms are.
            let vote = self.vote(false);
            self.send(from, ToServer::Vote(vote));
        } else if last >= self.log.last_position() {
            self.send(from, ToServer::PreVoteGranted { term });
        } else if !self.hard_state.is_recovering && !self.is_candidate() {
            // The other one cannot lead, so it is this one's turn.
            self.election_deadline = self.election_deadline.min(now);
        }
    }

    /// A witness votes for nobody whose log is shorter than what it has confirmed. But if all who have a log say that
    /// theirs is, a loss of power took the rest, and nobody else ever has it. Then the witness forgets it, too, and is
    /// in doubt; so a new generation begins. Returns whether it does.
    fn truncate_witness_log(&mut self, from: ServerId, last: LogId) -> bool {
        if !self.is_witness {
            return false;
        }
        self.candidate_positions.insert(from, last);
        let mut voters = self.servers.all.iter().filter(|server| {
            let is_voter = server.role != Role::Learner;
            is_voter && server.id != self.id()
        });
        let have_all_reported =
            voters.all(|server| self.candidate_positions.contains_key(&server.id));
        let longest = self
            .candidate_positions
            .values()
            .max()
            .copied()
            .unwrap_or_default();
        if !have_all_reported || longest >= self.log.last_position() {
            return false;
        }
        let common = self.log.find_common_position(longest);
        self.hard_state.truncate_to = Some(common.map_or(0, |common| common.index));
        self.hard_state.is_recovering = true;
        self.save_hard_state();
        self.restart();
        true
    }

    pub(super) fn handle_pre_vote_grant(&mut self, now: Time, from: ServerId, term: Term) {
        let Some(campaign) = self.campaign.as_mut().filter(|it| it.term == term) else {
            return;
        };
        let is_new = campaign.pre_votes.insert(from);
        let pre_votes = campaign.pre_votes.clone();
        let is_candidate = self.term() >= term;
        if is_new && !is_candidate && self.is_quorum(&pre_votes) {
            self.become_candidate(now);
        }
    }

    /// Asks for votes.
    fn become_candidate(&mut self, now: Time) {
        let id = self.id();
        let is_recovering = self.hard_state.is_recovering;
        self.node.handle_election_timeout();
        let (term, last) = (self.term(), self.log.last_position());
        self.reset_election_timer(now);
        let grace = Span(self.settings.election_timeout.0 / 2);
        let (peer_ids, interval) = (self.peer_ids(), self.retry_interval());
        if let Some(campaign) = &mut self.campaign {
            campaign.term = term;
            campaign.grace_deadline = Some(now + grace);
            campaign.retry_at = Some(now + interval);
            campaign.unanswered = peer_ids;
            campaign.votes.extend((!is_recovering).then_some(id));
        }
        self.broadcast(&ToServer::RequestVote { term, last });
    }

    pub(super) fn handle_vote_request(
        &mut self,
        now: Time,
        from: ServerId,
        term: Term,
        last: LogId,
    ) {
        if self.may_have_live_leader(now) {
            return;
        }
        let call = Message::RequestVoteCall {
            from: node_id(from),
            term: raft_term(term),
            last_position: to_raft_position(last),
        };
        let handled = self.node.handle_message(&call);
        debug_assert!(handled.is_ok(), "only logs can contradict each other");
        let answer = self.node.actions_mut().send_messages.remove(&node_id(from));
        let Some(Message::RequestVoteReply { vote_granted, .. }) = answer else {
            return;
        };
        if vote_granted {
            self.reset_election_timer(now);
        }
        let vote = self.vote(vote_granted);
        self.send(from, ToServer::Vote(vote));
    }

    fn vote(&self, is_granted: bool) -> Vote {
        Vote {
            term: self.term(),
            is_granted,
            is_recovering: self.hard_state.is_recovering,
            generation: self.generation,
        }
    }

    pub(super) fn handle_vote(&mut self, from: ServerId, vote: Vote) {
        if vote.term > self.term() {
            return self.count_vote(from, vote.term, false);
        }
        let Some(campaign) = self.campaign.as_mut().filter(|it| it.term == vote.term) else {
            return;
        };
        campaign.unanswered.remove(&from);
        campaign.generation = campaign.generation.max(vote.generation);
        match (vote.is_granted, vote.is_recovering) {
            (false, _) => {}
            (true, true) => campaign.recovering_votes.push(from),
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
    fn count_recovering_votes(&mut self, now: Time) {
        let Some(campaign) = &mut self.campaign else {
            return;
        };
        if campaign
            .recovering_votes_due()
            .is_some_and(|due| due <= now)
        {
            let term = campaign.term;
            for from in std::mem::take(&mut campaign.recovering_votes) {
                self.count_vote(from, term, true);
            }
        }
    }

    /// The generation that must begin with this leadership, because those who elected it may all lack a commit that
    /// was answered.
    pub(super) fn required_generation(&mut self) -> Option<Generation> {
        let campaign = self.campaign.take()?;
        let has_all_commits = self.intersects_every_quorum(&campaign.votes);
        (!has_all_commits).then(|| campaign.generation.next())
    }
}
