//! Changes to the page servers of any running cluster, including a manually started one.
//!
//! Each page server has a *shard store*, which holds *shards* (pieces of checkpoints) and has the
//! server's address. A *voter* is a page server that also replicates the heap with Raft. A
//! *draining* store refuses new shards, and its shards are copied to the other stores.
//!
//! The *heap* is the cluster's shared memory, and the *leader* is the page server that leads Raft.
//! A *standalone* page server has the heap without replication. A *team* is the set of a job's
//! workers, which take their checkpoints together. An *observer* is a member that runs no jobs.

use std::time::{Duration, Instant};

use plurix::net::Address;
use plurix::team::request_checkpoint;
use plurix::{RaftRole, Station, Status};
use serde::Serialize;

use crate::checkpoint::REQUEST_PERIOD;
use crate::clock::format_duration;
use crate::cluster::{Cluster, checkpoint_timings, observer_options};
use crate::error::{Result, bail, ensure};
use crate::hosts::drain_and_add::Options;
use crate::join::join_running;

/// Deadline for a membership change. A healthy quorum commits it within milliseconds, but removing
/// a server can take longer.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
const RESEND_INTERVAL: Duration = Duration::from_secs(2);
const POLL_PERIOD: Duration = Duration::from_millis(50);

/// The result of draining or adding a host.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The name of the host.
    pub host: String,
    /// The stations that have left or reached the host. `None` if stations are not managed.
    pub moved_stations: Option<Vec<u32>>,
    /// Number of page servers that vote now.
    pub voters: usize,
}

/// Retires the page servers on `host` (a host name or one server's address) in a manually started
/// cluster: has their checkpoint shards copied to other servers, and removes them from the Raft
/// membership. Afterwards they can be switched off without losing data.
pub fn drain_servers(host: &str, cluster: Cluster, options: &Options) -> Result<Report> {
    let mut admin = Admin::join(cluster, options)?;
    let status = admin.status()?;
    let on_host = stores_to_drain(host, &admin.cluster, &status)?;

    for store in &on_host {
        admin.begin_draining(store)?;
    }
    // A checkpoint that began before the stores were draining may still write shards to them.
    admin.await_checkpoint()?;
    // Each server leaves Raft, if it is a voter, once its shards are safe elsewhere.
    for store in &on_host {
        admin.await_shards(store)?;
        admin.remove_voter(&store.parse().expect("parsed by `stores_to_drain`"))?;
    }
    // The stations of a manually started cluster are not managed, so none are moved.
    let moved_stations = None;
    admin.report(host, moved_stations)
}

/// Returns the addresses of the shard stores on `host`. Fails if there are none, or if the cluster
/// cannot do without them.
fn stores_to_drain<'a>(host: &str, cluster: &Cluster, status: &'a Status) -> Result<Vec<&'a str>> {
    let matches_host = |address: &Address| address.to_string() == host || address.host() == host;
    if is_standalone(status) && matches_host(&cluster.address()) {
        bail!(
            Refused: "cannot drain {host}, which runs the only page server with the heap; \
             replicate the heap with --peers first"
        );
    }
    let stores = status.shards.stores.iter().map(|it| it.address.as_str());
    let (on_host, others): (Vec<_>, Vec<_>) =
        stores.partition(|it| it.parse().is_ok_and(|address| matches_host(&address)));
    ensure!(
        !on_host.is_empty(),
        Refused: "no page server on {host} reports to the leader; use an address that 'plurix \
         cluster status' shows"
    );
    ensure!(
        !others.is_empty(),
        Refused: "cannot drain {host}, which is the last host with a page server; add another one \
         first"
    );
    Ok(on_host)
}

/// A connection to a cluster, for changes that take several stages.
pub(crate) struct Admin {
    pub(crate) cluster: Cluster,
    print: fn(String),
    pub(crate) station: Station,
    timeout: Duration,
}

impl Admin {
    /// Joins the running `cluster` as an observer, and waits if it is electing a leader.
    pub(crate) fn join(cluster: Cluster, options: &Options) -> Result<Self> {
        let Options { timeout, print, .. } = *options;
        let observer = observer_options(cluster.credentials.clone());
        let on_wait = |error: &_| print(format!("waiting for the page server: {error}"));
        let station = join_running(&cluster.address(), &observer, on_wait)?;
        Ok(Self {
            cluster,
            print,
            station,
            timeout,
        })
    }

