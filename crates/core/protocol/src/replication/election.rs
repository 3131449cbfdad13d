//! Leader election with pre-vote.
//!
//! ```text
//!   leader timed out or exited ──► pre-vote ──quorum──► candidate ──quorum of votes──► leader
//!                                   ▲    │ no quorum        │ timeout
//!                                   └────┴──────────────────┘
//! ```
//!
//! A server that is in contact with a leader grants no votes, which protects the leader's lease.

use std::collections::BTreeSet;

use noraft::Message;
use plurix_wire::message::replication::{LogId, ToServer, Vote};
use plurix_wire::server_membership::Role;
use plurix_wire::{Generation, ServerId, Term};

use super::{Replica, node_id, raft_term, to_raft_position};
use crate::{Span, Time};

/// Delay between the elections of successive servers after the leader's process has exited.
const ELECTION_STAGGER: Span = Span::from_millis(20);

/// The state of one election attempt, from the pre-vote onward.
#[derive(Debug, Clone, Default)]
pub(super) struct Campaign {
    /// The term that this server wants to lead.
    term: Term,
    /// Servers that have granted a pre-vote.
    pre_votes: BTreeSet<ServerId>,
    /// Servers that have granted a vote and are not recovering.
    votes: BTreeSet<ServerId>,
    /// Recovering servers that have granted a vote. Their votes count only if the other votes form
    /// no quorum by `grace_deadline`.
    recovering_votes: Vec<ServerId>,
    grace_deadline: Option<Time>,
    /// Servers that have not answered the vote request, possibly because they still followed the
    /// old leader.
    unanswered: BTreeSet<ServerId>,
    /// When to resend the vote request to the `unanswered` servers.
    retry_at: Option<Time>,
    /// The highest generation that any voter has seen.
    generation: Generation,
}

impl Campaign {
    /// Returns the candidate's next deadline.
    pub(super) fn next_timeout(&self) -> Option<Time> {
        let retry_at = self.retry_at.filter(|_| !self.unanswered.is_empty());
        let counts_at = self.recovering_votes_due();
        retry_at.into_iter().chain(counts_at).min()
    }

    /// Returns when the votes of recovering servers start to count, if there are any.
    fn recovering_votes_due(&self) -> Option<Time> {
        self.grace_deadline
            .filter(|_| !self.recovering_votes.is_empty())
    }
}

impl Replica {
    pub(super) fn on_disconnected(&mut self, now: Time, server: ServerId, process_exited: bool) {
        if let Some(peer) = self.peers.get_mut(&server) {
            peer.is_connected = false;
        }
        if self.leadership.is_some() {
            // Another follower may now be needed for the quorum, so send its deferred records.
            self.replicate(now, false);
        }
        if process_exited && self.leader == Some(server) && !self.has_leader_exited {
            self.has_leader_exited = true;
            let timeout = self.settings.election_timeout.0;
            let recovery_delay = u64::from(self.hard_state.is_recovering) * timeout;
            let stagger = self.election_rank(Some(server)) * ELECTION_STAGGER.0;
            self.campaign_by(now + Span(stagger + recovery_delay));
        }
    }

    /// Starts the next election no later than `deadline`.
    fn campaign_by(&mut self, deadline: Time) {
        self.election_deadline = self.election_deadline.min(deadline);
    }

    /// Returns whether `servers` form a quorum, in both configurations during joint consensus.
    fn is_quorum(&self, servers: &BTreeSet<ServerId>) -> bool {
        self.has_enough_voters(servers, |found, all| 2 * found > all)
    }

    /// Returns whether `servers` intersect every quorum, so that together they have every
    /// acknowledged commit. Two of four servers are sufficient.
    fn intersects_every_quorum(&self, servers: &BTreeSet<ServerId>) -> bool {
        self.has_enough_voters(servers, |found, all| 2 * found >= all)
    }

    /// Applies `is_enough` to the number of voters in `servers` and the total number of voters, in
    /// both configurations during joint consensus.
    fn has_enough_voters(
        &self,
        servers: &BTreeSet<ServerId>,
        is_enough: fn(usize, usize) -> bool,
    ) -> bool {
        let are_enough = |roles: [Role; 2]| {
            let voters = || self.servers.with_roles(&roles);
            let found = voters().filter(|it| servers.contains(&it.id));
            is_enough(found.count(), voters().count())
        };
        are_enough([Role::Voter, Role::Leaving])
            && (!self.servers.is_changing() || are_enough([Role::Voter, Role::Joining]))
    }

