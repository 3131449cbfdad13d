//! Replaces the voting page server of a lost host with the store-only server of another, so that
//! the job survives further losses.
//!
//! ```text
//!   the spare's agent swaps the two roles in the layout ──► it restarts its server as a voter
//!   ──► the voters' agents make the Raft membership match the layout
//! ```
//!
//! Each action follows from the layout and the leader's status alone, so a replacement continues
//! after any failure. The lost host runs a store-only server if it returns.

use std::net::SocketAddr;
use std::thread::JoinHandle;
use std::time::Instant;

use plurix::net::{Address, Credentials};
use plurix::{Station, Status};

use crate::client::join::observer_options;
use crate::run::hosts::layout::{self, HostState, Layout};
use crate::run::hosts::protocol::{Job, Reply, Server, agent_number};
use crate::run::random;

/// Number of failure timeouts for which a voter's host must be absent before it is replaced.
const REPLACE_AFTER_TIMEOUTS: u32 = 3;

/// One step towards a full set of voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    /// Make this host's page server a voter instead of the one on the host `lost`.
    Replace { lost: usize },
    /// Add the page server to the Raft membership.
    Invite(SocketAddr),
    /// Remove the page server from the Raft membership.
    Remove(SocketAddr),
}

/// One agent's part in the replacement of voters.
#[derive(Debug, Default)]
pub(super) struct VoterRepair {
    /// The action that the statuses call for, and since when.
    due: Option<(Action, Instant)>,
    /// The thread that executes an action. It returns a message for the user, if there is one.
    thread: Option<JoinHandle<Option<String>>>,
}

impl VoterRepair {
    /// Starts the next action of the agent on `host`, if `status` calls for one.
    pub(super) fn on_status(
        &mut self,
        (job, host): (&Job, usize),
        (address, credentials): (&Address, &Credentials),
        status: &Status,
        replies: &mut Vec<Reply>,
    ) {
        if let Some(thread) = self.thread.take_if(|it| it.is_finished()) {
            replies.extend(thread.join().ok().flatten().map(Reply::Notice));
        }
        let Some(action) = next_action(job, host, status) else {
            self.due = None;
            return;
        };
        self.due.take_if(|(due, _)| *due != action);
        let (_, since) = self.due.get_or_insert((action, Instant::now()));
        // Promotion restarts the store, which may have the last copy of a shard that is not yet
        // re-replicated.
        let is_early = matches!(action, Action::Replace { .. })
            && (since.elapsed() < REPLACE_AFTER_TIMEOUTS * job.failure_timeout
                || status.shards.copying > 0);
        if !is_early && self.thread.is_none() {
            let (job, address, credentials) = (job.clone(), address.clone(), credentials.clone());
            // After a failure, the next status calls for the action again.
            let run = move || execute(action, job, host, &address, credentials).ok()?;
            let thread = std::thread::Builder::new().name("plurix-voters".to_owned());
            self.thread = thread.spawn(run).ok();
        }
    }
}

/// Returns what the agent on `host` has to do about the voters, if anything.
fn next_action(job: &Job, host: usize, status: &Status) -> Option<Action> {
    if !job.is_committed || status.servers.is_empty() || job.states[host] != HostState::Active {
        return None;
    }
    let role = |server: &Server| {
        let address = server.address.to_string();
        let member = status.servers.iter().find(|it| it.address == address);
        member.map(|it| it.role.as_str())
    };
    if let Some(own) = job.servers.iter().find(|it| it.host == host) {
        let demoted = job.stores.iter().find(|it| role(it).is_some());
        return match role(own) {
            None => Some(Action::Invite(own.address)),
            Some(_) => demoted.map(|it| Action::Remove(it.address)),
        };
    }
    let is_active = |server: &&Server| job.states[server.host] == HostState::Active;
    let has_agent = |server: &&Server| {
        let mut stations = status.stations.iter();
        stations.any(|it| it.station == agent_number(server.host))
    };
    // The role cannot show a silent failure, because the leader's link stays open for a while.
    let reports = |server: &Server| {
        let address = server.address.to_string();
        status.shards.stores.iter().any(|it| it.address == address)
    };
    let lost = (job.servers.iter().filter(is_active)).find(|it| !has_agent(it) && !reports(it))?;
    let spare = job.stores.iter().filter(is_active).find(has_agent)?;
    (spare.host == host).then_some(Action::Replace { lost: lost.host })
}

/// Executes `action` if the latest layout and status still call for it. The agent's own layout may
/// be outdated, for example after a partition.
fn execute(
    action: Action,
    mut job: Job,
    host: usize,
    address: &Address,
    credentials: Credentials,
) -> anyhow::Result<Option<String>> {
    let mut station = Station::join(address, observer_options(credentials.clone()))?;
    let status = plurix::status(address, &credentials)?;
    let is_due = |job: &Job| next_action(job, host, &status) == Some(action);
    let (server, joins) = match action {
        Action::Invite(server) => (server, true),
        Action::Remove(server) => (server, false),
        Action::Replace { lost } => {
            job.update(&mut station, |job| {
                anyhow::ensure!(is_due(job), "the layout has changed");
                job.promote_store(Some(lost), |it| it == host);
                job.demote(lost);
                Ok(())
            })?;
            let lost = &job.hosts[lost];
            return Ok(Some(format!(
                "its page server becomes a voter, to replace the one on the lost host {lost}"
            )));
        }
    };
    station.latest()?;
    if let Some(latest) = station.transaction(|tx| Ok(Layout::decode(layout::read(tx)?)))? {
        job.adopt(latest);
    }
    if is_due(&job) {
        plurix::change_servers(address, &credentials, &server.into(), joins)?;
    }
    Ok(None)
}

impl Job {
    /// Turns the voting page server on `host` into a store-only one. It gets a new directory, so
    /// that a later promotion does not start from its outdated replica.
    fn demote(&mut self, host: usize) {
        for mut server in self.servers.extract_if(.., |it| it.host == host) {
            let name = format!("store-{host}-{:08x}", random() as u32);
            let old_name = std::mem::replace(&mut server.name, name);
            server.inherited = vec![old_name];
            (server.arguments).retain(|it| !it.as_encoded_bytes().starts_with(b"--backup-"));
            self.stores.push(server);
        }
    }
}
