//! Decides when a station must stop waiting for the other stations of its team.
//!
//! Cluster membership determines which stations have failed: the leader removes a station whose
//! session times out, and every other station reacts to that. The one failure that the leader
//! cannot see is a broken path between two stations that both reach the leader. For that case,
//! links between hosts carry heartbeats, and a silent peer is probed with a bare TCP connect. The
//! peer's kernel answers the probe however busy its process is, which distinguishes load from a
//! partition.
//!
//! ```text
//!   peer is no longer a member ─────────────────────────────────────────────► PeerFailed
//!   this station is no longer a member ─────────────────────────────────────► Fenced
//!   link silent for T ──► probe ──┬─ fails for 2 T to 6 T ──────────────────► Excluded
//!         ▲   bytes arrive        └─ succeeds, silent for 8 T ──────────────► LinkStalled
//!         └────────────────────────────┘                          (T = failure timeout)
//! ```
//!
//! Both sides of a partition detect it, and only one side should leave. They cannot talk to each
//! other, so they wait for different times, and the first to leave the cluster ends the wait of the
//! others: first a host that has lost most of the team, then the higher-numbered host of a pair.
//!
//! **Invariants**
//! 1. A peer is reported as failed only after it has been removed from the membership.
//! 2. A station excludes itself only after the leader had at least two failure timeouts to remove
//!    the unreachable peer. A crash of the peer therefore never costs a second host.
//! 3. While the station is in contact with the leader, every silent link eventually resumes or
//!    produces a verdict.

use std::collections::{BTreeSet, VecDeque};

use plurix_wire::mutant::{self, Mutant};
use plurix_wire::{Incarnation, Rank};

use super::ClusterView;
use crate::{Span, Time};

/// Heartbeats per failure timeout on each link between two hosts.
const HEARTBEATS_PER_TIMEOUT: u64 = 8;
/// Number of failure timeouts without traffic after which a host leaves if it reaches fewer than
/// half of the hosts.
const EXCLUDE_MINORITY: u64 = 2;
/// Number of failure timeouts without traffic after which the higher-numbered of two partitioned
/// hosts leaves.
const EXCLUDE_HIGHER: u64 = 3;
/// Number of failure timeouts without traffic after which the lower-numbered of two partitioned
/// hosts leaves, if the other host has not.
const EXCLUDE_LOWER: u64 = 5;
/// Number of failure timeouts without traffic after which the link to a reachable peer is replaced.
const STALLED: u64 = 8;

/// One station of the team.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Participant {
    /// The incarnation that holds this rank.
    pub incarnation: Incarnation,
    /// Index of its host among the team's hosts, from 0 and without gaps. All stations must use the
    /// same numbering. Links within one host are not monitored.
    pub host: u16,
}

/// What the driver must do for the detector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PeerAction {
    /// Send a heartbeat on the link to this rank.
    Heartbeat(Rank),
    /// Open a connection to the listener of this rank, close it, and report the result to
    /// [`FailureDetector::probed`] within half a failure timeout.
    Probe(Rank),
}

/// Why the team cannot continue in its current form.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The cluster has removed the station of this rank.
    PeerFailed(Rank),
    /// The cluster has removed this station. It must not affect the team any more.
    Fenced,
    /// This rank is a reachable member, but its link is silent. A new connection may help.
    LinkStalled(Rank),
    /// This rank is a member but unreachable, and this station must leave the cluster.
    Excluded(Rank),
}

#[derive(Debug, Clone)]
struct Link {
    rank: Rank,
    peer: Participant,
    last_received: Time,
    /// When the peer's host was last known to be up, from its bytes or from a successful probe.
    last_reachable: Time,
    /// When the latest probe started. Cleared when bytes arrive from the peer.
    probe_started: Option<Time>,
    /// Whether the latest completed probe failed. Cleared when bytes arrive from the peer.
    is_unreachable: bool,
    /// Whether the peer has finished its part of the program.
    has_left: bool,
}

/// The failure detector of one station for one membership epoch of its team.
#[derive(Debug, Clone)]
pub struct FailureDetector {
    own: Participant,
    hosts: u64,
    failure_timeout: Span,
    links: Vec<Link>,
    ticked: Time,
    heartbeat_due: Time,
    actions: VecDeque<PeerAction>,
}