    /// Runs the campaign's timers, and starts a pre-vote if the election timeout has expired.
    pub(super) fn tick_election(&mut self, now: Time) {
        self.retry_vote_requests(now);
        self.count_recovering_votes(now);
        if now < self.election_deadline || self.leadership.is_some() {
            return;
        }
        self.reset_election_timer(now);
        let own = self.servers.get(self.id());
        if own.is_none_or(|own| own.role == Role::Learner) {
            return;
        }
        let campaign = Campaign {
            term: self.term().next(),
            pre_votes: BTreeSet::from([self.id()]),
            generation: self.generation,
            ..Campaign::default()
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
        // Retry soon, because a peer ignores pre-votes until it has also noticed the leader's
        // failure.
        let stagger = match self.has_leader_exited {
            true => ELECTION_STAGGER,
            false => self.retry_interval(),
        };
        let slots = self.election_rank(None) + 1;
        self.campaign_by(now + Span(slots * stagger.0));
    }

    /// Returns whether this server has passed the pre-vote and requested votes.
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

    /// Resends the vote request to the servers that have not answered. They may have been following
    /// the old leader when it first arrived.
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

    pub(super) fn on_pre_vote(&mut self, now: Time, from: ServerId, term: Term, last: LogId) {
        if self.may_have_live_leader(now) {
            return;
        }
        if term <= self.term() {
            // The sender's term is outdated. Send it the current term, because it may have the only
            // log that can win an election.
            self.send_vote(from, false);
        } else if last >= self.log.last_position() {
            self.send(from, ToServer::PreVoteGranted { term });
        } else if !self.hard_state.is_recovering && !self.is_candidate() {
            // The sender's log is behind this server's, so campaign immediately.
            self.campaign_by(now);
        }
    }

    pub(super) fn on_pre_vote_grant(&mut self, now: Time, from: ServerId, term: Term) {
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

    /// Increments the term and requests votes.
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

    pub(super) fn on_vote_request(&mut self, now: Time, from: ServerId, term: Term, last: LogId) {
        if self.may_have_live_leader(now) {
            return;
        }
        let call = Message::RequestVoteCall {
            from: node_id(from),
            term: raft_term(term),
            last_position: to_raft_position(last),
        };
        self.notify_node(&call);
        let answer = self.node.actions_mut().send_messages.remove(&node_id(from));
        let Some(Message::RequestVoteReply { vote_granted, .. }) = answer else {
            return;
        };
        if vote_granted {
            self.reset_election_timer(now);
        }
        self.send_vote(from, vote_granted);
    }

    fn send_vote(&mut self, to: ServerId, is_granted: bool) {
        let vote = Vote {
            term: self.term(),
            is_granted,
            is_recovering: self.hard_state.is_recovering,
            generation: self.generation,
        };
        self.send(to, ToServer::Vote(vote));
    }

    pub(super) fn on_vote(&mut self, from: ServerId, vote: Vote) {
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
        self.notify_node(&Message::RequestVoteReply {
            from: node_id(from),
            term: raft_term(term),
            vote_granted,
        });
    }

    /// Counts the votes of recovering servers once the grace period has passed without a quorum.
    fn count_recovering_votes(&mut self, now: Time) {
        if let Some(campaign) = &mut self.campaign
            && let Some(due) = campaign.recovering_votes_due()
            && due <= now
        {
            let term = campaign.term;
            for from in std::mem::take(&mut campaign.recovering_votes) {
                self.count_vote(from, term, true);
            }
        }
    }

    /// Returns the new generation that this term must start, if all servers that elected this
    /// leader may lack an acknowledged commit.
    pub(super) fn required_generation(&mut self) -> Option<Generation> {
        let campaign = self.campaign.take()?;
        let has_all_commits = self.intersects_every_quorum(&campaign.votes);
        (!has_all_commits).then(|| campaign.generation.next())
    }
}