    /// Returns the leader's status. Retries during an election, for up to the connect timeout.
    pub(crate) fn status(&mut self) -> Result<Status> {
        let started_at = Instant::now();
        let limit = plurix::Options::default().connect_timeout;
        loop {
            match self.cluster.status() {
                Ok(status) => return Ok(status),
                Err(error) if started_at.elapsed() > limit => return Err(error.into()),
                Err(_) => std::thread::sleep(POLL_PERIOD),
            }
        }
    }

    /// Polls the leader's status until a stage of an administrative command is complete. For each
    /// status, `pending` describes what is still awaited, or returns `None` when the stage is done.
    /// Each new description is printed. Fails after the command's timeout.
    pub(crate) fn wait(
        &mut self,
        mut pending: impl FnMut(&mut Self, &Status) -> Result<Option<String>>,
    ) -> Result<()> {
        let started_at = Instant::now();
        let mut printed = String::new();
        loop {
            let status = self.status()?;
            let Some(text) = pending(self, &status)? else {
                return Ok(());
            };
            if started_at.elapsed() > self.timeout {
                let timeout = format_duration(self.timeout);
                bail!(
                    Timeout: "still waiting for {text} after {timeout}; repeat the command to \
                     continue"
                );
            }
            if text != printed {
                (self.print)(format!("waiting for {text}"));
                printed = text;
            }
            std::thread::sleep(POLL_PERIOD);
        }
    }

    /// Waits until the leader places no new shards in `store`.
    pub(crate) fn begin_draining(&mut self, store: &str) -> Result<()> {
        self.wait(|admin, status| {
            if is_draining(status, store) {
                return Ok(None);
            }
            Ok(Some(admin.request_drain(store)))
        })
    }

    /// Asks the shard store at the address `store` to refuse new shards. Returns the text for a
    /// "waiting for ..." message, which includes any error, because the caller retries anyway.
    fn request_drain(&self, store: &str) -> String {
        let sent = plurix::drain_store(&self.cluster.address(), &self.cluster.credentials, store);
        let problem = sent.err().map(|it| format!(" ({it})")).unwrap_or_default();
        format!("the store at {store} to refuse new shards{problem}")
    }

    /// Requests a checkpoint, and waits until each running team has committed it. Any checkpoint
    /// that was in progress before this call has then ended, so it can no longer write shards to a
    /// store that is being drained.
    pub(crate) fn await_checkpoint(&mut self) -> Result<()> {
        // The repeated requests below get higher numbers, so serving any of them suffices.
        let first_request = self.station.transaction(request_checkpoint)?;
        let mut requested_at = Instant::now();
        self.wait(|admin, status| {
            // A team that restarts after a failure ignores earlier requests, so repeat the request.
            if requested_at.elapsed() >= REQUEST_PERIOD {
                admin.station.transaction(request_checkpoint)?;
                requested_at = Instant::now();
            }
            // A running team's `timing` has the number of the latest request that it has served.
            let is_pending =
                checkpoint_timings(status).any(|(_, timing)| timing.served_request < first_request);
            Ok(is_pending.then(|| "a checkpoint".to_owned()))
        })
    }

    /// Waits until the shards (pieces of checkpoints) in the draining `store` have been copied to
    /// other stores, and no other copy is outstanding. The store can then be removed safely.
    pub(crate) fn await_shards(&mut self, store: &str) -> Result<()> {
        self.wait(|admin, status| {
            // A store that has restarted has forgotten that it is draining, so ask it again.
            if !is_draining(status, store) {
                return Ok(Some(admin.request_drain(store)));
            }

            // `needed` counts a store's shards that are not yet safe elsewhere. A store that no
            // longer reports has no entry.
            let entries = status.shards.stores.iter().filter(|it| it.address == store);
            let left_in_store = entries.map(|it| it.needed).max().unwrap_or(0);
            let queued_in_cluster = status.shards.copying;
            // Both must reach zero. They overlap, so show the larger instead of their sum.
            let count = left_in_store.max(queued_in_cluster);
            Ok((count > 0).then(|| format!("shards to be copied ({count} left)")))
        })
    }