impl FailureDetector {
    /// Creates the detector of the station `own` among `participants`, which are indexed by rank.
    ///
    /// # Panics
    /// If `participants` has no entry for `own`.
    #[must_use]
    pub fn new(now: Time, failure_timeout: Span, own: Rank, participants: &[Participant]) -> Self {
        let ranks = (0..).map(Rank).zip(participants);
        let links = ranks
            .filter(|(rank, _)| *rank != own)
            .map(|(rank, peer)| Link {
                rank,
                peer: *peer,
                last_received: now,
                last_reachable: now,
                probe_started: None,
                is_unreachable: false,
                has_left: false,
            });
        let last_host = participants.iter().map(|peer| peer.host).max();
        Self {
            own: participants[usize::from(own.0)],
            hosts: u64::from(last_host.unwrap_or(0)) + 1,
            failure_timeout,
            links: links.collect(),
            ticked: now,
            heartbeat_due: now,
            actions: VecDeque::new(),
        }
    }

    /// Records that bytes arrived from `rank`. A part of a message counts.
    pub fn on_received(&mut self, now: Time, rank: Rank) {
        if let Some(link) = self.links.iter_mut().find(|link| link.rank == rank) {
            link.reset(now);
        }
    }

    /// Records the result of a [`PeerAction::Probe`].
    pub fn probed(&mut self, rank: Rank, is_reachable: bool) {
        let link = self.links.iter_mut().find(|link| link.rank == rank);
        if let Some(link) = link
            && let Some(started) = link.probe_started
        {
            link.is_unreachable = !is_reachable;
            if is_reachable {
                link.last_reachable = started;
            }
        }
    }

    /// Stops monitoring a peer that has finished its part of the program. The peer still gets
    /// heartbeats, because it monitors this station until this station finishes too.
    pub fn forget(&mut self, rank: Rank) {
        if let Some(link) = self.links.iter_mut().find(|link| link.rank == rank) {
            (link.has_left, link.is_unreachable) = (true, false);
        }
    }

    /// A peer that is silent and did not answer the latest probe.
    #[must_use]
    pub fn unreachable(&self) -> Option<Rank> {
        let link = self.links.iter().find(|link| link.is_unreachable);
        link.map(|link| link.rank)
    }

    /// Returns the next action for the driver.
    pub fn poll(&mut self) -> Option<PeerAction> {
        self.actions.pop_front()
    }

    /// Advances the clock. Call it at least eight times per failure timeout.
    pub fn tick(&mut self, now: Time, cluster: &ClusterView) -> Option<Verdict> {
        if cluster.incarnation != Some(self.own.incarnation) {
            return Some(Verdict::Fenced);
        }
        let has_failed =
            |link: &&Link| !link.has_left && !cluster.members.contains(&link.peer.incarnation);
        if let Some(link) = self.links.iter().find(has_failed)
            && !mutant::triggers(Mutant::IgnoreMembership)
        {
            return Some(Verdict::PeerFailed(link.rank));
        }
        let timeout = self.failure_timeout;
        let was_suspended = now.since(std::mem::replace(&mut self.ticked, now)) > timeout;
        let sends_heartbeats = now >= self.heartbeat_due;
        if sends_heartbeats {
            self.heartbeat_due = now + Span(timeout.0 / HEARTBEATS_PER_TIMEOUT);
        }
        for link in &mut self.links {
            let is_remote = link.peer.host != self.own.host;
            if !is_remote || link.has_left || was_suspended || !cluster.has_leader {
                link.reset(now);
            }
            if is_remote && sends_heartbeats {
                self.actions.push_back(PeerAction::Heartbeat(link.rank));
            }
            if now.since(link.probe_started.unwrap_or(link.last_received)) >= timeout {
                link.probe_started = Some(now);
                self.actions.push_back(PeerAction::Probe(link.rank));
            }
        }
        self.check_links(now)
            .filter(|_| !mutant::triggers(Mutant::IgnoreLinkSilence))
    }

