//! The member table, which holds the session state of each station incarnation.
//!
//! ```text
//!             join                     connection lost
//!   (none) --------> connected ------------------------> disconnected
//!                      |  ^            resume             |  |
//!                      |  +-------------------------------+  | resume timeout, or the
//!        failure timeout, leave, or process exit             | process has exited
//!                      v                                     v
//!                     removed: the incarnation can never reconnect
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use plurix_wire::message::introspection::StationStats;
use plurix_wire::message::{Member, StationStatus};
use plurix_wire::{CommitNumber, Incarnation, PageBytes, PageNumber, StationId};
use rustc_hash::{FxHashMap, FxHashSet};

use super::Counters;
use super::outcomes::Outcomes;
use super::pages::Slot;
use super::pipeline::OwnCommits;
use super::update_stream::UpdateStream;
use crate::state_hash::{Unhashed, Unordered};
use crate::{ConnectionId, Time};

/// The leader's state for one live incarnation.
#[derive(Debug, Clone, Hash)]
pub(crate) struct MemberState {
    pub(crate) member: Member,
    pub(crate) link: Link,
    pub(crate) stream: UpdateStream,
    /// Pages loaded for `stream`, pinned in memory while it waits for further pages.
    pub(crate) pinned_pages: Unhashed<Vec<Arc<PageBytes>>>,
    pub(crate) outcomes: Outcomes,
    pub(crate) own_commits: OwnCommits,
    /// The process id from the member's join request, or zero. Change it only with
    /// [`Members::set_process`].
    pub(crate) process: u64,
    pub(crate) held: Unordered<FxHashSet<PageNumber>>,
    /// When the last batch was sent to this member.
    pub(crate) last_sent: Unhashed<Time>,
    /// Set if the member must be sent a batch even if it is empty.
    pub(crate) force_batch: bool,
    /// The commit for which the member has requested a durability notification.
    pub(crate) awaits_durable: Option<CommitNumber>,
    /// Set while the member is blocked until one of its pages changes.
    pub(crate) is_watching: bool,
    pub(crate) priority: SendPriority,
    /// The latest commit whose delta is queued for this member. Prevents a multi-page commit from
    /// being queued twice.
    pub(crate) last_queued: Unhashed<CommitNumber>,
    pub(crate) counters: Unhashed<Counters>,
    /// The statistics that the member reported most recently.
    pub(crate) stats: Unhashed<Option<Box<StationStats>>>,
}

/// A member's connection state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Link {
    Connected {
        connection: ConnectionId,
        last_received: Unhashed<Time>,
    },
    Disconnected {
        since: Unhashed<Time>,
    },
}

/// How urgently a member needs a batch, and therefore which of the leader's send lists it is on.
///
/// The priority must be reset when the driver pulls the member's batch or there is nothing to send.
/// Otherwise the member would never be scheduled again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) enum SendPriority {
    #[default]
    None,
    /// Updates are queued, but the station is not waiting for them.
    Lazy,
    /// The station is waiting for a queued item.
    Urgent,
}

impl MemberState {
    /// Creates the state of a member that has just joined or was recovered from the log.
    pub(crate) fn new(member: Member, link: Link, now: Time, through: CommitNumber) -> Self {
        Self {
            member,
            link,
            stream: UpdateStream::new(through, BTreeMap::new()),
            pinned_pages: Unhashed::default(),
            outcomes: Outcomes::default(),
            own_commits: OwnCommits::default(),
            process: 0,
            held: Unordered::default(),
            last_sent: Unhashed(now),
            force_batch: false,
            awaits_durable: None,
            is_watching: false,
            priority: SendPriority::default(),
            last_queued: Unhashed::default(),
            counters: Unhashed::default(),
            stats: Unhashed::default(),
        }
    }

    pub(crate) fn connection(&self) -> Option<ConnectionId> {
        match self.link {
            Link::Connected { connection, .. } => Some(connection),
            Link::Disconnected { .. } => None,
        }
    }

    pub(crate) fn status(&self) -> StationStatus {
        StationStatus {
            station: self.member.station.0,
            incarnation: self.member.incarnation.0,
            observer: self.member.observer,
            connected: self.connection().is_some(),
            commits: self.counters.commits,
            conflicts: self.counters.conflicts,
            pages: self.held.len() as u64,
            backlog_bytes: self.stream.backlog_bytes() as u64,
            fetches: self.counters.fetches,
            stats: self.stats.0.clone(),
            ..StationStatus::default()
        }
    }
}

/// All members, indexed by slot, incarnation and connection.
#[derive(Debug, Clone, Default, Hash)]
pub(crate) struct Members {
    slots: Vec<Option<MemberState>>,
    by_incarnation: Unhashed<BTreeMap<Incarnation, Slot>>,
    by_connection: Unhashed<FxHashMap<ConnectionId, Slot>>,
    /// Index of the members that have reported a process id.
    by_process: Unhashed<BTreeSet<(u64, Slot)>>,
}

