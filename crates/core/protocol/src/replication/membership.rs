//! Raft membership changes. The leader adds, promotes and removes page servers, one change at a
//! time.

use plurix_wire::server_membership::{Role, SERVERS_MAX, Server, Servers};

use super::{Command, MembershipRequest, Replica, raft_config};
use crate::Time;

/// Maximum number of records by which a server can lag and still count as up to date.
pub(super) const LAG_MAX: u64 = 4096;

impl Replica {
    /// Queues a request to add (`joins`) or remove the server at `address`. It is processed after
    /// any changes in progress.
    pub fn request_membership_change(&mut self, address: String, joins: bool) {
        self.refused_removals.remove(&address);
        // Do not queue a duplicate, because clients repeat their request until it has been decided.
        let mut requests = self.membership_requests.iter();
        let latest = requests.rfind(|request| request.address == address);
        if latest.is_none_or(|request| request.joins != joins) {
            self.membership_requests.push_back(MembershipRequest {
                address,
                joins,
                probed: None,
            });
        }
        self.advance_membership();
    }

    /// Returns whether no membership change is in progress or queued.
    #[must_use]
    pub fn is_membership_stable(&self) -> bool {
        !self.is_changing() && self.membership_requests.is_empty()
    }

    /// Whether a membership change has begun and is not yet committed.
    pub(super) fn is_changing(&self) -> bool {
        self.servers.is_changing() || self.servers_index > self.committed
    }

    /// Returns whether this server is the only voter.
    #[must_use]
    pub fn is_sole_voter(&self) -> bool {
        self.voters().map(|server| server.id).eq([self.id()])
    }

    /// Iterates over the members that vote in the old or the new configuration.
    pub(super) fn voters(&self) -> impl Iterator<Item = &Server> {
        self.servers
            .with_roles(&[Role::Joining, Role::Voter, Role::Leaving])
    }

    /// Proposes the next membership change, if one is needed and none is in progress.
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

    /// Returns the initial membership of a new cluster, if it is not logged yet.
    fn plan_bootstrap(&self) -> Option<Servers> {
        let is_written = self.log.base().index > 0 || self.servers_index > 0;
        (!is_written).then(|| self.servers.clone())
    }

    /// Returns a membership that promotes an up-to-date learner to a voter, replacing any voter at
    /// the same address.
    fn plan_promotion(&self) -> Option<Servers> {
        // Promote only a learner that has responded recently. If it has failed since it caught up,
        // making it a voter could leave the cluster without a quorum.
        let last_heartbeat = self.leadership.as_ref()?.last_heartbeat.unwrap_or_default();
        let timeout = self.settings.election_timeout;
        let recently = Time(last_heartbeat.0.saturating_sub(timeout.0));
        let mut learners = self.servers.with_roles(&[Role::Learner]);
        let learner = learners.find(|server| self.is_available(server, recently))?;
        let mut servers = self.servers.clone();
        for server in &mut servers.all {
            if server.id == learner.id {
                server.role = Role::Joining;
            } else if server.address == learner.address && server.role == Role::Voter {
                server.role = Role::Leaving;
            }
        }
        Some(servers)
    }

    /// Returns a membership that adds a connected, invited server as a learner.
    fn plan_new_learner(&self) -> Option<Servers> {
        let (id, peer) = self.peers.iter().find(|(id, peer)| {
            let is_new = self.servers.get(**id).is_none();
            peer.is_connected && is_new && self.servers.invited.contains(&peer.address)
        })?;
        let mut servers = self.servers.clone();
        let is_replaced = |it: &Server| it.role == Role::Learner && it.address == peer.address;
        servers.all.retain(|server| !is_replaced(server));
        let learner = Server::new(*id, Role::Learner, &peer.address);
        servers.all.push(learner);
        (servers.all.len() <= SERVERS_MAX).then_some(servers)
    }

    /// Returns a membership that updates the address of a server that has moved.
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
        let is_replaced = |it: &String| *it == moved.address || *it == address;
        servers.invited.retain(|it| !is_replaced(it));
        servers.invited.push(address.clone());
        let matching = servers.all.iter_mut().filter(|it| it.id == moved.id);
        matching.for_each(|server| server.address.clone_from(&address));
        Some(servers)
    }

    /// Processes the next queued request. Returns a membership that invites the address, or that
    /// removes the server and revokes its invitation so that it cannot rejoin automatically.
    fn plan_requested_change(&mut self) -> Option<Servers> {
        let request = self.membership_requests.front()?;
        let verdict = match request.joins {
            true => Ok(()),
            false => self.check_removal(request)?,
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
            // Restart the quorum check of each pending removal, because the membership is changing.
            self.membership_requests
                .iter_mut()
                .for_each(|request| request.probed = None);
            self.log_servers(servers);
        }
    }

    fn log_servers(&mut self, servers: Servers) {
        self.servers = servers.clone();
        // `on_local_append` sets the real index once the record is written.
        self.servers_index = u64::MAX;
        self.commands.push_back(Command::LogServers(servers));
    }

    /// Logs the final membership once `noraft` has left joint consensus.
    pub(super) fn finish_joint_consensus(&mut self) {
        let is_joint = self.node.config().is_joint_consensus();
        if self.leadership.is_some() && self.servers.is_changing() && !is_joint && !self.is_stopped
        {
            self.log_servers(self.servers.after_change());
        }
    }
}