    fn check_links(&self, now: Time) -> Option<Verdict> {
        let Span(timeout) = self.failure_timeout;
        let unreachable = || self.links.iter().filter(|link| link.is_unreachable);
        let unreachable_hosts: BTreeSet<u16> = unreachable().map(|link| link.peer.host).collect();
        let is_minority = 2 * (self.hosts - unreachable_hosts.len() as u64) < self.hosts;
        // Stagger the deadlines, so that the highest-numbered host leaves first. That may end the
        // partition for the other hosts.
        let stagger = timeout / self.hosts * (self.hosts - 1 - u64::from(self.own.host));
        let excluded = unreachable().find(|link| {
            let timeouts = if is_minority {
                EXCLUDE_MINORITY
            } else if link.peer.host < self.own.host {
                EXCLUDE_HIGHER
            } else {
                EXCLUDE_LOWER
            };
            let limit = timeout.saturating_mul(timeouts).saturating_add(stagger);
            now.since(link.last_reachable).0 > limit
        });
        if let Some(link) = excluded {
            return Some(Verdict::Excluded(link.rank));
        }
        let is_stalled =
            |link: &&Link| now.since(link.last_received).0 > timeout.saturating_mul(STALLED);
        let stalled = self.links.iter().find(is_stalled);
        stalled.map(|link| Verdict::LinkStalled(link.rank))
    }
}

