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
//!
//! The *layout* is the job's list of hosts and page servers, in which `Job::servers` are the voters
//! and `Job::stores` the store-only servers, which hold only shards (pieces) of checkpoints. The
//! *agent* of each host runs this code. A host is `Active` unless the user removes it from the job.
//! `Mutant`s are deliberate bugs that only tests enable.

use std::time::Duration;

use plurix::Status;

use super::{Command, Context, Mutant, Task, TaskOutcome};
use crate::cluster::is_listed;
use crate::job::{HostState, Job, Server, agent_number};
use crate::protocol::Reply;

/// Number of failure timeouts for which a voter's host must be absent before it is replaced.
const REPLACE_AFTER_TIMEOUTS: u32 = 3;

/// One step towards a full set of voters. Each names a page server by its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    /// Make this host's page server a voter instead of the lost one.
    Replace(usize),
    /// Add the page server to the Raft membership.
    Invite(usize),
    /// Remove the page server from the Raft membership.
    Remove(usize),
}

/// One agent's part in the replacement of voters.
#[derive(Debug, Default)]
pub(super) struct VoterRepair {
    /// The action that the statuses call for, and since when.
    needed_action: Option<(Action, Duration)>,
    is_action_running: bool,
}

impl VoterRepair {
    /// Starts the next step in replacing a lost Raft voter, if the leader's `status` calls for one
    /// and no step is running. A step that has failed is repeated, because the next status calls
    /// for it again. `Replace` is postponed until the statuses have called for it for several
    /// failure timeouts, and while shards are being copied.
    pub(super) fn on_status(&mut self, status: &Status, cx: &mut Context) {
        let Some(action) = next_action(&cx.job, cx.host, status) else {
            self.needed_action = None;
            return;
        };
        // Track for how long consecutive statuses have called for this same action.
        let needed_since = match self.needed_action {
            Some((earlier_action, since)) if earlier_action == action => since,
            _ => cx.now,
        };
        self.needed_action = Some((action, needed_since));

        if matches!(action, Action::Replace(_)) && !cx.simulates_bug(Mutant::ReplaceVoterEarly) {
            // Give the lost host time to return.
            if cx.now - needed_since < REPLACE_AFTER_TIMEOUTS * cx.job.settings.failure_timeout {
                return;
            }
            // A replacement restarts this host's shard store, which may have the last copy of a
            // shard. So let the copying finish first.
            if status.shards.copying > 0 {
                return;
            }
        }
        if !self.is_action_running {
            self.is_action_running = true;
            cx.commands.push(Command::Run(Task::Voters(action)));
        }
    }

    /// Allows the next step after `action` has ended, and informs the user of a replaced voter.
    pub(super) fn on_finished(&mut self, action: Action, outcome: TaskOutcome, cx: &mut Context) {
        self.is_action_running = false;
        if outcome == TaskOutcome::Succeeded
            && let Action::Replace(lost) = action
        {
            cx.reply(Reply::Notice(format!(
                "its page server becomes a voter, to replace the one on the lost host {}",
                cx.job.hosts[lost]
            )));
        }
    }
}

/// Returns the next step that the agent on `host` must take to keep a full set of Raft voters, if
/// any. A host with a voter makes the Raft membership match the job's list of voters. A host with a
/// store-only page server (a spare) offers that server as the replacement for a lost voter.
pub(crate) fn next_action(job: &Job, host: usize, status: &Status) -> Option<Action> {
    // Only a fully started (committed) job with Raft voters on several hosts replaces voters.
    let is_replicated = job.is_committed && !job.is_local && !status.servers.is_empty();
    if !is_replicated || job.states[host] != HostState::Active {
        return None;
    }
    if let Some(own_voter) = job.servers.iter().find(|it| it.host == host) {
        // A server that the layout has just made a voter is not in the Raft membership yet.
        if !own_voter.is_member(status) {
            return Some(Action::Invite(host));
        }
        // A store-only server that is still in the Raft membership is a replaced voter.
        let demoted = job.stores.iter().find(|it| it.is_member(status))?;
        return Some(Action::Remove(demoted.host));
    }
    replacement_by(job, host, status)
}

/// Returns the action that makes the store-only page server on `host` a Raft voter, if a voter's
/// host is lost and `host` is the first live spare. All agents choose the same spare, so only one
/// of them acts.
fn replacement_by(job: &Job, host: usize, status: &Status) -> Option<Action> {
    let is_active = |server: &&Server| job.states[server.host] == HostState::Active;
    let has_agent = |server: &&Server| is_listed(status, agent_number(server.host));
    // Judge by the host's agent and shard store. The server's Raft role would not show a silent
    // failure, because the leader's connection to it stays open for a while.
    let is_lost = |server: &&Server| !has_agent(server) && !server.stores_shards(status);
    let lost = job.servers.iter().filter(is_active).find(is_lost)?;
    let spare = job.stores.iter().filter(is_active).find(has_agent)?;
    (spare.host == host).then_some(Action::Replace(lost.host))
}
