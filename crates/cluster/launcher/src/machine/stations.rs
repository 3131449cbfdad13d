//! Moves running stations to the host that their placement names, because this host is being
//! drained or another one has joined.
//!
//! ```text
//!   misplaced ──► request a checkpoint ──► it has committed ──► stop the station
//!   the other host's agent finds the station missing, and starts it as after a failure
//! ```

use std::collections::BTreeMap;
use std::time::Instant;

use plurix::Status;
use plurix::net::Address;
use rustix::process::Signal;

use super::members::Members;
use super::presence::Saved;
use crate::run::hosts::protocol::{Recovery, Reply, agent_number};
use crate::run::kill_spec::MemberId;
use crate::run::slot::STATION_GRACE;
use crate::signals::SHUT_DOWN;
use crate::status::checkpoint_timings;

/// The state of the stations that leave this host.
#[derive(Debug, Default)]
pub(super) struct Handover {
    /// The stations that have been asked to exit, and when.
    stopping: BTreeMap<MemberId, Instant>,
    /// When a station last exited, until all stations have joined again.
    exited_at: Option<Instant>,
    /// The page servers that each station was given when it started.
    pub(super) seeds: BTreeMap<MemberId, Address>,
}

impl Handover {
    /// Returns whether `member`, whose process has exited, was stopped for a handover.
    pub(super) fn on_exit(&mut self, member: MemberId, at: Instant) -> bool {
        let is_expected = self.stopping.remove(&member).is_some();
        self.exited_at = is_expected.then_some(at).or(self.exited_at);
        is_expected
    }

    /// Whether a station has been stopped and has not yet joined again.
    pub(super) fn is_in_progress(&self) -> bool {
        !self.stopping.is_empty() || self.exited_at.is_some()
    }
}

impl Members {
    /// Advances the handover of the stations that `placed` assigns to other hosts, according to a
    /// status that was requested at `requested_at`. Returns whether work remains.
    pub(super) fn hand_over(
        &mut self,
        placed: &[usize],
        (requested_at, status): (Instant, &Status),
        replies: &mut Vec<Reply>,
    ) -> bool {
        let stations = &status.stations;
        let is_connected = |number| {
            stations
                .iter()
                .any(|it| it.station == number && it.connected)
        };
        let is_due = |&(number, host): &(u32, &usize)| {
            let member = MemberId::Station(number);
            let is_moving = *host != self.host && is_connected(agent_number(*host));
            self.slots.get(&member).is_some_and(|slot| slot.is_ready())
                && !self.handover.stopping.contains_key(&member)
                && (is_moving || self.has_outdated_seeds(member))
        };
        let mut due: Vec<_> = (1..).zip(placed).filter(is_due).collect();
        // While this agent is not a member, `placed` treats its host as failed.
        if self.job.recovery == Recovery::Restart || !is_connected(agent_number(self.host)) {
            due.clear();
        }
        let is_wanted = !due.is_empty() && self.job.recovery == Recovery::Checkpoint;
        let is_saved = match self.presence.checkpoint(is_wanted) {
            None => !is_wanted,
            Some(Saved::Already) => true,
            Some(Saved::ByRequest(number)) => {
                checkpoint_timings(status).any(|(_, it)| it.served_request >= number)
            }
        };
        for &(number, host) in due.iter().filter(|_| is_saved) {
            let member = MemberId::Station(number);
            let text = format!("moving {member} to host {}", self.job.hosts[*host]);
            replies.extend((*host != self.host).then_some(Reply::Notice(text)));
            self.signal(member, SHUT_DOWN);
            self.handover.stopping.insert(member, Instant::now());
        }
        let is_complete = (1..=placed.len() as u32).all(is_connected);
        let has_rejoined = |at: &mut Instant| is_complete && requested_at > *at;
        if self.handover.stopping.is_empty()
            && self.handover.exited_at.take_if(has_rejoined).is_some()
        {
            // Other stations may have claimed the worker processes of the moved ones meanwhile.
            self.presence.rebalance();
        }
        !due.is_empty() || self.handover.is_in_progress()
    }

    /// Kills the stations that have not exited within their grace period.
    pub(super) fn kill_overdue(&self) {
        for (member, since) in &self.handover.stopping {
            if since.elapsed() > STATION_GRACE {
                self.signal(*member, Signal::KILL);
            }
        }
    }

    /// Whether fewer than two of the page servers that the station was given still vote. It must
    /// then restart, because its worker processes could not find the leader after one failure.
    fn has_outdated_seeds(&self, member: MemberId) -> bool {
        let Some(seeds) = self.handover.seeds.get(&member) else {
            return false;
        };
        let seeds = seeds.clone().into_vec();
        let voters: Vec<Address> = self.job.voters().map(|it| it.address.into()).collect();
        voters.iter().filter(|it| seeds.contains(it)).count() < voters.len().min(2)
    }
}