impl Link {
    fn reset(&mut self, now: Time) {
        (self.last_received, self.last_reachable) = (now, now);
        self.probe_started = None;
        self.is_unreachable = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Span = Span::from_millis(1_000);

    /// One station on each of `hosts`, with a clock that advances by 50 ms.
    struct Team {
        detectors: Vec<FailureDetector>,
        cluster: ClusterView,
        now: Time,
    }

    impl Team {
        fn on(hosts: &[u16]) -> Self {
            let participant = |(rank, host): (u64, &u16)| Participant {
                incarnation: Incarnation(rank + 1),
                host: *host,
            };
            let all: Vec<_> = (0..).zip(hosts).map(participant).collect();
            let detector = |rank| FailureDetector::new(Time(0), TIMEOUT, Rank(rank), &all);
            Self {
                detectors: (0..all.len() as u16).map(detector).collect(),
                cluster: ClusterView {
                    members: all.iter().map(|peer| peer.incarnation).collect(),
                    has_leader: true,
                    ..ClusterView::default()
                },
                now: Time(0),
            }
        }

        /// Runs for up to a minute and returns the verdicts of the first tick that has any.
        /// `delivers` and `reaches` decide the fate of heartbeats and probes between two ranks.
        fn run(
            &mut self,
            delivers: impl Fn(u16, u16) -> bool,
            reaches: impl Fn(u16, u16) -> bool,
        ) -> Vec<(u16, Verdict)> {
            for _ in 0..1_200 {
                self.now = self.now + Span::from_millis(50);
                let mut verdicts = Vec::new();
                for own in 0..self.detectors.len() as u16 {
                    let index = usize::from(own);
                    self.cluster.incarnation = Some(Incarnation(u64::from(own) + 1));
                    let verdict = self.detectors[index].tick(self.now, &self.cluster);
                    verdicts.extend(verdict.map(|verdict| (own, verdict)));
                    while let Some(action) = self.detectors[index].poll() {
                        match action {
                            PeerAction::Heartbeat(to) if delivers(own, to.0) => {
                                self.detectors[usize::from(to.0)].on_received(self.now, Rank(own));
                            }
                            PeerAction::Heartbeat(_) => {}
                            PeerAction::Probe(to) => {
                                self.detectors[index].probed(to, reaches(own, to.0));
                            }
                        }
                    }
                }
                if !verdicts.is_empty() {
                    return verdicts;
                }
            }
            Vec::new()
        }
    }

    #[test]
    fn healthy_and_local_links_cause_no_verdict() {
        assert_eq!(Team::on(&[0, 1, 2]).run(|_, _| true, |_, _| false), []);
        assert_eq!(Team::on(&[0, 0]).run(|_, _| false, |_, _| false), []);
    }

    #[test]
    fn membership_decides_who_has_failed() {
        let mut team = Team::on(&[0, 0]);
        team.cluster.members.remove(&Incarnation(2));
        let verdicts = team.run(|_, _| true, |_, _| true);
        assert_eq!(verdicts, [(0, Verdict::PeerFailed(Rank(1)))]);
        team.cluster.incarnation = Some(Incarnation(9));
        let verdict = team.detectors[1].tick(team.now, &team.cluster);
        assert_eq!(verdict, Some(Verdict::Fenced));
    }

    #[test]
    fn one_side_of_a_partition_is_excluded() {
        type Connected = fn(u16, u16) -> bool;
        let cases: [(&[u16], Connected, &[u16]); 5] = [
            (&[0, 1], |_, _| false, &[1]),
            (&[1, 0, 1, 0], |a, b| a % 2 == b % 2, &[0, 2]),
            // The isolated host leaves although it has the lowest number.
            (&[0, 1, 2, 3], |a, b| a != 0 && b != 0, &[0]),
            (&[0, 1, 2, 3], |a, b| a + b != 3 || a * b == 0, &[2]),
            (&[0, 1, 2], |_, _| false, &[2]),
        ];
        for (hosts, connected, expected) in cases {
            let verdicts = Team::on(hosts).run(connected, connected);
            let is_excluded = |(_, verdict): &(_, _)| matches!(verdict, Verdict::Excluded(_));
            assert!(verdicts.iter().all(is_excluded), "{verdicts:?}");
            let ranks: Vec<u16> = verdicts.iter().map(|(rank, _)| *rank).collect();
            assert_eq!(ranks, expected, "{hosts:?}");
        }
    }

    #[test]
    fn the_lower_host_leaves_if_only_it_sees_the_partition() {
        let verdicts = Team::on(&[0, 1]).run(|from, _| from == 0, |_, _| false);
        assert_eq!(verdicts, [(0, Verdict::Excluded(Rank(1)))]);
    }

    #[test]
    fn a_peer_that_has_left_gets_heartbeats_but_no_verdict() {
        let mut team = Team::on(&[0, 1]);
        team.detectors[1].forget(Rank(0));
        // Drop rank 0's heartbeats and all probes. Neither rank reaches a verdict: rank 1 no longer
        // monitors rank 0, and rank 0 still receives heartbeats.
        assert_eq!(team.run(|from, _| from == 1, |_, _| false), []);
        assert_eq!(team.detectors[1].unreachable(), None);
        team.cluster.members.remove(&Incarnation(1));
        assert_eq!(team.detectors[1].tick(team.now, &team.cluster), None);
    }

    #[test]
    fn a_busy_peer_is_not_excluded() {
        let mut team = Team::on(&[0, 1]);
        let verdicts = team.run(|from, _| from == 1, |_, _| true);
        assert_eq!(verdicts, [(1, Verdict::LinkStalled(Rank(0)))]);
        assert!(team.now.0 > STALLED * TIMEOUT.0);
    }

    #[test]
    fn silence_does_not_count_without_a_leader_or_while_suspended() {
        let mut team = Team::on(&[0, 1]);
        team.cluster.has_leader = false;
        assert_eq!(team.run(|_, _| false, |_, _| false), []);
        team.cluster.has_leader = true;
        team.now = team.now + Span::from_millis(600_000);
        assert_eq!(team.run(|_, _| true, |_, _| true), []);
    }

    #[test]
    fn crash_of_a_peer_with_a_stalled_link_excludes_no_other_host() {
        let mut team = Team::on(&[0, 1]);
        team.cluster.incarnation = Some(Incarnation(2));
        let detector = &mut team.detectors[1];
        // The peer answers probes until it crashes after 4.5 timeouts.
        for ms in (0..6_500).step_by(50) {
            let now = Time(0) + Span::from_millis(ms);
            assert_eq!(detector.tick(now, &team.cluster), None, "after {ms} ms");
            while let Some(action) = detector.poll() {
                if let PeerAction::Probe(rank) = action {
                    detector.probed(rank, ms < 4_500);
                }
            }
        }
    }
}