    /// Removes the page server at `server` from the Raft membership, if it is a member.
    pub(crate) fn remove_voter(&mut self, server: &Address) -> Result<()> {
        let name = server.to_string();
        if is_member(&self.status()?, &name) {
            (self.print)(format!("removing the voting page server {name}"));
            change_membership(&self.cluster, server, MembershipChange::Remove)?;
        }
        Ok(())
    }

    /// Builds the result of draining or adding `host`. Warns if fewer than three page servers vote
    /// now, because the loss of one would then leave no quorum.
    pub(crate) fn report(
        &mut self,
        host: &str,
        moved_stations: Option<Vec<u32>>,
    ) -> Result<Report> {
        let servers = self.status()?.servers;
        // An invited server has not become a voter yet.
        let members = servers.iter().filter(|it| it.role != RaftRole::Invited);
        let voters = members.count();
        if matches!(voters, 1 | 2) {
            (self.print)(
                "warning: fewer than three page servers vote, so the cluster does not survive the \
                 loss of one; add a host"
                    .to_owned(),
            );
        }
        Ok(Report {
            host: host.to_owned(),
            moved_stations,
            // A standalone page server lists no members, but counts as one voter.
            voters: voters.max(1),
        })
    }
}

/// A change to the Raft membership of the page servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// Add a page server.
    Add,
    /// Remove a page server.
    Remove,
}

/// Asks the leader to add the page server at `server` to the Raft membership or to remove it, and
/// waits until the leader's status shows the change. Returns that status. A standalone page server
/// has no membership, so there is no change to check or wait for.
pub fn change_membership(
    cluster: &Cluster,
    server: &Address,
    change: MembershipChange,
) -> Result<Status> {
    let started_at = Instant::now();
    let name = server.to_string();
    if change == MembershipChange::Remove {
        // Without this check, the removal of a mistyped address would seem to succeed.
        let status = cluster.status()?;
        ensure!(
            is_standalone(&status) || is_member(&status, &name),
            Refused: "{name} is not a member; use an address that 'plurix cluster members list' shows"
        );
    }

    let mut sent_at = started_at;
    let mut status = cluster.change_servers(server, change)?;
    while !shows_change(&status, &name, change) {
        if let Some(reason) = removal_refusal(&status, &name) {
            bail!(Refused: "refusing to remove {name}: {reason}");
        }
        ensure!(
            started_at.elapsed() < CHANGE_TIMEOUT,
            Timeout: "the membership change was not committed within {CHANGE_TIMEOUT:?}, but may \
             still complete; check with 'plurix cluster members list'"
        );
        std::thread::sleep(POLL_PERIOD);
        let result = if sent_at.elapsed() > RESEND_INTERVAL {
            // Resend the request, because the leader may have changed before completing it.
            sent_at = Instant::now();
            cluster.change_servers(server, change)
        } else {
            cluster.status()
        };
        // Requests fail while a departing leader transfers its leadership, so keep the previous
        // status and try again.
        status = result.unwrap_or(status);
    }
    Ok(status)
}

/// Returns whether `change` is complete for the page server at `address`. It always is for a
/// standalone page server.
fn shows_change(status: &Status, address: &str, change: MembershipChange) -> bool {
    if is_standalone(status) {
        return true;
    }
    match change {
        MembershipChange::Add => is_member(status, address),
        MembershipChange::Remove => !is_member(status, address),
    }
}

/// Returns the reason for which the leader refuses to remove the page server at `address`, if any.
fn removal_refusal<'a>(status: &'a Status, address: &str) -> Option<&'a str> {
    let mut entries = status.servers.iter().filter(|it| it.address == address);
    entries.find_map(|it| it.removal_refused.as_deref())
}

/// Returns whether `status` shows that the shard store at the address `store` refuses new shards.
fn is_draining(status: &Status, store: &str) -> bool {
    let mut stores = status.shards.stores.iter();
    stores.any(|it| it.address == store && it.is_draining)
}

/// Returns whether `status` is that of a standalone page server, which lists no Raft members.
fn is_standalone(status: &Status) -> bool {
    status.servers.is_empty()
}

/// Returns whether `status` lists the page server at `address` as a Raft member.
fn is_member(status: &Status, address: &str) -> bool {
    status.servers.iter().any(|it| it.address == address)
}
