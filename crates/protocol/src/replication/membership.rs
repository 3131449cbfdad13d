//! Who the page servers are: a leader takes in those who are wanted, one after the other, and lets others go.

use plurix_wire::server_membership::{Role, SERVERS_MAX, Server, Servers};

use super::{Command, MembershipRequest, Replica, raft_config};
use crate::Time;

/// A server that lacks no more records than these is up to date.
pub(super) const LAG_MAX: u64 = 4096;

impl Replica {
    /// The server at this address may join and count, or is to leave. It is decided after changes under way.
    pub fn request_membership_change(&mut self, address: String, joins: bool) {
        self.refused_removals.remove(&address);
        // Clients repeat their request until it has been decided.
        let latest = self
            .membership_requests
            .iter()
            .rfind(|request| request.address == address);
        if latest.is_none_or(|request| request.joins != joins) {
            self.membership_requests.push_back(MembershipRequest {
                address,
                joins,
                probed: None,
            });
        }
        self.advance_membership();
    }

    /// Whether no change of the page servers is under way or ordered.
    #[must_use]
    pub fn is_membership_stable(&self) -> bool {
        !self.is_changing() && self.membership_requests.is_empty()
    }

    /// Whether a membership change has begun and is not yet committed.
    pub(super) fn is_changing(&self) -> bool {
        self.servers.is_changing() || self.servers_index > self.committed
    }

    /// Whether there is nobody else who counts.
    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        let voters = self
            .servers
            .all
            .iter()
            .filter(|it| it.role != Role::Learner);
        voters.map(|server| server.id).eq([self.id()])
    }

    /// Begins the next change of the list, if one is wanted and none is under way.
    pub(super) fn advance_membership(&mut self) {
        if !self.is_ready() || self.is_changing() {
            return;
        }
        let next = self.plan_bootstrap().or_else(|| self.plan_address_change());
        let next = next.or_else(|| self.plan_requested_change());
        let next = next.or_else(|| self.plan_promotion());
        if let Some(servers) = next.or_else(|| self.plan_new_learner()) {
            self.propose(servers);
        }
    }

    /// The founder's first list.
    fn plan_bootstrap(&self) -> Option<Servers> {
        let is_written = self.log.base().index > 0 || self.servers_index > 0;
        (!is_written).then(|| self.servers.clone())
    }

    /// A server that is up to date counts from now on, in the place of another one at the same address.
    fn plan_promotion(&self) -> Option<Servers> {
        // Promoting a learner that has failed since it caught up could cost the quorum.
        let last_heartbeat = self.leadership.as_ref()?.last_heartbeat.unwrap_or_default();
        let recently = Time(
            last_heartbeat
                .0
                .saturating_sub(self.settings.election_timeout.0),
        );
        let is_up_to_date =
            |server: &&Server| server.role == Role::Learner && self.is_available(server, recently);
        let (id, address) = {
            let learner = self.servers.all.iter().find(is_up_to_date)?;
            (learner.id, learner.address.clone())
        };
        let mut servers = self.servers.clone();
        for server in &mut servers.all {
            if server.id == id {
                server.role = Role::Joining;
            } else if server.address == address && server.role == Role::Voter {
                server.role = Role::Leaving;
            }
        }
        Some(servers)
    }

    /// A server that has connected is sent the log.
    fn plan_new_learner(&self) -> Option<Servers> {
        let (id, peer) = self.peers.iter().find(|(id, peer)| {
            let is_new = self.servers.get(**id).is_none();
            peer.is_connected && is_new && self.servers.invited.contains(&peer.address)
        })?;
        let mut servers = self.servers.clone();
        let is_replaced = |it: &Server| it.role == Role::Learner && it.address == peer.address;
        servers.all.retain(|server| !is_replaced(server));
        servers.all.push(Server {
            id: *id,
            role: Role::Learner,
            address: peer.address.clone(),
        });
        (servers.all.len() <= SERVERS_MAX).then_some(servers)
    }

    /// A server is reached at another address than before.
    fn plan_address_change(&self) -> Option<Servers> {
        let found = |server: &Server| match self.peers.get(&server.id) {
            _ if server.id == self.id() => Some(&self.address),
            peer => peer.filter(|it| it.is_connected).map(|it| &it.address),
        };
        let mut all = self.servers.all.iter();
        let (moved, address) = all.find_map(|server| {
            let address = found(server).filter(|address| **address != server.address)?;
            Some((server.clone(), address.clone()))
        })?;
        let mut servers = self.servers.clone();
        servers
            .invited
            .retain(|it| *it != moved.address && *it != address);
        servers.invited.push(address.clone());
        let matching = servers.all.iter_mut().filter(|it| it.id == moved.id);
        matching.for_each(|server| server.address.clone_from(&address));
        Some(servers)
    }

    /// Somebody is invited, or is to leave and not to come back by itself.
    fn plan_requested_change(&mut self) -> Option<Servers> {
        let request = self.membership_requests.front()?;
        let verdict = if request.joins {
            Ok(())
        } else {
            self.check_removal(request)?
        };
        let MembershipRequest { address, joins, .. } = self.membership_requests.pop_front()?;
        if let Err(reason) = verdict {
            self.refused_removals.insert(address, reason);
            return None;
        }
        if joins && self.servers.invited.contains(&address) {
            return None;
        }
        let mut servers = self.servers.clone();
        servers.invited.retain(|invited| *invited != address);
        if joins {
            servers.invited.push(address);
            return (servers.invited.len() <= SERVERS_MAX).then_some(servers);
        }
        let is_learner = |it: &Server| it.role == Role::Learner && it.address == address;
        servers.all.retain(|server| !is_learner(server));
        let leaving = servers.all.iter_mut().filter(|it| it.address == address);
        leaving.for_each(|server| server.role = Role::Leaving);
        Some(servers)
    }

    fn propose(&mut self, servers: Servers) {
        if !self.node.propose_config(raft_config(&servers)).is_invalid() {
            // A pending removal must be checked against the new membership.
            self.membership_requests
                .iter_mut()
                .for_each(|request| request.probed = None);
            self.log_servers(servers);
        }
    }

    fn log_servers(&mut self, servers: Servers) {
        self.servers = servers.clone();
        // Until it is written.
        self.servers_index = u64::MAX;
        self.commands.push_back(Command::LogServers(servers));
    }

    /// Both majorities have agreed to a change: the library goes on with those after it.
    pub(super) fn finish_joint_consensus(&mut self) {
        let is_joint = self.node.config().is_joint_consensus();
        if self.leadership.is_some() && self.servers.is_changing() && !is_joint && !self.is_stopped
        {
            self.log_servers(self.servers.after_change());
        }
    }
}