impl Members {
    pub(crate) fn len(&self) -> usize {
        self.by_incarnation.len()
    }

    /// Iterates over the members in incarnation order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &MemberState)> {
        self.by_incarnation
            .values()
            .map(|slot| (*slot, self.get(*slot)))
    }

    pub(crate) fn slots(&self) -> Vec<Slot> {
        self.by_incarnation.values().copied().collect()
    }

    pub(crate) fn find_by_connection(&self, connection: ConnectionId) -> Option<Slot> {
        self.by_connection.get(&connection).copied()
    }

    pub(crate) fn find_by_incarnation(&self, incarnation: Incarnation) -> Option<Slot> {
        self.by_incarnation.get(&incarnation).copied()
    }

    /// Returns the other stations that run in the same process.
    pub(crate) fn siblings(&self, slot: Slot) -> Vec<Slot> {
        let process = self.get(slot).process;
        let same_process = self.by_process.range((process, 0)..=(process, Slot::MAX));
        let same_process = same_process.map(|(_, other)| *other);
        same_process.filter(|other| *other != slot).collect()
    }

    pub(crate) fn set_process(&mut self, slot: Slot, process: u64) {
        let before = std::mem::replace(&mut self.get_mut(slot).process, process);
        self.by_process.remove(&(before, slot));
        if process != 0 {
            self.by_process.insert((process, slot));
        }
    }

    pub(crate) fn find_by_station(&self, station: StationId) -> Option<Slot> {
        self.iter()
            .find(|(_, state)| state.member.station == station)
            .map(|(slot, _)| slot)
    }

    /// Returns the lowest unused station id that is at least `min`.
    pub(crate) fn free_station(&self, min: u32) -> StationId {
        let mut taken: Vec<u32> = self
            .iter()
            .map(|(_, state)| state.member.station.0)
            .collect();
        taken.sort_unstable();
        let mut free = min;
        for station in taken {
            free += u32::from(station == free);
        }
        StationId(free)
    }

    pub(crate) fn is_occupied(&self, slot: Slot) -> bool {
        self.slots
            .get(usize::from(slot))
            .is_some_and(Option::is_some)
    }

    pub(crate) fn get(&self, slot: Slot) -> &MemberState {
        self.slots[usize::from(slot)]
            .as_ref()
            .expect("member slot must be occupied")
    }

    pub(crate) fn get_mut(&mut self, slot: Slot) -> &mut MemberState {
        self.slots[usize::from(slot)]
            .as_mut()
            .expect("member slot must be occupied")
    }

    pub(crate) fn insert(&mut self, state: MemberState) -> Slot {
        let free = self.slots.iter().position(Option::is_none);
        let index = free.unwrap_or_else(|| {
            self.slots.push(None);
            self.slots.len() - 1
        });
        let slot = Slot::try_from(index).expect("bounded by the limit on stations");
        let previous = self.by_incarnation.insert(state.member.incarnation, slot);
        assert!(previous.is_none(), "incarnation is already a member");
        if let Some(connection) = state.connection() {
            self.by_connection.insert(connection, slot);
        }
        self.slots[index] = Some(state);
        slot
    }

    pub(crate) fn remove(&mut self, slot: Slot) {
        let state = self.slots[usize::from(slot)]
            .take()
            .expect("member slot must be occupied");
        self.by_incarnation.remove(&state.member.incarnation);
        self.by_process.remove(&(state.process, slot));
        if let Some(connection) = state.connection() {
            self.by_connection.remove(&connection);
        }
    }

    /// Sets a member's connection state and returns its previous connection.
    pub(crate) fn relink(&mut self, slot: Slot, link: Link) -> Option<ConnectionId> {
        let state = self.get_mut(slot);
        let before = state.connection();
        state.link = link;
        let after = state.connection();
        if let Some(connection) = before {
            self.by_connection.remove(&connection);
        }
        if let Some(connection) = after {
            self.by_connection.insert(connection, slot);
        }
        before
    }

    /// Restarts the failure and resume timeouts of all members at `now`.
    pub(crate) fn reset_timeouts(&mut self, now: Time) {
        for state in self.slots.iter_mut().flatten() {
            match &mut state.link {
                Link::Connected {
                    last_received: last,
                    ..
                }
                | Link::Disconnected { since: last } => **last = now,
            }
        }
    }

    /// Restarts the failure timeout of a connected member.
    pub(crate) fn record_contact(&mut self, slot: Slot, now: Time) {
        if let Link::Connected { last_received, .. } = &mut self.get_mut(slot).link {
            **last_received = now;
        }
    }
}
